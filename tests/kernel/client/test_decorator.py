"""The task decorator and the submission functions."""

from __future__ import annotations

import functools
import pickle
import subprocess
import sys

import cloudpickle
import dask
import pytest

import computemesh
from computemesh.exceptions import InvalidRequirementError, TaskInterruptedError
from computemesh.kernel.client.options import get_options, split_keywords
from computemesh.kernel.remote.call import FUNCTION_KEY, pack_arguments, run_locally
from computemesh.kernel.serialization.pickler import pack
from computemesh.models.task_options import parse_task_options
from computemesh.testing import wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT


@computemesh.task(cpu=2, ram="8GB", gpu=0.5, cuda="12.2", packages=["torch>=2"], timeout="1 min", retries=2)
def demanding(x):
    return x + 1


@computemesh.task
def plain(x, cpu=1):
    return x * cpu


def test_options_stored_as_plain_data():
    assert demanding.__mesh__ == {
        "cpu": 2.0,
        "ram": 8_000_000_000,
        "gpu": 0.5,
        "cuda": "12.2",
        "packages": ["torch>=2"],
        "timeout": 60.0,
        "retries": 2,
        "executor": "process",
    }
    assert parse_task_options(demanding.__mesh__).to_spec() == demanding.__mesh__, "the plugin reads it back"


def test_comparator_is_serialized():
    measured = computemesh.task(quorum=2, agree=lambda one, other: abs(one - other) < limit)(lambda: 1.0)
    limit = 0.1  # Defined after the function that uses it.
    restored = cloudpickle.loads(cloudpickle.dumps(measured)).__mesh__
    name, data = restored["agree"]
    assert (name, restored["quorum"], restored["executor"]) == ("<lambda>", 2, "process")
    assert pickle.loads(data)(1.0, 1.05)
    assert parse_task_options(restored).to_display_dict()["agree"] == "<lambda>"
    assert "agree" not in measured.options(quorum=None).__mesh__


def test_task_remains_ordinary_function():
    assert demanding(1) == 2
    assert demanding.__name__ == "demanding"
    assert pickle.loads(pickle.dumps(demanding)) is demanding
    by_value = {}
    exec("import computemesh as mesh\n@mesh.task(cpu=3, priority=4)\ndef f(x): return x", by_value)
    copy = cloudpickle.loads(cloudpickle.dumps(by_value["f"]))
    assert (copy(1), copy.__mesh__) == (1, {"cpu": 3.0})
    assert get_options(copy) == {"cpu": 3.0, "priority": 4}
    assert get_options(functools.partial(demanding, 1))["cpu"] == 2.0


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"cpu": "lots"}, "cpu='lots'"),
        ({"cpu": 0}, "cpu=0"),
        ({"quorum": 2, "agree": "equal"}, "agree='equal'"),
        ({"agree": max}, "agree=max requires a quorum"),
        ({"ram": "64GG"}, "ram='64GG'"),
        ({"cuda": "new"}, "cuda='new'"),
        ({"retries": -1}, "retries=-1"),
        ({"timeout": 0}, "timeout=0"),
        ({"priority": "high"}, "priority='high'"),
        ({"executor": "gpu"}, "executor='gpu'"),
        ({"timeout": 5, "executor": "thread"}, "timeout=5"),
        ({"replicas": 0}, "replicas=0"),
        ({"quorum": 99}, "quorum=99"),
        ({"speculation": "no"}, "speculation='no'"),
        ({"checkpoint": "1 s"}, "Invalid value checkpoint='1 s'"),
        ({"checkpoint": 300, "executor": "thread"}, "checkpoint=300.0 requires executor='process'"),
        ({"replicas": True}, "replicas=True"),
    ],
)
def test_invalid_option(options, message):
    with pytest.raises(InvalidRequirementError) as caught:
        computemesh.task(**options)
    assert message in str(caught.value)


@pytest.mark.parametrize("target", [len, int, 5])
def test_invalid_target(target):
    with pytest.raises(InvalidRequirementError):
        computemesh.task(cpu=1)(target)


