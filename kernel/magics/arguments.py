"""Parsing of the ``%%mesh`` line: an optional loop, options, and ``--where`` expressions."""

from __future__ import annotations

import argparse
import ast
import re
import shlex
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, NoReturn

from computemesh.exceptions import InvalidRequirementError
from computemesh.kernel.display.reports import NodeOverview
from computemesh.kernel.remote.source import InvalidCellError, parse_loop
from computemesh.models.requirements import NO_REQUIREMENT, REQUIREMENT_FIELDS, Requirement, parse_requirement
from computemesh.models.task_options import CheckpointOption, parse_task_options
from computemesh.placement import expressions

WHERE_VARIABLES: dict[str, str] = {
    "name": "node name",
    "site": "site name",
    "pools": "pool names, as in 'gpu' in pools",
    "os": "linux, windows or darwin",
    "cores": "CPU cores offered to the mesh",
    "ram": "memory in GB",
    "gpus": "number of GPUs",
    "vram": "largest GPU's memory in GB",
    "load": "CPU utilization in percent",
    "score": "node score from 0 to 1",
    "available": "whether the node accepts tasks",
}
_EXAMPLE = "Example: --where \"ram > 32 and site == 'berlin'\""
_OPTION_START = re.compile(r"(?:^|\s)(?=--?[a-zA-Z])")


@dataclass(frozen=True, slots=True)
class CellArguments:
    """Parsed ``%%mesh`` line. `create_parser` describes the options."""

    target: str = ""
    """Source of TARGET in ``for TARGET in ITEMS``. Empty if there is no loop."""
    items: str = ""
    """Source of ITEMS."""
    each: bool = False
    output: str = ""
    requirement: Requirement = NO_REQUIREMENT
    retries: int = 0
    replicas: int = 1
    timeout: float | None = None
    progress_after: float | None = None
    """Delay in seconds. None uses the configuration, and a negative value disables progress."""
    no_wait: bool = False
    keep: bool = False
    where: str = ""
    inputs: tuple[str, ...] | None = None
    """None sends the variables that the cell reads."""
    returns: tuple[str, ...] | None = None
    """None returns the variables that the cell assigns."""
    files: tuple[str, ...] = ()
    max_input_size: int | None = None
    max_output_lines: int | None = None
    """None uses the configuration, and -1 disables the limit."""
    checkpoint: CheckpointOption = False
    migrate: bool = False
    help: bool = False

    @property
    def single(self) -> bool:
        """Whether the cell has neither a loop nor ``--each``."""
        return not self.target and not self.each


def parse_line(text: str) -> CellArguments:
    """Parse the text after ``%%mesh``. Raise `InvalidCellError` or `InvalidRequirementError` if it is invalid."""
    loop, options = split_loop(text.strip())
    try:
        tokens = shlex.split(options)
    except ValueError as error:
        raise InvalidCellError(f"%%mesh {text}: {error}") from None
    args = create_parser().parse_args(tokens)
    target, items = loop or ("", "")
    if loop and args.each:
        raise InvalidCellError("%%mesh: --each cannot be combined with a loop. Use one or the other.")
    requirements = {name: getattr(args, name) for name in REQUIREMENT_FIELDS if getattr(args, name, None) is not None}
    if args.output is not None and not args.output.isidentifier():
        raise InvalidCellError(f"%%mesh -o {args.output}: expected a variable name.")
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
        max_input_size=_parse_max_input_size(args.max_input_size),
        max_output_lines=-1 if args.show_all else _parse_max_lines(args.max_output_lines),
        checkpoint=parse_task_options({"checkpoint": args.checkpoint}).checkpoint,
        migrate=args.migrate,
        help=args.help,
    )


