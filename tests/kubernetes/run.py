#!/usr/bin/env python3
"""Follows docs/kubernetes.md on a real Kubernetes, and then disturbs it. Needs root. The steps build on each other.

    run.py FOLDER HFCACHE OTHER_BUILD [STEP...]

FOLDER is that of `tests/machine/kubernetes.sh install`. With steps, only these run, and the cluster stays.
"""

import hashlib
import json
import random
import shutil
import sys
import time
from pathlib import Path

sys.dont_write_bytecode = True
from cluster import REPOSITORY, Kubernetes, block, eventually, output  # noqa: E402

k = Kubernetes(Path(sys.argv[1]).resolve())
WEIGHTS = random.Random(1).randbytes(3 << 20)
SHA256 = hashlib.sha256(WEIGHTS).hexdigest()
DATA = "/var/lib/hfcache-kubernetes"
DAEMON = "'^hfcache node run'"
UPGRADE = "helm upgrade hfcache hfcache-*.tgz -n hfcache --reuse-values"
LOAD = "python -c 'import huggingface_hub as hub; print(hub.snapshot_download(\"org/other\"))'"
DISKS = "storage: {disks: [/mnt/disk]}\ncopies: {dirs: ['/mnt/copies:1GiB'], keepFree: 1GiB}\n"
MAKE_DISKS = "mkdir /mnt/disk /mnt/copies"
STEPS = []


def step(function):
    STEPS.append(function)


def model_pod(**attributes):
    pod = k.manifest("name: serve")
    pod["spec"]["volumes"][0]["csi"]["volumeAttributes"] |= attributes
    return pod


def fails(action, words):
    try:
        action()
    except AssertionError as error:
        assert words in str(error), error
    else:
        raise AssertionError(f"it worked, instead of saying {words!r}")


def has_model(pod, folder="/model"):
    assert k.within(pod, f"sha256sum {folder}/model.safetensors").startswith(SHA256)


def is_healthy(*machines):
    status = json.loads(k.hfcache("status --json"))
    assert sorted(node["name"] for node in status["nodes"]) == [f"node{n}" for n in machines], status["nodes"]


def rolled_out():
    k.sh("for kind in storage light csi; do kubectl -n hfcache rollout status ds/hfcache-$kind --timeout=300s; done")
    eventually(lambda: all("deletionTimestamp" not in pod["metadata"] for pod in k.get("-n hfcache pods")["items"]))


@step
def prepare():
    assert Path(sys.argv[2]).read_bytes() != Path(sys.argv[3]).read_bytes(), "the two builds are the same"
    k.do("down")
    k.do("up", 3)
    k.work.mkdir()
    output(REPOSITORY / "deploy/packages/build.sh", sys.argv[2], k.work)
    k.do("load", next(k.work.glob("*-image.tar")))
    output("strip", "-o", k.work / "other", sys.argv[3])
    output(REPOSITORY / "deploy/packages/image.sh", k.work / "other", "localhost/hfcache:other", k.work / "other.tar")
    k.do("load", k.work / "other.tar")
    k.add_client_image()
    for repo in ["org/model", "org/other", "org/spare", "elsewhere/model"]:
        (k.work / "hub" / repo / "sub").mkdir(parents=True)
        (k.work / "hub" / repo / "model.safetensors").write_bytes(WEIGHTS)
        (k.work / "hub" / repo / "sub/config.json").write_text(json.dumps({"name": repo}))
    (k.work / "hub/org/slow").mkdir()
    (k.work / "hub/org/slow/model.safetensors").write_bytes(WEIGHTS[::-1])
    hub = f"{REPOSITORY}/tests/hf/hub.py --repos {k.work}/hub --ready /run/hub"
    k.on(1, f"setsid python3 {hub} >/dev/null 2>&1 </dev/null &")
    address = eventually(lambda: k.on(1, "grep : /run/hub"))
    (k.work / "values.yaml").write_text(
        block("gateway:").replace("https://huggingface.co", f"http://{address}") + DISKS
    )
    for machine in [1, 2, 3]:
        k.on(machine, MAKE_DISKS)
    for namespace in ["team-a", "stranger"]:
        k.sh(f"kubectl create namespace {namespace}")
        k.sh(f"kubectl label namespace {namespace} pod-security.kubernetes.io/enforce=restricted")
    k.sh("kubectl config set-context --current --namespace team-a")


