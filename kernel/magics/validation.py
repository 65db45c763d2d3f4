"""What a cell is refused for before anything runs, by name and with what to do instead."""

from __future__ import annotations

import ast
import builtins
import io
import re
import socket
import sys
import types
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from types import CodeType, FunctionType
from typing import Any

from computemesh.exceptions import SerializationError
from computemesh.kernel.magics.analysis import analyze_cell, referenced_globals
from computemesh.kernel.magics.handle import MeshJob
from computemesh.kernel.remote.source import InvalidCellError
from computemesh.kernel.serialization.blobs import MIN_BLOB_SIZE
from computemesh.kernel.serialization.modules import find_imports, local_modules_by_value
from computemesh.kernel.serialization.pickler import Packed, Packer, Part, pack
from computemesh.kernel.serialization.process_bound import is_database, is_lock
from computemesh.placement.filters import format_size

# Packs what a cell reads from the notebook, and refuses by name what cannot or should not travel.


NOTEBOOK_ONLY = frozenset({"In", "Out", "exit", "quit", "get_ipython", "display", "_ih", "_oh", "_dh"})
"""Names that every notebook has and that mean nothing on a node."""


def resolve_inputs(reads: Iterable[str], namespace: Mapping[str, Any]) -> frozenset[str]:
    """Return the names that the cell needs from `home`, with those that its functions there use in turn."""
    names: set[str] = set()
    pending = set(reads)
    while pending:
        name = pending.pop()
        if name in names or name not in namespace or not _is_user_variable(name, namespace[name]):
            continue
        names.add(name)
        value = namespace[name]
        if isinstance(value, FunctionType) and value.__globals__ is namespace:
            pending |= referenced_globals(value.__code__)
    return frozenset(names)


def pack_names(reads: Iterable[str], namespace: dict[str, Any], limit: int, code: CodeType | None = None) -> Packed:
    """Pack the names that the cell reads, and what they use in turn.

    Args:
        reads: the names.
        home: the notebook's globals.
        limit: bytes in all that may go.
        code: the cell's own code; the local modules that it imports go along.

    Raises:
        SerializationError: a variable cannot travel or is too big, named.
    """
    names = resolve_inputs(reads, namespace)
    parts = _pack_in_order(sorted(names), namespace, limit)
    first_small = next(
        (index for index, part in enumerate(parts[0]) if len(part.stream) < MIN_BLOB_SIZE), len(parts[0])
    )  # type: ignore[arg-type]
    if any(len(part.stream) >= MIN_BLOB_SIZE for part in parts[0][first_small:]):  # type: ignore[arg-type]
        # A pickle refers back by number. With the large ones first, what is small may change and they stay the same,
        # so that they need not be sent anew.
        by_size = sorted(parts[0], key=lambda part: (len(part.stream) < MIN_BLOB_SIZE, part.name))  # type: ignore[arg-type]
        parts = _pack_in_order([part.name for part in by_size], namespace, limit)
    packed = replace(parts[1].finish(named=True), variables=True)
    return packed if code is None else replace(packed, imports=packed.imports | find_imports(code))


def _pack_in_order(names: Iterable[str], namespace: dict[str, Any], limit: int) -> tuple[list[Part], Packer]:
    packer = Packer(namespace, local_modules=True)
    parts: list[Part] = []
    pending = list(names)
    _check_reported_sizes(pending, namespace, limit)
    while pending:
        for name in pending:
            try:
                parts.append(packer.add(name, namespace[name]))
            except Exception as error:  # pickling runs the user's own code
                raise _serialization_error(name, namespace[name], error) from None
            _check_total_size(parts, limit)
        # Methods and closures show what they use only when they are pickled.
        packed_names = {part.name for part in parts}
        pending = sorted(resolve_inputs(packer.required_globals, namespace) - packed_names)
        _check_reported_sizes(pending, namespace, limit)
    return parts, packer


def pack_items(items: Iterable[Any], namespace: dict[str, Any]) -> list[Packed]:
    """Pack the items of a loop, each by itself.

    Raises:
        SerializationError: one cannot travel; says which it is.
    """
    with local_modules_by_value():
        return [_pack_item(item, namespace, index) for index, item in enumerate(items)]


def _pack_item(item: Any, namespace: dict[str, Any], index: int) -> Packed:
    try:
        return pack(item, namespace, local_modules=True)
    except Exception as error:  # pickling runs the user's own code
        raise SerializationError(f"Cannot send item {index} of the loop, {_kind(item)}, to the mesh: {error}") from None


