#!/usr/bin/env python3
"""Times each command that moves data or walks the cache, beside the plain tool for that job. See docs/benchmarks.md.

Needs root, rsync, git-lfs, and a Python with huggingface_hub. HFCACHE_BIN is the hfcache to measure. Each round has new
random files. Plain tools work on the local disk, and their time includes a sync.
"""

import argparse
import collections
import os
import pathlib
import shutil
import statistics
import subprocess
import sys
import zipfile

from managed import ManagedHfcache
from systems import run

Input = collections.namedtuple("Input", "files size pattern")
INPUTS = {
    "small": Input(6, 700_000, "part-{}.bin"),
    "large": Input(3, 300_000_000, "part-{}.bin"),
    "many": Input(4_000, 24_000, "pictures/{:05}.jpg"),
}

# Jobs build on each other. Each has a new directory $OUT, which the next one finds as $LAST.
Job = collections.namedtuple("Job", "name node ours tool plain")
RSYNC = "rsync", "rsync -a $TREE/ $OUT"
COPY = "cp", "cp -r $TREE/. $OUT"
HASH = "sha256sum", "find $TREE -type f -exec sha256sum {} +"
WALK = "du", "du -s $TREE"
PIP = "python -m pip install --no-index --no-compile $WHEEL --target"
JOBS = [
    Job("import", "server1", "hfcache import $TREE --as $REPO --public", *RSYNC),
    Job("import, unchanged", "server1", "hfcache import $TREE --as $REPO --public", "rsync", "rsync -a $TREE/ $LAST"),
    Job("warm", "reader", "hfcache warm $REPO", *COPY),
    Job("verify", "reader", "hfcache verify $REPO", *HASH),
    Job("ls", "reader", "hfcache ls $REPO", "ls -lR", "ls -lR $TREE"),
    Job("du", "reader", "hfcache du $REPO", *WALK),
    Job("folder, and reading it", "reader", "tar -c $(hfcache folder $REPO) | wc -c", "tar", "tar -c $TREE | wc -c"),
    Job("hf download --local-dir", "writer", "hf download $REPO --local-dir $OUT", *COPY),
    Job("git clone", "writer", "git lfs install && git clone https://huggingface.co/$REPO $OUT", *COPY),
    Job("backup", "server1", "hfcache bundle create --backup -o $OUT/backup", "tar", "tar -cf $OUT/tar -C $TREE ."),
    Job("bundle create", "server1", "hfcache bundle create $REPO -o $OUT/bundle", "tar", "tar -cf $OUT/tar -C $TREE ."),
    Job("bundle verify", "server1", "$HFCACHE bundle verify $LAST/bundle && mv $LAST/bundle $OUT", *HASH),
    Job("rm", "server1", "hfcache rm $REPO --yes --force && mv $LAST/bundle $OUT", "rm", "rm -r $COPY"),
    Job("bundle import", "server1", "hfcache bundle import $LAST/bundle --unsigned", "tar", "tar -xf $TAR -C $OUT"),
    Job("import --in-place", "server1", "hfcache import $OTHER --in-place --as $REPO-in-place --public", *HASH),
    Job("hf upload", "writer", "hf upload $REPO-upload $THIRD", *COPY),
    Job("saving with cp", "writer", "cp -r $TREE $SCRATCH/copy && sync -f $SCRATCH", *COPY),
    Job("pip install", "writer", f"{PIP} $SCRATCH/packages && sync -f $SCRATCH", "the local disk", f"{PIP} $OUT"),
]


def write_tree(tree, shape):
    for number in range(shape.files):
        file = tree / shape.pattern.format(number)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(os.urandom(shape.size))
    (tree / "config.json").write_text("{}")
    return tree


