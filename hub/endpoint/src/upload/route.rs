//! What a request to change something asks for, by its method and path. Pure.

use hfcache_gateway::http::route::{of_repo, parts};
use hfcache_gateway::http::signed_url::{TransferPurpose, TransferToken};
use hfcache_layout::repo_id::{RepoId, RepoKind, is_hex};
use hfcache_layout::rules::readers::AccessStatus;
use hyper::Method;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    CreateRepo,
    DeleteRepo,
    MoveRepo,
    Settings {
        repo: RepoId,
    },
    AskAccess {
        repo: RepoId,
    },
    DecideAccess {
        repo: RepoId,
    },
    AccessRequests {
        repo: RepoId,
        status: AccessStatus,
    },
    LfsFiles {
        repo: RepoId,
    },
    DeleteLfsFiles {
        repo: RepoId,
    },
    OpenPullRequest {
        repo: RepoId,
    },
    /// Comments on a pull request, or merges or closes it.
    Discuss,
    MayWrite {
        repo: RepoId,
    },
    /// How to upload some files.
    Preupload {
        repo: RepoId,
        branch: String,
    },
    Commit {
        repo: RepoId,
        branch: String,
    },
    /// Copies large files to another repository.
    Duplicate {
        repo: RepoId,
    },
    /// Makes a branch begin with its newest files.
    Squash {
        repo: RepoId,
        branch: String,
    },
    CreateBranch {
        repo: RepoId,
        name: String,
    },
    DeleteBranch {
        repo: RepoId,
        name: String,
    },
    CreateTag {
        repo: RepoId,
        revision: String,
    },
    DeleteTag {
        repo: RepoId,
        name: String,
    },
    /// Where to send large files.
    LfsBatch {
        repo: RepoId,
    },
    XetToken {
        repo: RepoId,
    },
    Content {
        pass: TransferToken,
        part: Part,
    },
}

/// What is sent to an address with a pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// A file with this sha256.
    File(String),
    Verify,
    /// Many chunks of files, named by their hash.
    Xorb(String),
    /// How files consist of chunks.
    Shard,
}

impl Route {
    /// Finds the route of a request to change something; `None` for other requests.
    pub(crate) fn find(method: &Method, path: &str) -> Option<Self> {
        let parts = parts(path)?;
        let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
        let post = method == Method::POST;
        match parts.as_slice() {
            ["api", "repos", "create"] if post => Some(Self::CreateRepo),
            ["api", "repos", "delete"] if method == Method::DELETE => Some(Self::DeleteRepo),
            ["api", "repos", "move"] if post => Some(Self::MoveRepo),
            ["api", purpose, pass, rest @ ..] if *purpose == TransferPurpose::Upload.path() => {
                let part = match rest {
                    ["lfs", oid] if method == Method::PUT && is_hex(oid, 64) => Part::File((*oid).to_owned()),
                    ["verify"] if post => Part::Verify,
                    ["v1", "xorbs", _, hash] if post && is_hex(hash, 64) => Part::Xorb((*hash).to_owned()),
                    ["v1", "shards"] if post => Part::Shard,
                    _ => return None,
                };
                Some(Self::Content { pass: TransferToken::parse(TransferPurpose::Upload, pass)?, part })
            }
            ["api", kind, rest @ ..] => {
                of_repo(RepoKind::from_plural(kind)?, rest, |repo, rest| Self::of_api(method, repo, rest))
            }
            _ if !post => None,
            ["datasets", rest @ ..] => of_repo(RepoKind::Dataset, rest, Self::of_git),
            ["kernels", rest @ ..] => of_repo(RepoKind::Kernel, rest, Self::of_git),
            ["spaces", rest @ ..] => of_repo(RepoKind::Space, rest, Self::of_git),
            rest => of_repo(RepoKind::Model, rest, Self::of_git),
        }
    }

