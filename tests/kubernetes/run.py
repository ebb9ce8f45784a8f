#!/usr/bin/env python3
"""Follows the manual on a real Kubernetes, and then disturbs it. Needs root. The steps build on each other.

    run.py FOLDER HFCACHE RELEASED_HFCACHE [STEP...]

FOLDER is that of `tests/machine/kubernetes.sh install`. With steps, only these run, and the cluster stays.
"""

import hashlib
import json
import random
import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

sys.dont_write_bytecode = True
import stacks  # noqa: E402
from cluster import REPOSITORY, Kubernetes, block, eventually, fails, output  # noqa: E402
from watch import DATA, facts, one_at_a_time  # noqa: E402

k = Kubernetes(Path(sys.argv[1]).resolve())
WEIGHTS = random.Random(1).randbytes(3 << 20)
SHA256 = hashlib.sha256(WEIGHTS).hexdigest()
DAEMON = "'^hfcache node run'"
UPGRADE = "helm upgrade hfcache hfcache-*.tgz -n hfcache --reuse-values --wait --timeout 9m"
TEMPLATE = "helm template hfcache hfcache-*.tgz -n hfcache --include-crds --values values.yaml"
ON_GKE = "helm template hfcache-*.tgz --kube-version 1.34.1-gke.1 --show-only templates/priority.yaml"
GKE_QUOTA = f"{ON_GKE} --set priorityClassName=system-node-critical"
DRAIN = "kubectl drain --ignore-daemonsets"
LOAD = "python -c 'import huggingface_hub as hub; print(hub.snapshot_download(\"org/other\"))'"
DISKS = "storage: {disks: [/mnt/disk]}\ncopies: {dirs: ['/mnt/copies:1GiB'], keepFree: 1GiB}\n"
MAKE_DISKS = "mkdir /mnt/disk /mnt/copies"
LOGS = """
apiVersion: v1
kind: PersistentVolume
metadata: {name: logs}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  csi: {driver: hfcache, volumeHandle: logs, volumeAttributes: {path: /teams/team-a/logs, create: "true"}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: logs}
spec: {accessModes: [ReadWriteMany], storageClassName: "", volumeName: logs, resources: {requests: {storage: 1Gi}}}
"""
STEPS = []


def step(function):
    STEPS.append(function)


def model_pod(**attributes):
    pod = k.manifest("name: serve")
    pod["spec"]["volumes"][0]["csi"]["volumeAttributes"] |= attributes
    return pod


def has_model(pod, folder="/model"):
    assert k.within(pod, f"sha256sum {folder}/model.safetensors").startswith(SHA256)


def is_healthy(*machines):
    status = json.loads(k.hfcache("status --json"))
    assert sorted(node["name"] for node in status["nodes"]) == [f"node{n}" for n in machines], status["nodes"]


def rolled_out():
    for kind in ["storage", "light", "csi", "keeper"]:
        k.sh(f"kubectl -n hfcache rollout status ds/hfcache-{kind} --timeout=300s")
    eventually(lambda: all("deletionTimestamp" not in pod["metadata"] for pod in k.get("-n hfcache pods")["items"]))


def claim(name, namespace="team-a", mode="ReadOnlyMany", **annotations):
    """Creates it, and returns a pod that has it."""
    made = k.manifest("kind: PersistentVolumeClaim")
    made["metadata"] |= {"name": name, "namespace": namespace}
    if annotations:
        made["metadata"]["annotations"] = {f"hfcache/{key}": value for key, value in annotations.items()}
    made["spec"]["accessModes"] = [mode]
    k.sh("kubectl create -f -", json.dumps(made))
    pod = model_pod()
    pod["spec"]["volumes"] = [{"name": "model", "persistentVolumeClaim": {"claimName": name}}]
    return pod


def bare_pod():
    pod = model_pod()
    main = pod["spec"]["containers"][0]
    del pod["spec"]["volumes"], main["volumeMounts"]
    name, value = block("HF_ENDPOINT=").strip().split("=")
    main["env"] = [{"name": name, "value": value}, {"name": "HOME", "value": "/tmp"}]
    return pod


