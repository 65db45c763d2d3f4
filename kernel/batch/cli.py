"""The ``mesh submit``, ``mesh sql``, ``mesh jobs`` and ``mesh credits`` commands."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

import click

from computemesh.exceptions import InvalidJobError, RequestRejectedError
from computemesh.utils.cli_options import CommandT, home_option, with_json
from computemesh.utils.formatting import escape_control_characters, format_count

if TYPE_CHECKING:
    from computemesh.kernel.batch.handle import BatchJob
    from computemesh.models.batch import JobInfo
    from computemesh.net.job_client import JobClient

REQUEST_TIMEOUT = 30.0

with_home = home_option("Directory with the credentials of the mesh to use.")
with_job = click.argument("job")
with_wait = click.option("--wait", is_flag=True, help="Show progress until the job ends, and print its results.")
with_out = click.option(
    "--out", type=click.Path(path_type=Path), metavar="FILE", help="Write the table of an SQL job to a Parquet file."
)
_REQUIREMENT_OPTIONS = (
    click.option("--cpu", metavar="N", help="CPU cores per task."),
    click.option("--ram", metavar="SIZE", help="Memory per task, such as 16GB."),
    click.option("--gpu", metavar="N", help="GPUs per task. A fraction such as 0.5 shares a GPU."),
    click.option("--vram", metavar="SIZE", help="Memory per GPU."),
    click.option("--cuda", metavar="VERSION", help="Minimum CUDA version."),
    click.option("--network", metavar="RATE", help="Minimum throughput, such as 1Gbps."),
    click.option("--battery", metavar="PERCENT", help="Minimum charge of nodes on battery power."),
    click.option("--pool", metavar="NAME", help="Run only on nodes in this pool."),
    click.option("--packages", metavar="PACKAGE", multiple=True, help="A required package, such as 'torch>=2.4'."),
    click.option("--nodes", metavar="NAME", multiple=True, help="Run only on this node. Repeat it for several."),
)


def with_requirements(command: CommandT) -> CommandT:
    """Add one option for each field of `Requirement`."""
    for option in reversed(_REQUIREMENT_OPTIONS):
        command = option(command)
    return command


def _parse_limit(_context: click.Context, _parameter: click.Parameter, text: str | None) -> float:
    from computemesh.utils.time import parse_duration

    try:
        if text is None or (seconds := parse_duration(text)) > 0:
            return 0.0 if text is None else seconds
    except ValueError:
        pass
    raise click.BadParameter(f"{text!r} is not a positive duration. Use a value such as 30 (seconds) or 5min.")


def _limit_option(name: str, help_text: str) -> Callable[[CommandT], CommandT]:
    return click.option(name, metavar="TIME", callback=_parse_limit, help=help_text)


_JOB_OPTIONS = (
    click.option("--name", default="", help="A name that other commands accept instead of the job's ID."),
    _limit_option("--timeout", "Limit for the run time of each attempt, such as 30 (seconds) or 5min."),
    _limit_option("--cpu-timeout", "Limit for the CPU time of all processes of an attempt."),
    click.option("--retries", type=int, default=2, show_default=True, help="Attempts after a task's first failure."),
    click.option(
        "--idempotency-key", default="", metavar="KEY", help="Repeating a submission with KEY creates no job."
    ),
)


def with_job_options(command: CommandT) -> CommandT:
    """Add the options for the name, the limits and the retries of a job."""
    for option in reversed(_JOB_OPTIONS):
        command = option(command)
    return command


_SAMPLING_OPTIONS = (
    click.option("--system", metavar="TEXT", help="The model's system prompt."),
    click.option("--max-tokens", type=click.IntRange(1, 10**9), metavar="N", help="The maximum length of an answer."),
    click.option("--temperature", type=click.FloatRange(0, 2), help="The randomness of an answer. 0 is greedy."),
    click.option("--seed", type=click.IntRange(0, 2**31 - 1), metavar="N", help="The seed for sampling an answer."),
)


def with_sampling(command: CommandT) -> CommandT:
    """Add the options of a request to a language model."""
    for option in reversed(_SAMPLING_OPTIONS):
        command = option(command)
    return command


def connect(home: Path | None, prefer_admin: bool = False) -> JobClient:
    """Return a client with the credentials in `home`, or by default with those of the environment."""
    from computemesh.net.api_client import DriverClient
    from computemesh.net.job_client import JobClient
    from computemesh.security.credentials import find_identity

    return JobClient(DriverClient(find_identity(home, prefer_admin=prefer_admin), REQUEST_TIMEOUT))


def _open_job(home: Path | None, reference: str, manage: bool = False) -> tuple[JobClient, BatchJob]:
    """Find a job. With `manage`, an administrator who is also logged in as a user finds those of other users."""
    from computemesh.kernel.batch.sql_job import create_handle
    from computemesh.models.batch import JOB_ID

    client = connect(home)
    try:
        info = client.get(reference)
    except RequestRejectedError as error:
        if not manage or error.status != 404 or not JOB_ID.fullmatch(reference):
            raise
        info = (client := connect(home, prefer_admin=True)).get(reference)
    return client, create_handle(client, info)


def report_submission(client: JobClient, info: JobInfo, wait: bool, as_json: bool) -> None:
    """Print a new job's ID. With `wait`, print its results instead, and exit with their status."""
    from computemesh.kernel.batch import terminal
    from computemesh.kernel.batch.handle import BatchJob

    advice = "" if wait else f" Get the results with `mesh jobs results {info.id} --wait`."
    click.echo(f"Submitted {info.id} with {format_count(info.counts.total, 'task')}.{advice}", err=True)
    if wait:
        job = BatchJob(client, info)
        sys.exit(terminal.show_results(job, terminal.wait_for_tasks(job), as_json))
    if info.waiting_reason:
        click.echo(escape_control_characters(info.waiting_reason), err=True)
    if as_json:
        terminal.print_json(info)
    else:
        click.echo(info.id)


