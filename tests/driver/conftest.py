"""Runs the tests of stored state on SQLite and on PostgreSQL."""

import itertools

import pytest


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.ha)])
def create_location(request, tmp_path):
    """Return a function that returns the location of a new, empty database."""
    if request.param == "postgresql":
        return request.getfixturevalue("postgres").create_database
    numbers = itertools.count()
    return lambda: tmp_path / f"state-{next(numbers)}.sqlite"


@pytest.fixture
def location(create_location):
    """The argument of `StateStore` for an empty database."""
    return create_location()
