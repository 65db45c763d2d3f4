"""Payloads, input files, result tables and command errors, without a mesh."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from computemesh.cli import mesh
from computemesh.exceptions import ConfigurationError, InvalidJobError, JobFailedError
from computemesh.kernel.batch.cli import submit
from computemesh.kernel.batch.handle import BatchJob
from computemesh.kernel.batch.inputs import InputFiles
from computemesh.kernel.batch.payloads import parse_payloads
from computemesh.kernel.batch.results import LogFormatter, to_table
from computemesh.kernel.batch.submission import add_environment, build_tasks, find_placement_field
from computemesh.models.batch import ExecutorKind, JobFile, JobInfo, JobSpec, LogEntry, TaskCounts, TaskInfo, TaskState
from computemesh.models.environment import EnvironmentSpec, Package
from computemesh.models.requirements import REQUIREMENT_FIELDS, Requirement


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


def create(*names: str) -> None:
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text("")


def list_paths(files) -> list[str]:
    return [file.path for file in files]


@pytest.mark.parametrize("form", [b"[\n%s,\n%s\n]\n", b"%s\r\n\r\n%s", b"\xef\xbb\xbf[%s,%s]"])
def test_payloads_are_unchanged(form):
    payloads = (b'{"x": 1.10, "y": 1e400, "z": 123456789012345678901234567890}', '{"é": "\\n"}'.encode())
    assert parse_payloads(form % payloads, "p") == list(payloads)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{}\n\n{"x": }', "line 3: Payload 1 is not valid JSON"),
        ("[{}, 3]", "Payload 1 is not a JSON object"),
        ('[{}, {"x": NaN}]', "Payload 1 .* no NaN"),
        ('{"a": {"x": 1, "x": 2}}', "Payload 0 .* 'x' is repeated"),
        ('{}\n{"cost": -1}', "line 2: Payload 1 has the cost -1"),
        ('[{"cost": true}]', "Payload 0 has the cost true"),
        ("[{},]", "Payload 1 is not valid JSON"),
        ("[{} {}]", "Payload 0 is followed by neither"),
        ("[{}]\n[{}]", "line 2: Text follows"),
        ("[]", "no payloads"),
        ("", "no payloads"),
    ],
)
def test_invalid_payloads(text, message):
    with pytest.raises(InvalidJobError, match=message):
        parse_payloads(text.encode(), "p")


@pytest.mark.parametrize("pattern", [".", "data", "**/*", "data/*"])
def test_credentials_are_skipped(pattern):
    create("data/a.csv", "data/.env", "data/.ssh/id", "data/me/own.key", "data/me/identity.json", "data/x.secret")
    create("../outside")
    Path(".meshignore").write_text("*.secret")
    Path("data/link").symlink_to("../../outside")
    Path("data/alias").symlink_to(".env")
    files = InputFiles()
    assert list_paths(files.add_pattern(pattern)) == ["data/a.csv"]
    assert {"data/link", "data/me", "data/x.secret"} <= files.skipped
    assert list_paths(files.add_pattern("data/.env")) == ["data/.env"]


def test_outside_paths_get_base_names():
    create("../data/a", "../data/.env", "../b")
    shared, _ = build_tasks(InputFiles(), [], ["../data", "../b", "../data/*"])
    assert list_paths(shared) == ["data/a", "b", "a"]


def test_placeholders_select_task_inputs():
    create("data/1.csv", "data/[1].csv")
    _, tasks = build_tasks(InputFiles(), [b'{"n": 1}', b'{"n": "[1]"}'], ["data/{n}.*"])
    assert [list_paths(task.inputs) for task in tasks] == [["data/1.csv"], ["data/[1].csv"]]
    for payload in (b"{}", b'{"n": "*"}'):
        with pytest.raises(InvalidJobError, match="Payload 1: "):
            build_tasks(InputFiles(), [b'{"n": 1}', payload], ["data/{n}.csv"])


def test_script_includes_local_modules():
    create("src/toolbox/__init__.py", "src/toolbox/.env", "src/unused.py")
    Path("src/main.py").write_text("import json, numpy\ndef f():\n    import helper")
    Path("src/helper.py").write_text("import toolbox")
    paths = list_paths(InputFiles().add_script(Path("src/main.py")))
    assert paths == ["src/main.py", "src/helper.py", "src/toolbox/__init__.py"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("submit missing.py", "Cannot read the script missing.py"),
        ("submit broken.py", "not valid Python"),
        ("submit", "Pass a script"),
        ("submit ok.py --input nothing", "matches no file"),
        ("submit ok.py --timeout 0", "positive duration"),
        ("submit ok.py --ram 8", "ram="),
        ("submit ok.py --env a --no-env", "NAME=VALUE"),
        ("submit ok.py --pass-env NO_SUCH_VARIABLE", "NO_SUCH_VARIABLE"),
        ("batch ok.py --detach --checkpoint", "--checkpoint needs"),
        ("batch ok.py", "Pass --out"),
    ],
)
def test_command_errors(arguments, message):
    create("ok.py")
    Path("broken.py").write_text("def")
    result = CliRunner().invoke(mesh, arguments.split())
    assert isinstance(result.exception, SystemExit)
    assert message in result.output


def test_every_requirement_is_an_option():
    assert set(REQUIREMENT_FIELDS) <= {parameter.name for parameter in submit.params}


def test_imports_are_light():
    modules = "computemesh.kernel.batch.terminal, computemesh.kernel.serialization.modules"
    source = f"import sys, {modules}; sys.exit(bool({{'distributed', 'pandas'}} & set(sys.modules)))"
    subprocess.run([sys.executable, "-c", source], check=True)


def test_columns_do_not_clash():
    tasks = [
        TaskInfo(0, TaskState.SUCCEEDED, '{"x": 1, "state": 2, "result.x": 3, "result": 4}', '{"x": 5}'),
        TaskInfo(1, TaskState.SUCCEEDED, "{}", "6"),
    ]
    columns, rows = to_table(tasks)
    assert columns[:8] == "task state x payload.state result.x payload.result result.result.x result".split()  # noqa: SIM905
    assert [row[2:8] for row in rows] == [[1, 2, 3, 4, 5, None], [None] * 5 + [6]]


def test_log_lines_name_their_task():
    entries = [(0, "a"), (0, "b"), (1, "\x1b\rc\n"), (0, "d\n")]
    formatter = LogFormatter(prefix=True)
    text = "".join(formatter.format(LogEntry(0, task, "", text)) for task, text in entries)
    assert text == "[0] ab\n[1] \\x1b\n[1] c\n[0] d\n"


def open_failed_job(task: TaskInfo, error: str = "") -> BatchJob:
    info = JobInfo("job-1", "ada", "", "shell", "", TaskState.FAILED, TaskCounts(failed=1), 0.0, error=error)
    return BatchJob(SimpleNamespace(get=lambda *_: info, iterate_tasks=lambda _: [task]), info)


def test_result_reports_job_error():
    with pytest.raises(JobFailedError, match="Task 0 failed: No node"):
        open_failed_job(TaskInfo(0, TaskState.FAILED, "{}", error="older"), "No node can build it.").result()


@pytest.mark.parametrize("path", ["../../x", "/x", "link/x"])
def test_download_stays_in_directory(path):
    Path("out/0").mkdir(parents=True)
    Path("out/0/link").symlink_to("../..")
    job = open_failed_job(TaskInfo(0, TaskState.FAILED, "{}", outputs=(JobFile(path, "0" * 64, 0),)))
    with pytest.raises((InvalidJobError, ConfigurationError), match="Invalid path|contains a link"):
        job.download_files("out")


def test_placement_fields_are_detected():
    tasks = build_tasks(InputFiles(), [b'{"device": "gpu", "a": {"gpu": 1}}', b'{"gpu_memory_mb": 8000}'])[1]
    assert (find_placement_field(tasks[:1]), find_placement_field(tasks)) == ("", "gpu_memory_mb")


def test_required_packages_refer_to_environment():
    spec = JobSpec(ExecutorKind.SHELL, "true", requirement=Requirement(packages=("six>=1.16",)))
    assert not add_environment(spec, EnvironmentSpec("3.11", (Package("six", "1.17"),))).requirement
    with pytest.raises(InvalidJobError, match="environment has six 1.0, needs >=1.16"):
        add_environment(spec, EnvironmentSpec("3.11", (Package("six", "1.0"),)))
