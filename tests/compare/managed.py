"""A managed cache with light members, for benchmarks that need no other system."""

import contextlib
import pathlib
import signal
import tempfile

from systems import LightHfcache


class ManagedHfcache(LightHfcache):
    @classmethod
    @contextlib.contextmanager
    def running_in(cls, directory):
        """Starts a cluster below a directory, and removes it afterwards, also after SIGTERM."""
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        site = cls(pathlib.Path(tempfile.mkdtemp(dir=directory)))
        site.root.chmod(0o755)
        try:
            site.start()
            yield site
        finally:
            site.stop()

    def settle(self, *clients):
        """Waits for the background work of these clients and of the storage nodes."""
        for node in [*clients, "server1", "server2", "server3"]:
            self.hfcache(node, "node", "settle")
