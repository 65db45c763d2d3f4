"""Sends results to the scheduler in pieces of bounded size, which it relays to a client."""

from __future__ import annotations

import sys
from collections.abc import Collection

from dask.typing import Key
from distributed import Status, Worker, WorkerPlugin
from distributed.comm import Comm
from distributed.comm.utils import to_frames
from distributed.protocol import Serialized, to_serialize
from distributed.utils import nbytes

from computemesh.net.pieces import split_frames
from computemesh.protocol.dask_extensions import GET_PIECES_OP


class ResultPiecesPlugin(WorkerPlugin):
    """Adds the handler for `GET_PIECES_OP`.

    A transfer waits while its client is disconnected. It does not count toward Dask's limit of outgoing transfers, so
    that it cannot delay copying the results away from a node that leaves.
    """

    name = "computemesh-result-pieces"

    def setup(self, worker: Worker) -> None:
        """Register the handler."""
        self._worker = worker
        worker.handlers[GET_PIECES_OP] = self._send_pieces

    async def _send_pieces(self, comm: Comm, keys: Collection[Key], serializers: list[str] | None = None) -> Status:
        data = {key: to_serialize(self._worker.data[key]) for key in keys if key in self._worker.data}
        context = {"sender": comm.local_info, "recipient": comm.remote_info, **comm.handshake_options}
        # The client would have to copy an array whose frame was split.
        frames = await to_frames(data, serializers=serializers, context=context, frame_split_size=sys.maxsize)
        first, *others = (Serialized({}, piece) for piece in split_frames(frames))
        await comm.write(
            {"keys": list(data), "sizes": list(map(nbytes, frames)), "pieces": 1 + len(others), "piece": first}
        )
        for piece in others:
            await comm.read()
            await comm.write(piece)
        return Status.dont_reply
