from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from computemesh.net.fire_and_forget import CloseGuard
from computemesh.protocol.failover import STORE_OP

pytestmark = pytest.mark.filterwarnings("error")


def close_after_call(error, unfinished=("key",), is_confirmed=False, timeout=60.0):
    """Return the requests of a closing client. The scheduler replies with `error`, or never if that is None."""
    stream, requests = SimpleNamespace(closed=lambda: False), []
    client = SimpleNamespace(status="running", scheduler_comm=stream, _stream_handlers={})

    def write(message):
        requests.append(message)
        if error is not None:
            client._stream_handlers[STORE_OP](message["number"], error)

    async def main():
        guard = CloseGuard(client, write, unfinished)
        guard.record_call()
        if is_confirmed:
            guard.request()
        try:
            await guard.wait(timeout)
        finally:
            client.status = "closed"

    asyncio.run(main())
    return [request["urgent"] for request in requests]


def test_close_requests_storage():
    assert close_after_call("")[0] is True


def test_confirmed_and_finished_tasks_need_no_request():
    assert close_after_call("", is_confirmed=True) == [False]
    assert close_after_call(None, unfinished=()) == []


@pytest.mark.parametrize(("error", "text"), [("The quota is used up.", "quota"), (None, "not confirmed")])
def test_close_warns(error, text):
    with pytest.warns(RuntimeWarning, match=f"1 unfinished fire_and_forget task .*{text}"):
        close_after_call(error, timeout=0)
