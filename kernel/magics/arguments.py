"""Reads the line of ``%%mesh``: a loop, options, or both."""

from __future__ import annotations

import argparse
import ast
import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, NoReturn

from computemesh.exceptions import InvalidRequirementError
from computemesh.kernel.display.reports import NodeRow
from computemesh.kernel.remote.source import InvalidCellError, parse_loop
from computemesh.models.requirements import NO_REQUIREMENT, REQUIREMENT_FIELDS, Requirement, parse_requirement
from computemesh.models.task_options import CheckpointOption, parse_task_options
from computemesh.placement import expressions

# ``--where "ram > 32 and site == 'berlin'"``: which nodes may run a cell, by a condition over their facts.


WHERE_VARIABLES: dict[str, str] = {
    "name": "the node's name",
    "site": "where it stands",
    "pools": "its pools, as in 'gpu' in pools",
    "os": "linux, windows or darwin",
    "cores": "cores lent",
    "ram": "memory in GB",
    "gpus": "number of GPUs",
    "vram": "memory of its largest GPU in GB",
    "load": "CPU in percent",
    "score": "NodeScore, 0 to 1",
    "available": "whether it takes tasks now",
}

_EXAMPLE = "write it as --where \"ram > 32 and site == 'berlin'\""


def _get_where_variables(row: NodeRow) -> dict[str, Any]:
    """Return what `--where` may ask about a node, in the units that people write."""
    return {
        "name": row.name,
        "site": row.site,
        "pools": row.pools,
        "os": row.os.lower() or None,
        "cores": row.cores,
        "ram": row.ram / 1e9 if row.ram else None,
        "gpus": len(row.gpus),
        "vram": row.vram / 1e9 if row.gpus else 0.0,
        "load": row.load,
        "score": row.score,
        "available": row.available,
    }


def parse_where(text: str) -> ast.expr:
    """Read a condition.

    Raises:
        InvalidCellError: it is no condition, or asks for something that is no fact, named.
    """
    try:
        return expressions.parse(text, WHERE_VARIABLES)
    except expressions.ExpressionError as error:
        raise InvalidCellError(f"%%mesh --where: {error}; {_EXAMPLE}") from None


def select_workers(text: str, rows: Iterable[NodeRow]) -> list[str]:
    """Return the workers of the nodes that meet the condition.

    Raises:
        InvalidCellError: it is no condition.
        InvalidRequirementError: no node meets it; says what the nodes have.
    """
    condition, workers, descriptions = parse_where(text), [], []
    names = expressions.referenced_names(condition)
    for row in rows:
        variables = _get_where_variables(row)
        try:
            matches = expressions.evaluate(condition, variables)
        except expressions.ExpressionError as error:
            raise InvalidCellError(f"%%mesh --where {text!r}: {error}") from None
        if matches and row.worker:
            workers.append(row.worker)
        descriptions.append(f"{row.name} ({', '.join(f'{name} {_format_value(variables[name])}' for name in names)})")
    if not workers:
        nodes = (
            "; ".join(descriptions[:10]) + (f" and {len(descriptions) - 10} more" if len(descriptions) > 10 else "")
            or "there is no node"
        )
        raise InvalidRequirementError(f'No node meets --where "{text}": {nodes}')
    return workers


def _format_value(value: Any) -> str:
    if value is None:
        return "unknown"
    return f"{value:.3g}" if isinstance(value, float) else str(value) or "-"


_OPTION_START = re.compile(r"(?:^|\s)(?=--?[a-zA-Z])")


@dataclass(frozen=True, slots=True)
class CellArguments:
    """What the line of ``%%mesh`` says."""

    target: str = ""
    """What ``for TARGET in ITEMS`` binds; empty without a loop."""
    items: str = ""
    """The expression to go over."""
    each: bool = False
    output: str = ""
    requirement: Requirement = NO_REQUIREMENT
    retries: int = 0
    replicas: int = 1
    timeout: float | None = None
    progress_after: float | None = None
    """Seconds, None for the configured time, negative for never."""
    no_wait: bool = False
    keep: bool = False
    where: str = ""
    """A condition over the nodes' facts, checked by `where_expression`."""
    inputs: tuple[str, ...] | None = None
    """The names that go in; None for those that the cell reads."""
    returns: tuple[str, ...] | None = None
    """The names that come back; None for those that the cell binds."""
    files: tuple[str, ...] = ()
    max_input_size: int | None = None
    max_output_lines: int | None = None
    """Lines shown of each run when there are several; None for the configured number, -1 for all."""
    checkpoint: CheckpointOption = False
    """Each run goes on when its node leaves; as in `TaskSpec`."""
    migrate: bool = False
    """Each run moves to another node when its own is to be left."""
    help: bool = False

    @property
    def single(self) -> bool:
        """Whether the cell runs once: neither for items nor on each node."""
        return not self.target and not self.each


