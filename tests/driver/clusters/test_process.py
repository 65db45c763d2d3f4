"""Choice of the scheduler's sandbox, the record of its process, and its output."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from computemesh.driver.clusters.process import ProcessState, SchedulerProcess, read_lines
from computemesh.exceptions import ConfigurationError
from computemesh.sandbox import scheduler
from computemesh.sandbox.layers import Layer


def test_explicit_sandbox_has_no_fallback(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigurationError, match="computemesh.driver.sandbox is bubblewrap, but"):
        scheduler.choose_sandbox("bubblewrap", tmp_path)


@pytest.mark.sandbox
def test_secrets_in_system_directory_are_hidden(tmp_path, monkeypatch):
    opt = tmp_path / "opt"
    files = ["clone/.demo/driver/authority.key", "clone/.demo/n1/node/own.key", "ui.key", "clone/.venv/a.py", "tool"]
    for name in files:
        (opt / name).parent.mkdir(parents=True, exist_ok=True)
        (opt / name).touch()
    (opt / "loop").symlink_to(opt)
    monkeypatch.setattr(scheduler, "SYSTEM", (*scheduler.SYSTEM, str(opt)))
    monkeypatch.setenv("PYTHONPATH", str(opt / "clone/.venv"))
    sandbox = scheduler.choose_sandbox("auto", opt / "clone/.demo", [opt / "ui.key"])
    assert sandbox.layer in scheduler.ISOLATING_LAYERS
    readable = [Path(path).resolve() for path in sandbox.confinement.readable]
    assert [name for name in files if any(map((opt / name).is_relative_to, readable))] == files[3:]


def test_reused_pid_is_not_killed(tmp_path):
    file = tmp_path / "scheduler.json"
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE, start_new_session=True) as other:
        file.write_bytes(msgspec.json.encode(ProcessState(other.pid, "earlier", Layer.OFF, None, str(tmp_path / "w"))))
        asyncio.run(SchedulerProcess.find(file).remove())
        other.communicate(b"\n")
    assert other.returncode == 0
    assert not file.exists()


async def test_carriage_return_ends_line():
    reader, writer = os.pipe()
    os.write(writer, b"a\rb\r\nc")
    os.close(writer)
    assert [line async for line in read_lines(os.fdopen(reader, "rb"))] == ["a", "b", "c"]


@pytest.mark.sandbox
def test_file_limit_is_below_that_of_router(tmp_path, monkeypatch):
    sandbox = scheduler.choose_sandbox("auto", tmp_path / "home").with_work(tmp_path)
    monkeypatch.setattr("resource.getrlimit", lambda kind: (1024, 4096))
    assert sandbox.confinement.open_files == 2048
