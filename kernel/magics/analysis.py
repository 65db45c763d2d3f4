"""Finds which of the notebook's names a cell reads, binds and deletes.

It looks at the bytecode, where every way to bind or read a name has already been reduced to a few instructions. What
only happens at run time (``globals()["x"] = 1``, ``exec``) cannot be seen here, and a value that is changed in place
is not bound: such changes stay on the node.
"""

from __future__ import annotations

import ast
import dis
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from types import CodeType, ModuleType
from typing import Any

_LOADS = frozenset({"LOAD_NAME", "LOAD_GLOBAL", "LOAD_FROM_DICT_OR_GLOBALS"})
_DELETES = frozenset({"DELETE_NAME", "DELETE_GLOBAL"})
_STORES = frozenset({"STORE_NAME", "STORE_GLOBAL"})
_IMPLICIT_NAMES = frozenset({"__annotations__", "__conditional_annotations__", "__doc__"})
"""Names that Python itself sets for annotations and for a text in the first line."""
_CO_OPTIMIZED = 0x1
"""The flag of a function's code; a class body lacks it."""


@dataclass(frozen=True, slots=True)
class CellNames:
    """The names of one cell, in the sense of the notebook's globals."""

    reads: frozenset[str] = frozenset()
    binds: frozenset[str] = frozenset()
    deletes: frozenset[str] = frozenset()
    has_star_import: bool = False
    """The cell has a ``from … import *`` and so binds names that only running it shows."""


def analyze_cell(source: str, target: str = "") -> CellNames:
    """Return the globals that `source` may need from the notebook and those that it may bind or delete.

    `target` is the target of ``%%mesh for TARGET in …``: bound before the cell starts.

    Raises:
        SyntaxError: `source` is no Python.
    """
    code = compile(source, "<cell>", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    reads: set[str] = set()
    binds: set[str] = set()
    deletes: set[str] = set()
    bound = set(parse_target_names(target)) if target else set()
    unconditional = True
    star = False
    bound_in_block: set[str] = set()
    guarded = _first_guarded_offset(code)
    for instruction in dis.get_instructions(code):
        if instruction.offset >= guarded:
            # Inside `try` and `with` an exception may pass over a binding.
            unconditional = False
        if instruction.is_jump_target or instruction.opname == "PUSH_EXC_INFO":
            # Control may come here from elsewhere: what was bound just before need not be.
            bound_in_block.clear()
        if instruction.opcode in dis.hasjrel or instruction.opcode in dis.hasjabs:
            # From here on a binding may not happen, so it no longer spares a later read.
            unconditional = False
        if instruction.opname in _STORES:
            binds.add(instruction.argval)
            (bound if unconditional else bound_in_block).add(instruction.argval)
        elif instruction.opname in _LOADS and instruction.argval not in bound | bound_in_block:
            reads.add(instruction.argval)
        elif instruction.opname in _DELETES:
            deletes.add(instruction.argval)
            if instruction.argval not in bound | bound_in_block:
                reads.add(instruction.argval)
            bound.discard(instruction.argval)
            bound_in_block.discard(instruction.argval)
        elif isinstance(instruction.argval, CodeType):
            inner = _analyze_nested_code(instruction.argval)
            reads |= inner.reads - bound - bound_in_block
            binds |= inner.binds
            deletes |= inner.deletes
        star = star or _is_star_import(instruction)
    return CellNames(frozenset(reads - _IMPLICIT_NAMES), frozenset(binds - _IMPLICIT_NAMES), frozenset(deletes), star)


def _first_guarded_offset(code: CodeType) -> float:
    """Return where the first instruction stands whose exceptions are caught; infinity without one."""
    # Every coroutine as a whole turns StopIteration into an error; that catches nothing.
    implicit_handlers = {
        instruction.offset
        for instruction in dis.get_instructions(code)
        if instruction.opname == "CALL_INTRINSIC_1" and "STOPITERATION" in str(instruction.argrepr)
    }
    entries = dis.Bytecode(code).exception_entries  # type: ignore[attr-defined]
    return min((entry.start for entry in entries if entry.target not in implicit_handlers), default=float("inf"))


def parse_target_names(target: str) -> tuple[str, ...]:
    """Return the names that the target of a ``for`` binds, such as ``a`` and ``b`` of ``a, b``."""
    tree = ast.parse(f"for {target} in (): pass")
    return tuple(node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store))


def referenced_globals(code: CodeType) -> frozenset[str]:
    """Return the globals that a function with this code may read or change, its inner functions' included."""
    names = _analyze_nested_code(code)
    return names.reads | names.binds | names.deletes


def assigned_globals(code: CodeType) -> frozenset[str]:
    """Return the globals that a function with this code, or one of its inner functions, may assign or delete."""
    names = _analyze_nested_code(code)
    return names.binds | names.deletes


