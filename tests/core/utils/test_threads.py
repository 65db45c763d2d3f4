"""Blocking calls in daemon threads."""

import asyncio
import threading

import pytest

from computemesh.exceptions import RequestRejectedError
from computemesh.utils.concurrency import run_in_daemon_thread


def test_pending_call_does_not_block_exit():
    release = threading.Event()

    async def main() -> None:
        task = asyncio.create_task(run_in_daemon_thread(release.wait))
        await asyncio.sleep(0)
        assert not task.done()

    asyncio.run(main())  # This would hang with asyncio.to_thread.
    release.set()


async def test_returns_result_or_raises():
    def reject() -> None:
        raise RequestRejectedError("no", 403)

    assert await run_in_daemon_thread(lambda: 7) == 7
    with pytest.raises(RequestRejectedError, match="no"):
        await run_in_daemon_thread(reject)
