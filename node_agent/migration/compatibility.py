"""Finds out before anything is stopped whether a capsule can leave here, and whether it can live there.

CRIU itself notices a library of another size, not one of the same size with other contents: it would go on with that,
and compute nonsense. So both machines say what the process has in its memory of files, and the hashes are compared.
"""

from __future__ import annotations

import hashlib
import os
import platform
import re
import stat
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from importlib.metadata import distributions
from importlib.util import find_spec
from pathlib import Path

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container.mounts import TASK_MOUNT, ContainerConfig
from computemesh.node_agent.migration.criu import cuda, runner
from computemesh.node_agent.migration.criu.cuda import CudaSupport
from computemesh.node_agent.monitor.accounting import read_pss
from computemesh.node_agent.platforms.linux import namespaces
from computemesh.node_agent.platforms.processes import walk_tree
from computemesh.sandbox import scratch, seccomp
from computemesh.sandbox.scratch import directory_size

# Says whether a process that runs on one CPU can go on with another: libraries choose at their start what they use.
# CRIU can compare two CPUs too, but leaves out instructions that every numerical library uses, such as FMA.


XSAVE_FLAGS = frozenset({"xsave", "xsavec", "avx", "mpx", "avx512f", "pku", "amx_tile"})
"""What makes the saved registers of an x86 process longer: libraries keep room for those that were there at first."""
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
"""Flags of Linux that no task can use: of the machine, its power, what is measured, guests, and what is done against a
CPU's own mistakes. One that is not known here counts as though tasks did."""
MAX_LISTED_FEATURES = 3


@dataclass(frozen=True, slots=True)
class CpuProfile:
    """A CPU as far as a process notices."""

    register_layout: str = ""
    """Who made it, and how it keeps its registers."""
    features: tuple[str, ...] = ()
    """The instructions that it has besides those of all of its architecture, by Linux' names."""


def parse_cpuinfo(text: str) -> CpuProfile:
    """Read ``/proc/cpuinfo``, of the first of its cores."""
    fields: dict[str, str] = {}
    for line in text.splitlines():
        name, _, value = line.partition(":")
        fields.setdefault(name.strip().lower(), value.strip())
    if "flags" in fields:
        flags = set(fields["flags"].split())
        layout = [fields.get("vendor_id", ""), *sorted(flags & XSAVE_FLAGS)]
        return CpuProfile(" ".join(layout), tuple(sorted(flags.difference(KERNEL_ONLY_FLAGS.split()))))
    # Of ARM's the length of vectors is each design's own.
    layout = [fields.get("cpu implementer", ""), fields.get("cpu part", "")]
    return CpuProfile(" ".join(layout), tuple(sorted(fields.get("features", "").split())))


def processor() -> CpuProfile:
    """Return this machine's."""
    return parse_cpuinfo(Path("/proc/cpuinfo").read_text("utf-8"))


def find_cpu_mismatch(required: CpuProfile, available: CpuProfile) -> str:
    """Return why a process from the CPU `wanted` cannot go on with this one; empty when it can."""
    if missing := [name for name in required.features if name not in available.features]:
        more = f" and {len(missing) - MAX_LISTED_FEATURES} more" if len(missing) > MAX_LISTED_FEATURES else ""
        return f"this machine's CPU lacks {', '.join(missing[:MAX_LISTED_FEATURES])}{more}, which the other's has"
    if required.register_layout != available.register_layout:
        return f"this machine's CPU keeps its registers in another way ({available.register_layout}) than the other's ({required.register_layout})"
    return ""


MEMORY_HEADROOM = 128 << 20
"""Bytes that must be left beside a process that comes."""
MAX_DELETED_FILE_SIZE = 1 << 30
"""Of files that are deleted and still open: what CRIU is told to take along."""
UNSUPPORTED_FILES = ("anon_inode:[io_uring]", "anon_inode:[perf_event]", "anon_inode:bpf", "anon_inode:[userfaultfd]")
GPU_DEVICES = ("/dev/nvidia", "/dev/dri", "/dev/kfd")
NVIDIA_DEVICES = GPU_DEVICES[0]
"""Those that CRIU can have saved."""
ANONYMOUS_MAPPINGS = ("[", "anon_inode:", "/memfd:", "/dev/zero", "/SYSV", "/dev/shm/")  # noqa: S108
TCP_CONNECTED_STATES = frozenset({"01", "02", "03"})
"""The kernel's codes for TCP connections with somebody at the other end."""
INSPECT_ATTEMPTS, INSPECT_INTERVAL = 4, 0.02
"""How often what holds a task is looked at again: libraries open /proc to read about their process, and close it."""
HEADER_SIZE = 20
SQLITE_MAGIC, SQLITE_ROLLBACK_MODE = b"SQLite format 3\0", b"\1\1"
"""How a SQLite database begins, and what stands behind that and the page size where it has no write-ahead log
(https://sqlite.org/fileformat2.html)."""
SOURCE_HASH_KEY = "the source of ComputeMesh"
SOURCE_PACKAGES = ("computemesh", "computemesh.node_agent", "computemesh.kernel")
"""What of it runs in tasks; installed from a wheel, the first holds the others."""


