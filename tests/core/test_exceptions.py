"""The documentation matches the exception classes."""

from __future__ import annotations

import inspect
import pickle
import re
from pathlib import Path

import pytest

from computemesh import exceptions

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "errors.md"
CLASSES = [cls for _, cls in inspect.getmembers(exceptions, inspect.isclass) if cls.__module__ == exceptions.__name__]


def parse_tree(text: str) -> dict[str, str]:
    """Return the parent of each class in a tree diagram."""
    parents, tree = {}, {}
    for line in text.splitlines():
        match = re.match(r"^(?:    )?([│├└─ ]*)([A-Z]\w+)", line)
        if match and (match[2] == "ComputeMeshError" or match[1]):
            depth = len(match[1]) // 4
            parents[depth] = match[2]
            tree[match[2]] = parents.get(depth - 1, "")
    return tree


@pytest.mark.parametrize("text", [PAGE.read_text("utf-8").split("```")[1], exceptions.__doc__], ids=["page", "module"])
def test_documented_hierarchy(text):
    tree = {cls.__name__: "" if cls is exceptions.ComputeMeshError else cls.__bases__[0].__name__ for cls in CLASSES}
    assert parse_tree(text) == tree


def test_table_lists_every_leaf():
    rows = dict(re.findall(r"^\| `(\w+)` \| ([^|]*)\|", PAGE.read_text("utf-8"), flags=re.MULTILINE))
    leaves = {cls.__name__: cls for cls in CLASSES if not set(cls.__subclasses__()) & set(CLASSES)}
    for name in "JobFailedError", "DriverUnreachableError", "TaskInterruptedError":
        leaves[name] = getattr(exceptions, name)  # It has a subclass, but is also raised itself.
    assert set(rows) == set(leaves)
    for name, bases in rows.items():
        built_in = [base.__name__ for base in leaves[name].__mro__ if base.__module__ == "builtins"][:1]
        built_in = [base for base in built_in if base != "Exception"]
        assert re.findall(r"`(\w+)`", bases) == built_in


@pytest.mark.parametrize("cls", CLASSES, ids=lambda cls: cls.__name__)
def test_pickle_round_trip(cls):
    error = cls("message", [ValueError("x")]) if cls is exceptions.MultipleTasksFailedError else cls("message")
    restored = pickle.loads(pickle.dumps(error))
    assert type(restored) is cls
    assert str(restored) == "message"
    assert inspect.getdoc(cls)