def parse_line(text: str) -> CellArguments:
    """Read the line after ``%%mesh``.

    Raises:
        InvalidCellError: it cannot be understood.
        InvalidRequirementError: a value makes no sense, named.
    """
    loop, options = split_loop(text.strip())
    try:
        tokens = shlex.split(options)
    except ValueError as error:
        raise InvalidCellError(f"%%mesh {text}: {error}") from None
    args = create_parser().parse_args(tokens)
    target, items = loop or ("", "")
    if loop and args.each:
        raise InvalidCellError("%%mesh: a loop goes over items, --each over nodes; use one of them")
    requirements = {name: getattr(args, name) for name in REQUIREMENT_FIELDS if getattr(args, name, None) is not None}
    if args.output is not None and not args.output.isidentifier():
        raise InvalidCellError(f"%%mesh -o {args.output}: give the name of a variable")
    if args.where is not None:
        parse_where(args.where)
    return CellArguments(
        target=target,
        items=items,
        each=args.each,
        output=args.output or "",
        requirement=parse_requirement(requirements),
        retries=parse_task_options({"retries": args.retries}).retries,
        replicas=parse_task_options({"replicas": _try_int(args.replicas)}).replicas,
        timeout=None if args.timeout is None else parse_task_options({"timeout": args.timeout}).timeout,
        progress_after=_parse_progress_after(args.progress_after),
        no_wait=args.no_wait,
        keep=args.keep,
        where=args.where or "",
        inputs=_parse_names("--input", args.input),
        returns=_parse_names("--return", args.returns),
        files=tuple(args.file or ()),
        max_input_size=None if args.max_input_size is None else _parse_bytes("--max-input-size", args.max_input_size),
        max_output_lines=-1 if args.show_all else _parse_max_lines(args.max_output_lines),
        checkpoint=parse_task_options({"checkpoint": args.checkpoint}).checkpoint,
        migrate=args.migrate,
        help=args.help,
    )


def split_loop(text: str) -> tuple[tuple[str, str] | None, str]:
    """Split a line into its loop, if it has one, and its options, which may stand before or after it.

    Raises:
        InvalidCellError: there is text that is neither.
    """
    before, has_loop, after = _partition_for(text)
    if not has_loop:
        return None, text
    ends = [match.start() for match in _OPTION_START.finditer(after)] + [len(after)]
    for end in ends:
        # The first end that leaves a whole loop: an option cannot start inside an expression.
        try:
            loop = parse_loop(after[:end].strip())
        except InvalidCellError:
            continue
        return loop, f"{before} {after[end:]}".strip()
    return parse_loop(after), before


def _partition_for(text: str) -> tuple[str, bool, str]:
    match = re.search(r"(?:^|\s)(?=for\s)", text)
    if match is None:
        return text, False, ""
    return text[: match.start()], True, text[match.end() :]


class _CellArgumentParser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise InvalidCellError(f"%%mesh: {message}; `%%mesh --help` lists what there is")


