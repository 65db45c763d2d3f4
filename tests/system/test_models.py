"""Requests to real language models: answers, credits, allowlists, failures and isolation."""

from __future__ import annotations

import json
import math
import os
import signal
import subprocess
import threading
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import msgspec
import pytest

from computemesh.exceptions import DriverError, InvalidJobError, RequestRejectedError
from computemesh.models.catalog import AllowRequest, ChangeRequest, ModelState, PullRequest, Target
from computemesh.models.inference import Answer, ChatMessage, ModelRequest
from computemesh.storage.content import hash_content
from computemesh.testing import MeshHarness, run_cli, wait_for
from computemesh.testing.engines import Engines
from computemesh.testing.ports import reserved_port
from tests.system.jobs import set_policy
from tests.system.models import (
    CHAT,
    EMBEDDING,
    FRANCE,
    PRICE,
    STORY,
    ModelUser,
    add_user,
    find_engines,
    get_admin,
    hash_file,
    start_model_mesh,
)

pytestmark = pytest.mark.models
NODES = ("desk", "lab")


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory, engines: Engines) -> Iterator[MeshHarness]:
    with start_model_mesh(tmp_path_factory.mktemp("mesh"), engines, *NODES) as cluster:
        yield cluster


@pytest.fixture
def admin(mesh: MeshHarness) -> ModelUser:
    return get_admin(mesh)


@pytest.fixture
def ada(mesh: MeshHarness, admin: ModelUser, request: pytest.FixtureRequest) -> ModelUser:
    """A new user, on a mesh whose nodes are ready."""
    admin.wait_for_model(CHAT, *NODES)
    return add_user(mesh, f"ada-{hash_content(request.node.name.encode())[:6]}")


def find_node(mesh: MeshHarness, user: ModelUser) -> str:
    """Return the node that runs the user's only task."""
    return wait_for(lambda: user.get_task(user.list_jobs()[0].id, 0).node, "a node to run the task")


def interrupt_story(user: ModelUser, action: Callable[[], object], request: ModelRequest = STORY) -> tuple[str, Answer]:
    """Call `action` after the fifth part of an answer. Return the streamed text and the answer."""
    parts: list[str] = []

    def on_text(text: str) -> None:
        parts.append(text)
        if len(parts) == 5:
            action()

    answer = user.models.generate(CHAT, request, on_text)
    return "".join(parts), answer


def test_stream_is_charged_once(ada: ModelUser) -> None:
    parts: list[str] = []
    answer = ada.models.generate("Smol:latest", FRANCE, parts.append)
    assert len(parts) > 3
    assert "".join(parts) == answer.text
    assert "Paris" in answer.text
    assert ada.settle() == PRICE
    (usage,) = ada.models.list_usage()
    assert (usage.model, usage.user, usage.succeeded, usage.failed) == (CHAT, ada.name, 1, 0)
    assert (usage.prompt_tokens, usage.completion_tokens) == (answer.prompt_tokens, answer.completion_tokens)
    assert answer.prompt_tokens > 10
    wait_for(lambda: not ada.list_jobs(), "the request to be deleted")


def test_batch_keeps_order(ada: ModelUser) -> None:
    capitals = {"France": "Paris", "Italy": "Rome", "Japan": "Tokyo", "Spain": "Madrid"}
    payloads = [{"prompt": f"What is the capital of {name}?", "temperature": 0, "max_tokens": 12} for name in capitals]
    results = ada.results(ada.prompts(payloads))
    assert [city in result["text"] for city, result in zip(capitals.values(), results, strict=True)] == [True] * 4
    assert ada.settle() == 4 * PRICE


def test_conversation_and_schema(ada: ModelUser) -> None:
    schema = {"type": "object", "properties": {"city": {"enum": ["Paris", "Rome"]}}, "required": ["city"]}
    messages = (ChatMessage("user", "Hi"), ChatMessage("assistant", "Hello."), ChatMessage("user", "Name a city."))
    answer = ada.ask(ModelRequest(messages=messages, format=schema, temperature=0, max_tokens=30))
    assert json.loads(answer.text or "")["city"] in ("Paris", "Rome")
    assert ada.ask(msgspec.structs.replace(STORY, max_tokens=3)).finish_reason == "length"


