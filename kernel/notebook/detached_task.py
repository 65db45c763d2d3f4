"""The script that each task of ``mesh batch --detach`` runs. It is uploaded as an input, and imports only Jupyter."""

from __future__ import annotations

import json
import os
import sys
import tempfile
from pathlib import Path

DIRECTORY = ".mesh"
"""Holds this script, the notebook and the settings in a task's working directory."""
NOTEBOOK, SETTINGS = f"{DIRECTORY}/notebook.ipynb", f"{DIRECTORY}/settings.yaml"


def _install_kernel(name: str, language: str, directory: Path) -> None:
    """Make `name` refer to this interpreter, unless the node has that kernel or it is for another language."""
    from jupyter_client.kernelspec import KernelSpecManager

    is_builtin = name in ("python3", "computemesh")
    if not is_builtin and (language.lower() != "python" or name in KernelSpecManager().find_kernel_specs()):
        return
    command = [sys.executable, "-m", "ipykernel_launcher", "-f", "{connection_file}"]
    command += ["--ext=computemesh"] if name == "computemesh" else []
    (kernel := directory / "kernels" / name).mkdir(parents=True)
    (kernel / "kernel.json").write_text(json.dumps({"argv": command, "display_name": name, "language": "python"}))
    os.environ["JUPYTER_PATH"] = str(directory)


def _main() -> None:
    try:
        import ipykernel  # noqa: F401
        import papermill
    except ImportError as error:
        sys.exit(f"The job's environment lacks {error.name}. Add papermill and ipykernel to it.")
    import yaml
    from traitlets.config import Config

    target = Path(json.load(sys.stdin)["notebook"]).name
    settings = yaml.safe_load(Path(SETTINGS).read_text("utf-8"))
    spec = json.loads(Path(NOTEBOOK).read_text("utf-8")).get("metadata", {}).get("kernelspec", {})
    kernel, language = settings["kernel"] or spec.get("name") or "python3", spec.get("language") or "python"
    directory = Path(tempfile.mkdtemp())
    _install_kernel(kernel, language, directory)
    Path(target).unlink(missing_ok=True)  # An input of this name can be read-only.
    # Other users of the node could connect to TCP ports. The path of a socket has at most about 100 bytes.
    sockets = {"transport": "ipc", "ip": f"{DIRECTORY}/kernel"} if os.name == "posix" else {}
    try:
        papermill.execute_notebook(
            NOTEBOOK,
            target,
            settings["parameters"],
            kernel_name=kernel,
            language=language,
            progress_bar=False,
            execution_timeout=settings["timeout"],
            stdout_file=sys.stderr,
            stderr_file=sys.stderr,
            config=Config({"KernelManager": sockets}),
        )
    except papermill.PapermillExecutionError as error:
        sys.exit(f"{target} failed in cell {error.exec_count}: {error.ename}: {error.evalue}")
    print(json.dumps({"output": target}))


if __name__ == "__main__":
    _main()