@click.command()
@click.argument("arguments", nargs=-1, metavar="[SCRIPT] [-- ARGS...]")
@click.option("--shell", metavar="COMMAND", help="Run a shell command instead of a script. ARGS become $1, $2, ...")
@click.option("--model", metavar="MODEL", help="Send each payload to a language model instead of running a script.")
@click.option("--payloads", type=click.File("rb"), help="A JSON array or JSON Lines of objects. Use - for stdin.")
@with_wait
@with_json
@click.option(
    "--input",
    "inputs",
    metavar="PATH",
    multiple=True,
    help="Upload a file, a directory or a glob pattern. {FIELD} is replaced with that field of each payload.",
)
@click.option("--output", "outputs", metavar="GLOB", multiple=True, help="Keep the files that match, for each task.")
@click.option(
    "--env",
    "settings",
    metavar="NAME[=VALUE]",
    multiple=True,
    help="Set a variable. A NAME without a value selects an environment from `mesh env`.",
)
@click.option("--pass-env", metavar="NAME", multiple=True, help="Copy a variable, or a pattern such as 'AWS_*'.")
@click.option("--no-env", is_flag=True, help="Use the nodes' own Python instead of the packages of this one.")
@click.option("--image", default="", metavar="NAME", help="Run in this container image instead of an environment.")
@click.option("--allow-network", is_flag=True, help="Give the containers network access.")
@with_sampling
@with_job_options
@with_requirements
@with_home
def submit(
    arguments: tuple[str, ...],
    shell: str | None,
    model: str | None,
    payloads: BinaryIO | None,
    name: str,
    wait: bool,
    as_json: bool,
    inputs: tuple[str, ...],
    outputs: tuple[str, ...],
    settings: tuple[str, ...],
    pass_env: tuple[str, ...],
    no_env: bool,
    image: str,
    allow_network: bool,
    system: str | None,
    max_tokens: int | None,
    temperature: float | None,
    seed: int | None,
    timeout: float,
    cpu_timeout: float,
    retries: int,
    idempotency_key: str,
    home: Path | None,
    **requirements: str | tuple[str, ...] | None,
) -> None:
    """Queue a Python script, a shell command or prompts, with one task per payload.

    A task reads its payload from stdin, and prints its result as JSON on the last line of stdout. The job continues
    after this command exits. With --wait, the exit code is 0 if all tasks succeed, 130 after Ctrl-C, and otherwise 1.

    With --model, a payload is a JSON string, or an object such as {"prompt": "Hello"}. --system, --max-tokens,
    --temperature and --seed are defaults for the payloads.

    \b
    mesh submit train.py --payloads grid.json --name grid --wait
    mesh submit train.py --input 'data/{file}' --payloads files.jsonl -- --epochs 3
    mesh submit --shell 'make report' --input . --output report.pdf
    mesh submit train.py --image docker.io/library/python:3.12
    mesh submit --model llama3.2 --payloads prompts.jsonl --max-tokens 200
    """
    from computemesh.kernel.batch.inputs import InputFiles
    from computemesh.kernel.batch.payloads import parse_payloads
    from computemesh.kernel.batch.submission import build_tasks, collect_variables, format_description, submit_job
    from computemesh.kernel.inference.jobs import add_defaults, build_job
    from computemesh.models.batch import ExecutorKind, JobRequest, JobSpec
    from computemesh.models.requirements import parse_requirement

    requirement = parse_requirement({key: value for key, value in requirements.items() if value != ()})
    sampling = {"system": system, "max_tokens": max_tokens, "temperature": temperature, "seed": seed}
    source = getattr(payloads, "name", "<stdin>")
    if model is not None:
        unsupported = {
            "a script or arguments": arguments,
            "--shell": shell is not None,
            "--input": inputs,
            "--output": outputs,
            "--env": settings,
            "--pass-env": pass_env,
            "--no-env": no_env,
            "--image": image,
            "--allow-network": allow_network,
            "--cpu-timeout": cpu_timeout,
        }
        if option := next((label for label, value in unsupported.items() if value), ""):
            raise click.UsageError(f"--model runs no command, so it cannot be used with {option}.")
        if payloads is None:
            raise click.UsageError("--model needs --payloads FILE. For one prompt, use `mesh generate`.")
        prompts = add_defaults(parse_payloads(payloads.read(), source, string_field="prompt"), sampling)
        client, job = connect(home), build_job(model, prompts, requirement, timeout, retries, name, idempotency_key)
        report_submission(client, client.submit(job), wait, as_json)
        return
    if option := next((key for key, value in sampling.items() if value is not None), ""):
        raise click.UsageError(f"--{option.replace('_', '-')} needs --model. Put the options of a script after --.")
    environments = [text for text in settings if "=" not in text]
    if len(environments) + no_env > 1 or "" in environments:
        raise InvalidJobError("Select one environment with --env NAME, or --no-env. A variable needs --env NAME=VALUE.")
    if image and environments:
        raise InvalidJobError("Pass either --image or --env NAME. A container has only the packages of its image.")
    files = InputFiles()
    if shell is not None or (image and not arguments):
        executor, command, sources = ExecutorKind.SHELL, shell or "", []
    elif arguments:
        sources, arguments = files.add_script(Path(arguments[0])), arguments[1:]
        executor, command = ExecutorKind.SCRIPT, sources[0].path
    else:
        raise click.UsageError("Pass a script, or --shell COMMAND, or --model MODEL.")
    objects = [b"{}"] if payloads is None else parse_payloads(payloads.read(), source)
    shared, tasks = build_tasks(files, objects, inputs, sources)
    spec = JobSpec(
        executor,
        command,
        arguments,
        variables=collect_variables((text for text in settings if "=" in text), pass_env),
        requirement=requirement,
        timeout=timeout,
        cpu_timeout=cpu_timeout,
        retries=retries,
        inputs=shared,
        outputs=tuple(pattern.removeprefix("./").removesuffix("/") for pattern in outputs),
        image=image,
        network=allow_network,
    )
    # Administrators can read a description, and the rest of a shell command can contain secrets.
    program = command if shell is None else re.split(r"[\s=;&|<>]", command.strip())[0]
    request = JobRequest(spec, tasks, name, format_description(program or image), idempotency_key)
    client, capture = connect(home), not no_env and not image
    report_submission(client, submit_job(client, request, files, "".join(environments), capture), wait, as_json)