def test_embeddings(ada: ModelUser, admin: ModelUser, engines: Engines) -> None:
    admin.add_model(EMBEDDING, engines.embedding_gguf, target=Target(node="lab"))
    admin.wait_for_model(EMBEDDING, "lab")
    assert list(admin.locate(EMBEDDING)) == ["lab"]
    cat, kitten, tax = ada.ask(ModelRequest(input=("a cat", "a kitten", "income tax")), EMBEDDING).embeddings
    assert len(cat) == 384
    assert math.dist(cat, kitten) < math.dist(cat, tax)
    with pytest.raises(DriverError, match="exceeds the context length"):
        ada.ask(ModelRequest(input="word " * 2000), EMBEDDING)
    with pytest.raises(DriverError, match="minilm cannot run the request"):
        ada.ask(FRANCE, EMBEDDING)
    assert ada.settle() == PRICE


def test_prefers_loaded_node(mesh: MeshHarness, ada: ModelUser, admin: ModelUser) -> None:
    for warm, cold in (NODES, NODES[::-1]):
        run_cli("pause", "--home", str(mesh.get_home(cold)))
        wait_for(lambda cold=cold: not find_engines(mesh, cold) and not mesh.is_schedulable(cold), "the unload")  # type: ignore[misc]
        ada.ask()
        run_cli("resume", "--home", str(mesh.get_home(cold)))
        admin.wait_for_model(CHAT, cold)
        assert {node: item.loaded for node, item in ada.locate(CHAT).items()} == {warm: True, cold: False}
        jobs = (ada.prompts([{"prompt": "Hi", "max_tokens": 1}]) for _ in range(3))
        assert [ada.tasks(job)[0].node for job in jobs] == [warm] * 3


def test_request_overtakes_own_batch(ada: ModelUser) -> None:
    job = ada.prompts([{"prompt": "Write a story.", "max_tokens": 20}] * 200)
    ada.wait_for_counts(job, running=2)
    assert "Paris" in (ada.ask().text or "")
    assert ada.cancel(job).pending > 100


def test_bad_requests_are_free(ada: ModelUser) -> None:
    with pytest.raises(RequestRejectedError, match="no model gpt-9") as unknown:
        ada.ask(model="gpt-9")
    assert unknown.value.status == 404
    with pytest.raises(RequestRejectedError, match="exceeds the context length of smol") as too_long:
        ada.ask(ModelRequest(prompt="secret " * 5000))
    assert too_long.value.status == 400
    with pytest.raises(InvalidJobError, match=r"Payload 1 is invalid.*promt"):
        ada.prompts([{"prompt": "a"}, {"promt": "b"}])
    good, bad = ada.tasks(ada.prompts([{"prompt": "Hi", "max_tokens": 1}, {"prompt": "secret " * 5000}]))
    assert (good.state, bad.state, bad.attempts) == ("succeeded", "failed", 1)
    assert ada.settle() == PRICE


def test_disconnect_refunds(mesh: MeshHarness, ada: ModelUser) -> None:
    def disconnect() -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupt_story(ada, disconnect, msgspec.structs.replace(STORY, max_tokens=3000))
    assert ada.settle() == 0
    wait_for(lambda: not ada.list_jobs(), "the request to be deleted")


def test_owner_return_continues_stream(mesh: MeshHarness, ada: ModelUser) -> None:
    nodes = []

    def pause() -> None:
        nodes.append(find_node(mesh, ada))
        run_cli("pause", "--home", str(mesh.get_home(nodes[0])))
        wait_for(lambda: not find_engines(mesh, nodes[0]), "the model to be unloaded")
        assert find_node(mesh, ada) != nodes[0]

    try:
        text, answer = interrupt_story(ada, pause)
    finally:
        run_cli("resume", "--home", str(mesh.get_home(nodes[0])))
    assert text == answer.text
    assert ada.settle() == PRICE


def test_lost_node_continues_stream(mesh: MeshHarness, ada: ModelUser) -> None:
    nodes = []

    def kill() -> None:
        nodes.append(find_node(mesh, ada))
        mesh.kill(nodes[0])

    try:
        text, answer = interrupt_story(ada, kill, msgspec.structs.replace(STORY, temperature=0.8))
    finally:
        mesh.start_nodes(*nodes)
    assert text == answer.text
    assert ada.settle() == PRICE


def test_crashed_engine_is_retried(mesh: MeshHarness, ada: ModelUser) -> None:
    text, answer = interrupt_story(ada, lambda: find_engines(mesh, find_node(mesh, ada))[-1].kill())
    assert text == answer.text
    assert ada.settle() == PRICE


def test_crashing_engine_fails_task(mesh: MeshHarness, ada: ModelUser) -> None:
    job = ada.prompts([{"prompt": STORY.prompt, "max_tokens": 3000, "temperature": 0}], retries=0)
    node = find_node(mesh, ada)
    wait_for(lambda: len(find_engines(mesh, node)) > 1, "the model to load")
    find_engines(mesh, node)[0].kill()
    (task,) = ada.tasks(job)
    assert task.state == "failed"
    assert "The engine failed while it ran smol" in task.error
    assert ada.settle() == 0


