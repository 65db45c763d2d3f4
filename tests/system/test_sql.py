"""SQL jobs give the same answers as one DuckDB process. The nodes have only the base package."""

from __future__ import annotations

import gzip
import json
from collections.abc import Iterator
from pathlib import Path

import duckdb
import pandas as pd
import pytest

import computemesh as mesh
from computemesh.exceptions import ComputeMeshError
from computemesh.security.credentials import HOME_VARIABLE
from computemesh.testing import MeshHarness
from tests.system.kernels import start_kernel, start_mesh
from tests.system.test_batch_cli import Terminal

pytestmark = pytest.mark.e2e

SALES = """
    SELECT range AS id, 2020 + range % 3 AS year, ['a b', 'c/d', NULL, 'e'][range % 4 + 1] AS shop,
        CAST(range % 97 / 4 AS DECIMAL(9, 2)) AS price, TIMESTAMPTZ '2024-03-09 00:00:00Z' + to_hours(range) AS sold
    FROM range(3000)
"""
QUERIES = {
    "filter": ("SELECT * FROM input WHERE id % 7 = 0; -- comment", "FROM results ORDER BY id", ""),
    "no rows": ("SELECT * FROM input WHERE id < 0", None, ""),
    "mean": (
        "SELECT shop, sum(price) AS total, count(*) AS n FROM input GROUP BY shop",
        "SELECT shop, sum(total) / sum(n) AS mean FROM results GROUP BY shop ORDER BY shop",
        "SELECT shop, sum(price) / count(*) AS mean FROM input GROUP BY shop ORDER BY shop",
    ),
    "distinct": (
        "SELECT DISTINCT price FROM input",
        "SELECT count(DISTINCT price) AS n FROM results",
        "SELECT count(DISTINCT price) AS n FROM input",
    ),
    "top": (
        "FROM input ORDER BY price DESC, id LIMIT 5",
        "FROM results ORDER BY price DESC, id LIMIT 5",
        "FROM input ORDER BY price DESC, id LIMIT 5",
    ),
    "window": ("SELECT id, rank() OVER (PARTITION BY year ORDER BY price) FROM input", "FROM results ORDER BY id", ""),
}
FILES = {
    "csv types": {"a.csv": "x,y\n1,1.50\n", "b[1].csv": "Y;x;z\nabc;2.5;true\n", "it's.csv": "x,y\n,007\n"},
    "csv late fraction": {"a.csv": "x\n" + "1\n" * 50_000 + "1.5\n", "b.csv": "x\n2\n"},
    "csv dates": {"a.csv": "x,d\n1,13/01/2020\n", "b.csv": "x,d\n2,2021-02-03\n"},
    "csv empty": {"a.csv": "x,y\n", "b.csv": "", "c.csv.gz": "x,y\n1,2\n"},
    "json": {
        "a.json": '{"x": 1, "s": {"a": 1}, "d": "2020-01-13", "t": "2020-01-13T10:00:00Z"}\n',
        "b.json": '[{"x": "one", "s": {"b": [2]}, "y": 1.5}]',
        "c.json": "[]",
        "d.json": "",
    },
    "hive csv": {"k=1/a.csv": "x\n1\n", "k=1/b.csv": "x,y\n2,3\n", "k=02/a.csv": "x\n4\n", "k=z/a.csv": "x\n5\n"},
    "hive csv case": {"K=1/a.csv": "x,k\n1,7\n", "K=2/a.csv": "x,k\n2,8\n"},
    "hive json": {"k=1/a.json": '{"x": 1}', "k=NULL/a.json": '{"x": 2.5}'},
}
VALUES = [
    "170141183460469231731687303715884105727::HUGEINT",
    "[{'a': 9007199254740993::HUGEINT}, NULL]",
    "MAP {1: 9007199254740993::UHUGEINT}",
    "[1, 2]::INT[2]",
    "INTERVAL '-1 month 3 microseconds'",
    "TIMETZ '10:00:00+05'",
    "TIMESTAMP_NS '2020-01-01 00:00:00.123456789'",
    "TIMESTAMP_S '2020-01-01 00:00:01'",
    "'b'::ENUM('b', 'a')",
    "'0101'::BIT",
    "'nan'::DOUBLE",
    "'\\xFF'::BLOB",
    "'{\"a\": 1}'::JSON",
    "1234567890123456789012345678.0123456789",
    "NULL",
]


