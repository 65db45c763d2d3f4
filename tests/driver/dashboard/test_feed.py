"""Rows, deltas and polling of the dashboard feed."""

import asyncio
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.driver.dashboard import feed as feed_module
from computemesh.driver.dashboard.feed import Feed, RowBuilder, ScopedFeed, TaskCounts, build_row
from computemesh.exceptions import RequestRejectedError
from computemesh.models.node import GpuInfo, GpuSample, HarvestState, Health, Node, NodeInfo, Sample
from computemesh.placement.filters import EligibilityLimits
from computemesh.protocol.codec import decode, encode
from computemesh.protocol.dashboard import (
    FeedDelta,
    FeedMessage,
    FeedSnapshot,
    FeedState,
    FeedTopic,
    apply_feed_message,
    summarize_nodes,
)
from computemesh.testing.waiting import DEFAULT_TIMEOUT

LIMITS = EligibilityLimits()


def make_node(name="desk", **fields):
    info = NodeInfo(
        name, "desk.internal.example", owner="ann", cores=4, ram=8 * 10**9, packages={"numpy": "2"}, site="london",
        gpus=(GpuInfo("H200", 10**11),),
    )  # fmt: skip
    sample = Sample(1.0, cpu=41.7, ram_free=4_123_456_789, gpus=(GpuSample(10**10, 77.4),), users=("ann",))
    return Node(info, **{"sample": sample, **fields})


def test_small_load_changes_are_ignored():
    row = build_row(make_node(), LIMITS, 3)
    assert (row.load, row.gpu_load, row.tasks) == (42, 77, 3)
    assert row.reasons == ()
    assert [
        build_row(make_node(sample=Sample(2.0, cpu=current)), LIMITS, 3, row).load for current in (39.1, 44.9, 45, 39)
    ] == [42, 42, 45, 39]


@pytest.mark.parametrize(
    "fields",
    [
        {"sample": Sample(2.0, cpu=90)}, {"cordoned": True}, {"cordoned": True, "draining": True},
        {"harvest": HarvestState.IN_USE}, {"health": Health.SUSPECTED}, {"rejection_reason": "is elsewhere"},
        {"info": NodeInfo("desk")},
    ],
)  # fmt: skip
def test_node_change_produces_delta(fields):
    builder, before, current = RowBuilder(LIMITS), make_node(), replace(make_node(), **fields)
    assert builder.update([before], TaskCounts({"desk": 1}, 0)).nodes == (build_row(before, LIMITS, 1),)
    assert not builder.update([replace(before)], TaskCounts({"desk": 1}, 0))
    assert builder.update([current], TaskCounts({"desk": 1}, 0)).changes
    assert builder.get_state().nodes["desk"] == build_row(current, LIMITS, 1)
    assert builder.update([current], TaskCounts({"desk": 2}, 0)).changes == {"desk": {"tasks": 2}}


NODES = st.lists(
    st.builds(
        make_node, st.sampled_from(["desk", "rack", "lap"]), health=st.sampled_from(Health), cordoned=st.booleans(),
        sample=st.integers(0, 100).map(lambda load: Sample(1.0, cpu=load)),
    ),
    unique_by=lambda item: item.name,
)  # fmt: skip
TASK_COUNTS = st.builds(
    TaskCounts, st.dictionaries(st.sampled_from(["desk", "rack"]), st.integers(0, 2)), st.none() | st.just(1)
)


@given(st.lists(st.tuples(NODES, TASK_COUNTS), min_size=1, max_size=4))
def test_deltas_reproduce_state(states):
    builder, client_state = RowBuilder(LIMITS), FeedState()
    for nodes, running in states:
        sent = decode(encode(builder.update(nodes, running)), FeedMessage)
        current = builder.get_state()
        assert bool(sent) == (client_state != current)
        client_state = apply_feed_message(client_state, sent)
        assert client_state == current
        assert current.totals == summarize_nodes(current.nodes.values(), running.waiting)
        assert {item.name: running.running_on(item.name) for item in nodes if item.health is not Health.DEAD} == {
            name: row.tasks for name, row in current.nodes.items() if row.health is not Health.DEAD
        }
        assert builder.update(nodes, running) == FeedDelta()


def test_row_omits_private_data():
    text = encode(RowBuilder(LIMITS).update([make_node()], TaskCounts({}, 0))).decode()
    assert "desk" in text
    for secret in ("ann", "internal.example", "numpy"):
        assert secret not in text


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"cordoned": True}, "is cordoned"),
        ({"cordoned": True, "draining": True}, "is draining"),
        ({"harvest": HarvestState.IN_USE}, "is in use by its owner"),
        ({"rejection_reason": "cannot be reached: timed out"}, "cannot be reached: timed out"),
    ],
)
def test_row_has_unschedulable_reason(fields, reason):
    assert reason in build_row(make_node(**fields), LIMITS, 0).reasons


def test_dead_node_has_no_metrics():
    row = build_row(make_node(health=Health.DEAD), LIMITS, 3)
    assert (row.load, row.gpu_load, row.tasks) == (None, None, None)


