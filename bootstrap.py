"""Install ComputeMesh into .venv, then run the demo or the tests. The Makefile calls this script.

    python3 bootstrap.py install          install for a driver, a node or a notebook user
    python3 bootstrap.py demo             run the demo notebook on a local mesh
    python3 bootstrap.py docs [ARGS]      build the documentation into build/docs; ARGS go to Sphinx
    python3 bootstrap.py test [ARGS]      lint, check types and run the default tests; ARGS go to pytest
    python3 bootstrap.py test-all         the same, followed by every tier
    python3 bootstrap.py test-TIER [ARGS] one tier: e2e, packaging, browser, models, netns, workspace, criu, ha or chaos
    python3 bootstrap.py test-dask-newest a selection of tests with the newest Dask, in a second environment
    python3 bootstrap.py test-components  one short test each of the sandbox, CRIU, the browser, a network fault and FUSE
    python3 bootstrap.py system-packages  install the system packages without which default tests are skipped
    python3 bootstrap.py benchmarks       run every benchmark at full length
    python3 bootstrap.py lock [ARGS]      update requirements.lock; ARGS such as --upgrade go to uv

Only test-all, the tiers, test-components and system-packages change the system. They list the changes first.
This script uses only the standard library and old syntax, because its first job is to find a recent Python.
"""

import ctypes
import glob
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile

ROOT = os.path.dirname(os.path.abspath(__file__))
VENV = os.environ.get("COMPUTEMESH_VENV") or os.path.join(ROOT, ".venv")
MIN_PYTHON = (3, 11)
PYTHON_CANDIDATES = ("python3.13", "python3.12", "python3.11", "python3.14")

LOCK = os.path.join(ROOT, "requirements.lock")
UV_VERSION = "0.13.15"
SOURCES = ["computemesh", "scheduler_plugin", "driver", "node_agent", "kernel", "jupyterlab_ext"]
BENCHMARKS = (
    "startup cell overhead makespan notebook batch owner_reaction owner_impact node_loss straggler "
    "failure_detection churn migration checkpoint dashboard tenancy environments workspace jobs models scale "
    "failover"
).split()

POSTGRES = "/usr/lib/postgresql/*/bin/postgres"
# The Debian package of each program or library that tests use.
DEBIAN_PACKAGES = {
    "bwrap": "bubblewrap",
    "busybox": "busybox-static",
    "chromium": "chromium",
    "crun": "crun",
    "curl": "curl",
    "dbus-daemon": "dbus-daemon",
    "etcd": "etcd-server",
    "g++": "g++",
    "ip": "iproute2",
    "libatomic.so.1": "libatomic1",
    "libfuse3.so.3": "fuse3",
    "libseccomp.so.2": "libseccomp2",
    "libXss.so.1": "libxss1",
    "msiinfo": "msitools",
    "openssl": "openssl",
    "podman": "podman",
    POSTGRES: "postgresql",
    "slirp4netns": "slirp4netns",
    "systemd-analyze": "systemd",
    "wixl": "wixl",
    "xdotool": "xdotool",
    "Xvfb": "xvfb",
}
SERVICES = {"etcd-server": "etcd", "postgresql": "postgresql"}
SANDBOX = ["bwrap", "libseccomp.so.2"]
DESKTOP = ["Xvfb", "xdotool", "libXss.so.1", "dbus-daemon"]
CONTAINERS = ["podman", "crun", "busybox", "openssl"]
BROWSER = ["chromium", "libatomic.so.1"]  # The Node.js program in Playwright needs the library.
# The requirements of each tier, in running order. A test with several markers belongs to the last of their tiers.
TIERS = {
    "default": SANDBOX + DESKTOP,
    "e2e": SANDBOX + DESKTOP + CONTAINERS + ["curl"],
    "packaging": SANDBOX + ["curl", "libatomic.so.1", "wixl", "msiinfo", "systemd-analyze"],
    "browser": SANDBOX + BROWSER,
    "models": SANDBOX + BROWSER + ["g++"],
    "netns": SANDBOX + CONTAINERS + ["ip", "slirp4netns"],
    "workspace": SANDBOX + ["libfuse3.so.3"],
    "criu": SANDBOX + BROWSER + ["ip", "libfuse3.so.3"],
    "ha": SANDBOX + ["ip", "openssl", POSTGRES, "etcd"],
    "chaos": SANDBOX + ["ip", POSTGRES, "etcd"],
}
ROOT_TIERS = ("netns", "workspace", "criu", "ha", "chaos")
CRIU_TIERS = ("criu", "chaos")
# The tests of one file share their cluster. One test of any other tier can keep two cores busy by itself.
PARALLEL_TIERS = ("default", "e2e")
PARALLEL = ["-n", "auto", "--maxprocesses", "4", "--dist", "loadfile", "--no-loadscope-reorder"]
# The tests of the code that depends most on Dask's internals.
DASK_TESTS = [
    "tests/system/test_smoke.py",
    "tests/scheduler_plugin",
    "tests/node_agent/worker",
    "tests/kernel/client",
    "tests/core/security",
    "tests/core/test_dask_contract.py",
]


