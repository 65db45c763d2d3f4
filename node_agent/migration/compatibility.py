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
from computemesh.node_agent.migration.container.mounts import TASK, House
from computemesh.node_agent.migration.criu import cuda as graphics
from computemesh.node_agent.migration.criu import runner as criu
from computemesh.node_agent.migration.criu.cuda import Graphics
from computemesh.node_agent.monitor.accounting import read_pss
from computemesh.node_agent.platforms.linux import namespaces as kernel
from computemesh.node_agent.platforms.processes import walk_tree
from computemesh.sandbox import scratch, seccomp
from computemesh.sandbox.scratch import directory_size

# Says whether a process that runs on one CPU can go on with another: libraries choose at their start what they use.
# CRIU can compare two CPUs too, but leaves out instructions that every numerical library uses, such as FMA.


REGISTERS = frozenset({"xsave", "xsavec", "avx", "mpx", "avx512f", "pku", "amx_tile"})
"""What makes the saved registers of an x86 process longer: libraries keep room for those that were there at first."""
OF_THE_KERNEL = """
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
NAMED = 3


@dataclass(frozen=True, slots=True)
class Processor:
    """A CPU as far as a process notices."""

    kind: str = ""
    """Who made it, and how it keeps its registers."""
    can: tuple[str, ...] = ()
    """The instructions that it has besides those of all of its architecture, by Linux' names."""


def processor_in(table: str) -> Processor:
    """Read ``/proc/cpuinfo``, of the first of its cores."""
    said: dict[str, str] = {}
    for line in table.splitlines():
        name, _, what = line.partition(":")
        said.setdefault(name.strip().lower(), what.strip())
    if "flags" in said:
        flags = set(said["flags"].split())
        kind = [said.get("vendor_id", ""), *sorted(flags & REGISTERS)]
        return Processor(" ".join(kind), tuple(sorted(flags.difference(OF_THE_KERNEL.split()))))
    # Of ARM's the length of vectors is each design's own.
    kind = [said.get("cpu implementer", ""), said.get("cpu part", "")]
    return Processor(" ".join(kind), tuple(sorted(said.get("features", "").split())))


def processor() -> Processor:
    """Return this machine's."""
    return processor_in(Path("/proc/cpuinfo").read_text("utf-8"))


def unfit(wanted: Processor, here: Processor) -> str:
    """Return why a process from the CPU `wanted` cannot go on with this one; empty when it can."""
    if missing := [name for name in wanted.can if name not in here.can]:
        more = f" and {len(missing) - NAMED} more" if len(missing) > NAMED else ""
        return f"this machine's CPU lacks {', '.join(missing[:NAMED])}{more}, which the other's has"
    if wanted.kind != here.kind:
        return f"this machine's CPU keeps its registers in another way ({here.kind}) than the other's ({wanted.kind})"
    return ""


SPARE_MEMORY = 128 << 20
"""Bytes that must be left beside a process that comes."""
LARGEST_DELETED = 1 << 30
"""Of files that are deleted and still open: what CRIU is told to take along."""
UNSAVED = ("anon_inode:[io_uring]", "anon_inode:[perf_event]", "anon_inode:bpf", "anon_inode:[userfaultfd]")
GRAPHICS = ("/dev/nvidia", "/dev/dri", "/dev/kfd")
SAVED_GRAPHICS = GRAPHICS[0]
"""Those that CRIU can have saved."""
NOT_FILES = ("[", "anon_inode:", "/memfd:", "/dev/zero", "/SYSV", "/dev/shm/")  # noqa: S108
ESTABLISHED = frozenset({"01", "02", "03"})
"""The kernel's codes for TCP connections with somebody at the other end."""
LOOKS, LOOK_SECONDS = 4, 0.02
"""How often what holds a task is looked at again: libraries open /proc to read about their process, and close it."""
HEADER = 20
SQLITE, ROLLBACK = b"SQLite format 3\0", b"\1\1"
"""How a SQLite database begins, and what stands behind that and the page size where it has no write-ahead log
(https://sqlite.org/fileformat2.html)."""
SOURCE = "the source of ComputeMesh"
OURS = ("computemesh", "computemesh.node_agent", "computemesh.kernel")
"""What of it runs in tasks; installed from a wheel, the first holds the others."""


