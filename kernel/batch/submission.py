"""Builds a job from local files and options, and submits it with the files that the driver lacks."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote

import msgspec

from computemesh import config
from computemesh.environments.forwarding import parse_variables, select_variables
from computemesh.exceptions import InvalidJobError, RequestRejectedError
from computemesh.kernel.batch.inputs import PLACEHOLDER, InputFiles, merge_files
from computemesh.models.batch import JobFile, JobInfo, JobRequest, JobSpec, MissingFiles, TaskSpec, validate_request
from computemesh.models.environment import EnvironmentSpec
from computemesh.net.job_client import JobClient
from computemesh.net.transfer import upload_file
from computemesh.protocol.codec import from_builtins
from computemesh.utils.formatting import escape_control_characters, format_names

if TYPE_CHECKING:
    from computemesh.environments.capture import CapturedEnvironment

PLACEMENT_FIELDS = {"gpu": "--gpu", "gpu_memory_mb": "--vram", "cpu_cores": "--cpu"}
"""The payload fields with which gpumesh selects nodes, and the options that replace them."""


def build_tasks(
    files: InputFiles, payloads: Sequence[bytes], patterns: Iterable[str] = (), shared: Iterable[JobFile] = ()
) -> tuple[tuple[JobFile, ...], list[TaskSpec]]:
    """Return the inputs of all tasks, and the tasks.

    Parameters
    ----------
    files
        Receives the files.
    payloads
        The JSON object of each task.
    patterns
        Files, directories and glob patterns. A pattern with ``{field}`` placeholders selects inputs of each task.
    shared
        Inputs that are already in `files`.
    """
    common, templates = list(shared), []
    for pattern in patterns:
        if PLACEHOLDER.search(pattern) and not os.path.lexists(pattern):
            templates.append(pattern)
        else:
            common += files.add_pattern(pattern)
    inputs, tasks = merge_files(common), []
    known = set(inputs)
    for index, payload in enumerate(payloads):
        own = (file for template in templates for file in files.add_template(template, index, payload))
        tasks.append(TaskSpec(msgspec.Raw(payload), merge_files(file for file in own if file not in known)))
    return inputs, tasks


def collect_variables(assignments: Iterable[str] = (), patterns: Iterable[str] = ()) -> dict[str, str]:
    """Return the variables of ``notebook.env-vars``, those that match `patterns`, and ``NAME=VALUE`` assignments."""
    values = {
        **select_variables(config.get_list("notebook.env-vars"), os.environ),
        **parse_variables(list(patterns), os.environ),
        **parse_variables(dict(text.split("=", 1) for text in assignments), os.environ),
    }
    return {name: value for name, value in values.items() if value is not None}


def format_description(text: str) -> str:
    """Return `text` as a valid `JobRequest.description`."""
    return escape_control_characters(text)[:200]


def submit_job(
    client: JobClient,
    request: JobRequest,
    files: InputFiles,
    environment: str | EnvironmentSpec = "",
    capture: bool = True,
) -> JobInfo:
    """Add an environment to a job and submit it. Progress and warnings go to stderr.

    Parameters
    ----------
    client
        The connection to the driver.
    request
        The job, without an environment.
    files
        Provides the inputs of `request`.
    environment
        An environment, or the name of one from ``mesh env``. The default is ``environments.name``, or else the
        packages of this interpreter.
    capture
        If false, tasks use the Python of their node, and `environment` is ignored.

    Raises
    ------
    InvalidJobError, DriverError
        If the job is invalid or is refused. Nothing is stored or reserved in that case.
    """
    try:
        msgspec.json.encode((request.spec, request.name))
    except UnicodeError:
        raise InvalidJobError("An argument, a variable or a file name is not valid UTF-8. Change it.") from None
    validate_request(request)  # Capturing an environment can take seconds.
    if files.skipped:
        names = format_names(sorted(files.skipped))
        _report(f"Skipped hidden files and links: {names}. To include a file, name it explicitly.")
    if not request.spec.requirement and (field := find_placement_field(request.tasks)):
        option = PLACEMENT_FIELDS[field]
        _report(f"The payload field {field!r} does not select nodes. If tasks need that, cancel and pass {option}.")
    spec, captured = None, None
    if isinstance(environment, EnvironmentSpec):
        spec = environment
    elif capture and (name := environment or config.get("environments.name")):
        spec = _load_environment(client, name)
    elif capture:
        from computemesh.environments.capture import capture_environment

        captured = capture_environment()
        spec = captured.spec
        for warning in captured.warnings:
            _report(warning)
    if spec is not None:
        request = msgspec.structs.replace(request, spec=add_environment(request.spec, spec))
    return client.submit(request, lambda missing: _upload(client, request, files, captured, missing))


def find_placement_field(tasks: Iterable[TaskSpec]) -> str:
    """Return the first of `PLACEMENT_FIELDS` that a payload has, or an empty string."""
    for task in tasks:
        if b'"gpu' in (payload := bytes(task.payload)) or b'"cpu_cores"' in payload:
            fields = msgspec.json.decode(payload, type=dict[str, msgspec.Raw])
            if found := next((name for name in PLACEMENT_FIELDS if name in fields), ""):
                return found
    return ""


def add_environment(spec: JobSpec, environment: EnvironmentSpec) -> JobSpec:
    """Return `spec` with an environment, which must have the required packages. Tasks cannot import a node's own."""
    if not spec.requirement.packages:
        return msgspec.structs.replace(spec, environment=environment)
    from computemesh.placement.filters import unmet_packages

    versions = {package.name: package.version for package in environment.packages}
    if reasons := unmet_packages(spec.requirement.packages, versions):
        raise InvalidJobError(
            f"The job's environment {reasons[0]}. Install it, or use --no-env for the nodes' packages."
        )
    return msgspec.structs.replace(spec, environment=environment, requirement=replace(spec.requirement, packages=()))