@dataclass(frozen=True, slots=True)
class Manifest:
    """What a capsule needs on a machine, or what a machine has of that. Sizes in bytes."""

    uid: int
    architecture: str
    """Of CPU: ``x86_64`` …"""
    page_size: int
    cpu: CpuProfile
    kernel: tuple[int, int]
    criu: tuple[int, ...]
    mounts: dict[str, bool]
    """Folders of the machine, and whether a task may write there."""
    packages: dict[str, str]
    files: dict[str, str]
    """Files outside of its folder that the process has in its memory or open: a hash; empty for what is not there."""
    memory: int = 0
    """What it uses; of a machine, what is free."""
    disk: int = 0
    seccomp_hash: str = ""
    """By a hash of the kernel's own program for it: which system calls tasks may not use; empty: all are free."""
    gpus: str = ""
    """GPUs and driver that the process uses; of a machine, those from which and to which tasks can move."""


@dataclass(frozen=True, slots=True)
class OpenFile:
    """One open descriptor: what the kernel says it leads to, and of a socket more."""

    link: str
    protocol: str = ""
    state: str = ""
    remote: str = ""
    size: int = 0
    header: bytes = b""
    """The first `HEADER` bytes of a file that travels along."""


# ---------------------------------------------------------------- decisions


def find_blocker(files: Iterable[OpenFile], cuda_support: CudaSupport) -> str:
    """Return what open descriptor keeps a task from moving, in words; empty when none does."""
    for file in files:
        if file.link.startswith(GPU_DEVICES):
            if (
                reason := cuda_support.unsupported_reason
                if file.link.startswith(NVIDIA_DEVICES)
                else "it is none of NVIDIA's"
            ):
                return f"it uses a GPU, and {reason}"
            continue
        if file.link.startswith(UNSUPPORTED_FILES) or file.link.startswith(("/dev/pts/", "/dev/tty", "/proc/")):
            return f"it has {file.link} open, which cannot be saved"
        if file.protocol == "tcp" and file.state in TCP_CONNECTED_STATES:
            return f"it has an open connection to {file.remote}"
        if file.protocol == "udp" and not file.remote.endswith(":0"):
            return f"it has a UDP socket that is connected to {file.remote}"
        if file.link.endswith(" (deleted)") and file.size > MAX_DELETED_FILE_SIZE:
            return f"it uses a deleted file of {file.size >> 20} MB"
        if file.header.startswith(SQLITE_MAGIC) and file.header.endswith(SQLITE_ROLLBACK_MODE):
            # SQLite knows the file itself again, not its name, and would write no more.
            return f"it has the SQLite database {file.link.removeprefix(f'{TASK_MOUNT}/')} open, which needs journal_mode=wal"
    return ""


def find_incompatibility(required: Manifest, available: Manifest) -> str:
    """Return why the capsule that `wanted` describes cannot live on the machine that `here` does; empty when it can."""
    if (required.architecture, required.page_size) != (available.architecture, available.page_size):
        return f"it needs a CPU of kind {required.architecture}, and this one's is {available.architecture}"
    if reason := find_cpu_mismatch(required.cpu, available.cpu):
        return reason
    if required.kernel > available.kernel:
        return f"this machine's kernel is older ({_format_version(available.kernel)}) than the other's ({_format_version(required.kernel)})"
    if required.uid != available.uid or required.seccomp_hash != available.seccomp_hash:
        return f"tasks there run as user {required.uid} and here as {available.uid}, or with other system calls"
    if required.criu > available.criu:
        return f"CRIU is older here ({_format_version(available.criu)}) than there ({_format_version(required.criu)}): update it"
    for target, writable in required.mounts.items():
        if available.mounts.get(target) != writable:
            return f"tasks there see {target}, and here they do not, or not alike"
    if required.gpus and required.gpus != available.gpus:
        return f"it uses {required.gpus}, and here tasks can move with {available.gpus or 'no GPU'}"
    if reason := find_package_mismatch(required.packages, available.packages):
        return reason
    for path, digest in required.files.items():
        if available.files.get(path) != digest:
            return f"{path} is {'another' if available.files.get(path) else 'missing'} here"
    needed = 2 * required.memory + MEMORY_HEADROOM
    if available.memory < needed:
        return f"it needs {needed >> 20} MB of memory for a moment, and {available.memory >> 20} MB are free here"
    if available.disk < required.disk:
        return f"its files take {required.disk >> 20} MB, and {available.disk >> 20} MB are free here"
    return ""


