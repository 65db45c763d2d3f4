"""The driver's dashboard feed: authorization, content, and reconnection of the Jupyter server's client."""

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
from tests.system.conftest import wait_for_file

pytestmark = pytest.mark.e2e


async def connect_feed(identity: Identity, **headers: str) -> websocket.WebSocketClientConnection:
    request = httpclient.HTTPRequest(
        f"wss://{identity.driver}/v1/feed", ssl_options=identity.client_context((Role.DRIVER,)), headers=headers
    )
    return await websocket.websocket_connect(request, compression_options={})


class FeedReader:
    """Applies feed messages to a local copy of the state."""

    def __init__(self, connection: websocket.WebSocketClientConnection) -> None:
        self.connection, self.state = connection, FeedState()

    async def read_until(self, predicate) -> FeedState:
        async with asyncio.timeout(30):
            while not predicate(self.state):
                text = await self.connection.read_message()
                assert text is not None, (self.connection.close_code, self.connection.close_reason)
                self.state = apply_feed_message(self.state, decode(text, FeedMessage))
        return self.state


async def test_feed_reports_nodes_and_tasks(shared_cluster: MeshHarness, tmp_path):
    identity = shared_cluster.login("watcher", tmp_path)
    reader = FeedReader(await connect_feed(identity))
    first = decode(await reader.connection.read_message(), FeedMessage)
    assert isinstance(first, FeedSnapshot)
    assert (first.version, [row.name for row in first.nodes]) == (FEED_VERSION, ["desk", "rack"])
    reader.state = apply_feed_message(reader.state, first)
    assert reader.state.totals.healthy == 2

    admin = shared_cluster.api
    await asyncio.to_thread(admin.post, "/v1/nodes/desk/cordon")
    state = await reader.read_until(lambda state: state.nodes["desk"].cordoned)
    assert state.nodes["desk"].reasons == ("is cordoned",)
    assert not state.nodes["rack"].cordoned
    await asyncio.to_thread(admin.post, "/v1/nodes/desk/uncordon")
    await reader.read_until(lambda state: not state.nodes["desk"].cordoned)

    release_file = shared_cluster.shared / "release"
    with shared_cluster.dask_client() as client:
        futures = client.map(wait_for_file, [str(release_file)] * 5, pure=False)
        busy = await reader.read_until(lambda state: state.totals.running == 2 and state.totals.waiting)
        assert (busy.totals.busy, busy.nodes["desk"].tasks, busy.nodes["rack"].tasks) == (2, 1, 1)
        release_file.touch()
        assert await asyncio.to_thread(client.gather, futures) == [str(release_file)] * 5
    await reader.read_until(lambda state: (state.totals.running, state.totals.waiting, state.totals.busy) == (0, 0, 0))
    reader.connection.close()


def forever(release_file: str) -> str:
    return wait_for_file(release_file)


async def test_topic_subscriptions(shared_cluster: MeshHarness, tmp_path):
    identity = shared_cluster.login("viewer", tmp_path)
    connection = await connect_feed(shared_cluster.api.identity)
    await connection.write_message(
        encode(Subscribe(topics=("jobs", "running", "failures", "savings", "node:desk", "no")))
    )
    topics: dict[str, FeedTopic] = {}

    async def read_until(predicate) -> None:
        async with asyncio.timeout(30):
            while not predicate():
                message = decode(await connection.read_message(), FeedMessage)
                if isinstance(message, FeedTopic):
                    topics[message.topic] = message

    release_file = shared_cluster.shared / "release-topics"
    with shared_cluster.dask_client() as client:
        with dask.annotate(executor="process"):
            future = client.submit(forever, str(release_file), pure=False)
        dependent = client.submit(len, future)
        await read_until(lambda: "running" in topics and topics["running"].data["tasks"])
        (row,) = topics["running"].data["tasks"]
        assert (row["key"], row["name"], row["isolated"]) == (future.key, "forever", True)
        await read_until(lambda: any(stage["name"] == "len" for stage in topics["jobs"].data["jobs"][0]["stages"]))
        stages = {stage["name"]: stage for stage in topics["jobs"].data["jobs"][0]["stages"]}
        assert stages["len"]["dependencies"] == ["forever"]
        assert stages["forever"]["tasks"]["running"] == stages["len"]["tasks"]["waiting"] == 1
        post = DriverClient(identity).post
        with pytest.raises(RequestRejectedError, match="No task key starts with"):
            await asyncio.to_thread(post, "/v1/stop", {"key": future.key})
        response = await asyncio.to_thread(shared_cluster.api.post, "/v1/stop", {"key": future.key})
        assert response == {name: row[name] for name in ("key", "node", "cluster", "user")}
        with pytest.raises(TaskInterruptedError):
            await asyncio.to_thread(dependent.result, 30)
    await read_until(lambda: {"savings", "failures", "node:desk", "no"} <= topics.keys())
    assert topics["node:desk"].data["history"]["load"]
    assert topics["savings"].data["by_site"]
    assert "Unknown topic 'no'" in topics["no"].error
    connection.close()


