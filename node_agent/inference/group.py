"""Runs this node's parts of served models with llama.cpp.

The head runs ``llama-server``, and each other member runs ``rpc-server``. The head keeps one idle connection to each
member. Both sides end when it closes, so a group ends with any of its members, even without the driver.
"""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, closing, suppress
from functools import partial

import psutil

from computemesh.exceptions import ComputeMeshError
from computemesh.models.inference import Answer, ModelRequest
from computemesh.models.plans import MemberTask
from computemesh.net.streams import CHUNK_SIZE, splice
from computemesh.node_agent.batch.executors import TaskFailedError
from computemesh.node_agent.batch.job import NodeServices
from computemesh.node_agent.inference import llama
from computemesh.node_agent.inference.http import EngineClient, EngineError
from computemesh.node_agent.inference.peers import PeerNetwork, RefusedError, Stream
from computemesh.node_agent.inference.process import (
    LOOPBACK,
    EngineProcess,
    explain_missing_isolation,
    find_program,
)
from computemesh.node_agent.inference.store import ModelStore
from computemesh.node_agent.monitor.accounting import measure_tree_memory
from computemesh.protocol.batch import Outcome
from computemesh.protocol.inference import ProbePeers, ProbeReport
from computemesh.utils.concurrency import run_in_daemon_thread
from computemesh.utils.formatting import format_exit

SERVER, RPC_SERVER = "llama-server", "rpc-server"
JOIN_TIMEOUT = 60.0
"""Seconds for all members to start their engines. Loading the layers has no limit."""
POLL_INTERVAL = 0.1
LOSS_DELAY = 1.0
"""Seconds for which a failed request waits to see whether its group has ended."""
MAX_LOSSES = 3
"""A request that was running at this many ends of groups may be their cause, so further ends use its attempts."""


class GroupLostError(TaskFailedError):
    """The group has ended, and the request waits for the next one."""

    outcome = Outcome.INTERRUPTED

    def __init__(self) -> None:
        super().__init__("The model's group lost a member.")


