"""Limits a cgroup's network traffic with an eBPF program. Requires root and cgroup v2, but no controllers.

The program, of type ``BPF_PROG_TYPE_CGROUP_SKB``, runs for every packet that the cgroup sends or receives. Each packet
advances a virtual clock by its transmission time at the allowed rate. Packets are dropped while that clock is too far
ahead of real time. Both directions share the clock. Loopback traffic is exempt.

For the opcodes, see "BPF Instruction Set Architecture" in the kernel documentation.
"""

from __future__ import annotations

import ctypes
import os
import platform
import struct
from collections.abc import Sequence
from pathlib import Path

SYS_BPF = {"x86_64": 321, "aarch64": 280}
MAP_CREATE, MAP_UPDATE, PROG_LOAD, PROG_ATTACH = 0, 2, 5, 8  # commands of bpf(2)
ARRAY, CGROUP_SKB = 2, 8  # map type, program type
INGRESS, EGRESS = 0, 1
"""Attach types ``BPF_CGROUP_INET_INGRESS`` and ``BPF_CGROUP_INET_EGRESS``."""
ALLOW_MULTI = 2
"""Keeps other programs on the cgroup and its ancestors active."""

DROP, PASS = 0, 1
CONGESTION = 2
"""Egress verdict flag that makes TCP slow down immediately instead of after a timeout."""

BURST_SECONDS, BURST_BYTES = 0.2, 300_000
"""The larger of the two is the allowed burst. At low rates, a few maximum-size TCP segments must still fit."""
STATE = struct.Struct("<QQQQ")
"""In nanoseconds: the virtual clock, the cost of 1024 bytes (0 for no limit), and the soft and hard burst limits."""

# Opcodes
ADD, ADD_CONSTANT, SUBTRACT, MULTIPLY, SHIFT_RIGHT = 0x0F, 0x07, 0x1F, 0x2F, 0x77
MOVE, SET, CALL, EXIT = 0xBF, 0xB7, 0x85, 0x95
LOAD_32, LOAD_64, STORE_64, STORE_32_CONSTANT, ADD_TO_MEMORY, LOAD_MAP = 0x61, 0x79, 0x7B, 0x62, 0xDB, 0x18
JUMP, IF_EQUAL_CONSTANT, IF_NOT_LESS, IF_GREATER = 0x05, 0x15, 0x3D, 0x2D
MAP_LOOKUP, KTIME_GET_NS = 1, 5
"""Kernel helpers ``bpf_map_lookup_elem`` and ``bpf_ktime_get_ns``."""
LENGTH, INTERFACE = 0, 40
"""Offsets in ``struct __sk_buff``."""
LOOPBACK = 1  # interface index

Instruction = tuple[int, int, int, int | str, int]
"""Opcode, destination register, source register, offset or jump label, and immediate value."""


def build_program(state: int, direction: int) -> bytes:
    """Return the bytecode. `state` is the file descriptor of the map that holds `STATE`."""
    soft_verdict, hard_verdict = (PASS | CONGESTION, DROP | CONGESTION) if direction == EGRESS else (PASS, DROP)
    lines: list[Instruction | str] = [
        (MOVE, 6, 1, 0, 0),  # r6: pointer to the packet
        (LOAD_32, 2, 6, INTERFACE, 0),
        (IF_EQUAL_CONSTANT, 2, 0, "pass", LOOPBACK),
        # r8: pointer to the state
        (STORE_32_CONSTANT, 10, 0, -4, 0),  # put the map key, 0, on the stack (r10)
        (LOAD_MAP, 1, 1, 0, state),
        (0, 0, 0, 0, 0),  # LOAD_MAP takes two instruction slots
        (MOVE, 2, 10, 0, 0),
        (ADD_CONSTANT, 2, 0, 0, -4),
        (CALL, 0, 0, 0, MAP_LOOKUP),
        (IF_EQUAL_CONSTANT, 0, 0, "pass", 0),
        (MOVE, 8, 0, 0, 0),
        # r7: transmission time of this packet
        (LOAD_32, 7, 6, LENGTH, 0),
        (LOAD_64, 3, 8, 8, 0),
        (IF_EQUAL_CONSTANT, 3, 0, "pass", 0),
        (MULTIPLY, 7, 3, 0, 0),
        (SHIFT_RIGHT, 7, 0, 0, 10),  # divide by 1024
        # r9: current time, r1: virtual clock
        (CALL, 0, 0, 0, KTIME_GET_NS),
        (MOVE, 9, 0, 0, 0),
        (LOAD_64, 1, 8, 0, 0),
        (IF_NOT_LESS, 1, 9, "ahead", 0),
        (ADD, 9, 7, 0, 0),
        (STORE_64, 8, 9, 0, 0),
        (JUMP, 0, 0, "pass", 0),
        "ahead",
        (SUBTRACT, 1, 9, 0, 0),  # r1: lead of the virtual clock
        (LOAD_64, 2, 8, 24, 0),  # the hard limit in STATE
        (IF_GREATER, 1, 2, "hard_limit", 0),
        (ADD_TO_MEMORY, 8, 7, 0, 0),
        (LOAD_64, 2, 8, 16, 0),  # the soft limit in STATE
        (IF_GREATER, 1, 2, "soft_limit", 0),
        "pass",
        (SET, 0, 0, 0, PASS),
        (EXIT, 0, 0, 0, 0),
        "soft_limit",
        (SET, 0, 0, 0, soft_verdict),
        (EXIT, 0, 0, 0, 0),
        "hard_limit",
        (SET, 0, 0, 0, hard_verdict),
        (EXIT, 0, 0, 0, 0),
    ]
    return assemble(lines)