def log(text):
    print("\033[1m==>\033[0m " + text if sys.stdout.isatty() else "==> " + text, flush=True)


def fail(text):
    sys.exit("Error: " + text)


def ensure_python_version():
    if sys.version_info[:2] >= MIN_PYTHON:
        return
    for name in PYTHON_CANDIDATES:
        path = shutil.which(name)
        if path and subprocess.call([path, "-c", "import sys; sys.exit(sys.version_info < (3, 11))"]) == 0:
            os.execv(path, [path, os.path.abspath(__file__)] + sys.argv[1:])
    fail("Python 3.11 or newer is required, but this is %d.%d. Install one and add it to PATH." % sys.version_info[:2])


def venv_python(venv=VENV):
    directory = "Scripts" if os.name == "nt" else "bin"
    return os.path.join(venv, directory, "python.exe" if os.name == "nt" else "python")


def create_venv(venv):
    if not os.path.exists(venv_python(venv)):
        log("Creating a virtual environment in " + venv)
        run_checked([sys.executable, "-m", "venv", "--without-pip", venv], "create the virtual environment")


def find_uv():
    """Return the path of uv. The first call creates the virtual environment and installs uv inside it."""
    target = os.path.join(VENV, "uv-" + UV_VERSION)
    program = os.path.join(target, "bin", "uv.exe" if os.name == "nt" else "uv")
    create_venv(VENV)
    if not os.path.exists(program):
        with tempfile.TemporaryDirectory() as directory:
            pip = [python_with_pip(directory), "-m", "pip", "install", "--disable-pip-version-check"]
            run_checked(pip + ["--upgrade", "--target", target, "uv==" + UV_VERSION], "download uv")
    return program


def python_with_pip(directory):
    """Return an interpreter that has pip. If this one has none, create an environment in `folder`."""
    # Imported late, because an old Python cannot parse these modules.
    from importlib.util import find_spec
    from pathlib import Path

    from computemesh.environments.venv import create_environment
    from computemesh.exceptions import ComputeMeshError

    try:
        return sys.executable if find_spec("pip") else str(create_environment(Path(directory, "pip"), log))
    except ComputeMeshError as error:
        fail(str(error))


def install(extra, precompile=True, venv=VENV):
    """Install this clone in editable mode with one extra, at the versions of the lock file."""
    uv = find_uv()
    create_venv(venv)
    stamp = os.path.join(venv, "computemesh-" + extra)
    digest = hashlib.sha256(os.fsencode(ROOT) + read(os.path.join(ROOT, "pyproject.toml")) + read(LOCK)).digest()
    if not os.path.exists(stamp) or read(stamp) != digest:
        log("Installing ComputeMesh and its locked dependencies")
        command = [
            uv,
            "pip",
            "install",
            "--python",
            venv_python(venv),
            "--group",
            "clone",
            "--editable",
            ".[%s]" % extra,
        ]
        # Relative, because uv splits these options at spaces.
        locked = ["--constraints", os.path.basename(LOCK), "--build-constraints", os.path.basename(LOCK)]
        run_checked(command + locked, "install the dependencies")
        kernelspec = [venv_python(venv), "-m", "computemesh", "kernelspec", "install", "--sys-prefix"]
        run_checked(kernelspec, "install the Jupyter kernel")
        with open(stamp, "wb") as file:
            file.write(digest)
    link_labextension(venv)
    # Sandboxed processes cannot write bytecode, so each of them would compile its imports again.
    # The exit status is ignored, because some packages include files with invalid syntax.
    directories = SOURCES + ([os.path.relpath(os.path.join(venv, "lib"), ROOT)] if precompile else [])
    run_python(["-W", "ignore", "-m", "compileall", "-qq", "-j", "0", "-x", "/tests/"] + directories, venv=venv)


def read(path):
    with open(path, "rb") as file:
        return file.read()


