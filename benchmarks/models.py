"""Language models on a real mesh, beside direct calls to Ollama: first token, batch throughput and a lost node.

Two Ollama servers run outside the mesh with one thread each. Two nodes use these same servers, and two more nodes run
their own Ollama in a sandbox. All agents keep running during the direct calls. Every request opens a new connection.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import os
import queue
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec

from benchmarks._mesh import time_call
from benchmarks.result import Direction, Result, median, min_max
from computemesh.models.batch import ExecutorKind, JobFile, JobRequest, JobSpec, TaskSpec, TaskState
from computemesh.models.catalog import AllowRequest, ImportRequest, ModelSource
from computemesh.models.credits import TransferKind
from computemesh.models.inference import DEFAULT_CONTEXT, ModelRequest
from computemesh.net.api_client import DriverClient
from computemesh.net.job_client import JobClient
from computemesh.net.model_client import ModelClient
from computemesh.testing import MeshHarness, wait_for
from computemesh.testing.engines import Engines, install_engines, serve_ollama
from computemesh.testing.environments import base_python

EXTERNAL, MANAGED = "external", "managed"
"""The names of the model on the owners' servers and in the agents' sandboxes."""
ENGINES = {EXTERNAL: "the same servers", MANAGED: "sandboxed servers"}
HOMES = ("ollama0", "ollama1")
TOKENS = 32
_numbers = itertools.count(1000)


@dataclass
class Mesh:
    """A mesh with credits, an ordinary user's clients, and the URLs of the owners' servers."""

    harness: MeshHarness
    jobs: JobClient
    models: ModelClient
    servers: list[str]

    def submit(self, model: str, requests: Sequence[ModelRequest]) -> str:
        tasks = [TaskSpec(msgspec.Raw(msgspec.json.encode(request))) for request in requests]
        return self.jobs.submit(JobRequest(JobSpec(ExecutorKind.MODEL, model), tasks)).id

    def wait(self, job: str) -> None:
        while not (info := self.jobs.get(job, wait=30)).state.finished:
            pass
        if info.state is not TaskState.SUCCEEDED:
            raise AssertionError(f"The job did not succeed: {info}")

    def run_batch(self, model: str, requests: Sequence[ModelRequest]) -> None:
        self.wait(self.submit(model, requests))


def make_requests(count: int, tokens: int = TOKENS) -> list[ModelRequest]:
    """Return prompts of equal length that the engines have not cached. Their answers reach the limit."""
    prompts = (f"{number}. Write a long story about a dragon." for number in itertools.islice(_numbers, count))
    return [ModelRequest(prompt=prompt, temperature=0, max_tokens=tokens) for prompt in prompts]


def call_directly(url: str, request: ModelRequest, on_text: Callable[[str], object] = lambda text: None) -> None:
    body = {
        "model": EXTERNAL,
        "messages": [{"role": "user", "content": request.prompt}],
        "options": {"temperature": 0, "num_predict": request.max_tokens, "num_ctx": DEFAULT_CONTEXT},
        "truncate": False,
        "shift": False,
    }
    with urllib.request.urlopen(f"{url}/api/chat", json.dumps(body).encode()) as response:
        for line in response:
            if text := json.loads(line)["message"]["content"]:
                on_text(text)


def run_directly(servers: Sequence[str], requests: Sequence[ModelRequest]) -> None:
    """Keep each server busy with one request."""
    pending = queue.SimpleQueue[ModelRequest]()
    for request in requests:
        pending.put(request)

    def drain(url: str) -> None:
        with contextlib.suppress(queue.Empty):
            while True:
                call_directly(url, pending.get_nowait())

    with ThreadPoolExecutor(len(servers)) as pool:
        list(pool.map(drain, servers))


def add_models(harness: MeshHarness, engines: Engines, servers: Sequence[str]) -> None:
    (modelfile := harness.directory / "Modelfile").write_text(f"FROM {engines.gguf}\nPARAMETER num_thread 1\n")
    command: list[str | Path] = [engines.ollama, "create", EXTERNAL, "-f", modelfile]
    subprocess.run(command, env={**os.environ, "OLLAMA_HOST": servers[0]}, check=True, capture_output=True)
    # Creating the model again would give it another digest.
    first, second = (harness.directory / name / ".ollama" / "models" for name in HOMES)
    shutil.copytree(first, second, dirs_exist_ok=True)
    for index, url in enumerate(servers):
        harness.start_node(f"{EXTERNAL}{index}", DASK_COMPUTEMESH__AGENT__MODELS__SERVER=url)
        harness.start_node(f"{MANAGED}{index}", DASK_COMPUTEMESH__AGENT__MODELS__PROGRAMS=str(engines.bin_directory))
        harness.wait_for_nodes(f"{EXTERNAL}{index}", f"{MANAGED}{index}")
    admin, digest = ModelClient(harness.api), hashlib.sha256(engines.gguf.read_bytes()).hexdigest()
    source = ModelSource((JobFile("model.gguf", digest, engines.gguf.stat().st_size),))
    admin.import_model(ImportRequest(name=MANAGED, source=source), {digest: engines.gguf})
    admin.allow(AllowRequest(name=EXTERNAL))
    wait_for(lambda: sum(not node.message for model in admin.list_models() for node in model.nodes) == 4, "the models")


@contextlib.contextmanager
def start_mesh() -> Iterator[Mesh]:
    engines = install_engines()
    with MeshHarness(environment={"PYTHONPATH": "", "PYTHONSAFEPATH": "1"}) as harness, contextlib.ExitStack() as stack:
        harness.interpreter = str(base_python())
        harness.start_driver()
        servers = []
        for name in HOMES:
            (harness.directory / name).mkdir()
            servers.append(stack.enter_context(serve_ollama(engines, harness.directory / name)))
        add_models(harness, engines, servers)
        driver, admin = DriverClient(harness.login("ada"), timeout=60), JobClient(harness.api)
        admin.configure_credits(True)
        admin.grant_credits("ada", 10**6)
        mesh = Mesh(harness, JobClient(driver), ModelClient(driver), servers)
        for model in ENGINES:  # loads the model on both nodes
            mesh.run_batch(model, make_requests(8))
        yield mesh


def time_first_token(send: Callable[[ModelRequest, Callable[[str], object]], object]) -> float:
    times, request = list[float](), make_requests(1, tokens=4)[0]
    time.sleep(0.1)  # lets the previous request's cleanup finish
    start = time.perf_counter()
    send(request, lambda _: times.append(time.perf_counter()))
    return 1000 * (times[0] - start)


def measure_first_token(mesh: Mesh, model: str, rounds: int) -> Result:
    senders = (partial(mesh.models.generate, model), partial(call_directly, mesh.servers[0]))
    times = [[time_first_token(send) for send in senders] for _ in range(rounds)]
    through, direct = (median(column) for column in zip(*times, strict=True))
    return Result(
        name=f"time added to the first token, {ENGINES[model]}",
        value=through - direct,
        unit="ms",
        spread=min_max([first - second for first, second in times]),
        goal=50.0,
        direction=Direction.AT_MOST,
        compared_with="direct calls to Ollama, alternating",
        detail={"mesh": f"{through:.0f} ms", "direct": f"{direct:.0f} ms"},
    )


def measure_throughput(mesh: Mesh, prompts: int, rounds: int) -> list[Result]:
    runners = [partial(run_directly, mesh.servers), *(partial(mesh.run_batch, model) for model in ENGINES)]
    times = [[time_call(partial(run, make_requests(prompts))) for run in runners] for _ in range(rounds)]
    rates = [prompts * TOKENS / median(column) for column in zip(*times, strict=True)]
    return [
        Result(
            name=f"throughput of {prompts} prompts, {label}",
            value=rates[column] / rates[0],
            unit="times as high",
            spread=min_max([row[0] / row[column] for row in times]),
            goal=0.9,
            direction=Direction.AT_LEAST,
            compared_with="direct calls to two Ollama servers, same run",
            detail={"mesh": f"{rates[column]:.0f} tokens/s", "direct": f"{rates[0]:.0f} tokens/s"},
        )
        for column, label in enumerate(ENGINES.values(), 1)
    ]


def measure_node_loss(mesh: Mesh, prompts: int) -> Result:
    job = mesh.submit(MANAGED, make_requests(prompts, tokens=8))
    wait_for(lambda: mesh.jobs.get(job).counts.succeeded >= prompts // 2, "half of the answers", 600)
    mesh.harness.kill(f"{MANAGED}0")
    mesh.wait(job)
    answers = sum(bool(json.loads(task.result_json)["text"]) for task in mesh.jobs.iterate_tasks(job))
    transfers = mesh.jobs.list_transfers(count=10_000)
    charged = sorted(item.task or 0 for item in transfers if item.job == job and item.kind is TransferKind.PAYOUT)
    errors = prompts - answers + abs(len(charged) - prompts) + len(set(range(prompts)).difference(charged))
    return Result(
        name=f"{prompts} prompts with a node killed halfway",
        value=errors,
        unit="missing or repeated answers and charges",
        spread=(errors, errors),
        goal=0,
        direction=Direction.AT_MOST,
        compared_with="one answer and one charge for each prompt",
        detail={"answers": answers, "charges": len(charged), "requeued": len(list(mesh.jobs.iterate_logs(job)))},
    )


def run(quick: bool) -> list[Result]:
    with start_mesh() as mesh:
        results = [measure_first_token(mesh, model, 2 if quick else 40) for model in ENGINES]
        results += measure_throughput(mesh, *((4, 1) if quick else (80, 3)))
        return [*results, measure_node_loss(mesh, 20 if quick else 200)]
