"""``mesh doctor``, which checks the optional features of a node. Deferred imports keep ``mesh --help`` fast."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import click

from computemesh.utils.cli_options import with_home

OLLAMA_DOWNLOAD = "https://ollama.com/download"


@click.command()
@click.option("--install", is_flag=True, help="Install FUSE and CRIU if they are missing or too old.")
@click.option("--enable-migration", "enable", is_flag=True, help="Install the migration service. Requires root.")
@click.option(
    "--for",
    "users",
    multiple=True,
    metavar="USER",
    help="With --enable-migration: allow this user's agent. Can be repeated.  [default: the user who runs sudo]",
)
@click.option(
    "--key",
    default="",
    help="With --enable-migration: the key printed on the first node. All nodes must use the same key.",
)
@click.option("--disable-migration", "disable", is_flag=True, help="Remove the migration service. Requires root.")
@with_home
def doctor(install: bool, enable: bool, users: tuple[str, ...], key: str, disable: bool, home: Path | None) -> None:
    """Check whether this machine supports workspaces, containers, language models and migration, or set that up.

    The checks make a test mount, start a container, and snapshot and restore a small process. The exit status is 1 if
    migration is not available. Migration is optional: all other features work without it.
    """
    from computemesh.node_agent.migration import MigrationError

    if install + enable + disable > 1:
        raise click.UsageError("Use only one of --install, --enable-migration and --disable-migration at a time.")
    if (users or key) and not enable:
        raise click.UsageError("--for and --key require --enable-migration.")
    try:
        if enable or disable:
            _configure_service(enable, users, key)
        else:
            if sys.platform == "linux":
                _check_workspaces(install)
                _check_containers()
            _check_models(home)
            _check_migration(install)
    except MigrationError as error:
        summary = "Cannot configure the migration service" if enable or disable else "Migration is not available"
        click.echo(f"{summary}: {error}.")
        raise SystemExit(1) from None


def _configure_service(enable: bool, users: tuple[str, ...], key: str) -> None:
    """Install or remove the migration service."""
    from computemesh.node_agent.migration import MigrationError

    if sys.platform != "linux" or os.geteuid() != 0:
        raise MigrationError("this requires root on Linux. Run the command with `sudo`")
    from computemesh.node_agent.migration.helper.install import install_service, uninstall_service

    if not enable:
        uninstall_service()
        click.echo("Removed the migration service.")
        return
    caller = os.environ.get("SUDO_USER", "")
    install_service(users or ((caller,) if caller else ()), key, click.echo)


def _check_workspaces(install: bool) -> None:
    import tempfile

    from computemesh.node_agent.resources.sandbox import select_sandbox
    from computemesh.node_agent.workspace import mount

    if install and not mount.find_fuse_library():
        _install_fuse()
    with tempfile.TemporaryDirectory(prefix="computemesh-doctor-") as home:
        reason = mount.probe_mount(select_sandbox(Path(home), 2**30))
    click.echo(f"Tasks cannot mount workspaces: {reason}." if reason else "Tasks can mount workspaces.")


def _check_containers() -> None:
    from computemesh.node_agent.batch.containers import explain_unavailable

    if reason := explain_unavailable():
        click.echo(f"Containers are not available: {reason}.")
    else:
        click.echo("Podman works. Containers run if the policy field `images` allows them.")


def _check_models(home: Path | None) -> None:
    from computemesh.exceptions import ConfigurationError
    from computemesh.node_agent.cli import join
    from computemesh.security.credentials import home_directory

    try:
        saved = join.load_saved_options(home_directory(home) / join.OPTIONS_FILE)
        server = join.select_ollama_server(saved.get("ollama_url", ""))
    except ConfigurationError as error:
        click.echo(f"Language models are not available. {error}")
        return
    if server:
        _check_server(server)
    if sys.platform == "linux":
        _check_engines(needs_ollama=not server)
    elif not server:
        click.echo(
            "Language models (optional) need your own Ollama server on this system. Install it from "
            f"{OLLAMA_DOWNLOAD}, and run `mesh join --ollama-url http://127.0.0.1:11434`."
        )


def _check_server(url: str) -> None:
    import asyncio

    from computemesh.node_agent.inference.engines import ExternalEngine
    from computemesh.utils.formatting import escape_control_characters, format_count

    asyncio.run((engine := ExternalEngine(url)).refresh())
    if engine.problem:
        click.echo(f"This machine {escape_control_characters(engine.problem)}. Start it at {url}, or change the URL.")
    else:
        click.echo(f"Your Ollama server at {url} has {format_count(len(engine.list_models()), 'model')}.")


def _check_engines(needs_ollama: bool) -> None:
    import tempfile

    from computemesh.node_agent.inference.process import explain_missing_isolation, find_program
    from computemesh.node_agent.resources.sandbox import select_sandbox

    location = "on PATH or in computemesh.agent.models.programs"
    if needs_ollama and (ollama := find_program("ollama")):
        click.echo(f"Ollama is at {ollama}.")
    elif needs_ollama:
        click.echo(
            f"Ollama (optional, for language models) is not {location}. Install it from {OLLAMA_DOWNLOAD}, or name a "
            "running server with `mesh join --ollama-url URL`."
        )
    if missing := [name for name in ("llama-server", "rpc-server") if find_program(name) is None]:
        click.echo(
            f"llama.cpp (optional, for models that span several nodes) has no {' and no '.join(missing)} {location}. "
            "Build https://github.com/ggml-org/llama.cpp with -DGGML_RPC=ON, in the same version on all nodes."
        )
    else:
        click.echo(f"llama.cpp with RPC is at {find_program('llama-server')}.")
    with tempfile.TemporaryDirectory(prefix="computemesh-doctor-") as home:
        problem = explain_missing_isolation(select_sandbox(Path(home), 2**30))
    if problem:
        click.echo(f"The agent cannot start these engines: this machine {problem}. Install the package bubblewrap.")
    else:
        click.echo("Bubblewrap can isolate these engines.")


def _install_fuse() -> None:
    import shutil
    import subprocess

    manager = shutil.which("apt-get") or shutil.which("dnf")
    if manager is None or os.geteuid() != 0:
        click.echo("Install the package fuse3 with your package manager, or run this command with `sudo`.")
        return
    click.echo("Installing the package fuse3")
    subprocess.run([manager, "install", "-y", "fuse3"], stdin=subprocess.DEVNULL, check=False)


def _check_migration(install: bool) -> None:
    import tempfile

    import psutil

    from computemesh.node_agent.migration import MigrationError

    # The modules below import fcntl and other modules that Windows lacks.
    if sys.platform != "linux":
        raise MigrationError("only Linux supports migration")
    from computemesh.node_agent.migration import self_test
    from computemesh.node_agent.migration.criu import install as criu_install
    from computemesh.node_agent.migration.postcopy import session as postcopy
    from computemesh.node_agent.resources.sandbox import select_sandbox

    with tempfile.TemporaryDirectory(prefix="computemesh-doctor-") as home:
        sandbox = select_sandbox(Path(home), psutil.virtual_memory().total // 2)
        try:
            support = self_test.run(sandbox, refresh=True)
        except MigrationError:
            if not install or not self_test.can_install_criu():
                raise
            criu_install.install(echo=click.echo)
            support = self_test.run(sandbox, refresh=True)
    click.echo(
        f"Migration is available with CRIU {support.criu_version}. A process (UID {support.task_uid}) was saved in "
        f"{support.dump_seconds:.2f} s and restored in {support.restore_seconds:.2f} s."
        + (f" {support.gpu_support}" if support.gpu_support else "")
    )
    if os.geteuid() == 0:
        click.echo(postcopy.check_pipe_limit(install))
