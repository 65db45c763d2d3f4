"""Plans SQL jobs and combines their results, with this machine's DuckDB.

The plan fixes the types of the input and of the result for all tasks. Otherwise each task would infer its own.
"""

# ruff: noqa: S608 - the queries are the user's own, and all names and paths in them are quoted

from __future__ import annotations

import glob
import os
import re
import secrets
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Literal

from computemesh.exceptions import ComputeMeshError, ConfigurationError, InvalidJobError
from computemesh.kernel.batch.results import escape_text
from computemesh.models.batch import SqlColumn, SqlSettings
from computemesh.models.environment import EnvironmentSpec, Package

if TYPE_CHECKING:
    import pandas as pd
    from duckdb import DuckDBPyConnection, DuckDBPyRelation
    from duckdb.sqltypes import DuckDBPyType

FileFormat = Literal["parquet", "csv", "json"]

_FORMATS: dict[str, FileFormat] = {
    ".parquet": "parquet",
    ".pq": "parquet",
    ".csv": "csv",
    ".tsv": "csv",
    ".json": "json",
    ".jsonl": "json",
    ".ndjson": "json",
}
_EXACT_TYPES = re.compile(r"u?(tiny|small|big)int|u?integer|boolean|float|double|decimal|varchar|blob|uuid|date|time")
_EXACT_TIMESTAMPS = ("timestamp", "timestamp_ns", "timestamp with time zone")
_WIDE_INTEGERS = ("hugeint", "uhugeint", "bignum")
_TEXT_TYPES = (*_WIDE_INTEGERS, "bit", "enum", "interval", "null", "time with time zone", "time_ns")
"""The types that Parquet would round or change, and that text represents exactly."""


@dataclass(frozen=True, slots=True)
class SqlPlan:
    """An SQL job before its submission."""

    settings: SqlSettings
    tasks: list[dict[str, Path]]
    """For each task, the local source of each input path."""
    environment: EnvironmentSpec
    versions: dict[Path, tuple[int, int]]
    """The size and the modification time of each file before its types were inferred."""

    def check_unchanged(self) -> None:
        """Raise `InvalidJobError` if a file has changed. Tasks could round its new values or omit its new columns."""
        for file, planned in self.versions.items():
            if _get_version(file) != planned:
                raise InvalidJobError(f"{file} changed during the submission. Submit again when it is complete.")


def _get_version(file: Path) -> tuple[int, int]:
    status = file.stat()
    return status.st_size, status.st_mtime_ns


def plan_job(
    query: str,
    patterns: Iterable[str | os.PathLike[str]],
    combine: str | None = None,
    per_file: bool = False,
    types: Mapping[str, str] | None = None,
) -> SqlPlan:
    """Find the input files, infer their common types, and check the queries. See `computemesh.sql` for the parameters.

    Raises
    ------
    InvalidJobError
        If a file or a query is invalid.
    """
    with _connect("Cannot read the input files", InvalidJobError) as connection:
        _check_queries(connection, query, combine)
        files = find_files(patterns)
        versions = {file: _get_version(file) for file in files}
        file_format, keys = _get_common_format(files), _get_common_keys(files)
        columns = _infer_columns(connection, files, file_format, keys, types or {})
    groups: dict[object, dict[str, Path]] = {}
    for index, file in enumerate(files):
        partition = _get_partition(file)
        suffix = file.suffix if file.suffix in (".gz", ".zst") else ""
        group = groups.setdefault(frozenset(partition) if keys and not per_file else index, {})
        name = "".join(character if character.isalnum() else "_" for character in file.name.split(".")[0][:40])
        group["/".join(("mesh-input", *partition, f"{index}-{name}.{file_format}{suffix}"))] = file
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    environment = EnvironmentSpec(python, (Package("duckdb", version("duckdb")),))
    settings = plan_query(query, file_format, columns, keys, combine)
    return SqlPlan(settings, list(groups.values()), environment, versions)


def plan_query(
    query: str,
    file_format: FileFormat,
    columns: tuple[SqlColumn, ...],
    keys: tuple[str, ...] = (),
    combine: str | None = None,
) -> SqlSettings:
    """Return the settings of a job whose input has `columns`. The queries are bound to empty views, and do not run."""
    with _connect("Invalid query for the view `input`", InvalidJobError) as connection:
        _create_empty_view(connection, "input", columns)
        connection.execute(f"CREATE VIEW task_result AS {query}")
        result = connection.view("task_result")
        stored = tuple(_map_type(kind, _get_stored_type) for kind in result.types)
        time_zone = connection.sql("SELECT current_setting('TimeZone')").fetchall()[0][0]
        settings = SqlSettings(file_format, columns, _describe(result), stored, keys, time_zone, combine or "")
    if combine:
        with _connect("Invalid combining query for the view `results`", InvalidJobError) as connection:
            _restrict(connection, time_zone)
            _create_empty_view(connection, "results", settings.result_columns)
            connection.execute(f"CREATE VIEW answer AS {combine}")
    return settings


