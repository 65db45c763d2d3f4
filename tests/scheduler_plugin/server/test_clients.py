"""Clients that lose and resume their connections, and results that the scheduler relays to them in pieces."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import dask
import numpy as np
import pytest
from distributed import Client, Queue, Scheduler, Worker, wait

from computemesh.net import pieces, reconnect, resumable
from computemesh.net.reconnect import ReconnectState
from computemesh.net.resumable import SchedulerLostError
from computemesh.node_agent.worker.results import ResultPiecesPlugin
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.server import clients, gather
from computemesh.security.certificates import Role
from computemesh.security.cluster_authority import ClusterAuthority
from computemesh.security.dask_tls import ClusterSecurity, save_cluster_credentials
from computemesh.testing import async_wait_for
from computemesh.testing.dask_cluster import HOST, TEST_CONFIG


class Proxy:
    """Forwards a client's TCP connections to the scheduler. While it is offline, it discards all data."""

    def __init__(self) -> None:
        self.port, self.online = 0, True
        self.budget = float("inf")
        """Bytes after which the proxy goes offline."""
        self._writers: list[asyncio.StreamWriter] = []

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.append(writer)
        with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(writer):
            far_reader, far_writer = await asyncio.open_connection(HOST, self.port)
            self._writers.append(far_writer)
            await asyncio.gather(self._copy(reader, far_writer), self._copy(far_reader, writer))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while data := await reader.read(2**16):
                self.budget -= len(data)
                self.online = self.online and self.budget > 0
                if self.online:
                    writer.write(data)

    def reset(self, online: bool) -> None:
        """End all connections, as their timeouts would."""
        self.online, self.budget = online, float("inf")
        while self._writers:
            self._writers.pop().transport.abort()


@dataclass
class Cluster:
    directory: Path
    stack: contextlib.AsyncExitStack
    proxy: Proxy
    address: str
    authority: ClusterAuthority
    state: ReconnectState

    def security(self, role: Role, address: str, state: ReconnectState | None = None) -> ClusterSecurity:
        (directory := self.directory / role).mkdir(exist_ok=True)
        save_cluster_credentials(directory, self.authority.issue(role, str(role), address))
        return ClusterSecurity(directory, reconnect=state)

    async def start_scheduler(self, grace_period: float = 3600) -> None:
        security = self.security(Role.SCHEDULER, self.address)
        scheduler = Scheduler(host=HOST, protocol="tls", security=security, dashboard_address=":0")
        self.scheduler = await self.stack.enter_async_context(scheduler)
        adapter = SchedulerAdapter(scheduler)
        self.connections = clients.ClientConnections(adapter, grace_period)
        adapter.override_gather(gather.gather)
        self.proxy.port = scheduler.port

    async def add_worker(self, plugins=None) -> Worker:
        address, plugins = self.scheduler.address, (ResultPiecesPlugin(),) if plugins is None else plugins
        worker = Worker(address, host=HOST, nthreads=2, security=self.security(Role.NODE, address), plugins=plugins)
        return await self.stack.enter_async_context(worker)

    async def start(self, grace_period: float = 3600) -> Client:
        await self.start_scheduler(grace_period)
        self.worker = await self.add_worker()
        security = self.security(Role.USER, self.address, self.state)
        client = Client(self.address, security=security, asynchronous=True)
        self.stack.push_async_callback(client.close)
        return await client

    async def disconnect(self) -> None:
        self.proxy.reset(online=False)
        await async_wait_for(lambda: self.state.interrupted and not any(comm.transport for comm in self.comms))

    @property
    def comms(self) -> list[resumable.ResumableComm]:
        return list(self.connections._comms.values())