def create_parser() -> argparse.ArgumentParser:
    """Return the parser of the options."""
    parser = _CellArgumentParser(
        prog="%%mesh",
        usage="%%%%mesh [for NAME in ITEMS] [options]",
        # Not by the terminal's width, which a notebook does not have.
        formatter_class=lambda prog: argparse.RawDescriptionHelpFormatter(prog, max_help_position=30, width=110),
        add_help=False,
        allow_abbrev=False,
        description=(
            "Run the cell on the mesh as though it ran here: names that it reads go in, names that it binds\n"
            "come back, output streams live, figures and the last expression come back. Values that are changed\n"
            "in place stay as they were here; bind a name, or use --return, to bring them back.\n\n"
            "  %%mesh                        once, on one node\n"
            "  %%mesh for seed in range(8)   once for each item; names and the last expression become lists\n"
            "  %%mesh --each                 once on every node"
        ),
        epilog=("`_mesh` is the last job: _mesh.result(), .cancel(), .output(run). `%mesh help` lists the line magic."),
    )
    runs = parser.add_argument_group("how it runs").add_argument
    runs("--each", action="store_true", help="run once on every node, at the same time")
    runs("--no-wait", action="store_true", help="return a handle at once: .result(), .cancel(), .done(), .status")
    runs("--retries", metavar="N", type=int, default=0, help="run again up to N times what raised")
    runs("--timeout", metavar="TIME", help="stop a run after TIME, such as 30 or '5 min'")
    runs("--replicas", metavar="N", default="1", help="run each on N machines at once; the first counts")
    runs(
        "--checkpoint",
        nargs="?",
        const=True,
        metavar="TIME",
        help="go on where it was when its node leaves: loop over mesh.resume(…) in the cell; or give a TIME, such as "
        "5min, or auto, and its whole process is saved that often",
    )
    runs("--migrate", action="store_true", help="move to another node while it runs, when its own is to be left")
    names = parser.add_argument_group("what goes in and comes back").add_argument
    names("-o", "--output", metavar="NAME", help="put the result into NAME instead of showing it")
    names("--keep", action="store_true", help="leave what it binds and its value on the mesh, as futures")
    names("--input", metavar="NAME", nargs="+", help="send these names and no others; 'none' for none")
    names(
        "--return",
        dest="returns",
        metavar="NAME",
        nargs="+",
        help="bring back these names and no others; 'none' for none",
    )
    names("--file", metavar="PATH", nargs="+", help="send files and folders along; they lie there as they lie here")
    names("--max-input-size", metavar="SIZE", help="most that the cell may send along, such as 2GB")
    shows = parser.add_argument_group("what it shows").add_argument
    shows("--progress-after", metavar="TIME", help="show progress after TIME; -1 for never")
    shows(
        "--max-output-lines",
        metavar="LINES",
        help="lines shown of each run when there are several; _mesh.output() has all",
    )
    shows("--show-all", action="store_true", help="show all lines of each run")
    needs = parser.add_argument_group("what the node must have")
    needs.add_argument("--cpu", metavar="N", help="cores")
    needs.add_argument("--ram", metavar="SIZE", help="memory, such as 16GB")
    needs.add_argument("--gpu", metavar="N", help="GPUs; 0.5 is a share of one")
    needs.add_argument("--vram", metavar="SIZE", help="memory of one GPU")
    needs.add_argument("--cuda", metavar="VERSION", help="oldest CUDA version")
    needs.add_argument("--network", metavar="RATE", help="throughput, such as 1Gbps")
    needs.add_argument("--battery", metavar="PERCENT", help="least charge when on battery")
    needs.add_argument("--pool", metavar="NAME", help="a pool of nodes")
    needs.add_argument("--packages", metavar="PACKAGE", nargs="+", help="Python packages, such as 'torch>=2.4'")
    needs.add_argument(
        "--where", metavar="EXPR", help="such as \"ram > 32 and site == 'berlin'\", decided when the cell is sent"
    )
    parser.add_argument("-h", "--help", action="store_true", help="show this")
    return parser


def list_options() -> dict[str, str]:
    """Return every long option with its help, for completion."""
    return {
        name: action.help or ""
        for action in create_parser()._actions
        for name in action.option_strings
        if name.startswith("--")
    }


def format_help() -> str:
    """Return what ``%%mesh --help`` shows."""
    return create_parser().format_help()


def _parse_names(option: str, tokens: list[str] | None) -> tuple[str, ...] | None:
    """Return the names of ``--input a b`` or ``--input a,b``; the word ``none`` alone gives none."""
    if tokens is None:
        return None
    names = tuple(name for token in tokens for name in token.split(",") if name)
    if names == ("none",):
        return ()
    for name in names:
        if not name.isidentifier():
            raise InvalidCellError(f"%%mesh {option} {name}: give names of variables, or 'none'")
    return names


def _try_int(text: str) -> int | str:
    return int(text) if text.isdecimal() else text


def _parse_max_lines(text: str | None) -> int | None:
    if text is None:
        return None
    if not text.isdecimal():
        raise InvalidCellError(f"%%mesh --max-output-lines {text}: give a number of lines, or use --show-all")
    return int(text)


def _parse_progress_after(text: str | None) -> float | None:
    if text is None:
        return None
    return -1.0 if text.strip().startswith("-") else _parse_seconds("--progress-after", text)


def _parse_seconds(option: str, text: str) -> float:
    return _parse_quantity(option, text, "parse_timedelta", "a time such as 30 or '5 min'")


def _parse_bytes(option: str, text: str) -> int:
    return int(_parse_quantity(option, text, "parse_bytes", "a size such as 2GB"))


def _parse_quantity(option: str, text: str, parser_name: str, expected: str) -> float:
    import dask.utils

    try:
        found: Any = getattr(dask.utils, parser_name)(text)
        number = float(found)
    except (TypeError, ValueError, KeyError):
        number = -1.0
    if number < 0:
        raise InvalidCellError(f"%%mesh {option} {text}: give {expected}")
    return number