def test_function_parameter_shadows_option():
    assert split_keywords(plain, {"cpu": 3, "ram": "1GB", "other": 1}) == ({"ram": "1GB"}, {"cpu": 3, "other": 1})


def test_submit_map_gather_as_completed(mesh):
    assert computemesh.submit(plain, 2, cpu=5).result() == 10
    futures = computemesh.map(demanding, range(4), cpu=1)
    assert computemesh.gather(futures) == [1, 2, 3, 4]
    assert computemesh.gather({"a": futures[0], "b": [futures[1]]}) == {"a": 1, "b": [2]}
    assert sorted(result for _, result in computemesh.as_completed(futures, with_results=True)) == [1, 2, 3, 4]
    assert computemesh.submit(demanding, futures[3]).result() == 5, "futures arrive as their values"
    assert list(computemesh.as_completed([])) == []


def test_methods_coroutines_and_generators(mesh):
    class Model:
        @computemesh.task(cpu=1)
        def predict(self, x):
            return x + 1

    async def coroutine(x):
        return x

    def generator(n):
        yield from range(n)

    async def async_generator():
        yield 1

    assert computemesh.submit(Model().predict, 1).result() == 2
    assert computemesh.submit(coroutine, 3).result() == 3
    assert computemesh.submit(generator, 3).result() == [0, 1, 2]
    with pytest.raises(InvalidRequirementError, match="async generator"):
        computemesh.submit(async_generator)


def test_delayed_and_client_submit(mesh):
    assert dask.delayed(demanding)(1).compute(scheduler=mesh.client) == 2
    assert mesh.client.submit(demanding, 2).result() == 3
    import dask.array as da

    assert da.ones(4, chunks=2).map_blocks(demanding).sum().compute(scheduler=mesh.client) == 8


def test_task_exception_is_raised(mesh):
    with pytest.raises(ZeroDivisionError):
        computemesh.submit(lambda: 1 / 0).result()


def test_cancelled_future_raises(mesh, gate):
    futures = computemesh.map(lambda _: wait_for(gate.exists), range(6))
    computemesh.cancel(futures)
    with pytest.raises(TaskInterruptedError, match="cancelled"):
        futures[-1].result(timeout=DEFAULT_TIMEOUT)


def test_why_and_nodes_without_plugin(mesh):
    nodes = computemesh.nodes()
    assert nodes.names == ("worker 0", "worker 1")
    assert nodes["worker 0"].available
    assert "available" in repr(nodes)
    assert nodes._repr_html_().count("<tr>") == 3
    future = computemesh.submit(plain, 1)
    future.result()
    assert "Dask placed it" in repr(computemesh.why(future))
    with pytest.raises(KeyError, match="nowhere"):
        nodes["nowhere"]


def test_decorator_skips_distributed_import():
    code = "import computemesh as mesh, sys\nmesh.task(cpu=1)(lambda: 1)\nassert 'distributed' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_all_options_are_documented():
    import inspect

    from computemesh.kernel.client.decorator import task
    from computemesh.kernel.client.options import OPTION_NAMES
    from computemesh.models.requirements import REQUIREMENT_FIELDS
    from computemesh.models.task_options import OPTION_FIELDS

    fields = [
        name
        for name, parameter in inspect.signature(task).parameters.items()
        if parameter.kind is parameter.KEYWORD_ONLY
    ]
    assert set(fields) == OPTION_NAMES == {*REQUIREMENT_FIELDS, *OPTION_FIELDS, "priority"}
    for name in fields:
        assert f"\n{name} : " in inspect.getdoc(task), f"{name} is documented"
    with pytest.raises(TypeError, match="cores"):
        computemesh.task(cores=3)


def test_default_options_are_omitted():
    assert computemesh.task(replicas=1, quorum=1, checkpoint=False)(lambda: 1).__mesh__ == {}


def test_replicas_default_to_process():
    assert computemesh.task(replicas=2)(lambda: 1).__mesh__ == {"replicas": 2, "executor": "process"}
    assert computemesh.task(replicas=2, executor="thread")(lambda: 1).__mesh__["executor"] == "thread"
    assert computemesh.task(speculation=False)(lambda: 1).__mesh__ == {"speculation": False}