def test_allowlists(mesh: MeshHarness, ada: ModelUser, admin: ModelUser) -> None:
    with pytest.raises(RequestRejectedError, match="requires the admin role"):
        ada.models.allow(AllowRequest(name=CHAT))
    try:
        admin.models.allow(AllowRequest(name=CHAT, target=Target(node="desk"), allow=False))
        assert {task.node for task in ada.tasks(ada.prompts([{"prompt": "Hi", "max_tokens": 1}] * 4))} == {"lab"}
        set_policy(mesh, "lab", 'models = ["other"]')
        wait_for(lambda: "owner's policy" in ada.locate(CHAT)["lab"].message, "the policy")
        with pytest.raises(RequestRejectedError, match="not on the model's allowlist, lab does not allow the model"):
            ada.ask()
        admin.models.allow(AllowRequest(name=CHAT))
        job = ada.prompts([{"prompt": STORY.prompt, "max_tokens": 3000, "temperature": 0}] * 5)
        ada.wait_for_counts(job, running=1)
        admin.models.allow(AllowRequest(name=CHAT, allow=False))
        assert "removed or forbidden the model" in ada.wait(job).error
        with pytest.raises(RequestRejectedError, match="not allowed"):
            ada.prompts([{"prompt": "Hi"}])
        assert ada.settle() == 4 * PRICE
    finally:
        set_policy(mesh, "lab", "")
        admin.models.allow(AllowRequest(name=CHAT))


def test_prompts_stay_private(mesh: MeshHarness, ada: ModelUser, admin: ModelUser) -> None:
    secret = "xylophone"
    ada.ask(ModelRequest(prompt=secret, max_tokens=2))
    job = ada.prompts([{"prompt": secret, "max_tokens": 2}, {"prompt": f"{secret} " * 5000}])
    ada.wait(job)
    with pytest.raises(RequestRejectedError, match="belongs to"):
        admin.get_task(job, 0)
    visible = [admin.list_jobs(all_users=True), admin.driver.get("/v1/audit"), admin.driver.nodes(), ada.log(job)]
    logs = [path.read_text(errors="replace") for path in mesh.directory.rglob("*.log")]
    assert len(logs) >= 3
    assert secret not in repr([visible, logs])


def test_tasks_cannot_reach_engine(mesh: MeshHarness, ada: ModelUser) -> None:
    ada.ask()
    engines = [process for node in NODES for process in find_engines(mesh, node)]
    assert engines
    assert Path("/proc/self/ns/net").readlink() not in {Path(f"/proc/{item.pid}/ns/net").readlink() for item in engines}
    stores = " ".join(str(mesh.get_home(node) / "models" / "ollama") for node in NODES)
    assert ada.results(ada.shell(f"ls {stores} 2>/dev/null | wc -l")) == [0]


def test_pull_and_remove(mesh: MeshHarness, ada: ModelUser, admin: ModelUser, engines: Engines, tmp_path: Path) -> None:
    repository = tmp_path / "v2" / "team" / "poet"
    for name in ("blobs", "manifests"):
        (repository / name).mkdir(parents=True)

    def add_layer(kind: str, content: bytes | Path) -> dict[str, object]:
        digest = hash_file(content) if isinstance(content, Path) else hash_content(content)
        path = repository / "blobs" / f"sha256:{digest}"
        path.symlink_to(content) if isinstance(content, Path) else path.write_bytes(content)
        return {"mediaType": f"application/vnd.ollama.image.{kind}", "digest": path.name, "size": path.stat().st_size}

    layers = [add_layer("model", engines.gguf), add_layer("params", b'{"num_predict": 2}')]
    manifest = json.dumps({"schemaVersion": 2, "config": add_layer("config", b"{}"), "layers": layers}).encode()
    (repository / "manifests" / "v1").write_bytes(manifest)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever).start()
        name = f"127.0.0.1:{server.server_port}/team/poet:v1"
        try:
            with pytest.raises(RequestRejectedError, match="no public model"):
                admin.models.pull(PullRequest(name=f"{name}0", insecure=True))
            admin.models.pull(PullRequest(name=name, insecure=True, target=Target(node="desk")))
            admin.wait_for_model(name, "desk")
        finally:
            server.shutdown()
    assert admin.locate(name)["desk"].digest == hash_content(manifest)
    assert ada.ask(ModelRequest(prompt=STORY.prompt), name).completion_tokens == 2
    manifests = mesh.get_home("desk") / "models" / "ollama" / "manifests"
    assert list(manifests.rglob(hash_content(manifest)))
    admin.models.remove(ChangeRequest(name=name))
    wait_for(lambda: not list(manifests.rglob(hash_content(manifest))), "the node to delete the model")
    assert "Paris" in (ada.ask().text or "")