def files(pod):
    return k.within(pod, "cd /model; find * ! -type d | sort; find . -type l").split()


def ports():
    return {node["addr"].split(":")[1] for node in json.loads(k.hfcache("status --json"))["nodes"]}


def says(words):
    eventually(lambda: words in k.sh(block("logs --prefix")))


def may_drain():
    budget = k.get("-n hfcache pdb hfcache-sentinel")["status"]
    return (budget["expectedPods"], budget["disruptionsAllowed"]) == (3, 1)


def drain_waits(machine):
    fails(lambda: k.sh(f"{DRAIN} node{machine} --timeout=8s"), "disruption budget")
    k.sh(f"kubectl uncordon node{machine}")


def in_background(script):
    return ThreadPoolExecutor().submit(k.sh, script)


@contextmanager
def steady_pods(run):
    """Two pods read and append meanwhile, on a storage node and on a light member."""
    pods = {f"steady-{run}{machine}": machine for machine in [2, 4]}
    for name, machine in pods.items():
        pod = model_pod(warm="true")
        pod["spec"]["restartPolicy"] = "Never"
        pod["spec"]["volumes"].append({"name": "logs", "persistentVolumeClaim": {"claimName": "logs"}})
        main = pod["spec"]["containers"][0]
        main["volumeMounts"].append({"name": "logs", "mountPath": "/logs"})
        main["command"] = ["python", "/steady.py", "/model/model.safetensors", SHA256, f"/logs/{name}"]
        k.start(pod, name, machine)
        eventually(lambda name=name: k.within(name, f"test -s /logs/{name}"), 30)
    yield
    for pod in pods:
        k.sh(f"kubectl exec {pod} -- touch /tmp/stop || {{ kubectl logs {pod}; false; }}")
        k.sh(f"kubectl wait pod/{pod} --for=jsonpath='{{.status.phase}}'=Succeeded --timeout=60s")
        print(f"  {pod}:", k.sh(f"kubectl logs {pod}"))
    eventually(lambda: "steady" not in k.hfcache("ls org/model"))


@step
def prepare():
    assert Path(sys.argv[2]).read_bytes() != Path(sys.argv[3]).read_bytes(), "the two builds are the same"
    k.do("down")
    k.do("up", 3)
    k.work.mkdir()
    output(REPOSITORY / "deploy/packages/build.sh", sys.argv[2], k.work)
    k.do("load", next(k.work.glob("*-image.tar")))
    for tag, program in [("other", sys.argv[2]), ("released", sys.argv[3])]:
        output("strip", "-o", k.work / tag, program)
        output(REPOSITORY / "deploy/packages/image.sh", k.work / tag, f"localhost/hfcache:{tag}", k.work / f"{tag}.tar")
        k.do("load", k.work / f"{tag}.tar")
    (k.work / "other").rename(k.work / "hfcache")
    commit = (REPOSITORY / "tests/released/commit").read_text().strip()
    output(
        "git", "-C", REPOSITORY, "archive", "--prefix=hfcache/", "-o", k.work / "released.tgz", f"{commit}:deploy/helm"
    )
    k.add_client_image()
    for repo in ["org/model", "org/other", "org/spare", "elsewhere/model"]:
        (k.work / "hub" / repo / "sub").mkdir(parents=True)
        (k.work / "hub" / repo / "model.safetensors").write_bytes(WEIGHTS)
        (k.work / "hub" / repo / "sub/config.json").write_text(json.dumps({"name": repo}))
    (k.work / "hub/org/model/pytorch_model.bin").write_bytes(WEIGHTS[1:])
    (k.work / "hub/org/slow").mkdir()
    (k.work / "hub/org/slow/model.safetensors").write_bytes(WEIGHTS[::-1])
    hub = f"{REPOSITORY}/tests/hf/hub.py --repos {k.work}/hub --ready /run/hub"
    k.on(1, f"setsid python3 {hub} >/dev/null 2>&1 </dev/null &")
    address = eventually(lambda: k.on(1, "grep : /run/hub"))
    (k.work / "values.yaml").write_text(
        block("gateway:").replace("https://huggingface.co", f"http://{address}") + block("read: [/hub]") + DISKS
    )
    for machine in [1, 2, 3]:
        k.on(machine, MAKE_DISKS)
    for namespace in ["team-a", "stranger"]:
        k.sh(f"kubectl create namespace {namespace}")
        k.sh(f"kubectl label namespace {namespace} pod-security.kubernetes.io/enforce=restricted")
    k.sh("kubectl create namespace team-b")
    k.sh("kubectl config set-context --current --namespace team-a")