def split_loop(text: str) -> tuple[tuple[str, str] | None, str]:
    """Split a line into its optional (target, items) loop and the options before and after the loop."""
    loop_start = re.search(r"(?:^|\s)(?=for\s)", text)
    if loop_start is None:
        return None, text
    before, after = text[: loop_start.start()], text[loop_start.end() :]
    ends = [match.start() for match in _OPTION_START.finditer(after)] + [len(after)]
    for end in ends:
        # A dash can also be a minus sign. Split at the first one that follows a syntactically complete loop.
        try:
            loop = parse_loop(after[:end].strip())
        except InvalidCellError:
            continue
        return loop, f"{before} {after[end:]}".strip()
    return parse_loop(after), before


class _CellArgumentParser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise InvalidCellError(f"%%mesh: {message}. Run `%%mesh --help` to list the options.")


def create_parser() -> argparse.ArgumentParser:
    """Create the parser for the ``%%mesh`` options."""
    parser = _CellArgumentParser(
        prog="%%mesh",
        usage="%%%%mesh [for NAME in ITEMS] [options]",
        # Use a fixed width, because notebooks have no terminal size.
        formatter_class=lambda prog: argparse.RawDescriptionHelpFormatter(prog, max_help_position=30, width=110),
        add_help=False,
        allow_abbrev=False,
        description=(
            "Run the cell on the mesh. Variables that the cell reads are sent to the node, and variables that it\n"
            "assigns are returned, along with the value of the last expression. Output and figures are streamed.\n"
            "In-place changes affect only the node's copy, unless you reassign the variable or use --return.\n\n"
            "  %%mesh                        run once\n"
            "  %%mesh for seed in range(8)   run once per item; variables and the result become lists\n"
            "  %%mesh --each                 run once per node"
        ),
        epilog="`_mesh` holds the latest job: _mesh.result(), _mesh.cancel(), _mesh.output(). See also `%mesh help`.",
    )
    add = parser.add_argument_group("execution").add_argument
    add("--each", action="store_true", help="run once on each available node, in parallel")
    add("--no-wait", action="store_true", help="run in the background and return a job handle")
    add("--retries", metavar="N", type=int, default=0, help="retry a run up to N times if it raises an exception")
    add("--timeout", metavar="TIME", help="time limit per run, such as 30 (seconds) or 5min")
    add("--replicas", metavar="N", default="1", help="start each run on N machines and use the first result")
    add(
        "--checkpoint",
        nargs="?",
        const=True,
        metavar="TIME",
        help="resume a mesh.resume(...) loop from its last checkpoint if the node is lost; with TIME (such as 5min, "
        "or auto), snapshot the whole process at that interval",
    )
    add("--migrate", action="store_true", help="migrate the running process if its node is drained or reclaimed")
    add = parser.add_argument_group("inputs and results").add_argument
    add("-o", "--output", metavar="NAME", help="assign the result to NAME instead of displaying it")
    add("--keep", action="store_true", help="keep the variables and the result on the mesh and return futures")
    add("--input", metavar="NAME", nargs="+", help="send only these variables, or 'none'")
    add("--return", dest="returns", metavar="NAME", nargs="+", help="return only these variables, or 'none'")
    add("--file", metavar="PATH", nargs="+", help="upload files or directories, keeping their relative paths")
    add("--max-input-size", metavar="SIZE", help="size limit for the cell's inputs, such as 2GB")
    add = parser.add_argument_group("display").add_argument
    add("--progress-after", metavar="TIME", help="delay before progress is shown; -1 disables it")
    add("--max-output-lines", metavar="LINES", help="lines to show per run if the cell has several runs")
    add("--show-all", action="store_true", help="do not truncate output")
    add = parser.add_argument_group("node requirements").add_argument
    add("--cpu", metavar="N", help="number of CPU cores")
    add("--ram", metavar="SIZE", help="memory, such as 16GB")
    add("--gpu", metavar="N", help="number of GPUs; a fraction such as 0.5 shares a GPU")
    add("--vram", metavar="SIZE", help="memory per GPU")
    add("--cuda", metavar="VERSION", help="minimum CUDA version")
    add("--network", metavar="RATE", help="minimum throughput, such as 1Gbps")
    add("--battery", metavar="PERCENT", help="minimum charge of nodes on battery power")
    add("--pool", metavar="NAME", help="run only on nodes in this pool")
    add("--packages", metavar="PACKAGE", nargs="+", help="required Python packages, such as 'torch>=2.4'")
    add("--where", metavar="EXPR", help="node filter, evaluated at submission: \"ram > 32 and site == 'berlin'\"")
    parser.add_argument("-h", "--help", action="store_true", help="show this help")
    return parser