def assemble(lines: Sequence[Instruction | str]) -> bytes:
    """Encode instructions. A string labels the instruction that follows it."""
    labels: dict[str, int] = {}
    code: list[Instruction] = []
    for line in lines:
        if isinstance(line, str):
            labels[line] = len(code)
        else:
            code.append(line)
    bytecode = b""
    for index, (operation, target, source, offset, constant) in enumerate(code):
        resolved = labels[offset] - index - 1 if isinstance(offset, str) else offset
        bytecode += struct.pack("<BBhi", operation, target | source << 4, resolved, constant)
    return bytecode


def pack_state(rate: float) -> bytes:
    """Return the initial state for `rate` bits per second. Infinity disables the limit."""
    if rate == float("inf"):
        return STATE.pack(0, 0, 0, 0)
    per_byte = 8e9 / rate  # nanoseconds
    burst = max(BURST_SECONDS * 1e9, BURST_BYTES * per_byte)
    return STATE.pack(0, max(1, round(1024 * per_byte)), round(burst / 4), round(burst))


class EbpfRateLimiter:
    """Attaches the program to a cgroup. Raises `OSError` without the privileges or kernel support."""

    def __init__(self, group: Path, rate: float) -> None:
        self._state = _bpf(MAP_CREATE, struct.pack("<IIII", ARRAY, 4, STATE.size, 1))  # one entry with a 4-byte key
        try:
            self.set_rate(rate)
            cgroup_fd = os.open(group, os.O_RDONLY | os.O_DIRECTORY)
            try:
                for direction in (INGRESS, EGRESS):
                    _attach(cgroup_fd, build_program(self._state, direction), direction)
            finally:
                os.close(cgroup_fd)
        except BaseException:
            self.close()
            raise

    def set_rate(self, rate: float) -> None:
        """Change the limit, in bits per second."""
        key, value = ctypes.create_string_buffer(4), ctypes.create_string_buffer(pack_state(rate), STATE.size)
        _bpf(MAP_UPDATE, struct.pack("<IIQQQ", self._state, 0, ctypes.addressof(key), ctypes.addressof(value), 0))

    def close(self) -> None:
        """Close the map. The last limit stays in effect until the cgroup is removed."""
        os.close(self._state)


def _attach(group: int, code: bytes, direction: int) -> None:
    instructions, license_name = ctypes.create_string_buffer(code, len(code)), ctypes.create_string_buffer(b"GPL")
    program_fd = _bpf(
        PROG_LOAD,
        struct.pack(
            "<IIQQIIQII16sII",
            CGROUP_SKB, len(code) // 8, ctypes.addressof(instructions), ctypes.addressof(license_name),
            0, 0, 0, 0, 0, b"computemesh", 0, direction,
        ),
    )  # fmt: skip
    try:
        _bpf(PROG_ATTACH, struct.pack("<IIII", group, program_fd, direction, ALLOW_MULTI))
    finally:
        os.close(program_fd)


def _bpf(command: int, attributes: bytes) -> int:
    number = SYS_BPF.get(platform.machine())
    if number is None:
        raise OSError(f"eBPF rate limits are not supported on {platform.machine()}")
    # `attributes` holds the command's leading fields of union bpf_attr (linux/bpf.h). The rest must be zero.
    buffer = ctypes.create_string_buffer(attributes, 128)
    libc = ctypes.CDLL(None, use_errno=True)
    result: int = libc.syscall(number, command, buffer, len(buffer))
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, f"the bpf system call for the network rate limit failed: {os.strerror(error)}")
    return result
