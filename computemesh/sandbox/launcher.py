"""Confines this process and then runs a command: ``python -m computemesh.sandbox.launcher PROGRAM [ARGUMENTS]``.

Standard input holds a JSON object with the ``confinement`` (the process's permissions, or ``null`` for none) and
additional environment ``variables``. The variables are set afterward, because ``PYTHONPATH`` can run user code.

With ``--check MODULE...`` the launcher only verifies that the sandbox can read the modules and write a temporary file.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from computemesh.sandbox.confinement import Confinement, confine


def _check(modules: list[str]) -> None:
    import_module("_ssl")  # needs shared libraries that are not loaded yet
    for module in modules:
        spec = find_spec(module)
        if spec is None or spec.origin is None:
            sys.exit(f"{module} cannot be imported in the sandbox")
        Path(spec.origin).read_bytes()
    Path(os.environ["TMPDIR"], "check").write_bytes(b"x")


def _yield_to_driver() -> None:
    """Make the kernel prefer the driver to this process when CPU or memory is short."""
    os.nice(5)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000", "ascii")


def _main() -> None:
    settings, command = json.load(sys.stdin), sys.argv[1:]
    _yield_to_driver()
    if settings["confinement"] is not None:
        confine(Confinement(**settings["confinement"]))
    if command[0] == "--check":
        _check(command[1:])
    else:
        os.execvpe(command[0], command, {**os.environ, **settings["variables"]})  # noqa: S606


if __name__ == "__main__":
    _main()