@dataclass(frozen=True, slots=True)
class Manifest:
    """What a capsule needs on a machine, or what a machine has of that. Sizes in bytes."""

    user: int
    machine: str
    """Of CPU: ``x86_64`` …"""
    page: int
    cpu: Processor
    kernel: tuple[int, int]
    criu: tuple[int, ...]
    seen: dict[str, bool]
    """Folders of the machine, and whether a task may write there."""
    packages: dict[str, str]
    files: dict[str, str]
    """Files outside of its folder that the process has in its memory or open: a hash; empty for what is not there."""
    memory: int = 0
    """What it uses; of a machine, what is free."""
    disk: int = 0
    refused: str = ""
    """By a hash of the kernel's own program for it: which system calls tasks may not use; empty: all are free."""
    graphics: str = ""
    """GPUs and driver that the process uses; of a machine, those from which and to which tasks can move."""


@dataclass(frozen=True, slots=True)
class Opened:
    """One open descriptor: what the kernel says it leads to, and of a socket more."""

    link: str
    protocol: str = ""
    state: str = ""
    remote: str = ""
    size: int = 0
    begins: bytes = b""
    """The first `HEADER` bytes of a file that travels along."""


# ---------------------------------------------------------------- decisions


def what_holds(opened: Iterable[Opened], here: Graphics) -> str:
    """Return what open descriptor keeps a task from moving, in words; empty when none does."""
    for each in opened:
        if each.link.startswith(GRAPHICS):
            if why := here.lacks if each.link.startswith(SAVED_GRAPHICS) else "it is none of NVIDIA's":
                return f"it uses a GPU, and {why}"
            continue
        if each.link.startswith(UNSAVED) or each.link.startswith(("/dev/pts/", "/dev/tty", "/proc/")):
            return f"it has {each.link} open, which cannot be saved"
        if each.protocol == "tcp" and each.state in ESTABLISHED:
            return f"it has an open connection to {each.remote}"
        if each.protocol == "udp" and not each.remote.endswith(":0"):
            return f"it has a UDP socket that is connected to {each.remote}"
        if each.link.endswith(" (deleted)") and each.size > LARGEST_DELETED:
            return f"it uses a deleted file of {each.size >> 20} MB"
        if each.begins.startswith(SQLITE) and each.begins.endswith(ROLLBACK):
            # SQLite knows the file itself again, not its name, and would write no more.
            return f"it has the SQLite database {each.link.removeprefix(f'{TASK}/')} open, which needs journal_mode=wal"
    return ""


def why_not(wanted: Manifest, here: Manifest) -> str:
    """Return why the capsule that `wanted` describes cannot live on the machine that `here` does; empty when it can."""
    if (wanted.machine, wanted.page) != (here.machine, here.page):
        return f"it needs a CPU of kind {wanted.machine}, and this one's is {here.machine}"
    if why := unfit(wanted.cpu, here.cpu):
        return why
    if wanted.kernel > here.kernel:
        return f"this machine's kernel is older ({_dotted(here.kernel)}) than the other's ({_dotted(wanted.kernel)})"
    if wanted.user != here.user or wanted.refused != here.refused:
        return f"tasks there run as user {wanted.user} and here as {here.user}, or with other system calls"
    if wanted.criu > here.criu:
        return f"CRIU is older here ({_dotted(here.criu)}) than there ({_dotted(wanted.criu)}): update it"
    for place, writable in wanted.seen.items():
        if here.seen.get(place) != writable:
            return f"tasks there see {place}, and here they do not, or not alike"
    if wanted.graphics and wanted.graphics != here.graphics:
        return f"it uses {wanted.graphics}, and here tasks can move with {here.graphics or 'no GPU'}"
    if why := other_package(wanted.packages, here.packages):
        return why
    for path, known in wanted.files.items():
        if here.files.get(path) != known:
            return f"{path} is {'another' if here.files.get(path) else 'missing'} here"
    needed = 2 * wanted.memory + SPARE_MEMORY
    if here.memory < needed:
        return f"it needs {needed >> 20} MB of memory for a moment, and {here.memory >> 20} MB are free here"
    if here.disk < wanted.disk:
        return f"its files take {wanted.disk >> 20} MB, and {here.disk >> 20} MB are free here"
    return ""


