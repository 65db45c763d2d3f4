"""Check whether a process can be dumped and whether a target can run it, before the process is suspended.

CRIU's own checks are not enough. It accepts a different library of the same size, which would corrupt results, so both
nodes hash the mapped files. Its CPU check ignores features such as FMA, which numerical libraries select at startup.

The ``find_*`` functions return a reason for the user, or an empty string if the check passes.

The helper is the root process that runs CRIU for an agent. `container.mounts` describes a task's *container*.
A *dump* is a process's state, saved as CRIU *image* files. It moves from the *source* node to the *target* node.
"""

from __future__ import annotations

import hashlib
import os
import platform
import re
import stat
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from importlib.metadata import distributions
from importlib.util import find_spec
from pathlib import Path

from computemesh.models.workspace import is_inside
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container.mounts import TASK_MOUNT, ContainerConfig
from computemesh.node_agent.migration.criu import cuda, runner
from computemesh.node_agent.migration.criu.cuda import CudaSupport
from computemesh.node_agent.monitor.accounting import read_pss
from computemesh.node_agent.platforms.linux import namespaces
from computemesh.node_agent.platforms.processes import walk_tree
from computemesh.sandbox import scratch, seccomp
from computemesh.utils.directories import measure_size

MEMORY_HEADROOM = 128 << 20
"""Bytes that must remain free during a dump or restore."""
MAX_DELETED_FILE_SIZE = 1 << 30
"""Limit in bytes for a deleted file that is still open. Matches CRIU's ``--ghost-limit``."""
UNSUPPORTED_FILES = ("anon_inode:[io_uring]", "anon_inode:[perf_event]", "anon_inode:bpf", "anon_inode:[userfaultfd]")
GPU_DEVICES = ("/dev/nvidia", "/dev/dri", "/dev/kfd")
ANONYMOUS_MAPPINGS = ("[", "anon_inode:", "/memfd:", "/dev/zero", "/SYSV", "/dev/shm/")  # noqa: S108
TCP_CONNECTED_STATES = frozenset({"01", "02", "03"})  # ESTABLISHED, SYN_SENT, SYN_RECV
INSPECT_ATTEMPTS, INSPECT_INTERVAL = 4, 0.02
"""The check of open files is retried, because libraries briefly open files in /proc."""
HEADER_SIZE = 20  # Enough bytes to recognize a SQLite database and its journal mode.
SQLITE_MAGIC, SQLITE_ROLLBACK_MODE = b"SQLite format 3\0", b"\1\1"
"""Bytes 0-15 and 18-19 of a database without a write-ahead log (https://sqlite.org/fileformat2.html)."""
SOURCE_PACKAGES = ("computemesh", "computemesh.node_agent", "computemesh.kernel")
"""Packages that tasks import. They have separate directories only in an editable install."""
XSAVE_FLAGS = frozenset({"xsave", "xsavec", "avx", "mpx", "avx512f", "pku", "amx_tile"})
"""x86 features that enlarge the register save area. Libraries read its size only at startup."""
KERNEL_ONLY_FLAGS = """
vme de pse msr pae mce apic mtrr pge mca pat pse36 pn dts acpi ss ht tm pbe nx pdpe1gb lm dtes64 monitor ds_cpl est tm2
cid sdbg xtpr pdcm pcid dca x2apic tsc_deadline_timer hypervisor extapic cr8_legacy cmp_legacy osvw wdt lwp tce topoext
nodeid_msr mwaitx smep smap umip la57 invpcid invpcid_single tsc_adjust xsaves xsaveerptr wbnoinvd constant_tsc art up
nonstop_tsc nonstop_tsc_s3 tsc_reliable tsc_known_freq rep_good nopl xtopology cpuid cpuid_fault extd_apicid amd_dcm
split_lock_detect bus_lock_detect smx skinit sgx sgx_lc tme pconfig intel_ppin amd_ppin

cpb epb ida arat pln pts dtherm hfi hwp hwp_notify hwp_act_window hwp_epp hwp_pkg_req hw_pstate proc_feedback cppc rapl
acc_power aperfmperf

arch_perfmon pebs bts ibs intel_pt arch_lbr brs amd_lbr_v2 perfmon_v2 perfctr_core perfctr_nb perfctr_llc bpext ptsc
irperf cqm cqm_llc cqm_occup_llc cqm_mbm_total cqm_mbm_local rdt_a cat_l2 cat_l3 cdp_l2 cdp_l3 mba overflow_recov succor
smca

vmx svm vmmcall tpr_shadow flexpriority ept ept_ad vpid vnmi npt lbrv svm_lock nrip_save tsc_scale vmcb_clean avic
flushbyasid decodeassists pausefilter pfthreshold x2avic v_vmsave_vmload vgif v_spec_ctrl sme sev sev_es sev_snp
debug_swap

pti kaiser ibrs ibpb stibp ssbd virt_ssbd amd_psfd ibrs_enhanced md_clear flush_l1d arch_capabilities spec_ctrl btc_no
core_capabilities tsx_force_abort
"""
"""CPU flags that tasks cannot depend on: platform, power, counters, virtualization and mitigations."""
MAX_LISTED_FEATURES = 3


