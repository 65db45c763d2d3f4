"""Node selection with --where."""

from __future__ import annotations

import pytest

from computemesh.exceptions import InvalidRequirementError
from computemesh.kernel.display.reports import NodeOverview
from computemesh.kernel.magics.arguments import parse_where, select_nodes
from computemesh.kernel.remote.source import InvalidCellError

ROWS = [
    NodeOverview("anna", "available", True, 8, 16_000_000_000, (), 20.0, 0.5, "berlin/floor1", "tcp://a", ("cpu",)),
    NodeOverview(
        "bert", "available", True, 32, 64_000_000_000, ("A6000 (48 GB)",), None, 0.9, "berlin", "tcp://b",
        ("gpu", "big"), 48_000_000_000, "Linux",
    ),
    NodeOverview("cleo", "is dead", False, 64, 0, (), 5.0, None, "london", ""),
    NodeOverview("dora", "available", True, 4, 8_000_000_000, (), 90.0, 0.1, "london", ""),
]  # fmt: skip


@pytest.mark.parametrize(
    ("text", "workers"),
    [
        ("ram > 32", "b"),
        ("ram > 32 and site == 'berlin'", "b"),
        ("'berlin' in site", "ab"),
        ("cores >= 8 or site == 'london'", "abd"),
        ("not site == 'london'", "ab"),
        ("'gpu' in pools", "b"),
        ("gpus >= 1 and vram >= 40", "b"),
        ("name in ('anna', 'dora')", "ad"),
        ("name not in ['anna']", "bd"),
        ("4 < cores <= 32", "ab"),
        ("load < 50", "a"),
        ("not load > 50", "a"),
        ("load < 50 or score > 0.8", "ab"),
        ("os == 'linux'", "b"),
        ("available", "abd"),
        ("score > -1", "abd"),
    ],
)
def test_conditions(text, workers):
    assert [row.name[0] for row in select_nodes(text, ROWS)] == list(workers)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("ram >", "not a valid expression"),
        ("memory > 3", "memory"),
        ("__import__('os').system('x')", "not allowed"),
        ("name.startswith('a')", "not allowed"),
        ("[x for x in pools]", "not allowed"),
        ("(lambda: 1)()", "not allowed"),
        ("ram if ram else 1", "not allowed"),
        ("pools[0] == 'x'", "not allowed"),
        ("ram ** 99999999 > 1", "not allowed"),
        ("f'{name}' == 'x'", "not allowed"),
        ("name is 'x'", "not allowed"),
        ("b'x' == name", "not allowed"),
        ("", "not a valid expression"),
    ],
)
def test_invalid_expression(text, message):
    with pytest.raises(InvalidCellError, match=message):
        parse_where(text)


def test_string_compared_with_number():
    with pytest.raises(InvalidCellError, match="numbers in GB"):
        select_nodes("ram > '32GB'", ROWS)


def test_no_match_lists_node_values():
    with pytest.raises(
        InvalidRequirementError, match=r"No node matches .*anna \(ram 16, site berlin/floor1\).*cleo \(ram unknown"
    ):
        select_nodes("ram > 500 and site == 'oslo'", ROWS)
