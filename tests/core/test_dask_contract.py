"""Every private or patched Dask name that ComputeMesh uses.

If a new Dask release fails here, adapt the code that uses the name. If new code fails here, use a public API or add the
name. The scheduler's methods are in `SIGNATURES`, because the plugin also checks them at startup.
"""

from __future__ import annotations

import ast
import functools
import inspect
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from pkgutil import resolve_name

import dask
import distributed
import pytest

from computemesh.scheduler_plugin import MeshPlugin
from computemesh.scheduler_plugin.compat.signatures import SIGNATURES, SUPPORTED_VERSIONS
from computemesh.scheduler_plugin.workers.reconnect import ReconnectHandler
from computemesh.testing.dask_cluster import in_process_cluster

ROOT = Path(__file__).parents[2]
PACKAGES = ("computemesh", "driver", "jupyterlab_ext", "kernel", "node_agent", "scheduler_plugin")

FUNCTIONS = {
    **{
        f"{cls.__module__}.{cls.__name__}.{name}": parameters
        for cls, methods in SIGNATURES.items()
        for name, parameters in methods.items()
    },
    "dask._task_spec.Task": "key, func, args, _data_producer, kwargs",
    "dask._task_spec.TaskRef": "key",
    "distributed.Client._close": "self, fast",
    "distributed.Client._ensure_connected": "self, timeout",
    "distributed.Client._handle_restart": "self",
    "distributed.Client._get_computation_code": "stacklevel, nframes",
    "distributed.Client._graph_to_futures": (
        "self, expr, keys, span_metadata, workers, allow_other_workers, internal_priority, user_priority, "
        "resources, retries, fifo_timeout, actors"
    ),
    "distributed.Client._reconnect": "self",
    "distributed.Client.close": "self, timeout",
    "distributed.Client._send_to_scheduler": "self, msg",
    "distributed.Future._result": "self, raiseit",
    "distributed.Scheduler._apply_annotations": "self, tasks, annotations_by_type, global_annotations",
    "distributed.Scheduler._client_releases_keys": "self, keys, cs, recommendations",
    "distributed.Scheduler._transition": "self, key, finish, stimulus_id, kwargs",
    "distributed.Scheduler.client_desires_keys": "self, keys, client",
    "distributed.Scheduler.release_worker_data": "self, key, worker, stimulus_id",
    "distributed.Scheduler.report_on_key": "self, key, ts, client",
    "distributed.Scheduler.transitions": "self, recommendations, stimulus_id",
    "distributed.Scheduler.update_data": "self, who_has, nbytes, client",
    "distributed.Scheduler.add_worker": (
        "self, comm, address, status, server_id, nthreads, name, resolve_address, now, resources, host_info, "
        "memory_limit, metrics, pid, services, local_directory, versions, nanny, extra, stimulus_id"
    ),
    "distributed.Scheduler.heartbeat_worker": (
        "self, address, resolve_address, now, resources, host_info, metrics, executing, extensions"
    ),
    "distributed.Worker._stop_listeners": "self",
    "distributed.Worker.batched_send": "self, msg",
    "distributed.Worker.close": "self, timeout, executor_wait, nanny, reason",
    "distributed.Worker.execute": "self, key, stimulus_id",
    "distributed.Worker.handle_scheduler": "self, comm",
    "distributed.comm.Comm.read": "self, deserializers",
    "distributed.comm.core.Listener.on_connection": "self, comm, handshake_overrides",
    "distributed.comm.tcp.TLS._read_extra": "self",
    "distributed.comm.utils.from_frames": "frames, deserialize, deserializers, allow_offload",
    "distributed.comm.utils.to_frames": "msg, allow_offload, kwargs",
    "distributed.core.Server.handle_comm": "self, comm",
    "distributed.core.error_message": "e, status",
    "distributed.Worker.update_data": "self, data, stimulus_id",
    "distributed.deploy.Cluster._update_worker_status": "self, op, msg",
    "distributed.node.ServerNode.start_http_server": "self, routes, dashboard_address, default_port, ssl_options",
    "distributed.protocol.pickle.loads": "x, buffers",
    "distributed.publish.PublishExtension._sync_batched_send": "self, client, uid",
    "distributed.publish.PublishExtension.delete": "self, names, client, uid",
    "distributed.publish.PublishExtension.put": "self, names, keys, data, override, client, uid",
    "distributed.scheduler._materialize_graph": "expr, validate",
    "distributed.shuffle._core.barrier_key": "shuffle_id",
    "distributed.shuffle._core.id_from_key": "key",
    "distributed.shuffle._disk.DiskShardsBuffer._write_frames": "self, frames, id",
    "distributed.shuffle._worker_plugin.ShuffleWorkerPlugin.get_output_partition": (
        "self, shuffle_id, run_id, partition_id, meta"  # The plugin looks for this module in tracebacks.
    ),
    "distributed.versions.error_message": "scheduler, workers, source, source_name",
    "distributed.worker._run_task_simple": "task, data, time_delay",
    "distributed.worker.get_client": "address, timeout, resolve_address",
    "distributed.worker_client.worker_client": "timeout, separate_thread",
}
"""Parameter names by qualified name."""