def find_files(patterns: Iterable[str | os.PathLike[str]]) -> list[Path]:
    """Return the files for paths, glob patterns and directories. A file that matches twice is listed once."""
    found: dict[Path, None] = {}
    for pattern in patterns:
        path = Path(os.path.expanduser(pattern))  # noqa: PTH111 - `Path.expanduser` raises for an unknown user
        matches = [path] if path.exists() else map(Path, sorted(glob.glob(str(path), recursive=True)))  # noqa: PTH207
        if not (files := [file for match in matches if match is path or _is_data(match) for file in _walk(match)]):
            raise InvalidJobError(f"No file matches {pattern}. Pass local files, glob patterns or directories.")
        found |= dict.fromkeys(Path(os.path.abspath(file)) for file in files)  # noqa: PTH100 - keeps links' names
    if not found:
        raise InvalidJobError("The query has no input. Pass files, glob patterns or directories.")
    return list(found)


def _walk(path: Path) -> Iterator[Path]:
    if not path.is_dir():
        yield path
        return
    for child in sorted(filter(_is_data, path.iterdir())):
        yield from _walk(child)


def _is_data(path: Path) -> bool:
    """Return False for hidden files and for the metadata of Spark and Hive, such as ``_SUCCESS``."""
    return "=" in path.name or not path.name.startswith((".", "_"))


def _get_common_format(files: Sequence[Path]) -> FileFormat:
    examples: dict[FileFormat, Path] = {}
    for file in files:
        suffix = Path(file.name.removesuffix(".gz").removesuffix(".zst")).suffix.lower()
        if suffix not in _FORMATS:
            raise InvalidJobError(f"The format of {file} is unknown. Select only files with {', '.join(_FORMATS)}.")
        examples.setdefault(_FORMATS[suffix], file)
    if len(examples) > 1:
        names = " and ".join(map(str, examples.values()))
        raise InvalidJobError(f"The files {names} have different formats. Select one format with a glob pattern.")
    return next(iter(examples))


def _get_partition(file: Path) -> list[str]:
    return [part for part in file.parent.parts if re.fullmatch(r"[^=]+=[^=]*", part)]


def _get_common_keys(files: Sequence[Path]) -> tuple[str, ...]:
    examples = {frozenset(part.split("=")[0] for part in _get_partition(file)): file for file in files}
    if len(examples) > 1:
        first, second, *_ = examples.values()
        raise InvalidJobError(f"{first} and {second} have different partition keys. Query them separately.")
    return tuple(sorted(next(iter(examples))))


def _infer_columns(
    connection: DuckDBPyConnection,
    files: Sequence[Path],
    file_format: FileFormat,
    keys: Sequence[str],
    types: Mapping[str, str],
) -> tuple[SqlColumn, ...]:
    # DuckDB invents a column for a CSV file without content. A Parquet file without content is damaged.
    paths = [glob.escape(str(file)) for file in files if file_format == "parquet" or file.stat().st_size]
    if not paths:
        raise InvalidJobError("All input files are empty, so their columns are unknown. Add a file with content.")
    source = f"[{', '.join(map(_quote, paths))}], hive_partitioning = {bool(keys)}"
    # With a sample, a later 1.5 in a column of integers would be rounded.
    sample = "" if file_format == "parquet" else ", sample_size = -1"
    relation = connection.sql(f"FROM read_{file_format}({source}, union_by_name = true{sample})")
    if unknown := types.keys() - set(relation.columns):
        raise InvalidJobError(f"The input has no column {min(unknown)!r}. Use one of {', '.join(relation.columns)}.")
    columns = tuple(
        SqlColumn(column.name, str(connection.sqltype(types[column.name]))) if column.name in types else column
        for column in _describe(relation)
    )
    if file_format == "json":
        _check_json(connection, relation, source, [column for column in columns if column.name not in (*types, *keys)])
    return columns


def _check_json(
    connection: DuckDBPyConnection, inferred: DuckDBPyRelation, source: str, columns: Sequence[SqlColumn]
) -> None:
    """Refuse columns that tasks would read differently.

    DuckDB infers date formats, and renames the key ``X`` to ``X_1`` if there is an ``x``. Types express neither.
    """
    import duckdb

    for column in columns:
        if re.search(r"DATE|TIMESTAMP|_\d+\b", f"{column.name} {column.type}"):
            checksum = f"sum(hash({_quote_name(column.name)}))"
            typed = f"FROM read_json({source}, columns = {{{_quote(column.name)}: {_quote(column.type)}}})"
            try:
                same = connection.sql(typed).aggregate(checksum).fetchall() == inferred.aggregate(checksum).fetchall()
            except (duckdb.InvalidInputException, duckdb.ConversionException):
                same = False
            if not same:
                raise InvalidJobError(
                    f"The JSON column {column.name!r} has dates that are not in ISO 8601 format, or keys that differ "
                    "only in case. Set the type of such dates to VARCHAR and use strptime, or rename the keys."
                )