def other_package(wanted: Mapping[str, str], here: Mapping[str, str]) -> str:
    """Return which package is another here, or missing; empty when none is."""
    for name, version in wanted.items():
        if (found := here.get(name)) != version:
            return f"{name} is {found or 'missing'} here, and {version} there"
    return ""


def kernel_in(release: str) -> tuple[int, int]:
    """Return 6.1 of ``6.1.0-18-amd64``, as numbers: what programs find out at their start that a kernel can."""
    found = re.match(r"(\d+)\.(\d+)", release)
    return (int(found[1]), int(found[2])) if found is not None else (0, 0)


def _dotted(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))


def connections_in(table: str, protocol: str) -> dict[str, Opened]:
    """Read ``/proc/PID/net/tcp`` and its kin: sockets by their number."""
    found = {}
    for line in table.splitlines()[1:]:
        fields = line.split()
        found[fields[9]] = Opened("", protocol, fields[3], _address(fields[2]))
    return found


def _address(said: str) -> str:
    """Return ``0100007F:1F90`` as 127.0.0.1:8080; of IPv6 the port matters, and whether there is one."""
    host, _, port = said.partition(":")
    if len(host) == 8:
        host = ".".join(str(byte) for byte in reversed(bytes.fromhex(host)))
    return f"{host}:{int(port, 16)}"


# ---------------------------------------------------------------- looking


def packages() -> dict[str, str]:
    """Return the versions of what is installed; a module that a task imports later is this machine's."""
    found = {each.metadata["Name"]: each.version for each in distributions()}
    digest = hashlib.sha256()
    for name in OURS:
        spec = find_spec(name)
        for home in map(Path, (spec.submodule_search_locations or ()) if spec is not None else ()):
            for file in sorted(home.rglob("*.py")):
                digest.update(str(file.relative_to(home)).encode() + file.read_bytes())
    return {**found, SOURCE: digest.hexdigest()[:12]}


