"""One real model on several nodes that each share less memory than it needs."""

from __future__ import annotations

import asyncio
import json
import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import msgspec
import psutil
import pytest

from computemesh.exceptions import DriverError, RequestRejectedError
from computemesh.models.batch import ExecutorKind
from computemesh.models.inference import ModelRequest
from computemesh.models.plans import Plan, PlanRequest, PlanState
from computemesh.models.requirements import Requirement
from computemesh.node_agent.inference import llama
from computemesh.node_agent.inference.http import EngineClient, EngineError
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity, load_identity
from computemesh.testing import MeshHarness, run_cli, wait_for
from computemesh.testing.engines import Engines
from computemesh.testing.ports import reserved_port
from tests.system.kernels import start_mesh
from tests.system.models import CHAT, FRANCE, PAYOUT, PRICE, ModelUser, add_user, find_engines, get_admin

pytestmark = pytest.mark.models
NODES = ("desk", "lab", "rack")
MEMORY = 270 * 10**6
LAYER = r"load_tensors: layer +\d+ assigned to device (\w+)"
STORY = ModelRequest(prompt="Write a long story about a dragon.", temperature=0, max_tokens=60)
LONG = ModelRequest(prompt="Summarize: " + "The quick brown fox jumps. " * 30, temperature=0, max_tokens=12)


def start_node(mesh: MeshHarness, name: str) -> None:
    mesh.start_node(name, "--memory", str(MEMORY))


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory, engines: Engines) -> Iterator[MeshHarness]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DASK_COMPUTEMESH__MODELS__MAX_ROUND_TRIP", "1s")  # The machine can be busy.
        with start_mesh(tmp_path_factory.mktemp("mesh"), bare=True) as cluster:
            cluster.environment["DASK_COMPUTEMESH__AGENT__MODELS__PROGRAMS"] = str(engines.bin_directory)
            admin = get_admin(cluster)
            admin.configure_credits(True, PRICE, PAYOUT)
            for name in NODES:
                start_node(cluster, name)
            cluster.wait_for_nodes(*NODES)
            admin.add_model(CHAT, engines.gguf)
            yield cluster


@pytest.fixture(scope="module")
def expected(engines: Engines) -> dict[str, str | None]:
    """The greedy answers of a single llama-server process with its default settings, by prompt."""
    with reserved_port() as port:
        command = [engines.bin_directory / "llama-server", "-m", engines.gguf, "--port", port, "-t", 1, "-c", 4096]
        client = EngineClient(partial(socket.create_connection, ("127.0.0.1", port)))

        def is_ready() -> object:
            with suppress(EngineError):
                return asyncio.run(client.call("GET", "/health", None, object))
            return None

        with subprocess.Popen(list(map(str, command)), stderr=subprocess.DEVNULL) as server:
            try:
                wait_for(is_ready, "llama-server")
                return {
                    item.prompt: asyncio.run(llama.chat(client, item, "", id)).text for item in (FRANCE, STORY, LONG)
                }
            finally:
                server.kill()


@pytest.fixture
def ada(mesh: MeshHarness, request: pytest.FixtureRequest) -> Iterator[ModelUser]:
    """A new user, on a mesh whose nodes have installed the model and do not serve it."""
    admin = get_admin(mesh)
    mesh.wait_for_nodes(*NODES)
    wait_for(lambda: [item.state for item in admin.locate(CHAT).values()] == ["ready"] * 3, "the installation", 120)
    yield add_user(mesh, request.node.name.replace("_", "-")[5:35].strip("-"))
    with suppress(RequestRejectedError):
        admin.models.stop(CHAT)


def wait_until_serving(user: ModelUser, previous: str = "") -> Plan:
    def find() -> Plan | None:
        plan = user.models.list_plans()[0]
        assert plan.state.active, plan
        return plan if plan.state is PlanState.SERVING and plan.id != previous else None

    plan = wait_for(find, "the group to serve", 120)
    assert plan is not None
    return plan


def serve(user: ModelUser, nodes: int = 1) -> Plan:
    user.models.serve(PlanRequest(CHAT, min_nodes=nodes))
    return wait_until_serving(user)


def list_llama(mesh: MeshHarness, node: str) -> list[psutil.Process]:
    return [*find_engines(mesh, node, "llama-server"), *find_engines(mesh, node, "rpc-server")]


def test_plan_is_free(ada: ModelUser) -> None:
    plan = ada.models.plan(PlanRequest(CHAT))
    assert (plan.state, len(plan.members)) == (PlanState.PLANNED, 2), plan
    assert sum(member.layers for member in plan.members) == 30
    assert plan.members[1].round_trip > 0
    assert ada.models.list_plans()[0] == plan
    assert ada.settle() == 0