class SqlResult:
    """The combined table of an SQL job. `open_result` creates it."""

    def __init__(self, connection: DuckDBPyConnection, directory: Path) -> None:
        self._connection, self._directory = connection, directory
        self._table = connection.table("answer")

    def __len__(self) -> int:
        return len(self._table)

    @property
    def columns(self) -> list[str]:
        """The names of the columns."""
        return self._table.columns

    def to_text_rows(self, limit: int) -> list[tuple[str | None, ...]]:
        """Return the first `limit` rows, with each value as text."""
        return self._table.limit(limit).project("CAST(COLUMNS(*) AS VARCHAR)").fetchall()

    def to_dataframe(self) -> pd.DataFrame:
        """Return the table. Integers stay exact: those beyond 64 bits become Python integers."""
        try:
            import pandas as pd
        except ImportError:
            raise ConfigurationError("A DataFrame needs pandas. Run `pip install 'duckdb>=2' pandas`.") from None

        def convert(kind: DuckDBPyType) -> str:
            return "VARCHAR" if kind.id in _WIDE_INTEGERS else str(kind)

        table = self._narrow_integers(["BIGINT"])
        frame = _cast(table, [_map_type(kind, convert) for kind in table.types]).df()
        for name, kind in zip(table.columns, table.types, strict=True):
            if kind.id in _WIDE_INTEGERS:
                frame[name] = pd.Series([None if pd.isna(text) else int(text) for text in frame[name]], dtype=object)
        return frame

    def write_parquet(self, destination: Path) -> None:
        """Write the table to a file, and replace `destination` with it."""
        partial = destination.with_name(f".{secrets.token_hex(8)}.part")
        try:
            shutil.move(self.export("parquet"), partial)
            partial.replace(destination)
        finally:
            partial.unlink(missing_ok=True)

    def export(self, file_format: FileFormat) -> Path:
        """Write the table to a temporary file, which exists until the result is closed."""
        table, path = self._table, self._directory / f"answer.{file_format}"
        if file_format == "parquet":
            table = self._narrow_integers(["BIGINT", "DECIMAL(38, 0)"])
            table = _cast(table, [_map_type(kind, _get_stored_type) for kind in table.types])
        table.create_view("export")
        options = ", ARRAY true" if file_format == "json" else ""
        self._connection.execute(f"COPY export TO {_quote(str(path))} (FORMAT {file_format}{options})")
        return path

    def _narrow_integers(self, candidates: Sequence[str]) -> DuckDBPyRelation:
        """Return the table, with the first of `candidates` that fits in place of each wide integer type."""
        import duckdb

        def narrow(index: int, kind: DuckDBPyType) -> str:
            for candidate in candidates:
                target = _map_type(kind, lambda leaf: candidate if leaf.id in _WIDE_INTEGERS else str(leaf))  # noqa: B023
                try:
                    self._table.aggregate(f"max(hash(CAST(#{index} AS {target})))").fetchall()
                except (duckdb.ConversionException, duckdb.OutOfRangeException):
                    continue
                return target
            return str(kind)

        types = enumerate(self._table.types, 1)
        wide = re.compile("HUGEINT|BIGNUM")
        return _cast(self._table, [narrow(*item) if wide.search(str(item[1])) else str(item[1]) for item in types])


@contextmanager
def open_result(
    settings: SqlSettings, rows: Sequence[int], fetch: Callable[[Sequence[Path]], None]
) -> Iterator[SqlResult]:
    """Combine the outputs of all tasks. DuckDB can access only a temporary directory with these outputs.

    Parameters
    ----------
    settings
        The settings of the job.
    rows
        The number of rows that each task has reported.
    fetch
        Writes the output of each task to the corresponding path.

    Raises
    ------
    ComputeMeshError
        If an output is invalid, or the combining query fails.
    """
    with TemporaryDirectory(prefix="mesh-sql-") as name, _connect("Cannot combine the results") as connection:
        directory = Path(name).resolve()
        _restrict(connection, settings.time_zone, directory)
        _check_queries(connection, None, settings.combine or None)
        fetch(outputs := [directory / f"{index}.parquet" for index in range(len(rows))])
        paths, schema = [_quote(glob.escape(str(path))) for path in outputs], None
        for index, count in enumerate(rows):
            part = connection.sql(f"FROM read_parquet({paths[index]}, hive_partitioning = false)")
            schema = schema or _describe(part)
            if len(part) != count or _describe(part) != schema:
                raise ComputeMeshError(f"The output of task {index} has unexpected rows or columns. Run the job again.")
        casts = ", ".join(
            f"CAST(c{index} AS {column.type}) AS {_quote_name(column.name)}"
            for index, column in enumerate(settings.result_columns)
        )
        source = f"read_parquet([{', '.join(paths)}], hive_partitioning = false)"
        connection.execute(f"CREATE VIEW results AS SELECT {casts} FROM {source}")
        connection.execute(f"CREATE TABLE answer AS {settings.combine or 'FROM results'}")
        yield SqlResult(connection, directory)