class FakeDriver:
    """Provides the feed's callbacks, and counts their calls."""

    def __init__(self):
        self.nodes, self.polls, self.requests, self.built = [make_node()], 0, 0, []
        self.response = TaskCounts({"desk": 2}, 1)

    def get_nodes(self):
        self.polls += 1
        return self.nodes

    async def request(self):
        self.requests += 1
        return self.response

    async def topic(self, name, user):
        self.built.append(name)
        if name == "jobs":
            return {"round": len(self.built), "user": user}
        if name == "bug":
            raise KeyError(name)
        raise RequestRejectedError(f"No node is named {name}", 404)


@pytest.fixture
def fast_polling(monkeypatch):
    monkeypatch.setattr(feed_module, "TOPIC_POLL_INTERVAL", 0.01)
    monkeypatch.setattr(feed_module, "NODE_POLL_INTERVAL", 0.01)
    monkeypatch.setattr(feed_module, "SCHEDULER_POLL_INTERVAL", 0.01)


class FakeClient:
    def __init__(self, feed):
        self.messages = asyncio.Queue()
        self.subscriber = feed.subscribe(self.send)

    async def send(self, message):
        self.messages.put_nowait(decode(message, FeedMessage))

    async def next(self):
        return await asyncio.wait_for(self.messages.get(), DEFAULT_TIMEOUT)

    async def next_matching(self, predicate):
        while not predicate(message := await self.next()):
            pass
        return message


async def test_snapshot_then_deltas(fast_polling):
    driver = FakeDriver()
    feed = Feed(driver.get_nodes, LIMITS, driver.request, driver.topic)
    client = FakeClient(feed)
    assert isinstance(await client.next(), FeedSnapshot)
    counted = await client.next_matching(lambda message: message.totals and message.totals.running == 2)
    assert isinstance(counted, FeedDelta)
    assert counted.totals.waiting == 1
    driver.nodes = [make_node(), make_node("rack")]
    assert (await client.next_matching(lambda message: message.nodes)).nodes[0].name == "rack"
    driver.nodes = [make_node("rack")]
    assert (await client.next_matching(lambda message: message.removed)).removed == ("desk",)
    feed.unsubscribe(client.subscriber)


async def test_no_polling_without_subscribers(fast_polling):
    driver = FakeDriver()
    feed = Feed(driver.get_nodes, LIMITS, driver.request, driver.topic)
    await asyncio.sleep(0.1)
    assert (driver.polls, driver.requests) == (0, 0)
    first, second = FakeClient(feed), FakeClient(feed)
    await first.next_matching(lambda message: message.totals and message.totals.running == 2)
    feed.unsubscribe(first.subscriber)
    assert feed.active
    feed.unsubscribe(second.subscriber)
    assert not feed.active
    calls = (driver.polls, driver.requests)
    await asyncio.sleep(0.1)
    assert (driver.polls, driver.requests) == calls
    third = FakeClient(feed)
    assert isinstance(await third.next(), FeedSnapshot)
    feed.stop()


async def test_counts_unknown_without_scheduler(fast_polling):
    driver = FakeDriver()
    feed = Feed(driver.get_nodes, LIMITS, driver.request, driver.topic)
    client = FakeClient(feed)
    await client.next_matching(lambda message: message.totals and message.totals.running == 2)
    driver.response = TaskCounts()
    lost = await client.next_matching(lambda message: message.totals and message.totals.running is None)
    assert lost.changes["desk"] == {"tasks": None}
    feed.stop()


async def test_topics_are_built_per_user(fast_polling):
    driver = FakeDriver()
    feed = Feed(driver.get_nodes, LIMITS, driver.request, driver.topic)
    clients = {user: FakeClient(feed) for user in ("ada", "eve", None)}
    for user, client in clients.items():
        ScopedFeed(feed, user).set_topics(client.subscriber, ["bug", "jobs"])
    for user, client in clients.items():
        for _ in range(5):
            message = await client.next_matching(lambda message: isinstance(message, FeedTopic) and message.data)
            assert (message.topic, message.data["user"]) == ("jobs", user)
    feed.stop()


async def test_only_subscribed_topics_are_built(fast_polling):
    driver = FakeDriver()
    feed = Feed(driver.get_nodes, LIMITS, driver.request, driver.topic)
    client = FakeClient(feed)
    await client.next_matching(lambda message: isinstance(message, FeedDelta))
    assert driver.built == []
    feed.set_topics(client.subscriber, ["jobs", "node:gone"], None)
    messages = [await client.next_matching(lambda message: isinstance(message, FeedTopic)) for _ in range(3)]
    assert {item.topic for item in messages} == {"jobs", "node:gone"}
    assert next(item for item in messages if item.topic == "node:gone").error == "No node is named node:gone"
    feed.set_topics(client.subscriber, [], None)
    await asyncio.sleep(0.05)
    built = len(driver.built)
    await asyncio.sleep(0.05)
    assert len(driver.built) == built
    feed.unsubscribe(client.subscriber)
