"""Runs one attempt of a model task, or of a plan's member."""

from __future__ import annotations

import asyncio
import math
import time

import msgspec

from computemesh.exceptions import InvalidJobError
from computemesh.models.batch import MAX_RESULT_SIZE, JobSpec
from computemesh.models.inference import CONTEXT_EXCEEDED, Answer, ModelSettings, parse_request
from computemesh.models.plans import MemberTask
from computemesh.node_agent.batch.attempt import Attempt, AttemptHost, check_limits
from computemesh.node_agent.batch.executors import TaskFailedError
from computemesh.node_agent.inference.http import EngineError
from computemesh.node_agent.inference.manager import ModelManager
from computemesh.protocol.batch import Outcome, StartTask, TaskText
from computemesh.utils.formatting import format_size

CHECK_INTERVAL = 1.0
"""Seconds between checks of the owner's time limit, which can change."""


class InvalidRequestError(TaskFailedError):
    """No node can answer the request."""

    outcome = Outcome.INVALID


class ModelDeniedError(TaskFailedError):
    """The owner's allowlist excludes the model."""

    outcome = Outcome.DENIED


class ModelAttempt(Attempt):
    """An attempt that sends one request to the node's engine. It writes no log, which could reveal the prompt."""

    def __init__(self, task: StartTask, spec: JobSpec, models: ModelManager, host: AttemptHost) -> None:
        super().__init__(task, host)
        self._spec, self._settings, self._models = spec, spec.model or ModelSettings(digest=""), models
        self.model, self._offset = spec.command, 0

    async def _run(self) -> str:
        task, spec = self.task, self._spec
        if not self._models.is_allowed(spec.command):  # This is the third check of the allowlists.
            raise ModelDeniedError(
                f"A node refused the job, because its owner does not allow the model {spec.command}. "
                "The unfinished tasks were refunded. Try again to use the other nodes."
            )
        self._host.check_job(task.user, spec)
        started_at, answer = time.monotonic(), asyncio.create_task(self._answer())
        try:
            while not answer.done():
                check_limits(spec, self._host.timeout, self._seconds, 0.0)
                await asyncio.wait([answer], timeout=min(CHECK_INTERVAL, (spec.timeout or math.inf) - self._seconds))
                self._seconds = time.monotonic() - started_at
        finally:
            answer.cancel()
        if len(result := msgspec.json.encode(answer.result())) > MAX_RESULT_SIZE:
            raise InvalidRequestError(
                f"The answer exceeds {format_size(MAX_RESULT_SIZE)}. Request fewer tokens or texts."
            )
        return result.decode()

    async def _answer(self) -> Answer:
        name = self._spec.command
        try:
            request = parse_request(self.task.payload)
            if (task := self.task).plan:
                return await self._models.groups.answer(task.plan, (task.job, task.index), request, self._send_text)
            return await self._models.answer(self.task.user, name, self._settings, request, self._send_text)
        except InvalidJobError as error:
            raise InvalidRequestError(str(error)) from None
        except EngineError as error:
            raise translate_error(error, name, self._settings.context, self._models.get_max_context(name)) from None

    def _send_text(self, text: str) -> None:
        if self._settings.stream:
            self._host.send(TaskText(lease=self.task.lease, offset=self._offset, text=text.encode()))
            self._offset += len(text)


class MemberAttempt(ModelAttempt):
    """An attempt that runs this node's part of a served model. It never succeeds, and ends with its group."""

    async def _answer(self) -> Answer:
        task = msgspec.json.decode(self.task.payload, type=MemberTask)
        raise TaskFailedError(await self._models.run_member(self._spec.command, task))


def translate_error(error: EngineError, model: str, context: int, max_context: int) -> TaskFailedError:
    """Return the error for the user, which also decides whether the task is retried.

    `context` is the configured length in tokens. `max_context` is the model's own limit, or 0 if that is unknown.
    """
    if error.status not in (400, 413, 422, 501):
        return TaskFailedError(
            f"The engine failed while it ran {model}: {error}. It may have exceeded the node's memory limit. Try again."
        )
    if "context" in str(error) and "exceed" in str(error):
        advice = f"ask an administrator to run `mesh models set {model} --context TOKENS`"
        if 0 < max_context <= context:
            context, advice = max_context, "use a model with a longer context"
        return InvalidRequestError(
            f"{CONTEXT_EXCEEDED} of {model}, which is {context:,} tokens. Shorten it, or {advice}."
        )
    return InvalidRequestError(f"{model} cannot run the request: {error}. Change the request, or use another model.")