@click.command()
@click.argument("query")
@click.argument("files", nargs=-1, required=True, metavar="FILE...")
@click.option("--combine", metavar="QUERY", help="A query on the rows of all tasks, which are in the view `results`.")
@with_wait
@with_out
@with_json
@click.option("--csv", "as_csv", is_flag=True, help="Wait, and print the table as CSV.")
@click.option("--per-file", is_flag=True, help="Run one task per file, even if the files are in Hive partitions.")
@click.option("--column-type", "types", metavar="NAME=TYPE", multiple=True, help="Override an inferred column type.")
@click.option("--input", "inputs", metavar="PATH", multiple=True, help="A file that every task can read by its path.")
@with_job_options
@with_requirements
@with_home
def sql(
    query: str,
    files: tuple[str, ...],
    combine: str | None,
    wait: bool,
    out: Path | None,
    as_json: bool,
    as_csv: bool,
    per_file: bool,
    types: tuple[str, ...],
    inputs: tuple[str, ...],
    name: str,
    timeout: float,
    cpu_timeout: float,
    retries: int,
    idempotency_key: str,
    home: Path | None,
    **requirements: str | tuple[str, ...] | None,
) -> None:
    """Queue a DuckDB query, with one task per file or Hive partition.

    FILE is a Parquet, CSV or JSON file, a directory or a glob pattern. QUERY reads the files of one task as the view
    `input`. Without --combine, the results are concatenated, so an aggregate has one row per task.
    --out and --csv imply --wait.

    \b
    mesh sql "FROM input WHERE price > 10" sales/ --out expensive.parquet
    mesh sql "SELECT count(*) AS n FROM input" *.csv --combine "SELECT sum(n) FROM results" --wait
    """
    from computemesh.kernel.batch import terminal
    from computemesh.kernel.batch.sql_job import submit_sql
    from computemesh.models.batch import ExecutorKind, JobRequest, JobSpec
    from computemesh.models.requirements import parse_requirement

    out = _check_format(as_json, as_csv, out)
    if invalid := [text for text in types if "=" not in text]:
        raise click.UsageError(f"Invalid --column-type {invalid[0]!r}. Use NAME=TYPE, such as zip=VARCHAR.")
    spec = JobSpec(
        ExecutorKind.SQL,
        query,
        requirement=parse_requirement({key: value for key, value in requirements.items() if value != ()}),
        timeout=timeout,
        cpu_timeout=cpu_timeout,
        retries=retries,
    )
    client, request = connect(home), JobRequest(spec, [], name, idempotency_key=idempotency_key)
    job = submit_sql(client, request, files, combine, per_file, dict(text.split("=", 1) for text in types), inputs)
    if not (wait or as_csv or out):
        report_submission(client, job.info, False, as_json)
        return
    click.echo(f"Submitted {job.id} with {format_count(job.info.counts.total, 'task')}.", err=True)
    terminal.wait_for_tasks(job)
    terminal.show_table(job, as_json, as_csv, out)