def find_package_mismatch(required: Mapping[str, str], available: Mapping[str, str]) -> str:
    """Return which package is another here, or missing; empty when none is."""
    for name, version in required.items():
        if (installed := available.get(name)) != version:
            return f"{name} is {installed or 'missing'} here, and {version} there"
    return ""


def parse_kernel_version(release: str) -> tuple[int, int]:
    """Return 6.1 of ``6.1.0-18-amd64``, as numbers: what programs find out at their start that a kernel can."""
    match = re.match(r"(\d+)\.(\d+)", release)
    return (int(match[1]), int(match[2])) if match is not None else (0, 0)


def _format_version(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))


def parse_sockets(table: str, protocol: str) -> dict[str, OpenFile]:
    """Read ``/proc/PID/net/tcp`` and its kin: sockets by their number."""
    sockets = {}
    for line in table.splitlines()[1:]:
        fields = line.split()
        sockets[fields[9]] = OpenFile("", protocol, fields[3], _parse_address(fields[2]))
    return sockets


def _parse_address(encoded: str) -> str:
    """Return ``0100007F:1F90`` as 127.0.0.1:8080; of IPv6 the port matters, and whether there is one."""
    host, _, port = encoded.partition(":")
    if len(host) == 8:
        host = ".".join(str(byte) for byte in reversed(bytes.fromhex(host)))
    return f"{host}:{int(port, 16)}"


# ---------------------------------------------------------------- looking


def list_packages() -> dict[str, str]:
    """Return the versions of what is installed; a module that a task imports later is this machine's."""
    versions = {distribution.metadata["Name"]: distribution.version for distribution in distributions()}
    digest = hashlib.sha256()
    for name in SOURCE_PACKAGES:
        spec = find_spec(name)
        for root in map(Path, (spec.submodule_search_locations or ()) if spec is not None else ()):
            for file in sorted(root.rglob("*.py")):
                digest.update(str(file.relative_to(root)).encode() + file.read_bytes())
    return {**versions, SOURCE_HASH_KEY: digest.hexdigest()[:12]}


