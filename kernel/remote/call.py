"""Runs one call on a node: what `mesh.submit`, `mesh.map`, the executor and joblib's backend send there.

Function and arguments come as opaque bytes, so that a scheduler that lacks the notebook's modules never reads them.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from computemesh.exceptions import InvalidRequirementError, SerializationError
from computemesh.kernel.client.upload_cache import Uploader
from computemesh.kernel.client.uploads import Uploads, with_files
from computemesh.kernel.remote.context import FILES_KEY, in_working_directory
from computemesh.kernel.remote.tracebacks import first_line
from computemesh.kernel.serialization.pickler import Packed, Packer, unpack

FUNCTION_KEY = "__mesh_function__"
"""The name under which the function travels among the keywords of its call."""
_ARGUMENTS_KEY = "__mesh_arguments__"


def run_call(function: bytes, values: Sequence[Any], arguments: bytes, argument_values: Sequence[Any]) -> Any:
    """Unpack a call and run it: coroutines are awaited, a generator's items become a list.

    Args:
        function: the packed function, the keywords that all its calls share, and its files.
        values: what the futures in `function` came to.
        arguments: this call's packed arguments, possibly with their own copy of the function and keywords.
        argument_values: what the futures in `arguments` came to.
    """
    keywords = unpack(function, {"__name__": "__main__"}, values)
    keywords |= unpack(arguments, {"__name__": "__main__"}, argument_values)
    args, kwargs = keywords.pop(_ARGUMENTS_KEY)
    func = keywords.pop(FUNCTION_KEY)
    with in_working_directory(keywords.pop(FILES_KEY, None)):
        return resolve_result(func(*args, **keywords, **kwargs))


def resolve_result(result: Any) -> Any:
    """Return what a call came to, once a coroutine has been awaited and a generator run to its end."""
    if inspect.iscoroutine(result):
        # A loop of its own, so that it does not hold up the worker's.
        return asyncio.run(result)
    if inspect.isgenerator(result):
        return list(result)
    return result


def pack_function(
    function: Callable[..., Any], keywords: Mapping[str, Any], uploader: Uploader, uploads: Uploads
) -> Packed:
    """Pack what all calls of one submission share.

    Raises:
        InvalidRequirementError: the function cannot run as a task.
        SerializationError: it, or a keyword, cannot travel; named.
    """
    if inspect.isasyncgenfunction(function):
        raise InvalidRequirementError(
            f"{get_function_name(function)} is an async generator, which cannot run as a task: return a list"
        )
    return uploader.upload(with_files(_create_packer(function, keywords).finish(named=True), uploads))


def pack_arguments(
    function: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    shared_keywords: Mapping[str, Any],
    shared: Packed,
) -> Packed:
    """Serialize the arguments of one call.

    Parameters
    ----------
    function, args, kwargs
        The call.
    shared_keywords
        Keyword arguments of all calls in the submission.
    shared
        The result of `packed_function` for `function` and `shared_keywords`.

    Returns
    -------
    Packed
        The arguments. If they share a global variable with `shared`, the function and `shared_keywords` are included,
        because separate pickles would get separate copies of that variable.

    Raises
    ------
    SerializationError
        An argument cannot be serialized.
    """
    packed = _add_arguments(Packer({}, local_modules=True), function, args, kwargs)
    if packed.mutable_globals & shared.copied_globals or shared.mutable_globals & packed.copied_globals:
        return _add_arguments(_create_packer(function, shared_keywords), function, args, kwargs)
    return packed


def _create_packer(function: Callable[..., Any], keywords: Mapping[str, Any]) -> Packer:
    packer = Packer({}, local_modules=True)
    _add(packer, FUNCTION_KEY, function, f"the function `{get_function_name(function)}`")
    for name, value in keywords.items():
        _add(packer, name, value, f"the argument `{name}` of `{get_function_name(function)}`")
    return packer


def _add_arguments(
    packer: Packer, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Packed:
    try:
        packer.add(_ARGUMENTS_KEY, (tuple(args), dict(kwargs)))
    except Exception as error:  # pickling runs the user's own code
        raise _argument_error(function, args, kwargs, error) from None
    return packer.finish(named=True)


def get_function_name(target: Any) -> str:
    """Return what a function is called, for a sentence."""
    while hasattr(target, "func"):
        target = target.func
    return getattr(target, "__qualname__", None) or repr(target)


def _add(packer: Packer, name: str, value: Any, description: str) -> None:
    try:
        packer.add(name, value)
    except Exception as error:  # pickling runs the user's own code
        raise SerializationError(f"Cannot send {description} to the mesh: {first_line(error)}") from None


def _argument_error(
    function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], error: Exception
) -> SerializationError:
    for name, value in [*((f"number {index + 1}", arg) for index, arg in enumerate(args)), *kwargs.items()]:
        try:
            Packer({}, local_modules=True).add("", value)
        except Exception as argument_error:  # pickling runs the user's own code
            kind = type(value).__qualname__
            return SerializationError(
                f"Cannot send argument {name} of `{get_function_name(function)}`, a {kind}, to the mesh: {first_line(argument_error)}. Make "
                "it inside the function, or send what it is made from"
            )
    return SerializationError(
        f"Cannot send the arguments of `{get_function_name(function)}` to the mesh: {first_line(error)}"
    )


def run_locally(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Run a call in this process as a node would: on copies, and with a copy of the result.

    Raises:
        SerializationError: the function, an argument or the result cannot travel.
    """
    namespace: dict[str, Any] = {"__name__": "__main__"}
    packed = _add_arguments(_create_packer(function, {}), function, args, kwargs)
    call = unpack(packed.data, namespace, [future.result() for future in packed.futures])
    copied_args, copied_kwargs = call[_ARGUMENTS_KEY]
    result = resolve_result(call[FUNCTION_KEY](*copied_args, **copied_kwargs))
    result_packer = Packer({}, local_modules=True)
    _add(result_packer, "", result, f"the result of `{get_function_name(function)}`, a {type(result).__qualname__},")
    return unpack(result_packer.finish(named=False).data, namespace)
