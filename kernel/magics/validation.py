"""Validation and serialization of a cell's inputs. Errors name the offending variable and suggest a fix."""

from __future__ import annotations

import ast
import builtins
import io
import logging
import re
import socket
import sys
import types
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from types import CodeType, FunctionType
from typing import Any, cast

from computemesh.exceptions import SerializationError
from computemesh.kernel.analysis import analyze_cell, referenced_globals
from computemesh.kernel.magics.handle import MeshJob
from computemesh.kernel.remote.source import InvalidCellError
from computemesh.kernel.serialization.blobs import MIN_BLOB_SIZE
from computemesh.kernel.serialization.modules import find_imports, local_modules_by_value
from computemesh.kernel.serialization.pickler import Packed, Packer, Part, pack
from computemesh.kernel.serialization.process_bound import is_database, is_threading_object
from computemesh.utils.formatting import format_size

logger = logging.getLogger(__name__)

NOTEBOOK_ONLY = frozenset({"In", "Out", "exit", "quit", "get_ipython", "display", "_ih", "_oh", "_dh"})
"""Names that IPython defines. They are never sent to a node."""
INTERACTIVE_BUILTINS = frozenset({"input", "breakpoint"})
_INTERACTIVE_CALLS = frozenset({"getpass.getpass", "pdb.set_trace", "sys.stdin.readline", "sys.stdin.read"})
_MAX_SEARCHED_VALUES, _MAX_SEARCHED_PER_CONTAINER = 1000, 100
"""Limits on the search for unserializable members of a large object."""


def resolve_inputs(reads: Iterable[str], namespace: Mapping[str, Any]) -> frozenset[str]:
    """Return the user variables among the names that a cell `reads`, plus the globals that their functions use."""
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
    """Serialize the variables in `reads`, their dependencies, and the local modules that `code` imports.

    Raise `SerializationError` if a variable is not serializable or the total size exceeds `limit` bytes.
    """
    names = resolve_inputs(reads, namespace)
    parts, packer = _pack_in_order(sorted(names), namespace, limit)
    is_small = {part.name: len(cast(bytes, part.stream)) < MIN_BLOB_SIZE for part in parts}
    if list(is_small.values()) != sorted(is_small.values()):
        # Pickle memo indices depend on earlier values. Serializing large values first keeps their bytes, and thus their
        # upload cache entries, stable when small values change.
        _, packer = _pack_in_order(sorted(is_small, key=lambda name: (is_small[name], name)), namespace, limit)
    packed = replace(packer.finish(named=True), variables=True)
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
            except Exception as error:  # custom pickling code can raise anything
                raise _serialization_error(name, namespace[name], error) from None
            _check_total_size(parts, limit)
        # The globals of methods and closures are discovered only during pickling.
        packed_names = {part.name for part in parts}
        pending = sorted(resolve_inputs(packer.required_globals, namespace) - packed_names)
        _check_reported_sizes(pending, namespace, limit)
    return parts, packer


def pack_items(items: Iterable[Any], namespace: dict[str, Any]) -> list[Packed]:
    """Serialize each loop item separately."""
    with local_modules_by_value():
        return [_pack_item(item, namespace, index) for index, item in enumerate(items)]


def _pack_item(item: object, namespace: dict[str, Any], index: int) -> Packed:
    try:
        return pack(item, namespace, local_modules=True)
    except Exception as error:  # custom pickling code can raise anything
        raise SerializationError(
            f"Cannot send item {index} of the loop, {_describe_type(item)}, to the mesh: {error}"
        ) from None


def _is_user_variable(name: str, value: object) -> bool:
    if name in NOTEBOOK_ONLY or (name.startswith("__") and name.endswith("__")):
        return False
    # IPython shadows the builtin `open` in the user namespace.
    return not (hasattr(builtins, name) and str(getattr(value, "__module__", "")).startswith("IPython."))


def _check_reported_sizes(names: Iterable[str], namespace: Mapping[str, Any], limit: int) -> None:
    """Reject oversized arrays before spending time and memory on pickling them."""
    for name in names:
        size = _reported_size(namespace[name])
        if size > limit:
            raise _size_error(name, size, size, limit)


def _reported_size(value: Any) -> int:
    """Return ``value.nbytes``, or 0 for Dask collections and objects without a usable size."""
    try:
        size = 0 if hasattr(value, "__dask_graph__") else value.nbytes
    except Exception:  # the attribute may be missing, or a property may raise
        return 0
    return size if isinstance(size, int) else 0


def _check_total_size(parts: Iterable[Part], limit: int) -> None:
    sizes = {part.name: part.size for part in parts}
    total = sum(sizes.values())
    if total > limit:
        name = max(sizes, key=lambda member: sizes[member])
        raise _size_error(name, sizes[name], total, limit)


def _size_error(name: str, size: int, total: int, limit: int) -> SerializationError:
    suffix = f" (all inputs: {format_size(total)})" if total != size else ""
    suggested_limit = format_size(total * 1.1).replace(" ", "")  # The margin covers rounding and pickle overhead.
    return SerializationError(
        f"`{name}` is {format_size(size)}{suffix}, which exceeds the input limit of {format_size(limit)}. Load it "
        f"inside the cell, send a subset, or raise the limit with `--max-input-size {suggested_limit}`."
    )


def _serialization_error(name: str, value: object, error: Exception) -> SerializationError:
    return SerializationError(
        f"Cannot send `{name}`, {_describe_type(value)}, to the mesh: {error}. Create it inside the cell instead."
    )


