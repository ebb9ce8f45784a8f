"""The file systems to compare. Each has three storage nodes and two clients, in network namespaces on this machine."""

import os
import shutil
import signal
import subprocess
import time

SERVERS = {"server1": "10.77.0.11", "server2": "10.77.0.12", "server3": "10.77.0.13"}
CLIENTS = {"writer": "10.77.0.21", "reader": "10.77.0.22"}
NODES = SERVERS | CLIENTS
FIRST = SERVERS["server1"]


def run(*command):
    """Runs a command and returns its output."""
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, cwd="/")
    if done.returncode:
        raise RuntimeError(f"{' '.join(map(str, command))}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


def wait_for(what, is_done):
    deadline = time.monotonic() + 60
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"gave up waiting for {what}")
        time.sleep(0.1)


def drop_page_cache():
    os.sync()
    with open("/proc/sys/vm/drop_caches", "w", encoding="ascii") as file:
        file.write("3")


class Local:
    """The file system of the working directory, without network and redundancy."""

    programs = []

    def __init__(self, root):
        self.root = self.writer = self.reader = root

    def start(self):
        self.root.mkdir()

    def stop(self):
        shutil.rmtree(self.root)

    def make_cold(self):
        drop_page_cache()

    restart = make_cold

    def received_bytes(self):
        return 0

    def peak_bytes(self):
        return 0

    def cpu_seconds(self):
        return 0

    def stored_bytes(self):
        os.sync()
        return int(run("du", "-sB1", self.root).split()[0])


