"""Retries of the worker reachability probe."""

from __future__ import annotations

import pytest

from computemesh.driver.nodes.reachability import probe_until_reachable


@pytest.mark.parametrize(
    ("registered", "expected"),
    [(True, ["no answer", "no route", ""]), (False, ["no answer"])],
    ids=["network restored", "worker gone"],
)
async def test_probe_until_reachable(registered: bool, expected: list[str]) -> None:
    errors, results = iter(["no answer", "no route", "", "unused"]), []

    async def probe() -> str:
        return next(errors)

    def on_result(error: str) -> bool:
        results.append(error)
        return registered

    await probe_until_reachable(probe, on_result, interval=0)
    assert results == expected