def link_labextension(venv=VENV):
    """Link the JupyterLab extension into the environment. An editable installation omits data files."""
    package = os.path.join(ROOT, "jupyterlab_ext")
    for source, target in (
        (os.path.join(package, "labextension"), "share/jupyter/labextensions/computemesh-lab"),
        (
            os.path.join(package, "jupyter_server_config", "computemesh.json"),
            "etc/jupyter/jupyter_server_config.d/computemesh.json",
        ),
    ):
        target = os.path.join(venv, *target.split("/"))
        if os.path.realpath(target) == os.path.realpath(source):
            continue
        if os.path.isdir(target) and not os.path.islink(target):
            shutil.rmtree(target)
        elif os.path.lexists(target):
            os.unlink(target)
        os.makedirs(os.path.dirname(target), exist_ok=True)
        try:
            os.symlink(source, target)
        except OSError:
            (shutil.copytree if os.path.isdir(source) else shutil.copy)(source, target)


def is_installed(requirement):
    if requirement == POSTGRES:
        return bool(glob.glob(POSTGRES) or shutil.which("postgres"))
    if ".so" not in requirement:
        return shutil.which(requirement) is not None
    try:
        ctypes.CDLL(requirement)
    except OSError:
        return False
    return True


def as_root(purpose):
    """Return the command prefix that gives root privileges."""
    if os.geteuid() == 0:
        return []
    if not shutil.which("sudo"):
        fail("root privileges are needed to %s, and sudo is missing. Run this command as root." % purpose)
    return ["sudo"]


def prepare_system(tiers, programs=()):
    """Install `programs`, the system packages that these tiers need, and CRIU. List all changes before making any."""
    if sys.platform != "linux":
        fail("the test tiers need Linux, and this is %s. Run `make test` instead." % sys.platform)
    needed = [name for tier in tiers for name in TIERS[tier]] + list(programs)
    missing = sorted({DEBIAN_PACKAGES[name] for name in needed if not is_installed(name)})
    privileged = [tier for tier in tiers if tier in ROOT_TIERS]
    needs_criu = any(tier in CRIU_TIERS for tier in tiers)
    if missing:
        log("These system packages will be installed as root: " + " ".join(missing))
    if needs_criu:
        log("If necessary, CRIU will be unpacked to /var/cache/computemesh")
        log("If necessary, fs.pipe-max-size will be raised in /etc/sysctl.d/60-computemesh.conf")
    if "models" in tiers:
        log("If necessary, Ollama, llama.cpp and two models will be installed in /var/tmp/computemesh-engines")
    if privileged:
        log("These tiers will run as root: " + " ".join(privileged))
        as_root("run them")
    if missing:
        if not shutil.which("apt-get"):
            fail("apt-get is missing. Install the packages with your package manager, then run this command again.")
        apt = as_root("install them") + ["env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-qq"]
        # An unreachable third-party repository fails the update, but need not fail the installation.
        subprocess.call(apt + ["update"])
        run_checked(apt + ["install", "--yes", "--no-install-recommends"] + missing, "install " + " ".join(missing))
        disable_services([SERVICES[package] for package in missing if package in SERVICES])
    if needs_criu:
        install("test")
        run_checked(
            as_root("install CRIU")
            + [venv_python(), "-m", "computemesh.testing.migration_service", "doctor", "--install"],
            "set up CRIU",
        )
    if "models" in tiers:
        install("test")
        install_engines()


