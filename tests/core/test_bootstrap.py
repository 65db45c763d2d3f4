"""The lock file and the test tiers."""

from __future__ import annotations

import itertools
import re
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import bootstrap

PROJECT = tomllib.loads(Path(bootstrap.ROOT, "pyproject.toml").read_text("utf-8"))


def test_lock_satisfies_requirements():
    locked = dict(re.findall(r"^(\S+)==(\S+)", Path(bootstrap.LOCK).read_text("utf-8"), re.MULTILINE))
    groups = [*PROJECT["project"]["optional-dependencies"].values(), *PROJECT["dependency-groups"].values()]
    for requirement in map(Requirement, itertools.chain(PROJECT["project"]["dependencies"], *groups)):
        name = canonicalize_name(requirement.name)
        if name != "computemesh":
            assert name in locked, f"{name} is not locked: run `make lock`"
            assert locked[name] in requirement.specifier, f"the lock violates {requirement}: run `make lock`"


def test_every_test_has_one_tier():
    markers = [tier for tier in bootstrap.TIERS if tier != "default"]
    for present in itertools.product((False, True), repeat=len(markers)):
        marks = dict(zip(markers, present, strict=True))
        assert sum(eval(bootstrap.marker_expression(tier), marks) for tier in bootstrap.TIERS) == 1, marks
