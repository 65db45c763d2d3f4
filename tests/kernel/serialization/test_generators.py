"""Random streams of cells, loops and functions."""

from __future__ import annotations

import random

import numpy as np
import pytest

import computemesh
from computemesh.kernel.magics.graph import MIN_RUNS_TO_CHUNK
from computemesh.kernel.serialization.pickler import pack, split_streams, unpack


def gaussian_state() -> np.random.RandomState:
    """Return a generator that holds a cached normal value."""
    state = np.random.RandomState(1)
    state.normal()
    return state


GENERATORS = {
    "Random": (lambda: random.Random(1), lambda rng: rng.random()),
    "bound method": (lambda: random.Random(1).random, lambda draw: draw()),
    "Generator": (lambda: np.random.default_rng(1), lambda rng: rng.random()),
    "spawn": (lambda: np.random.default_rng(1), lambda rng: rng.spawn(1)[0].random()),
    "Philox": (lambda: np.random.Philox(1), lambda bits: bits.random_raw()),
    "RandomState": (gaussian_state, lambda rng: rng.normal()),
    "RandomState on PCG64": (lambda: np.random.RandomState(np.random.PCG64(1)), lambda rng: rng.rand()),
    "nested": (lambda: {"model": [np.random.default_rng(1)]}, lambda value: value["model"][0].random()),
}


@pytest.mark.parametrize(("create", "draw"), GENERATORS.values(), ids=GENERATORS)
def test_streams_are_independent_and_reproducible(create, draw):
    def run_loop(value):
        shared, _ = split_streams(pack(value, {}), [], is_loop=True)
        return [draw(unpack(shared.data, {}, run_index=index)) for index in range(5)]

    value = create()
    first, second = run_loop(value), run_loop(value)
    assert len({*first, *second, draw(value)}) == 11
    assert run_loop(create()) == first


def test_global_generators_are_references():
    functions = [random.random, random.randint, np.random.rand]
    packed = pack(functions, {})
    assert not packed.generators
    for copy, function in zip(unpack(packed.data, {}), functions, strict=True):
        assert copy.__self__ is function.__self__


def test_copies_in_one_run_are_independent():
    rng = random.Random(1)
    shared, (item,) = split_streams(pack(rng, {}), [pack(rng, {})], is_loop=True)
    assert unpack(shared.data, {}).random() != unpack(item.data, {}).random()


def test_loop_streams_do_not_depend_on_chunks(notebook):
    def run_loop(count, options=""):
        notebook.value("import numpy as np\nrng = np.random.default_rng(7)")
        return notebook.value(f"%%mesh for i in range({count}) {options}\nrng.random()")

    chunked = run_loop(2 * MIN_RUNS_TO_CHUNK)
    assert len(set(chunked)) == len(chunked)
    assert run_loop(1) == chunked[:1]
    assert run_loop(4, "--retries 1") == chunked[:4]
    assert set(notebook.value("%%mesh for i in range(4)\nrng.random()")).isdisjoint(chunked)


def test_imported_global_functions_in_loop(notebook):
    notebook.value("from random import random\nfrom numpy.random import rand")
    draws = notebook.value("%%mesh for i in range(6)\nrandom(), rand()")
    assert len({number for pair in draws for number in pair}) == 12


def test_single_cell_starts_with_local_stream(notebook):
    notebook.value("import random\nrng = random.Random(7)")
    first, second = (notebook.value("%%mesh\nrng.random()") for _ in range(2))
    assert first == random.Random(7).random() != second


def test_map_and_submit(mesh):
    rng = np.random.default_rng(7)
    futures = [
        *computemesh.map(lambda _: rng.random(), range(4)),
        *computemesh.map(lambda own: own.random(), [rng] * 4),
        *computemesh.map(lambda _, own: own.random(), range(4), own=rng),
        *(computemesh.submit(lambda own: own.random(), rng) for _ in range(4)),
    ]
    assert len(set(computemesh.gather(futures))) == 16


def test_generator_per_item_is_unchanged(mesh):
    futures = computemesh.map(lambda rng: rng.random(), map(random.Random, range(3)))
    assert computemesh.gather(futures) == [random.Random(seed).random() for seed in range(3)]


def test_retry_repeats_stream(mesh, tmp_path):
    rng = random.Random(7)

    def fail_once(item):
        file, number = tmp_path / str(item), rng.random()
        if not file.exists():
            file.write_text(repr(number))
            raise OSError
        return number

    numbers = computemesh.gather(computemesh.map(fail_once, range(2), retries=1))
    assert numbers == [float((tmp_path / str(item)).read_text()) for item in range(2)]


def test_plain_dask_copies_generators(mesh):
    rng = random.Random(7)
    assert mesh.client.submit(lambda: rng.random()).result() == rng.random() == random.Random(7).random()