    fn of_api(method: &Method, repo: RepoId, rest: &[&str]) -> Option<Self> {
        let text = |text: &str| text.to_owned();
        Some(match (method.as_str(), rest) {
            ("PUT", ["settings"]) => Self::Settings { repo },
            ("POST", ["user-access-request", "grant" | "handle"]) => Self::DecideAccess { repo },
            ("GET", ["user-access-request", status]) => {
                Self::AccessRequests { repo, status: serde_json::from_value((*status).into()).ok()? }
            }
            // Otherwise, this is the name of a repository.
            ("GET", ["lfs-files"]) if repo.namespace().is_some() => Self::LfsFiles { repo },
            ("POST", ["lfs-files", "batch"]) => Self::DeleteLfsFiles { repo },
            ("POST", ["discussions"]) => Self::OpenPullRequest { repo },
            ("POST", ["discussions", number, ..]) if number.parse::<u64>().is_ok() => Self::Discuss,
            ("GET", ["auth-check", "write"]) => Self::MayWrite { repo },
            ("POST", ["preupload", branch]) => Self::Preupload { repo, branch: text(branch) },
            ("POST", ["commit", branch]) => Self::Commit { repo, branch: text(branch) },
            ("POST", ["lfs-files", "duplicate"]) => Self::Duplicate { repo },
            ("POST", ["super-squash", branch]) => Self::Squash { repo, branch: text(branch) },
            ("POST", ["branch", name]) => Self::CreateBranch { repo, name: text(name) },
            ("DELETE", ["branch", name]) => Self::DeleteBranch { repo, name: text(name) },
            ("POST", ["tag", revision]) => Self::CreateTag { repo, revision: text(revision) },
            ("DELETE", ["tag", name]) => Self::DeleteTag { repo, name: text(name) },
            ("GET", ["xet-write-token", _]) => Self::XetToken { repo },
            _ => return None,
        })
    }

    fn of_git(repo: RepoId, rest: &[&str]) -> Option<Self> {
        if rest == ["ask-access"] {
            return Some(Self::AskAccess { repo });
        }
        let ["info", "lfs", "objects", "batch"] = rest else { return None };
        Some(Self::LfsBatch { repo: RepoId::new(repo.kind, repo.name.strip_suffix(".git")?)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(method: &str, path: &str) -> Option<Route> {
        Route::find(&method.parse().unwrap(), path)
    }

    #[test]
    fn requests_are_found_by_method_and_path() {
        let repo = RepoId::new(RepoKind::Model, "a/b").unwrap();
        let rows = RepoId::new(RepoKind::Dataset, "a/b").unwrap();
        for (method, path, wanted) in [
            ("POST", "/api/repos/create", Route::CreateRepo),
            ("DELETE", "/api/repos/delete", Route::DeleteRepo),
            (
                "POST",
                "/api/models/a/b/commit/main",
                Route::Commit { repo: repo.clone(), branch: "main".into() },
            ),
            (
                "POST",
                "/api/models/a/b/branch/x%2Fy",
                Route::CreateBranch { repo: repo.clone(), name: "x/y".into() },
            ),
            ("POST", "/api/models/a/b/lfs-files/duplicate", Route::Duplicate { repo: repo.clone() }),
            ("GET", "/api/models/a/b/xet-write-token/None", Route::XetToken { repo: repo.clone() }),
            ("POST", "/a/b.git/info/lfs/objects/batch", Route::LfsBatch { repo }),
            ("POST", "/datasets/a/b.git/info/lfs/objects/batch", Route::LfsBatch { repo: rows }),
        ] {
            assert_eq!(find(method, path), Some(wanted), "{method} {path}");
        }
    }

    #[test]
    fn other_requests_are_left_to_others() {
        for (method, path) in [
            ("GET", "/api/repos/create"),
            ("GET", "/api/models/a/b"),
            ("GET", "/api/models/a/b/auth-check"),
            ("POST", "/api/models/a/b/paths-info/main"),
            ("POST", "/a/b/info/lfs/objects/batch"),
            ("POST", "/api/uploads/nonsense/v1/shards"),
            ("POST", "/api/uploads/models--a--b.1.00/v1/xorb-grants/default/00"),
            ("GET", "/a/b/resolve/main/x"),
        ] {
            assert_eq!(find(method, path), None, "{method} {path}");
        }
    }
}
