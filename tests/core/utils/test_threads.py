"""What a screen orders may take long, and keeps no process from ending."""

import asyncio
import threading

import pytest

from computemesh.exceptions import RequestRejectedError
from computemesh.utils.concurrency import run_in_daemon_thread


def test_an_order_that_takes_long_does_not_keep_the_process_from_ending():
    ended = threading.Event()

    async def main() -> None:
        waiting = asyncio.create_task(run_in_daemon_thread(ended.wait))
        await asyncio.sleep(0)
        assert not waiting.done()

    asyncio.run(main())  # waits for asyncio's own threads
    ended.set()


async def test_answers_and_refusals_come_through():
    def refuse() -> None:
        raise RequestRejectedError("no", 403)

    assert await run_in_daemon_thread(lambda: 7) == 7
    with pytest.raises(RequestRejectedError, match="no"):
        await run_in_daemon_thread(refuse)
