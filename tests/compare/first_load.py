#!/usr/bin/env python3
"""Times a job that names a model which nobody has yet, and reads all of it. See docs/benchmarks.md.

Needs root, a Python with huggingface_hub, and olah-cli for the row `unlimited`. The rows `small-model`,
`transformers` and `vllm` need these packages, and only run if they are named. HFCACHE_BIN is the hfcache to measure,
by default the one in PATH. With --previous, each row also measures the program in HFCACHE_PREVIOUS.
"""

import argparse
import collections
import contextlib
import mmap
import os
import pathlib
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time

from frameworks import FRAMEWORKS, publish_llama
from measurements import MIB, stamp
from origin import DATASET_FILE_BYTES, DATASET_FILES, ONE_FILE, SHARDS, publish, publish_dataset, publish_one_file
from systems import LightHfcache, PreviousHfcache, run, wait_for

OUTSIDE = "10.77.0.1"
HUB = f"{OUTSIDE}:8001"
CDN = f"{OUTSIDE}:8002"
OLAH = f"{OUTSIDE}:8090"

# 0 is no limit.
Row = collections.namedtuple("Row", "rival link_mbit connection_mbit client delay_ms mib", defaults=[0, None])
ROWS = {
    "gigabit": Row("direct", 1000, 0, "snapshot", 50),
    "dataset": Row("direct", 1000, 0, "dataset", 50),
    "small-model": Row("direct", 1000, 0, "transformers", 50, 128),
    "unlimited": Row("olah", 0, 0, "snapshot"),
    "one-file": Row("direct", 0, 0, "one-file"),
    "one-by-one": Row("direct", 0, 200, "files"),
    "transformers": Row("direct", 0, 200, "transformers"),
    "vllm": Row("direct", 0, 200, "vllm"),
}


def job(client, repo):
    """Prints the seconds until it has touched every page of the weights."""
    if client in FRAMEWORKS:
        return print(FRAMEWORKS[client](repo))
    from huggingface_hub import hf_hub_download, snapshot_download

    began = time.monotonic()
    if client == "dataset":
        files = pathlib.Path(snapshot_download(repo, repo_type="dataset")).iterdir()
        assert [len(file.read_bytes()) for file in files] == [DATASET_FILE_BYTES] * DATASET_FILES
        return print(time.monotonic() - began)
    snapshot = snapshot_download(repo) if client == "snapshot" else None
    for name in ONE_FILE if client == "one-file" else SHARDS:
        path = f"{snapshot}/{name}" if snapshot else hf_hub_download(repo, name)
        with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
            for number, start in enumerate(range(0, len(mapped), MIB)):
                assert mapped[start : start + 8] == stamp(number)
                assert len(mapped[start : start + MIB : 4096]) == 256
    print(time.monotonic() - began)


