"""Pack an installed distribution into a wheel.

Unlike a build backend, this needs no index, compiler or credentials, and equal files give an identical wheel.
"""

from __future__ import annotations

import ast
import base64
import configparser
import csv
import hashlib
import importlib.util
import io
import os
import re
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import BinaryIO

from computemesh.environments.distributions import FINGERPRINT_FILE, Distribution

INSTALL_RECORDS = frozenset(
    {"INSTALLER", "RECORD", "RECORD.jws", "REQUESTED", "direct_url.json", "uv_build.json", "uv_cache.json"}
)
"""Metadata files that describe one installation. ``direct_url.json`` can contain credentials."""
IGNORED_DIRECTORIES = frozenset({"__pycache__", "node_modules"})
NOT_MODULES = frozenset({"benchmarks", "build", "conftest", "docs", "examples", "noxfile", "setup", "test", "tests"})
"""Entries of a project directory that are importable, but not part of the package."""
MAX_DATA_FILE_SIZE = 50_000_000
"""Bytes above which a file in an editable project is left out, unless it is code."""
_CODE_SUFFIXES = (".py", ".so", ".pyd", ".dylib", ".dll")


def list_project_files(distribution: Distribution) -> dict[str, Path]:
    """Return the importable files of an editable project by their path in a wheel. Empty for other distributions."""
    files: dict[str, Path] = {}
    for module, location in _find_modules(distribution) if distribution.source else ():
        parent, _, name = module.replace(".", "/").rpartition("/")
        prefix = f"{parent}/" if parent else ""
        if location.is_dir():
            files.update(_walk(str(location), f"{prefix}{name}/", frozenset()))
        else:  # A finder omits the suffix of a module.
            candidates = [location] if location.is_file() else location.parent.glob(f"{location.name}.*")
            files.update((prefix + file.name, file) for file in candidates if file.name.endswith(_CODE_SUFFIXES))
    return dict(sorted(files.items()))


def is_data(name: str) -> bool:
    """Return whether a file name belongs to neither a module nor a shared library."""
    return not name.endswith(_CODE_SUFFIXES)


def _find_modules(distribution: Distribution) -> list[tuple[str, Path]]:
    """Return the name and location of each module that an editable installation exposes."""
    declared = distribution.read("top_level.txt").split()
    modules: list[tuple[str, Path]] = []
    for name, _ in distribution.read_record():
        file = distribution.path.parent / name
        if name.startswith("__editable__") and name.endswith("_finder.py"):  # setuptools
            if match := re.search(r"^MAPPING\b.*?= *(\{.*\})$", file.read_text("utf-8"), re.MULTILINE):
                modules += [(module, Path(path)) for module, path in ast.literal_eval(match[1]).items()]
        elif name.endswith(".pth"):
            for line in file.read_text("utf-8", "replace").splitlines():
                if line.strip() and not line.startswith(("#", "import ")) and (file.parent / line).is_dir():
                    modules += _list_modules(file.parent / line, declared, distribution)
    if not modules:  # Other build backends install an import hook.
        for name in declared or [distribution.name.replace("-", "_")]:
            spec = importlib.util.find_spec(name) if name.isidentifier() else None
            if spec is not None and spec.has_location and spec.origin:
                origin = Path(spec.origin)
                modules.append((name, origin if spec.submodule_search_locations is None else origin.parent))
    return modules


def _list_modules(directory: Path, declared: list[str], distribution: Distribution) -> Iterator[tuple[str, Path]]:
    # The root of a project also holds data and virtual environments, which look like namespace packages.
    is_root = any((directory / name).exists() for name in ("pyproject.toml", "setup.py"))
    for entry in sorted(directory.iterdir()):
        name = entry.name.partition(".")[0]
        if declared:
            selected = name in declared
        else:
            is_package = entry.is_file() or (entry / "__init__.py").exists() or distribution.name.startswith(name)
            selected = name not in IGNORED_DIRECTORIES and (not is_root or (is_package and name not in NOT_MODULES))
        if selected and name.isidentifier() and (entry.name == name if entry.is_dir() else entry.suffix):
            yield name, entry