@step
def install():
    k.sh(block("kubectl label node"))
    eventually(lambda: is_healthy(1, 2, 3))


@step
def load():
    k.start(model_pod(), "serve", 2)
    has_model("serve")
    assert (
        k.within("serve", "cd /model; find . ! -type d | sort; find . -type l")
        == "./model.safetensors\n./sub/config.json"
    )
    fails(lambda: k.within("serve", "touch /model/x"), "Read-only")
    k.start(k.manifest("name: train"), "train", 3)
    snapshot = k.within("train", LOAD)
    assert snapshot.startswith("/hf/hub/models--org--other/snapshots/"), snapshot
    has_model("train", snapshot)
    assert "team-a/serve on node2" in k.hfcache("ls org/model")
    fails(lambda: k.hfcache("rm org/model --yes"), "team-a/serve")


@step
def slow_download():
    pace = "curl -s http://$(cat /run/hub)/_pace?bytes={}"
    k.on(1, pace.format(len(WEIGHTS) // 70))
    k.start(model_pod(repo="org/slow"), "slow", 3, wait=False)
    eventually(lambda: " of 3.0 MiB; this goes on" in k.events("slow"), 90)
    k.on(1, pace.format(0))
    k.sh("kubectl wait pod/slow --for=condition=Ready --timeout=120s; kubectl delete pod slow")


@step
def permissions():
    def refused(pod, name, namespace, words):
        k.start(pod, name, 3, namespace, wait=False)
        eventually(lambda: words in k.events(name, namespace), 60)
        assert k.get(f"-n {namespace} pod {name}")["status"]["phase"] == "Pending"
        k.sh(f"kubectl -n {namespace} delete pod {name}")

    pretends = model_pod(**{"csi.storage.k8s.io/pod.namespace": "team-a"})
    refused(pretends, "model", "stranger", "namespace stranger may not use org/model")
    refused(k.manifest("name: train"), "cache", "stranger", "namespace stranger may not use /hub")
    refused(model_pod(repo="elsewhere/model"), "elsewhere", "team-a", "add it to `repos`")
    refused(model_pod(repo="org/absent"), "absent", "team-a", "cannot get org/absent")

    bare = k.manifest("name: train")
    del bare["spec"]["volumes"], bare["spec"]["containers"][0]["volumeMounts"]
    k.start(bare, "bare", 3, "stranger")
    get = "wget -O - http://$NODE:{}/org/other/resolve/main/sub/config.json"
    assert "org/other" in k.within("train", get.format(8611))
    fails(lambda: k.within("bare", get.format(8611), "stranger"), "403")
    fails(lambda: k.within("bare", get.format(8610), "stranger"), "refused")

    hub = "HF_TOKEN=hf_any python -c 'import huggingface_hub as hub; print(hub.{})'"
    assert "uid-1000" in k.within("train", hub.format("whoami()"))
    fails(lambda: k.within("train", hub.format('create_repo("uid-1000/new")')), "may only read")
    k.hfcache("share set /mnt/hf/hub/models--org--other --group 2000")
    fails(lambda: k.within("train", get.format(8611)), "40")
    refused(model_pod(repo="org/other"), "private", "team-a", "private or gated")
    member = k.manifest("name: train")
    member["spec"]["securityContext"]["supplementalGroups"] = [2000]
    k.start(member, "member", 3)
    has_model("member", k.within("member", LOAD))


@step
def uploads():
    rules = json.loads(k.sh("helm get values hfcache -n hfcache -o json"))["rules"]
    rules = json.dumps([*rules, {"namespaces": ["team-a"], "write": ["/"]}])
    k.sh("kubectl -n hfcache create secret generic upstream --from-literal HF_TOKEN=hf_cluster")
    k.sh(f"{UPGRADE} --set-json 'rules={rules}' --set metrics.enabled=true,gateway.tokenSecret=upstream")
    rolled_out()
    k.on(1, f"grep hf_cluster {DATA}/data/hfcache.toml")
    pod = k.manifest("name: train")
    pod["spec"]["volumes"][0]["csi"] = {"driver": "hfcache"}
    pod["spec"]["containers"][0]["volumeMounts"][0]["mountPath"] = "/hf"
    k.start(pod, "writer", 2)
    hub = "HF_TOKEN=hf_any python -c 'import huggingface_hub as hub; hub.create_repo(\"{}\")'"
    k.within("writer", hub.format("uid-1000/new"))
    fails(lambda: k.within("writer", hub.format("org/new")), "only root and curators")
    assert k.within("writer", "stat -c '%u %a' /hf/datasets/uid-1000") == "1000 700"
    assert "hfcache_mounted 1" in k.within("writer", "wget -qO - http://$NODE:8612/metrics")
    k.sh("kubectl delete pod writer member")


@step
def warming():
    k.do("add", 4)
    k.on(4, MAKE_DISKS)
    k.sh("kubectl label node node3 node4 gpu=true")
    k.sh("kubectl create -f -", block("kind: Warmup"))
    k.sh("kubectl -n stranger create -f -", block("kind: Warmup"))
    shown = k.sh(block("kubectl wait warmup").replace("1h", "3m"))
    assert shown.split()[-12:] == block("CACHED").split(), shown
    assert "may not use" in k.sh("kubectl -n stranger get warmups")
    assert "100%  node4" in k.hfcache("warm --list")
    k.on(4, "find /mnt/copies -type f -size +1M | grep .")
    k.on(3, "find /mnt/disk -type f -size +500k | grep .")
    k.sh("kubectl delete warmups --all --all-namespaces")
    eventually(lambda: "no standing orders" in k.hfcache("warm --list"))


@step
def rollouts_and_kills():
    k.sh("kubectl create -f -", block("kind: PersistentVolume"))
    for machine in [2, 4]:
        pod = model_pod(warm="true")
        pod["spec"]["restartPolicy"] = "Never"
        pod["spec"]["volumes"].append({"name": "logs", "persistentVolumeClaim": {"claimName": "logs"}})
        main = pod["spec"]["containers"][0]
        main["volumeMounts"].append({"name": "logs", "mountPath": "/logs"})
        main["command"] = ["python", "/steady.py", "/model/model.safetensors", SHA256, f"/logs/{machine}"]
        k.start(pod, f"steady{machine}", machine)
        eventually(lambda machine=machine: k.within(f"steady{machine}", f"test -s /logs/{machine}"), 30)
    k.sh("kubectl -n hfcache rollout restart ds/hfcache-storage ds/hfcache-light ds/hfcache-csi")
    rolled_out()
    k.sh(f"{UPGRADE} --set image.tag=other")
    rolled_out()
    k.sh("kubectl -n hfcache delete pods -l app.kubernetes.io/component=keeper")
    for machine in [2, 4]:
        eventually(lambda machine=machine: k.on(machine, "pgrep hf-mount-guard"))
        assert k.on(machine, f"sha256sum </proc/$(pgrep -f {DAEMON})/exe") == k.sh("sha256sum <other")
    for _ in range(5):
        for machine in [2, 4]:
            k.on(machine, f"pkill -KILL -f {DAEMON}")
        time.sleep(5)
    # As when memory runs out with cgroup v2.
    k.on(4, "pkill -KILL -f '^hfcache (kubernetes )?node'")
    time.sleep(15)
    for pod in ["steady2", "steady4"]:
        k.sh(f"kubectl exec {pod} -- touch /tmp/stop || {{ kubectl logs {pod}; false; }}")
        k.sh(f"kubectl wait pod/{pod} --for=jsonpath='{{.status.phase}}'=Succeeded --timeout=60s")
        print(f"  {pod}:", k.sh(f"kubectl logs {pod}"))
    eventually(lambda: "steady" not in k.hfcache("ls org/model"))


@step
def lost_mount():
    k.start(model_pod(), "orphan", 4)
    k.on(4, "pkill -KILL -f '^hfcache (kubernetes keeper|guard|node run)'")
    fails(lambda: k.within("orphan", "cat /model/sub/config.json; ls /model/absent"), "not connected")
    eventually(lambda: "mounted a volume again" in k.sh(f"kubectl -n hfcache logs {k.pod_of('csi', 4)}"))
    k.sh("kubectl exec orphan -- kill 1")
    eventually(lambda: has_model("orphan"))


@step
def no_majority():
    k.start(model_pod(repo="org/spare"), "spare", 2)
    for machine in [1, 3]:
        k.on(machine, f"pkill -STOP -f {DAEMON}")
    time.sleep(12)
    k.sh("kubectl delete pod spare --timeout=60s")
    k.start(model_pod(), "late", 2)
    has_model("late")
    for machine in [1, 3]:
        k.on(machine, f"pkill -CONT -f {DAEMON}")
    eventually(lambda: k.hfcache("rm org/spare --yes"))
    eventually(lambda: "team-a/late" in k.hfcache("ls org/model"))
    eventually(lambda: is_healthy(1, 2, 3))


@step
def replacement():
    k.do("lose", 2)
    k.sh("kubectl delete node node2; kubectl label node node4 hfcache/storage=true")
    eventually(lambda: is_healthy(1, 3, 4), 400)
    eventually(lambda: "node2" not in k.hfcache("ls org/model"))
    k.start(model_pod(), "replaced", 4)
    has_model("replaced")


@step
def uninstall_keeps_the_data():
    k.sh("kubectl delete pods --all; kubectl -n stranger delete pods --all")
    before = json.loads(k.hfcache("status --json"))["cluster"]
    k.sh("helm uninstall hfcache -n hfcache; kubectl delete namespace hfcache")
    for machine in [1, 3, 4]:
        k.on(machine, "! grep fuse.hfcache /proc/mounts")
    k.sh(block("kubectl label node").split("\n", 1)[1].replace("--values", "--set gateway.nodes={none} --values"))
    assert json.loads(k.hfcache("status --json"))["cluster"] == before
    k.start(model_pod(), "again", 3)
    has_model("again")
    k.sh("kubectl delete pods --all")


@step
def leaving():
    k.sh(f"kubectl -n hfcache exec {k.pod_of('storage', 4)} -- hfcache node leave --force")
    k.sh("kubectl label node node4 hfcache/storage-")
    eventually(lambda: is_healthy(1, 3))
    k.start(model_pod(), "light", 4)
    has_model("light")
    k.sh("kubectl delete pods --all; helm uninstall hfcache -n hfcache")
    eventually(lambda: not k.get("-n hfcache pods")["items"])
    k.on(1, f"rm -r {DATA}")


@step
def beside_slurm():
    shutil.copy(k.work / "other", k.work / "hfcache")
    node = f"{k.work}/hfcache node init --managed --data /var/lib/hfcache --mount /mnt/hf --listen 10.99.0.11:7946"
    k.on(1, f"setsid {node} --upstream http://$(cat /run/hub) >/var/log/hfcache.log 2>&1 </dev/null &")
    k.sh(block("hostService.enabled"))
    k.start(model_pod(warm="true"), "hosted", 1)
    has_model("hosted")
    k.start(k.manifest("name: train"), "by-name", 1)
    has_model("by-name", k.within("by-name", LOAD))


def main():
    chosen = sys.argv[4:]
    try:
        for function in STEPS:
            if not chosen or function.__name__ in chosen:
                began = time.monotonic()
                function()
                print(f"{function.__name__}: ok, {time.monotonic() - began:.0f} s", flush=True)
    except AssertionError:
        logs = "kubectl -n hfcache logs -l app.kubernetes.io/name=hfcache --prefix --tail 8"
        print(k.sh(f"{logs} || true; kubectl get events | tail; kubectl get pods -A"))
        raise
    finally:
        if not chosen:
            k.do("down")


main()
