"""Node selector expressions."""

import pytest

from computemesh.placement.expressions import ExpressionError, evaluate, parse


def test_negation():
    expression = parse("-a < 1", ["a"])
    assert evaluate(expression, {"a": 2}) is True
    assert evaluate(expression, {"a": None}) is None
    with pytest.raises(ExpressionError, match="cannot negate 'berlin'"):
        evaluate(expression, {"a": "berlin"})