def write_wheel(wheel, tree):
    with zipfile.ZipFile(wheel, "w") as archive:
        for file in tree.rglob("*.*"):
            archive.write(file, f"data/{file.relative_to(tree)}")
        archive.writestr("data-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: data\nVersion: 1\n")
        archive.writestr("data-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr("data-1.dist-info/RECORD", "")
    return wheel


class Site(ManagedHfcache):
    def shell(self, node, script, variables):
        """Runs a script with the programs and the variables of a user of this node. Returns its seconds."""
        data, programs = self.root / node / "data", pathlib.Path(sys.executable).parent
        variables = {"PATH": f"{programs}:{os.environ['PATH']}", "HOME": self.root / node, **variables}
        variables["HFCACHE"] = self.binary
        timed = (
            f'set -o pipefail; hfcache() {{ "$HFCACHE" "$@" --data "{data}"; }}; eval "$(hfcache env)" || exit\n'
            f"began=$EPOCHREALTIME; {{ {script}; }} >&2 && echo $began $EPOCHREALTIME"
        )
        done = subprocess.run(self.on(node, "bash", "-c", timed), env=variables, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(f"{script}: {done.stderr[-2000:]}")
        began, ended = map(float, done.stdout.split())
        return ended - began


def run_round(site, name, shape):
    """Yields each job, its seconds and those of the plain tool."""
    work = site.root / name
    tree = write_tree(work / "tree", shape)
    variables = {
        "REPO": f"lab/{name}",
        "TREE": tree,
        "OTHER": write_tree(work / "other", shape),
        "THIRD": write_tree(work / "third", shape),
        "COPY": shutil.copytree(tree, work / "copy"),
        "TAR": shutil.make_archive(work / "tree", "tar", tree),
        "WHEEL": write_wheel(work / "data-1-py3-none-any.whl", tree),
        "SCRATCH": site.writer / name,
    }
    variables["SCRATCH"].mkdir()
    for number, job in enumerate(JOBS):
        seconds = []
        for side, script in [("ours", job.ours), ("plain", job.plain)]:
            out, last = (work / f"{side}{place}" for place in (number, number - 1))
            out.mkdir()
            site.settle("reader", "writer")
            os.sync()
            seconds.append(site.shell(job.node, f"{script} && sync -f $OUT", variables | {"OUT": out, "LAST": last}))
            if job.plain == COPY[1] and (out / "config.json").exists():
                run("diff", "--recursive", "--exclude=.*", tree, out)
            shutil.rmtree(last, ignore_errors=True)
        print(f"{name}, {job.name}: {seconds[0]:.2f} s, {job.tool}: {seconds[1]:.2f} s", file=sys.stderr)
        yield job, *seconds
    shutil.rmtree(variables["SCRATCH"])
    site.shell("server1", "hfcache rm $REPO $REPO-in-place $REPO-upload --yes --force", variables)
    shutil.rmtree(work)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--inputs", nargs="+", choices=INPUTS, default=list(INPUTS))
    parser.add_argument("--rounds", type=int, default=3, help="the table shows their median (default: 3)")
    parser.add_argument("--dir", default="/var/tmp", help="where all nodes keep their data (default: /var/tmp)")
    arguments = parser.parse_args()
    if os.geteuid():
        parser.error("network namespaces need root")
    rounds = collections.defaultdict(list)
    with Site.running_in(arguments.dir) as site:
        site.hfcache("server1", "trash", "retention", "off", "--yes")
        for number in range(arguments.rounds):
            for name in arguments.inputs:
                for job, *seconds in run_round(site, f"{name}{number}", INPUTS[name]):
                    rounds[job, name].append(seconds)
    medians = {key: [statistics.median(side) for side in zip(*times, strict=True)] for key, times in rounds.items()}
    print(f"| job | beside | {' | '.join(arguments.inputs)} |\n{'|---' * (2 + len(arguments.inputs))}|")
    for job in JOBS:
        pairs = (medians[job, name] for name in arguments.inputs)
        cells = (f"{ours:.2f} s ({ours / plain:.1f})" for ours, plain in pairs)
        print(f"| {job.name} | {job.tool} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
