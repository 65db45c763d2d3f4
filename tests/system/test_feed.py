"""The driver's feed on the wire: who may watch, what is told, and what a Jupyter server makes of a driver's death."""

from __future__ import annotations

import asyncio
import signal
from dataclasses import replace

import dask
import pytest
from tornado import httpclient, websocket

from computemesh.dashboard.feed_client import FeedClient
from computemesh.exceptions import ComputeMeshError, NotConnectedError, RequestRejectedError, TaskInterruptedError
from computemesh.net.api_client import DriverClient
from computemesh.protocol.codec import decode, encode
from computemesh.protocol.dashboard import (
    FEED_VERSION,
    FeedMessage,
    FeedNotice,
    FeedSnapshot,
    FeedState,
    FeedTopic,
    Subscribe,
    apply_feed_message,
)
from computemesh.runtime.output import emit, output_topic
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity, load_identity
from computemesh.testing import MeshHarness, run_cli
from tests.system.conftest import waiting_for

pytestmark = pytest.mark.e2e


async def watching(identity: Identity, **headers: str) -> websocket.WebSocketClientConnection:
    request = httpclient.HTTPRequest(
        f"wss://{identity.driver}/v1/feed", ssl_options=identity.client_context((Role.DRIVER,)), headers=headers
    )
    return await websocket.websocket_connect(request, compression_options={})


class Watched:
    """The mesh as one watcher sees it."""

    def __init__(self, connection: websocket.WebSocketClientConnection) -> None:
        self.connection, self.picture = connection, FeedState()

    async def read_until(self, true) -> FeedState:
        async with asyncio.timeout(30):
            while not true(self.picture):
                text = await self.connection.read_message()
                assert text is not None, (self.connection.close_code, self.connection.close_reason)
                self.picture = apply_feed_message(self.picture, decode(text, FeedMessage))
        return self.picture


async def test_a_user_sees_nodes_cordons_and_running_tasks(shared_cluster: MeshHarness, tmp_path):
    identity = shared_cluster.login("watcher", tmp_path)
    watched = Watched(await watching(identity))
    first = decode(await watched.connection.read_message(), FeedMessage)
    assert isinstance(first, FeedSnapshot)
    assert (first.version, [row.name for row in first.nodes]) == (FEED_VERSION, ["desk", "rack"])
    watched.picture = apply_feed_message(watched.picture, first)
    assert watched.picture.totals.healthy == 2

    admin = shared_cluster.api
    await asyncio.to_thread(admin.post, "/v1/nodes/desk/cordon")
    picture = await watched.read_until(lambda now: now.nodes["desk"].cordoned)
    assert picture.nodes["desk"].reasons == ("is cordoned",)
    assert not picture.nodes["rack"].cordoned
    await asyncio.to_thread(admin.post, "/v1/nodes/desk/uncordon")
    await watched.read_until(lambda now: not now.nodes["desk"].cordoned)

    go = shared_cluster.shared / "go"
    with shared_cluster.dask_client() as client:
        futures = client.map(waiting_for, [str(go)] * 5, pure=False)
        busy = await watched.read_until(lambda now: now.totals.running == 2 and now.totals.waiting)
        assert (busy.totals.busy, busy.nodes["desk"].tasks, busy.nodes["rack"].tasks) == (2, 1, 1)
        go.touch()
        assert await asyncio.to_thread(client.gather, futures) == [str(go)] * 5
    await watched.read_until(lambda now: (now.totals.running, now.totals.waiting, now.totals.busy) == (0, 0, 0))
    watched.connection.close()


def forever(go: str) -> str:
    return waiting_for(go)


