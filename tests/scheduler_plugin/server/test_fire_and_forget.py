from __future__ import annotations

from computemesh.scheduler_plugin.server.fire_and_forget import MAX_BATCHES, select_merged


def test_few_batches_are_not_merged():
    assert select_merged(dict.fromkeys(range(MAX_BATCHES - 1), 1)) == []


def test_merging_limits_batches_and_rewrites():
    sizes, written = {}, 0
    for number in range(10_000):
        sizes[number] = 1 + sum(map(sizes.pop, select_merged(sizes)))
        written += sizes[number]
        assert len(sizes) <= MAX_BATCHES
    assert sum(sizes.values()) == 10_000
    assert written < 10 * 10_000