def print_and_fail(topic: str, release_file: str) -> str:
    """Emit cell output, wait, print to stdout, then raise."""
    emit(topic, {"kind": "text", "text": "\x1b[1mhalf\x1b[0m way\n"})
    path = wait_for_file(release_file)
    print("resumed")
    raise ValueError(path)


async def assert_work_is_private(viewer: Identity, user: str, secret: str) -> None:
    """Check that `viewer` sees the slots of `user` on desk, but that no topic contains `secret`."""
    names = ("clusters", "jobs", "running", "failures", "node:desk")
    feed, topics = await connect_feed(viewer), {}
    await feed.write_message(encode(Subscribe(topics=names)))
    async with asyncio.timeout(30):
        while len(topics) < len(names):
            text = await feed.read_message()
            assert secret not in text
            if isinstance(message := decode(text, FeedMessage), FeedTopic):
                assert not message.error
                topics[message.topic] = message.data
    feed.close()
    assert user in [cluster["user"] for cluster in topics["clusters"]["clusters"]]
    assert user in [allocation["user"] for allocation in topics["node:desk"]["allocations"]]


async def test_task_details_and_controls(shared_cluster: MeshHarness, tmp_path):
    ada, eve = (shared_cluster.login(name, tmp_path / name) for name in ("ada", "eve"))
    feed = await connect_feed(ada)
    await feed.write_message(encode(Subscribe(topics=("jobs", "running", "node:desk"))))

    async def read_until(topic: str, predicate) -> FeedTopic:
        async with asyncio.timeout(30):
            while True:
                message = decode(await feed.read_message(), FeedMessage)
                if isinstance(message, FeedTopic) and message.topic == topic and predicate(message.data):
                    return message

    async def post(identity: Identity, path: str, **payload) -> dict:
        return await asyncio.to_thread(DriverClient(identity).post, f"/v1/{path}", payload)

    release_file = shared_cluster.shared / "fail-now"
    with shared_cluster.dask_client(load_identity(tmp_path / "ada" / "user")) as client:
        placement = {"workers": ["desk"]}
        with dask.annotate(executor="process"):
            future = client.submit(print_and_fail, output_topic(client.id), str(release_file), **placement, pure=False)
        payload = await read_until("running", lambda data: any(row["cpu"] is not None for row in data["tasks"]))
        (row,) = payload.data["tasks"]
        assert (row["user"], row["duty_cycle"], row["memory"] > 10**6) == ("ada", 1.0, True)
        for path in ("pause", "why", "task", "details/task", "details/stage"):
            with pytest.raises(RequestRejectedError, match="You have no cluster"):
                await post(eve, path, key=future.key, name=future.key, cluster=row["cluster"])
        await assert_work_is_private(eve, "ada", "print_and_fail")
        assert (await post(ada, "why", key=future.key))["chosen"]["node"] == "desk"
        assert (await post(shared_cluster.api.identity, "task", key=future.key))["cluster"] == row["cluster"]
        assert (await post(ada, "pause", key=future.key))["node"] == "desk"
        await read_until("running", lambda data: data["tasks"] and data["tasks"][0]["duty_cycle"] == 0)
        page = await read_until("node:desk", lambda data: data["tasks"] and data["processes"])
        assert "worker" in {process["role"] for process in page.data["processes"]}
        assert page.data["history"]["ram_free"]
        await post(ada, "throttle", key=future.key, duty_cycle=0.5)
        await read_until("running", lambda data: data["tasks"] and data["tasks"][0]["duty_cycle"] == 0.5)
        await post(ada, "resume", key=future.key)

        details = await post(ada, "details/task", name=future.key)
        assert (details["log"], details["state"]) == ("half way\n", "processing")
        assert details["excluded"] or details["eligible"]
        assert details["running"]["memory"] > 10**6
        release_file.touch()
        with pytest.raises(ValueError, match="fail-now"):
            await asyncio.to_thread(future.result, 30)
        details = await post(ada, "details/task", name=future.key)
        assert "in print_and_fail" in details["traceback"]
        assert details["log"] == "half way\nresumed\n"
        jobs = await read_until("jobs", lambda data: data["jobs"] and data["jobs"][0]["tasks"]["failed"])
        (task,) = (await post(ada, "details/stage", name=f"{jobs.data['jobs'][0]['id']} print_and_fail"))["tasks"]
        assert (task["key"], task["state"], task["node"]) == (future.key, "failed", "desk")

        with dask.annotate(executor="process"):
            second = client.submit(forever, str(tmp_path / "never"), pure=False)
        await read_until("running", lambda data: data["tasks"])
        await post(ada, "kill", key=second.key)
        with pytest.raises(TaskInterruptedError):
            await asyncio.to_thread(second.result, 30)
        await assert_work_is_private(eve, "ada", "print_and_fail")
    texts = [event["text"] for event in shared_cluster.events() if event["kind"].startswith("task-")]
    for prefix in ("ada paused", "ada throttled", "ada resumed", "ada killed"):
        assert any(text.startswith(prefix) for text in texts), texts
    feed.close()