@dataclass(frozen=True, slots=True)
class CpuProfile:
    """The CPU properties that a running process depends on."""

    register_layout: str = ""
    """The vendor and the features that determine how registers are saved."""
    features: tuple[str, ...] = ()
    """Instruction set extensions."""


def parse_cpuinfo(text: str) -> CpuProfile:
    """Parse the first core's entry in ``/proc/cpuinfo``."""
    fields: dict[str, str] = {}
    for line in text.splitlines():
        name, _, value = line.partition(":")
        fields.setdefault(name.strip().lower(), value.strip())
    if "flags" in fields:
        flags = set(fields["flags"].split())
        layout = [fields.get("vendor_id", ""), *sorted(flags & XSAVE_FLAGS)]
        return CpuProfile(" ".join(layout), tuple(sorted(flags.difference(KERNEL_ONLY_FLAGS.split()))))
    # On ARM, the vector length depends on the CPU model.
    layout = [fields.get("cpu implementer", ""), fields.get("cpu part", "")]
    return CpuProfile(" ".join(layout), tuple(sorted(fields.get("features", "").split())))


def find_cpu_mismatch(required: CpuProfile, available: CpuProfile) -> str:
    """Check that a process started on the `required` CPU can continue on the `available` one."""
    if missing := [name for name in required.features if name not in available.features]:
        more = f" and {len(missing) - MAX_LISTED_FEATURES} more" if len(missing) > MAX_LISTED_FEATURES else ""
        return f"the target's CPU lacks {', '.join(missing[:MAX_LISTED_FEATURES])}{more}, which the source's CPU has"
    if required.register_layout != available.register_layout:
        return _format_mismatch("the CPU register layout", required.register_layout, available.register_layout)
    return ""


@dataclass(frozen=True, slots=True)
class Manifest:
    """The requirements of a process, or the matching properties of a host. Sizes are in bytes."""

    uid: int
    architecture: str
    page_size: int
    cpu: CpuProfile
    kernel: tuple[int, int]
    criu: tuple[int, ...]
    mounts: dict[str, bool]
    """Whether each bind mount is writable, by container path."""
    packages: dict[str, str]
    files: dict[str, str]
    """Hashes of the open and mapped files outside the task directory. A missing file has an empty hash."""
    memory: int = 0
    """Used by the process, or free on the host."""
    disk: int = 0  # Size of the task directory, or free space on the host.
    seccomp_hash: str = ""
    """Hash of the BPF program, or empty without a filter."""
    gpus: str = ""
    """Models and driver version of the GPUs, if they support migration."""


@dataclass(frozen=True, slots=True)
class OpenFile:
    """An entry of ``/proc/PID/fd``. Only sockets have `protocol`, `state` and `remote`."""

    link: str
    protocol: str = ""
    state: str = ""
    remote: str = ""
    size: int = 0
    header: bytes = b""
    """The first `HEADER_SIZE` bytes, if the file is in the task directory."""


