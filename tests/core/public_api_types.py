"""Static assertions about the types of the public API. mypy checks this module, and nothing runs it."""

from collections.abc import Generator
from typing import assert_type

import computemesh as mesh


@mesh.task(cpu=2)
def describe(number: int) -> str:
    return str(number)


@mesh.task
async def fetch() -> bytes:
    return b""


@mesh.task(retries=1)
def count() -> Generator[int, None, None]:
    yield 1


class Model:
    @mesh.task
    def predict(self, x: float) -> float:
        return x


def check_results() -> None:
    assert_type(describe(1), str)
    assert_type(describe.local(1), str)
    assert_type(describe.options(ram="1GB").submit(1, job="name").result(), str)
    assert_type(mesh.gather(describe.map([1], progress=True)), list[str])
    assert_type(mesh.submit(describe, number=1, cpu=1), mesh.MeshFuture[str])
    assert_type(fetch.submit().result(), bytes)
    assert_type(mesh.submit(fetch).result(), bytes)
    assert_type(count.submit().result(), list[int])
    assert_type(mesh.submit(count).result(), list[int])
    assert_type(mesh.submit(Model().predict, 1.0).result(), float)
    assert_type(mesh.restore(0), int)


def check_errors() -> None:
    describe("1")  # type: ignore[arg-type]
    describe.options(cores=1)  # type: ignore[call-arg]
    mesh.Executor(executor="gpu")  # type: ignore[arg-type]
