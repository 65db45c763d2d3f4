"""Holds the network traffic of a control group to a rate, by a small program in the kernel. Linux, as root.

The kernel runs it for each packet that a process of the group sends or receives, whatever its protocol. One clock is
kept for both directions: each packet moves it on by the time that it takes at the allowed rate, and while it is too far
ahead of the real one packets are dropped. Traffic within the machine does not count. Nothing of the owner's is touched.

The instructions are those of the kernel's "BPF Instruction Set Architecture"; the program is of the type
``BPF_PROG_TYPE_CGROUP_SKB``, which needs a group of version 2, with or without controllers.
"""

from __future__ import annotations

import ctypes
import os
import platform
import struct
from collections.abc import Sequence
from pathlib import Path

SYS_BPF = {"x86_64": 321, "aarch64": 280}
"""Number of bpf(2)."""
MAP_CREATE, MAP_UPDATE, PROG_LOAD, PROG_ATTACH = 0, 2, 5, 8
ARRAY, CGROUP_SKB = 2, 8
INGRESS, EGRESS = 0, 1
"""Where the program is attached: ``BPF_CGROUP_INET_INGRESS`` and ``…_EGRESS``."""
ALLOW_MULTI = 2
"""Others' programs on the same group, or above it, go on."""

DROP, PASS = 0, 1
CONGESTION = 2
"""Added to the verdict on a packet that is sent: TCP then sends less at once, instead of after a timeout."""

BURST_SECONDS, BURST_BYTES = 0.2, 300_000
"""How far the traffic may be ahead; at slow rates a few of the largest pieces that TCP hands over at once."""
STATE = struct.Struct("<QQQQ")
"""The group's clock in ns, ns for 1024 bytes (0: no limit), and how far ahead is much and too much."""

# Operations with registers and constants.
ADD, ADD_CONSTANT, SUBTRACT, MULTIPLY, SHIFT_RIGHT = 0x0F, 0x07, 0x1F, 0x2F, 0x77
MOVE, SET, CALL, EXIT = 0xBF, 0xB7, 0x85, 0x95
LOAD_32, LOAD_64, STORE_64, STORE_32_CONSTANT, ADD_TO_MEMORY, LOAD_MAP = 0x61, 0x79, 0x7B, 0x62, 0xDB, 0x18
JUMP, IF_EQUAL_CONSTANT, IF_NOT_LESS, IF_GREATER = 0x05, 0x15, 0x3D, 0x2D
MAP_LOOKUP, KTIME_GET_NS = 1, 5
"""Functions of the kernel: ``bpf_map_lookup_elem`` and ``bpf_ktime_get_ns``."""
LENGTH, INTERFACE = 0, 40
"""Offsets in ``struct __sk_buff``."""
LOOPBACK = 1

Instruction = tuple[int, int, int, int | str, int]
"""Operation, target and source register, offset or the label to jump to, and constant."""


def build_program(state: int, direction: int) -> bytes:
    """Return the program's code for the map with descriptor `state`."""
    soft_verdict, hard_verdict = (PASS | CONGESTION, DROP | CONGESTION) if direction == EGRESS else (PASS, DROP)
    lines: list[Instruction | str] = [
        (MOVE, 6, 1, 0, 0),
        (LOAD_32, 2, 6, INTERFACE, 0),
        (IF_EQUAL_CONSTANT, 2, 0, "pass", LOOPBACK),
        # r8: the group's state
        (STORE_32_CONSTANT, 10, 0, -4, 0),
        (LOAD_MAP, 1, 1, 0, state),
        (0, 0, 0, 0, 0),
        (MOVE, 2, 10, 0, 0),
        (ADD_CONSTANT, 2, 0, 0, -4),
        (CALL, 0, 0, 0, MAP_LOOKUP),
        (IF_EQUAL_CONSTANT, 0, 0, "pass", 0),
        (MOVE, 8, 0, 0, 0),
        # r7: how long this packet takes
        (LOAD_32, 7, 6, LENGTH, 0),
        (LOAD_64, 3, 8, 8, 0),
        (IF_EQUAL_CONSTANT, 3, 0, "pass", 0),
        (MULTIPLY, 7, 3, 0, 0),
        (SHIFT_RIGHT, 7, 0, 0, 10),
        # r9: now; r1: the group's clock
        (CALL, 0, 0, 0, KTIME_GET_NS),
        (MOVE, 9, 0, 0, 0),
        (LOAD_64, 1, 8, 0, 0),
        (IF_NOT_LESS, 1, 9, "ahead", 0),
        (ADD, 9, 7, 0, 0),
        (STORE_64, 8, 9, 0, 0),
        (JUMP, 0, 0, "pass", 0),
        "ahead",
        (SUBTRACT, 1, 9, 0, 0),
        (LOAD_64, 2, 8, 24, 0),
        (IF_GREATER, 1, 2, "too much", 0),
        (ADD_TO_MEMORY, 8, 7, 0, 0),
        (LOAD_64, 2, 8, 16, 0),
        (IF_GREATER, 1, 2, "much", 0),
        "pass",
        (SET, 0, 0, 0, PASS),
        (EXIT, 0, 0, 0, 0),
        "much",
        (SET, 0, 0, 0, soft_verdict),
        (EXIT, 0, 0, 0, 0),
        "too much",
        (SET, 0, 0, 0, hard_verdict),
        (EXIT, 0, 0, 0, 0),
    ]
    return assemble(lines)


def assemble(lines: Sequence[Instruction | str]) -> bytes:
    """Return the code of `lines`; a text stands for the place of the instruction after it."""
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
    """Return the state that allows `rate` bits per second; infinite: any."""
    if rate == float("inf"):
        return STATE.pack(0, 0, 0, 0)
    per_byte = 8e9 / rate
    burst = max(BURST_SECONDS * 1e9, BURST_BYTES * per_byte)
    return STATE.pack(0, max(1, round(1024 * per_byte)), round(burst / 4), round(burst))


class EbpfRateLimiter:
    """The program on one control group; it goes with the group.

    Raises:
        OSError: this process may not, or this kernel cannot.
    """

    def __init__(self, group: Path, rate: float) -> None:
        self._state = _bpf(MAP_CREATE, struct.pack("<IIII", ARRAY, 4, STATE.size, 1))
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
        """Hold the group to another rate, in bits per second, from now on."""
        key, value = ctypes.create_string_buffer(4), ctypes.create_string_buffer(pack_state(rate), STATE.size)
        _bpf(MAP_UPDATE, struct.pack("<IIQQQ", self._state, 0, ctypes.addressof(key), ctypes.addressof(value), 0))

    def close(self) -> None:
        """Let go of the state; the program holds the group to the last rate as long as there is one."""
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
        raise OSError(f"no number of bpf(2) is known for {platform.machine()}")
    # The kernel takes a longer structure whose rest is zero.
    buffer = ctypes.create_string_buffer(attributes, 128)
    libc = ctypes.CDLL(None, use_errno=True)
    result: int = libc.syscall(number, command, buffer, len(buffer))
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, f"bpf: {os.strerror(error)}")
    return result
