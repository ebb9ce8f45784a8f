#!/usr/bin/env python3
"""What the owner of a repository expects of the Hub. Prints the name of each check that has passed.

owner_user.py CHECK...
"""

import contextlib
import pathlib
import sys
import tempfile
import threading
import urllib.parse
import urllib.request
import warnings
from concurrent.futures import ThreadPoolExecutor

from huggingface_hub import HfApi, get_hf_file_metadata, hf_hub_url
from huggingface_hub.errors import HfHubHTTPError, RepositoryNotFoundError, RevisionNotFoundError

api = HfApi(token="hf_any")


@contextlib.contextmanager
def refused(words, kind=HfHubHTTPError):
    said = "it has succeeded"
    try:
        yield
    except kind as error:
        said = str(error)
    assert words in said, said


def put(repo, path, content=b"x", **more):
    more.setdefault("commit_message", path)
    return api.upload_file(repo_id=repo, path_in_repo=path, path_or_fileobj=content, **more)


def files(repo, revision="main"):
    return sorted(set(api.list_repo_files(repo, revision=revision)) - {".gitattributes"})


def ranks(repo):
    start = threading.Barrier(8)

    def rank(number):
        start.wait()
        run = api.create_repo(f"{repo}-run", exist_ok=True, private=True).repo_id
        assert api.repo_info(run).private
        api.create_branch(run, branch="step", exist_ok=True)
        put(run, str(number), revision="step")

    list(ThreadPoolExecutor(8).map(rank, range(8)))
    assert files(f"{repo}-run", "step") == list("01234567")


def links(repo):
    def shown(url):
        with urllib.request.urlopen(url) as page:
            assert b"Catalogue" in page.read()
            return dict(urllib.parse.parse_qsl(urllib.parse.urlsplit(page.url).query))

    commit = put(repo, "a", create_pr=True)
    assert shown(commit.commit_url) == {"name": repo, "revision": commit.oid}
    assert shown(commit.pr_url) == {"name": repo, "revision": "refs/pr/1"}
    assert shown(api.create_repo(repo, repo_type="dataset")) == {"name": f"datasets/{repo}"}


def wording(repo):
    first = api.repo_info(repo).sha
    put(repo, "a")
    with refused("The branch was updated"):
        put(repo, "b", parent_commit=first)
    with refused("Reference refs/heads/main already exists"):
        api.create_branch(repo, branch="main")
    with refused("Invalid rev id", RevisionNotFoundError):
        api.delete_branch(repo, branch="none")
    with refused(f"A model repository called {repo} already exists"):
        api.move_repo(api.create_repo(f"{repo}-2").repo_id, repo)
    with refused("(Request ID: ", RepositoryNotFoundError):
        api.delete_repo(f"{repo}-3")
    with refused("need a branch", RevisionNotFoundError):
        put(repo, "b", revision=first, create_pr=True)
    with refused("none", RevisionNotFoundError):
        api.create_tag(repo, tag="no name", revision="none")


def pulls(repo):
    def listed(**which):
        return [(pull.num, pull.title) for pull in api.get_repo_discussions(repo, **which)]

    assert listed() == []
    put(repo, "a", create_pr=True)
    put(repo, "b", revision="refs/pr/1")
    assert api.create_pull_request(repo, "empty").target_branch == "refs/heads/main"
    assert listed() == listed(author=api.whoami()["name"]) == [(2, "empty"), (1, "a")]
    assert listed(author="other") == listed(discussion_status="closed") == []
    assert files(repo) == files(repo, "refs/pr/2") == []
    with refused("delete the branch"):
        api.merge_pull_request(repo, 1)
    api.delete_branch(repo, branch="refs/pr/1")
    assert listed() == [(2, "empty")]


def history(repo):
    for path in "dir/a", "b", "<c>":
        put(repo, path)
    last = {entry.path: entry.last_commit.title for entry in api.list_repo_tree(repo, expand=True)}
    assert last == {".gitattributes": "initial commit", "dir": "dir/a", "b": "b", "<c>": "<c>"}, last
    assert api.list_repo_commits(repo, formatted=True)[0].formatted_title == "&lt;c&gt;"


def cards(repo):
    with refused('"model-index" must be an array', ValueError):
        put(repo, "README.md", b"---\nmodel-index: 5\n---\n")
    with warnings.catch_warnings(record=True) as warned:
        put(repo, "README.md", b"Only text.")
    assert any("no metadata" in str(warning.message) for warning in warned), warned
    assert files(repo) == ["README.md"]


def twins(repo):
    """A branch with the name of a tag."""
    api.create_tag(repo, tag="v1")
    api.create_branch(repo, branch="v1")
    with refused("refs/heads/v1 already exists"):
        api.create_branch(repo, branch="v1")
    put(repo, "a", revision="refs/heads/v1")
    assert files(repo, "v1") == []
    assert files(repo, "refs/heads/v1") == ["a"]
    refs = api.list_repo_refs(repo)
    assert [ref.name for ref in refs.branches + refs.tags] == ["main", "v1", "v1"]
    api.delete_tag(repo, tag="v1")
    assert files(repo, "v1") == ["a"]
    assert api.list_repo_refs(repo).tags == []


def lfs(repo):
    for path in "wrong.bin", "right.bin", "text":
        put(repo, path, path.encode())
    api.create_tag(repo, tag="v1")
    stored = {file.filename: file for file in api.list_lfs_files(repo)}
    assert sorted(stored) == ["right.bin", "wrong.bin"]
    api.permanently_delete_lfs_files(repo, [stored["wrong.bin"]])
    assert [file.filename for file in api.list_lfs_files(repo)] == ["right.bin"]
    commits = [files(repo, commit.commit_id) for commit in api.list_repo_commits(repo, revision="v1")]
    assert commits == [["right.bin", "text"], ["right.bin"], [], []], commits


def requests(repo):
    """Needs a client that knows the ids of requests, and a user called bob."""
    lists = api.list_pending_access_requests, api.list_accepted_access_requests, api.list_rejected_access_requests

    def names():
        return [[request.username for request in listed(repo)] for listed in lists]

    api.update_repo_settings(repo, gated="manual")
    api.grant_access(repo, "bob")
    [request] = api.list_accepted_access_requests(repo)
    assert (request.username, request.status) == ("bob", "accepted")
    for who in {"user": "bob"}, {"request_id": request.request_id}:
        api.cancel_access_request(repo, **who)
        assert names() == [["bob"], [], []]
        api.reject_access_request(repo, rejection_reason="not yet", **who)
        assert names() == [[], [], ["bob"]]
        api.accept_access_request(repo, **who)
        assert names() == [[], ["bob"], []]
    with refused("404"):
        api.accept_access_request(repo, request_id="unknown")


def xet(repo):
    """Needs the address for clients with a cache of their own."""
    put(repo, "model.bin", b"weights")
    assert get_hf_file_metadata(hf_hub_url(repo, "model.bin")).xet_file_data
    with tempfile.TemporaryDirectory() as cache:
        path = api.hf_hub_download(repo, "model.bin", cache_dir=cache)
        assert pathlib.Path(path).read_bytes() == b"weights"


for check in sys.argv[1:]:
    globals()[check](api.create_repo(check).repo_id)
    print(check, end=" ")
