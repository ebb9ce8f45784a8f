"""A real Kubernetes on this machine, from tests/machine/kubernetes.sh, and the examples of the manual."""

import json
import shlex
import shutil
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
IMAGE = "localhost/client:1"


def block(words):
    """The first code block of the manual's pages that has these words."""
    pages = [REPOSITORY / "docs" / name for name in ["kubernetes.md", "kubernetes-operations.md"]]
    blocks = "".join(page.read_text() for page in pages).split("\n```")[1::2]
    return next(text.split("\n", 1)[1] for text in blocks if words in text).replace("IMAGE", IMAGE) + "\n"


def output(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, **options)
    assert done.returncode == 0, f"{command[-1]}: {done.stdout[-2000:]}{done.stderr[-2000:]}"
    return done.stdout.strip()


def eventually(check, seconds=180):
    """Repeats a check until it neither fails nor returns False."""
    end = time.monotonic() + seconds
    while True:
        try:
            assert (result := check()) is not False, "timed out"
            return result
        except AssertionError:
            if time.monotonic() > end:
                raise
            time.sleep(1)


def fails(action, words):
    try:
        action()
    except AssertionError as error:
        assert words in str(error), error
    else:
        raise AssertionError(f"it worked, instead of saying {words!r}")


class Kubernetes:
    def __init__(self, folder):
        self.folder = folder
        self.work = folder / "state/work"

    def do(self, verb, *arguments, **options):
        return output(REPOSITORY / "tests/machine/kubernetes.sh", verb, self.folder, *map(str, arguments), **options)

    def sh(self, script, text=""):
        """Runs commands beside the control plane."""
        return self.do("run", "sh", "-euc", f"cd {self.work}\n{script}", input=text)

    def on(self, machine, script):
        return self.do("node", machine, "sh", "-euc", script)

    def get(self, what):
        return json.loads(self.sh(f"kubectl get {what} -o json"))

    def manifest(self, words):
        """An object of the manual, as Kubernetes reads it."""
        return json.loads(self.sh("kubectl create --dry-run=client -o json -f -", block(words)))

    def start(self, pod, name, machine, namespace="team-a", wait=True):
        pod["metadata"] = {"name": name, "namespace": namespace}
        pod["spec"] |= {"nodeName": f"node{machine}", "terminationGracePeriodSeconds": 1}
        # What the Pod Security level `restricted` asks for.
        user = {
            "runAsNonRoot": True,
            "runAsUser": 1000,
            "runAsGroup": 1000,
            "seccompProfile": {"type": "RuntimeDefault"},
        }
        pod["spec"].setdefault("securityContext", {}).update(user)
        main = pod["spec"]["containers"][0]
        main["securityContext"] = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
        # This cluster has no DNS.
        pod["spec"]["hostAliases"] = [
            {"ip": service["spec"]["clusterIP"], "hostnames": [f"{service['metadata']['name']}.hfcache.svc"]}
            for service in self.get("-n hfcache services")["items"]
        ]
        self.sh("kubectl create -f -", json.dumps(pod))
        if wait:
            self.sh(f"kubectl -n {namespace} wait pod/{name} --for=condition=Ready --timeout=90s")

    def within(self, pod, script, namespace="team-a"):
        return self.sh(f"kubectl -n {namespace} exec {pod} -- sh -euc {shlex.quote(script)}")

    def events(self, pod, namespace="team-a"):
        found = self.get(f"-n {namespace} events --field-selector involvedObject.name={pod}")
        return "\n".join(event["message"] for event in found["items"])

    def pod_of(self, component, machine):
        selector = f"-l app.kubernetes.io/component={component} --field-selector spec.nodeName=node{machine}"
        pods = self.get(f"-n hfcache pods {selector}")["items"]
        assert len(pods) == 1, f"{len(pods)} pods of {component} on node{machine}"
        return pods[0]["metadata"]["name"]

    def hfcache(self, arguments):
        return self.sh(f"kubectl -n hfcache exec {self.pod_of('storage', 1)} -- hfcache {arguments}")

    @contextmanager
    def slow_links(self):
        """Each storage machine sends at most 8 Mbit/s."""
        for machine in [1, 2, 3]:
            self.on(machine, "tc qdisc replace dev eth0 root tbf rate 8mbit burst 32kb latency 50ms")
        yield
        for machine in [1, 2, 3]:
            self.on(machine, "tc qdisc del dev eth0 root")

    def add_client_image(self):
        """BusyBox, this machine's Python, and huggingface_hub."""
        root, venv = self.work / "client", output(REPOSITORY / "scripts/venv.sh", REPOSITORY / "tests/hf/pins/hub2.txt")
        python = Path("/usr/bin/python3").resolve()
        library = Path("/usr/lib") / python.name
        packages = next(Path(venv).glob("lib/*/site-packages"))
        programs = [python, *library.glob("lib-dynload/*.so"), *packages.rglob("*.so")]
        linked = subprocess.run(["ldd", *programs], capture_output=True, text=True).stdout.split()
        for file in {word for word in linked if word.startswith("/lib")} | {
            str(python),
            "/etc/ssl/certs/ca-certificates.crt",
        }:
            (root / file[1:]).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, root / file[1:])
        shutil.copytree(library, root / str(library)[1:], ignore=shutil.ignore_patterns("config-*", "test"))
        shutil.copytree(packages, root / "usr/lib/python3/dist-packages", ignore=shutil.ignore_patterns("pip*"))
        shutil.copytree(self.folder / "state/busybox", root, symlinks=True, dirs_exist_ok=True)
        (root / "tmp").chmod(0o1777)
        (root / "bin/python").symlink_to(python)
        shutil.copy(Path(__file__).with_name("steady.py"), root)
        shutil.copy(Path(__file__).with_name("vllm.sh"), root / "bin/vllm")
        self.do("image", "client", root)
        shutil.rmtree(root)
