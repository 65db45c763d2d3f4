"""The ``@mesh.task`` decorator. Decorating a function does not import ``distributed``."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine, Generator, Iterable, Mapping
from functools import partial
from types import FunctionType
from typing import TYPE_CHECKING, Any, Literal, ParamSpec, Protocol, Self, TypeVar, Unpack, cast, overload

from computemesh.exceptions import InvalidRequirementError
from computemesh.kernel.client.options import (
    MapKeywords,
    SubmitKeywords,
    TaskKeywords,
    get_options,
    set_options,
    split_keywords,
    validate_options,
)

if TYPE_CHECKING:
    from computemesh.kernel.client.futures import MeshFuture

P = ParamSpec("P")
T = TypeVar("T")
Return_co = TypeVar("Return_co", covariant=True)

_EXECUTOR_ATTRIBUTE = "__mesh_executor__"
"""Holds the executor that the user requested, as opposed to one that other options imply."""


class Task(Protocol[P, Return_co, T]):
    """A function decorated with `task`.

    It remains an ordinary function, with these methods added as attributes. The type arguments are its parameters, its
    return type and its result on the mesh. The last two differ only for coroutines and generators.

    Examples
    --------
    >>> @mesh.task(cpu=2)
    ... def square(x):
    ...     return x * x
    >>> square(3)
    9
    """

    __name__: str

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Return_co:
        """Call the function in this process."""

    @overload
    def __get__(self, instance: None, owner: type | None = None, /) -> Self: ...
    @overload
    def __get__(self, instance: object, owner: type | None = None, /) -> Callable[..., Return_co]: ...

    @overload
    def submit(self, /, *args: P.args, **kwargs: P.kwargs) -> MeshFuture[T]: ...
    @overload
    def submit(self, /, *args: object, **kwargs: Unpack[SubmitKeywords]) -> MeshFuture[T]: ...
    @overload
    def submit(self, /, *args: object, **kwargs: object) -> MeshFuture[T]: ...
    def submit(self, /, *args: object, **kwargs: object) -> MeshFuture[Any]:
        """Run the function once on the mesh.

        Parameters
        ----------
        *args, **kwargs
            Arguments and options, as for `computemesh.submit`.

        Returns
        -------
        MeshFuture

        Raises
        ------
        TypeError
            If the arguments do not match the function's signature.

        Examples
        --------
        >>> square.submit(3).result()  # doctest: +SKIP
        9
        """
        from computemesh.kernel.client.submit import submit

        _check_arguments(self, args, split_keywords(self, kwargs, SubmitKeywords.__optional_keys__)[1])
        return submit(self, *args, **kwargs)

    @overload
    def map(self, /, *iterables: Iterable[object], **kwargs: Unpack[MapKeywords]) -> list[MeshFuture[T]]: ...
    @overload
    def map(self, /, *iterables: Iterable[object], **kwargs: object) -> list[MeshFuture[T]]: ...
    def map(self, /, *iterables: Iterable[object], **kwargs: object) -> list[MeshFuture[Any]]:
        """Run the function on the mesh for each item.

        Parameters
        ----------
        *iterables, **kwargs
            Arguments and options, as for `computemesh.map`.

        Returns
        -------
        list of MeshFuture

        Examples
        --------
        >>> mesh.gather(square.map(range(4)))  # doctest: +SKIP
        [0, 1, 4, 9]
        """
        from computemesh.kernel.client import submit

        return submit.map(self, *iterables, **kwargs)

    def local(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run the function in this process, with the same serialization as on a node.

        Parameters
        ----------
        *args, **kwargs
            Arguments. The function receives copies of them.

        Returns
        -------
        object
            A copy of the result.

        Raises
        ------
        SerializationError
            If the function, an argument or the result cannot be serialized.

        Examples
        --------
        >>> square.local(3)  # doctest: +SKIP
        9
        """
        from computemesh.kernel.remote.call import run_locally

        _check_arguments(self, args, kwargs)
        return cast(T, run_locally(self, args, kwargs))

    def options(self, /, **options: Unpack[TaskKeywords]) -> Self:
        """Copy the function and change its options.

        Parameters
        ----------
        **options
            Options of `task`. None removes an option.

        Returns
        -------
        Task

        Raises
        ------
        InvalidRequirementError
            If an option is unknown or invalid.

        Examples
        --------
        >>> square.options(cpu=None, retries=2).submit(3).result()  # doctest: +SKIP
        9
        """
        merged = {**get_options(self), **options}
        executor = options.get("executor", getattr(self, _EXECUTOR_ATTRIBUTE, None))
        # Removing an option also removes the options that it implied.
        disables_process_option = not all(options.get(name, True) for name in ("timeout", "checkpoint", "migrate"))
        if disables_process_option:
            merged["executor"] = executor
        if "quorum" in options and options["quorum"] is None and "agree" not in options:
            merged.pop("agree", None)
        return cast(Self, _decorate(validate_options(merged), executor, _copy_function(self)))