class Site(LightHfcache):
    """A managed cache whose first node is the gateway. The Hub and olah are in the network of the switch."""

    init_options = ["--upstream", f"http://{HUB}"]

    def start_hub(self, row):
        run(*self.on("switch", "ip", "address", "add", f"{OUTSIDE}/24", "dev", "bridge0"))
        run(*self.on("switch", "ip", "link", "set", "lo", "up"))
        shape = self.on("switch", "tc", "qdisc", "add", "dev", "bridge0", "root")
        if row.link_mbit:
            run(*shape, "tbf", "rate", f"{row.link_mbit}mbit", "burst", "1mb", "latency", "50ms")
        origin = pathlib.Path(__file__).resolve().with_name("origin.py")
        self.serve(
            HUB, sys.executable, origin, self.root / "models", HUB, CDN, str(row.connection_mbit), str(row.delay_ms)
        )
        if row.rival == "olah":
            upstream = ["--hf-scheme=http", f"--hf-netloc={HUB}", f"--hf-lfs-netloc={CDN}"]
            mirror = [f"--host={OUTSIDE}", f"--mirror-netloc={OLAH}", f"--mirror-lfs-netloc={OLAH}"]
            self.serve(OLAH, "env", "-C", self.root, f"HOME={self.root}", "olah-cli", *upstream, *mirror)

    def serve(self, address, *command):
        self.spawn("switch", *command)
        wait_for(f"a server at {address}", lambda: address in run(*self.on("switch", "ss", "-ltn")))

    def stop(self):
        for pid in self.processes("switch"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        super().stop()

    def time_job(self, system, client, repo):
        if system in ("hfcache", "previous"):
            settings = run(*self.on("reader", self.binary, "env", "--mount", self.reader))
        else:
            settings = f"export HF_ENDPOINT=http://{OLAH if system == 'olah' else HUB}"
        command = ["sh", "-c", f'{settings}\nexec "$0" "$@"', sys.executable, __file__, "--job", client, repo]
        with tempfile.TemporaryDirectory(dir=self.root) as home:
            variables = {"PATH": os.environ["PATH"], "HOME": home, "HF_HUB_DISABLE_PROGRESS_BARS": "1"}
            os.sync()
            return float(subprocess.check_output(self.on("reader", *command), env=variables).split()[-1])


class PreviousSite(Site):
    binary = PreviousHfcache.binary


def measure(sites, row, arguments):
    """Returns the cells of a row. All systems get the same new model in each round."""
    times = {system: [] for system in [*sites, row.rival]}
    cpu = {system: [] for system in sites}
    requests = {}
    models = sites["hfcache"].root / "models"
    writers = {"dataset": publish_dataset, "one-file": publish_one_file} | dict.fromkeys(FRAMEWORKS, publish_llama)
    write_model = writers.get(row.client, publish)
    for number in range(arguments.rounds):
        repo = f"acme/model{number}"
        write_model(models / repo, row.mib or arguments.mib)
        # The system that runs first is slower, because the machine is still busy with the new model.
        order = collections.deque(times.items())
        order.rotate(-number)
        for system, seconds in order:
            site = sites.get(system, sites["hfcache"])
            log = site.root / "requests"
            log.write_bytes(b"")
            before = site.cpu_seconds()
            seconds.append(site.time_job(system, row.client, repo))
            if system in cpu:
                cpu[system].append(site.cpu_seconds() - before)
            print(f"{system}: {seconds[-1]:.2f} s", file=sys.stderr)
            # Background work of one system must not count for the other.
            time.sleep(2)
            requests[system] = str(log.stat().st_size)
        shutil.rmtree(models)
    medians = {system: statistics.median(seconds) for system, seconds in times.items()}
    ours = medians.pop("hfcache")
    theirs = ", ".join(f"{system}: {seconds:.2f} s" for system, seconds in medians.items())
    ratios = ", ".join(f"{ours / seconds:.2f}" for seconds in medians.values())
    peaks = [f"{sites['hfcache'].peak_bytes(node) // MIB} MiB" for node in ["server1", "reader"]]
    used = ", ".join(f"{system}: {statistics.median(seconds):.2f} s" for system, seconds in cpu.items())
    return [f"{ours:.2f} s", theirs, ratios, requests["hfcache"], requests[row.rival], *peaks, used]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--rows", nargs="+", choices=ROWS, default=[n for n in ROWS if ROWS[n].client not in FRAMEWORKS]
    )
    parser.add_argument("--rounds", type=int, default=3, help="the table shows their median (default: 3)")
    parser.add_argument("--mib", type=int, default=1024, help="the size of the model (default: 1024)")
    parser.add_argument("--dir", default="/var/tmp", help="where all nodes keep their data (default: /var/tmp)")
    parser.add_argument("--previous", action="store_true", help="also measure the program in HFCACHE_PREVIOUS")
    parser.add_argument("--job", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.job:
        return job(*arguments.job)
    if os.geteuid():
        parser.error("network namespaces need root")
    kinds = {"hfcache": Site}
    rows = {name: ROWS[name] for name in arguments.rows}
    if arguments.previous:
        kinds["previous"] = PreviousSite
    programs = [kind.binary for kind in kinds.values()]
    if any(row.rival == "olah" for row in rows.values()):
        programs.append("olah-cli")
    for program in programs:
        if not shutil.which(program):
            parser.error(f"{program} is not installed: see docs/benchmarks.md")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    memory = "peak memory of the gateway | of the job's node"
    print(f"| row | hfcache | compared with | ratio | requests | of the other | {memory} | CPU of all nodes |")
    print("|---" * 9 + "|")
    for name, row in rows.items():
        with contextlib.ExitStack() as cleanup:
            sites = {system: kind(pathlib.Path(tempfile.mkdtemp(dir=arguments.dir))) for system, kind in kinds.items()}
            if arguments.previous:
                (sites["previous"].root / "models").symlink_to(sites["hfcache"].root / "models")
            for site in sites.values():
                cleanup.callback(site.stop)
                site.start()
                site.start_hub(row)
            print("|", " | ".join([name, *measure(sites, row, arguments)]), "|", flush=True)


if __name__ == "__main__":
    main()