class GroupMember:
    """This node's part in one plan. `on_ready` is called when a head starts to take requests."""

    def __init__(
        self, services: NodeServices, peers: PeerNetwork, model: str, task: MemberTask, on_ready: Callable[[], None]
    ) -> None:
        self._services, self._peers, self._on_ready = services, peers, on_ready
        self.model, self.task = model, task
        self.process: EngineProcess | None = None
        self.ready = False
        self.ended = asyncio.Event()
        self._reason = ""

    async def run(self, store: ModelStore, threads: int) -> str:
        """Take part until the group ends, and return why it has ended."""
        is_head = self.task.members[0].node == self._services.resources.node
        work = asyncio.create_task(self._run_head(store, threads) if is_head else self._run_follower(threads))
        work.add_done_callback(lambda _: self.ended.set())
        try:
            await self.ended.wait()
            if not self._reason:
                work.result()
            return self._reason
        finally:
            self.ready = False
            self.ended.set()
            work.cancel()
            if self.process is not None:
                self.process.kill()

    def connect(self, port: int) -> socket.socket:
        """See `EngineProcess.connect`."""
        if self.process is None:
            raise ConnectionRefusedError
        return self.process.connect(port)

    def _end(self, reason: str) -> None:
        self._reason = self._reason or reason
        self.ended.set()

    def _create_process(self, name: str, arguments: Sequence[str], readable: Sequence[str] = ()) -> EngineProcess:
        if (program := find_program(name)) is None:
            raise ComputeMeshError(f"The node has no {name}.")
        process = self.process = EngineProcess(self._services, [str(program), *arguments], {}, readable, paused=True)
        process.tree.slots = 1

        def handle_exit(exited: asyncio.Task[int]) -> None:
            status = "was stopped" if exited.cancelled() or exited.exception() else format_exit(exited.result())
            # Later output could quote a prompt.
            output = "" if self.ready else process.log.decode(errors="replace").strip().rpartition("\n")[2]
            self._end(f"{name} {status}. {output:.300}".rstrip())

        process.exited.add_done_callback(handle_exit)
        return process

    async def _run_follower(self, threads: int) -> None:
        process = self._create_process(RPC_SERVER, llama.build_rpc_arguments(threads))
        process.start()
        await process.wait_until_listening(llama.RPC_PORT)
        head, joined = self.task.members[0].node, asyncio.Event()

        async def watch(stream: Stream) -> None:
            joined.set()
            closed = asyncio.create_task(stream.wait_for_end())
            closed.add_done_callback(lambda _: self._end(f"The connection to {head} ended."))
            await self.ended.wait()

        async def tunnel(stream: Stream) -> None:
            connection = await run_in_daemon_thread(partial(process.connect, llama.RPC_PORT))
            local = Stream(*await asyncio.open_connection(sock=connection, limit=CHUNK_SIZE))
            with closing(local.writer):
                await splice(stream, local, self._services.transfers.reserve_bandwidth)

        handlers = {(head, f"watch {self.task.plan}"): watch, (head, f"rpc {self.task.plan}"): tunnel}
        self._peers.handlers |= handlers
        try:
            await asyncio.wait_for(joined.wait(), JOIN_TIMEOUT)
            await self.ended.wait()
        except TimeoutError:
            self._end(f"{head} did not connect within {JOIN_TIMEOUT:g} s.")
        finally:
            for key in handlers:
                del self._peers.handlers[key]

    async def _run_head(self, store: ModelStore, threads: int) -> None:
        task = self.task
        if (model := store.installed.get(task.digest)) is None or not model.weights:
            raise ComputeMeshError(f"The node does not have the GGUF file of {self.model}.")
        # Ollama can write to its store. The whole store is mounted, so that a link in it resolves inside the sandbox.
        weights = str(store.ollama_directory / "blobs" / model.weights)
        layers = [member.layers for member in task.members[1:]]
        arguments = llama.build_server_arguments(weights, task.context, threads, layers)
        process = self._create_process(SERVER, arguments, [str(store.ollama_directory)])
        async with AsyncExitStack() as stack:
            for index, (member, address) in enumerate(zip(task.members[1:], task.addresses[1:], strict=True)):
                await self._join(stack, member.node, address)
                listener = stack.enter_context(await run_in_daemon_thread(process.create_socket))
                listener.bind((LOOPBACK, llama.RPC_PORT + index))
                handler = partial(self._forward_to, member.node, address)
                stack.callback((await asyncio.start_server(handler, sock=listener, limit=CHUNK_SIZE)).close)
            process.start()
            client = EngineClient(partial(process.connect, llama.SERVER_PORT))
            while not self.ready:
                await asyncio.sleep(POLL_INTERVAL)
                with suppress(EngineError):
                    await client.call("GET", "/health", None, object)
                    self.ready = True
            self._on_ready()
            await self.ended.wait()

    async def _join(self, stack: AsyncExitStack, node: str, address: str) -> None:
        """Open the idle connection to a member, which refuses it until its engine runs."""
        stream, purpose = None, f"watch {self.task.plan}"
        try:
            async with asyncio.timeout(JOIN_TIMEOUT):
                while stream is None:
                    try:
                        stream = await stack.enter_async_context(self._peers.connect(node, address, purpose))
                    except RefusedError:
                        await asyncio.sleep(POLL_INTERVAL)
        except OSError as error:
            raise ComputeMeshError(f"Cannot connect to {node}: {str(error) or 'timeout'}.") from None
        closed = asyncio.create_task(stream.wait_for_end())
        closed.add_done_callback(lambda _: self._end(f"The connection to {node} ended."))
        stack.callback(closed.cancel)

    async def _forward_to(
        self, node: str, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        try:
            writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            async with self._peers.connect(node, address, f"rpc {self.task.plan}") as remote:
                await splice((reader, writer), remote, self._services.transfers.reserve_bandwidth)
        except OSError as error:
            self._end(f"Cannot connect to {node}: {str(error) or 'timeout'}.")
        finally:
            writer.close()


class GroupManager:
    """The members on this node.

    Parameters
    ----------
    count_slots
        Returns the slots that engines may use.
    on_change
        Called when `serving` has changed.
    """

    def __init__(
        self, services: NodeServices, store: ModelStore, count_slots: Callable[[], int], on_change: Callable[[], None]
    ) -> None:
        self._services, self._store, self._count_slots, self._on_change = services, store, count_slots, on_change
        self.peers = PeerNetwork(services.transfers.get_identity)
        self._members: dict[str, GroupMember] = {}
        """By plan, until their processes have exited."""
        self._losses: Counter[tuple[str, int]] = Counter()
        """By job and task, the number of groups that have ended during the request."""

    @property
    def serving(self) -> tuple[str, ...]:
        """See `ModelSupport.serving`."""
        return tuple(plan for plan, member in self._members.items() if member.ready)

    async def refresh(self) -> None:
        """Listen for other agents only while this node can run llama.cpp."""
        if not explain_missing_isolation(self._services.resources.sandbox) and all(
            map(find_program, (SERVER, RPC_SERVER))
        ):
            await self.peers.listen()
        elif not self._members:
            self.peers.close()

    async def probe(self, message: ProbePeers) -> ProbeReport:
        """Measure the free memory and the round trips."""
        round_trips, resources = await self.peers.measure(message.peers), self._services.resources
        ending = [process.tree for process in self._list_processes(message.model)]
        reclaimable = measure_tree_memory(
            root for tree in {*resources.list_idle_trees(), *ending} for root in tree.get_roots()
        )
        free = max(0, min(resources.get_free_memory(), psutil.virtual_memory().available) + reclaimable)
        available = resources.enabled.is_set()
        return ProbeReport(id=message.id, available=available, free_memory=free, round_trips=round_trips)

    async def run_member(self, model: str, task: MemberTask) -> str:
        """See `GroupMember.run`."""
        if previous := [process.exited for process in self._list_processes(model)]:
            await asyncio.wait(previous)  # They are being killed, and the plan counts their memory as free.
        member = self._members[task.plan] = GroupMember(self._services, self.peers, model, task, self._on_change)
        try:
            # Hyperthreads do not speed up inference.
            return await member.run(self._store, min(self._count_slots(), psutil.cpu_count(logical=False) or 1))
        finally:
            if member.process is None:
                del self._members[task.plan]
            else:
                member.process.exited.add_done_callback(lambda _: self._members.pop(task.plan))
            self._on_change()

    async def answer(
        self, plan: str, key: tuple[str, int], request: ModelRequest, on_text: Callable[[str], None]
    ) -> Answer:
        """Run the task `key` as the head of a plan. Raise `GroupLostError` or `EngineError` if it fails."""
        if (member := self._members.get(plan)) is None or not member.ready:
            raise GroupLostError
        client = EngineClient(partial(member.connect, llama.SERVER_PORT))
        try:
            return await llama.chat(client, request, member.task.system, on_text)
        except EngineError as error:
            if error.status in (0, 500):
                with suppress(TimeoutError):
                    await asyncio.wait_for(member.ended.wait(), LOSS_DELAY)
            raise GroupLostError if member.ended.is_set() and self._count_loss(key) else error from None

    def update_slots(self) -> None:
        """Divide the free slots among the members."""
        processes = [member.process for member in self._members.values() if member.process is not None]
        for process in processes:
            process.tree.slots = max(1, self._count_slots() // len(processes))

    async def close(self) -> None:
        """Stop listening, and wait for the processes of the members, whose tasks have been cancelled."""
        self.peers.close()
        if exits := [member.process.exited for member in self._members.values() if member.process is not None]:
            await asyncio.wait(exits)

    def _count_loss(self, key: tuple[str, int]) -> bool:
        """Return whether a task may be retried without using an attempt."""
        self._losses[key] += 1
        if len(self._losses) > 1000:
            del self._losses[next(iter(self._losses))]
        return self._losses[key] <= MAX_LOSSES

    def _list_processes(self, model: str) -> list[EngineProcess]:
        return [item.process for item in self._members.values() if item.model == model and item.process is not None]
