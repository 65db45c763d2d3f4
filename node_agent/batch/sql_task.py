"""The program of an SQL task. It runs in the job's environment, and can import only DuckDB and the standard library.

Its arguments are the query, the job's `SqlSettings` as JSON, the output file and the number of threads.
"""

from __future__ import annotations

import glob
import json
import os
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import duckdb

MEMORY_FRACTION = 0.75
"""The part of the task's memory for DuckDB's buffers. Python and some operators allocate memory outside of them."""


def _quote(text: str, mark: str = "'") -> str:
    return mark + text.replace(mark, 2 * mark) + mark


def _format_types(types: Mapping[str, str]) -> str:
    return "{" + ", ".join(f"{_quote(name)}: {_quote(kind)}" for name, kind in types.items()) + "}"


def _select_columns(types: Mapping[str, str], present: Sequence[str]) -> str:
    """Return a select list with all columns in `types`. Those that are not `present` are NULL."""
    found, columns = {name.lower() for name in present}, []
    for name, kind in types.items():
        identifier = _quote(name, '"')
        columns.append(f"CAST({identifier if name.lower() in found else 'NULL'} AS {kind}) AS {identifier}")
    return ", ".join(columns)


def _select_file(
    connection: duckdb.DuckDBPyConnection, path: str, file_format: str, types: Mapping[str, str], keys: Sequence[str]
) -> str:
    """Return a query that reads one file with the columns and types of the whole job."""
    if not Path(path).stat().st_size:
        return f"SELECT {_select_columns(types, ())} WHERE false"
    options = [_quote(glob.escape(path)), f"hive_partitioning = {bool(keys)}"]
    by_name = {name.lower(): kind for name, kind in types.items()}
    if keys:
        options.append(f"hive_types = {_format_types({key: by_name[key.lower()] for key in keys})}")
    # Text is parsed as the job's type. A cast from the file's own type would turn 1.50 into '1.5'.
    stored = {name: kind for name, kind in types.items() if name not in keys}
    if file_format == "json":
        options.append(f"columns = {_format_types(stored)}")
    elif file_format == "csv":
        options.append("sample_size = -1")
    present = connection.sql(f"FROM read_{file_format}({', '.join(options)})").columns
    if file_format == "csv":
        options.append(
            f"types = {_format_types({name: by_name[name.lower()] for name in present if name not in keys})}"
        )
    return f"SELECT {_select_columns(types, present)} FROM read_{file_format}({', '.join(options)})"  # noqa: S608


def _main(query: str, settings_json: str, output: str, threads: str) -> None:
    settings, paths = json.loads(settings_json), json.loads(sys.stdin.buffer.read())["files"]
    memory = int(MEMORY_FRACTION * int(os.environ["MESH_MEMORY"]))
    connection = duckdb.connect(
        config={
            "threads": threads,
            "memory_limit": f"{memory}B",
            "temp_directory": tempfile.mkdtemp(),
            "autoinstall_known_extensions": False,
        }
    )
    connection.execute(f"SET TimeZone = {_quote(settings['time_zone'])}; SET Calendar = 'gregorian'")
    connection.execute(f"SET enable_progress_bar = false; SET max_expression_depth = {1000 + 2 * len(paths)}")
    types = {column["name"]: column["type"] for column in settings["input_columns"]}
    selects = (_select_file(connection, path, settings["format"], types, settings["partition_keys"]) for path in paths)
    connection.execute(f"CREATE VIEW input AS {' UNION ALL '.join(selects)}")
    connection.execute(f"CREATE VIEW task_result AS {query}")
    result = connection.view("task_result")
    expected = [connection.sqltype(column["type"]) for column in settings["result_columns"]]
    if list(map(str, result.types)) != list(map(str, expected)):
        sys.exit(f"The result has the types {result.types} on this node, but {expected} at submission. Add casts.")
    casts = (f"CAST(#{index + 1} AS {kind}) AS c{index}" for index, kind in enumerate(settings["stored_types"]))
    copy = f"COPY (SELECT {', '.join(casts)} FROM task_result) TO {_quote(output)} (FORMAT parquet)"  # noqa: S608
    print(connection.execute(copy).fetchall()[0][0])


if __name__ == "__main__":
    try:
        _main(*sys.argv[1:])
    except duckdb.Error as error:
        sys.exit(str(error))
