"""Exactly-once usage accounting, and the savings derived from it."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from typing import get_args

import dask.config
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from computemesh import config
from computemesh.driver.accounting.savings import Grouping, Prices, summarize, summarize_users
from computemesh.driver.accounting.usage import Usage, UsageStore, build_usage_key, compute_usage, split_by_user
from computemesh.driver.cli.tables import format_hours
from computemesh.driver.state.store import StateStore
from computemesh.exceptions import ConfigurationError
from computemesh.models.node import GpuInfo, GpuSample, NodeInfo, Sample

INFO = NodeInfo("n1", cores=4, cpus=8, site="london", pools=("gpu", "night"), gpus=(GpuInfo("NVIDIA A100", 1),))
NOW = 1_800_000_000.0
ALICE = {"cpu_mesh": 25.0, "user_cpu": (("alice", 12.5),)}  # one of the two busy cores


def make_sample(number: int, available: bool = True, seconds: float = 1.0, **fields: object) -> Sample:
    return Sample(NOW + number, sequence=number, seconds=seconds, available=available, **fields)  # type: ignore[arg-type]


def open_usage(file) -> UsageStore:
    database = StateStore(file)
    database.start_term()
    return UsageStore(database, lambda: {"alice", "bob"})


@pytest.fixture
def store(location):
    store = open_usage(location)
    yield store
    store._store.close()


def sum_usage(store: UsageStore) -> Usage:
    store.flush()
    return sum((usage for _, usage in store.rows()), Usage())


@pytest.mark.parametrize(
    ("sample", "usage"),
    [
        (make_sample(1, available=False, cpu_mesh=50.0), Usage()),
        (make_sample(1, seconds=0.0), Usage()),
        (make_sample(1, seconds=1e308, cpu_mesh=-1e308), Usage(3600, 14400, 0, 3600, 0)),
        (make_sample(1, cpu_mesh=25.0), Usage(1, 4, 2, 1, 0)),
        (make_sample(1, cpu_mesh=100.0), Usage(1, 4, 4, 1, 0)),  # capped at the shared cores
        (make_sample(1, seconds=2.0, gpus=(GpuSample(0, 50.0),)), Usage(2, 8, 0, 2, 1)),
    ],
)
def test_compute_usage(sample, usage):
    assert compute_usage(sample, INFO) == usage


def test_implausible_timestamp_is_replaced():
    assert build_usage_key(make_sample(0), INFO, NOW + 5).hour == 1_800_000_000 // 3600 * 3600
    assert build_usage_key(Sample(0.0), INFO, NOW) == build_usage_key(Sample(NOW), INFO, NOW)
    assert build_usage_key(Sample(NOW + 10**9), INFO, NOW) == build_usage_key(Sample(NOW), INFO, NOW)
    # A sample buffered during a driver outage keeps its own hour.
    assert build_usage_key(Sample(NOW - 600), INFO, NOW).hour == (1_800_000_000 - 600) // 3600 * 3600


@settings(deadline=None)
@given(
    batch_sizes=st.lists(st.integers(0, 4), min_size=1, max_size=30),
    actions=st.lists(st.sampled_from(["flush", "crash", "disconnect", "none"]), min_size=30, max_size=30),
)
@pytest.mark.e2e
def test_samples_count_once_across_crashes(tmp_path_factory, batch_sizes, actions):
    """The driver crashes or disconnects at any point, before or after a flush."""
    file = tmp_path_factory.mktemp("store") / "store.sqlite"
    store, sequence, number = open_usage(file), 0, 0
    unacknowledged: list[tuple[int, list[Sample]]] = []
    waiting: list[Sample] = []
    for count, action in zip(batch_sizes, actions, strict=False):
        waiting += [make_sample(number + index + 1, **ALICE) for index in range(count)]
        number += count
        sequence += 1
        unacknowledged.append((sequence, waiting))
        store.add_samples(INFO, 1, sequence, waiting, NOW)
        waiting = []
        if action == "flush":
            store.flush()
        unacknowledged = [
            (index, samples) for index, samples in unacknowledged if index > store.persisted_sequence("n1")
        ]
        if action in ("crash", "disconnect"):
            if action == "crash":
                store._store.close()
                store = open_usage(file)
            store.reset_sequence("n1")
            waiting, unacknowledged, sequence = [sample for _, samples in unacknowledged for sample in samples], [], 0
    store.add_samples(INFO, 1, sequence + 1, waiting, NOW)
    store.flush()
    store._store.close()
    reopened = open_usage(file)
    assert sum_usage(reopened).available == reopened.total.available == number
    assert sum((usage for _, usage in reopened.rows(by="site")), Usage()).available == number
    assert reopened.user_rows().get("alice", 0) == number
    reopened._store.close()


def test_failed_flush_is_repeated(store, monkeypatch):
    @contextmanager
    def fail():
        with write() as connection:
            yield connection
            store.add_samples(INFO, 1, 2, [make_sample(2, **ALICE)], NOW)
            raise OSError("disk full")

    write = store._store.write
    store.add_samples(INFO, 1, 1, [make_sample(1, **ALICE)], NOW)
    with monkeypatch.context() as patch, pytest.raises(OSError):  # noqa: PT012
        patch.setattr(store._store, "write", fail)
        store.flush()
    assert store.persisted_sequence("n1") == 0
    assert (sum_usage(store).available, store.user_rows(), store.persisted_sequence("n1")) == (2, {"alice": 2}, 2)


@pytest.mark.parametrize(("reconnect", "acknowledged"), [(False, 5), (True, 0)])
def test_heartbeat_during_flush_not_acknowledged(store, monkeypatch, reconnect, acknowledged):
    def write_late():
        if reconnect:
            store.reset_sequence("n1")
        store.add_samples(INFO, 1, 1 if reconnect else 6, [make_sample(2)], NOW)
        return write()

    write = store._store.write
    store.add_samples(INFO, 1, 5, [make_sample(1)], NOW)
    with monkeypatch.context() as patch:
        patch.setattr(store._store, "write", write_late)
        store.flush()
    assert store.persisted_sequence("n1") == acknowledged
    assert sum_usage(store).available == 2


def test_flush_of_many_nodes(store):
    for index in range(600):
        store.add_samples(replace(INFO, name=f"n{index}"), 1, 1, [make_sample(1, **ALICE)], NOW)
    assert (sum_usage(store).available, store.user_rows(), store.persisted_sequence("n599")) == (600, {"alice": 600}, 1)


@pytest.mark.parametrize(
    ("user_cpu", "expected"),
    [
        ([("alice", 10), ("bob", 20), ("alice", 10)], {"alice": 2, "bob": 2}),
        ([("alice", 1e308), ("bob", float("inf"))], {"alice": 2.5, "bob": 2.5}),
        ([("alice", -5), ("bob", float("nan")), ("", 1), ("\x1b[2J", 1), ("a" * 64, 1)], {}),
        ([("alice", 0)] * 256 + [("bob", 10)], {}),
    ],
)
def test_split_by_user(user_cpu, expected):
    assert split_by_user(make_sample(1, cpu_mesh=50.0, user_cpu=tuple(user_cpu)), 5.0) == expected


def test_unknown_user_not_stored(store):
    store.add_samples(INFO, 1, 1, [make_sample(1, cpu_mesh=25.0, user_cpu=(("bob", 12.5), ("nobody", 12.5)))], NOW)
    assert (sum_usage(store).cores_used, store.user_rows()) == (2, {"bob": 1})


def test_agent_restart_resets_sequence(store):
    store.add_samples(INFO, 1, 1, [make_sample(1), make_sample(2)], NOW)
    store.add_samples(INFO, 2, 1, [make_sample(1)], NOW)
    assert sum_usage(store).available == 3


def test_rows_are_aggregated(store):
    for name in ("n1", "n2"):
        info = replace(INFO, name=name)
        store.add_samples(info, 1, 1, [make_sample(1)], NOW)
        store.add_samples(info, 1, 2, [make_sample(2)], NOW + 3600)
    store.flush()
    result = {
        by: [(key.hour > 0, key.node, usage.available) for key, usage in store.rows(by=by)] for by in get_args(Grouping)
    }
    assert result["node"] == [(False, "n1", 2), (False, "n2", 2)]
    assert result["day"] == [(True, "", 2), (True, "", 2)]
    assert result["site"] == result["pool"] == [(False, "", 4)]


def test_prune(store):
    store.add_samples(INFO, 1, 1, [make_sample(1, **ALICE)], NOW)
    store.flush()
    store.prune(NOW - 7200)
    assert (sum_usage(store).available, store.user_rows()) == (1, {"alice": 1})
    store.prune(NOW + 7200)
    assert (sum_usage(store).available, store.user_rows()) == (0, {})


def make_rows() -> list:
    return [
        (build_usage_key(make_sample(0), INFO, NOW), Usage(7200, 28800, 14400, 7200, 3600)),
        (build_usage_key(make_sample(0), NodeInfo("n2"), NOW), Usage(3600, 3600, 0, 0, 0)),
    ]


def test_savings_use_prices():
    prices = Prices("EUR", 0.10, 1.0, {"A100": 3.0})
    result = summarize(make_rows(), "node", prices)
    assert [row["node"] for row in result["rows"]] == ["n1", "n2"]
    first = result["rows"][0]
    assert (first["hours"], first["core_hours_used"], first["gpu_hours_used"]) == (2, 4, 1)
    assert first["saved"] == pytest.approx(4 * 0.10 + 3.0)
    assert result["total"]["utilization"] == pytest.approx(14400 / 32400)


def test_user_savings_add_up():
    prices = Prices("EUR", 0.5, 3.0)
    result = summarize_users({"bob": 3600, "alice": 7200}, make_rows(), prices)
    rows = [(row["user"], row["core_hours_used"], row["saved"]) for row in result["rows"]]
    assert rows == [("alice", 2, 1.0), ("bob", 1, 0.5), ("-", 1, 3.5)]
    assert result["total"]["saved"] == summarize(make_rows(), "node", prices)["total"]["saved"]


def test_node_in_two_pools_counts_once():
    result = summarize(make_rows(), "pool", Prices())
    assert [row["pool"] for row in result["rows"]] == ["-", "gpu", "night"]
    assert result["total"]["hours"] == 3
    assert [row["site"] for row in summarize(make_rows(), "site", Prices())["rows"]] == ["-", "london"]
    assert len(summarize(make_rows(), "day", Prices())["rows"]) == 1


@pytest.mark.parametrize("section", [{"core-hour": -1}, {"gpu-hour": "much"}, {"gpus": {"A100": True}}])
def test_invalid_price(section):
    with (
        dask.config.set({"computemesh.savings": section}),
        pytest.raises(ConfigurationError, match=rf"computemesh\.savings\.{next(iter(section))}"),
    ):
        config.get("savings")


def test_format_hours():
    assert [format_hours(seconds / 3600) for seconds in (0, 31, 3599.6, 4334851)] == [
        "0:00:00",
        "0:00:31",
        "1:00:00",
        "1204:07:31",
    ]


def test_prometheus_metrics():
    from prometheus_client.parser import text_string_to_metric_families

    from computemesh.driver.api.metrics import MeshCollector, render_metrics
    from computemesh.models.node import HarvestState, Health, Node

    nodes = [
        Node(INFO, make_sample(1, cpu=50.0, cpu_mesh=20.0), worker="tls://1"),
        Node(NodeInfo("n2", owner="grace"), harvest=HarvestState.IN_USE),
        Node(NodeInfo("n3"), health=Health.DEAD),
    ]
    text = render_metrics(MeshCollector(nodes, nodes[:1], [], Usage(available=10800.0), 2)).decode()
    result = {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
    assert result["computemesh_nodes_by_health", "dead"] == 1
    assert result["computemesh_nodes_by_harvest", "in-use"] == 1
    assert result["computemesh_cores_available",] == 4
    assert result["computemesh_node_cpu_owner_percent", "n1"] == 30
    assert result["computemesh_available_seconds_total",] == 10800
    assert "grace" not in text
