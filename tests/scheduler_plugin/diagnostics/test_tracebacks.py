"""Source lines in the tracebacks of the dashboard."""

import pytest

from computemesh.models.jobs import FunctionDefinition
from computemesh.scheduler_plugin.diagnostics.tracebacks import Frame, find_origin, parse_traceback

DEFINITIONS = [
    FunctionDefinition(1, "<lambda>", 1, "f = lambda: 1"),
    FunctionDefinition(2, "<lambda>", 1, "g = lambda: 2"),
    FunctionDefinition(2, "<lambda>", 2, "h = lambda: 3"),
    FunctionDefinition(3, "Tree.fit", 2, "def fit():\n    tree"),
    FunctionDefinition(4, "Forest.fit", 2, "def fit():\n    forest\n    more"),
]


@pytest.mark.parametrize(
    ("function", "line", "place", "source"),
    [
        ("<lambda>", 2, "Cell 2", "h = lambda: 3"),
        ("fit", 4, "Cell 4", "more"),
        ("<lambda>", 1, "Your code", ""),
        ("fit", 3, "Your code", ""),
        ("fit", 9, "Your code", ""),
    ],
)
def test_source_only_if_unambiguous(function, line, place, source):
    frames = parse_traceback(f'  File "<dynamic-code>", line {line}, in {function}\n', DEFINITIONS)
    assert frames == [Frame(f"{place}, line {line}, in {function}", source)]


def test_origin_prefers_user_code():
    library = '  File "/env/site-packages/pandas/frame.py", line 9, in get\n    raise KeyError\n    ^^^^^\n'
    frames = parse_traceback(f'{library}  File "<dynamic-code>", line 4, in fit\n{library}', DEFINITIONS)
    assert find_origin(frames).source == "more"
    assert find_origin(frames[2:]).source == "raise KeyError"
    assert find_origin([]) == Frame("", "")
