"""What screens are told: rows without secrets, no work while nobody watches, words when the scheduler is away."""

import asyncio
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.driver.dashboard import feed as feed_module
from computemesh.driver.dashboard.feed import Feed, RowBuilder, TaskCounts, build_row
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


def node(name="desk", **about):
    facts = NodeInfo(
        name, "desk.internal.example", owner="ann", cores=4, ram=8 * 10**9, packages={"numpy": "2"}, site="london",
        gpus=(GpuInfo("H200", 10**11),),
    )  # fmt: skip
    sample = Sample(1.0, cpu=41.7, ram_free=4_123_456_789, gpus=(GpuSample(10**10, 77.4),), users=("ann",))
    return Node(facts, **{"sample": sample, "worker": "tls://10.1.2.3:4567", **about})


def test_a_load_is_told_anew_when_that_can_be_seen():
    row = build_row(node(), LIMITS, 3)
    assert (row.load, row.gpu_load, row.tasks) == (42, 77, 3)
    assert row.worker is True
    assert row.reasons == ()
    assert [build_row(node(sample=Sample(2.0, cpu=now)), LIMITS, 3, row).load for now in (39.1, 44.9, 45, 39)] == [
        42, 42, 45, 39
    ]  # fmt: skip


@pytest.mark.parametrize(
    "about",
    [
        {"sample": Sample(2.0, cpu=90)}, {"cordoned": True}, {"cordoned": True, "draining": True}, {"worker": ""},
        {"harvest": HarvestState.IN_USE}, {"health": Health.SUSPECTED}, {"rejection_reason": "is elsewhere"},
        {"info": NodeInfo("desk")},
    ],
)  # fmt: skip
def test_whatever_is_other_of_a_node_is_in_the_next_picture(about):
    painter, before, now = RowBuilder(LIMITS), node(), replace(node(), **about)
    assert painter.update([before], TaskCounts({"desk": 1}, 0)).nodes == (build_row(before, LIMITS, 1),)
    assert not painter.update([replace(before)], TaskCounts({"desk": 1}, 0)), "nothing is told for nothing"
    assert painter.update([now], TaskCounts({"desk": 1}, 0)).changes
    assert painter.get_state().nodes["desk"] == build_row(now, LIMITS, 1)
    assert painter.update([now], TaskCounts({"desk": 2}, 0)).changes == {"desk": {"tasks": 2}}


NODES = st.lists(
    st.builds(
        node, st.sampled_from(["desk", "rack", "lap"]), health=st.sampled_from(Health), cordoned=st.booleans(),
        sample=st.integers(0, 100).map(lambda load: Sample(1.0, cpu=load)),
    ),
    unique_by=lambda each: each.name,
)  # fmt: skip
RUNNING = st.builds(
    TaskCounts, st.dictionaries(st.sampled_from(["desk", "rack"]), st.integers(0, 2)), st.none() | st.just(1)
)


@given(st.lists(st.tuples(NODES, RUNNING), min_size=1, max_size=4))
def test_what_is_told_leads_from_any_mesh_to_any_other(meshes):
    painter, seen = RowBuilder(LIMITS), FeedState()
    for nodes, running in meshes:
        sent = decode(encode(painter.update(nodes, running)), FeedMessage)
        now = painter.get_state()
        assert bool(sent) == (seen != now)
        seen = apply_feed_message(seen, sent)
        assert seen == now
        assert now.totals == summarize_nodes(now.nodes.values(), running.waiting)
        assert {each.name: running.running_on(each.name) for each in nodes if each.health is not Health.DEAD} == {
            name: row.tasks for name, row in now.nodes.items() if row.health is not Health.DEAD
        }
        assert painter.update(nodes, running) == FeedDelta()


def test_a_row_tells_no_addresses_owners_or_packages():
    text = encode(RowBuilder(LIMITS).update([node()], TaskCounts({}, 0))).decode()
    assert "desk" in text
    for secret in ("10.1.2.3", "ann", "internal.example", "numpy"):
        assert secret not in text


@pytest.mark.parametrize(
    ("about", "reason"),
    [
        ({"cordoned": True}, "is cordoned"),
        ({"cordoned": True, "draining": True}, "is draining"),
        ({"harvest": HarvestState.IN_USE}, "is in use by its owner"),
        ({"rejection_reason": "cannot be reached: timed out"}, "cannot be reached: timed out"),
    ],
)
def test_a_row_says_why_a_node_is_given_no_work(about, reason):
    assert reason in build_row(node(**about), LIMITS, 0).reasons


