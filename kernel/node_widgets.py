"""Lets Jupyter widgets that are made on a node be seen in the notebook.

A widget speaks with its model in the page through a comm: messages ``comm_open``, ``comm_msg`` and ``comm_close`` of
Jupyter's messaging protocol. A node has no kernel to send them, so they travel with the run's output, and the
notebook's own kernel says them to the page (`page_widgets`). One way only: the node hears nothing of what somebody
does with the widget.
"""

from __future__ import annotations

import base64
import functools
import sys
from typing import Any

from computemesh.when_imported import when_imported


@functools.cache
def watch_widgets() -> None:
    """Do so in this process, once widgets are imported. Not for the notebook's own, where they have a kernel."""
    when_imported("comm", _replace_comms)


def _replace_comms() -> None:
    from .node_output import current_sink

    comm: Any = sys.modules["comm"]
    stock = comm.create_comm

    class NodeComm(comm.BaseComm):
        """A comm whose messages go with the output of the run that says them."""

        def publish_msg(
            self, msg_type: str, data: Any = None, metadata: Any = None, buffers: Any = None, **about: Any
        ) -> None:
            sink = current_sink()
            if sink is not None:
                sink.widget(
                    {
                        "kind": "widget",
                        "says": msg_type,
                        "comm": self.comm_id,
                        "target": about.get("target_name") or self.target_name,
                        "data": data or {},
                        "metadata": metadata or {},
                        "buffers": [base64.b64encode(buffer).decode() for buffer in buffers or ()],
                    }
                )

    def create_comm(*args: Any, **kwargs: Any) -> Any:
        return (stock if current_sink() is None else NodeComm)(*args, **kwargs)

    comm.create_comm = create_comm