@pytest.fixture
async def cluster(tmp_path, monkeypatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(reconnect, "RETRY_INTERVAL", 0.02)
    monkeypatch.setattr(resumable, "MAX_SILENCE", 0)  # Each failure counts as an outage.
    proxy = Proxy()
    with dask.config.set(TEST_CONFIG), contextlib.closing(await asyncio.start_server(proxy.handle, HOST)) as server:
        async with contextlib.AsyncExitStack() as stack:
            address = f"tls://{HOST}:{server.sockets[0].getsockname()[1]}"
            yield Cluster(tmp_path, stack, proxy, address, ClusterAuthority.create("c-test"), ReconnectState())
        proxy.reset(online=False)


async def test_work_survives_outage(cluster):
    client = await cluster.start()
    kept, released = client.submit(abs, -5), client.submit(abs, -6, key="released")
    await wait([kept, released])
    await cluster.disconnect()
    array = np.ones(10_000)
    submitted = client.submit(np.sum, array)
    released.release()
    calls = asyncio.gather(client.gather([kept, submitted]), client.scatter(7))
    await async_wait_for(lambda: client.scheduler_comm.comm.backlog > array.nbytes)
    array[:] = 0
    cluster.proxy.reset(online=True)
    results, scattered = await calls
    assert (results, await scattered) == ([5, 10_000], 7)
    assert "released" not in cluster.scheduler.tasks
    await async_wait_for(lambda: not cluster.state.interrupted)


async def test_messages_arrive_once_and_in_order(cluster):
    client, events, rng = await cluster.start(), [], random.Random(0)
    client.subscribe_topic("output", lambda event: events.append(event[1]))
    queue = await Queue(client=client)
    await client.submit(int)

    async def interrupt() -> None:
        while True:
            cluster.proxy.budget = rng.randrange(20_000)
            await async_wait_for(lambda: not cluster.proxy.online)
            cluster.proxy.reset(online=True)

    interruptions = asyncio.create_task(interrupt())
    for number in range(60):
        cluster.scheduler.log_event("output", number)
        await queue.put(number)
    assert list(await queue.get(batch=True)) == list(range(60))
    await async_wait_for(lambda: len(events) >= 60)
    interruptions.cancel()
    cluster.proxy.reset(online=True)
    assert events == list(range(60))
    assert max(comm.attempt for comm in cluster.comms) > 1


async def test_close_releases_work(cluster):
    client = await cluster.start()
    await (future := client.submit(abs, -1))
    await client.close()
    await async_wait_for(lambda: future.key not in cluster.scheduler.tasks and not cluster.comms)


async def assert_lost(cluster: Cluster, client: Client, reason: str) -> None:
    stream = client.scheduler_comm.comm
    cluster.proxy.reset(online=True)
    await async_wait_for(stream.closed)
    with pytest.raises(SchedulerLostError, match=reason):
        await stream.write({})
    await async_wait_for(lambda: client.status == "running" and client.scheduler_comm.comm is not stream)


async def test_grace_period_ends(cluster):
    client = await cluster.start(grace_period=0.05)
    await (future := client.submit(abs, -1))
    cluster.proxy.reset(online=False)
    await async_wait_for(lambda: future.key not in cluster.scheduler.tasks)
    await assert_lost(cluster, client, r"more than 0\.05 s \(clusters\.client-grace-period\)")
    assert future.cancelled()


async def test_reset_shortens_grace_period(cluster, monkeypatch):
    monkeypatch.setattr(resumable, "MAX_SILENCE", 3600)
    monkeypatch.setattr(clients, "RESET_GRACE_PERIOD", 0.05)
    client = await cluster.start()
    await (future := client.submit(abs, -1))
    cluster.proxy.reset(online=False)
    await async_wait_for(lambda: future.key not in cluster.scheduler.tasks)
    await assert_lost(cluster, client, "connection was reset")


async def test_backlog_is_bounded(cluster, monkeypatch):
    monkeypatch.setattr(clients, "MAX_BACKLOG", 10_000)
    client = await cluster.start()
    client.subscribe_topic("output", lambda event: None)
    await client.submit(int)
    await cluster.disconnect()

    def print_until_released() -> bool:
        cluster.scheduler.log_event("output", "x" * 20_000)
        return client.id not in cluster.scheduler.clients

    await async_wait_for(print_until_released)
    await assert_lost(cluster, client, "of output accumulated")


async def test_new_scheduler_reports_restart(cluster):
    client = await cluster.start()
    await cluster.disconnect()
    await cluster.start_scheduler()
    await assert_lost(cluster, client, "scheduler was restarted")


async def test_stopped_cluster_ends_calls(cluster):
    client = await cluster.start()
    await cluster.disconnect()
    stream, call = client.scheduler_comm.comm, asyncio.ensure_future(client.nthreads())
    await async_wait_for(lambda: client.rpc.active)
    cluster.state.explain_stop = lambda: "Cluster c-test was stopped."
    await cluster.scheduler.close()
    cluster.proxy.reset(online=True)
    with pytest.raises(SchedulerLostError, match="was stopped"):
        await call
    assert stream.closed()


@pytest.fixture
def small_pieces(monkeypatch):
    monkeypatch.setattr(pieces, "FIRST_PIECE_SIZE", 1000)
    monkeypatch.setattr(pieces, "PIECE_SIZE", 50_000)
    monkeypatch.setattr(gather, "WINDOW", 100_000)


class Opaque:
    """Dask underestimates the size of such an object."""

    def __init__(self, seed: int) -> None:
        self.array = np.random.default_rng(seed).random(250_000)


async def interrupt_gather(cluster: Cluster, client: Client, futures: list) -> asyncio.Future:
    """Start a gather, and return when it is waiting for the client."""
    await wait(futures)
    cluster.proxy.budget = 500_000
    results = asyncio.ensure_future(client.gather(futures))
    await async_wait_for(lambda: not cluster.proxy.online and max(c.backlog for c in cluster.comms) > gather.WINDOW)
    await cluster.disconnect()
    return results


async def test_gather_waits_for_client(cluster, small_pieces):
    client = await cluster.start()
    await cluster.add_worker()
    results = await interrupt_gather(cluster, client, client.map(Opaque, range(4)))
    assert max(comm.backlog for comm in cluster.comms) < 300_000
    cluster.proxy.reset(online=True)
    for seed, result in enumerate(await results):
        np.testing.assert_array_equal(result.array, Opaque(seed).array)
        assert result.array.flags.writeable


async def test_gather_survives_worker_loss(cluster, small_pieces):
    client = await cluster.start()
    results = await interrupt_gather(cluster, client, [client.submit(Opaque, 0)])
    await cluster.worker.close()
    await cluster.add_worker()
    cluster.proxy.reset(online=True)
    np.testing.assert_array_equal((await results)[0].array, Opaque(0).array)


async def test_gather_falls_back_to_dask(cluster):
    client = await cluster.start()
    old_worker = await cluster.add_worker(plugins=())
    plain = client.submit(abs, -1, key=("plain", 0), workers=[cluster.worker.address])
    actor = client.submit(Opaque, 0, actor=True, workers=[cluster.worker.address])
    results = await client.gather([plain, client.submit(abs, -2, workers=[old_worker.address]), actor])
    assert (results[:2], results[2].key) == ([1, 2], actor.key)
    with pytest.raises(TypeError, match="Could not serialize"):
        await client.submit(lambda: (item for item in ()), workers=[cluster.worker.address])
    assert await plain == 1
