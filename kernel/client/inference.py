"""Requests to language models, as batch jobs."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, overload

import msgspec
import numpy as np

from computemesh.exceptions import DriverError, IncompleteAnswersError, InvalidJobError
from computemesh.kernel.batch.handle import BatchJob
from computemesh.kernel.batch.results import escape_text
from computemesh.kernel.client.connection import get_open_mesh
from computemesh.kernel.client.options import validate_options
from computemesh.kernel.display.job_progress import show_job_progress
from computemesh.kernel.inference.jobs import build_job, build_request, is_cut_unexpectedly, read_answer
from computemesh.kernel.inference.texts import Texts, read_texts
from computemesh.models.batch import TaskInfo, validate_request
from computemesh.models.inference import MAX_INPUTS, ModelRequest
from computemesh.models.requirements import REQUIREMENT_FIELDS, parse_requirement
from computemesh.net.api_client import DriverClient
from computemesh.net.job_client import JobClient
from computemesh.security.credentials import find_identity

if TYPE_CHECKING:
    import pandas as pd
    from numpy.typing import NDArray


@overload
def generate(model: str, prompts: str, **options: Any) -> str: ...
@overload
def generate(model: str, prompts: list[str] | tuple[str, ...], **options: Any) -> list[str]: ...
@overload
def generate(model: str, prompts: Iterable[str], **options: Any) -> list[str] | pd.Series: ...
def generate(
    model: str,
    prompts: str | Iterable[str],
    *,
    system: str | None = None,
    max_tokens: int | None = None,
    temperature: float | None = None,
    top_p: float | None = None,
    seed: int | None = None,
    stop: str | Sequence[str] | None = None,
    format: Literal["json"] | Mapping[str, object] | None = None,  # noqa: A002 - the name in payloads and in Ollama
    name: str = "",
    retries: int = 2,
    timeout: float | str | None = None,
    progress: bool = True,
    **requirements: Any,
) -> str | list[str] | pd.Series:
    """Return a language model's answer to each prompt, in the order of the prompts.

    Each prompt is one task of a batch job. An interrupt cancels the job. Sampling options that are None have the
    model's defaults.

    Parameters
    ----------
    model : str
        A name from ``mesh models list``.
    prompts : str, iterable of str or pandas.Series
        None of them may be missing or empty.
    system : str, optional
        The system prompt.
    max_tokens : int, optional
        The maximum length of each answer.
    temperature, top_p : float, optional
        The sampling temperature from 0 to 2, and the probability mass from 0 to 1 from which tokens are sampled.
    seed : int, optional
        The seed for sampling.
    stop : str or list of str, optional
        An answer ends before the first of these texts.
    format : "json" or dict, optional
        Makes each answer a JSON text. A dict is a JSON Schema that it must match.
    name : str, optional
        A name for `job` and ``mesh jobs``.
    retries : int, default 2
        Attempts of a task after its first failed one.
    timeout : float or str, optional
        The time limit of each attempt, in seconds or as text such as ``"10 min"``.
    progress : bool, default True
        Whether to display a progress bar.
    **requirements
        Requirements that select nodes, such as ``pool="lab"``.

    Returns
    -------
    str, list of str or pandas.Series
        A string for a string, a Series with the same index and name for a Series, and otherwise a list.

    Raises
    ------
    InvalidJobError
        If a prompt or an option is invalid. Nothing is submitted in that case.
    RequestRejectedError
        If the model is unknown or not allowed, or no node can run it.
    IncompleteAnswersError
        If some prompts have failed. The error has the other answers.

    Warns
    -----
    UserWarning
        If a limit other than `max_tokens` has cut off an answer, or an answer ended before its first word.

    Examples
    --------
    >>> mesh.generate("llama3.2", ["2 + 2 =", "3 + 3 ="], system="Reply with a number.")  # doctest: +SKIP
    ['4', '6']
    """
    _check_arguments(generate, model, requirements)
    texts = read_texts(prompts, "prompts")
    sampling = {"max_tokens": max_tokens, "temperature": temperature, "top_p": top_p, "seed": seed}
    stops = [stop] if isinstance(stop, str) else stop
    template = build_request("-", {**sampling, "system": system, "stop": stops, "format": format})
    requests = [msgspec.structs.replace(template, prompt=text) for text in texts.items]
    job, tasks = _run(model, requests, name, retries, timeout, progress, requirements)
    answers = [read_answer(task) for task in tasks]
    results = texts.align_answers([None if answer is None else answer.text for answer in answers])
    if failed := [index for index, answer in enumerate(answers) if answer is None or answer.text is None]:
        raise _build_error(job, texts, failed, tasks[failed[0]], results)
    if cut := [index for index, item in enumerate(answers) if item and is_cut_unexpectedly(item, template.max_tokens)]:
        warnings.warn(
            f"A token limit has cut off the answers of {job} at {texts.locate(cut)}. Shorten the prompts, raise "
            f"max_tokens, or ask an administrator to run `mesh models set {model} --context TOKENS`.",
            stacklevel=2,
        )
    return results


def embed(
    model: str,
    texts: str | Iterable[str],
    *,
    name: str = "",
    retries: int = 2,
    timeout: float | str | None = None,
    progress: bool = True,
    **requirements: Any,
) -> NDArray[np.float32] | pd.DataFrame:
    """Return the embedding of each text, in the order of the texts.

    Each group of 16 texts is one task of a batch job. An interrupt cancels the job. A text beyond the model's context
    length is not truncated, but fails its task.

    Parameters
    ----------
    model : str
        The name of an embedding model from ``mesh models list``.
    texts : str, iterable of str or pandas.Series
        None of them may be missing or empty.
    name, retries, timeout, progress, **requirements
        See `generate`.

    Returns
    -------
    numpy.ndarray or pandas.DataFrame
        One row of float32 per text. A string gives one vector, and a Series gives a DataFrame with the same index.

    Raises
    ------
    InvalidJobError
        If a text or an option is invalid. Nothing is submitted in that case.
    RequestRejectedError
        If the model is unknown or not allowed, or no node can run it.
    IncompleteAnswersError
        If some texts have failed. The error has the other vectors.

    Examples
    --------
    >>> mesh.embed("all-minilm", ["a cat", "a kitten"]).shape  # doctest: +SKIP
    (2, 384)
    """
    _check_arguments(embed, model, requirements)
    inputs = read_texts(texts, "texts")
    starts = range(0, len(inputs.items), MAX_INPUTS)
    requests = [ModelRequest(input=tuple(inputs.items[start : start + MAX_INPUTS])) for start in starts]
    job, tasks = _run(model, requests, name, retries, timeout, progress, requirements)
    vectors: list[NDArray[np.float32] | None] = []
    for request, task in zip(requests, tasks, strict=True):
        if (answer := read_answer(task)) is not None and len(answer.embeddings) == len(request.texts):
            vectors.extend(np.array(answer.embeddings, np.float32))
        else:
            vectors += [None] * len(request.texts)
    results = inputs.align_vectors(vectors)
    if failed := [index for index, vector in enumerate(vectors) if vector is None]:
        raise _build_error(job, inputs, failed, tasks[failed[0] // MAX_INPUTS], results)
    return results


def _check_arguments(function: Callable[..., object], model: object, requirements: Iterable[str]) -> None:
    if not isinstance(model, str):
        raise InvalidJobError(f"model cannot be a {type(model).__name__}. Pass the model's name as the first argument.")
    if unknown := sorted(set(requirements).difference(REQUIREMENT_FIELDS)):
        parameters = inspect.signature(function).parameters.values()
        options = ", ".join(item.name for item in parameters if item.kind is item.KEYWORD_ONLY)
        raise InvalidJobError(f"Unknown option {unknown[0]!r}. Use {options}, or a requirement such as pool.")


def _run(
    model: str,
    requests: Sequence[ModelRequest],
    name: str,
    retries: int,
    timeout: float | str | None,
    progress: bool,
    requirements: Mapping[str, Any],
) -> tuple[str, list[TaskInfo]]:
    """Run one task per request. Return the job's ID and its finished tasks."""
    seconds = validate_options({"timeout": timeout}).get("timeout", 0.0)
    payloads = map(msgspec.json.encode, requests)
    request = build_job(model, payloads, parse_requirement(requirements), seconds, retries, name)
    if not requests:
        return "", []
    validate_request(request)
    connection = get_open_mesh()
    client = JobClient(DriverClient((connection and connection.identity) or find_identity()))
    with ThreadPoolExecutor(1) as pool:  # An interrupt must not lose the ID of a job that the driver has stored.
        submission = pool.submit(client.submit, request)
        try:
            job = BatchJob(client, submission.result())
        except KeyboardInterrupt:
            if submission.exception() is None:
                _cancel(BatchJob(client, submission.result()))
            raise
    try:
        while True:
            if progress:
                show_job_progress(job, partial(_cancel, job))
            else:
                job.wait()
            tasks = job.tasks()
            if job.info.state.finished:  # Otherwise, another client has retried the job.
                return job.id, tasks
    except KeyboardInterrupt:
        if not progress:
            _cancel(job)
        raise
    except DriverError as error:
        error.add_note(f"The job was submitted. Get its answers with mesh.job({job.id!r}).to_dataframe().")
        raise


def _cancel(job: BatchJob) -> str:
    try:
        job.cancel()
    except DriverError as error:
        return f"Cannot cancel the job. {error} Call mesh.job({job.id!r}).cancel()."
    return f"Cancelled the job. mesh.job({job.id!r}).to_dataframe() has the finished answers."


def _build_error(job: str, texts: Texts, failed: list[int], task: TaskInfo, results: object) -> IncompleteAnswersError:
    cause = escape_text(task.error) or f"Its task has no valid answer ({task.state})."
    error = IncompleteAnswersError(
        f"{len(failed)} of {len(texts.items)} items have no answer, at {texts.locate(failed)}. "
        f"The first error: {cause}\n"
        f"The finished answers are in this error's attribute `results`, and in mesh.job({job!r}).to_dataframe(). "
        f"mesh.job({job!r}).retry() runs only the missing ones again."
    )
    error.job, error.failed, error.results = job, failed, results
    return error
