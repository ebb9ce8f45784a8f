"""Asks what loaders ask on their way to a file, gets that file of each revision, and prints all as JSON.

revisions_user.py REPO FILE
"""

import hashlib
import json
import sys
from pathlib import Path

from huggingface_hub import HfApi, hf_hub_download


def main():
    repo, name = sys.argv[1:]
    api = HfApi()
    refs = api.list_repo_refs(repo, include_pull_requests=True)
    seen = {"discussions": [[one.git_reference, one.title, one.author] for one in api.get_repo_discussions(repo)]}
    revisions = {ref.name: ref for ref in refs.branches + refs.tags}
    revisions |= {ref.ref: ref for ref in refs.converts + refs.pull_requests}
    for revision, ref in revisions.items():
        commits = [commit.commit_id for commit in api.list_repo_commits(repo, revision=revision)]
        content = Path(hf_hub_download(repo, name, revision=revision)).read_bytes()
        seen[revision] = {"target": ref.target_commit, "commits": commits, "file": hashlib.sha256(content).hexdigest()}
    print(json.dumps(seen))


if __name__ == "__main__":
    main()