async def test_label_and_pause_permissions(shared_cluster: MeshHarness, tmp_path):
    post_as_user = DriverClient(shared_cluster.login("eva", tmp_path)).post
    with pytest.raises(RequestRejectedError, match="admin"):
        await asyncio.to_thread(post_as_user, "/v1/nodes/rack/label", {"site": "here"})
    with pytest.raises(RequestRejectedError, match="Only the owner of rack may pause"):
        await asyncio.to_thread(post_as_user, "/v1/nodes/rack/pause")
    result = await asyncio.to_thread(
        run_cli, "label", "rack", "--site", "london/floor2", "--pool", "night", "--home", str(shared_cluster.home)
    )
    assert "site london/floor2, pools night" in result.stdout, result.stderr
    info = shared_cluster.node("rack")["info"]
    assert (info["site"], info["pools"]) == ("london/floor2", ["night"])
    page = await asyncio.to_thread(post_as_user, "/v1/details/node", {"name": "rack"})
    assert (page["is_owner"], page["labels"]) == (False, {"site": "london/floor2", "pools": ["night"]})
    assert page["packages"]["distributed"]


async def test_feed_rejects_nodes_and_other_origins(shared_cluster: MeshHarness):
    node = load_identity(shared_cluster.directory / "desk" / "node")
    with pytest.raises(httpclient.HTTPClientError, match="403"):
        await connect_feed(node)
    admin = load_identity(shared_cluster.home / "admin")
    with pytest.raises(httpclient.HTTPClientError, match="403"):
        await connect_feed(admin, Origin="https://evil.example")
    request = httpclient.HTTPRequest(
        f"https://{admin.driver}/v1/nodes/desk/cordon",
        method="POST", body="{}", headers={"Origin": "https://evil.example"},
        ssl_options=admin.client_context((Role.DRIVER,)),
    )  # fmt: skip
    with pytest.raises(httpclient.HTTPClientError, match="403"):
        await httpclient.AsyncHTTPClient().fetch(request)
    anonymous = httpclient.HTTPRequest(f"wss://{shared_cluster.address}/v1/feed", validate_cert=False)
    with pytest.raises((httpclient.HTTPClientError, OSError, websocket.WebSocketError)):
        await websocket.websocket_connect(anonymous)


