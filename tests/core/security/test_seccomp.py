"""System call filters."""

import errno
import subprocess
import sys

import pytest

from computemesh.sandbox import seccomp

SETUID_SCRIPT = """
import ctypes
from computemesh.sandbox import seccomp
library = seccomp.library()
resolve = library.seccomp_syscall_resolve_name
library.seccomp_syscall_resolve_name = lambda name: -1 if name == b"fchmodat2" else resolve(name)
seccomp.deny()
ctypes.CDLL(None, use_errno=True).syscall(452, -1, b"missing", 0o4755, 0)
print(ctypes.get_errno())
"""


@pytest.mark.skipif(seccomp.library() is None, reason="needs libseccomp")
def test_setuid_blocked_with_old_libseccomp():
    assert int(subprocess.check_output([sys.executable, "-c", SETUID_SCRIPT], timeout=60)) == errno.EPERM
