"""Builds model jobs, and summarizes their answers."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

import msgspec

from computemesh.exceptions import InvalidJobError
from computemesh.models.batch import ExecutorKind, JobRequest, JobSpec, TaskInfo, TaskSpec, TaskState
from computemesh.models.inference import REQUEST_KIND, Answer, ModelRequest, normalize_name, parse_request
from computemesh.models.requirements import Requirement
from computemesh.utils.formatting import format_count, format_names

MODEL_KINDS = (ExecutorKind.MODEL, REQUEST_KIND)
"""The values of `JobInfo.kind` whose tasks are requests to a model."""
MAX_PROMPT_WIDTH = 40


def build_request(prompt: str, options: Mapping[str, object]) -> ModelRequest:
    """Return a valid request, or raise `InvalidJobError`. Options that are None are omitted."""
    fields = {"prompt": prompt, **{key: value for key, value in options.items() if value is not None}}
    try:  # msgspec would encode NaN as null, which selects the model's default.
        return parse_request(json.dumps(fields, allow_nan=False, default=_convert_scalar), "An option")
    except InvalidJobError as error:
        raise InvalidJobError(f"{str(error).rpartition(' Use the form')[0] or error} Correct it.") from None
    except (TypeError, ValueError) as error:
        raise InvalidJobError(f"An option is invalid: {error}. Correct it.") from None


def _convert_scalar(value: object) -> object:
    if not hasattr(value, "item"):  # NumPy's scalars have this method.
        raise TypeError(f"JSON has no {type(value).__name__}")
    return value.item()


def add_defaults(payloads: Sequence[bytes], options: Mapping[str, object]) -> list[bytes]:
    """Add each option that is not None to the payloads that do not set it.

    Examples
    --------
    >>> add_defaults([b'{"prompt": "a"}', b'{"prompt": "b", "seed": 2}'], {"seed": 1, "system": None})
    [b'{"prompt":"a","seed":1}', b'{"prompt":"b","seed":2}']
    """
    defaults = msgspec.to_builtins(build_request("-", options))
    del defaults["prompt"]
    if not defaults:
        return list(payloads)
    completed = []
    for index, payload in enumerate(payloads):
        request = parse_request(payload, f"Payload {index}")
        fields = msgspec.json.decode(payload, type=dict[str, msgspec.Raw])
        own = {*fields, *(message.role for message in request.messages)}  # A system message counts as `system`.
        completed.append(msgspec.json.encode(fields | {key: item for key, item in defaults.items() if key not in own}))
    return completed


def build_job(
    model: str,
    payloads: Iterable[bytes],
    requirement: Requirement,
    timeout: float,
    retries: int,
    name: str,
    idempotency_key: str = "",
) -> JobRequest:
    """Return a job with one task per payload. `timeout` is in seconds."""
    if requirement.cpu or requirement.ram or requirement.packages:
        raise InvalidJobError("A model job cannot require cpu, ram or packages, because the engine is shared. Omit it.")
    model = normalize_name(model)
    spec = JobSpec(ExecutorKind.MODEL, model, requirement=requirement, timeout=timeout, retries=retries)
    return JobRequest(spec, [TaskSpec(msgspec.Raw(payload)) for payload in payloads], name, model, idempotency_key)


def read_answer(task: TaskInfo) -> Answer | None:
    """Return the answer of a task, or None unless it has succeeded."""
    if task.state is TaskState.SUCCEEDED:
        with suppress(msgspec.DecodeError):
            return msgspec.json.decode(task.result_json, type=Answer)
    return None


def explain_cutoff(answer: Answer, max_tokens: int | None) -> str:
    """Return the limit that has ended an answer. Empty if the answer is complete."""
    if answer.finish_reason != "length":
        return ""
    if max_tokens is not None and answer.completion_tokens >= max_tokens:
        return f"the limit of {format_count(max_tokens, 'token')}"
    return "the model's context length or its own token limit"


def is_cut_unexpectedly(answer: Answer, max_tokens: int | None) -> bool:
    """Return whether a limit other than `max_tokens` has ended an answer, or reasoning has used all tokens."""
    requested = max_tokens is not None and answer.completion_tokens >= max_tokens and bool(answer.text)
    return answer.finish_reason == "length" and not requested


def describe_tokens(tasks: Iterable[TaskInfo]) -> str:
    """Return the token totals of the succeeded tasks, and name those whose answers were cut off."""
    prompt_tokens, completion_tokens, cut = 0, 0, []
    for task in tasks:
        if (answer := read_answer(task)) is not None:
            prompt_tokens += answer.prompt_tokens
            completion_tokens += answer.completion_tokens
            cut += [str(task.index)] * (answer.finish_reason == "length")
    which = "answer of task" if len(cut) == 1 else "answers of tasks"
    totals = f"{prompt_tokens:,} in prompts, {completion_tokens:,} in answers."
    return f"{totals} A token limit has cut off the {which} {format_names(cut)}." if cut else totals


def to_answer_table(tasks: Iterable[TaskInfo]) -> tuple[list[str], list[list[object]]]:
    """Return column names and one row per task, with shortened prompts and without the numbers of embeddings."""
    rows: list[list[object]] = []
    for task in tasks:
        request, answer = msgspec.json.decode(task.payload_json, type=ModelRequest), read_answer(task)
        prompt = " ".join((" | ".join(request.texts) or request.conversation[-1].content).split())
        if len(prompt) > MAX_PROMPT_WIDTH:
            prompt = f"{prompt[: MAX_PROMPT_WIDTH - 3]}..."
        tokens, text = (answer.completion_tokens, _describe_answer(answer)) if answer else (None, "")
        rows.append([task.index, task.state.value, task.node, tokens, prompt, text])
    return ["task", "state", "node", "tokens", "prompt", "answer"], rows


def _describe_answer(answer: Answer) -> str:
    if answer.embeddings:
        return f"({format_count(len(answer.embeddings), 'vector')} of {len(answer.embeddings[0])} numbers)"
    return " ".join([*(answer.text or "").split(), *(f"(calls {call.name})" for call in answer.tool_calls)])