def find_blocker(files: Iterable[OpenFile], cuda_support: CudaSupport) -> str:
    """Check for an open file or socket that prevents migration."""
    for file in files:
        if file.link.startswith(GPU_DEVICES):
            is_nvidia = file.link.startswith("/dev/nvidia")
            if reason := (cuda_support.unsupported_reason if is_nvidia else cuda.NOT_NVIDIA):
                return f"the task uses a GPU, but {reason}"
            continue
        if file.link.startswith(UNSUPPORTED_FILES) or file.link.startswith(("/dev/pts/", "/dev/tty", "/proc/")):
            return f"the task has {file.link} open, which CRIU cannot dump"
        if file.protocol == "tcp" and file.state in TCP_CONNECTED_STATES:
            return f"the task has an open connection to {file.remote}"
        if file.protocol == "udp" and not file.remote.endswith(":0"):
            return f"the task has a UDP socket connected to {file.remote}"
        if file.link.endswith(" (deleted)") and file.size > MAX_DELETED_FILE_SIZE:
            return f"the task uses a deleted file of {file.size >> 20} MiB"
        if file.header.startswith(SQLITE_MAGIC) and file.header.endswith(SQLITE_ROLLBACK_MODE):
            # In rollback mode, SQLite stops writing when the database's inode changes.
            database = file.link.removeprefix(f"{TASK_MOUNT}/")
            return f"the task has the SQLite database {database} open, which needs journal_mode=wal"
    return ""


def find_workspace_blocker(paths: Iterable[str], workspace: tuple[str, ...]) -> str:
    """Check for an open or mapped file of the workspace. Its buffers and locks are in the node's FUSE server."""
    return next((f"the task has the workspace file {path} open" for path in paths if is_inside(path, workspace)), "")


def find_incompatibility(required: Manifest, available: Manifest) -> str:
    """Check a process's manifest against the target's."""
    if (required.architecture, required.page_size) != (available.architecture, available.page_size):
        platforms = (f"{host.architecture} with {host.page_size >> 10} KiB pages" for host in (required, available))
        return _format_mismatch("the architecture", *platforms)
    if reason := find_cpu_mismatch(required.cpu, available.cpu):
        return reason
    if required.kernel > available.kernel:
        return _format_outdated("kernel", required.kernel, available.kernel)
    if required.uid != available.uid:
        return _format_mismatch("the user ID of tasks", required.uid, available.uid)
    if required.seccomp_hash != available.seccomp_hash:
        return "the target uses a different seccomp filter"
    if required.criu > available.criu:
        return _format_outdated("CRIU", required.criu, available.criu)
    for path, writable in required.mounts.items():
        if available.mounts.get(path) != writable:
            return f"the target does not mount {path} {'writable' if writable else 'read-only'} for tasks"
    if required.gpus and required.gpus != available.gpus:
        return f"the task uses {required.gpus}, but the target supports migration with {available.gpus or 'no GPU'}"
    if reason := find_package_mismatch(required.packages, available.packages):
        return reason
    for path, digest in required.files.items():
        if available.files.get(path) != digest:
            return f"{path} is {'different' if available.files.get(path) else 'missing'} on the target"
    needed = 2 * required.memory + MEMORY_HEADROOM  # The images stay in memory while the process is restored.
    if available.memory < needed:
        return f"the restore needs {needed >> 20} MiB of memory, but the target has {available.memory >> 20} MiB free"
    if available.disk < required.disk:
        return f"the task's files take {required.disk >> 20} MiB, but the target has {available.disk >> 20} MiB free"
    return ""


def find_package_mismatch(required: Mapping[str, str], available: Mapping[str, str]) -> str:
    """Check that the target has the same version of every required package."""
    for name, version in required.items():
        if (installed := available.get(name)) != version:
            return _format_mismatch(name, version, installed or "missing")
    return ""


def parse_kernel_version(release: str) -> tuple[int, int]:
    """Return ``(6, 1)`` for ``6.1.0-18-amd64``."""
    match = re.match(r"(\d+)\.(\d+)", release)
    return (int(match[1]), int(match[2])) if match is not None else (0, 0)


def _format_mismatch(subject: str, source: object, target: object) -> str:
    return f"{subject} is {source} on the source, but {target} on the target"


def _format_outdated(subject: str, required: tuple[int, ...], available: tuple[int, ...]) -> str:
    source, target = (".".join(map(str, version)) for version in (required, available))
    return f"the target's {subject} is older ({target}) than the source's ({source})"