def test_import_safetensors(ada: ModelUser, admin: ModelUser, engines: Engines) -> None:
    with pytest.raises(RequestRejectedError, match="--replace"):
        admin.add_model(CHAT, engines.safetensors)
    admin.add_model("original", engines.safetensors, target=Target(node="desk"))
    admin.wait_for_model("original", "desk")
    assert "Paris" in (ada.ask(model="original").text or "")
    admin.models.remove(ChangeRequest(name="original"))


def test_damaged_model_fails_to_install(admin: ModelUser, tmp_path: Path) -> None:
    (path := tmp_path / "broken.gguf").write_bytes(b"GGUF" + bytes(range(256)))
    admin.add_model("broken", path, target=Target(node="desk"))
    wait_for(lambda: admin.locate("broken")["desk"].state is ModelState.FAILED, "the failure")
    assert "could not install the model" in admin.locate("broken")["desk"].message
    admin.models.remove(ChangeRequest(name="broken"))


def test_model_too_large_for_node(mesh: MeshHarness, ada: ModelUser, admin: ModelUser, engines: Engines) -> None:
    mesh.start_node("tiny", "--memory", "300MB")
    mesh.wait_for_nodes("tiny")
    try:
        admin.add_model("long", engines.gguf, target=Target(node="tiny"), context=8192)
        wait_for(lambda: admin.locate("long")["tiny"].state is ModelState.READY, "the installation")
        with pytest.raises(RequestRejectedError, match=r"tiny shares 300 MB of the 4\d\d MB"):
            ada.prompts([{"prompt": "Hi"}], "long")
    finally:
        admin.models.remove(ChangeRequest(name="long"))
        mesh.stop("tiny")


def test_owners_server(mesh: MeshHarness, ada: ModelUser, admin: ModelUser, engines: Engines, tmp_path: Path) -> None:
    def list_loaded() -> list[str]:
        with urllib.request.urlopen(f"http://{host}/api/ps") as response:
            return [model["name"] for model in json.load(response)["models"]]

    with reserved_port() as port:
        host = f"127.0.0.1:{port}"
        environment = {**os.environ, "HOME": str(tmp_path), "OLLAMA_HOST": host, "OLLAMA_NO_CLOUD": "1"}
        run = partial(subprocess.run, env=environment, capture_output=True, cwd=tmp_path, check=False)
        with subprocess.Popen([engines.ollama, "serve"], env=environment, stderr=subprocess.DEVNULL) as server:
            try:
                (tmp_path / "Modelfile").write_text(f"FROM {engines.gguf}\nPARAMETER num_thread 1\n")
                wait_for(lambda: run([engines.ollama, "list"]).returncode == 0, "Ollama to start")
                run([engines.ollama, "create", "mine"], check=True)
                mesh.start_node("mac", DASK_COMPUTEMESH__AGENT__MODELS__SERVER=f"http://{host}")
                mesh.wait_for_nodes("mac")
                wait_for(lambda: ada.locate("mine"), "the node's report")
                with pytest.raises(RequestRejectedError, match="not allowed"):
                    ada.ask(model="mine")
                admin.models.allow(AllowRequest(name="mine"))
                assert "Paris" in (ada.ask(model="mine").text or "")
                assert ada.locate(CHAT)["mac"].state is ModelState.UNAVAILABLE
                assert list_loaded() == ["mine:latest"]
                run_cli("pause", "--home", str(mesh.get_home("mac")))
                wait_for(lambda: not list_loaded(), "the model to be unloaded")
                assert not find_engines(mesh, "mac")
            finally:
                mesh.stop("mac")
                server.terminate()


def test_driver_crash_refunds_request(mesh: MeshHarness, ada: ModelUser) -> None:
    job = ada.prompts([{"prompt": "Hi", "max_tokens": 20, "temperature": 0}] * 20)
    with pytest.raises(DriverError):
        interrupt_story(ada, lambda: mesh.stop("driver", signal.SIGKILL))
    mesh.start_driver()
    assert len(ada.results(job)) == 20
    assert ada.settle() == 20 * PRICE
    assert [item.id for item in ada.list_jobs()] == [job]