def _check_format(as_json: bool, as_csv: bool, out: Path | None) -> Path | None:
    """Check the options that select the format of results, and return the output file."""
    from computemesh.kernel.batch.sql_job import check_destination

    if as_json + as_csv + (out is not None) > 1:
        raise click.UsageError("Pass either --json or --csv, or --out FILE.")
    return out and check_destination(out)


@click.group()
def jobs() -> None:
    """Inspect and manage jobs. JOB is an ID, or the name of your newest job with that name."""


@jobs.command("list")
@click.option("--all-users", is_flag=True, help="List the jobs of all users. Requires an administrator.")
@click.option("-n", "--count", type=click.IntRange(1, 10_000), default=200, show_default=True, help="Maximum of jobs.")
@with_json
@with_home
def list_jobs(all_users: bool, count: int, as_json: bool, home: Path | None) -> None:
    """List your batch jobs and named SDK jobs, newest first."""
    from computemesh.kernel.batch import terminal

    found = connect(home, prefer_admin=all_users).list_jobs(all_users, count)
    (terminal.print_json if as_json else terminal.show_jobs)(found)


@jobs.command()
@with_job
@with_json
@with_home
def status(job: str, as_json: bool, home: Path | None) -> None:
    """Show the state of a job, and why it waits or has failed."""
    from itertools import islice

    from computemesh.kernel.batch import terminal
    from computemesh.models.batch import SDK_KIND, TaskState

    client, handle = _open_job(home, job, manage=True)
    info = handle.info
    (terminal.print_json if as_json else terminal.show_status)(info)
    can_read_tasks = info.kind != SDK_KIND and info.user == client.driver.identity.name
    if not as_json and can_read_tasks:
        terminal.show_tokens(client, info)
    if not as_json and info.counts.failed and not info.error and can_read_tasks:
        terminal.show_errors(islice(client.iterate_tasks(info.id, TaskState.FAILED), 5000))