ATTRIBUTES = (
    "dask._expr.Expr",
    "dask._expr.Expr._name",
    "dask._expr.LLGExpr",
    "dask._task_spec.Alias",
    "dask._task_spec.DataNode",
    "dask._task_spec.GraphNode",
    "dask._task_spec.NestedContainer",
    "dask.config.set._record",
    "distributed.Client.__new__",
    "distributed.Client._event_handlers",
    "distributed.Client._is_finalizing",
    "distributed.Client._refcount_lock",
    "distributed.Client._set_config",
    "distributed.Client._stream_handlers",
    "distributed.Client._timeout",
    "distributed.Future._state",
    "distributed.Scheduler._task_prefix_count_global",
    "distributed.Worker._async_instructions",
    "distributed.Worker._workdir",
    "distributed.client._get_global_client",
    "distributed.comm.Comm._instances",
    "distributed.comm.registry.backends",
    "distributed.comm.tcp.TCP._local_addr",
    "distributed.comm.tcp.TCP._peer_addr",
    "distributed.comm.tcp.TLS._extra",
    "distributed.comm.tcp.TLSBackend._connector_class",
    "distributed.comm.tcp.TLSBackend._listener_class",
    "distributed.comm.tcp.TLSConnector.comm_class",
    "distributed.comm.tcp.TLSListener.comm_class",
    "distributed.comm.ws.WSBackend._connector_class",
    "distributed.deploy.cluster.Cluster._loop_runner",
    "distributed.deploy.cluster.Cluster._scaling_status",
    "distributed.metrics.time",
    "distributed.protocol.core.pickle",
    "distributed.shuffle._core.ShuffleId",
    "distributed.scheduler.TaskState._run_id_iterator",
    "distributed.shuffle._core.ShuffleRunSpec",
    "distributed.shuffle._core.ShuffleSpec",
    "distributed.shuffle._exceptions.P2PConsistencyError",
    "distributed.shuffle._worker_plugin._ShuffleRunManager._active_runs",
    "distributed.shuffle._worker_plugin._ShuffleRunManager._stale_run_ids",
    "distributed.shuffle._disk.DiskShardsBuffer",
    "distributed.shuffle._exceptions.ShuffleClosedError",
    "distributed.worker._worker_cvar",
)
"""Classes, module attributes and instance attributes."""

SCHEDULER_HANDLERS = {
    "heartbeat_worker": "heartbeat_worker",
    "identity": "identity",
    "long-running": "handle_long_running",
    "rebalance": "rebalance",
    "register-worker": "add_worker",
    "release-worker-data": "release_worker_data",
    "request-refresh-who-has": "handle_request_refresh_who_has",
    "reschedule": "_reschedule",
    "restart_workers": "restart_workers",
    "steal-response": "move_task_confirm",
    "update_data": "update_data",
    "task-erred": "handle_task_erred",
    "task-finished": "handle_task_finished",
    "unregister": "remove_worker",
    "unregister_scheduler_plugin": "unregister_scheduler_plugin",
    "worker-status-change": "handle_worker_status_change",
}
"""The patched operations, and the methods with which Dask handles them."""
WORKER_HANDLERS = {"compute-task", "free-keys", "close"}
WORKER_RPCS = {"terminate", "update_data"}

LISTED = {path.rpartition(".")[2] for path in (*FUNCTIONS, *ATTRIBUTES)} | WORKER_HANDLERS | WORKER_RPCS
UNRELATED = {"_client"}
"""Names that Dask also defines, but that the product uses only on other objects."""


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("_")


def is_dask_module(name: str) -> bool:
    return name.partition(".")[0] in ("dask", "distributed")


@functools.cache
def dask_private_names() -> set[str]:
    paths = [*Path(distributed.__file__).parent.rglob("*.py"), *Path(dask.__file__).parent.glob("*.py")]
    definition = re.compile(r"^ *(?:async def |def |class |self\.)?(_\w+)", re.MULTILINE)
    return {name for path in paths for name in definition.findall(path.read_text("utf-8")) if is_private(name)}


def find_dask_internals(source: str) -> set[str]:
    """Return the private Dask names that a module uses, and the public ones that it patches.

    The search matches names, not types. It misses computed names, and private names that the module also defines.
    """
    nodes = list(ast.walk(ast.parse(source)))
    internals, imported = set(), {}
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                path = f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
                if is_dask_module(path):
                    imported[alias.asname or alias.name] = path
                    if any(map(is_private, path.split("."))):
                        internals.add(path.rpartition(".")[2])

    own_names = set(re.findall(r"(?:self\.|def )(_\w+)", source))
    servers = (distributed.Scheduler, distributed.Worker, distributed.Client, distributed.comm.Comm)
    for receiver, name, is_write in find_attributes(nodes):
        if is_private(name) and (receiver in imported or (name not in own_names and name in dask_private_names())):
            internals.add(name)
        is_server = re.search(r"(scheduler|worker|server|client|comm)$", receiver)
        if is_write and (
            receiver in imported or (is_server and any(callable(getattr(cls, name, None)) for cls in servers))
        ):
            internals.add(name)

    for node in nodes:
        match node:
            case ast.Subscript(ast.Attribute(attr="handlers" | "stream_handlers"), ast.Constant(op), ast.Store()):
                if not op.startswith("mesh"):
                    internals.add(op)
            case ast.ClassDef():
                for base in node.bases:
                    head, dot, tail = ast.unparse(base).partition("[")[0].partition(".")
                    if head in imported:
                        members = set(re.findall(r"(?:self\.|def |\n    )(_\w+)", ast.unparse(node)))
                        internals.update(filter(is_private, members & get_members(imported[head] + dot + tail)))
    return internals - UNRELATED


