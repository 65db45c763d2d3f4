"""Implementation of ``mesh batch --detach``, which submits notebooks as one batch job."""

from __future__ import annotations

import json
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path, PurePosixPath

import msgspec
import yaml

from computemesh import config
from computemesh.exceptions import InvalidJobError
from computemesh.kernel.batch.inputs import InputFiles, merge_files
from computemesh.kernel.batch.submission import collect_variables, format_description, submit_job
from computemesh.kernel.notebook import detached_task
from computemesh.kernel.notebook.batch import BatchOptions
from computemesh.kernel.notebook.files import configured_files, find_imports
from computemesh.models.batch import ExecutorKind, JobFile, JobInfo, JobRequest, JobSpec, TaskSpec
from computemesh.net.job_client import JobClient
from computemesh.utils.formatting import format_names


def submit_notebooks(
    client: JobClient, notebooks: Sequence[Path], options: BatchOptions, name: str, outputs: Sequence[str]
) -> JobInfo:
    """Submit one task per notebook. Raise `InvalidJobError` for an invalid notebook or a missing package."""
    missing = [package for package in ("papermill", "ipykernel") if find_spec(package) is None]
    if missing and not config.get("environments.name"):
        raise InvalidJobError(f"Notebooks run in this environment. Run `pip install {' '.join(missing)}`.")
    files = InputFiles()
    settings = {"parameters": dict(options.parameters), "kernel": options.kernel, "timeout": options.timeout}
    script = files.add_file(f"{detached_task.DIRECTORY}/run.py", Path(detached_task.__file__))
    inputs = [script, files.add_bytes(detached_task.SETTINGS, yaml.safe_dump(settings, sort_keys=False).encode())]
    inputs += (file for path in options.files or configured_files() for file in files.add_pattern(path))
    shared, tasks = merge_files(inputs), []
    explicit = {file.path for file in shared}
    for path in notebooks:
        own = tuple(file for file in _add_notebook(files, path) if file.path not in explicit)
        tasks.append(TaskSpec(msgspec.Raw(json.dumps({"notebook": path.as_posix()}).encode()), own))
    spec = JobSpec(
        ExecutorKind.SCRIPT,
        script.path,
        variables=collect_variables(),
        retries=options.retries,
        inputs=shared,
        outputs=("*.ipynb", *outputs),
    )
    description = format_description(format_names([path.name for path in notebooks], limit=3))
    return submit_job(client, JobRequest(spec, tasks, name, description), files)


def _add_notebook(files: InputFiles, path: Path) -> list[JobFile]:
    import nbformat

    if path.suffix != ".ipynb" or path.name.startswith("."):
        raise InvalidJobError(f"Cannot submit {path}. Use a name that ends with .ipynb and has no leading dot.")
    content = path.read_bytes()
    try:
        imports = find_imports(nbformat.reads(content.decode(), as_version=4))
    except (ValueError, TypeError, AttributeError, nbformat.ValidationError):
        raise InvalidJobError(f"{path} is not a valid Jupyter notebook. Pass an .ipynb file.") from None
    modules = files.add_modules(imports, [Path.cwd(), path.resolve().parent], PurePosixPath())
    return [files.add_bytes(detached_task.NOTEBOOK, content), *modules]
