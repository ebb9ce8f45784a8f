"""Checks deploy/recipes with the charts and definitions of the serving stacks."""

import json
import shutil

from cluster import IMAGE, REPOSITORY, eventually, fails, output

# Repository, commit and path.
VLLM = ("vllm-project/production-stack", "a6c01db05f65f556235413ba8dbcfb0c01132fff", "helm")
KUBEAI = ("kubeai-project/kubeai", "f442a2cd620cc0c903d0d0a5145bb70fb050503b", "manifests/crds/kubeai.org_models.yaml")
KSERVE = (
    "kserve/kserve",
    "aaac4e294dae2c7b1aa1886447793f3aa1c30912",
    "config/crd/full/serving.kserve.io_inferenceservices.yaml",
)
LLM_D = (
    "llm-d/llm-d",
    "04e0b6991f3736571ec1d48efeffde0976146653",
    "guides/recipes/modelserver/base/single-host/default/decode-deployment.yaml",
)
RECIPES = REPOSITORY / "deploy/recipes"
VALIDATE = "kubectl -n team-b create --dry-run=server --validate=strict -o json -f -"


def source(k, repository, commit, path):
    """Fetches it once. Without GitHub, put it at FOLDER/stacks/COMMIT/PATH."""
    folder = k.folder / "stacks" / commit
    if not (folder / path).exists():
        output("git", "init", folder)
        output("git", "-C", folder, "fetch", "--depth=1", f"https://github.com/{repository}", commit)
        output("git", "-C", folder, "checkout", commit, "--", path)
    return folder / path


def run_vllm(k):
    """Returns the log of the pod. It differs from the recipe in its image, and has no GPU."""
    shutil.copytree(source(k, *VLLM), k.work / "stack", dirs_exist_ok=True)
    # They are for monitoring, and switched off.
    k.sh("sed -i '/^dependencies:/,$d' stack/Chart.yaml")
    name, tag = IMAGE.split(":")
    values = (RECIPES / "vllm-stack.yaml").read_text().replace("vllm/vllm-openai", name)
    values = values.replace("latest", f'"{tag}"').replace("nvidia.com/gpu: 1", "memory: 100Mi")
    values += '  runtimeClassName: ""\n  imagePullPolicy: Never\nrouterSpec: {enableRouter: false}\n'
    k.sh("helm -n team-b install stack ./stack --skip-crds --wait --values -", values)
    log = k.sh("kubectl -n team-b logs -l model=model")
    k.sh("helm -n team-b uninstall stack")
    return log


def validate_others(k):
    for recipe, definition, field in [("kserve.yaml", KSERVE, "storageUri:"), ("kubeai.yaml", KUBEAI, "engine:")]:
        crd = source(k, *definition)
        k.sh(f"kubectl create -f {crd}")
        text = (RECIPES / recipe).read_text()
        # The API server needs a moment to serve a new definition.
        eventually(lambda text=text: "pvc://model" in k.sh(VALIDATE, text))
        wrong = text.replace(field, "misspelt:")
        fails(lambda wrong=wrong: k.sh(VALIDATE, wrong), "misspelt")

    shutil.copytree(RECIPES / "llm-d", k.work / "overlay/hfcache", dirs_exist_ok=True)
    shutil.copy(source(k, *LLM_D), k.work / "overlay/base.yaml")
    (k.work / "overlay/kustomization.yaml").write_text("resources: [base.yaml]\ncomponents: [hfcache]\n")
    pod = json.loads(k.sh(VALIDATE, k.sh("kubectl kustomize overlay")))["spec"]["template"]["spec"]
    (server,) = pod["containers"]
    tested = k.manifest("name: train")["spec"]
    assert server["env"] == tested["containers"][0]["env"], server
    assert pod["volumes"][0]["csi"] == tested["volumes"][0]["csi"], pod