def _is_user_variable(name: str, value: Any) -> bool:
    if name in NOTEBOOK_ONLY or (name.startswith("__") and name.endswith("__")):
        return False
    # IPython puts its own `open` into the notebook.
    return not (hasattr(builtins, name) and str(getattr(value, "__module__", "")).startswith("IPython."))


def _check_reported_sizes(names: Iterable[str], namespace: Mapping[str, Any], limit: int) -> None:
    """Refuse before pickling what says of itself that it is too big: pickling it would take memory and time."""
    for name in names:
        size = _reported_size(namespace[name])
        if size > limit:
            raise _size_error(name, size, size, limit)


def _reported_size(value: Any) -> int:
    """Return how many bytes a value says that it has; 0 for one that does not say, or whose data is elsewhere."""
    try:
        size = 0 if hasattr(value, "__dask_graph__") else value.nbytes
    except Exception:  # Dask's frames have the attribute and refuse it, and a user's class may do anything
        return 0
    return size if isinstance(size, int) else 0


def _check_total_size(parts: Iterable[Part], limit: int) -> None:
    sizes = {part.name: part.size for part in parts}
    total = sum(sizes.values())
    if total > limit:
        name = max(sizes, key=lambda member: sizes[member])
        raise _size_error(name, sizes[name], total, limit)


def _size_error(name: str, size: int, total: int, limit: int) -> SerializationError:
    whole = f" of {format_size(total)} in all" if total != size else ""
    return SerializationError(
        f"`{name}` is {format_size(size)}{whole}, more than the {format_size(limit)} that a cell may send: make or load it "
        f"inside the mesh cell, send a smaller part, or allow it with `--max-input-size {format_size(total * 1.1)}`"
    )


def _serialization_error(name: str, value: Any, error: Exception) -> SerializationError:
    return SerializationError(
        f"Cannot send `{name}`, {_kind(value)}, to the mesh: {error}. Make it inside the mesh cell, or leave it out"
    )


def _kind(value: Any) -> str:
    kind = type(value)
    return f"a {kind.__qualname__}" if kind.__module__ == "builtins" else f"a {kind.__module__}.{kind.__qualname__}"


INTERACTIVE_BUILTINS = frozenset({"input", "breakpoint"})
_INTERACTIVE_CALLS = frozenset({"getpass.getpass", "pdb.set_trace", "sys.stdin.readline", "sys.stdin.read"})

_MAX_SEARCHED_VALUES = 1000
"""Most values that the search for a culprit looks at, so that a huge structure does not hold up its own error."""


def check_source(raw: str, text: str, user_names: frozenset[str]) -> None:
    """Refuse what has no meaning on a node; `raw` is the cell as typed, `text` is what IPython makes of it.

    Raises:
        InvalidCellError: a magic, a shell command or a question to the keyboard, named.
    """
    reads = analyze_cell(text).reads
    if "get_ipython" in reads:
        raise InvalidCellError(
            f"{_offending_line(raw)}: magics and shell commands belong to the notebook and cannot run on a node. "
            "Run them in a cell of their own, or use `subprocess.run([...])` inside the mesh cell"
        )
    for name in sorted(INTERACTIVE_BUILTINS & reads - user_names):
        raise InvalidCellError(_interactive_message(f"{name}()"))
    call = _find_interactive_call(ast.parse(text))
    if call:
        raise InvalidCellError(_interactive_message(f"{call}()"))


def check_inputs(reads: Iterable[str], namespace: Mapping[str, Any]) -> None:
    """Refuse names of the notebook that cannot be on a node, before anything is pickled.

    Raises:
        InvalidCellError: a function among them waits for a keyboard.
        SerializationError: a value belongs to this process, or to a GPU of this machine.
    """
    for name in sorted(resolve_inputs(reads, namespace)):
        value = namespace[name]
        if isinstance(value, types.FunctionType):
            calls = INTERACTIVE_BUILTINS & referenced_globals(value.__code__) - namespace.keys()
            if calls and value.__globals__ is namespace:
                raise InvalidCellError(f"`{name}` calls {min(calls)}(). {_interactive_message(f'{min(calls)}()')}")
            continue
        names = _explain_process_bound(value)
        if names:
            raise SerializationError(f"Cannot send `{name}`, {_describe_type(value)}, to the mesh: {names}")
        on_gpu = _explain_gpu_bound(value)
        if on_gpu:
            raise SerializationError(f"Cannot send `{name}`, {_describe_type(value)}, to the mesh: {on_gpu}")


