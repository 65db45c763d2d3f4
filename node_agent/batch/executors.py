"""Executors, which turn a job's command into a process and that process's last line into a result."""

from __future__ import annotations

import json
import re
import sys
from importlib.resources import files
from typing import Protocol

import msgspec

from computemesh.models.batch import SQL_OUTPUT, ExecutorKind, JobSpec, is_json
from computemesh.protocol.batch import Outcome


class TaskFailedError(Exception):
    """An attempt has failed because of the task, and not because of the node."""

    outcome = Outcome.FAILED


class Executor(Protocol):
    """One kind of batch task. The agent provides the sandbox, the files, the limits and the logs for all kinds."""

    def build_command(self, spec: JobSpec, python: str) -> tuple[str, ...]:
        """Return the program and its arguments. `python` is the interpreter of the job's environment."""

    def parse_result(self, line: str) -> str:
        """Return the result as JSON text, given the last line of stdout. Raise `TaskFailedError` if there is none."""


class ScriptExecutor:
    """Runs a Python script, whose last line of output must be JSON."""

    def build_command(self, spec: JobSpec, python: str) -> tuple[str, ...]:
        """Return the command that runs the script."""
        return python, f"./{spec.command}", *spec.arguments

    def parse_result(self, line: str) -> str:
        """Return `line` if it is JSON."""
        if not is_json(line):
            problem = f"The last line of stdout is not JSON: {line:.200}" if line else "The script printed nothing"
            raise TaskFailedError(f"{problem}. End the script with print(json.dumps(result)).")
        return line.strip()


class ShellExecutor:
    """Runs a command line. Most programs do not print JSON, so any other last line becomes a string."""

    def build_command(self, spec: JobSpec, python: str) -> tuple[str, ...]:
        """Return the command that runs the shell. The job's arguments become ``$1``, ``$2`` and so on."""
        if not spec.command:
            return "", *spec.arguments  # selects the image's entry point
        if sys.platform == "win32":
            return "cmd.exe", "/d", "/c", spec.command, *spec.arguments
        return "/bin/sh", "-c", spec.command, "sh", *spec.arguments

    def parse_result(self, line: str) -> str:
        """Return `line` if it is JSON, ``null`` if it is empty, and otherwise a JSON string."""
        return line.strip() if is_json(line) else json.dumps(line or None, ensure_ascii=False)


class SqlExecutor:
    """Runs a DuckDB query, which writes a Parquet file. The result is the number of rows."""

    def __init__(self) -> None:
        # The job's environment has only DuckDB, so the program is passed as text.
        self._program = files(__package__).joinpath("sql_task.py").read_text("utf-8")

    def build_command(self, spec: JobSpec, python: str) -> tuple[str, ...]:
        """Return the command that runs the query."""
        settings = msgspec.json.encode(spec.sql).decode()
        return python, "-P", "-c", self._program, spec.command, settings, SQL_OUTPUT, str(spec.slots)

    def parse_result(self, line: str) -> str:
        """Return `line` if it is a number of rows."""
        if not re.fullmatch(r"0|[1-9][0-9]{0,18}", line):
            raise TaskFailedError(f"The query did not report its number of rows: {line:.200}")
        return line


EXECUTORS: dict[ExecutorKind, Executor] = {
    ExecutorKind.SCRIPT: ScriptExecutor(),
    ExecutorKind.SHELL: ShellExecutor(),
    ExecutorKind.SQL: SqlExecutor(),
}
