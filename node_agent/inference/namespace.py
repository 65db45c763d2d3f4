"""The first program in an engine's network namespace: ``python -I -S namespace.py DESCRIPTOR COMMAND...``.

It creates a TCP socket for each zero byte that it receives on the descriptor, and runs the command after the first
other byte. A socket stays in the namespace in which it was created, so only the agent can reach the engine.

This file imports only the standard library, which keeps the process small.
"""

import os
import socket
import subprocess
import sys
import threading


def _serve(channel: socket.socket) -> None:
    while channel.recv(1) == b"\0":
        with socket.socket() as created:
            socket.send_fds(channel, [b"\0"], [created.fileno()])


def _main(descriptor: str, *command: str) -> None:
    channel = socket.socket(fileno=int(descriptor))
    _serve(channel)
    engine = subprocess.Popen(command, stdin=subprocess.DEVNULL)
    threading.Thread(target=_serve, args=(channel,), daemon=True).start()
    code = engine.wait()
    os._exit(128 - code if code < 0 else code)


if __name__ == "__main__":
    _main(*sys.argv[1:])