def locate_error(error: SerializationError, namespace: Mapping[str, Any]) -> SerializationError:
    """Return `error` with the place inside the variable that is to blame, where it can be found."""
    match = re.match(r"Cannot send `(\w+)`", str(error))
    value = namespace.get(match[1]) if match else None
    if match is None or value is None:
        return error
    for path, inner in _walk_members(match[1], value):
        reason = _explain_process_bound(inner)
        if reason and path != match[1]:
            return SerializationError(
                f"Cannot send `{match[1]}`, {_describe_type(value)}, to the mesh: `{path}` is in it; {reason}"
            )
    return error


def _explain_process_bound(value: Any) -> str:
    """Return why a value of this kind can be in this process only, and what to do; empty for all others."""
    if is_lock(value):
        return "a lock or thread belongs to its process. Make it inside the mesh cell, or leave it out"
    if isinstance(value, io.IOBase) and not isinstance(value, io.StringIO | io.BytesIO):
        name = getattr(value, "name", None)
        suffix = f" ({name})" if isinstance(name, str) else ""
        return f"an open file{suffix} belongs to its process. Open it inside the mesh cell, or send what is in it"
    if isinstance(value, socket.socket):
        return "a socket belongs to its process. Connect inside the mesh cell"
    if isinstance(value, types.GeneratorType | types.AsyncGeneratorType):
        return "a generator cannot travel. Send list(...) of it, or make it inside the mesh cell"
    if isinstance(value, types.CoroutineType):
        return "a coroutine cannot travel. Await it here, or call its function inside the mesh cell"
    if isinstance(value, MeshJob):
        return "it is a handle of this notebook. Use what its .result() returns"
    if is_database(value):
        return "a database connection belongs to its process. Connect inside the mesh cell, or send the rows"
    return ""


def _describe_type(value: Any) -> str:
    """Return what `value` is, for a sentence."""
    kind = type(value)
    return f"a {kind.__qualname__}" if kind.__module__ == "builtins" else f"a {kind.__module__}.{kind.__qualname__}"


def _explain_gpu_bound(value: Any) -> str:
    """Return why a value in a GPU's memory cannot travel as it is; looks into lists, dicts and torch modules."""
    for member in _walk_shallow(value):
        if _safe_hasattr(member, "is_cuda") and member.is_cuda is True:
            return "it is in the memory of this machine's GPU. Send `.cpu()` of it, and move it back on the node"
        if _safe_hasattr(member, "__cuda_array_interface__"):
            return "it is in the memory of this machine's GPU. Send `cupy.asnumpy(...)` of it"
    return ""


def _walk_shallow(value: Any) -> Iterator[Any]:
    yield value
    if isinstance(value, list | tuple | set | frozenset):
        yield from list(value)[:100]
    elif isinstance(value, dict):
        yield from list(value.values())[:100]
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(value, torch.nn.Module):
        yield from value.parameters()


def _safe_hasattr(value: Any, attribute: str) -> bool:
    try:
        return not isinstance(value, type) and hasattr(value, attribute)
    except Exception:  # a user's __getattr__ may raise anything
        return False


def _walk_members(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield what `value` is made of, with how one would write it, breadth first and bounded."""
    pending: list[tuple[str, Any]] = [(name, value)]
    seen: set[int] = set()
    for _ in range(_MAX_SEARCHED_VALUES):
        if not pending:
            return
        path, member = pending.pop(0)
        if id(member) in seen:
            continue
        seen.add(id(member))
        yield path, member
        if isinstance(member, dict):
            pending += [(f"{path}[{key!r}]", part) for key, part in list(member.items())[:100]]
        elif isinstance(member, list | tuple):
            pending += [(f"{path}[{index}]", part) for index, part in enumerate(member[:100])]
        elif not isinstance(member, type | types.ModuleType | types.FunctionType):
            attributes = getattr(member, "__dict__", None)
            if isinstance(attributes, dict):
                pending += [(f"{path}.{key}", part) for key, part in attributes.items()]


def _find_interactive_call(tree: ast.AST) -> str:
    """Return a call that waits for the keyboard, as it is written; empty without one."""
    imported: dict[str, str] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module:
            for alias in node.names:
                if f"{node.module}.{alias.name}" in _INTERACTIVE_CALLS:
                    imported[alias.asname or alias.name] = alias.name
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            callee = ast.unparse(node.func) if isinstance(node.func, ast.Attribute | ast.Name) else ""
            if callee in _INTERACTIVE_CALLS or callee in imported:
                return callee
    return ""


def _interactive_message(call: str) -> str:
    return f"{call} cannot ask on a node: ask in a cell of its own, and use the answer in the mesh cell"


def _offending_line(raw: str) -> str:
    for line in raw.splitlines():
        text = line.strip()
        if text.startswith(("%", "!")) or re.search(r"=\s*[!%]", text) or text.endswith("?"):
            return f"`{text}`"
    return "`get_ipython()`"