def test_too_large(mesh: MeshHarness, ada: ModelUser) -> None:
    with pytest.raises(RequestRejectedError, match="of memory that the model needs"):
        ada.ask()
    assert "Try --split" in ada.models.serve(PlanRequest(CHAT, split=False)).problem
    for node in NODES[1:]:
        mesh.api.post(f"/v1/nodes/{node}/cordon", {})
    try:
        plan = ada.models.serve(PlanRequest(CHAT))
    finally:
        for node in NODES[1:]:
            mesh.api.post(f"/v1/nodes/{node}/uncordon", {})
    assert (plan.state, plan.members) == (PlanState.INFEASIBLE, ())
    assert "of its 30 layers: desk with" in plan.problem
    assert "is cordoned" in plan.problem
    assert ada.settle() == 0


def test_matches_single_process(mesh: MeshHarness, ada: ModelUser, expected: dict[str, str | None]) -> None:
    plan, bob = serve(ada), add_user(mesh, "bob")
    assert plan.memory > MEMORY
    ada.wait_for_model(CHAT, *(member.node for member in plan.members))
    for request in (FRANCE, STORY, LONG):
        parts: list[str] = []
        assert bob.models.generate(CHAT, request, parts.append).text == "".join(parts) == expected[request.prompt]
    for member in plan.members:
        (process,) = list_llama(mesh, member.node)
        assert 0.6 * member.memory < process.memory_info().rss < member.memory <= MEMORY
    results = bob.results(bob.prompts([msgspec.to_builtins(FRANCE)] * 2))
    assert [result["text"] for result in results] == [expected[FRANCE.prompt]] * 2
    with pytest.raises(DriverError, match="exceeds the context length"):
        bob.ask(ModelRequest(prompt="a " * 5000))
    with pytest.raises(DriverError, match="does not support tools"):
        bob.ask(ModelRequest(prompt="Add 1 and 2.", tools=({"type": "function", "function": {"name": "add"}},)))
    with pytest.raises(RequestRejectedError, match="or an administrator can stop"):
        bob.models.stop(CHAT)
    ada.models.stop(CHAT)
    wait_for(lambda: not any(list_llama(mesh, node) for node in NODES), "the engines to exit")
    assert (ada.settle(), bob.settle()) == (2 * PRICE, 5 * PRICE)
    assert not mesh.events("memory-exceeded")


def is_accepted(identity: Identity, port: int, purpose: str) -> bool:
    context = identity.client_context((Role.NODE,))
    with suppress(OSError), context.wrap_socket(socket.create_connection(("127.0.0.1", port), 30)) as tls:
        tls.sendall(f"{purpose}\n".encode())
        return tls.recv(1) == b"+"
    return False


def test_only_head_reaches_member(mesh: MeshHarness, ada: ModelUser) -> None:
    plan, eve = serve(ada), add_user(mesh, "eve")
    head, member = (item.node for item in plan.members)
    (outsider,) = set(NODES) - {head, member}
    nodes = {name: load_identity(mesh.get_home(name) / "node") for name in NODES}
    ports = [item.laddr.port for item in mesh.tree(member)[0].net_connections() if item.status == "LISTEN"]
    (port,) = [port for port in ports if is_accepted(nodes[outsider], port, "ping")]
    assert is_accepted(nodes[head], port, f"rpc {plan.id}")
    assert not is_accepted(nodes[head], port, "rpc plan-0000000000")
    assert not is_accepted(nodes[outsider], port, f"rpc {plan.id}")
    assert not is_accepted(load_identity(mesh.get_home("eve") / "user"), port, "ping")
    # The task reaches the agent's port, which shows that it has the host's network.
    ports = [port, llama.RPC_PORT]
    source = f"import socket; print([port for port in {ports} if not socket.socket().connect_ex(('127.0.0.1', port))])"
    assert eve.results(eve.script(source)) == [[port]]
    for process in (*list_llama(mesh, head), *list_llama(mesh, member)):
        assert Path(f"/proc/{process.pid}/ns/net").readlink() != Path("/proc/self/ns/net").readlink()
    with pytest.raises(RequestRejectedError, match="may not receive this job"):
        eve.prompts([{"prompt": "Hello"}], requirement=Requirement(nodes=(head,)))
    assert ada.ask().text


def test_killed_member(mesh: MeshHarness, ada: ModelUser, expected: dict[str, str | None]) -> None:
    plan, parts = serve(ada), list[str]()
    lost = plan.members[1].node

    def kill(text: str) -> None:
        parts.append(text)
        if len(parts) == 2:
            mesh.kill(lost)

    assert ada.models.generate(CHAT, STORY, kill).text == "".join(parts) == expected[STORY.prompt]
    new, old = ada.models.list_plans()[:2]
    assert (old.id, old.state, new.state) == (plan.id, PlanState.REPLACED, PlanState.SERVING)
    assert lost not in [member.node for member in new.members]
    assert ada.settle() == 3 * PRICE

    # The remaining node cannot hold the model, so clients get an error until another one returns.
    mesh.kill(second := new.members[0].node)
    with pytest.raises(DriverError, match="is not being served"):
        ada.ask()
    for name in (lost, second):
        start_node(mesh, name)
    wait_until_serving(ada, new.id)
    assert ada.ask().text == expected[FRANCE.prompt]
    assert ada.settle() == 4 * PRICE


