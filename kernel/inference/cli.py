"""The ``mesh models`` and ``mesh generate`` commands. Deferred imports keep the time to the first token short."""

from __future__ import annotations

import os
import stat
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

import click

from computemesh.exceptions import InvalidJobError
from computemesh.kernel.batch.cli import with_home, with_sampling
from computemesh.kernel.inference import split_cli
from computemesh.kernel.inference.connection import connect
from computemesh.utils.cli_options import CommandT, with_json

if TYPE_CHECKING:
    from computemesh.models.catalog import Target

with_context = partial(
    click.option,
    "--context",
    type=click.IntRange(64, 10**7),
    metavar="TOKENS",
    help="The limit for a prompt and its answer together, on all nodes. Initially 4096.",
)
with_replace = click.option(
    "--replace", is_flag=True, help="Replace the model with this name. A new version fails its unfinished jobs."
)
with_no_wait = click.option("--no-wait", is_flag=True, help="Exit as soon as the driver has accepted the model.")


def with_target(command: CommandT) -> CommandT:
    """Add the options that restrict a command to a part of the mesh."""
    pool = click.option("--pool", default="", metavar="NAME", help="Only the nodes of this pool.")
    return pool(click.option("--node", default="", metavar="NAME", help="Only this node.")(command))


def _parse_target(pool: str, node: str) -> Target:
    from computemesh.models.catalog import Target

    if pool and node:
        raise click.UsageError("Pass either --pool or --node.")
    return Target(pool, node)


@click.group()
def models() -> None:
    """List and manage the mesh's language models.

    pull, import, remove, allow and set require an administrator.
    """


for _command in split_cli.commands:
    models.add_command(_command)


@models.command("list")
@click.argument("model", required=False)
@with_target
@with_json
@with_home
def list_models(model: str | None, pool: str, node: str, as_json: bool, home: Path | None) -> None:
    """List the models. With MODEL, show its state on each node."""
    from computemesh.kernel.batch.terminal import print_json
    from computemesh.kernel.inference import terminal

    target = _parse_target(pool, node)
    found = terminal.fetch_models(connect(home), target)
    if model is None:
        (print_json if as_json else terminal.show_models)(found)
    else:
        (print_json if as_json else terminal.show_model)(terminal.select_model(found, model, target))


@models.command()
@click.argument("model")
@with_target
@with_context()
@with_replace
@click.option("--insecure", is_flag=True, help="Connect to the registry with HTTP instead of HTTPS.")
@with_no_wait
@with_home
def pull(
    model: str,
    pool: str,
    node: str,
    context: int | None,
    replace: bool,
    insecure: bool,
    no_wait: bool,
    home: Path | None,
) -> None:
    """Download MODEL from an Ollama registry, install it on the nodes, and allow it.

    The driver downloads the model once. Nodes that are offline or in use install it later. The exit code is 1 if the
    download or an installation fails, or if no node can run the model.

    \b
    mesh models pull llama3.2
    mesh models pull qwen3:8b --pool lab --context 16384
    """
    from computemesh.kernel.inference import terminal
    from computemesh.models.catalog import PullRequest

    target, client = _parse_target(pool, node), connect(home, prefer_admin=True)
    client.pull(PullRequest(name=model, target=target, context=context, replace=replace, insecure=insecure))
    terminal.report_installation(client, model, target, wait=not no_wait)


@models.command("import")
@click.argument("name")
@click.argument("path", type=click.Path(exists=True, path_type=Path))
@with_target
@with_context()
@click.option("--template", type=click.File("rb"), help="A file with a prompt template in Ollama's format.")
@click.option("--system", default="", metavar="TEXT", help="The default system prompt.")
@with_replace
@with_no_wait
@with_home
def import_model(
    name: str,
    path: Path,
    pool: str,
    node: str,
    context: int | None,
    template: BinaryIO | None,
    system: str,
    replace: bool,
    no_wait: bool,
    home: Path | None,
) -> None:
    """Upload a model, install it on the nodes as NAME, and allow it.

    PATH is a GGUF file or a Safetensors directory. Nodes that are offline or in use install the model later. The exit
    code is 1 if an installation fails, or if no node can run the model.

    \b
    mesh models import tuned ./tuned-q4_k_m.gguf
    mesh models import smol ./SmolLM2-135M-Instruct --node desk
    """
    from computemesh.kernel.batch.submission import show_transfer
    from computemesh.kernel.inference import sources, terminal
    from computemesh.models.catalog import ImportRequest, ModelSource
    from computemesh.models.inference import normalize_name

    name, target, paths = normalize_name(name), _parse_target(pool, node), sources.list_model_files(path)
    texts = {
        "template": _decode(template.read(), "The template") if template else "",
        "system": _decode(os.fsencode(system), "The system prompt"),
    }
    client = connect(home, prefer_admin=True)
    client.driver.status()  # Hashing can take minutes, so an unreachable driver is reported first.
    with show_transfer("Hashing", sum(item.stat().st_size for item in paths.values())) as progress:
        files = tuple(sources.hash_file(label, item, progress) for label, item in paths.items())
    source = ModelSource(files, settings={key: text for key, text in texts.items() if text})
    request = ImportRequest(name=name, target=target, source=source, context=context, replace=replace)
    with show_transfer("Uploading", source.size) as progress:
        client.import_model(request, {file.sha256: paths[file.path] for file in files}, progress)
    terminal.report_installation(client, name, target, wait=not no_wait)


