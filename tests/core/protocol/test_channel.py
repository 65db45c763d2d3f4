"""Tests of the request/response channel over real sockets."""

import asyncio
import itertools
import os
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from io import BytesIO

import pytest

from computemesh.exceptions import ComputeMeshError
from computemesh.protocol.base import Message
from computemesh.protocol.channel import (
    AsyncChannel,
    Channel,
    ChannelClosedError,
    PeerError,
    PipeTransport,
    SocketTransport,
    request_once,
)
from computemesh.testing import async_wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT

unix_only = pytest.mark.skipif(sys.platform == "win32", reason="needs Unix sockets")


class Echo(Message, frozen=True, tag="echo"):
    text: str


class Unknown(Message, frozen=True, tag="unknown"):
    pass


class EchoServer:
    def __init__(self):
        self.received = []
        self.unblock = asyncio.Event()

    async def handle(self, message):
        self.received.append(message.text)
        match message.text:
            case "block":
                await self.unblock.wait()
            case "reject":
                raise ComputeMeshError("rejected")
            case "crash":
                raise KeyError("bug")
        return message.text


@pytest.fixture
def sockets():
    left, right = socket.socketpair()
    with left, right:
        yield left, right


@pytest.fixture
async def server(sockets):
    server = EchoServer()
    server.channel = AsyncChannel(*await asyncio.open_connection(sock=sockets[1]), Echo, "client", max_size=1000)
    task = asyncio.create_task(server.channel.serve(server.handle))
    yield server
    server.channel.close()
    await task


@pytest.fixture
async def client(sockets, server):
    channel = AsyncChannel(*await asyncio.open_connection(sock=sockets[0]), None, "server")
    task = asyncio.create_task(channel.serve())
    yield channel
    channel.close()
    await task


async def test_messages_keep_order(client, server):
    client.notify(Echo("first"))
    assert await client.request(Echo("second\nline"), str) == "second\nline"
    assert server.received == ["first", "second\nline"]


async def test_responses_out_of_order(client, server):
    slow = asyncio.create_task(client.request(Echo("block"), str))
    await async_wait_for(lambda: server.received, "the first request")
    assert await client.request(Echo("fast"), str) == "fast"
    server.unblock.set()
    assert await slow == "block"


@pytest.mark.parametrize(
    ("message", "error"),
    [
        (Echo("reject"), "^rejected$"),
        (Echo("crash"), "KeyError: 'bug'"),
        (Unknown(), "Invalid request"),
        (Echo("text"), "Invalid response"),
    ],
)
async def test_error_keeps_channel_open(client, message, error):
    with pytest.raises(PeerError, match=error):
        await client.request(message, int)
    assert await client.request(Echo("next"), str) == "next"


async def test_late_response_is_ignored(client, server):
    with pytest.raises(TimeoutError):
        await client.request(Echo("block"), str, timeout=0.01)
    server.unblock.set()
    assert await client.request(Echo("next"), str) == "next"


async def test_close_fails_requests(client, server):
    pending = asyncio.create_task(client.request(Echo("block"), str))
    await async_wait_for(lambda: server.received, "the request")
    server.channel.close()
    for request in (pending, client.request(Echo("later"), str)):
        with pytest.raises(ChannelClosedError, match="server"):
            await request


async def test_flood_yields_to_event_loop(sockets):
    _, writer = await asyncio.open_connection(sock=sockets[1])
    reader, received = asyncio.StreamReader(), []
    reader.feed_data(b"\n" * 100_000 + b'{"op":"echo","text":"last"}\n')
    reader.feed_eof()
    asyncio.get_running_loop().call_soon(received.append, "other work")
    await AsyncChannel(reader, writer, Echo, "client").serve(received.append)
    assert received == ["other work", Echo("last")]


async def test_blocking_client(sockets, server):
    reply = await asyncio.to_thread(request_once, sockets[0], Echo("hello"), "server", DEFAULT_TIMEOUT)
    assert reply.decode(str) == "hello"


def test_blocking_timeout(sockets):
    with pytest.raises(TimeoutError):
        request_once(sockets[0], Echo("hello"), "server", 0.01)


@pytest.mark.parametrize(
    "line",
    [
        pytest.param(b"not json", id="syntax"),
        pytest.param(b'{"op":"echo","text":1}', id="type"),
        pytest.param(b'{"op":"echo","text":"\xff"}', id="encoding"),
        pytest.param(b'{"x":' + b"[" * 50_000, id="nesting"),
        pytest.param(b'{"op":"echo","text":"%s"}' % (b"x" * 200_000), id="size"),
        pytest.param(b'{"op":"channel-response","id":7}', id="unsolicited"),
    ],
)
def test_invalid_frame_is_dropped(line):
    transport = PipeTransport(BytesIO(line + b'\n{"op":"echo","text":"valid"}\n'), BytesIO())
    assert [incoming.message for incoming in Channel(transport, Echo, "client", 100_000)] == [Echo("valid")]


@unix_only
def test_rejection_survives_disconnect(sockets):
    Channel(SocketTransport(sockets[1]), Echo, "client").reject("not allowed")
    sockets[1].close()
    with pytest.raises(PeerError, match="not allowed"):
        request_once(sockets[0], Echo("hello"), "server", DEFAULT_TIMEOUT)


@unix_only
def test_descriptor_stays_with_its_frame(sockets, tmp_path):
    client, server = (Channel(SocketTransport(sock, accept_fds=True), Echo, "peer") for sock in sockets)
    with (tmp_path / "file").open("wb") as file, ThreadPoolExecutor() as threads:
        client.notify(Unknown(), file.fileno())
        client.notify(Echo("plain"))
        threads.submit(client.read_responses)
        response = threads.submit(client.request, Echo("x" * 300_000), DEFAULT_TIMEOUT, file.fileno())
        notification, request = next(server), next(server)
        server.respond(request, fd=request.fd)
        sockets[1].close()
        assert notification.fd is None
        for fd in (request.fd, response.result().fd):
            assert os.path.sameopenfile(fd, file.fileno())
            os.close(fd)


@pytest.mark.parametrize(("max_load", "expected"), [(0.25, [3.0, 3.0]), (1.0, [])])
async def test_load_limit_pauses_after_messages(sockets, monkeypatch, max_load, expected):
    pauses = []

    async def record_pause(seconds):
        pauses.append(seconds)

    channel = AsyncChannel(*await asyncio.open_connection(sock=sockets[1]), Echo, "client")
    sockets[0].sendall(b'{"op": "echo", "text": ""}\n' * 2)
    sockets[0].close()
    with monkeypatch.context() as patch:
        patch.setattr(time, "thread_time", itertools.count().__next__)  # Each message takes one second.
        patch.setattr(asyncio, "sleep", record_pause)
        await channel.serve(max_load=max_load)
    assert pauses == expected


async def test_response_with_too_many_values(sockets, server):
    client = AsyncChannel(*await asyncio.open_connection(sock=sockets[0]), None, "server")
    serving = asyncio.create_task(client.serve())
    assert await client.request(Echo(",,"), str, max_values=2) == ",,"
    with pytest.raises(PeerError, match="more than 2 values"):
        await client.request(Echo(",[{"), str, max_values=2)
    client.close()
    await serving