def test_task_methods(mesh):
    assert plain.submit(2, cpu=5).result() == 10
    assert [future.result() for future in demanding.map([1, 2])] == [2, 3]
    assert demanding.local(1) == 2
    with pytest.raises(TypeError, match="demanding: too many positional arguments"):
        demanding.submit(1, 2)
    with pytest.raises(TypeError, match="demanding: missing a required argument"):
        demanding.local()


def test_options_returns_copy():
    variant = demanding.options(cpu=8, ram=None, timeout=None, priority=3)
    assert variant.__mesh__ == {"cpu": 8.0, "gpu": 0.5, "cuda": "12.2", "packages": ["torch>=2"], "retries": 2}
    assert get_options(variant)["priority"] == 3
    assert demanding.__mesh__["cpu"] == 2.0
    assert variant(1) == 2
    assert variant.options(priority=None).__mesh__ == variant.__mesh__
    assert "priority" not in get_options(variant.options(priority=None))
    assert cloudpickle.loads(cloudpickle.dumps(variant)).__mesh__ == variant.__mesh__
    with pytest.raises(InvalidRequirementError, match="cpu='lots'"):
        demanding.options(cpu="lots")
    with pytest.raises(InvalidRequirementError, match="'cores'"):
        demanding.options(cores=3)


def test_submit_with_changed_options(mesh):
    assert plain.options(retries=1).submit(3, cpu=2).result() == 6
    assert mesh.client.submit(plain.options(priority=2), 4).result() == 4


def test_local_serializes_call():
    import threading

    from computemesh.exceptions import SerializationError

    @computemesh.task
    def grow(rows):
        rows.append(1)
        return rows

    original = [0]
    assert grow.local(original) == [0, 1]
    assert original == [0], "the argument is copied"
    with pytest.raises(SerializationError, match="argument number 1"):
        grow.local(threading.Lock())

    @computemesh.task
    def locked():
        return threading.Lock()

    with pytest.raises(SerializationError, match="the result of"):
        locked.local()

    @computemesh.task
    def generator(n):
        yield from range(n)

    @computemesh.task
    async def coroutine():
        return 5

    assert generator.local(3) == [0, 1, 2]
    assert coroutine.local() == 5


def test_decorated_methods(mesh):
    class Model:
        factor = 3

        @computemesh.task(cpu=1)
        def scaled(self, x):
            return x * self.factor

        @computemesh.task(cpu=1)
        @staticmethod
        def doubled(x):
            return 2 * x

        @staticmethod
        @computemesh.task(cpu=1)
        def tripled(x):
            return 3 * x

        @classmethod
        @computemesh.task(cpu=1)
        def from_class(cls, x):
            return cls.factor * x

    assert computemesh.submit(Model().scaled, 2).result() == 6
    assert Model.scaled.submit(Model(), 2).result() == 6
    assert Model.doubled.submit(2).result() == 4
    assert Model.tripled.submit(2).result() == 6
    assert computemesh.submit(Model.from_class, 2).result() == 6
    assert get_options(Model().scaled) == get_options(Model.doubled) == get_options(Model.from_class) == {"cpu": 1.0}
    with pytest.raises(TypeError, match=r"For a method, use `mesh.submit\(object.scaled"):
        Model().scaled.submit(2)


def test_scheduler_never_unpickles_call(mesh, tmp_path, monkeypatch):
    """The scheduler may lack the modules that a task needs."""

    class Trap:
        def __init__(self, pid):
            self.pid = pid

        def __reduce__(self):
            return _assert_other_process, (self.pid,)

    import os

    assert computemesh.submit(lambda trap: trap, Trap(os.getpid())).result() != os.getpid()
    assert computemesh.map(lambda number, trap: trap, [1, 2], trap=Trap(os.getpid()))[1].result() != os.getpid()


def _assert_other_process(pid):
    import os

    # The test cluster's scheduler runs in the test process.
    assert os.getpid() != pid, "unpickled at the scheduler"
    return os.getpid()


