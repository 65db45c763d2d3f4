"""Runs the tests of stored state on SQLite and on PostgreSQL."""

import itertools
from contextlib import ExitStack, closing

import pytest

from computemesh.driver.state.store import StateStore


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


@pytest.fixture
def start_term(tmp_path):
    """Return a function that starts a term in one SQLite database, and returns the store of its leader."""
    with ExitStack() as stack:

        def start_term():
            store = stack.enter_context(closing(StateStore(tmp_path / "state.sqlite")))
            store.start_term()
            return store

        yield start_term