def list_options() -> dict[str, str]:
    """Map each long option to its help text."""
    return {
        name: action.help or ""
        for action in create_parser()._actions
        for name in action.option_strings
        if name.startswith("--")
    }


def format_help() -> str:
    """Format the output of ``%%mesh --help``."""
    return create_parser().format_help()


def _get_where_variables(row: NodeOverview) -> dict[str, Any]:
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
    """Parse a ``--where`` expression. Raise `InvalidCellError` for invalid syntax or unknown variables."""
    try:
        return expressions.parse(text, WHERE_VARIABLES)
    except expressions.ExpressionError as error:
        raise InvalidCellError(f"%%mesh --where: {str(error).rstrip('.')}. {_EXAMPLE}") from None


def select_nodes(text: str, rows: Iterable[NodeOverview]) -> list[NodeOverview]:
    """Return the nodes that match ``--where``. Raise `InvalidRequirementError` if none does."""
    condition, selected, descriptions = parse_where(text), [], []
    names = expressions.referenced_names(condition)
    for row in rows:
        variables = _get_where_variables(row)
        try:
            matches = expressions.evaluate(condition, variables)
        except expressions.ExpressionError as error:
            raise InvalidCellError(f"%%mesh --where {text!r}: {error}") from None
        if matches and (row.available or row.worker):
            selected.append(row)
        descriptions.append(f"{row.name} ({', '.join(f'{name} {_format_value(variables[name])}' for name in names)})")
    if not selected:
        nodes = "; ".join(descriptions[:10]) or "the mesh has no nodes"
        more = f" and {len(descriptions) - 10} more" if len(descriptions) > 10 else ""
        raise InvalidRequirementError(f'No node matches --where "{text}": {nodes}{more}')
    return selected


def _format_value(value: object) -> str:
    if value is None:
        return "unknown"
    return f"{value:.3g}" if isinstance(value, float) else str(value) or "-"


def _parse_names(option: str, tokens: list[str] | None) -> tuple[str, ...] | None:
    """Parse variable names separated by spaces or commas. ``none`` means an empty tuple."""
    if tokens is None:
        return None
    names = tuple(name for token in tokens for name in token.split(",") if name)
    if names == ("none",):
        return ()
    for name in names:
        if not name.isidentifier():
            raise InvalidCellError(f"%%mesh {option} {name}: expected variable names or 'none'.")
    return names


def _try_int(text: str) -> int | str:
    return int(text) if text.isdecimal() else text


def _parse_max_lines(text: str | None) -> int | None:
    if text is None:
        return None
    if not text.isdecimal():
        raise InvalidCellError(f"%%mesh --max-output-lines {text}: expected a line count. Use --show-all for no limit.")
    return int(text)


def _parse_progress_after(text: str | None) -> float | None:
    if text is None:
        return None
    if text.strip().startswith("-"):
        return -1.0
    from dask.utils import parse_timedelta

    return _parse_quantity("--progress-after", text, parse_timedelta, "a duration such as 30 or 5min")


def _parse_max_input_size(text: str | None) -> int | None:
    if text is None:
        return None
    from dask.utils import parse_bytes

    return int(_parse_quantity("--max-input-size", text, parse_bytes, "a size such as 2GB"))


def _parse_quantity(option: str, text: str, parse: Callable[[str], float], expected: str) -> float:
    try:
        number = float(parse(text))
    except (TypeError, ValueError, KeyError):
        number = -1.0
    if number < 0:
        raise InvalidCellError(f"%%mesh {option} {text}: expected {expected}.")
    return number
