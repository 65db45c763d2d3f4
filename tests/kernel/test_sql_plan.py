"""Planning of SQL jobs, and the isolation of their combining query."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import duckdb
import pytest

from computemesh.exceptions import ComputeMeshError, ConfigurationError, InvalidJobError
from computemesh.kernel.batch import sql_job
from computemesh.kernel.batch.sql import SqlPlan, open_result, plan_job
from computemesh.models.batch import ExecutorKind, JobRequest, JobSpec, SqlColumn, SqlSettings

SETTINGS = SqlSettings("csv", (), (SqlColumn("x", "HUGEINT"),), ("VARCHAR",))


def write_files(directory: Path, files: dict[str, str]) -> list[Path]:
    for name, text in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    return [directory]


def fetch(paths: Sequence[Path]) -> None:
    for path in paths:
        duckdb.execute(f"COPY (SELECT '9223372036854775807' AS c0) TO '{path}'")


@pytest.mark.parametrize(
    ("query", "combine", "message"),
    [
        ("SELEC 1", None, "syntax error"),
        ("CREATE TABLE t AS SELECT 1", None, "one SELECT"),
        ("SELECT 1; SELECT 2", None, "one SELECT"),
        ("SELECT y FROM input", None, '"y"'),
        ("SELECT union_value(a := x) FROM input", None, "cannot be stored exactly"),
        ("FROM input", "COPY results TO 'out.csv'", "one SELECT"),
        ("FROM input", "FROM input", "Invalid combining query"),
    ],
)
def test_invalid_query(tmp_path: Path, query: str, combine: str | None, message: str) -> None:
    with pytest.raises(InvalidJobError, match=message):
        plan_job(query, write_files(tmp_path, {"a.csv": "x\n1\n"}), combine)


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({}, "No file matches"),
        ({"a.csv": ""}, "are empty"),
        ({"a.parquet": ""}, "a.parquet"),
        ({"a.csv": "x\n1", "part-0": "x\n1"}, "part-0 is unknown"),
        ({"a.csv": "x\n1", "b.json": "{}"}, "different formats"),
        ({"a.csv": "x\n1", "k=1/a.csv": "x\n1"}, "different partition keys"),
        ({"a.json": '{"d": "13-01-20"}'}, "ISO 8601"),
        ({"a.json": '{"x": 1}', "b.json": '{"X": 2}'}, "only in case"),
    ],
)
def test_invalid_files(tmp_path: Path, files: dict[str, str], message: str) -> None:
    with pytest.raises(InvalidJobError, match=message):
        plan_job("FROM input", write_files(tmp_path, files))


def test_partitions(tmp_path: Path) -> None:
    paths = write_files(tmp_path, dict.fromkeys(["k=1/a.csv", "k=1/b.csv", "k=2/a.csv"], "x\n1\n"))
    assert [len(task) for task in plan_job("FROM input", [*paths, tmp_path / "k=1/a.csv"]).tasks] == [2, 1]
    assert len(plan_job("FROM input", paths, per_file=True).tasks) == 3


def test_missing_duckdb(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "duckdb", None)
    with pytest.raises(ConfigurationError, match="SQL jobs need DuckDB. Run `pip install"):
        plan_job("FROM input", ["a.csv"])


@pytest.mark.parametrize(
    ("combine", "message"),
    [
        ("FROM read_text('{}')", "Permission"),
        ("FROM read_text(current_setting('allowed_directories')[1] || '../../../../../../{}')", "Permission"),
        ("COPY results TO '{}'", "one SELECT"),
    ],
)
def test_combine_cannot_access_files(tmp_path: Path, combine: str, message: str) -> None:
    (secret := tmp_path / "secret").write_text("secret")
    settings = replace(SETTINGS, combine=combine.format(secret))
    with pytest.raises(ComputeMeshError, match=message), open_result(settings, [1], fetch):
        pass


def test_wrong_row_count() -> None:
    with pytest.raises(ComputeMeshError, match="task 1 has unexpected rows"), open_result(SETTINGS, [1, 2], fetch):
        pass


def test_parquet_keeps_wide_integers(tmp_path: Path) -> None:
    with open_result(replace(SETTINGS, combine="SELECT sum(x) FROM results"), [1, 1], fetch) as table:
        table.write_parquet(tmp_path / "out.parquet")
    assert duckdb.sql(f"FROM '{tmp_path}/out.parquet'").fetchall() == [(2**64 - 2,)]


def test_file_changes_after_inference(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def plan_and_append(*arguments: object) -> SqlPlan:
        plan = plan_job(*arguments)
        write_files(tmp_path, {"a.csv": "x\n1\n1.5\n"})  # A task would round this value.
        return plan

    write_files(tmp_path, {"a.csv": "x\n1\n"})
    monkeypatch.setattr(sql_job, "plan_job", plan_and_append)
    monkeypatch.setattr(sql_job, "submit_job", lambda *_: pytest.fail("The job was submitted."))
    with pytest.raises(InvalidJobError, match=r"a\.csv changed"):
        sql_job.submit_sql(None, JobRequest(JobSpec(ExecutorKind.SQL, "FROM input"), []), [str(tmp_path)])


def test_tilde_without_user() -> None:
    with pytest.raises(InvalidJobError, match="No file matches"):
        plan_job("FROM input", ["~no-such-user/a.csv"])
    with pytest.raises(ConfigurationError, match="Cannot write"):
        sql_job.check_destination("~no-such-user/a.parquet")