def check_source(raw: str, text: str, user_names: frozenset[str]) -> None:
    """Raise `InvalidCellError` if the cell uses magics, shell commands or keyboard input.

    `raw` is the cell as typed, and `text` is the result of IPython's input transformation.
    """
    reads = analyze_cell(text).reads
    if "get_ipython" in reads:
        raise InvalidCellError(
            f"{_offending_line(raw)}: magics and shell commands are not supported inside %%mesh. "
            "Move them to a separate cell, or use `subprocess.run([...])`."
        )
    if calls := (INTERACTIVE_BUILTINS & reads) - user_names:
        raise InvalidCellError(_interactive_message(f"{min(calls)}()"))
    if call := _find_interactive_call(ast.parse(text)):
        raise InvalidCellError(_interactive_message(f"{call}()"))


def check_inputs(reads: Iterable[str], namespace: Mapping[str, Any]) -> None:
    """Reject functions that read keyboard input, and values that are tied to this process or a local GPU."""
    for name in sorted(resolve_inputs(reads, namespace)):
        value = namespace[name]
        if isinstance(value, types.FunctionType):
            calls = INTERACTIVE_BUILTINS & referenced_globals(value.__code__) - namespace.keys()
            if calls and value.__globals__ is namespace:
                raise InvalidCellError(f"`{name}` calls {min(calls)}(). {_interactive_message(f'{min(calls)}()')}")
            continue
        if reason := _explain_process_bound(value) or _explain_gpu_bound(value):
            raise SerializationError(f"Cannot send `{name}`, {_describe_type(value)}, to the mesh: {reason}")


def locate_error(error: SerializationError, namespace: Mapping[str, Any]) -> SerializationError:
    """Return an error that names the unserializable member of the variable, or `error` if none is found."""
    match = re.match(r"Cannot send `(\w+)`", str(error))
    value = namespace.get(match[1]) if match else None
    if match is None or value is None:
        return error
    for path, inner in _walk_members(match[1], value):
        reason = _explain_process_bound(inner)
        if reason and path != match[1]:
            return SerializationError(
                f"Cannot send `{match[1]}`, {_describe_type(value)}, to the mesh: it contains `{path}`, and {reason}"
            )
    return error


def _explain_process_bound(value: object) -> str:
    """Return why `value` cannot leave this process, or an empty string if it can."""
    if is_threading_object(value):
        return "locks and threads are not serializable. Create it inside the cell."
    if isinstance(value, io.IOBase) and not isinstance(value, io.StringIO | io.BytesIO):
        name = getattr(value, "name", None)
        suffix = f" ({name})" if isinstance(name, str) else ""
        return f"an open file{suffix} is not serializable. Open it inside the cell, or send its contents."
    if isinstance(value, socket.socket):
        return "sockets are not serializable. Connect inside the cell."
    if isinstance(value, types.GeneratorType | types.AsyncGeneratorType):
        return "generators are not serializable. Convert it to a list, or create it inside the cell."
    if isinstance(value, types.CoroutineType):
        return "coroutines are not serializable. Await it first, or create it inside the cell."
    if isinstance(value, MeshJob):
        return "job handles are not serializable. Send the value of .result() instead."
    if is_database(value):
        return "database connections are not serializable. Connect inside the cell, or send the query results."
    return ""


def _describe_type(value: object) -> str:
    kind = type(value)
    return f"a {kind.__qualname__}" if kind.__module__ == "builtins" else f"a {kind.__module__}.{kind.__qualname__}"


def _explain_gpu_bound(value: object) -> str:
    """Return a hint if `value` or one of its direct members is in GPU memory, otherwise an empty string."""
    for member in _walk_shallow(value):
        if _safe_hasattr(member, "is_cuda") and member.is_cuda is True:
            return "it is in local GPU memory. Call `.cpu()` first, and move it to the GPU inside the cell."
        if _safe_hasattr(member, "__cuda_array_interface__"):
            return "it is in local GPU memory. Convert it with `cupy.asnumpy(...)` first."
    return ""


def _walk_shallow(value: object) -> Iterator[Any]:
    yield value
    if isinstance(value, list | tuple | set | frozenset):
        yield from list(value)[:_MAX_SEARCHED_PER_CONTAINER]
    elif isinstance(value, dict):
        yield from list(value.values())[:_MAX_SEARCHED_PER_CONTAINER]
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(value, torch.nn.Module):
        yield from value.parameters()


def _safe_hasattr(value: object, attribute: str) -> bool:
    try:
        return not isinstance(value, type) and hasattr(value, attribute)
    except Exception:
        logger.debug("Could not look up attribute %s", attribute, exc_info=True)
        return False


def _walk_members(name: str, value: object) -> Iterator[tuple[str, Any]]:
    """Yield (access expression, member) for `value` and its nested members, breadth first."""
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
            pending += [(f"{path}[{key!r}]", part) for key, part in list(member.items())[:_MAX_SEARCHED_PER_CONTAINER]]
        elif isinstance(member, list | tuple):
            pending += [(f"{path}[{index}]", part) for index, part in enumerate(member[:_MAX_SEARCHED_PER_CONTAINER])]
        elif not isinstance(member, type | types.ModuleType | types.FunctionType):
            attributes = getattr(member, "__dict__", None)
            if isinstance(attributes, dict):
                pending += [(f"{path}.{key}", part) for key, part in attributes.items()]


def _find_interactive_call(tree: ast.AST) -> str:
    """Return the name of the first called function that reads keyboard input, or an empty string."""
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
    return f"{call} cannot read input on a node. Call it in a separate cell without %%mesh."


def _offending_line(raw: str) -> str:
    for line in raw.splitlines():
        text = line.strip()
        if text.startswith(("%", "!")) or re.search(r"=\s*[!%]", text) or text.endswith("?"):
            return f"`{text}`"
    return "`get_ipython()`"