@contextmanager
def _connect(action: str, error_type: type[ComputeMeshError] = ComputeMeshError) -> Iterator[DuckDBPyConnection]:
    """Provide a new database. Errors of DuckDB and of files become an `error_type` that starts with `action`."""
    try:
        import duckdb
    except ImportError:
        raise ConfigurationError("SQL jobs need DuckDB. Run `pip install 'duckdb>=2' pandas`.") from None
    try:
        with duckdb.connect(config={"autoinstall_known_extensions": False}) as connection:
            # Replacements would let a query read the Python variables of this process.
            connection.execute("SET python_enable_replacements = false; SET enable_progress_bar = false")
            connection.execute("SET Calendar = 'gregorian'")
            yield connection
    except (ComputeMeshError, BrokenPipeError):
        raise
    except (duckdb.Error, OSError) as error:
        raise error_type(f"{action}. {escape_text(str(error))}") from None


def _restrict(connection: DuckDBPyConnection, time_zone: str, directory: Path | None = None) -> None:
    """Deny access to extensions, to the network, and to all files outside of `directory`."""
    connection.execute(f"SET TimeZone = {_quote(time_zone)}")
    connection.execute(f"SET temp_directory = {_quote(str(directory / 'spill') if directory else '')}")
    if directory:
        connection.execute(f"SET allowed_directories = [{_quote(str(directory))}]")
    connection.execute("SET autoload_known_extensions = false; SET enable_external_access = false")
    connection.execute("SET lock_configuration = true")


def _check_queries(connection: DuckDBPyConnection, query: str | None, combine: str | None) -> None:
    import duckdb

    for label, text in (("query", query), ("combining query", combine)):
        if text is None:
            continue
        try:
            statements = connection.extract_statements(text)
        except duckdb.Error as error:
            raise InvalidJobError(f"Invalid {label}. {error}") from None
        if [statement.type for statement in statements] != [duckdb.StatementType.SELECT]:
            raise InvalidJobError(f"Invalid {label} {text!r:.200}. Use exactly one SELECT statement.")


def _get_stored_type(kind: DuckDBPyType) -> str:
    if _EXACT_TYPES.fullmatch(kind.id) or kind.id in _EXACT_TIMESTAMPS:
        return str(kind)
    if kind.id in ("timestamp_s", "timestamp_ms"):
        return "TIMESTAMP"
    if kind.id in _TEXT_TYPES:
        return "VARCHAR"
    raise InvalidJobError(f"A result of the type {kind} cannot be stored exactly in Parquet. Cast it to another type.")


def _map_type(kind: DuckDBPyType, convert: Callable[[DuckDBPyType], str]) -> str:
    """Return the name of a type in which `convert` has replaced each type that is not a list, a map or a struct."""
    if kind.id not in ("list", "array", "map", "struct"):
        return convert(kind)
    children = [(name, _map_type(child, convert)) for name, child in kind.children if not isinstance(child, int | list)]
    if kind.id == "struct":
        return f"STRUCT({', '.join(f'{_quote_name(name)} {child}' for name, child in children)})"
    return f"MAP({children[0][1]}, {children[1][1]})" if kind.id == "map" else f"{children[0][1]}[]"


def _cast(table: DuckDBPyRelation, types: Sequence[str]) -> DuckDBPyRelation:
    names = map(_quote_name, table.columns)
    return table.project(
        ", ".join(f"CAST({name} AS {kind}) AS {name}" for name, kind in zip(names, types, strict=True))
    )


def _create_empty_view(connection: DuckDBPyConnection, name: str, columns: Iterable[SqlColumn]) -> None:
    nulls = ", ".join(f"CAST(NULL AS {column.type}) AS {_quote_name(column.name)}" for column in columns)
    connection.execute(f"CREATE VIEW {name} AS SELECT {nulls} WHERE false")


def _describe(relation: DuckDBPyRelation) -> tuple[SqlColumn, ...]:
    return tuple(SqlColumn(name, str(kind)) for name, kind in zip(relation.columns, relation.types, strict=True))


def _quote(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def _quote_name(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'