def test_serialization_error_names_argument(mesh):
    import threading

    from computemesh.exceptions import SerializationError

    lock = threading.Lock()
    with pytest.raises(SerializationError, match=r"argument number 2 of `pow`, a lock"):
        computemesh.submit(pow, 2, lock)
    with pytest.raises(SerializationError, match=r"argument x of `.*<lambda>`, a lock"):
        computemesh.submit(lambda x: x, x=lock)
    with pytest.raises(SerializationError, match=r"the argument `x` of"):
        computemesh.map(lambda _, x: x, [1], x=lock)
    with pytest.raises(SerializationError, match="Cannot send the function"):
        computemesh.submit(lambda: lock)


def test_call_overrides_configured_defaults(mesh):
    with dask.config.set({"computemesh.tasks.executor": "thread", "computemesh.tasks.retries": 3}):
        future = computemesh.submit(_fails_twice, str(id(marker := object())))
        assert future.result() == 3
        with pytest.raises(ZeroDivisionError):
            computemesh.submit(lambda: 1 / 0, retries=0).result()
    del marker


def _fails_twice(name):
    import tempfile
    from pathlib import Path

    file = Path(tempfile.gettempdir()) / f"mesh-test-{name}"
    count = int(file.read_text()) + 1 if file.exists() else 1
    file.write_text(str(count))
    if count < 3:
        raise OSError("not yet")
    file.unlink()
    return count


def test_autoreload(notebook, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(str(tmp_path))
    (tmp_path / "auto_helper.py").write_text("def f():\n    return 1\n")
    notebook.value("%load_ext autoreload")
    notebook.value("%autoreload 2")
    notebook.value("import auto_helper, computemesh as mesh")
    assert notebook.value("mesh.submit(auto_helper.f).result()") == 1
    assert notebook.value("%%mesh\nauto_helper.f()") == 1
    (tmp_path / "auto_helper.py").write_text("def f():\n    return 22  # another length\n")
    assert notebook.value("mesh.submit(auto_helper.f).result()") == 22
    assert notebook.value("%%mesh\nauto_helper.f()") == 22
    notebook.value("%autoreload 0")
    sys.modules.pop("auto_helper", None)


@pytest.mark.parametrize(
    ("initial", "write", "expected"),
    [("None", "global state; state = value", 5), ("[]", "state.append(value)", [5])],
    ids=["assigned", "mutated"],
)
def test_function_argument_shares_globals(mesh, initial, write, expected):
    source = f"""
state = {initial}
def write(value): {write}
def read(): return state
def task_writes(callback, value): write(value); return callback()
def task_reads(callback, value): callback(value); return state
"""
    names = {"__name__": "__main__"}
    exec(source, names)
    for task, callback in ((names["task_writes"], names["read"]), (names["task_reads"], names["write"])):
        futures = [
            computemesh.submit(task, callback, 5),
            *computemesh.map(task, [callback] * 2, value=mesh.client.submit(abs, -5)),
        ]
        assert computemesh.gather(futures) == [expected] * 3
        assert run_locally(task, [callback, 5], {}) == expected


def test_shared_constant_sends_function_once():
    names = {"__name__": "__main__", "factor": 2}
    exec("def task(callback): return callback() * factor\ndef callback(): return factor", names)
    row = pack_arguments(names["task"], [names["callback"]], {}, {}, pack(names["task"], {}))
    assert FUNCTION_KEY not in [part.name for part in row.parts]


def test_as_completed_with_plain_dask_future(mesh):
    future = mesh.client.submit(abs, -7)
    assert list(computemesh.as_completed([future], with_results=True)) == [(future, 7)]


def test_persist_list(mesh):
    futures = computemesh.map(abs, [-1, -2])
    assert computemesh.persist(futures) == futures
    (value,) = computemesh.persist([dask.delayed(abs)(-3)])
    assert value.compute() == 3


@pytest.mark.parametrize("executor", ["thread", "process"])
@pytest.mark.parametrize("removed", [{"timeout": None}, {"checkpoint": False}, {"migrate": False}])
def test_options_keeps_explicit_executor(executor, removed):
    for function in (computemesh.task(executor=executor)(lambda: 1), plain.options(executor=executor)):
        assert get_options(function.options(**removed)) == {"executor": executor}
        assert get_options(function.options(executor=None).options(**removed)) == {}
