"""Runs the requests for which a client is waiting. Each becomes a job that is deleted when the request ends."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import AsyncGenerator, Sequence
from dataclasses import replace
from functools import partial

import msgspec
import sqlalchemy as sa

from computemesh import config
from computemesh.driver.catalog.catalog import Catalog
from computemesh.driver.jobs import queries
from computemesh.driver.jobs.dispatcher import CHECK_INTERVAL
from computemesh.driver.jobs.queue import Transaction
from computemesh.driver.jobs.service import JobService
from computemesh.driver.jobs.streams import AnswerStream
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.state.errors import StoreUnavailableError
from computemesh.exceptions import RequestRejectedError
from computemesh.models.batch import ExecutorKind, JobRequest, JobSpec, TaskSpec, TaskState, validate_request
from computemesh.models.inference import REQUEST_KIND, Answer, ModelRequest, normalize_name
from computemesh.models.requirements import NO_REQUIREMENT, parse_requirement

logger = logging.getLogger(__name__)

KEEPALIVE_INTERVAL = 5.0
"""Seconds without text after which `InferenceService.run` yields an empty string."""


class InferenceService:
    """Submits interactive jobs, and returns their answers."""

    def __init__(self, jobs: JobService, catalog: Catalog, nodes: NodeService) -> None:
        self._jobs, self._dispatcher, self._catalog, self._nodes = jobs, jobs.dispatcher, catalog, nodes
        self._queue_timeout = config.get_seconds("models.queue-timeout")
        self._cleanups: set[asyncio.Task[None]] = set()

    async def run(
        self, user: str, model: str, requests: Sequence[ModelRequest], stream: bool = False, pool: str = ""
    ) -> AsyncGenerator[str | list[Answer]]:
        """Run requests as one job, which is charged only if all of them succeed. Closing the generator cancels it.

        Parameters
        ----------
        stream
            Whether to yield the text of the answer. This requires a single request.
        pool
            Restricts the nodes that receive the requests.

        Yields
        ------
        str or list of Answer
            The next part of the text, or an empty string to keep the connection alive. The last item has the answers.

        Raises
        ------
        ComputeMeshError
            If the request is invalid or has failed. A `RequestRejectedError` has a suitable HTTP status.
        """
        request = self._build_job(normalize_name(model), requests, stream, pool)
        costs = validate_request(request)
        self._jobs.check_available(user, request.spec)
        text = AnswerStream()
        # A cancellation must not separate the commit from the cleanup.
        submission = asyncio.create_task(self._submit(user, request, costs, text))
        try:
            job = await asyncio.shield(submission)
            async with contextlib.aclosing(self._follow(job, text)) as parts:
                async for part in parts:
                    yield part
            answers = await self._jobs.read(partial(_read_answers, user=user, job=job, invalid=text.invalid))
            if stream and (rest := (answers[0].text or "")[len(text.text) :]):
                yield rest
            yield answers
        finally:
            self._cleanups.add(cleanup := asyncio.create_task(self._clean_up(submission)))
            cleanup.add_done_callback(self._cleanups.discard)

    async def discard_stale(self) -> None:
        """Refund and delete the requests from before a restart of the driver. Their clients have disconnected."""
        for job in await self._jobs.read(partial(queries.list_by_kind, kind=REQUEST_KIND)):
            await self._dispatcher.update(partial(_discard, job=job))

    def _build_job(self, name: str, requests: Sequence[ModelRequest], stream: bool, pool: str) -> JobRequest:
        settings = replace(self._catalog.resolve(name), interactive=True, stream=stream)
        requirement = parse_requirement({"pool": pool}) if pool else NO_REQUIREMENT
        # With a fixed seed, another node can reproduce the text that the client already has.
        seeded = (
            msgspec.structs.replace(item, seed=secrets.randbits(31)) if item.seed is None and not item.texts else item
            for item in requests
        )
        tasks = [TaskSpec(msgspec.Raw(msgspec.json.encode(item))) for item in seeded]
        spec = JobSpec(ExecutorKind.MODEL, name, requirement=requirement, model=settings)
        return JobRequest(spec, tasks, description=name)

    async def _submit(self, user: str, request: JobRequest, costs: Sequence[float], stream: AnswerStream) -> str:
        job = await self._dispatcher.update(lambda transaction: transaction.submit(user, request, costs))
        self._dispatcher.streams[job] = stream
        return job

    async def _follow(self, job: str, stream: AnswerStream) -> AsyncGenerator[str]:
        """Yield all text of the stream until the job has finished."""
        end = asyncio.create_task(self._dispatcher.wait_for_end(job, None))
        end.add_done_callback(lambda _: stream.changed.set())
        sent, progress, progressed_at = 0, 0, time.monotonic()
        try:
            while not end.done() or sent < len(stream.text):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(min(KEEPALIVE_INTERVAL, self._queue_timeout)):
                        await stream.changed.wait()
                stream.changed.clear()
                if (active := self._dispatcher.queue.state.jobs.get(job)) is not None:
                    if active.counts.running or progress < len(stream.text) + active.counts.finished:
                        progress, progressed_at = len(stream.text) + active.counts.finished, time.monotonic()
                    elif time.monotonic() - progressed_at >= self._queue_timeout:
                        reason = self._dispatcher.shares.explain_waiting(active, self._nodes.cached, self._nodes.limits)
                        text = f"The request did not start within {self._queue_timeout:g} s. {reason} Try again later."
                        raise RequestRejectedError(text, 503)
                part, sent = stream.text[sent:], len(stream.text)
                if part or not end.done():
                    yield part
        finally:
            end.cancel()

    async def _clean_up(self, submission: asyncio.Task[str]) -> None:
        await asyncio.wait([submission])
        if submission.cancelled() or submission.exception() is not None:
            return
        job = submission.result()
        self._dispatcher.streams.pop(job, None)
        while self._dispatcher.queue.store.term is not None:  # The next term starts with `discard_stale`.
            try:
                await self._dispatcher.update(partial(_discard, job=job))
            except StoreUnavailableError:
                await asyncio.sleep(CHECK_INTERVAL)
                continue
            except Exception:
                logger.exception("Cannot delete the request %s", job)
            return


def _discard(transaction: Transaction, job: str) -> None:
    with contextlib.suppress(RequestRejectedError):  # The user has removed the job.
        transaction.cancel(job)
        transaction.remove(job)


def _read_answers(connection: sa.Connection, user: str, job: str, invalid: bool) -> list[Answer]:
    info = queries.find_job(connection, user, job)
    if info is None or info.state is TaskState.CANCELLED:
        raise RequestRejectedError("The request was cancelled with `mesh jobs cancel`.", 409)
    if info.state is not TaskState.SUCCEEDED:
        raise RequestRejectedError(info.error, 400 if invalid else 503)
    answers: list[Answer] = []
    while page := queries.list_tasks(connection, job, len(answers), info.counts.total, None):
        answers += [msgspec.json.decode(task.result_json, type=Answer) for task in page]
    return answers