def test_of_a_dead_node_nothing_old_is_told():
    row = build_row(node(health=Health.DEAD), LIMITS, 3)
    assert (row.load, row.gpu_load, row.tasks) == (None, None, None)


class Mesh:
    """Stands in for the driver: counts how often it is looked at."""

    def __init__(self):
        self.nodes, self.looks, self.asked, self.made = [node()], 0, 0, []
        self.answer = {"running": {"desk": 2}, "waiting": 1}

    def look(self):
        self.looks += 1
        return self.nodes

    async def ask(self, what, argument, timeout):
        assert what == "running"
        self.asked += 1
        if self.answer is None:
            raise RequestRejectedError("The scheduler is being started", 503)
        return self.answer

    async def topic(self, name):
        self.made.append(name)
        if name == "jobs":
            return {"round": len(self.made)}
        raise RequestRejectedError(f"No node is named {name}", 404)


@pytest.fixture
def quick(monkeypatch):
    monkeypatch.setattr(feed_module, "TOPIC_POLL_INTERVAL", 0.01)
    monkeypatch.setattr(feed_module, "NODE_POLL_INTERVAL", 0.01)
    monkeypatch.setattr(feed_module, "SCHEDULER_POLL_INTERVAL", 0.01)


class Screen:
    def __init__(self, feed):
        self.heard = asyncio.Queue()
        self.reader = feed.subscribe(self.send)

    async def send(self, message):
        self.heard.put_nowait(decode(message, FeedMessage))

    async def next(self):
        return await asyncio.wait_for(self.heard.get(), DEFAULT_TIMEOUT)

    async def next_matching(self, true):
        while not true(message := await self.next()):
            pass
        return message


async def test_a_watcher_is_told_all_at_once_and_then_what_changes(quick):
    mesh = Mesh()
    feed = Feed(mesh.look, LIMITS, mesh.ask, mesh.topic)
    screen = Screen(feed)
    assert isinstance(await screen.next(), FeedSnapshot)
    counted = await screen.next_matching(lambda message: message.totals and message.totals.running == 2)
    assert isinstance(counted, FeedDelta)
    assert counted.totals.waiting == 1
    mesh.nodes = [node(), node("rack")]
    assert (await screen.next_matching(lambda message: message.nodes)).nodes[0].name == "rack"
    mesh.nodes = [node("rack")]
    assert (await screen.next_matching(lambda message: message.removed)).removed == ("desk",)
    feed.unsubscribe(screen.reader)


async def test_nothing_is_looked_at_while_nobody_watches(quick):
    mesh = Mesh()
    feed = Feed(mesh.look, LIMITS, mesh.ask, mesh.topic)
    await asyncio.sleep(0.1)
    assert (mesh.looks, mesh.asked) == (0, 0)
    one, other = Screen(feed), Screen(feed)
    await one.next_matching(lambda message: message.totals and message.totals.running == 2)
    feed.unsubscribe(one.reader)
    assert feed.active
    feed.unsubscribe(other.reader)
    assert not feed.active
    seen = (mesh.looks, mesh.asked)
    await asyncio.sleep(0.1)
    assert (mesh.looks, mesh.asked) == seen
    again = Screen(feed)
    assert isinstance(await again.next(), FeedSnapshot)
    feed.stop()


async def test_a_scheduler_that_is_away_leaves_counts_unknown_rather_than_old(quick):
    mesh = Mesh()
    feed = Feed(mesh.look, LIMITS, mesh.ask, mesh.topic)
    screen = Screen(feed)
    await screen.next_matching(lambda message: message.totals and message.totals.running == 2)
    mesh.answer = None
    lost = await screen.next_matching(lambda message: message.totals and message.totals.running is None)
    assert lost.changes["desk"] == {"tasks": None}
    feed.stop()


async def test_only_what_is_looked_at_is_made_and_what_cannot_be_says_why(quick):
    mesh = Mesh()
    feed = Feed(mesh.look, LIMITS, mesh.ask, mesh.topic)
    screen = Screen(feed)
    await screen.next_matching(lambda message: isinstance(message, FeedDelta))
    assert mesh.made == []
    feed.set_topics(screen.reader, ["jobs", "node:gone"])
    found = [await screen.next_matching(lambda message: isinstance(message, FeedTopic)) for _ in range(3)]
    assert {each.topic for each in found} == {"jobs", "node:gone"}
    assert next(each for each in found if each.topic == "node:gone").error == "No node is named node:gone"
    feed.set_topics(screen.reader, [])
    await asyncio.sleep(0.05)
    made = len(mesh.made)
    await asyncio.sleep(0.05)
    assert len(mesh.made) == made
    feed.unsubscribe(screen.reader)