async def test_work_failures_savings_and_a_node_are_told_to_who_looks_at_them(shared_cluster: MeshHarness, tmp_path):
    identity = shared_cluster.login("looker", tmp_path)
    connection = await watching(identity)
    await connection.write_message(
        encode(Subscribe(topics=("jobs", "running", "failures", "savings", "node:desk", "no")))
    )
    told: dict[str, FeedTopic] = {}

    async def read_until(true) -> None:
        async with asyncio.timeout(30):
            while not true():
                message = decode(await connection.read_message(), FeedMessage)
                if isinstance(message, FeedTopic):
                    told[message.topic] = message

    go = shared_cluster.shared / "go-on"
    with shared_cluster.dask_client() as client:
        with dask.annotate(executor="process"):
            future = client.submit(forever, str(go), pure=False)
        after = client.submit(len, future)
        await read_until(lambda: "running" in told and told["running"].data["tasks"])
        (row,) = told["running"].data["tasks"]
        assert (row["key"], row["name"], row["isolated"]) == (future.key, "forever", True)
        await read_until(lambda: any(stage["name"] == "len" for stage in told["jobs"].data["jobs"][0]["stages"]))
        stages = {stage["name"]: stage for stage in told["jobs"].data["jobs"][0]["stages"]}
        assert stages["len"]["dependencies"] == ["forever"]
        assert stages["forever"]["tasks"]["running"] == stages["len"]["tasks"]["waiting"] == 1
        stop = DriverClient(identity).post
        with pytest.raises(RequestRejectedError, match="is not looker's"):
            await asyncio.to_thread(stop, "/v1/stop", {"key": future.key})
        said = await asyncio.to_thread(shared_cluster.api.post, "/v1/stop", {"key": future.key})
        assert said == {"key": future.key, "node": row["node"]}
        with pytest.raises(TaskInterruptedError):
            await asyncio.to_thread(after.result, 30)
    await read_until(lambda: {"savings", "failures", "node:desk", "no"} <= told.keys())
    assert told["node:desk"].data["history"]["load"]
    assert told["savings"].data["by_site"]
    assert "shows no 'no'" in told["no"].error
    connection.close()


def tells(topic: str, go: str) -> str:
    """Print as a cell does, wait, print as any function does, and fail."""
    emit(topic, {"kind": "text", "text": "\x1b[1mhalf\x1b[0m way\n"})
    found = waiting_for(go)
    print("went on")
    raise ValueError(found)


