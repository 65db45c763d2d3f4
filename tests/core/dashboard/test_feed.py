"""A snapshot replaces what was known, a totals sums up, and a slow reader costs nothing."""

import asyncio

from hypothesis import given
from hypothesis import strategies as st

from computemesh.dashboard.broadcast import Audience
from computemesh.models.node import Health
from computemesh.protocol.control import decode, encode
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
PICTURES = st.builds(FeedState, nodes=st.lists(ROWS).map(lambda rows: {row.name: row for row in rows}))


@given(PICTURES, PICTURES)
def test_a_snapshot_replaces_whatever_was_known(before, now):
    assert apply_feed_message(before, decode(encode(now.snapshot()), FeedMessage)) == now


def test_the_headline_sums_up_the_healthy_nodes():
    rows = [
        NodeRow("desk", health=Health.ALIVE, cores=4, ram=8, tasks=2),
        NodeRow("rack", health=Health.ALIVE, cores=32, ram=64, gpus=("A", "B"), tasks=0),
        NodeRow("lap", health=Health.SUSPECTED, cores=8, ram=16),
        NodeRow("gone", health=Health.DEAD, cores=8, ram=16),
    ]
    assert summarize_nodes(rows, 5) == ClusterTotals(
        nodes=4, healthy=2, busy=1, offline=2, cores=36, ram=72, gpus=2, running=2, waiting=5
    )
    assert summarize_nodes(rows, None).running is None, "nobody knows while the scheduler says nothing"


class SlowReader:
    """Takes a message only when it is let."""

    def __init__(self):
        self.got = []
        self.may = asyncio.Semaphore(0)

    async def send(self, message):
        await self.may.acquire()
        self.got.append(decode(message, FeedMessage))


async def settled():
    for _ in range(5):
        await asyncio.sleep(0)


async def test_a_slow_reader_gets_a_fresh_snapshot_instead_of_a_queue():
    now = FeedState()
    audience = Audience(lambda: encode(now.snapshot()))
    slow, quick = SlowReader(), SlowReader()
    quick.may = asyncio.Semaphore(1000)
    audience.join(slow.send)
    audience.join(quick.send)
    await settled()
    for cores in range(1, 101):
        now = FeedState(nodes={"desk": NodeRow("desk", cores=float(cores))})
        audience.tell(encode(FeedDelta(changes={"desk": {"cores": float(cores)}})))
        await settled()
    assert [type(message) for message in quick.got] == [FeedSnapshot] + [FeedDelta] * 100
    for _ in range(100):
        slow.may.release()
    await settled()
    assert [type(message) for message in slow.got] == [FeedSnapshot, FeedSnapshot], "one for all that it missed"
    assert slow.got[-1].nodes[0].cores == 100


async def test_who_has_left_is_told_nothing():
    audience = Audience(lambda: encode(FeedState().snapshot()))
    reader = SlowReader()
    joined = audience.join(reader.send)
    await settled()
    audience.leave(joined)
    reader.may.release()
    audience.tell(encode(FeedDelta(removed=("desk",))))
    await settled()
    assert reader.got == []
    assert len(audience) == 0


def topic(name, **data):
    return encode(FeedTopic(topic=name, data=data))


async def test_a_topic_goes_to_those_who_look_at_it_and_the_newest_wins():
    audience = Audience(lambda: encode(FeedState().snapshot()))
    looks, does_not = SlowReader(), SlowReader()
    reader, other = audience.join(looks.send), audience.join(does_not.send)
    audience.look(reader, frozenset({"jobs", "failures"}))
    assert audience.topics == {"jobs", "failures"}
    for count in range(10):
        audience.show("jobs", topic("jobs", count=count))
    audience.show("failures", topic("failures"))
    audience.show("failures", topic("failures"))
    for _ in range(10):
        looks.may.release()
        does_not.may.release()
    await settled()
    assert [(each.topic, each.data) for each in looks.got[1:]] == [("jobs", {"count": 9}), ("failures", {})]
    assert len(does_not.got) == 1
    audience.look(other, frozenset({"jobs"}))
    await settled()
    assert does_not.got[1].data == {"count": 9}, "what is known is told at once"
    audience.leave(reader)
    assert audience.topics == {"jobs"}
