"""Node selector expressions, such as ``ram > 32 and site == 'berlin'``.

The syntax is a subset of Python: variables, literals, comparisons, ``in``, ``and``, ``or`` and ``not``. Expressions are
interpreted without `eval`. As with NULL in SQL, a comparison with an unknown value is unknown and does not match.
"""

from __future__ import annotations

import ast
import operator
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any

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


class ExpressionError(ValueError):
    """An expression is invalid. Callers prefix the message with the source of the expression."""


def parse(text: str, variables: Collection[str], functions: Collection[str] = ()) -> ast.expr:
    """Parse and validate an expression.

    It may refer to `variables`, and call `functions` with one string literal. Sizes such as ``8GiB`` are converted to
    gigabytes.

    Raises
    ------
    ExpressionError
        If the syntax is invalid or unsupported, or a name is unknown.
    """
    try:
        tree = ast.parse(_expand_sizes(text.strip()), mode="eval")
    except (SyntaxError, ValueError) as error:
        raise ExpressionError(f"{text!r} is not a valid expression ({error.args[0]})") from None
    called = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            called.add(id(node.func))
            _check_call(node, functions)
        elif isinstance(node, ast.Name):
            if node.id not in variables and id(node) not in called:
                raise ExpressionError(f"unknown variable {node.id!r} (choose from {', '.join(variables)})")
        elif isinstance(node, ast.Constant):
            if not isinstance(node.value, int | float | str | bool):
                raise ExpressionError(f"`{node.value!r}` is not allowed in an expression")
        elif not isinstance(node, (*_ALLOWED_NODES, *_COMPARISONS, ast.Tuple, ast.List)):
            raise ExpressionError(f"`{_unparse(node)}` is not allowed in an expression")
    return tree.body


def _check_call(node: ast.Call, functions: Collection[str]) -> None:
    name = node.func.id if isinstance(node.func, ast.Name) else ""
    strings = [item for item in node.args if isinstance(item, ast.Constant) and isinstance(item.value, str)]
    if name not in functions or node.keywords or len(strings) != 1 or len(node.args) != 1:
        raise ExpressionError(f"`{_unparse(node)}` is not allowed in an expression")


def _expand_sizes(text: str) -> str:
    from dask.utils import parse_bytes

    def to_gigabytes(match: re.Match[str]) -> str:
        return repr(parse_bytes(f"{match[1]}{match[2]}") / 1e9)

    parts = _QUOTED.split(text)  # The parts at odd indexes are string literals, which stay unchanged.
    return "".join(part if index % 2 else _SIZE.sub(to_gigabytes, part) for index, part in enumerate(parts))


def referenced_names(expression: ast.expr) -> list[str]:
    """Return the sorted variable and function names in an expression."""
    return sorted({node.id for node in ast.walk(expression) if isinstance(node, ast.Name)})


def evaluate(
    expression: ast.expr,
    variables: Mapping[str, object],
    functions: Mapping[str, Callable[[str], object]] | None = None,
) -> Any:
    """Evaluate a parsed expression with three-valued logic, where None means unknown.

    Raises
    ------
    ExpressionError
        If the expression compares incompatible types.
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
            if isinstance(op, ast.USub) and operand is not None:
                if not isinstance(operand, int | float):
                    raise ExpressionError(f"cannot negate {operand!r}, which is not a number")
                return -operand
            return None if operand is None else not operand
        case ast.BoolOp(op=op, values=parts):
            values = [evaluate(part, variables, functions) for part in parts]
            decisive = isinstance(op, ast.Or)  # One true operand decides `or`, and one false operand decides `and`.
            if any(item is not None and bool(item) is decisive for item in values):
                return decisive
            return None if None in values else not decisive
        case ast.Compare(left=left, ops=ops, comparators=comparators):
            first, *rest = (evaluate(part, variables, functions) for part in (left, *comparators))
            return _compare(first, ops, rest)
    raise ExpressionError(f"`{_unparse(expression)}` is not allowed in an expression")


def _compare(left: object, ops: list[ast.cmpop], comparators: list[object]) -> bool | None:
    for op, right in zip(ops, comparators, strict=True):
        if left is None or right is None:
            return None
        try:
            if not _COMPARISONS[type(op)](left, right):
                return False
        except TypeError:
            raise ExpressionError(f"cannot compare {left!r} with {right!r} (ram and vram are numbers in GB)") from None
        left = right
    return True


def _unparse(node: ast.AST) -> str:
    try:
        return ast.unparse(node) or type(node).__name__
    except Exception:  # Some nodes, such as bare operators, have no source form.
        return type(node).__name__
