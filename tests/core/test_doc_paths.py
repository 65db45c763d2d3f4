"""Every source path and test that the documentation cites exists."""

import re

import pytest

from tests.directories import REPOSITORY

DIRECTORIES = (
    r"\.ci|benchmarks|computemesh|docs|driver|jupyterlab_ext|kernel|node_agent|notebooks|scheduler_plugin|tests"
)
CITATION = re.compile(rf"`((?:{DIRECTORIES})/[\w./-]*)(?:::(\w+))?`")


def find_missing(text):
    for match in CITATION.finditer(text):
        path, test = REPOSITORY / match[1], match[2]
        if not path.exists() or (test and f"def {test}(" not in path.read_text("utf-8")):
            yield match[0]


def test_cited_paths_exist():
    pages = [REPOSITORY / "README.md", REPOSITORY / "CONTRIBUTING.md", *(REPOSITORY / "docs").rglob("*.md")]
    missing = [f"{page}: {citation}" for page in pages for citation in find_missing(page.read_text("utf-8"))]
    assert not missing, "\n".join([*missing, "Write paths in the ComputeMesh home directory as `HOME/...`."])


@pytest.mark.parametrize("citation", ["`driver/missing.py`", "`tests/conftest.py::test_missing`"])
def test_stale_citation_detected(citation):
    assert list(find_missing(f"See `driver/` and {citation}.")) == [citation]
