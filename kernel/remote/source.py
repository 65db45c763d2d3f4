"""Parsing and compilation of cell source code."""

from __future__ import annotations

import ast
import linecache
import re
import traceback
from dataclasses import dataclass
from functools import lru_cache
from types import CodeType
from typing import cast

from computemesh.kernel.analysis import parse_target_names

VALUE_KEY = "__mesh_value__"
"""Variable to which a compiled cell assigns the value of its last expression."""
_FLAGS = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
_FOR = re.compile(r"^for\s")


class InvalidCellError(Exception):
    """The arguments or the code of a magic are invalid."""


class CellSyntaxError(InvalidCellError):
    """Syntax error in a cell. IPython displays it without internal frames."""

    def __init__(self, error: SyntaxError, title: str) -> None:
        lines = "".join(traceback.format_exception_only(error)).splitlines()
        super().__init__(lines[-1])
        location = re.sub(r'^  File ".*", line', f"  {title}, line", lines[0])
        self._lines = [location, *lines[1:]]

    def _render_traceback_(self) -> list[str]:
        return self._lines


@dataclass(frozen=True, slots=True)
class CellSource:
    """Source code of a cell, with the location information for tracebacks."""

    text: str
    """Cell body after IPython's input transformation."""
    filename: str
    """Pseudo-filename, identical on the client and the node."""
    full_text: str
    """Cell as typed, including the magic line."""
    first_line: int = 2
    """Line number of the body within `full_text`."""

    def lines(self) -> list[str]:
        """Return the newline-terminated lines of `full_text`."""
        return [line + "\n" for line in self.full_text.splitlines()]

    def add_to_linecache(self) -> None:
        """Make the source available to tracebacks in this process."""
        # linecache does not check entries against the file system if their mtime is None.
        linecache.cache[self.filename] = (len(self.full_text), None, self.lines(), self.filename)


@lru_cache(maxsize=8)
def compile_cell(source: CellSource) -> CodeType:
    """Compile the body with the cell's line numbers. A final expression is assigned to `VALUE_KEY`."""
    padded = "\n" * (source.first_line - 1) + source.text
    tree = ast.parse(padded, source.filename)
    if tree.body and isinstance(tree.body[-1], ast.Expr):
        last = tree.body[-1]
        assignment = ast.Assign(targets=[ast.Name(VALUE_KEY, ast.Store())], value=last.value)
        tree.body[-1] = ast.fix_missing_locations(ast.copy_location(assignment, last))
    code: CodeType = compile(tree, source.filename, "exec", flags=_FLAGS, dont_inherit=True)
    return code


def parse_loop(line: str) -> tuple[str, str] | None:
    """Parse ``for TARGET in ITEMS`` into (target, items). Return None if `line` does not start with ``for``."""
    if not _FOR.match(line):
        return None
    text = line.strip().removesuffix(":")
    try:
        loop = cast(ast.For, ast.parse(f"{text}: pass").body[0])
        target, items = ast.unparse(loop.target), ast.unparse(loop.iter)
        names = parse_target_names(target)
    except SyntaxError:
        raise InvalidCellError(f"%%mesh {line}: invalid loop. Example: `%%mesh for seed in range(8)`") from None
    if not names:
        raise InvalidCellError(f"%%mesh {line}: the loop needs a variable. Example: `%%mesh for seed in range(8)`")
    return target, items