def disable_services(services):
    """Stop and disable the services that Debian has started after their installation. Tests start their own."""
    for service in services:
        for command in (["service", service, "stop"], ["update-rc.d", service, "disable"]):
            command = as_root("stop " + service) + ["env", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"] + command
            subprocess.call(command, stdout=subprocess.DEVNULL)


def install_engines():
    """Install the inference engines and models now, so that the download does not count toward a test's timeout."""
    command = [find_uv(), "pip", "install", "--python", venv_python(), "--group", "engines"]
    run_checked(command + ["--constraints", os.path.basename(LOCK)], "install the dependencies")
    run_checked([venv_python(), "-m", "computemesh.testing.engines"], "install the inference engines")


def run_checked(command, purpose):
    """Run a command silently. If it fails, show its output and exit."""
    result = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    if result.returncode != 0:
        sys.stderr.write(result.stdout.decode(errors="replace"))
        fail("could not %s. The output above shows the cause." % purpose)


def run_python(arguments, prefix=(), venv=VENV):
    """Run the environment's Python and return its exit status."""
    with subprocess.Popen(list(prefix) + [venv_python(venv)] + arguments, cwd=ROOT) as process:
        try:
            return process.wait()
        except KeyboardInterrupt:
            # The child received the interrupt too, and needs time to stop its own processes.
            process.wait()
            raise


def lint():
    for tool in (["ruff", "check", "."], ["ruff", "format", "--check", "."], ["lint-imports"], ["mypy"]):
        log(" ".join(tool))
        if subprocess.call([os.path.join(os.path.dirname(venv_python()), tool[0])] + tool[1:], cwd=ROOT) != 0:
            sys.exit(1)


def marker_expression(tier):
    """Return the pytest marker expression of a tier. Every test matches exactly one tier."""
    later = list(TIERS)[list(TIERS).index(tier) + 1 :]
    return " and ".join(([] if tier == "default" else [tier]) + ["not " + name for name in later])


def run_tier(tier, arguments, expression=None):
    expression = expression or marker_expression(tier)
    log('pytest -m "%s"' % expression)
    prefix = as_root("run the %s tier" % tier) if tier in ROOT_TIERS else []
    options = ["-m", "pytest", "-m", expression] + (PARALLEL if tier in PARALLEL_TIERS else []) + arguments
    if prefix:
        prefix += ["env", "HYPOTHESIS_STORAGE_DIRECTORY=/var/cache/computemesh/hypothesis"]
    # Under sudo, leave no cache files in the clone that only root can remove.
    return run_python(["-B"] + options + ["-p", "no:cacheprovider"] if prefix else options, prefix)


def run_with_newest_dask(arguments):
    """Run DASK_TESTS with the newest release of Dask, even if it is above the upper bound in pyproject.toml."""
    venv = os.path.join(VENV, "dask-newest")
    install("test", precompile=False, venv=venv)
    upgrade = ["--upgrade-package", "dask", "--upgrade-package", "distributed", "dask", "distributed"]
    run_checked([find_uv(), "pip", "install", "--python", venv_python(venv)] + upgrade, "install the newest Dask")
    run_python(["-c", "import distributed; print('Testing with distributed', distributed.__version__)"], venv=venv)
    return run_python(
        ["-m", "pytest", "-m", marker_expression("default")] + PARALLEL + DASK_TESTS + arguments, venv=venv
    )


def run_tiers(tiers, arguments, newest_dask=False):
    prepare_system(tiers)
    install("test")
    if "default" in tiers:
        lint()
    failed = [tier for tier in tiers if run_tier(tier, ["--no-skips"] + arguments) != 0]
    if newest_dask and run_with_newest_dask(["--no-skips"] + arguments) != 0:
        failed.append("dask-newest")
    if failed:
        fail("these tiers failed: " + " ".join(failed))
    return 0


def main(command="demo", *arguments):
    arguments = list(arguments)
    # Hundreds of processes start, and each takes several times longer without bytecode.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ.setdefault("UV_SYSTEM_CERTS", "1")  # Corporate proxies use a CA from the system's store.
    if "PIP_INDEX_URL" in os.environ:
        os.environ.setdefault("UV_DEFAULT_INDEX", os.environ["PIP_INDEX_URL"])
    if command == "install":
        install("demo")
        log("Installed. To use `mesh`, activate the environment in " + VENV)
        return 0
    if command == "demo":
        # The demo imports few of the installed modules, and its kernel compiles them before the workers need them.
        install("demo", precompile=False)
        # A second core compiles the later imports while the kernel starts.
        warm_up = [venv_python(), "-c", "import pandas, scipy.stats, computemesh.local_mesh, matplotlib.pyplot"]
        with subprocess.Popen(warm_up, cwd=ROOT, stderr=subprocess.DEVNULL):
            return run_python([os.path.join("notebooks", "demo.py")] + arguments)
    if command == "docs":
        install("docs", precompile=False)
        options = ["--fail-on-warning", "--fresh-env", "--doctree-dir", "build/doctrees"]
        return run_python(["-m", "sphinx", "docs", "build/docs"] + options + arguments)
    if command == "test":
        install("test")
        lint()
        return run_tier("default", arguments)
    if command == "test-all":
        return run_tiers(list(TIERS), arguments, newest_dask=True)
    if command == "test-dask-newest":
        return run_with_newest_dask(arguments)
    if command == "test-components":
        prepare_system(["criu"])
        return run_tier("criu", ["--no-skips"] + arguments, "component")
    if command.startswith("test-") and command[len("test-") :] in TIERS:
        return run_tiers([command[len("test-") :]], arguments)
    if command == "system-packages":
        prepare_system(["default"])
        return 0
    if command == "benchmarks":
        install("benchmarks")
        prepare_system(["models"], [POSTGRES, "etcd"])
        return max(abs(run_python(["-m", "benchmarks", name] + arguments)) for name in BENCHMARKS)
    if command == "lock":
        options = (
            "--all-extras --group clone --group engines --group scenarios --universal --python-version 3.11".split()
        )
        options += ["--generate-hashes", "--no-annotate"]
        output = ["--custom-compile-command", "make lock", "--output-file", LOCK]
        run_checked(
            [find_uv(), "pip", "compile", "pyproject.toml"] + options + output + arguments, "resolve dependencies"
        )
        return 0
    fail("unknown command %r.\n\n%s" % (command, __doc__))


if __name__ == "__main__":
    ensure_python_version()
    try:
        sys.exit(main(*sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
