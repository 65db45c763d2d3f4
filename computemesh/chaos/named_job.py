"""A short-lived client: ``python -m computemesh.chaos.named_job submit|fetch START_LOG``.

The start log's file name is also the job's name.
"""

from __future__ import annotations

import json
import os
import sys
import time
from http import HTTPStatus
from pathlib import Path

from distributed import Future

import computemesh as mesh
from computemesh.chaos.workloads import record_start
from computemesh.exceptions import DriverUnreachableError, RequestRejectedError

CHAINS, LENGTH, STEP_SECONDS = 2, 10, 2.0
EXPECTED = [list(range(chain * LENGTH, (chain + 1) * LENGTH)) for chain in range(CHAINS)]


def is_unavailable(error: BaseException) -> bool:
    """Return whether `error` tells the user that the mesh has no leader or no database."""
    return isinstance(error, DriverUnreachableError) or (
        isinstance(error, RequestRejectedError) and error.status == HTTPStatus.SERVICE_UNAVAILABLE
    )


def append(start_log: str, number: int, previous: list[int]) -> list[int]:
    """Return `previous` with `number` at its end."""
    record_start(start_log, number)
    time.sleep(STEP_SECONDS)
    return [*previous, number]


def main(action: str, start_log: str) -> None:
    """Submit the job, or print its result as JSON and forget it."""
    client, name = mesh.connect().client, Path(start_log).name
    if action == "submit":
        ends = []
        for numbers in EXPECTED:
            future: Future[list[int]] = client.submit(list, pure=False)
            for number in numbers:
                future = client.submit(append, start_log, number, future, pure=False)
            ends.append(future)
        mesh.keep(ends, name)
    else:
        job = mesh.job(name)
        print(json.dumps(job.result()), flush=True)
        if isinstance(job, mesh.Job):
            job.forget()


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except Exception as error:
        if not is_unavailable(error):
            raise
        print(error, file=sys.stderr)
        sys.exit(os.EX_TEMPFAIL)
