"""ComputeMesh is not on PyPI, so installing it by name could run a stranger's package."""

import re
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
BY_NAME = re.compile(
    r"""\b(?:(?:pip[3x]?|uv\ tool|conda|mamba)\s+install|(?:uv|poetry)\ add|uvx)
        \s+(?:-[\w-]+\s+)*[\\'"]*computemesh(?![\w/-])""",
    re.IGNORECASE | re.VERBOSE,
)
WITH_EXTRA = re.compile(r"(?<![\w/])computemesh\[\w", re.IGNORECASE)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("pip install computemesh", True),
        ("pip install -U\n'ComputeMesh>=1'", True),
        ("needs computemesh[plots]", True),
        ("pip install './computemesh[plots]'", False),
        ("pip install computemesh-0.1.0-py3-none-any.whl", False),
        ("pip uninstall computemesh", False),
    ],
)
def test_patterns(text, expected):
    assert bool(BY_NAME.search(text) or WITH_EXTRA.search(text)) is expected


def test_no_install_by_name():
    if not (ROOT / ".git").exists():
        pytest.skip("the list of tracked files needs a Git clone")
    # An explicit Git directory also works in a clone that another user owns.
    names = subprocess.check_output(["git", "--git-dir=.git", "ls-files", "-z"], cwd=ROOT, encoding="utf-8").split("\0")
    assert "README.md" in names
    violations = []
    for name in names:
        file = ROOT / name
        if file.is_file() and file != Path(__file__):
            text = file.read_text("utf-8", errors="replace")
            # Extras that refer to other extras resolve to the local project.
            patterns = [BY_NAME] if name == "pyproject.toml" else [BY_NAME, WITH_EXTRA]
            violations += [f"{name}: {match}" for pattern in patterns for match in pattern.findall(text)]
    assert not violations
