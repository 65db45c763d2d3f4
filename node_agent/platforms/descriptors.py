"""Keep the control descriptors of a worker or task process out of the processes that tasks start.

Python's descriptors are non-inheritable, which covers ``exec``. This module covers the two remaining cases: the
standard streams, and ``fork`` without ``exec`` as in `multiprocessing`. It prevents accidents and is not a security
boundary: a task in a worker thread shares the worker's descriptors.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import io
import os
import sys
from collections.abc import Callable, Iterable
from typing import BinaryIO, Protocol, TypeVar
from weakref import WeakValueDictionary


class _HasFileno(Protocol):
    def fileno(self) -> int: ...


class _PrivateFile(io.FileIO):
    def __del__(self) -> None:
        # A task process never closes its channel explicitly, so a ResourceWarning would be noise.
        self.close()


_File = TypeVar("_File", bound=_HasFileno)

# Objects are tracked instead of numbers, because a task's file may reuse the number of a closed descriptor.
_private: WeakValueDictionary[int, _HasFileno] = WeakValueDictionary()


def close_on_fork(file: _File) -> _File:
    """Disconnect a file or socket in every child that this process forks. Returns `file`, referenced weakly."""
    _private[id(file)] = file
    return file


def open_private(path: os.PathLike[str], flags: int) -> io.FileIO:
    """Open an existing file or FIFO with `os.open` flags, so that child processes do not inherit it."""
    return close_on_fork(_PrivateFile(os.open(path, flags), "r+"))


def detach_control_pipes() -> tuple[BinaryIO, BinaryIO]:
    """Move the pipes on stdin and stdout to private descriptors.

    Afterwards stdin is the null device and stdout is a copy of stderr. Call this before anything reads `sys.stdin`.

    Returns
    -------
    reader, writer : BinaryIO
        The former stdin and stdout.
    """
    reader, writer = close_on_fork(os.fdopen(os.dup(0), "rb")), close_on_fork(os.fdopen(os.dup(1), "wb"))
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.close(null)
    os.dup2(2, 1)
    if sys.platform == "win32":
        import msvcrt
        from subprocess import STD_INPUT_HANDLE, STD_OUTPUT_HANDLE

        # Subprocesses inherit these handles. dup2 updates them only in console programs, so not in pythonw.exe.
        for descriptor, name in enumerate((STD_INPUT_HANDLE, STD_OUTPUT_HANDLE)):
            ctypes.windll.kernel32.SetStdHandle(name, ctypes.c_void_p(msvcrt.get_osfhandle(descriptor)))
    return reader, writer


def close_network_on_fork(get_sockets: Callable[[], Iterable[_HasFileno]]) -> None:
    """Disconnect the given sockets and the running event loop's sockets in every child that this process forks.

    A child that held them would keep the scheduler and peers from noticing a closed connection or a dead worker.
    """
    if not hasattr(os, "register_at_fork"):
        return
    loop = vars(asyncio.get_running_loop())  # its selector and its wakeup socket (_csock) are private
    selectors = [loop["_selector"]]

    def disconnect_network() -> None:
        if not selectors:
            return  # in a grandchild, the descriptor numbers may belong to other files
        selector = selectors.pop()
        # The selector has the listeners, but it lacks idle connections.
        _disconnect(list(selector.get_map()))
        if sys.platform == "linux":
            _disconnect([selector.fileno()])
        _disconnect(_open_descriptors([loop["_csock"], *get_sockets()]))

    os.register_at_fork(after_in_child=disconnect_network)


def _open_descriptors(files: Iterable[_HasFileno]) -> list[int]:
    descriptors = []
    for file in files:
        # A closed file raises, and a closed socket returns -1.
        with contextlib.suppress(ValueError):
            descriptors.append(file.fileno())
    return [descriptor for descriptor in descriptors if descriptor >= 0]


def _disconnect(descriptors: list[int]) -> None:
    # The numbers stay allocated because their owners may close them later. Calling the owners' close() could
    # deadlock on a buffer lock that another thread held during the fork. Read-only mode makes stray writes fail.
    if descriptors:
        null = os.open(os.devnull, os.O_RDONLY)
        for descriptor in descriptors:
            if descriptor != null:
                os.dup2(null, descriptor, inheritable=False)
        os.close(null)


def _disconnect_private() -> None:
    _disconnect(_open_descriptors(_private.values()))
    _private.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disconnect_private)