class Cluster:
    """What all network file systems have in common. Subclasses add `start_servers` and `mount`."""

    cache = "cache"

    def __init__(self, root):
        self.root = root
        self.writer, self.reader = root / "mounts/writer", root / "mounts/reader"
        self.children = []

    def start(self):
        switch = self.namespace("switch")
        run("ip", "netns", "add", switch)
        run("ip", "-n", switch, "link", "add", "name", "bridge0", "up", "type", "bridge")
        for node, address in NODES.items():
            (self.root / node).mkdir(parents=True)
            (self.root / "mounts" / node).mkdir(parents=True)
            own = self.namespace(node)
            run("ip", "netns", "add", own)
            run("ip", "-n", own, "link", "add", "eth0", "type", "veth", "peer", "name", node, "netns", switch)
            run("ip", "-n", switch, "link", "set", node, "up", "master", "bridge0")
            run("ip", "-n", own, "address", "add", f"{address}/24", "dev", "eth0")
            run("ip", "-n", own, "link", "set", "eth0", "up")
            run("ip", "-n", own, "link", "set", "lo", "up")
        self.start_servers()
        for node in CLIENTS:
            self.mount(node)

    def stop(self):
        for node in reversed(NODES):
            self.stop_node(node)
        for node in [*NODES, "switch"]:
            subprocess.run(["ip", "netns", "delete", self.namespace(node)], stderr=subprocess.DEVNULL)
        shutil.rmtree(self.root)

    def make_cold(self):
        """Restarts the reader without its caches. All nodes share a kernel, so the servers lose their page cache, too."""
        self.stop_node("reader")
        shutil.rmtree(self.root / "reader" / self.cache, ignore_errors=True)
        self.mount("reader")
        drop_page_cache()

    def restart(self):
        """Like `make_cold`, but the reader keeps its disk."""
        self.stop_node("reader")
        self.mount("reader")
        drop_page_cache()

    def received_bytes(self):
        table = run(*self.on("reader", "cat", "/proc/self/net/dev"))
        return next(int(line.split()[1]) for line in table.splitlines() if "eth0" in line)

    def peak_bytes(self, node="reader"):
        """The most memory that a process of a node has had."""
        lines = run("cat", *(f"/proc/{pid}/status" for pid in self.processes(node))).splitlines()
        return max(int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM"))

    def cpu_seconds(self):
        """CPU time of the processes of all nodes."""
        ticks = 0
        for pid in (pid for node in NODES for pid in self.processes(node)):
            with open(f"/proc/{pid}/stat", encoding="utf-8") as stat:
                user, system = stat.read().rsplit(")", 1)[1].split()[11:13]
            ticks += int(user) + int(system)
        return ticks / os.sysconf("SC_CLK_TCK")

    def stored_bytes(self):
        os.sync()
        # Fails if a file is deleted meanwhile, but still prints the sum.
        listed = subprocess.run(["du", "-scB1", *SERVERS], cwd=self.root, capture_output=True, text=True)
        return int(listed.stdout.splitlines()[-1].split()[0])

    def namespace(self, node):
        return f"compare-{os.getpid()}-{self.root.name}-{node}"

    def on(self, node, *command):
        """A command that runs in the network of a node. Its mounts are visible to everybody."""
        return ["nsenter", f"--net=/run/netns/{self.namespace(node)}", *command]

    def spawn(self, node, *command):
        with open(self.root / f"{node}.log", "ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.children.append(subprocess.Popen(self.on(node, *command), cwd="/", start_new_session=True, **streams))

    def processes(self, node):
        self.children = [child for child in self.children if child.poll() is None]
        listed = subprocess.run(["ip", "netns", "pids", self.namespace(node)], capture_output=True, text=True)
        return [int(pid) for pid in listed.stdout.split()]

    def wait_for_mount(self, node):
        wait_for(f"the mount of {node}", (self.root / "mounts" / node).is_mount)

    def stop_node(self, node):
        for pid in self.processes(node):
            os.kill(pid, signal.SIGTERM)
        wait_for(f"{node} to stop", lambda: not self.processes(node))
        subprocess.run(["umount", "--lazy", self.root / "mounts" / node], stderr=subprocess.DEVNULL)


class Hfcache(Cluster):
    """Two data shards and one parity shard."""

    binary = os.environ.get("HFCACHE_BIN", "hfcache")
    programs = [binary]
    cache = "data/hot"
    client_option = "--no-storage"
    init_options = []

    def hfcache(self, node, *args):
        return run(*self.on(node, self.binary, *args, "--data", self.root / node / "data"))

    def start_servers(self):
        for node, address in NODES.items():
            options = ["--mount", self.root / "mounts" / node, "--listen", f"{address}:7946", "--no-run"]
            if address == FIRST:
                self.hfcache(node, "node", "init", *options, *self.init_options)
            else:
                token = self.hfcache("server1", "token", "create").strip()
                self.hfcache(node, "node", "join", token, *options, *[self.client_option] * (node in CLIENTS))
            if node in SERVERS:
                self.mount(node)

    def start(self):
        super().start()
        self.hfcache("server1", "status", "--wait", "1m")

    def mount(self, node):
        data = self.root / node / "data"
        self.spawn(node, self.binary, "node", "run", "--data", data)
        self.wait_for_mount(node)


class LightHfcache(Hfcache):
    client_option = "--light"


class PreviousHfcache(LightHfcache):
    """The program in HFCACHE_PREVIOUS, to compare with `hfcache-light`."""

    binary = os.environ.get("HFCACHE_PREVIOUS", "hfcache-previous")
    programs = [binary]


class QuotaHfcache(LightHfcache):
    """Everything is under a quota."""

    def start(self):
        super().start()
        self.hfcache("server1", "quota", "set", self.root / "mounts/server1", "--bytes", "100GiB")


class SlowDiskHfcache(Hfcache):
    """The reader's copies are on a disk that writes 50 MB/s, with 64 MiB of page cache in front. Needs cgroup v1."""

    cache = "disk/hfcache-copies"
    device = None

    def limit(self, speed, strict):
        for path, value in [
            ("/sys/fs/cgroup/blkio/blkio.throttle.write_bps_device", f"{self.device} {speed}"),
            (f"/sys/class/bdi/{self.device}/strict_limit", strict),
            (f"/sys/class/bdi/{self.device}/{'max_bytes' if strict else 'max_ratio'}", 64 << 20 if strict else 100),
        ]:
            with open(path, "w", encoding="ascii") as file:
                file.write(str(value))

    def start(self):
        super().start()
        image, disk = self.root / "reader/image", self.root / "reader/disk"
        run("mkfs.ext4", "-q", image, "4G")
        run("mount", "--mkdir", "-o", "loop", image, disk)
        self.device = run("mountpoint", "--fs-devno", disk).strip()
        self.limit(50_000_000, 1)
        self.hfcache("reader", "config", "set", f'copies.dirs=["{disk}"]')

    def stop(self):
        if self.device:
            self.limit(0, 0)
            self.stop_node("reader")
            run("umount", self.root / "reader/disk")
        super().stop()


class MooseFS(Cluster):
    """Two copies, no trash, and a single metadata server."""

    programs = ["mfsmaster", "mfschunkserver", "mfsmount", "mfscli"]

    def serve(self, node, program, **settings):
        state = self.root / node / program
        state.mkdir(exist_ok=True)
        settings |= {"WORKING_USER": "root", "WORKING_GROUP": "root", "DATA_PATH": state}
        (state / "config").write_text("".join(f"{name} = {value}\n" for name, value in settings.items()))
        self.spawn(node, program, "-f", "-c", state / "config")

    def start_servers(self):
        state = self.root / "server1/mfsmaster"
        state.mkdir()
        shutil.copy("/var/lib/mfs/metadata.mfs.empty", state / "metadata.mfs")
        (state / "exports").write_text("* / rw,alldirs,admin,maproot=0:0\n")
        self.serve("server1", "mfsmaster", EXPORTS_FILENAME=state / "exports")
        for node in SERVERS:
            disk, disks = self.root / node / "disk", self.root / node / "disks"
            disk.mkdir()
            disks.write_text(f"{disk}\n")
            self.serve(node, "mfschunkserver", HDD_CONF_FILENAME=disks, MASTER_HOST=FIRST, MASTER_RECONNECTION_DELAY=1)
        wait_for("the chunk servers", self.has_all_servers)

    def has_all_servers(self):
        listed = subprocess.run(self.on("server1", "mfscli", "-H", FIRST, "-SCS"), capture_output=True, text=True)
        return all(address in listed.stdout for address in SERVERS.values())

    def start(self):
        super().start()
        run(*self.on("writer", "mfssetgoal", "2", self.writer))
        run(*self.on("writer", "mfssettrashtime", "0", self.writer))

    def mount(self, node):
        self.spawn(node, "mfsmount", "-f", "-H", FIRST, self.root / "mounts" / node)
        self.wait_for_mount(node)


class JuiceFS(Cluster):
    """A single Redis, and MinIO with four data shards and two parity shards on six drives."""

    programs = ["juicefs", "minio", "redis-server", "curl"]
    meta = f"redis://{FIRST}:6379/1"
    options = []

    def start_servers(self):
        saving = ["--dir", self.root / "server1", "--appendonly", "yes", "--save", ""]
        self.spawn("server1", "redis-server", "--bind", FIRST, "--protected-mode", "no", *saving)
        settings = "ROOT_USER=bench ROOT_PASSWORD=benchbench CI_CD=1 UPDATE=off STORAGE_CLASS_STANDARD=EC:2"
        minio = ["env", *(f"MINIO_{setting}" for setting in settings.split()), "minio", "server", "--quiet"]
        drives = [f"http://{at}:9000{self.root}/{node}/{drive}" for node, at in SERVERS.items() for drive in "ab"]
        for node, address in SERVERS.items():
            self.spawn(node, *minio, "--address", f"{address}:9000", *drives)
        store = f"http://{SERVERS['server2']}:9000"
        health = self.on("writer", "curl", "-fs", "--noproxy", "*", f"{store}/minio/health/cluster")
        wait_for("MinIO", lambda: subprocess.run(health).returncode == 0)
        bucket = f"--storage minio --bucket {store}/bench --access-key bench --secret-key benchbench --trash-days 0"
        create = self.on("writer", "juicefs", "format", "--no-agent", *bucket.split(), self.meta, "bench")
        wait_for("the volume", lambda: subprocess.run(create, capture_output=True).returncode == 0)

    def mount(self, node):
        quiet = ["--no-usage-report", "--no-agent", "--no-syslog", "--backup-meta", "0"]
        # Otherwise, it keeps no cache on a disk that is nearly full.
        cache = ["--cache-dir", self.root / node / self.cache, "--free-space-ratio", "0.01"]
        options = [*cache, *quiet, *self.options * (node == "reader")]
        self.spawn(node, "juicefs", "mount", *options, self.meta, self.root / "mounts" / node)
        self.wait_for_mount(node)


class TunedJuiceFS(JuiceFS):
    """With the options for data that does not change. The reader then misses changes for an hour."""

    options = [f"--{what}-cache=3600" for what in ["open", "attr", "entry", "dir-entry"]] + ["--buffer-size=1024"]


SYSTEMS = {
    "hfcache": Hfcache,
    "hfcache-light": LightHfcache,
    "hfcache-light-quota": QuotaHfcache,
    "hfcache-light-previous": PreviousHfcache,
    "hfcache-slow-disk": SlowDiskHfcache,
    "moosefs": MooseFS,
    "juicefs": JuiceFS,
    "juicefs-tuned": TunedJuiceFS,
    "local": Local,
}
