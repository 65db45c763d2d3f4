"""The ledger is exact: each second that was lent counts once, whatever dies; money follows from it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import dask.config
import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh import config
from computemesh.driver.accounting.savings import GROUPINGS, Prices, summarize
from computemesh.driver.accounting.usage import Usage, UsageStore, build_usage_key, compute_usage
from computemesh.driver.cli.tables import format_hours
from computemesh.exceptions import ConfigurationError
from computemesh.models.node import GpuInfo, GpuSample, NodeInfo, Sample

FACTS = NodeInfo("n1", cores=4, cpus=8, site="london", pools=("gpu", "night"), gpus=(GpuInfo("NVIDIA A100", 1),))
NOW = 1_800_000_000.0


def sample(number: int, lent: bool = True, seconds: float = 1.0, **about: object) -> Sample:
    return Sample(NOW + number, sequence=number, seconds=seconds, available=lent, **about)  # type: ignore[arg-type]


def total(ledger: UsageStore) -> Usage:
    return sum((usage for _, usage in ledger.rows()), Usage())


@pytest.mark.parametrize(
    ("one", "usage"),
    [
        (sample(1, lent=False, cpu_mesh=50.0), Usage()),
        (sample(1, seconds=0.0), Usage()),
        (sample(1, cpu_mesh=25.0), Usage(1, 4, 2, 1, 0)),
        (sample(1, cpu_mesh=100.0), Usage(1, 4, 4, 1, 0)),  # no more is used than is lent
        (sample(1, seconds=2.0, gpus=(GpuSample(0, 50.0),)), Usage(2, 8, 0, 2, 1)),
    ],
)
def test_what_a_sample_says_was_lent_and_used(one, usage):
    assert compute_usage(one, FACTS) == usage


def test_a_wrong_clock_moves_nothing_into_another_year():
    assert build_usage_key(sample(0), FACTS, NOW + 5).hour == 1_800_000_000 // 3600 * 3600
    assert build_usage_key(Sample(0.0), FACTS, NOW) == build_usage_key(Sample(NOW), FACTS, NOW)
    assert build_usage_key(Sample(NOW + 10**9), FACTS, NOW) == build_usage_key(Sample(NOW), FACTS, NOW)
    # What waited while the driver was away is noted in its own hour.
    assert build_usage_key(Sample(NOW - 600), FACTS, NOW).hour == (1_800_000_000 - 600) // 3600 * 3600


@given(
    beats=st.lists(st.integers(0, 4), min_size=1, max_size=30),
    fates=st.lists(st.sampled_from(["flush", "crash", "cut", "on"]), min_size=30, max_size=30),
)
def test_every_second_counts_once_whatever_dies(tmp_path_factory, beats, fates):
    """An agent and a driver that dies or loses the connection at any moment, before or after it has written."""
    file = tmp_path_factory.mktemp("ledger") / "ledger.sqlite"
    ledger, sequence, number = UsageStore(file), 0, 0
    unkept: list[tuple[int, list[Sample]]] = []
    waiting: list[Sample] = []
    for count, fate in zip(beats, fates, strict=False):
        waiting += [sample(number + each + 1) for each in range(count)]
        number += count
        sequence += 1
        unkept.append((sequence, waiting))
        ledger.add_samples(FACTS, 1, sequence, waiting, NOW)
        waiting = []
        if fate == "flush":
            ledger.flush()
        unkept = [(each, samples) for each, samples in unkept if each > ledger.persisted_sequence("n1")]
        if fate in ("crash", "cut"):
            if fate == "crash":
                ledger._database.close()
                ledger = UsageStore(file)
            ledger.reset_sequence("n1")
            waiting, unkept, sequence = [one for _, samples in unkept for one in samples], [], 0
    ledger.add_samples(FACTS, 1, sequence + 1, waiting, NOW)
    ledger.close()
    again = UsageStore(file)
    assert total(again).available == again.total.available == number
    assert sum((usage for _, usage in again.rows(by="site")), Usage()).available == number
    again.close()


def test_an_agent_that_starts_anew_counts_on(tmp_path: Path):
    ledger = UsageStore(tmp_path / "ledger.sqlite")
    ledger.add_samples(FACTS, 1, 1, [sample(1), sample(2)], NOW)
    ledger.add_samples(FACTS, 2, 1, [sample(1)], NOW)
    assert total(ledger).available == 3
    ledger.close()


def test_what_a_sum_does_not_tell_apart_comes_together(tmp_path: Path):
    ledger = UsageStore(tmp_path / "ledger.sqlite")
    for name in ("n1", "n2"):
        facts = replace(FACTS, name=name)
        ledger.add_samples(facts, 1, 1, [sample(1)], NOW)
        ledger.add_samples(facts, 1, 2, [sample(2)], NOW + 3600)
    ledger.flush()
    found = {
        by: [(place.hour > 0, place.node, usage.available) for place, usage in ledger.rows(by=by)] for by in GROUPINGS
    }
    assert found["node"] == [(False, "n1", 2), (False, "n2", 2)]
    assert found["day"] == [(True, "", 2), (True, "", 2)]
    assert found["site"] == found["pool"] == [(False, "", 4)]
    ledger.close()


def test_old_hours_are_dropped(tmp_path: Path):
    ledger = UsageStore(tmp_path / "ledger.sqlite")
    ledger.add_samples(FACTS, 1, 1, [sample(1)], NOW)
    ledger.flush()
    ledger.prune(NOW - 7200)
    assert total(ledger).available == 1
    ledger.prune(NOW + 7200)
    assert total(ledger).available == 0
    ledger.close()


def rows() -> list:
    return [
        (build_usage_key(sample(0), FACTS, NOW), Usage(7200, 28800, 14400, 7200, 3600)),
        (build_usage_key(sample(0), NodeInfo("n2"), NOW), Usage(3600, 3600, 0, 0, 0)),
    ]


def test_money_follows_the_price_list():
    prices = Prices("EUR", 0.10, 1.0, {"A100": 3.0})
    found = summarize(rows(), "node", prices)
    assert [line["node"] for line in found["rows"]] == ["n1", "n2"]
    one = found["rows"][0]
    assert (one["hours"], one["core_hours_used"], one["gpu_hours_used"]) == (2, 4, 1)
    assert one["saved"] == pytest.approx(4 * 0.10 + 3.0)
    assert found["total"]["utilization"] == pytest.approx(14400 / 32400)


def test_a_node_in_two_pools_counts_in_both_and_once_in_the_total():
    found = summarize(rows(), "pool", Prices())
    assert [line["pool"] for line in found["rows"]] == ["-", "gpu", "night"]
    assert found["total"]["hours"] == 3
    assert [line["site"] for line in summarize(rows(), "site", Prices())["rows"]] == ["-", "london"]
    assert len(summarize(rows(), "day", Prices())["rows"]) == 1


@pytest.mark.parametrize("wrong", [{"core-hour": -1}, {"gpu-hour": "much"}, {"gpus": {"A100": True}}])
def test_a_price_that_is_none_is_named(wrong):
    with (
        dask.config.set({"computemesh.savings": wrong}),
        pytest.raises(ConfigurationError, match=rf"computemesh\.savings\.{next(iter(wrong))}"),
    ):
        config.get("savings")


def test_what_was_lent_is_shown_to_the_second():
    assert [format_hours(seconds / 3600) for seconds in (0, 31, 3599.6, 4334851)] == [
        "0:00:00",
        "0:00:31",
        "1:00:00",
        "1204:07:31",
    ]


def test_prometheus_reads_it():
    from prometheus_client.parser import text_string_to_metric_families

    from computemesh.driver.api.metrics import ClusterCollector, render_metrics
    from computemesh.models.node import HarvestState, Health, Node

    nodes = [
        Node(FACTS, sample(1, cpu=50.0, cpu_mesh=20.0), worker="tls://1"),
        Node(NodeInfo("n2", owner="grace"), harvest=HarvestState.IN_USE),
        Node(NodeInfo("n3"), health=Health.DEAD),
    ]
    text = render_metrics(ClusterCollector(nodes, Usage(available=10800.0), 2)).decode()
    found = {
        (one.name, *one.labels.values()): one.value
        for family in text_string_to_metric_families(text)
        for one in family.samples
    }
    assert found["computemesh_nodes_by_health", "dead"] == 1
    assert found["computemesh_nodes_by_harvest", "in-use"] == 1
    assert found["computemesh_cores_available",] == 4
    assert found["computemesh_node_cpu_owner_percent", "n1"] == 30
    assert found["computemesh_available_seconds_total",] == 10800
    assert "grace" not in text
