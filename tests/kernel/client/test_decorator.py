"""@mesh.task checks its values where they are written and leaves an ordinary function behind."""

from __future__ import annotations

import functools
import pickle
import subprocess
import sys

import cloudpickle
import dask
import pytest

import computemesh as mesh
from computemesh.exceptions import InvalidRequirementError, TaskInterruptedError
from computemesh.kernel.client.options import get_options, split_keywords
from computemesh.kernel.remote.call import FUNCTION_KEY, pack_arguments, run_locally
from computemesh.kernel.serialization.pickler import pack
from computemesh.models.task_options import parse_task_options
from computemesh.testing import wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT


@mesh.task(cpu=2, ram="8GB", gpu=0.5, cuda="12.2", packages=["torch>=2"], timeout="1 min", retries=2)
def demanding(x):
    return x + 1


@mesh.task
def plain(x, cpu=1):
    return x * cpu


def test_what_was_asked_stands_on_the_function_as_plain_data():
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


def test_what_compares_results_travels_as_bytes_and_goes_with_its_quorum():
    measured = mesh.task(quorum=2, agree=lambda one, other: abs(one - other) < limit)(lambda: 1.0)
    limit = 0.1  # written after the function that reads it
    there = cloudpickle.loads(cloudpickle.dumps(measured)).__mesh__
    name, data = there["agree"]
    assert (name, there["quorum"], there["executor"]) == ("<lambda>", 2, "process")
    assert pickle.loads(data)(1.0, 1.05)
    assert parse_task_options(there).to_display_dict()["agree"] == "<lambda>"
    assert "agree" not in measured.options(quorum=None).__mesh__


def test_the_function_stays_an_ordinary_function():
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
    ("asked", "said"),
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
def test_nonsense_is_refused_at_decoration_with_the_value_named(asked, said):
    with pytest.raises(InvalidRequirementError) as caught:
        mesh.task(**asked)
    assert said in str(caught.value)


@pytest.mark.parametrize("target", [len, int, 5])
def test_what_cannot_be_decorated_is_refused(target):
    with pytest.raises(InvalidRequirementError):
        mesh.task(cpu=1)(target)


def test_keywords_of_the_function_are_its_own():
    assert split_keywords(plain, {"cpu": 3, "ram": "1GB", "other": 1}) == ({"ram": "1GB"}, {"cpu": 3, "other": 1})


def test_submit_map_gather_as_completed(mesh):
    import computemesh as face

    assert face.submit(plain, 2, cpu=5).result() == 10
    futures = face.map(demanding, range(4), cpu=1)
    assert face.gather(futures) == [1, 2, 3, 4]
    assert face.gather({"a": futures[0], "b": [futures[1]]}) == {"a": 1, "b": [2]}
    assert sorted(result for _, result in face.as_completed(futures, with_results=True)) == [1, 2, 3, 4]
    assert face.submit(demanding, futures[3]).result() == 5, "futures arrive as their values"
    assert list(face.as_completed([])) == []


def test_methods_coroutines_and_generators(mesh):
    import computemesh as face

    class Model:
        @face.task(cpu=1)
        def predict(self, x):
            return x + 1

    async def later(x):
        return x

    def several(n):
        yield from range(n)

    async def endless():
        yield 1

    assert face.submit(Model().predict, 1).result() == 2
    assert face.submit(later, 3).result() == 3
    assert face.submit(several, 3).result() == [0, 1, 2]
    with pytest.raises(InvalidRequirementError, match="async generator"):
        face.submit(endless)


def test_it_works_in_delayed_and_in_dasks_own_submit(mesh):
    assert dask.delayed(demanding)(1).compute(scheduler=mesh.client) == 2
    assert mesh.client.submit(demanding, 2).result() == 3
    import dask.array as da

    assert da.ones(4, chunks=2).map_blocks(demanding).sum().compute(scheduler=mesh.client) == 8


def test_a_failed_task_raises_what_it_raised(mesh):
    import computemesh as face

    with pytest.raises(ZeroDivisionError):
        face.submit(lambda: 1 / 0).result()


def test_cancelled_futures_say_so(mesh, gate):

    import computemesh as face

    futures = face.map(lambda _: wait_for(gate.exists), range(6))
    face.cancel(futures)
    with pytest.raises(TaskInterruptedError, match="cancelled"):
        futures[-1].result(timeout=DEFAULT_TIMEOUT)


def test_why_and_nodes_of_a_plain_dask_cluster(mesh):
    import computemesh as face

    nodes = face.nodes()
    assert nodes.names == ("worker 0", "worker 1")
    assert nodes["worker 0"].available
    assert "available" in repr(nodes)
    assert nodes._repr_html_().count("<tr>") == 3
    future = face.submit(plain, 1)
    future.result()
    assert "Dask placed it" in repr(face.why(future))
    with pytest.raises(KeyError, match="nowhere"):
        nodes["nowhere"]


def test_decorating_imports_nothing_heavy():
    code = "import computemesh as mesh, sys\nmesh.task(cpu=1)(lambda: 1)\nassert 'distributed' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_every_field_is_in_the_signature_and_documented():
    import inspect

    from computemesh.kernel.client.decorator import task
    from computemesh.kernel.client.options import OPTION_NAMES
    from computemesh.models.requirements import REQUIREMENT_FIELDS
    from computemesh.models.task_options import OPTION_FIELDS

    fields = [name for name, each in inspect.signature(task).parameters.items() if each.kind is each.KEYWORD_ONLY]
    assert set(fields) == OPTION_NAMES == {*REQUIREMENT_FIELDS, *OPTION_FIELDS, "priority"}
    for name in fields:
        assert f"\n{name} : " in inspect.getdoc(task), f"{name} is documented"
    with pytest.raises(TypeError, match="cores"):
        mesh.task(cores=3)