@pytest.fixture(scope="module", autouse=True)
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with (
        start_mesh(tmp_path_factory.mktemp("mesh"), "desk", bare=True) as harness,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv(HOME_VARIABLE, str(harness.get_home("alice")))
        yield harness


@pytest.fixture(scope="module")
def sales(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("sales")
    duckdb.connect().execute(f"COPY ({SALES}) TO '{directory}' (FORMAT parquet, PARTITION_BY year)")
    (directory / "_SUCCESS").touch()
    return directory


@pytest.fixture
def alice(cluster: MeshHarness, tmp_path: Path) -> Terminal:
    return Terminal(cluster.get_home("alice"), tmp_path)


def query_locally(source: str, query: str) -> pd.DataFrame:
    with duckdb.connect() as connection:
        connection.execute(f"CREATE VIEW input AS FROM {source}")
        return connection.sql(query).df()


@pytest.mark.parametrize("case", QUERIES)
def test_queries(sales: Path, case: str) -> None:
    query, combine, whole = QUERIES[case]
    expected = query_locally(f"'{sales}/*/*.parquet'", whole or f"FROM ({query.split(';')[0]}) ORDER BY id")
    pd.testing.assert_frame_equal(mesh.sql(query, sales, combine), expected, check_exact=True)


@pytest.mark.parametrize("case", FILES)
def test_files_share_types(tmp_path: Path, case: str) -> None:
    for name, text in FILES[case].items():
        (path := tmp_path / name).parent.mkdir(exist_ok=True)
        path.write_bytes(gzip.compress(text.encode()) if name.endswith(".gz") else text.encode())
    paths = [str(tmp_path / name).replace("[", "[[]") for name, text in sorted(FILES[case].items()) if text]
    source = f"read_{'csv' if 'csv' in case else 'json'}({paths}, union_by_name = true, sample_size = -1)"
    source = source.replace('"', "'").replace("it's", "it''s")
    query = "SELECT *, typeof(COLUMNS(*)) FROM input"
    actual, expected = mesh.sql(query, tmp_path), query_locally(source, f"FROM ({query})")
    pd.testing.assert_frame_equal(actual, expected, check_exact=True)


def test_parquet_columns_differ(tmp_path: Path) -> None:
    for name, query in {"a": "1 AS x, {'a': 1} AS s", "b": "{'b': 2} AS s, 2.5 AS x, 'y' AS y"}.items():
        duckdb.connect().execute(f"COPY (SELECT {query}) TO '{tmp_path}/{name}.parquet'")
    expected = query_locally(f"read_parquet('{tmp_path}/*', union_by_name = true)", "FROM input")
    pd.testing.assert_frame_equal(mesh.sql("FROM input", f"{tmp_path}/*.parquet"), expected)


def test_values_survive_parquet(sales: Path) -> None:
    query = f"SELECT {', '.join(f'{value} AS v{index}' for index, value in enumerate(VALUES))}"
    show = "SELECT DISTINCT COLUMNS(*)::VARCHAR, typeof(COLUMNS(* EXCLUDE v14)) FROM"
    expected = duckdb.connect().sql(f"FROM ({show} ({query}))").df()
    pd.testing.assert_frame_equal(mesh.sql(query, sales, f"{show} results"), expected)


def test_sums_are_exact(sales: Path) -> None:
    query = "SELECT sum(9007199254740993) AS wide, sum(id) AS narrow FROM input"
    frame = mesh.sql(query, sales, "SELECT sum(wide) AS wide, sum(narrow) AS narrow FROM results")
    assert frame.to_dict("records") == [{"wide": 3000 * 9007199254740993, "narrow": sum(range(3000))}]
    assert frame["narrow"].dtype == "int64"


def test_task_uses_its_share(sales: Path) -> None:
    query = "SELECT current_setting('threads') AS threads, current_setting('memory_limit') AS memory"
    assert mesh.sql(query, sales, ram="1GiB").values.tolist() == [[1, "768.0 MiB"]] * 3


def test_failed_task_gives_no_answer(sales: Path) -> None:
    with pytest.raises(ComputeMeshError, match="bad year"):
        mesh.sql("SELECT if(year = 2021, error('bad year'), id) FROM input", sales, retries=0)


def test_command_and_later_results(alice: Terminal, sales: Path, tmp_path: Path) -> None:
    query = "SELECT sum(4000000000000001) AS n FROM input"
    job = alice.mesh("sql", query, str(sales), "--combine", "SELECT sum(n) AS n FROM results", "--name", "n")[0].strip()
    total = 3000 * 4000000000000001
    assert alice.mesh("jobs", "results", job, "--wait")[0].split() == ["n", str(total)]
    assert alice.mesh("jobs", "results", "n", "--csv")[0] == f"n\n{total}\n"
    assert json.loads(alice.mesh("jobs", "results", "n", "--json")[0]) == [{"n": total}]
    alice.mesh("jobs", "results", "n", "--out", "n.parquet")
    assert duckdb.sql(f"FROM '{tmp_path}/n.parquet'").fetchall() == [(total,)]
    assert mesh.job("n").result()["n"].tolist() == [total]


def test_submitter_time_zone(alice: Terminal, sales: Path) -> None:
    query = "SELECT sold::DATE AS day, count(*) AS n FROM input GROUP BY day"
    combine = "SELECT day::TIMESTAMPTZ AS day, sum(n) AS n FROM results GROUP BY ALL ORDER BY ALL LIMIT 1"
    alice.variables["TZ"] = "America/New_York"
    job = alice.mesh("sql", query, str(sales), "--combine", combine)[0].strip()
    alice.variables["TZ"] = "Asia/Tokyo"
    assert alice.mesh("jobs", "results", job, "--wait", "--csv")[0] == "day,n\n2024-03-08 00:00:00-05,5\n"


def test_join_and_column_type(alice: Terminal, tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text('{"d": "13-01-20", "shop": 1}')
    (tmp_path / "shops.csv").write_text("shop,city\n1,Oslo\n")
    query = "SELECT d, city FROM input JOIN 'shops.csv' USING (shop)"
    alice.mesh("sql", query, "a.json", "--input", "shops.csv", "--column-type", "d=VARCHAR", "--out", "out.parquet")
    assert duckdb.sql(f"FROM '{tmp_path}/out.parquet'").fetchall() == [("13-01-20", "Oslo")]


def test_unfinished_job_gives_no_answer(alice: Terminal, sales: Path) -> None:
    query = "SELECT count(*) FROM input, range(1000000000000) WHERE year = 2022 AND hash(id + range) = 1"
    job = mesh.sql(query, sales, wait=False)
    try:
        out, err = alice.mesh("jobs", "results", job.id, "--csv", code=1)
    finally:
        job.cancel()
    assert (out, "no answer" in err, "Traceback" in err) == ("", True, False)


def test_hidden_file_is_refused(alice: Terminal, tmp_path: Path) -> None:
    (tmp_path / ".meshignore").write_text("private.csv\n")
    for name in ("public.csv", "private.csv"):
        (tmp_path / name).write_text("x\n1\n")
    assert "private.csv is hidden" in alice.mesh("sql", "FROM input", ".", code=1)[1]


def test_notebook(cluster: MeshHarness, sales: Path) -> None:
    with start_kernel(sales.parent, cluster.get_home("alice")) as kernel:
        kernel.run("import computemesh as mesh")
        assert kernel.value(f"mesh.sql('SELECT count(*) AS n FROM input', '{sales.name}').n.tolist()") == [1000] * 3