@lru_cache(maxsize=1024)
def _analyze_nested_code(outer: CodeType) -> CellNames:
    """Return the globals of a function or class body and all that is defined in it."""
    reads: set[str] = set()
    binds: set[str] = set()
    deletes: set[str] = set()
    for code in _walk(outer):
        # A class body binds its own names with STORE_NAME; only what it says `global` about is the notebook's.
        local_names: set[str] = set()
        class_body = not code.co_flags & _CO_OPTIMIZED
        for instruction in dis.get_instructions(code):
            if instruction.opname in _LOADS and instruction.argval not in local_names:
                reads.add(instruction.argval)
            elif instruction.opname == "STORE_GLOBAL":
                binds.add(instruction.argval)
            elif instruction.opname == "DELETE_GLOBAL":
                deletes.add(instruction.argval)
                reads.add(instruction.argval)
            elif instruction.opname == "STORE_NAME" and class_body:
                local_names.add(instruction.argval)
    return CellNames(
        frozenset(reads - {"__name__", "__module__", "__qualname__"}), frozenset(binds), frozenset(deletes)
    )


def _walk(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _walk(constant)


def _is_star_import(instruction: dis.Instruction) -> bool:
    if instruction.opname == "IMPORT_STAR":
        return True
    return instruction.opname == "CALL_INTRINSIC_1" and "IMPORT_STAR" in str(instruction.argrepr)


# Finds names that a cell changes in place, where that can be seen: such changes stay on the node.  Only what is
# certain is told: an item or attribute that is set, a method of Python's own containers whose only purpose is to
# change them, ``inplace=True``. A name that the cell binds anywhere is its own affair and comes back.


_MUTATING_METHODS: dict[type, frozenset[str]] = {
    list: frozenset({"append", "extend", "insert", "remove", "reverse", "sort", "clear", "pop"}),
    dict: frozenset({"update", "setdefault", "clear", "pop", "popitem"}),
    set: frozenset(
        {
            "add", "update", "remove", "discard", "clear", "pop",
            "difference_update", "intersection_update", "symmetric_difference_update",
        }
    ),
    bytearray: frozenset({"append", "extend", "insert", "clear", "pop", "remove", "reverse"}),
    deque: frozenset({"append", "appendleft", "extend", "extendleft", "pop", "popleft", "rotate", "clear"}),
}  # fmt: skip


def find_mutated_names(text: str, namespace: Mapping[str, Any], exclude: frozenset[str]) -> tuple[str, ...]:
    """Return the names of `home` that the cell visibly changes in place.

    `elsewhere` are names that the cell binds, gets from its loop or brings back by ``--return``.
    """
    mutated = {}
    tree = ast.parse(text)
    # Also the variables of comprehensions, which bytecode does not count among the cell's names.
    local_names = exclude | {node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and _is_stored(node)}
    for name, method in _find_mutations(tree):
        if name in local_names or name not in namespace or isinstance(namespace[name], ModuleType):
            continue
        if method and not any(
            isinstance(namespace[name], kind) and method in methods for kind, methods in _MUTATING_METHODS.items()
        ):
            continue
        mutated[name] = True
    return tuple(mutated)


def format_mutation_warning(names: tuple[str, ...]) -> str:
    """Return the one warning for a cell."""
    shown = " and ".join(f"`{name}`" for name in names)
    verb, them = ("is", "it stays") if len(names) == 1 else ("are", "they stay")
    return (
        f"{shown} {verb} changed in place on the node, where a copy is: here {them} as before. "
        f"To bring the change back, add `--return {' '.join(names)}` or bind a name to it\n"
    )


def _find_mutations(tree: ast.AST) -> Iterator[tuple[str, str]]:
    """Yield (name, method) of each change; method is empty where an item or attribute is set or deleted."""
    for node in _walk_top_level(tree):
        if isinstance(node, ast.Subscript | ast.Attribute) and isinstance(node.ctx, ast.Store | ast.Del):
            yield _root_name(node), ""
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            if isinstance(node.func.value, ast.Name):
                yield node.func.value.id, node.func.attr
            if any(keyword.arg == "inplace" and _is_true(keyword.value) for keyword in node.keywords):
                yield _root_name(node.func), ""


def _walk_top_level(tree: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes that run as part of the cell itself: a function's names are its own."""
    for child in ast.iter_child_nodes(tree):
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef | ast.Lambda):
            continue
        yield child
        yield from _walk_top_level(child)


def _root_name(node: ast.AST) -> str:
    while isinstance(node, ast.Subscript | ast.Attribute):
        node = node.value
    return node.id if isinstance(node, ast.Name) else ""


def _is_stored(node: ast.Name) -> bool:
    return isinstance(node.ctx, ast.Store)


def _is_true(node: ast.expr) -> bool:
    return isinstance(node, ast.Constant) and node.value is True
