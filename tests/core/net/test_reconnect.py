"""The connections of a Dask client to its scheduler."""

from __future__ import annotations

import logging

from distributed.batched import BatchedSend

from computemesh.net.reconnect import _ClientComm


async def test_unsent_batch_prints_no_traceback(caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("distributed.batched"), "handlers", [caplog.handler])
    caplog.set_level(logging.INFO, "distributed.batched")
    comm, stream = _ClientComm("tls://driver:8791", True, ""), BatchedSend(interval="1ms")
    stream.start(comm)
    stream.send({"op": "heartbeat-client"})
    comm.abort("The scheduler was restarted.")
    await stream.stopped.wait()
    assert not caplog.text