def parse_sockets(table: str, protocol: str) -> dict[str, OpenFile]:
    """Parse a table such as ``/proc/PID/net/tcp`` into sockets by inode number."""
    sockets = {}
    for line in table.splitlines()[1:]:
        _, _, remote, state, _, _, _, _, _, inode, *_ = line.split()
        sockets[inode] = OpenFile("", protocol, state, _parse_address(remote))
    return sockets


def _parse_address(encoded: str) -> str:
    """Convert ``0100007F:1F90`` to ``127.0.0.1:8080``. IPv6 hosts stay in hexadecimal."""
    host, _, port = encoded.partition(":")
    if len(host) == 8:
        host = ".".join(str(byte) for byte in reversed(bytes.fromhex(host)))
    return f"{host}:{int(port, 16)}"


def list_packages() -> dict[str, str]:
    """Return the versions of all installed packages. A task may import any of them after it has migrated."""
    versions = {distribution.metadata["Name"]: distribution.version for distribution in distributions()}
    digest = hashlib.sha256()
    for name in SOURCE_PACKAGES:
        spec = find_spec(name)
        for root in map(Path, (spec.submodule_search_locations or ()) if spec is not None else ()):
            for file in sorted(root.rglob("*.py")):
                digest.update(str(file.relative_to(root)).encode() + file.read_bytes())
    return {**versions, "the ComputeMesh code hash": digest.hexdigest()[:12]}


@dataclass
class ManifestBuilder:
    """Builds manifests in the helper and caches file hashes. The agent adds the Python packages."""

    container: ContainerConfig
    criu: str
    _hashes: dict[tuple[int, int, int, int], str] = field(default_factory=dict)
    _host: Manifest | None = None

    def describe_process(self, pid: int, directory: Path) -> Manifest:
        """Return the requirements of a process tree, or raise `MigrationError` if it cannot be dumped."""
        pids = list(walk_tree(pid))
        workspace = self.container.workspace
        for _ in range(INSPECT_ATTEMPTS):
            files = [file for member in pids for file in _list_open_files(member, workspace)]
            paths = {path for member in pids for path in _list_mapped_files(member)}
            reason = find_workspace_blocker((*paths, *(file.link for file in files)), workspace)
            if not (reason := reason or find_blocker(files, cuda.detect(self.criu))):
                break
            time.sleep(INSPECT_INTERVAL)
        else:
            raise MigrationError(reason)
        paths |= {file.link for file in files if file.link.startswith("/") and not file.link.endswith(" (deleted)")}
        memory = sum(read_pss(member) or 0 for member in pids)  # PSS divides shared pages among their users.
        uses_gpu = any(file.link.startswith(GPU_DEVICES) for file in files)
        if uses_gpu:
            memory += cuda.get_memory_usage(pids)
        if _get_available_memory() < memory // 2 + MEMORY_HEADROOM:  # Half, because images are freed as they are sent.
            raise MigrationError(f"the node has too little free memory to dump {memory >> 20} MiB")
        with namespaces.filesystem_user(self.container.uid):
            disk = measure_size(directory)
        manifest = self._build(paths, memory, disk)
        return manifest if uses_gpu else replace(manifest, gpus="")

    def describe_host(self, required: Manifest) -> Manifest:
        """Return this host's manifest, with hashes of the files in `required`."""
        disk = os.statvfs(self.container.tasks_directory)
        # A restore needs memory for both the process and its images. `max_image_size` limits only the images.
        memory = min(_get_available_memory(), self.container.max_image_size + required.memory)
        used = sum(scratch.usage(Path(self.container.tasks_directory).parent).values())
        free_disk = min(disk.f_bavail * disk.f_frsize, self.container.disk_limit - used)
        return self._build(required.files, memory, max(0, free_disk))

    def _build(self, paths: Iterable[str], memory: int, disk: int) -> Manifest:
        host_paths = sorted(path for path in paths if not path.startswith((f"{TASK_MOUNT}/", "/dev/")))
        files = {path: self._hash_path(path) for path in host_paths}
        self._host = self._host or self._probe_host()
        return replace(self._host, files=files, memory=memory, disk=disk)

    def _probe_host(self) -> Manifest:
        version = tuple(int(part) for part in re.findall(r"\d+", runner.get_version(self.criu))[:3])
        return Manifest(
            uid=self.container.uid,
            architecture=platform.machine(),
            page_size=os.sysconf("SC_PAGE_SIZE"),
            cpu=parse_cpuinfo(Path("/proc/cpuinfo").read_text("utf-8")),
            kernel=parse_kernel_version(platform.release()),
            criu=version,
            mounts={bind.target: bind.writable for bind in self.container.binds},
            packages={},
            files={},
            seccomp_hash=hashlib.sha256(seccomp.program()).hexdigest()[:12] if self.container.seccomp else "",
            gpus=str(cuda.detect(self.criu)),
        )

    def _hash_path(self, path: str) -> str:
        """Hash the file at a container path, or return an empty string if it is unreadable.

        Another node chooses the path, so the file is opened with the permissions of a task.
        """
        if os.path.normpath(path) != path:
            return ""
        fds: list[int] = []
        try:
            directory, relative_path = self._resolve_host_path(path)
            fds.append(os.open(directory, os.O_PATH))
            with namespaces.filesystem_user(self.container.uid):
                if relative_path:
                    fds.append(namespaces.open_beneath(fds[0], relative_path, os.O_PATH))
                return self._hash_fd(fds[-1])
        except OSError:
            return ""
        finally:
            for fd in fds:
                os.close(fd)

    def _hash_fd(self, fd: int) -> str:
        status = os.fstat(fd)
        if not stat.S_ISREG(status.st_mode):
            # Opening a device can have side effects.
            return stat.filemode(status.st_mode)
        cache_key = (status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns)
        if cache_key not in self._hashes:
            with Path(f"/proc/self/fd/{fd}").open("rb") as file:
                self._hashes[cache_key] = hashlib.file_digest(file, "sha256").hexdigest()
        return self._hashes[cache_key]

    def _resolve_host_path(self, path: str) -> tuple[str, str]:
        """Split a container path into the source of its mount and a path relative to that."""
        for bind in sorted(self.container.binds, key=lambda bind: -len(bind.target)):
            if path == bind.target or path.startswith(f"{bind.target}/"):
                return bind.source, path[len(bind.target) + 1 :]
        return f"{self.container.runtime_directory}/root", path[1:]