@jobs.command()
@with_job
@click.option("-f", "--follow", is_flag=True, help="Keep printing until the job or the task has finished.")
@click.option("--task", type=int, metavar="N", help="Print only the output of the task with this index.")
@click.option("--json", "as_json", is_flag=True, help="Print the entries as JSON Lines.")
@with_home
def logs(job: str, follow: bool, task: int | None, as_json: bool, home: Path | None) -> None:
    """Print the stdout and stderr of a job's tasks."""
    from computemesh.kernel.batch import terminal

    try:
        terminal.show_logs(*_open_job(home, job), task, follow, as_json)
    except KeyboardInterrupt:
        sys.exit(130)


@jobs.command()
@with_job
@with_wait
@with_json
@click.option("--csv", "as_csv", is_flag=True, help="Print the results as CSV.")
@with_out
@click.option(
    "--download",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Save each task's output files in DIR/INDEX.",
)
@click.option("--overwrite", is_flag=True, help="Let --download replace files that have other contents.")
@with_home
def results(
    job: str,
    wait: bool,
    as_json: bool,
    as_csv: bool,
    out: Path | None,
    download: Path | None,
    overwrite: bool,
    home: Path | None,
) -> None:
    """Print the payload, the state and the result of each task. The exit code is 1 unless all have succeeded.

    For an SQL job, print the combined table instead.
    """
    from computemesh.kernel.batch import terminal
    from computemesh.kernel.batch.sql_job import SqlJob

    out = _check_format(as_json, as_csv, out)
    if overwrite and download is None:
        raise click.UsageError("--overwrite needs --download DIR.")
    _, handle = _open_job(home, job)
    if (download if isinstance(handle, SqlJob) else out) is not None:
        raise click.UsageError("Use --out FILE for an SQL job, and --download DIR for other jobs.")
    tasks = terminal.wait_for_tasks(handle) if wait else handle.tasks()
    if isinstance(handle, SqlJob):
        terminal.show_table(handle, as_json, as_csv, out)
        return
    if download is not None:
        paths = handle.download_files(download, overwrite)
        click.echo(f"Saved {format_count(len(paths), 'output file')} in {download}.", err=True)
    elif any(task.outputs for task in tasks):
        click.echo("The job has output files. Save them with --download DIR.", err=True)
    sys.exit(terminal.show_results(handle, tasks, as_json, as_csv))