@step
def install_without_gateway():
    key = json.loads(k.sh("./hfcache bundle keygen --json"))["key"]
    (k.work / "imports.yaml").write_text(block("imports:").replace("PUBLIC_KEY", key))
    k.sh("kubectl taint node node1 dedicated=storage:NoSchedule")
    k.sh(block("kubectl label node").replace("--values", f"--set 'gateway.url=,bundles.keys={{{key}}}' --values"))
    eventually(lambda: is_healthy(1, 2, 3))
    assert ports() == {"8613"}
    eventually(may_drain)


@step
def bundles():
    create = f"cd {k.work}; HF_ENDPOINT=http://$(cat /run/hub) ./hfcache bundle create --download --sign *.key"
    k.on(1, f"{create} org/model -o models; mkdir usb; {create} org/other -o usb/models")
    assert "Imported 2 new files" in k.sh(block("bundle import -"))
    usb = re.sub("csi: .*", f"hostPath: {{path: {k.work}/usb}}", LOGS).replace("logs", "usb")
    k.sh("kubectl -n hfcache create -f -", usb)
    k.sh(f"{UPGRADE} --wait-for-jobs --values imports.yaml")
    assert "org/other" in k.hfcache("ls")


@step
def claims():
    for name, pod in [("claimed", claim("model")), ("inline", model_pod())]:
        k.start(pod, name, 2)
        has_model(name)
        assert files(name) == ["model.safetensors", "sub/config.json"]
    k.start(claim("some", repo="org/other", exclude="*.safetensors"), "some", 3)
    assert files("some") == ["sub/config.json"]
    k.start(claim("own", mode="ReadWriteOnce", path="/teams/team-a/own", create="true"), "own", 3)
    k.within("own", "echo kept >/model/note")
    claim("refused", "stranger")
    eventually(lambda: "namespace stranger may not use org/model" in k.events("refused", "stranger"))
    k.sh("kubectl delete pods,pvc --all; kubectl -n stranger delete pvc --all")
    eventually(lambda: not k.get("pv -l hfcache/claim")["items"])
    assert k.on(1, f"cat {DATA}/mnt/hf/teams/team-a/own/note") == "kept"


@step
def vllm_stack():
    claim("model", "team-b")
    assert stacks.run_vllm(k).startswith(SHA256)


@step
def no_second_cluster():
    """The Secrets are lost, no member is in sight, and `helm template` takes it for a first installation."""
    k.sh("kubectl -n hfcache delete ds hfcache-storage hfcache-keeper --cascade=foreground")
    k.sh("kubectl -n hfcache delete secrets hfcache-storage hfcache-light")
    for machine in [1, 2, 3]:
        k.on(machine, f"rm -rf {DATA}/data/* /mnt/disk/* /mnt/copies/*")
    k.sh(f"{TEMPLATE} | kubectl -n hfcache apply -f -")
    eventually(lambda: "waiting for members" in k.events(k.pod_of("storage", 1), "hfcache"))
    # Twice the time after which it would create one.
    time.sleep(24)
    assert "data" not in k.get("-n hfcache secret hfcache-storage")
    k.sh("helm uninstall hfcache -n hfcache; kubectl delete namespace/hfcache crd/warmups.hfcache.internal")
    k.sh("kubectl taint node node1 dedicated-")


