"""Confines this process and then runs a module: ``python -m computemesh.sandbox.launcher MODULE [ARGUMENTS]``.

Standard input holds the `Confinement` (the process's permissions) as JSON, or ``null`` for none. The module is imported
after the confinement because Landlock and seccomp do not apply to threads that already exist.

With ``--check MODULE...`` the launcher only verifies that the sandbox can read the modules and write a temporary file.
"""

from __future__ import annotations

import json
import os
import runpy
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


def _main() -> None:
    fields = json.load(sys.stdin)
    if fields is not None:
        confine(Confinement(**fields))
    del sys.argv[0]
    if sys.argv[0] == "--check":
        _check(sys.argv[1:])
    else:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _main()
