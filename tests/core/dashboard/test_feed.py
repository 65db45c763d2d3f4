"""Feed snapshots, the cluster summary, and broadcasting to slow subscribers."""

import asyncio

from hypothesis import given
from hypothesis import strategies as st

from computemesh.dashboard.broadcast import Broadcaster
from computemesh.models.node import Health
from computemesh.protocol.codec import decode, encode
from computemesh.protocol.dashboard import (
    ClusterTotals,
    FeedDelta,
    FeedMessage,
    FeedSnapshot,
    FeedState,
    FeedTopic,
    NodeRow,
    apply_feed_message,
    summarize_nodes,
)

ROWS = st.builds(
    NodeRow,
    name=st.sampled_from(["desk", "rack", "lap"]),
    health=st.sampled_from(Health),
    cores=st.integers(1, 64).map(float),
    gpus=st.lists(st.just("H200"), max_size=2).map(tuple),
    tasks=st.none() | st.integers(0, 3),
)
STATES = st.builds(FeedState, nodes=st.lists(ROWS).map(lambda rows: {row.name: row for row in rows}))


@given(STATES, STATES)
def test_snapshot_replaces_state(before, state):
    assert apply_feed_message(before, decode(encode(state.snapshot()), FeedMessage)) == state


def test_summary_counts_healthy_nodes():
    rows = [
        NodeRow("desk", health=Health.ALIVE, cores=4, ram=8, tasks=2),
        NodeRow("rack", health=Health.ALIVE, cores=32, ram=64, gpus=("A", "B"), tasks=0),
        NodeRow("lap", health=Health.SUSPECTED, cores=8, ram=16),
        NodeRow("gone", health=Health.DEAD, cores=8, ram=16),
    ]
    assert summarize_nodes(rows, 5) == ClusterTotals(
        nodes=4, healthy=2, busy=1, offline=2, cores=36, ram=72, gpus=2, running=2, waiting=5
    )
    assert summarize_nodes(rows, None).running is None, "unknown without scheduler data"


class SlowClient:
    """Accepts one message per permit."""

    def __init__(self):
        self.received = []
        self.permits = asyncio.Semaphore(0)

    async def send(self, message):
        await self.permits.acquire()
        self.received.append(decode(message, FeedMessage))


async def run_pending_tasks():
    for _ in range(5):
        await asyncio.sleep(0)


async def test_slow_subscriber_gets_snapshot():
    state = FeedState()
    broadcaster = Broadcaster(lambda: encode(state.snapshot()))
    slow, quick = SlowClient(), SlowClient()
    quick.permits = asyncio.Semaphore(1000)
    broadcaster.subscribe(slow.send)
    broadcaster.subscribe(quick.send)
    await run_pending_tasks()
    for cores in range(1, 101):
        state = FeedState(nodes={"desk": NodeRow("desk", cores=float(cores))})
        broadcaster.broadcast(encode(FeedDelta(changes={"desk": {"cores": float(cores)}})))
        await run_pending_tasks()
    assert [type(message) for message in quick.received] == [FeedSnapshot] + [FeedDelta] * 100
    for _ in range(100):
        slow.permits.release()
    await run_pending_tasks()
    assert [type(message) for message in slow.received] == [FeedSnapshot, FeedSnapshot], (
        "one snapshot replaces the deltas"
    )
    assert slow.received[-1].nodes[0].cores == 100


async def test_unsubscribe_stops_messages():
    broadcaster = Broadcaster(lambda: encode(FeedState().snapshot()))
    reader = SlowClient()
    subscriber = broadcaster.subscribe(reader.send)
    await run_pending_tasks()
    broadcaster.unsubscribe(subscriber)
    reader.permits.release()
    broadcaster.broadcast(encode(FeedDelta(removed=("desk",))))
    await run_pending_tasks()
    assert reader.received == []
    assert len(broadcaster) == 0


def topic(name, **data):
    return encode(FeedTopic(topic=name, data=data))


async def test_subscribers_get_latest_topic():
    broadcaster = Broadcaster(lambda: encode(FeedState().snapshot()))
    subscribed, unsubscribed = SlowClient(), SlowClient()
    reader, other = broadcaster.subscribe(subscribed.send), broadcaster.subscribe(unsubscribed.send)
    broadcaster.set_topics(reader, frozenset({"jobs", "failures"}))
    assert broadcaster.topics == {"jobs", "failures"}
    for count in range(10):
        broadcaster.publish("jobs", topic("jobs", count=count))
    broadcaster.publish("failures", topic("failures"))
    broadcaster.publish("failures", topic("failures"))
    for _ in range(10):
        subscribed.permits.release()
        unsubscribed.permits.release()
    await run_pending_tasks()
    assert [(message.topic, message.data) for message in subscribed.received[1:]] == [
        ("jobs", {"count": 9}),
        ("failures", {}),
    ]
    assert len(unsubscribed.received) == 1
    broadcaster.set_topics(other, frozenset({"jobs"}))
    await run_pending_tasks()
    assert unsubscribed.received[1].data == {"count": 9}, "the cached message is sent immediately"
    broadcaster.unsubscribe(reader)
    assert broadcaster.topics == {"jobs"}