@step
def install_released():
    k.do("add", 4)
    k.on(4, MAKE_DISKS)
    k.sh(block("kubectl label node").replace("hfcache-*.tgz", "released.tgz --set image.tag=released"))
    eventually(lambda: is_healthy(1, 2, 3))
    # So that a rebuild over slow links outlasts a step of a rollout.
    k.on(1, f"mkdir {DATA}/mnt/large; head -c 32M /dev/urandom >{DATA}/mnt/large/model.safetensors")
    k.hfcache("import /mnt/large --as org/large --public")
    k.sh("kubectl create -f -", LOGS)


@step
def upgrade():
    k.sh(f"{UPGRADE} --dry-run=server")
    with steady_pods("upgrade"), k.slow_links(), one_at_a_time(k):
        k.sh(block("helm upgrade").replace("1h", "9m"))
        rolled_out()
    for machine in [1, 2, 3, 4]:
        for process in [f"-f {DAEMON}", "hf-mount-guard"]:
            eventually(lambda m=machine, p=process: k.on(m, f"cmp /proc/$(pgrep {p})/exe {k.work}/hfcache"), 30)
    eventually(lambda: ports() == {"8613"})


@step
def upgrades_preempt_no_job():
    for machine in [2, 4]:
        shown = k.sh(f"kubectl describe node node{machine}")
        requested = int(re.search(r"^ +cpu +(\d+)m ", shown, re.MULTILINE)[1])
        cores = int(k.get(f"node node{machine}")["status"]["allocatable"]["cpu"])
        job = model_pod()
        job["spec"]["containers"][0]["resources"] = {"requests": {"cpu": f"{1000 * cores - requested}m"}}
        k.start(job, f"large{machine}", machine)
    k.sh("kubectl -n hfcache rollout restart ds")
    for kind in ["storage", "light", "csi", "keeper"]:
        pods = f"kubectl -n hfcache get pods -l app.kubernetes.io/component={kind} -o yaml"
        eventually(lambda pods=pods: "preemptionPolicy=Never" in k.sh(pods))
    for job in ["large2", "large4"]:
        has_model(job)
        k.sh(f"kubectl delete pod {job}")
    rolled_out()


@step
def critical_pods_on_gke():
    """The API server of this cluster has the rule of GKE for critical pods."""
    k.sh("kubectl create namespace gke")
    pod = "kubectl -n gke run critical --image none --dry-run=server --overrides "
    pod += """'{"spec": {"priorityClassName": "system-node-critical"}}'"""
    eventually(lambda: fails(lambda: k.sh(pod), "insufficient quota to match these scopes"))
    k.sh(f"{GKE_QUOTA} | kubectl -n gke create -f -")
    eventually(lambda: k.sh(pod))
    assert "ResourceQuota" in k.sh(ON_GKE)


@step
def drains():
    eventually(may_drain)
    drain, uncordon = block("kubectl drain").split("# Reboot it.")
    k.sh(drain)
    drain_waits(2)
    k.sh(uncordon)
    eventually(may_drain)


@step
def forced_rollout():
    before = {machine: facts(k, machine)["pid"] for machine in [1, 2, 3]}
    k.sh("kubectl cordon node3; kubectl -n hfcache rollout restart ds/hfcache-storage")
    says("the rollout waits: node3 is cordoned")
    k.sh(f"{UPGRADE} --set storage.forceRollout=true")
    rolled_out()
    assert all(facts(k, machine)["pid"] != pid for machine, pid in before.items())
    k.sh("kubectl uncordon node3")
    eventually(may_drain)


