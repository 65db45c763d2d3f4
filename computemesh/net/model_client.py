"""Synchronous client of the driver's endpoints for language models."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import msgspec

from computemesh.exceptions import DriverError, DriverUnreachableError
from computemesh.models.catalog import (
    AllowRequest,
    ChangeRequest,
    ImportRequest,
    ImportResponse,
    ModelSummary,
    PullRequest,
)
from computemesh.models.inference import Answer, GenerateEvent, GenerateRequest, ModelRequest, ModelUsage
from computemesh.models.plans import Plan, PlanRequest, StopRequest
from computemesh.net.api_client import DriverClient
from computemesh.net.transfer import stream_lines, upload_file
from computemesh.protocol.codec import from_builtins, to_builtins

PULL_TIMEOUT = 120.0
"""Seconds to wait for the driver to read a model's manifest from its registry."""
PLAN_TIMEOUT = 60.0
"""Seconds to wait for the driver to measure the nodes."""


class ModelClient:
    """Manages the catalog, which requires an administrator, and sends single requests.

    All methods raise `DriverError` on failure. A change returns before the nodes have applied it.

    Examples
    --------
    >>> models = ModelClient(DriverClient(identity, timeout=30))  # doctest: +SKIP
    >>> models.generate("llama3.2", ModelRequest(prompt="What is the capital of France?")).text  # doctest: +SKIP
    'The capital of France is Paris.'
    """

    def __init__(self, driver: DriverClient) -> None:
        self.driver = driver

    def list_models(self) -> list[ModelSummary]:
        """Return the models, with their state on each node."""
        return from_builtins(self.driver.get("/v1/catalog"), list[ModelSummary])

    def list_usage(self, hours: int = 24) -> list[ModelUsage]:
        """Return the caller's token counts by model. An administrator gets those of each user."""
        return from_builtins(self.driver.get(f"/v1/catalog/usage?hours={hours}"), list[ModelUsage])

    def pull(self, request: PullRequest) -> None:
        """Make the driver download a model from a registry, and then install and allow it."""
        self.driver.post("/v1/catalog/pull", to_builtins(request), PULL_TIMEOUT)

    def import_model(
        self, request: ImportRequest, paths: Mapping[str, Path], progress: Callable[[int], None] = lambda size: None
    ) -> None:
        """Upload, install and allow a model. `paths` has each file by digest, and `progress` receives byte counts."""
        if missing := self._post_import(request):
            for digest in missing:
                with paths[digest].open("rb") as file:
                    size = paths[digest].stat().st_size
                    upload_file(self.driver.identity, f"/v1/catalog/files/{digest}", file, size, progress)
            if self._post_import(request):
                raise DriverError("The driver lacks files of the model after their upload. Import it again.")

    def _post_import(self, request: ImportRequest) -> tuple[str, ...]:
        return from_builtins(self.driver.post("/v1/catalog/import", to_builtins(request)), ImportResponse).missing

    def remove(self, request: ChangeRequest) -> None:
        """Delete a model from nodes. Without a pool or a node, also delete it from the catalog."""
        self.driver.post("/v1/catalog/remove", to_builtins(request))

    def allow(self, request: AllowRequest) -> None:
        """Allow or forbid requests to a model, or change its context length."""
        self.driver.post("/v1/catalog/allow", to_builtins(request))

    def list_plans(self) -> list[Plan]:
        """Return the active plans and the most recent other ones, newest first."""
        return from_builtins(self.driver.get("/v1/plans"), list[Plan])

    def plan(self, request: PlanRequest) -> Plan:
        """Return which layers of a model would go to which node. An infeasible plan has a `Plan.problem`."""
        return from_builtins(self.driver.post("/v1/plans", to_builtins(request), PLAN_TIMEOUT), Plan)

    def serve(self, request: PlanRequest) -> Plan:
        """Like `plan`, but also start the members of a feasible plan. Any user can do this."""
        return from_builtins(self.driver.post("/v1/plans/serve", to_builtins(request), PLAN_TIMEOUT), Plan)

    def stop(self, model: str) -> Plan:
        """Stop serving a model, and return its last plan."""
        return from_builtins(self.driver.post("/v1/plans/stop", to_builtins(StopRequest(model))), Plan)

    def generate(
        self, model: str, request: ModelRequest, on_text: Callable[[str], object] = lambda text: None, pool: str = ""
    ) -> Answer:
        """Run one request. `on_text` receives each part of the answer. An exception in it cancels the request."""
        lines = stream_lines(
            self.driver.identity, "/v1/generate", msgspec.json.encode(GenerateRequest(model, request, pool))
        )
        try:
            return _read_answer(lines, on_text)
        finally:
            lines.close()


def _read_answer(lines: Iterator[bytes], on_text: Callable[[str], object]) -> Answer:
    for line in lines:
        event = msgspec.json.decode(line, type=GenerateEvent)
        if event.error:
            raise DriverError(event.error)
        if event.text:
            on_text(event.text)
        if event.answer is not None:
            return event.answer
    raise DriverUnreachableError("The driver closed the connection before the answer was complete. Try again.")