def _list_open_files(pid: int, workspace: tuple[str, ...] = ()) -> list[OpenFile]:
    sockets: dict[str, OpenFile] = {}
    for table in ("tcp", "tcp6", "udp", "udp6"):
        try:
            sockets |= parse_sockets(Path(f"/proc/{pid}/net/{table}").read_text("ascii"), table[:3])
        except OSError:
            continue  # The kernel lacks this protocol.
    files = []
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        try:
            if is_inside(link := str(descriptor.readlink()), workspace):
                files.append(OpenFile(link))  # Reading its status could wait for the client.
                continue
            status = descriptor.stat()
            header = _read_header(descriptor) if stat.S_ISREG(status.st_mode) and link.startswith(TASK_MOUNT) else b""
        except OSError:
            continue  # The task closed the descriptor.
        sock = sockets.get(link.removeprefix("socket:[").rstrip("]"), OpenFile(""))
        files.append(OpenFile(link, sock.protocol, sock.state, sock.remote, status.st_size, header))
    return files


def _read_header(descriptor: Path) -> bytes:
    # The task may have replaced the file with a FIFO.
    with open(os.open(descriptor, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:  # noqa: PTH123
        return file.read(HEADER_SIZE)


def _list_mapped_files(pid: int) -> set[str]:
    paths = set()
    for line in Path(f"/proc/{pid}/maps").read_text("utf-8", "replace").splitlines():
        fields = line.split(None, 5)  # address, permissions, offset, device, inode, path
        if len(fields) == 6 and fields[4] != "0" and not fields[5].startswith(ANONYMOUS_MAPPINGS):
            paths.add(fields[5])
    return {path for path in paths if not path.endswith(" (deleted)")}


def _get_available_memory() -> int:
    match = re.search(r"MemAvailable: *(\d+) kB", Path("/proc/meminfo").read_text("ascii"))
    return int(match[1]) * 1024 if match else 0