def _load_environment(client: JobClient, name: str) -> EnvironmentSpec:
    from computemesh.models.libraries import NamedEnvironment

    try:
        response = client.driver.post(f"/v1/environments/{quote(name, safe='')}/use", idempotent=True)
    except RequestRejectedError as error:
        if error.status != 404:
            raise
        raise InvalidJobError(f"{error} To set a variable instead, use --env NAME=VALUE or --pass-env NAME.") from None
    return from_builtins(response, NamedEnvironment).spec


def _upload(
    client: JobClient,
    request: JobRequest,
    files: InputFiles,
    captured: CapturedEnvironment | None,
    missing: MissingFiles,
) -> None:
    if missing.wheels:
        from computemesh.environments.capture import upload_wheels

        if captured is None:
            raise InvalidJobError("The driver lacks packages of the named environment. Create the environment again.")
        upload_wheels(client.driver, captured, _report)
    inputs = {file.sha256: file for file in request.iterate_inputs()}
    with show_transfer("Uploading", sum(inputs[digest].size for digest in missing.files)) as progress:
        for digest in missing.files:
            if isinstance(source := files.sources[digest], Path):
                client.upload_input(inputs[digest], source, progress)
            else:
                upload_file(client.driver.identity, f"/v1/job-files/{digest}", BytesIO(source), len(source), progress)


@contextmanager
def show_transfer(label: str, size: int) -> Iterator[Callable[[int], None]]:
    """Show a progress bar for `size` bytes in a terminal. Yield a function that advances it."""
    if size < 10**6:
        yield lambda size: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, TransferSpeedColumn

    console = Console(stderr=True)
    columns = (label, BarColumn(), DownloadColumn(), TransferSpeedColumn())
    with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as progress:
        task = progress.add_task(label, total=size)
        yield lambda size: progress.advance(task, size)


def _report(message: str) -> None:
    print(escape_control_characters(message), file=sys.stderr)