@dataclass
class ManifestBuilder:
    """Looks at this machine, and at capsules on it; remembers what it has hashed."""

    container: ContainerConfig
    criu: str
    packages: Callable[[], dict[str, str]] = list_packages
    """What is installed for tasks."""
    _hashes: dict[tuple[int, int, int, int], str] = field(default_factory=dict)
    _host: Manifest | None = None

    def describe_process(self, pid: int, directory: Path) -> Manifest:
        """Return what the capsule whose first process this is needs.

        Raises:
            MigrationError: it has something open that cannot be saved.
        """
        pids = list(walk_tree(pid))
        for _ in range(INSPECT_ATTEMPTS):
            files = [file for member in pids for file in _list_open_files(member)]
            if not (reason := find_blocker(files, cuda.detect(self.criu))):
                break
            time.sleep(INSPECT_INTERVAL)
        else:
            raise MigrationError(reason)
        paths = {path for member in pids for path in _list_mapped_files(member)}
        paths |= {file.link for file in files if file.link.startswith("/") and not file.link.endswith(" (deleted)")}
        memory = sum(read_pss(member) or 0 for member in pids)
        uses_gpu = any(file.link.startswith(GPU_DEVICES) for file in files)
        if uses_gpu:
            memory += cuda.get_memory_usage(pids)
        if _get_available_memory() < memory // 2 + MEMORY_HEADROOM:
            raise MigrationError(f"its machine has too little memory left to save {memory >> 20} MB")
        with namespaces.filesystem_user(self.container.uid):
            disk = directory_size(str(directory))
        manifest = self._build(paths, memory, disk)
        return manifest if uses_gpu else replace(manifest, gpus="")

    def describe_host(self, required: Manifest) -> Manifest:
        """Return what this machine has of what a capsule wants."""
        disk = os.statvfs(self.container.tasks_directory)
        memory = min(_get_available_memory(), self.container.max_image_size + required.memory)
        used = sum(scratch.usage(Path(self.container.tasks_directory).parent).values())
        return self._build(
            required.files, memory, max(0, min(disk.f_bavail * disk.f_frsize, self.container.disk_limit - used))
        )

    def _build(self, paths: Iterable[str], memory: int, disk: int) -> Manifest:
        files = {
            path: self._hash_path(path) for path in sorted(paths) if not path.startswith((f"{TASK_MOUNT}/", "/dev/"))
        }
        self._host = self._host or self._probe_host()
        return replace(self._host, files=files, memory=memory, disk=disk)

    def _probe_host(self) -> Manifest:
        version = tuple(int(part) for part in re.findall(r"\d+", runner.get_version(self.criu))[:3])
        return Manifest(
            uid=self.container.uid,
            architecture=platform.machine(),
            page_size=os.sysconf("SC_PAGE_SIZE"),
            cpu=processor(),
            kernel=parse_kernel_version(platform.release()),
            criu=version,
            mounts={bind.target: bind.writable for bind in self.container.binds},
            packages=self.packages(),
            files={},
            seccomp_hash=hashlib.sha256(seccomp.program()).hexdigest()[:12] if self.container.seccomp else "",
            gpus=str(cuda.detect(self.criu)),
        )

    def _hash_path(self, path: str) -> str:
        """Return the hash of what a capsule sees at `path`, which changes with the file; empty where there is none.

        Whoever asks learns of no file that a capsule cannot read.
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
            # Another machine names it, and to open a device is to use it.
            return stat.filemode(status.st_mode)
        cache_key = (status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns)
        if cache_key not in self._hashes:
            with Path(f"/proc/self/fd/{fd}").open("rb") as file:
                self._hashes[cache_key] = hashlib.file_digest(file, "sha256").hexdigest()
        return self._hashes[cache_key]

    def _resolve_host_path(self, path: str) -> tuple[str, str]:
        """Return the folder of this machine in which what a capsule sees at `path` lies, and where in it."""
        for bind in sorted(self.container.binds, key=lambda bind: -len(bind.target)):
            if path == bind.target or path.startswith(f"{bind.target}/"):
                return bind.source, path[len(bind.target) + 1 :]
        return f"{self.container.runtime_directory}/root", path[1:]


def _list_open_files(pid: int) -> list[OpenFile]:
    sockets: dict[str, OpenFile] = {}
    for table in ("tcp", "tcp6", "udp", "udp6"):
        try:
            sockets |= parse_sockets(Path(f"/proc/{pid}/net/{table}").read_text("ascii"), table[:3])
        except OSError:
            continue  # this kernel has no such protocol
    files = []
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        try:
            link, status = str(descriptor.readlink()), descriptor.stat()
            header = _read_header(descriptor) if stat.S_ISREG(status.st_mode) and link.startswith(TASK_MOUNT) else b""
        except OSError:
            continue  # closed meanwhile
        sock = sockets.get(link.removeprefix("socket:[").rstrip("]"), OpenFile(""))
        files.append(OpenFile(link, sock.protocol, sock.state, sock.remote, status.st_size, header))
    return files


def _read_header(descriptor: Path) -> bytes:
    # The task may have put something else there meanwhile that would keep us waiting.
    with open(os.open(descriptor, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:  # noqa: PTH123
        return file.read(HEADER_SIZE)


def _list_mapped_files(pid: int) -> set[str]:
    paths = set()
    for line in Path(f"/proc/{pid}/maps").read_text("utf-8", "replace").splitlines():
        fields = line.split(None, 5)
        if len(fields) == 6 and fields[4] != "0" and not fields[5].startswith(ANONYMOUS_MAPPINGS):
            paths.add(fields[5])
    return {path for path in paths if not path.endswith(" (deleted)")}


def _get_available_memory() -> int:
    """Return the bytes of memory that processes can still have."""
    for line in Path("/proc/meminfo").read_text("ascii").splitlines():
        if line.startswith("MemAvailable:"):
            return int(line.split()[1]) * 1024
    return 0