def find_attributes(nodes: list[ast.AST]) -> Iterator[tuple[str, str, bool]]:
    """Yield the receiver and the name of each private access or write, and whether it is a write."""
    for node in nodes:
        match node:
            case ast.Attribute(receiver, name, context) if is_private(name) or isinstance(context, ast.Store):
                yield ast.unparse(receiver), name, isinstance(context, ast.Store)
            case ast.Call(ast.Name("getattr" | "hasattr" | "setattr" as function), [receiver, ast.Constant(name), *_]):
                yield ast.unparse(receiver), name, function == "setattr"


@functools.cache
def get_members(path: str) -> set[str]:
    """Return the attribute names of a module, or of a class and its instances."""
    owner = resolve_name(path)
    sources = [inspect.getsource(cls) for cls in getattr(owner, "__mro__", ()) if is_dask_module(cls.__module__)]
    return {*dir(owner), *re.findall(r"self\.(\w+)(?::.+)? = ", "".join(sources))}


@pytest.fixture(scope="module")
def internals_by_file() -> dict[str, set[str]]:
    paths = {path.resolve() for package in PACKAGES for path in (ROOT / package).rglob("*.py")}
    return {path.relative_to(ROOT.resolve()).as_posix(): find_dask_internals(path.read_text("utf-8")) for path in paths}


@pytest.mark.parametrize("path", FUNCTIONS)
def test_signature(path):
    assert ", ".join(inspect.signature(resolve_name(path)).parameters) == FUNCTIONS[path]


@pytest.mark.parametrize("path", ATTRIBUTES)
def test_attribute_exists(path):
    owner, _, name = path.rpartition(".")
    assert name in get_members(owner)


def test_all_internals_are_listed(internals_by_file):
    unlisted = {path: names - LISTED for path, names in internals_by_file.items() if names - LISTED}
    assert not unlisted, str(unlisted)


def test_plugin_uses_internals_only_in_compat(internals_by_file):
    for path, names in internals_by_file.items():
        if path.startswith("scheduler_plugin/") and "/compat/" not in path:
            source = (ROOT / path).read_text("utf-8")
            assert not names, path
            assert not re.search(r"\.patches\b|stream_handlers|scheduler\.handlers", source), path
            for receiver, name, is_write in find_attributes(list(ast.walk(ast.parse(source)))):
                assert not (is_write and "ts" in receiver.split(".")), f"{path} writes {receiver}.{name}"


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("scheduler._transition(key)", "_transition"),
        ("getattr(client, '_gather')", "_gather"),
        ("from distributed.shuffle._core import ShuffleRun", "ShuffleRun"),
        ("from distributed import Client\nclass Custom(Client):\n    def _gather(self): ...", "_gather"),
        ("from distributed import utils\nutils.offload = replacement", "offload"),
        ("worker.heartbeat = replacement", "heartbeat"),
        ("worker.handlers['gather'] = replacement", "gather"),
    ],
)
def test_search_finds_internals(source, name):
    assert find_dask_internals(source) == {name}


async def test_runtime_patches_are_listed():
    async with in_process_cluster({"a": 1}) as cluster:
        scheduler, plugin = cluster.scheduler, MeshPlugin(monitor_workers=False)
        original = scheduler.handlers | scheduler.stream_handlers
        await scheduler.register_scheduler_plugin(plugin, idempotent=False)
        ReconnectHandler(plugin.adapter, lambda node, keys: True)

        current = scheduler.handlers | scheduler.stream_handlers
        patched = {op: handler.__name__ for op, handler in original.items() if current[op] is not handler}
        assert patched == SCHEDULER_HANDLERS
        assert set(patched.values()) <= LISTED
        for instance in (scheduler, *scheduler.extensions.values()):
            shadowed = {name for name in vars(instance) if inspect.isfunction(getattr(type(instance), name, None))}
            assert shadowed <= set(SIGNATURES.get(type(instance), ()))
        assert cluster.workers["a"].stream_handlers.keys() >= WORKER_HANDLERS
        assert cluster.workers["a"].handlers.keys() >= WORKER_RPCS


def test_version_range_matches_pyproject():
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["dependencies"]
    assert {f"dask{SUPPORTED_VERSIONS}", f"distributed{SUPPORTED_VERSIONS}"} <= set(dependencies)