class _TaskMethod(partial[object]):
    """A method of `Task` that is bound to a function. Unlike a bound method, it can be pickled as an attribute."""

    __doc__ = property(lambda self: self.func.__doc__)

    def __repr__(self) -> str:
        return f"<{_get_name(self.args[0])}.{self.func.__name__}>"


class _TaskDecorator(Protocol):
    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, T]], /) -> Task[P, Coroutine[Any, Any, T], T]: ...
    @overload
    def __call__(
        self, function: Callable[P, Generator[T, Any, Any]], /
    ) -> Task[P, Generator[T, Any, Any], list[T]]: ...
    @overload
    def __call__(self, function: Callable[P, T], /) -> Task[P, T, T]: ...


@overload
def task(**options: Unpack[TaskKeywords]) -> _TaskDecorator: ...
@overload
def task(function: Callable[P, Coroutine[Any, Any, T]], /) -> Task[P, Coroutine[Any, Any, T], T]: ...
@overload
def task(function: Callable[P, Generator[T, Any, Any]], /) -> Task[P, Generator[T, Any, Any], list[T]]: ...
@overload
def task(function: Callable[P, T], /, **options: Unpack[TaskKeywords]) -> Task[P, T, T]: ...
def task(
    function: object = None,
    /,
    *,
    cpu: float | str | None = None,
    ram: int | str | None = None,
    gpu: float | str | None = None,
    vram: int | str | None = None,
    cuda: float | str | None = None,
    network: int | str | None = None,
    battery: float | str | None = None,
    pool: str | None = None,
    packages: str | Iterable[str] | None = None,
    nodes: str | Iterable[str] | None = None,
    replicas: int | None = None,
    quorum: int | None = None,
    agree: Callable[[Any, Any], object] | None = None,
    speculation: bool | None = None,
    checkpoint: bool | float | str | None = None,
    migrate: bool | None = None,
    retries: int | None = None,
    timeout: float | str | None = None,
    priority: int | None = None,
    executor: Literal["thread", "process"] | None = None,
) -> object:
    """Declare a function's resource requirements and execution options.

    The options apply when the function runs as a task, for example through `submit`, `map`, ``dask.delayed``,
    ``map_blocks`` or ``Client.submit``. A direct call still runs it in this process.

    Parameters
    ----------
    function : callable, optional
        The function or method to decorate.
    cpu : float or str, optional
        Cores to reserve, such as ``4`` or ``0.5``.
    ram : int or str, optional
        Memory to reserve, in bytes or with a unit, such as ``"64GB"``.
    gpu : float or str, optional
        GPUs to reserve. A fraction reserves a share of one GPU.
    vram : int or str, optional
        Memory per GPU, in bytes or with a unit.
    cuda : float or str, optional
        Minimum CUDA version, such as ``"12.2"``.
    network : int or str, optional
        Minimum throughput to the driver, in bits per second or with a unit, such as ``"1Gbps"``.
    battery : float or str, optional
        Minimum charge in percent, for nodes on battery power.
    pool : str, optional
        A pool that the node must belong to.
    packages : str or iterable of str, optional
        Python packages that the node must have, such as ``["torch>=2.4"]``.
    nodes : str or iterable of str, optional
        Names of the nodes on which the task may run.
    replicas : int, default 1
        Number of nodes that run the task concurrently, up to 16. The first result is used.
    quorum : int, default 1
        Number of nodes that must return the same result, up to 16.
    agree : callable, optional
        Compares two results for `quorum`, such as ``numpy.allclose``. It runs on a node. By default, the results must
        have equal contents.
    speculation : bool, default True
        Allow a duplicate attempt if the task is slow. Disable this for tasks with side effects.
    checkpoint : bool, float or str, default False
        Resume the task if its node leaves or fails. With True, the task saves its own state with `resume` or
        `checkpoint`. An interval (seconds, ``"5 min"`` or ``"auto"``) takes snapshots of the whole process instead,
        which needs no code changes.
    migrate : bool, default False
        Migrate the running task if its node is drained, runs low on battery or is needed by its owner.
    retries : int, default 0
        Number of retries after an exception.
    timeout : float or str, optional
        Terminate the task after this time, in seconds or with a unit, such as ``"10 min"``.
    priority : int, default 0
        Among one user's tasks, those with higher priority start first.
    executor : {"thread", "process"}, optional
        Run in a worker thread or in a task process. The default is a process, or a thread on a node that offers none.
        `timeout`, `migrate` and snapshots require a process.

    Returns
    -------
    Task or callable
        `function` with the methods of `Task` added, or a decorator if `function` is omitted.

    Raises
    ------
    InvalidRequirementError
        If an option is invalid or `function` cannot be decorated.

    Examples
    --------
    >>> @mesh.task(cpu=1, ram="1GB", retries=2)
    ... def square(x):
    ...     return x * x
    >>> square.submit(3).result()  # doctest: +SKIP
    9
    """
    options = validate_options({name: value for name, value in locals().items() if name != "function"})
    return partial(_decorate, options, executor) if function is None else _decorate(options, executor, function)