async def test_a_task_is_looked_into_held_back_and_killed_by_its_owner_and_administrators_alone(
    shared_cluster: MeshHarness, tmp_path
):
    ada, eve = (shared_cluster.login(name, tmp_path / name) for name in ("ada", "eve"))
    feed = await watching(ada)
    await feed.write_message(encode(Subscribe(topics=("jobs", "running", "node:desk"))))

    async def read_until(topic: str, true) -> FeedTopic:
        async with asyncio.timeout(30):
            while True:
                message = decode(await feed.read_message(), FeedMessage)
                if isinstance(message, FeedTopic) and message.topic == topic and true(message.data):
                    return message

    async def ask(who: Identity, path: str, **about) -> dict:
        return await asyncio.to_thread(DriverClient(who).post, f"/v1/{path}", about)

    go = shared_cluster.shared / "fail-now"
    with shared_cluster.dask_client(load_identity(tmp_path / "ada" / "user")) as client:
        where = {"workers": [shared_cluster.node("desk")["worker"]]}
        with dask.annotate(executor="process"):
            future = client.submit(tells, output_topic(client.id), str(go), **where, pure=False)
        about = await read_until("running", lambda data: any(row["cpu"] is not None for row in data["tasks"]))
        (row,) = about.data["tasks"]
        assert (row["user"], row["duty_cycle"], row["memory"] > 10**6) == ("ada", 1.0, True)
        with pytest.raises(RequestRejectedError, match="is not eve's"):
            await ask(eve, "pause", key=future.key)
        assert await ask(ada, "pause", key=future.key) == {"key": future.key, "node": "desk"}
        await read_until("running", lambda data: data["tasks"] and data["tasks"][0]["duty_cycle"] == 0)
        page = await read_until("node:desk", lambda data: data["tasks"] and data["processes"])
        assert "worker" in {process["role"] for process in page.data["processes"]}
        assert page.data["history"]["ram_free"]
        await ask(ada, "throttle", key=future.key, duty_cycle=0.5)
        await read_until("running", lambda data: data["tasks"] and data["tasks"][0]["duty_cycle"] == 0.5)
        await ask(ada, "resume", key=future.key)

        whole = await ask(ada, "details/task", name=future.key)
        assert (whole["log"], whole["state"], whole["is_owner"]) == ("half way\n", "processing", True)
        assert whole["excluded"] or whole["eligible"]
        assert whole["running"]["memory"] > 10**6
        assert await ask(ada, "details/titles", name="mine") == {}, "no notebook sent it"
        go.touch()
        with pytest.raises(ValueError, match="fail-now"):
            await asyncio.to_thread(future.result, 30)
        whole = await ask(ada, "details/task", name=future.key)
        assert "in tells" in whole["traceback"]
        assert whole["log"] == "half way\nwent on\n"
        others = await ask(eve, "details/task", name=future.key)
        assert (others["log"], others["traceback"], others["is_owner"]) == ("", "", False)
        work = await read_until("jobs", lambda data: data["jobs"] and data["jobs"][0]["tasks"]["failed"])
        (task,) = (await ask(eve, "details/stage", name=f"{work.data['jobs'][0]['id']} tells"))["tasks"]
        assert (task["key"], task["state"], task["node"]) == (future.key, "failed", "desk")

        with dask.annotate(executor="process"):
            second = client.submit(forever, str(tmp_path / "never"), pure=False)
        await read_until("running", lambda data: data["tasks"])
        await ask(ada, "kill", key=second.key)
        with pytest.raises(TaskInterruptedError):
            await asyncio.to_thread(second.result, 30)
    said = [event["text"] for event in shared_cluster.events() if event["kind"].startswith("task-")]
    for words in ("ada paused", "ada throttled", "ada resumed", "ada killed"):
        assert any(text.startswith(words) for text in said), said
    feed.close()


async def test_an_administrator_labels_a_node_and_its_owner_alone_pauses_it_from_elsewhere(
    shared_cluster: MeshHarness, tmp_path
):
    eve = DriverClient(shared_cluster.login("eva", tmp_path)).post
    with pytest.raises(RequestRejectedError, match="admin"):
        await asyncio.to_thread(eve, "/v1/nodes/rack/label", {"site": "here"})
    with pytest.raises(RequestRejectedError, match="Only the owner of rack may pause"):
        await asyncio.to_thread(eve, "/v1/nodes/rack/pause")
    done = await asyncio.to_thread(
        run_cli, "label", "rack", "--site", "london/floor2", "--pool", "night", "--home", str(shared_cluster.home)
    )
    assert "site london/floor2, pools night" in done.stdout, done.stderr
    facts = shared_cluster.node("rack")["info"]
    assert (facts["site"], facts["pools"]) == ("london/floor2", ["night"])
    page = await asyncio.to_thread(eve, "/v1/details/node", {"name": "rack"})
    assert (page["is_owner"], page["labels"]) == (False, {"site": "london/floor2", "pools": ["night"]})
    assert page["packages"]["distributed"]


async def test_a_node_and_a_browser_may_not_watch(shared_cluster: MeshHarness):
    node = load_identity(shared_cluster.directory / "desk" / "node")
    with pytest.raises(httpclient.HTTPClientError, match="403"):
        await watching(node)
    admin = load_identity(shared_cluster.home / "admin")
    with pytest.raises(httpclient.HTTPClientError, match="403"):
        await watching(admin, Origin="https://evil.example")
    order = httpclient.HTTPRequest(
        f"https://{admin.driver}/v1/nodes/desk/cordon",
        method="POST", body="{}", headers={"Origin": "https://evil.example"},
        ssl_options=admin.client_context((Role.DRIVER,)),
    )  # fmt: skip
    with pytest.raises(httpclient.HTTPClientError, match="403"):
        await httpclient.AsyncHTTPClient().fetch(order)
    anonymous = httpclient.HTTPRequest(f"wss://{shared_cluster.address}/v1/feed", validate_cert=False)
    with pytest.raises((httpclient.HTTPClientError, OSError, websocket.WebSocketError)):
        await websocket.websocket_connect(anonymous)


