"""Runs in a pod until /tmp/stop exists: reads a model, and appends to a locked log. Any error ends it.

steady.py WEIGHTS SHA256 LOG
"""

import fcntl
import hashlib
import os
import sys
import time

weights, sha256, name = sys.argv[1:]
lines, longest = 0, 0.0
with open(name, "ab", buffering=0) as log, open(weights, "rb", buffering=0) as kept:
    fcntl.flock(log, fcntl.LOCK_EX)
    while not os.path.exists("/tmp/stop"):
        began = time.monotonic()
        # Otherwise, the page cache of a dead mount would answer.
        os.posix_fadvise(kept.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert len(os.pread(kept.fileno(), 4096, lines % 500 * 4096)) == 4096
        with open(weights, "rb") as file:
            assert hashlib.file_digest(file, "sha256").hexdigest() == sha256
        log.write(b"%d\n" % lines)
        lines += 1
        if lines % 5 == 0:
            os.fsync(log.fileno())
        longest = max(longest, time.monotonic() - began)
        time.sleep(0.2)
with open(name) as log:
    assert log.read().split() == [str(line) for line in range(lines)]
print(f"{lines} lines; the longest pause was {longest:.1f} s")