@step
def one_node_down():
    before = [facts(k, machine)["pid"] for machine in [1, 2]]
    k.sh("ip link set node3 down")
    says("drains of storage machines wait, because node3 does not respond")
    eventually(lambda: not may_drain())
    drain_waits(2)
    k.sh("kubectl wait node/node3 --for=condition=Ready=Unknown --timeout=120s")
    rollout = in_background(UPGRADE.replace("helm", "helm3") + " --set copies.keepFree=2GiB,storage.forceRollout=false")
    says("the rollout waits: node3 does not respond")
    drain_waits(2)
    k.sh("kubectl cordon node3")
    eventually(lambda: "deletionTimestamp" in k.get(f"-n hfcache pod {k.pod_of('sentinel', 3)}")["metadata"])
    assert not rollout.done() and [facts(k, machine)["pid"] for machine in [1, 2]] == before
    k.sh("kubectl uncordon node3; ip link set node3 up")
    rollout.result()
    rolled_out()
    eventually(lambda: is_healthy(1, 2, 3))


@step
def unmounted_disk():
    k.on(3, "mv /mnt/disk /mnt/away; mkdir /mnt/disk")
    k.sh(f"kubectl -n hfcache delete pod {k.pod_of('storage', 3)}")
    eventually(lambda: "the disk is not mounted" in k.hfcache("status || true"))
    assert k.on(3, "ls /mnt/disk") == ""
    rolled_out()
    with k.slow_links(), one_at_a_time(k, rebuilding=3):
        k.sh(block("hfcache disk add").replace("POD", k.pod_of("storage", 3)))
        k.sh("kubectl -n hfcache rollout restart ds/hfcache-storage ds/hfcache-light ds/hfcache-csi")
        rolled_out()
    eventually(lambda: is_healthy(1, 2, 3))
    k.hfcache("verify org/large")


@step
def load():
    k.start(model_pod(), "serve", 2)
    has_model("serve")
    assert files("serve") == ["model.safetensors", "pytorch_model.bin", "sub/config.json"]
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

    k.start(bare_pod(), "bare", 3, "stranger")
    k.start(bare_pod(), "bare", 4)
    has_model("bare", k.within("bare", LOAD.replace("org/other", "org/spare")))
    has_model("bare", k.within("bare", LOAD))
    fails(lambda: k.within("bare", LOAD, "stranger"), "403")
    assert "stranger may not use org/other" in k.sh(f"kubectl -n hfcache logs {k.pod_of('csi', 3)}")
    k.hfcache("pull elsewhere/model")
    k.hfcache("alias org/alias elsewhere/model")
    for path in ["api/models", "api/models/elsewhere/model", "api/models/org/alias", "-/mounted/api/models/org/other"]:
        fails(lambda path=path: k.within("bare", f"wget -O - $HF_ENDPOINT/{path}"), "403")
    assert "cannot tell" in k.on(3, "curl -s http://10.99.0.13:8611/api/models/org/other")
    get = "wget -O - http://10.99.0.13:{}/org/other/resolve/main/sub/config.json"
    assert "org/other" in k.within("train", get.format(8611))
    fails(lambda: k.within("bare", get.format(8611), "stranger"), "403")
    fails(lambda: k.within("bare", get.format(8610), "stranger"), "refused")

    hub = "HF_TOKEN=hf_any python -c 'import huggingface_hub as hub; print(hub.{})'"
    assert "uid-1000" in k.within("train", hub.format("whoami()"))
    fails(lambda: k.within("train", hub.format('create_repo("uid-1000/new")')), "may only read")
    k.hfcache("share set /mnt/hf/hub/models--org--other --group 2000")
    fails(lambda: k.within("train", get.format(8611)), "40")
    fails(lambda: k.within("bare", "wget -O - $HF_ENDPOINT/org/other/resolve/main/sub/config.json"), "HTTP/1.1 40")
    refused(model_pod(repo="org/other"), "private", "team-a", "private or gated")
    member = k.manifest("name: train")
    member["spec"]["securityContext"] = {"supplementalGroups": [2000]}
    k.start(member, "member", 3)
    has_model("member", k.within("member", LOAD))


