"""Static analysis of the notebook variables that a cell reads, assigns, deletes or mutates.

Name access is detected in bytecode, which reduces all syntax to a few instructions. Dynamic access, such as
``globals()["x"] = 1`` or ``exec``, is not detected.
"""

from __future__ import annotations

import ast
import dis
import inspect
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
"""Names that the compiler assigns for annotations and docstrings."""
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


@dataclass(frozen=True, slots=True)
class CellNames:
    """Global names that a cell reads, binds and deletes."""

    reads: frozenset[str] = frozenset()
    binds: frozenset[str] = frozenset()
    deletes: frozenset[str] = frozenset()
    has_star_import: bool = False
    """If true, additional bound names are known only at run time."""


def analyze_cell(source: str, target: str = "") -> CellNames:
    """Find the globals that `source` may read, bind or delete.

    `target` is the loop target of ``%%mesh for TARGET in ...``, which is bound before the cell starts.
    """
    code = compile(source, "<cell>", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    reads: set[str] = set()
    binds: set[str] = set()
    deletes: set[str] = set()
    # A load needs the notebook's value unless the name is certainly bound, on all paths or in the current basic block.
    bound = set(parse_target_names(target)) if target else set()
    bound_in_block: set[str] = set()
    unconditional = True
    star = False
    guarded = _first_guarded_offset(code)
    for instruction in dis.get_instructions(code):
        if instruction.offset >= guarded:
            # An exception inside `try` or `with` can skip an assignment.
            unconditional = False
        if instruction.is_jump_target or instruction.opname == "PUSH_EXC_INFO":
            # A jump to this instruction can bypass the preceding assignments.
            bound_in_block.clear()
        if instruction.opcode in dis.hasjrel or instruction.opcode in dis.hasjabs:
            # Assignments after a branch may not run, so later reads may still need the notebook's value.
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
    """Return the offset of the first instruction with an exception handler, or infinity."""
    # Ignore the implicit handler of coroutines, which only converts StopIteration to RuntimeError.
    implicit_handlers = {
        instruction.offset
        for instruction in dis.get_instructions(code)
        if instruction.opname == "CALL_INTRINSIC_1" and "STOPITERATION" in str(instruction.argrepr)
    }
    entries = dis.Bytecode(code).exception_entries  # type: ignore[attr-defined]
    return min((entry.start for entry in entries if entry.target not in implicit_handlers), default=float("inf"))


def parse_target_names(target: str) -> tuple[str, ...]:
    """Return the names in a loop target such as ``a, b``."""
    return _stored_names(ast.parse(f"for {target} in (): pass"))


def _stored_names(tree: ast.AST) -> tuple[str, ...]:
    return tuple(node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store))


def referenced_globals(code: CodeType) -> frozenset[str]:
    """Return the globals that `code` or its nested code reads, assigns or deletes."""
    names = _analyze_nested_code(code)
    return names.reads | names.binds | names.deletes


def assigned_globals(code: CodeType) -> frozenset[str]:
    """Return the globals that `code` or its nested code assigns or deletes."""
    names = _analyze_nested_code(code)
    return names.binds | names.deletes


@lru_cache(maxsize=1024)
def _analyze_nested_code(outer: CodeType) -> CellNames:
    """Find the globals of a function or class body, including nested definitions."""
    reads: set[str] = set()
    binds: set[str] = set()
    deletes: set[str] = set()
    for code in _walk(outer):
        # In a class body, STORE_NAME binds a class attribute rather than a global.
        local_names: set[str] = set()
        class_body = not code.co_flags & inspect.CO_OPTIMIZED  # Only functions have this flag.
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


def find_mutated_names(text: str, namespace: Mapping[str, Any], exclude: frozenset[str]) -> tuple[str, ...]:
    """Return the variables in `namespace`, other than `exclude`, that the cell modifies in place.

    Such changes affect only the node's copy. To avoid false warnings, only item and attribute assignment, mutating
    methods of standard containers, and ``inplace=True`` are detected.
    """
    mutated = {}
    tree = ast.parse(text)
    # Exclude comprehension variables too. The bytecode analysis does not report them as bound.
    local_names = exclude.union(_stored_names(tree))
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
    """Format the warning about variables that are modified in place."""
    subject = " and ".join(f"`{name}`" for name in names) + (" is" if len(names) == 1 else " are")
    return (
        f"{subject} modified in place, which changes only the copy on the node. "
        f"To update the notebook, add `--return {' '.join(names)}` or assign the result to a variable.\n"
    )


def _find_mutations(tree: ast.AST) -> Iterator[tuple[str, str]]:
    """Yield (variable, method) for each method call, and (variable, "") for each definite mutation."""
    for node in _walk_top_level(tree):
        if isinstance(node, ast.Subscript | ast.Attribute) and isinstance(node.ctx, ast.Store | ast.Del):
            yield _root_name(node), ""
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            if isinstance(node.func.value, ast.Name):
                yield node.func.value.id, node.func.attr
            if any(keyword.arg == "inplace" and _is_true(keyword.value) for keyword in node.keywords):
                yield _root_name(node.func), ""


def _walk_top_level(tree: ast.AST) -> Iterator[ast.AST]:
    """Walk the AST, skipping function and class bodies."""
    for child in ast.iter_child_nodes(tree):
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef | ast.Lambda):
            continue
        yield child
        yield from _walk_top_level(child)


def _root_name(node: ast.AST) -> str:
    while isinstance(node, ast.Subscript | ast.Attribute):
        node = node.value
    return node.id if isinstance(node, ast.Name) else ""


def _is_true(node: ast.expr) -> bool:
    return isinstance(node, ast.Constant) and node.value is True