async def test_revocation_closes_feed(shared_cluster: MeshHarness, tmp_path):
    identity = shared_cluster.login("mallory", tmp_path)
    connection = await connect_feed(identity)
    assert await connection.read_message() is not None
    await asyncio.to_thread(shared_cluster.api.post, "/v1/revoke", {"name": "mallory"})
    async with asyncio.timeout(20):
        while await connection.read_message() is not None:
            pass
    assert "revoked" in connection.close_reason


# The Jupyter server's feed client


class Panel:
    """A subscriber that stands in for a browser panel."""

    def __init__(self, feed_client: FeedClient) -> None:
        self.messages: asyncio.Queue = asyncio.Queue()
        self.reader = feed_client.subscribe(self.send)

    async def send(self, message: bytes) -> None:
        self.messages.put_nowait(decode(message, FeedMessage | FeedNotice))

    async def read_until(self, predicate, timeout: float = 60):
        async with asyncio.timeout(timeout):
            while not predicate(message := await self.messages.get()):
                pass
        return message


def is_snapshot(message) -> bool:
    return isinstance(message, FeedSnapshot)


def is_notice(kind: str):
    return lambda message: isinstance(message, FeedNotice) and message.kind == kind


async def test_panels_share_connection(shared_cluster: MeshHarness):
    lookups = []

    def find_identity() -> Identity:
        lookups.append(1)
        return load_identity(shared_cluster.home / "admin")

    feed_client = FeedClient(find_identity)
    assert not feed_client.running
    panels = [Panel(feed_client) for _ in range(3)]
    for panel in panels:
        assert len((await panel.read_until(is_snapshot)).nodes) == 2
    late = Panel(feed_client)
    assert is_snapshot(await late.messages.get()), "a late subscriber gets a snapshot immediately"
    assert len(lookups) == 1
    for panel in (*panels, late):
        assert feed_client.running
        feed_client.unsubscribe(panel.reader)
    assert not feed_client.running


async def test_feed_client_reports_errors(shared_cluster: MeshHarness, tmp_path):
    unreachable = replace(
        load_identity(shared_cluster.home / "admin"), driver=f"127.0.0.1:{shared_cluster.reserve_port()}"
    )
    outcome: list[Identity | ComputeMeshError] = [NotConnectedError("log in with `mesh login HOST --token …`")]

    def find_identity() -> Identity:
        if isinstance(outcome[0], ComputeMeshError):
            raise outcome[0]
        return outcome[0]

    feed_client = FeedClient(find_identity, retry_delay=0.1)
    panel = Panel(feed_client)
    assert "mesh login" in (await panel.read_until(is_notice("no-mesh"))).text
    outcome[0] = unreachable
    assert "Connection refused" in (await panel.read_until(is_notice("unreachable"))).text
    outcome[0] = load_identity(shared_cluster.directory / "desk" / "node")
    assert "requires the admin or user role" in (await panel.read_until(is_notice("refused"))).text
    outcome[0] = RequestRejectedError("no")
    await panel.read_until(lambda message: is_notice("refused")(message) and message.text == "no")
    outcome[0] = load_identity(shared_cluster.home / "admin")
    await panel.read_until(is_snapshot)
    feed_client.unsubscribe(panel.reader)


async def test_feed_client_reconnects(cluster: MeshHarness):
    feed_client = FeedClient(lambda: load_identity(cluster.home / "admin"), retry_delay=0.1)
    panel = Panel(feed_client)
    await panel.read_until(is_snapshot)
    await asyncio.to_thread(cluster.stop, "driver", signal.SIGKILL)
    await panel.read_until(is_notice("unreachable"))
    await asyncio.to_thread(cluster.start_driver)
    await panel.read_until(is_snapshot)
    feed_client.unsubscribe(panel.reader)