async def test_a_revoked_user_is_cut_off_while_watching(shared_cluster: MeshHarness, tmp_path):
    identity = shared_cluster.login("mallory", tmp_path)
    connection = await watching(identity)
    assert await connection.read_message() is not None
    await asyncio.to_thread(shared_cluster.api.post, "/v1/revoke", {"name": "mallory"})
    async with asyncio.timeout(20):
        while await connection.read_message() is not None:
            pass
    assert "revoked" in connection.close_reason


# ---------------------------------------------------------------- the Jupyter server's end


class Panel:
    """A browser's panel, as the server extension sees it."""

    def __init__(self, upstream: FeedClient) -> None:
        self.news: asyncio.Queue = asyncio.Queue()
        self.reader = upstream.subscribe(self.send)

    async def send(self, message: bytes) -> None:
        self.news.put_nowait(decode(message, FeedMessage | FeedNotice))

    async def read_until(self, true, bound: float = 60):
        async with asyncio.timeout(bound):
            while not true(message := await self.news.get()):
                pass
        return message


def is_snapshot(message) -> bool:
    return isinstance(message, FeedSnapshot)


def notice(kind: str):
    return lambda message: isinstance(message, FeedNotice) and message.kind == kind


async def test_panels_share_one_connection_which_ends_with_the_last_of_them(shared_cluster: MeshHarness):
    asked = []

    def find() -> Identity:
        asked.append(1)
        return load_identity(shared_cluster.home / "admin")

    upstream = FeedClient(find)
    assert not upstream.running
    panels = [Panel(upstream) for _ in range(3)]
    for panel in panels:
        assert len((await panel.read_until(is_snapshot)).nodes) == 2
    late = Panel(upstream)
    assert is_snapshot(await late.news.get()), "who comes later is told at once"
    assert len(asked) == 1
    for panel in (*panels, late):
        assert upstream.running
        upstream.unsubscribe(panel.reader)
    assert not upstream.running


async def test_what_is_wrong_is_said_in_words_and_ends_by_itself(shared_cluster: MeshHarness, tmp_path):
    nobody = replace(load_identity(shared_cluster.home / "admin"), driver=f"127.0.0.1:{shared_cluster.reserve_port()}")
    found: list[Identity | ComputeMeshError] = [NotConnectedError("log in with `mesh login HOST --token …`")]

    def find() -> Identity:
        if isinstance(found[0], ComputeMeshError):
            raise found[0]
        return found[0]

    upstream = FeedClient(find, retry_delay=0.1)
    panel = Panel(upstream)
    assert "mesh login" in (await panel.read_until(notice("no-mesh"))).text
    found[0] = nobody
    assert "Connection refused" in (await panel.read_until(notice("unreachable"))).text
    found[0] = load_identity(shared_cluster.directory / "desk" / "node")
    assert "requires the admin or user role" in (await panel.read_until(notice("refused"))).text
    found[0] = RequestRejectedError("no")
    await panel.read_until(lambda message: notice("refused")(message) and message.text == "no")
    found[0] = load_identity(shared_cluster.home / "admin")
    await panel.read_until(is_snapshot)
    upstream.unsubscribe(panel.reader)


async def test_a_driver_that_is_killed_and_comes_back_is_followed_again(cluster: MeshHarness):
    upstream = FeedClient(lambda: load_identity(cluster.home / "admin"), retry_delay=0.1)
    panel = Panel(upstream)
    await panel.read_until(is_snapshot)
    await asyncio.to_thread(cluster.stop, "driver", signal.SIGKILL)
    await panel.read_until(notice("unreachable"))
    await asyncio.to_thread(cluster.start_driver)
    await panel.read_until(is_snapshot)
    upstream.unsubscribe(panel.reader)