def test_values_that_ask_nothing_are_accepted():
    assert mesh.task(replicas=1, quorum=1, checkpoint=False)(lambda: 1).__mesh__ == {}


def test_what_may_lose_to_another_runs_where_it_can_be_ended():
    assert mesh.task(replicas=2)(lambda: 1).__mesh__ == {"replicas": 2, "executor": "process"}
    assert mesh.task(replicas=2, executor="thread")(lambda: 1).__mesh__["executor"] == "thread"
    assert mesh.task(speculation=False)(lambda: 1).__mesh__ == {"speculation": False}


def test_a_decorated_function_submits_maps_and_runs_locally(mesh):
    assert plain.submit(2, cpu=5).result() == 10
    assert [future.result() for future in demanding.map([1, 2])] == [2, 3]
    assert demanding.local(1) == 2
    with pytest.raises(TypeError, match="demanding: too many positional arguments"):
        demanding.submit(1, 2)
    with pytest.raises(TypeError, match="demanding: missing a required argument"):
        demanding.local()


def test_a_variant_asks_for_something_else_and_leaves_the_original():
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


def test_a_variant_runs_on_the_mesh(mesh):
    assert plain.options(retries=1).submit(3, cpu=2).result() == 6
    assert mesh.client.submit(plain.options(priority=2), 4).result() == 4


def test_local_refuses_what_cannot_travel_and_runs_on_copies():
    import threading

    import computemesh as face
    from computemesh.exceptions import SerializationError

    @face.task
    def grow(rows):
        rows.append(1)
        return rows

    given = [0]
    assert grow.local(given) == [0, 1]
    assert given == [0], "as on a node, the notebook's list stays as it was"
    with pytest.raises(SerializationError, match="argument number 1"):
        grow.local(threading.Lock())

    @face.task
    def locked():
        return threading.Lock()

    with pytest.raises(SerializationError, match="the result of"):
        locked.local()

    @face.task
    def several(n):
        yield from range(n)

    @face.task
    async def later():
        return 5

    assert several.local(3) == [0, 1, 2]
    assert later.local() == 5


def test_methods_static_and_class_methods(mesh):
    import computemesh as face

    class Model:
        factor = 3

        @face.task(cpu=1)
        def scaled(self, x):
            return x * self.factor

        @face.task(cpu=1)
        @staticmethod
        def doubled(x):
            return 2 * x

        @staticmethod
        @face.task(cpu=1)
        def tripled(x):
            return 3 * x

        @classmethod
        @face.task(cpu=1)
        def made(cls, x):
            return cls.factor * x

    assert face.submit(Model().scaled, 2).result() == 6
    assert Model.scaled.submit(Model(), 2).result() == 6
    assert Model.doubled.submit(2).result() == 4
    assert Model.tripled.submit(2).result() == 6
    assert face.submit(Model.made, 2).result() == 6
    assert get_options(Model().scaled) == get_options(Model.doubled) == get_options(Model.made) == {"cpu": 1.0}
    with pytest.raises(TypeError, match=r"For a method, use `mesh.submit\(object.scaled"):
        Model().scaled.submit(2)


def test_the_scheduler_never_reads_a_tasks_function_or_arguments(mesh, tmp_path, monkeypatch):
    """A module that only the nodes and the notebook have breaks nothing at the scheduler."""
    import computemesh as face

    class Trap:
        def __init__(self, here):
            self.here = here

        def __reduce__(self):
            return _sprung, (self.here,)

    import os

    assert face.submit(lambda trap: trap, Trap(os.getpid())).result() != os.getpid()
    assert face.map(lambda number, trap: trap, [1, 2], trap=Trap(os.getpid()))[1].result() != os.getpid()


def _sprung(pid):
    import os

    # The scheduler of the tests lives in this process.
    assert os.getpid() != pid, "unpickled at the scheduler"
    return os.getpid()


def test_what_cannot_travel_is_named(mesh):
    import threading

    import computemesh as face
    from computemesh.exceptions import SerializationError

    lock = threading.Lock()
    with pytest.raises(SerializationError, match=r"argument number 2 of `pow`, a lock"):
        face.submit(pow, 2, lock)
    with pytest.raises(SerializationError, match=r"argument x of `.*<lambda>`, a lock"):
        face.submit(lambda x: x, x=lock)
    with pytest.raises(SerializationError, match=r"the argument `x` of"):
        face.map(lambda _, x: x, [1], x=lock)
    with pytest.raises(SerializationError, match="Cannot send the function"):
        face.submit(lambda: lock)


def test_call_overrides_configured_defaults(mesh):
    import computemesh as face

    with dask.config.set({"computemesh.tasks.executor": "thread", "computemesh.tasks.retries": 3}):
        tries = face.submit(_fails_twice, str(id(tries_of := object())))
        assert tries.result() == 3
        with pytest.raises(ZeroDivisionError):
            face.submit(lambda: 1 / 0, retries=0).result()
    del tries_of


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


def test_an_edit_is_noticed_with_autoreload(notebook, tmp_path, monkeypatch):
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
    import computemesh as sdk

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
        futures = [sdk.submit(task, callback, 5), *sdk.map(task, [callback] * 2, value=mesh.client.submit(abs, -5))]
        assert sdk.gather(futures) == [expected] * 3
        assert run_locally(task, [callback, 5], {}) == expected


def test_shared_constant_sends_function_once():
    names = {"__name__": "__main__", "factor": 2}
    exec("def task(callback): return callback() * factor\ndef callback(): return factor", names)
    row = pack_arguments(names["task"], [names["callback"]], {}, {}, pack(names["task"], {}))
    assert FUNCTION_KEY not in [part.name for part in row.parts]