@jobs.command()
@with_job
@with_json
@with_home
def cancel(job: str, as_json: bool, home: Path | None) -> None:
    """Cancel the pending tasks of a job, and kill its running ones. Finished tasks keep their results."""
    from computemesh.kernel.batch import terminal

    _, handle = _open_job(home, job, manage=True)
    summary = handle.cancel()
    if as_json:
        terminal.print_json(summary)
    else:
        counts = f"{summary.pending} pending and {summary.running} running"
        click.echo(f"Cancelled {counts} tasks of {handle.id}. {summary.finished} had already finished.")


@jobs.command()
@with_job
@with_json
@with_home
def retry(job: str, as_json: bool, home: Path | None) -> None:
    """Requeue the failed and the cancelled tasks of a job."""
    from computemesh.kernel.batch import terminal

    _, handle = _open_job(home, job)
    count = handle.retry()
    if as_json:
        terminal.print_json({"retried": count})
    else:
        click.echo(f"Requeued {format_count(count, 'task')} of {handle.id}.")


@jobs.command()
@with_job
@with_home
def remove(job: str, home: Path | None) -> None:
    """Delete a finished job with its results, logs and files."""
    _, handle = _open_job(home, job, manage=True)
    handle.forget()
    click.echo(f"Removed {handle.id}.")


@click.group("credits", invoke_without_command=True)
@with_json
@with_home
@click.pass_context
def credits_group(context: click.Context, as_json: bool, home: Path | None) -> None:
    """Show your balance, and your reserved, spent and earned credits. An administrator sees all accounts."""
    from computemesh.kernel.batch import terminal

    if context.invoked_subcommand is not None:
        context.default_map = {context.invoked_subcommand: {"home": home, "as_json": as_json}}
        return
    (terminal.print_json if as_json else terminal.show_credits)(connect(home, prefer_admin=True).get_credits())


@credits_group.command()
@click.option("--user", default="", metavar="NAME", help="Show one user's transfers. For administrators.")
@click.option("-n", "--count", type=click.IntRange(1, 10_000), default=100, show_default=True, help="Maximum of rows.")
@click.option("--before", type=click.IntRange(min=1), metavar="ENTRY", help="Show only older entries.")
@with_json
@with_home
def history(user: str, count: int, before: int | None, as_json: bool, home: Path | None) -> None:
    """List the transfers in the ledger, newest first."""
    from computemesh.kernel.batch import terminal

    transfers = connect(home, prefer_admin=True).list_transfers(user, count, before or 0)
    (terminal.print_json if as_json else terminal.show_transfers)(transfers)


# Click would take a negative amount for an option.
@credits_group.command(context_settings={"ignore_unknown_options": True})
@click.argument("user")
@click.argument("amount", type=int)
@click.option("--note", default="", help="A reason, which the history shows.")
@click.option("--idempotency-key", default="", metavar="KEY", help="Repeating a grant with KEY changes nothing.")
@with_home
def grant(user: str, amount: int, note: str, idempotency_key: str, home: Path | None) -> None:
    """Add AMOUNT to the balance of USER. A negative amount withdraws credits. Requires an administrator."""
    account = connect(home, prefer_admin=True).grant_credits(user, amount, note, idempotency_key)
    click.echo(f"{account.name} has a balance of {format_count(account.balance, 'credit')}.")


@credits_group.command()
@click.option("--price", type=click.IntRange(min=0), help="Credits that a task costs. Initially 10.")
@click.option("--payout", type=click.IntRange(min=0), help="The part that the node's owner earns. Initially 8.")
@with_home
def enable(price: int | None, payout: int | None, home: Path | None) -> None:
    """Charge credits for new tasks, or change the prices. Requires an administrator."""
    from computemesh.kernel.batch import terminal

    settings = connect(home, prefer_admin=True).configure_credits(True, price, payout)
    click.echo(f"Credits are enabled. {terminal.describe_prices(settings)}")


@credits_group.command()
@with_home
def disable(home: Path | None) -> None:
    """Make new tasks free. Balances and reservations remain. Requires an administrator."""
    connect(home, prefer_admin=True).configure_credits(False)
    click.echo("Credits are disabled.")
