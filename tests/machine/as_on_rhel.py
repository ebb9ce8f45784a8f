#!/usr/bin/env python3
"""Runs a command with only the system calls and FUSE features of a release of RHEL: as_on_rhel.py 8.9|9.5 COMMAND...

This is an imitation on the kernel of this machine, for x86-64 and for root. The numbers are from the headers of the
kernels 4.18.0-513.24.1 and 5.14.0-503.40.1. Older calls keep the flags and the behaviour that they have here.
"""

import ctypes
import errno
import os
import struct
import sys

# Both have all calls below this number.
FIRST_NEW = 335
NEW_CALLS = {
    "8.9": [*range(424, 434), 436, 437, 439],
    "9.5": [*range(424, 453), 454, 455, 456],
}
# From linux/filter.h, linux/seccomp.h and linux/prctl.h.
LOAD, IF_EQUAL, IF_AT_LEAST, RETURN = 0x20, 0x15, 0x35, 0x06
ALLOW, FAIL = 0x7FFF0000, 0x00050000
SET_SECCOMP, FILTER = 22, 2


def forbid_other_calls(new_calls):
    steps = [(LOAD, 0, 0, 0), (IF_AT_LEAST, 1, 0, FIRST_NEW), (RETURN, 0, 0, ALLOW)]
    for number in new_calls:
        steps += [(IF_EQUAL, 0, 1, number), (RETURN, 0, 0, ALLOW)]
    steps.append((RETURN, 0, 0, FAIL | errno.ENOSYS))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program = struct.pack("HP", len(steps), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(SET_SECCOMP, FILTER, program, 0, 0):
        sys.exit(f"install the filter: {os.strerror(ctypes.get_errno())}")
    statmount = 457
    assert libc.syscall(statmount, 0, 0, 0, 0) == -1 and ctypes.get_errno() == errno.ENOSYS


if len(sys.argv) < 3 or sys.argv[1] not in NEW_CALLS:
    sys.exit(__doc__)
forbid_other_calls(NEW_CALLS[sys.argv[1]])
os.execvpe(sys.argv[2], sys.argv[2:], {**os.environ, "HFCACHE_AS_ON_RHEL": sys.argv[1]})
