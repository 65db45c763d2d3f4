"""Finds and hashes the local files that a job needs."""

from __future__ import annotations

import glob
import hashlib
import json
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile
from pathlib import Path, PurePosixPath

from computemesh import config
from computemesh.exceptions import InvalidJobError
from computemesh.kernel.workspace.rules import ExportRules, has_marker, read_inherited_patterns, read_patterns
from computemesh.models.batch import JobFile

PLACEHOLDER = re.compile(r"\{([^{}/]+)\}")
_WILDCARD = re.compile(r"[*?[]")


class InputFiles:
    """The input files of one submission. All methods raise `InvalidJobError` for a missing or unusable file.

    A path below the working directory keeps its relative path on the node. Any other path gets its base name.

    Attributes
    ----------
    sources : dict
        The file or the content for each digest.
    skipped : set of str
        The paths that directories and wildcards did not include, because they are hidden or are not regular files.
    """

    def __init__(self) -> None:
        self.sources: dict[str, Path | bytes] = {}
        self.skipped: set[str] = set()
        self._cwd = Path.cwd()
        self._rules: dict[Path, ExportRules] = {}
        self._matches: dict[tuple[str, bool], list[JobFile]] = {}

    def add_bytes(self, name: str, content: bytes) -> JobFile:
        """Add a file with the path `name` on the node."""
        digest = hashlib.sha256(content).hexdigest()
        self.sources[digest] = content
        return JobFile(name, digest, len(content))

    def add_file(self, name: str, path: Path) -> JobFile:
        """Add a local file with the path `name` on the node."""
        try:
            with path.open("rb") as file:
                digest, size = hashlib.file_digest(file, "sha256").hexdigest(), file.tell()
        except OSError as error:
            raise InvalidJobError(f"Cannot read the input {path}: {error.strerror}. Check its permissions.") from None
        self.sources.setdefault(digest, path)
        return JobFile(name, digest, size)

    def add_pattern(self, pattern: str, wildcards: bool = True) -> list[JobFile]:
        """Add a file, a directory or the matches of a glob pattern. Only a file that is named can be a hidden one."""
        if (pattern, wildcards) not in self._matches:
            files = [self.add_file(name, path) for name, path in self._expand(pattern, wildcards)]
            if not files:
                raise InvalidJobError(
                    f"The input {pattern!r:.200} matches no file, or only hidden ones. Check the path."
                )
            self._matches[pattern, wildcards] = files
        return self._matches[pattern, wildcards]

    def list_pattern(self, pattern: str) -> list[Path]:
        """Return the files that `add_pattern` would add."""
        return [path for _, path in self._expand(pattern, wildcards=True)]

    def add_template(self, template: str, index: int, payload: bytes) -> list[JobFile]:
        """Add a pattern whose ``{field}`` placeholders are filled from the payload number `index`."""
        fields = json.loads(payload, parse_float=str, parse_int=str)
        wildcards = bool(_WILDCARD.search(PLACEHOLDER.sub("", template)))

        def fill(match: re.Match[str]) -> str:
            if not isinstance(value := fields.get(match[1]), str) or not value or "\0" in value:
                raise InvalidJobError(f"The input {template} needs a string or a number in the field {match[1]!r}.")
            return glob.escape(value) if wildcards else value

        try:
            return self.add_pattern(PLACEHOLDER.sub(fill, template), wildcards)
        except InvalidJobError as error:
            raise InvalidJobError(f"Payload {index}: {error}") from None

    def add_script(self, script: Path) -> list[JobFile]:
        """Add a Python script and the local modules that it imports. The script is the first of the result."""
        from computemesh.kernel.serialization.modules import find_imports

        try:
            source = script.read_bytes()
        except OSError as error:
            raise InvalidJobError(f"Cannot read the script {script}: {error.strerror}. Check the path.") from None
        try:
            code = compile(source, str(script), "exec", dont_inherit=True)
        except (SyntaxError, ValueError) as error:
            raise InvalidJobError(
                f"The script {script} is not valid Python: {error}. Correct it, or use --shell for other programs."
            ) from None
        path = _make_absolute(script)
        name = PurePosixPath(path.relative_to(self._cwd if path.is_relative_to(self._cwd) else path.parent).as_posix())
        modules = self.add_modules(find_imports(code), [script.resolve().parent], name.parent)
        return [self.add_bytes(str(name), source), *modules]

    def add_modules(self, names: Iterable[str], search_path: Sequence[Path], target: PurePosixPath) -> list[JobFile]:
        """Add the local modules among `names` and their imports, in the directory `target` on the node."""
        from computemesh.kernel.serialization.modules import bundle_modules

        bundle, files = bundle_modules(names, search_path), []
        for name, content in bundle.files if bundle else ():
            root = next((directory for directory in search_path if (directory / name).exists()), search_path[0])
            if not self._skip_hidden(root / name, root):
                files.append(self.add_bytes(str(target / name), content))
        return files

    def _expand(self, pattern: str, wildcards: bool) -> Iterator[tuple[str, Path]]:
        path = _make_absolute(pattern)
        inside = path.is_relative_to(self._cwd)
        if os.path.isfile(path):  # noqa: PTH113 - `Path.is_file` raises for a name that is too long
            yield path.relative_to(self._cwd if inside else path.parent).as_posix(), path
            return
        if os.path.isdir(path):  # noqa: PTH112
            top, base, matches = path, path.parent, [path]
        else:
            parts = takewhile(lambda part: not _WILDCARD.search(part), Path(pattern).parts)
            top = base = _make_absolute(Path(*parts))
            found = glob.glob(os.path.expanduser(pattern), recursive=True) if wildcards else []  # noqa: PTH111, PTH207
            matches = sorted(map(_make_absolute, found))
        root, base = (self._cwd, self._cwd) if inside else (top, base)
        for file in dict.fromkeys(file for match in matches for file in self._walk(match, top, root)):
            yield file.relative_to(base).as_posix(), file

    def _walk(self, path: Path, top: Path, root: Path) -> Iterator[Path]:
        """Yield the visible files at or below `path`. Links must stay below `top`, the directory that was named."""
        target, real_top = Path(os.path.realpath(path)), top.resolve()
        if not path.is_relative_to(top) or not target.is_relative_to(real_top):
            self._skip(path)
        elif self._skip_hidden(path, root) or self._skip_hidden(top / target.relative_to(real_top), root):
            return
        elif path.is_file():
            yield path
        elif path.is_dir() and (path == top or not path.is_symlink()):
            for child in sorted(path.iterdir()):
                yield from self._walk(child, top, root)
        else:
            self._skip(path)

    def _skip_hidden(self, path: Path, root: Path) -> bool:
        if root not in self._rules:
            try:
                patterns = read_patterns(root, config.get_list("workspace.exclude"))
                self._rules[root] = ExportRules(str(root), False, patterns, inherited=read_inherited_patterns(root))
            except ValueError as error:
                raise InvalidJobError(f"Cannot use the files in {root}: {error}. Correct .meshignore.") from None
        rules, home = self._rules[root], Path.home()
        for item in (path, *takewhile(lambda parent: parent.is_relative_to(root), path.parents)):
            is_dotfile = item.parent == home and item.name.startswith(".")
            is_excluded = item != root and (is_dotfile or rules.is_excluded(item.as_posix(), item.is_dir()))
            if is_excluded or has_marker(str(item)):
                self._skip(item)
                return True
        return False

    def _skip(self, path: Path) -> None:
        if path.name != "__pycache__":
            self.skipped.add(str(path.relative_to(self._cwd) if path.is_relative_to(self._cwd) else path))


def merge_files(files: Iterable[JobFile]) -> tuple[JobFile, ...]:
    """Remove repeated files. Raise `InvalidJobError` if two different files have one path."""
    merged: dict[str, JobFile] = {}
    for file in files:
        if merged.setdefault(file.path, file) != file:
            raise InvalidJobError(f"Two different inputs would have the path {file.path} on the node. Rename one.")
    return tuple(merged.values())


def _make_absolute(path: str | Path) -> Path:
    return Path(os.path.abspath(os.path.expanduser(path)))  # noqa: PTH100, PTH111 - links keep their names
