"""Pushes a model, maps its weights and deletes the repository. Prints "deleted", or the status of the refusal.

deleting_user.py REPO alone|beside     with `beside`, another process has the weights open, too
"""

import mmap
import os
import subprocess
import sys

from huggingface_hub import HfApi, hf_hub_download
from huggingface_hub.errors import HfHubHTTPError


def main(repo, company):
    api, content = HfApi(), os.urandom(1 << 16)
    api.create_repo(repo)
    api.upload_file(path_or_fileobj=content, path_in_repo="model.safetensors", repo_id=repo)
    config = b'{"architectures": ["BertForSequenceClassification"]}'
    api.upload_file(path_or_fileobj=config, path_in_repo="config.json", repo_id=repo)
    about = api.model_info(repo)
    assert (about.pipeline_tag, about.library_name) == ("text-classification", "transformers"), about
    with open(hf_hub_download(repo, "model.safetensors"), "rb") as file:
        weights = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        other = subprocess.Popen(["sleep", "infinity"], stdin=file, **quiet) if company == "beside" else None
    try:
        api.delete_repo(repo)
        assert not api.repo_exists(repo)
        print("deleted")
    except HfHubHTTPError as error:
        print(error.response.status_code)
    assert weights[:] == content
    if other:
        other.kill()


if __name__ == "__main__":
    main(*sys.argv[1:])