def _walk(directory: str, prefix: str, parents: frozenset[str]) -> Iterator[tuple[str, Path]]:
    """Yield the files below `directory`, following symbolic links. `parents` detects loops."""
    real = os.path.realpath(directory)
    if real in parents:
        return
    for entry in list(os.scandir(directory)):
        if entry.name.startswith(".") or entry.name in IGNORED_DIRECTORIES:
            continue
        if entry.is_dir():
            yield from _walk(entry.path, f"{prefix}{entry.name}/", parents | {real})
        elif entry.is_file():
            yield prefix + entry.name, Path(entry.path)


def list_installed_files(distribution: Distribution) -> dict[str, Path]:
    """Return the files that the installer recorded, by their path in a wheel."""
    entry_points = configparser.ConfigParser(delimiters="=", interpolation=None, strict=False)
    entry_points.optionxform = str  # type: ignore[assignment,method-assign]
    entry_points.read_string(distribution.read("entry_points.txt"))
    launchers = {name for group in entry_points if group.endswith("_scripts") for name in entry_points[group]}
    data = f"{distribution.path.stem}.data"
    files = {}
    for name, _ in distribution.read_record():
        path, file = PurePosixPath(name), distribution.path.parent / name
        parts = [part for part in path.parts if part != ".."]
        if path.is_absolute() or (path.parts[0] == distribution.path.name and path.name in INSTALL_RECORDS):
            continue
        if parts[0] in {"bin", "Scripts"} and len(parts) == 2:
            if path.name.removesuffix(".exe") not in launchers:  # The installer generates launchers again.
                files[f"{data}/scripts/{path.name}"] = file
        elif path.parts[0] == "..":
            files[f"{data}/data/{'/'.join(parts)}"] = file
        elif not (distribution.source and len(parts) == 1 and name.endswith((".pth", ".py"))):  # The editable hook.
            files[name] = file
    return {name: file for name, file in files.items() if file.is_file()}


def format_wheel_name(distribution: Distribution) -> str:
    """Return the file name of the distribution's wheel (PEP 427)."""
    columns = zip(*(tag.split("-") for tag in distribution.tags), strict=True)
    tags = "-".join(".".join(sorted(set(column))) for column in columns)
    return f"{distribution.name.replace('-', '_')}-{distribution.version}-{tags}.whl"


def write_wheel(distribution: Distribution, files: Mapping[str, Path], fingerprint: str, destination: Path) -> None:
    """Write a wheel that contains `files`, which maps paths in the wheel to files."""
    record = io.StringIO()
    rows = csv.writer(record, lineterminator="\n")
    generated = f"{distribution.path.name}/{FINGERPRINT_FILE}"
    with zipfile.ZipFile(destination, "w") as archive:
        for name in sorted(files.keys() - {generated}):
            with files[name].open("rb") as file:
                status = os.fstat(file.fileno())
                source = _reset_shebang(file) if f"{distribution.path.stem}.data/scripts/" in name else file
                rows.writerow(_add_file(archive, name, source, status.st_size, bool(status.st_mode & 0o100)))
        if distribution.source or generated in files:
            rows.writerow(_add_file(archive, generated, io.BytesIO(fingerprint.encode())))
        rows.writerow([f"{distribution.path.name}/RECORD", "", ""])
        _add_file(archive, f"{distribution.path.name}/RECORD", io.BytesIO(record.getvalue().encode()))


def _reset_shebang(script: BinaryIO) -> BinaryIO:
    """Replace this machine's interpreter with the placeholder that installers expand."""
    line = script.readline(1024)
    if line.startswith(b"#!") and b"python" in line:
        return io.BytesIO(b"#!python\n" + script.read())
    script.seek(0)
    return script


def _add_file(
    archive: zipfile.ZipFile, name: str, source: BinaryIO, size: int = 0, executable: bool = False
) -> tuple[str, str, int]:
    """Add a file with a fixed timestamp, and return its row of RECORD. `size` only selects the zip format."""
    entry = zipfile.ZipInfo(name)
    entry.compress_type, entry.create_system, entry.file_size = zipfile.ZIP_DEFLATED, 3, size  # 3 is Unix.
    entry.external_attr = (0o100755 if executable else 0o100644) << 16
    digest = hashlib.sha256()
    with archive.open(entry, "w") as target:
        while chunk := source.read(2**20):
            digest.update(chunk)
            target.write(chunk)
    return name, f"sha256={base64.urlsafe_b64encode(digest.digest()).rstrip(b'=').decode()}", entry.file_size