@dataclass
class Surveyor:
    """Looks at this machine, and at capsules on it; remembers what it has hashed."""

    house: House
    program: str
    packages: Callable[[], dict[str, str]] = packages
    """What is installed for tasks."""
    _hashes: dict[tuple[int, int, int, int], str] = field(default_factory=dict)
    _machine: Manifest | None = None

    def of_capsule(self, process: int, folder: Path) -> Manifest:
        """Return what the capsule whose first process this is needs.

        Raises:
            MigrationError: it has something open that cannot be saved.
        """
        members = list(walk_tree(process))
        for _ in range(LOOKS):
            opened = [each for member in members for each in _opened_by(member)]
            if not (why := what_holds(opened, graphics.look(self.program))):
                break
            time.sleep(LOOK_SECONDS)
        else:
            raise MigrationError(why)
        paths = {path for member in members for path in _mapped_by(member)}
        paths |= {each.link for each in opened if each.link.startswith("/") and not each.link.endswith(" (deleted)")}
        memory = sum(read_pss(member) or 0 for member in members)
        uses = any(each.link.startswith(GRAPHICS) for each in opened)
        if uses:
            memory += graphics.parse_memory_limit(members)
        if free_memory() < memory // 2 + SPARE_MEMORY:
            raise MigrationError(f"its machine has too little memory left to save {memory >> 20} MB")
        with kernel.filesystem_user(self.house.user):
            disk = directory_size(str(folder))
        found = self._with(paths, memory, disk)
        return found if uses else replace(found, graphics="")

    def as_here(self, wanted: Manifest) -> Manifest:
        """Return what this machine has of what a capsule wants."""
        disk = os.statvfs(self.house.tasks)
        memory = min(free_memory(), self.house.images + wanted.memory)
        used = sum(scratch.usage(Path(self.house.tasks).parent).values())
        return self._with(
            wanted.files, memory, max(0, min(disk.f_bavail * disk.f_frsize, self.house.largest_file - used))
        )

    def _with(self, paths: Iterable[str], memory: int, disk: int) -> Manifest:
        files = {path: self._hash(path) for path in sorted(paths) if not path.startswith((f"{TASK}/", "/dev/"))}
        self._machine = self._machine or self._look()
        return replace(self._machine, files=files, memory=memory, disk=disk)

    def _look(self) -> Manifest:
        version = tuple(int(part) for part in re.findall(r"\d+", criu.version_of(self.program))[:3])
        return Manifest(
            user=self.house.user,
            machine=platform.machine(),
            page=os.sysconf("SC_PAGE_SIZE"),
            cpu=processor(),
            kernel=kernel_in(platform.release()),
            criu=version,
            seen={bind.target: bind.writable for bind in self.house.binds},
            packages=self.packages(),
            files={},
            refused=hashlib.sha256(seccomp.program()).hexdigest()[:12] if self.house.filtered else "",
            graphics=str(graphics.look(self.program)),
        )

    def _hash(self, path: str) -> str:
        """Return the hash of what a capsule sees at `path`, which changes with the file; empty where there is none.

        Whoever asks learns of no file that a capsule cannot read.
        """
        if os.path.normpath(path) != path:
            return ""
        opened: list[int] = []
        try:
            folder, below = self._outside(path)
            opened.append(os.open(folder, os.O_PATH))
            with kernel.filesystem_user(self.house.user):
                if below:
                    opened.append(kernel.open_beneath(opened[0], below, os.O_PATH))
                return self._hash_of(opened[-1])
        except OSError:
            return ""
        finally:
            for each in opened:
                os.close(each)

    def _hash_of(self, found: int) -> str:
        about = os.fstat(found)
        if not stat.S_ISREG(about.st_mode):
            # Another machine names it, and to open a device is to use it.
            return stat.filemode(about.st_mode)
        known = (about.st_dev, about.st_ino, about.st_size, about.st_mtime_ns)
        if known not in self._hashes:
            with Path(f"/proc/self/fd/{found}").open("rb") as file:
                self._hashes[known] = hashlib.file_digest(file, "sha256").hexdigest()
        return self._hashes[known]

    def _outside(self, path: str) -> tuple[str, str]:
        """Return the folder of this machine in which what a capsule sees at `path` lies, and where in it."""
        for bind in sorted(self.house.binds, key=lambda bind: -len(bind.target)):
            if path == bind.target or path.startswith(f"{bind.target}/"):
                return bind.source, path[len(bind.target) + 1 :]
        return f"{self.house.place}/root", path[1:]


def _opened_by(process: int) -> list[Opened]:
    sockets: dict[str, Opened] = {}
    for table in ("tcp", "tcp6", "udp", "udp6"):
        try:
            sockets |= connections_in(Path(f"/proc/{process}/net/{table}").read_text("ascii"), table[:3])
        except OSError:
            continue  # this kernel has no such protocol
    found = []
    for descriptor in Path(f"/proc/{process}/fd").iterdir():
        try:
            link, about = str(descriptor.readlink()), descriptor.stat()
            begins = _begin_of(descriptor) if stat.S_ISREG(about.st_mode) and link.startswith(TASK) else b""
        except OSError:
            continue  # closed meanwhile
        known = sockets.get(link.removeprefix("socket:[").rstrip("]"), Opened(""))
        found.append(Opened(link, known.protocol, known.state, known.remote, about.st_size, begins))
    return found


def _begin_of(descriptor: Path) -> bytes:
    # The task may have put something else there meanwhile that would keep us waiting.
    with open(os.open(descriptor, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:  # noqa: PTH123
        return file.read(HEADER)


def _mapped_by(process: int) -> set[str]:
    found = set()
    for line in Path(f"/proc/{process}/maps").read_text("utf-8", "replace").splitlines():
        fields = line.split(None, 5)
        if len(fields) == 6 and fields[4] != "0" and not fields[5].startswith(NOT_FILES):
            found.add(fields[5])
    return {path for path in found if not path.endswith(" (deleted)")}


def free_memory() -> int:
    """Return the bytes of memory that processes can still have."""
    for line in Path("/proc/meminfo").read_text("ascii").splitlines():
        if line.startswith("MemAvailable:"):
            return int(line.split()[1]) * 1024
    return 0
