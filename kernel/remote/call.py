"""Serialization and remote execution of function calls, for `mesh.submit`, `mesh.map` and the integrations.

Calls are sent as opaque bytes, because the scheduler may lack the modules needed to unpickle them.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Mapping, Sequence
from types import NoneType
from typing import Any

from computemesh.exceptions import InvalidRequirementError, SerializationError
from computemesh.kernel.client.upload_cache import Uploader
from computemesh.kernel.client.uploads import Uploads, with_files
from computemesh.kernel.remote.context import FILES_KEY, in_job_directory, in_own_process, in_working_directory
from computemesh.kernel.remote.tracebacks import first_line
from computemesh.kernel.serialization.modules import WithBundles, record_bundles
from computemesh.kernel.serialization.pickler import Packed, Packer, unpack

FUNCTION_KEY = "__mesh_function__"
"""Key of the function in the serialized keyword arguments."""
_ARGUMENTS_KEY = "__mesh_arguments__"


def run_call(
    function: bytes,
    values: Sequence[Any],
    arguments: bytes,
    argument_values: Sequence[Any],
    index: int,
    is_job: bool = False,
) -> Any:
    """Deserialize and run a call.

    `function` and `arguments` come from `pack_function` and `pack_arguments`. `values` and `argument_values` are the
    results of the futures that they contain. `index` is the call's position in its submission. `is_job` is
    whether its inputs were staged for a named job.
    """
    with in_job_directory(is_job):  # Deserialization imports libraries, which look for files in the working directory.
        with record_bundles() as bundles:
            keywords = unpack(function, {"__name__": "__main__"}, values, index)
            keywords |= unpack(arguments, {"__name__": "__main__"}, argument_values, index)
        args, kwargs = keywords.pop(_ARGUMENTS_KEY)
        func = keywords.pop(FUNCTION_KEY)
        with in_working_directory(keywords.pop(FILES_KEY, None)):
            result = resolve_result(func(*args, **keywords, **kwargs))
    needs_bundles = bundles and in_own_process() and type(result) not in (NoneType, bool, int, float, str, bytes)
    return WithBundles(result, bundles) if needs_bundles else result


def resolve_result(result: Any) -> Any:
    """Await a coroutine or collect a generator into a list. Return other values unchanged."""
    if inspect.iscoroutine(result):
        # Use a new event loop, so that user code cannot block the worker's loop.
        return asyncio.run(result)
    if inspect.isgenerator(result):
        return list(result)
    return result


def pack_function(
    function: Callable[..., Any], keywords: Mapping[str, Any], uploader: Uploader, uploads: Uploads
) -> Packed:
    """Serialize the function, keyword arguments and files that are common to all calls of a submission."""
    if inspect.isasyncgenfunction(function):
        raise InvalidRequirementError(
            f"{get_function_name(function)} is an async generator and cannot be a task. Return a list instead."
        )
    return uploader.upload(with_files(_create_packer(function, keywords).finish(named=True), uploads))


def pack_arguments(
    function: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    shared_keywords: Mapping[str, Any],
    shared: Packed,
) -> Packed:
    """Serialize the arguments of one call. `shared` is the result of `pack_function`.

    If the arguments share a global variable with `shared`, the function and `shared_keywords` are included, because
    separate pickles would get separate copies of that variable.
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
    except Exception as error:  # custom pickling code can raise anything
        raise _argument_error(function, args, kwargs, error) from None
    return packer.finish(named=True)


def get_function_name(target: Any) -> str:
    """Return a callable's name for error messages, unwrapping partials."""
    while hasattr(target, "func"):
        target = target.func
    return getattr(target, "__qualname__", None) or repr(target)


def _add(packer: Packer, name: str, value: object, description: str) -> None:
    try:
        packer.add(name, value)
    except Exception as error:  # custom pickling code can raise anything
        raise SerializationError(f"Cannot send {description} to the mesh: {first_line(error)}") from None


def _argument_error(
    function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], error: Exception
) -> SerializationError:
    for name, value in [*((f"number {index + 1}", arg) for index, arg in enumerate(args)), *kwargs.items()]:
        try:
            Packer({}, local_modules=True).add("", value)
        except Exception as argument_error:  # custom pickling code can raise anything
            kind = type(value).__qualname__
            return SerializationError(
                f"Cannot send argument {name} of `{get_function_name(function)}`, a {kind}, to the mesh: "
                f"{first_line(argument_error)}. Create it inside the function instead."
            )
    return SerializationError(
        f"Cannot send the arguments of `{get_function_name(function)}` to the mesh: {first_line(error)}"
    )


def run_locally(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Run a call in this process, serializing its function, arguments and result as a remote call would."""
    namespace: dict[str, Any] = {"__name__": "__main__"}
    packed = _add_arguments(_create_packer(function, {}), function, args, kwargs)
    call = unpack(packed.data, namespace, [future.result() for future in packed.futures])
    copied_args, copied_kwargs = call[_ARGUMENTS_KEY]
    result = resolve_result(call[FUNCTION_KEY](*copied_args, **copied_kwargs))
    result_packer = Packer({}, local_modules=True)
    _add(result_packer, "", result, f"the result of `{get_function_name(function)}`, a {type(result).__qualname__},")
    return unpack(result_packer.finish(named=False).data, namespace)