def test_owner_returns(mesh: MeshHarness, ada: ModelUser, expected: dict[str, str | None]) -> None:
    plan = serve(ada)
    head, home = plan.members[0].node, str(mesh.get_home(plan.members[0].node))
    job = ada.prompts([msgspec.to_builtins(STORY)], retries=0)
    ada.wait_for_counts(job, running=1)
    assert run_cli("pause", "--home", home).returncode == 0
    try:
        wait_for(lambda: not list_llama(mesh, head), "the engine to exit")
        assert [result["text"] for result in ada.results(job)] == [expected[STORY.prompt]]
        assert head not in [member.node for member in wait_until_serving(ada, plan.id).members]
    finally:
        run_cli("resume", "--home", home)
    assert ada.settle() == 3 * PRICE


def test_commands(mesh: MeshHarness, ada: ModelUser) -> None:
    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        return run_cli("models", *arguments, "--home", str(mesh.get_home(ada.name)), timeout=120)

    assert "ROUND TRIP" in run("plan", CHAT).stdout
    refused = run("serve", CHAT)
    assert (refused.returncode, "Try --split" in refused.stderr) == (1, True)
    assert "(serving): smol on 2 nodes" in run("serve", CHAT, "--split").stdout
    schema = {"type": "object", "properties": {"color": {"const": "red"}}, "required": ["color"]}
    request = ModelRequest(prompt="Name a color.", format=schema, temperature=0, max_tokens=30)
    assert json.loads(ada.ask(request).text or "") == {"color": "red"}
    assert run("stop", CHAT).returncode == 0
    assert [plan["state"] for plan in json.loads(run("plans", "--json").stdout)[:2]] == ["stopped", "infeasible"]
    assert f"{ada.name} stopped it." in run("plans").stdout


def is_listening(port: int) -> bool:
    with socket.socket() as connection:
        return not connection.connect_ex(("127.0.0.1", port))


def test_layers_follow_plan(engines: Engines, tmp_path: Path) -> None:
    """llama.cpp divides layers by proportions, which must give exactly the planned numbers."""
    log = tmp_path / "server.log"
    with ExitStack() as stack:

        def start(program: str, *arguments: str) -> None:
            output = stack.enter_context(log.open("ab"))
            process = subprocess.Popen([engines.bin_directory / program, *arguments], stdout=output, stderr=output)
            stack.enter_context(process)
            stack.callback(process.kill)

        *ports, server = (stack.enter_context(reserved_port()) for _ in range(3))
        for port in ports:
            start("rpc-server", *llama.build_rpc_arguments(1), "--port", str(port))
            wait_for(partial(is_listening, port), "rpc-server")
        arguments = llama.build_server_arguments(str(engines.gguf), 256, 1, [17, 6])
        arguments[arguments.index("--rpc") + 1] = ",".join(f"127.0.0.1:{port}" for port in ports)
        start("llama-server", *arguments, "--port", str(server), "--log-verbosity", "5")
        devices = wait_for(lambda: len(found := re.findall(LAYER, log.read_text(errors="replace"))) >= 31 and found)
    assert devices[:31] == ["CPU"] * 7 + ["RPC0"] * 17 + ["RPC1"] * 7


def test_driver_restart(mesh: MeshHarness, ada: ModelUser, expected: dict[str, str | None]) -> None:
    plan = serve(ada, nodes=3)
    mesh.kill("driver")
    mesh.start_driver()
    mesh.wait_for_nodes(*NODES)
    assert ada.ask().text == expected[FRANCE.prompt]
    assert ada.models.list_plans()[0] == plan


def test_waits_for_all_slots(mesh: MeshHarness, ada: ModelUser) -> None:
    job = ada.start(ExecutorKind.SHELL, "sleep 600", [{}], requirement=Requirement(nodes=("rack",)))
    wait_for(lambda: ada.get(job).counts.running, "the task to occupy a slot")
    plan = ada.models.serve(PlanRequest(CHAT, min_nodes=3))
    assert plan.state is PlanState.STARTING, plan
    with pytest.raises(RequestRejectedError, match="mesh models stop"):
        ada.cancel(plan.members[0].job)
    assert all(ada.get(member.job).counts.pending for member in plan.members)
    ada.models.stop(CHAT)
    ada.cancel(job)
    assert ada.settle() == 0