@models.command()
@click.argument("model")
@with_target
@with_home
def remove(model: str, pool: str, node: str, home: Path | None) -> None:
    """Delete MODEL from the nodes. Without --pool or --node, also delete it from the driver and fail its jobs."""
    from computemesh.models.catalog import ChangeRequest

    target = _parse_target(pool, node)
    connect(home, prefer_admin=True).remove(ChangeRequest(name=model, target=target))
    click.echo(f"Removed {model} from {target}. Nodes that are offline or in use delete its files later.")


@models.command()
@click.argument("model")
@with_target
@click.option("--revoke", is_flag=True, help="Forbid the model instead. Its files remain.")
@with_home
def allow(model: str, pool: str, node: str, revoke: bool, home: Path | None) -> None:
    """Allow requests to MODEL. The policy of a node's owner can still exclude it."""
    from computemesh.models.catalog import AllowRequest

    target = _parse_target(pool, node)
    connect(home, prefer_admin=True).allow(AllowRequest(name=model, target=target, allow=not revoke))
    click.echo(f"{model} is {'forbidden' if revoke else 'allowed'} on {target}.")


@models.command("set")
@click.argument("model")
@with_context(required=True)
@with_home
def set_context(model: str, context: int, home: Path | None) -> None:
    """Change the context length of MODEL for new requests and plans."""
    from computemesh.kernel.inference import terminal
    from computemesh.models.catalog import AllowRequest, Target

    client = connect(home, prefer_admin=True)
    client.allow(AllowRequest(name=model, allow=None, context=context))
    actual = terminal.select_model(client.list_models(), model, Target()).context
    click.echo(f"{model} has a context of {actual:,} tokens{', which is its maximum' if actual < context else ''}.")


@models.command()
@click.option("--hours", type=click.IntRange(1, 10**6), default=24, show_default=True, help="The period until now.")
@with_json
@with_home
def usage(hours: int, as_json: bool, home: Path | None) -> None:
    """Show your requests and tokens by model. An administrator sees those of all users."""
    from computemesh.kernel.batch.terminal import print_json
    from computemesh.kernel.inference import terminal

    (print_json if as_json else terminal.show_usage)(connect(home, prefer_admin=True).list_usage(hours))


@click.command()
@click.argument("model")
@click.argument("prompt", default="")
@with_sampling
@click.option("--pool", default="", metavar="NAME", help="Run only on nodes in this pool.")
@click.option("--json", "as_json", is_flag=True, help="Print the complete answer and its token counts as JSON.")
@with_home
def generate(model: str, prompt: str, pool: str, as_json: bool, home: Path | None, **sampling: object) -> None:
    """Stream a language model's answer to PROMPT.

    Text from a pipe or a file on stdin is appended to PROMPT. Ctrl-C cancels the request, which is then free.

    \b
    mesh generate llama3.2 "Why is the sky blue?"
    mesh generate llama3.2 "Summarize this text." --max-tokens 200 < report.txt
    """
    import msgspec

    from computemesh.kernel.batch.results import escape_text
    from computemesh.kernel.inference.jobs import build_request, explain_cutoff

    last, model = "\n", _parse_model(model)

    def write(text: str) -> None:
        nonlocal last
        last = text
        sys.stdout.write(escape_text(text) if sys.stdout.isatty() else text)
        sys.stdout.flush()  # If the pipe is closed, the error cancels the request and click exits silently.

    try:
        request = build_request(_read_prompt(prompt), sampling)
        answer = connect(home).generate(model, request, (lambda text: None) if as_json else write, pool)
    except KeyboardInterrupt:
        sys.exit(130)
    finally:
        if not last.endswith("\n"):
            click.echo()
    if as_json:
        click.echo(msgspec.json.format(msgspec.json.encode(answer)).decode())
    if reason := explain_cutoff(answer, request.max_tokens):
        click.echo(f"The answer was cut off by {reason}.", err=True)


def _parse_model(argument: str) -> str:
    from computemesh.models.inference import normalize_name

    try:
        return normalize_name(argument)
    except InvalidJobError as error:  # The usage line shows that the model precedes the prompt.
        raise click.UsageError(str(error)) from None


def _read_prompt(argument: str) -> str:
    parts = [] if argument == "-" else [_decode(os.fsencode(argument), "The prompt")]
    if argument == "-" or _is_stdin_redirected():
        parts.append(_decode(sys.stdin.buffer.read(), "The input").rstrip("\r\n"))
    if not (prompt := "\n\n".join(filter(None, parts))).strip():
        raise click.UsageError("The prompt is empty. Pass it as an argument or on stdin.")
    return prompt


def _is_stdin_redirected() -> bool:
    try:
        mode = os.fstat(0).st_mode
    except OSError:
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISREG(mode)


def _decode(data: bytes, subject: str) -> str:
    try:
        return data.decode("utf-8-sig")
    except UnicodeError:
        raise InvalidJobError(f"{subject} is not UTF-8 text. Convert it.") from None