@step
def uploads():
    rules = json.loads(k.sh("helm get values hfcache -n hfcache -o json"))["rules"]
    rules = json.dumps([*rules, {"namespaces": ["team-a"], "write": ["/"], "private": ["org/other"]}])
    k.sh("kubectl -n hfcache create secret generic upstream --from-literal HF_TOKEN=hf_cluster")
    k.sh(f"{UPGRADE} --set-json 'rules={rules}' --set metrics.enabled=true,gateway.tokenSecret=upstream")
    rolled_out()
    k.on(1, f"grep hf_cluster {DATA}/data/hfcache.toml")
    assert "org/other" in k.within("bare", "wget -O - $HF_ENDPOINT/org/other/resolve/main/sub/config.json")
    pod = k.manifest("name: train")
    pod["spec"]["volumes"][0]["csi"] = {"driver": "hfcache"}
    pod["spec"]["containers"][0]["volumeMounts"][0]["mountPath"] = "/hf"
    k.start(pod, "writer", 2)
    hub = "HF_TOKEN=hf_any python -c 'import huggingface_hub as hub; hub.create_repo(\"{}\")'"
    k.within("writer", hub.format("uid-1000/new"))
    fails(lambda: k.within("writer", hub.format("org/new")), "only root and curators")
    assert k.within("writer", "stat -c '%u %a' /hf/datasets/uid-1000") == "1000 700"
    assert "hfcache_mounted 1" in k.within("writer", "wget -qO - http://10.99.0.12:8612/metrics")
    k.sh("kubectl delete pod writer member")


@step
def warming():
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
    with steady_pods("kills"):
        with one_at_a_time(k):
            k.sh(f"{TEMPLATE} --set image.tag=other | kubectl -n hfcache apply -f -")
            rolled_out()
        k.sh("kubectl -n hfcache delete pods -l app.kubernetes.io/component=keeper")
        for machine in [2, 4]:
            eventually(lambda machine=machine: k.on(machine, "pgrep hf-mount-guard"))
        for _ in range(5):
            for machine in [2, 4]:
                k.on(machine, f"pkill -KILL -f {DAEMON}")
            time.sleep(5)
        # As when memory runs out with cgroup v2.
        k.on(4, "pkill -KILL -f '^hfcache (kubernetes )?node'")
        time.sleep(15)


@step
def lost_mount():
    k.start(model_pod(), "orphan", 4)
    k.on(4, "pkill -KILL -f '^hfcache (kubernetes keeper|guard|node run)'")
    fails(lambda: k.within("orphan", "cat /model/sub/config.json; ls /model/absent"), "not connected")
    eventually(lambda: "mounted a volume again" in k.sh(f"kubectl -n hfcache logs {k.pod_of('csi', 4)}"))
    # If the container ends at once, the kernel kills this command with it.
    k.sh("kubectl exec orphan -- kill 1 || test $? = 137")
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
    eventually(lambda: ports() == {"8613"})
    eventually(may_drain)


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
    node = f"{k.work}/hfcache node init --data /var/lib/hfcache --mount /mnt/hf --listen 10.99.0.11:7946"
    k.on(1, f"setsid {node} --upstream http://$(cat /run/hub) >/var/log/hfcache.log 2>&1 </dev/null &")
    k.sh(block("hostService.enabled"))
    k.start(claim("hosted", repo="org/model", warm="true"), "hosted", 1)
    has_model("hosted")
    k.start(k.manifest("name: train"), "by-name", 1)
    has_model("by-name", k.within("by-name", LOAD))


@step
def other_recipes():
    stacks.validate_others(k)


def main():
    chosen = sys.argv[4:]
    try:
        for function in STEPS:
            if not chosen or function.__name__ in chosen:
                began = time.monotonic()
                function()
                print(f"{function.__name__}: ok, {time.monotonic() - began:.0f} s", flush=True)
    except AssertionError:
        logs = "kubectl -n hfcache logs -l app.kubernetes.io/name=hfcache --prefix --ignore-errors --tail 8"
        print(k.sh(f"{logs} || true; kubectl get events | tail; kubectl get pods -A"))
        raise
    finally:
        if not chosen:
            k.do("down")


main()
