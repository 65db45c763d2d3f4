"""Conditions over a node's facts, such as ``ram > 32 and site == 'berlin'``, read safely and decided at once.

Only comparisons, ``and``, ``or``, ``not``, ``in``, numbers, sizes, texts and the facts' names mean something; the rest
is refused with its name. A fact that nobody knows makes a comparison unknown, and unknown is no match.
"""

from __future__ import annotations

import ast
import operator
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any


class ExpressionError(ValueError):
    """It is no condition, or asks for something that is no fact; says which."""


_COMPARISONS: dict[type[ast.cmpop], Callable[[Any, Any], bool]] = {
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
    ast.In: lambda left, right: left in right,
    ast.NotIn: lambda left, right: left not in right,
}
_ALLOWED_NODES = (ast.Expression, ast.BoolOp, ast.And, ast.Or, ast.UnaryOp, ast.Not, ast.USub, ast.Compare, ast.Load)
_QUOTED = re.compile(r"""("[^"]*"|'[^']*')""")
_SIZE = re.compile(r"(?<![\w.])(\d+(?:\.\d+)?)\s*(kB|MB|GB|TB|KiB|MiB|GiB|TiB)\b")


def parse(text: str, variables: Collection[str], functions: Collection[str] = ()) -> ast.expr:
    """Read a condition over `facts`; `functions` may be called with one text. Sizes such as 8GB become numbers of GB.

    Raises:
        BadCondition: it is none, or asks for something else, named.
    """
    try:
        tree = ast.parse(_expand_sizes(text.strip()), mode="eval")
    except (SyntaxError, ValueError) as error:
        raise ExpressionError(f"{text!r} is no condition ({error})") from None
    called = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            called.add(id(node.func))
            _check_call(node, functions)
        elif isinstance(node, ast.Name):
            if node.id not in variables and id(node) not in called:
                raise ExpressionError(f"there is no fact {node.id!r}; there are {', '.join(variables)}")
        elif isinstance(node, ast.Constant):
            if not isinstance(node.value, int | float | str | bool):
                raise ExpressionError(f"{node.value!r} has no meaning in a condition")
        elif not isinstance(node, (*_ALLOWED_NODES, *_COMPARISONS, ast.Tuple, ast.List)):
            raise ExpressionError(f"`{_unparse(node)}` is not allowed in a condition")
    return tree.body


def _check_call(node: ast.Call, functions: Collection[str]) -> None:
    name = node.func.id if isinstance(node.func, ast.Name) else ""
    strings = [item for item in node.args if isinstance(item, ast.Constant) and isinstance(item.value, str)]
    if name not in functions or node.keywords or len(strings) != 1 or len(node.args) != 1:
        raise ExpressionError(f"`{_unparse(node)}` is not allowed in a condition")


def _expand_sizes(text: str) -> str:
    from dask.utils import parse_bytes

    def to_gigabytes(match: re.Match[str]) -> str:
        return repr(parse_bytes(f"{match[1]}{match[2]}") / 1e9)

    parts = _QUOTED.split(text)
    return "".join(part if index % 2 else _SIZE.sub(to_gigabytes, part) for index, part in enumerate(parts))


def referenced_names(expression: ast.expr) -> list[str]:
    """Return the facts that a condition asks for."""
    return sorted({node.id for node in ast.walk(expression) if isinstance(node, ast.Name)})


def evaluate(
    expression: ast.expr, variables: Mapping[str, Any], functions: Mapping[str, Callable[[str], Any]] | None = None
) -> Any:
    """Return what a condition says of `facts`; None is unknown, and stays unknown through ``not``, ``and``, ``or``.

    Raises:
        BadCondition: it compares what cannot be compared.
    """
    match expression:
        case ast.Name(id=name):
            return variables[name]
        case ast.Constant(value=constant):
            return constant
        case ast.Call(func=ast.Name(id=name), args=[ast.Constant(value=str(text))]):
            return (functions or {})[name](text)
        case ast.Tuple(elts=parts) | ast.List(elts=parts):
            return tuple(evaluate(part, variables, functions) for part in parts)
        case ast.UnaryOp(op=op, operand=inner):
            operand = evaluate(inner, variables, functions)
            if isinstance(op, ast.USub):
                return -operand
            return None if operand is None else not operand
        case ast.BoolOp(op=op, values=parts):
            values = [evaluate(part, variables, functions) for part in parts]
            short_circuit = isinstance(op, ast.Or)
            if any(item is not None and bool(item) is short_circuit for item in values):
                return short_circuit
            return None if None in values else not short_circuit
        case ast.Compare(left=left, ops=ops, comparators=comparators):
            return _compare(
                evaluate(left, variables, functions),
                ops,
                [evaluate(part, variables, functions) for part in comparators],
            )
    raise ExpressionError(f"`{_unparse(expression)}` is not allowed in a condition")


def _compare(left: Any, ops: list[ast.cmpop], comparators: list[Any]) -> bool | None:
    for op, right in zip(ops, comparators, strict=True):
        if left is None or right is None:
            return None
        try:
            if not _COMPARISONS[type(op)](left, right):
                return False
        except TypeError:
            raise ExpressionError(
                f"{left!r} cannot be compared with {right!r}; ram and vram are numbers of GB"
            ) from None
        left = right
    return True


def _unparse(node: ast.AST) -> str:
    try:
        return ast.unparse(node) or type(node).__name__
    except Exception:  # operators alone cannot be written
        return type(node).__name__
