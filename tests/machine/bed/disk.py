"""A disk with a volatile write cache, which QEMU uses as a network block device."""

import mmap
import os
import socket
import struct
import threading
from contextlib import suppress

GREETING = struct.Struct(">8sQQI124x")
REQUEST = struct.Struct(">IHHQQI")
REPLY = struct.Struct(">IIQ")
OLD_STYLE = 0x420281861253
REPLY_MAGIC = 0x67446698
HAS_FLAGS, CAN_FLUSH = 1, 4
READ, WRITE, DISCONNECT, FLUSH = range(4)


class Disk:
    """Writes only reach the file when the guest flushes them. The others are lost when QEMU ends."""

    def __init__(self, path):
        self.path = path
        # Whoever holds this can copy the file.
        self.flushing = threading.Lock()
        self.ours, self.theirs = socket.socketpair()
        self.thread = threading.Thread(target=self.serve, daemon=True)
        self.thread.start()

    def options(self):
        return ["-drive", f"if=virtio,driver=nbd,server.type=fd,server.str={self.theirs.fileno()}"]

    def serve(self):
        with (
            self.ours,
            self.path.open("r+b") as file,
            mmap.mmap(file.fileno(), 0, flags=mmap.MAP_PRIVATE) as content,
            self.ours.makefile("rb") as requests,
            suppress(ConnectionError),
        ):
            self.ours.sendall(GREETING.pack(b"NBDMAGIC", OLD_STYLE, len(content), HAS_FLAGS | CAN_FLUSH))
            unflushed = set()
            while len(request := requests.read(REQUEST.size)) == REQUEST.size:
                _, _, kind, handle, offset, length = REQUEST.unpack(request)
                answer = b""
                if kind == READ:
                    answer = content[offset : offset + length]
                elif kind == WRITE:
                    data = requests.read(length)
                    content[offset : offset + len(data)] = data
                    unflushed.add((offset, offset + length))
                elif kind == FLUSH:
                    with self.flushing:
                        for start, end in unflushed:
                            os.pwrite(file.fileno(), content[start:end], start)
                    unflushed.clear()
                else:
                    assert kind == DISCONNECT, kind
                    return
                self.ours.sendall(REPLY.pack(REPLY_MAGIC, 0, handle) + answer)