def _decorate(options: Mapping[str, object], executor: str | None, target: object) -> object:
    function = target.__func__ if isinstance(target, staticmethod | classmethod) else target
    if isinstance(function, type) or not callable(function):
        raise InvalidRequirementError(f"@mesh.task expects a function or method, but got {_get_name(target)}.")
    try:
        set_options(function, options)
        setattr(function, _EXECUTOR_ATTRIBUTE, executor)
        for name in ("submit", "map", "local", "options"):
            setattr(function, name, _TaskMethod(getattr(Task, name), function))
    except AttributeError:
        raise InvalidRequirementError(
            f"@mesh.task cannot set attributes on {_get_name(target)}. Wrap it in a Python function."
        ) from None
    return target


def _copy_function(function: object) -> FunctionType:
    if not isinstance(function, FunctionType):
        raise InvalidRequirementError(
            f"Cannot copy {_get_name(function)}, which is not a Python function. Apply mesh.task to it again instead."
        )
    copy = FunctionType(
        function.__code__, function.__globals__, function.__name__, function.__defaults__, function.__closure__
    )
    copy.__dict__.update(function.__dict__)
    for name in ("__kwdefaults__", "__qualname__", "__doc__", "__module__", "__annotations__"):
        setattr(copy, name, getattr(function, name))
    return copy


def _check_arguments(function: Callable[..., object], args: Iterable[object], kwargs: Mapping[str, object]) -> None:
    try:
        inspect.signature(function).bind(*args, **kwargs)
    except TypeError as error:
        name = _get_name(function)
        is_method = "." in name.rpartition("<locals>.")[2]
        hint = f" For a method, use `mesh.submit(object.{name.rpartition('.')[2]}, ...)`." if is_method else ""
        raise TypeError(f"{name}: {error}.{hint}") from None


def _get_name(target: object) -> str:
    return getattr(target, "__qualname__", None) or repr(target)
