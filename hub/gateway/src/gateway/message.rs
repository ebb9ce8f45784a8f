//! Calls between nodes about files that the cluster does not have yet.

use super::error::{Cause, DownloadError};
use crate::http::credentials::{HubToken, LoginStep};
use crate::http::error::ApiError;
use bytes::Bytes;
use hfcache_base::access::User;
use hfcache_base::{Error, InodeId, Kind, Result, versioned};
use hfcache_layout::etag::{ContentHash, HashKind, is_git_id};
use hfcache_layout::repo_id::{RepoId, is_commit, split_path};
use hfcache_layout::tree::RepoFile;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// For whom a call is made. This is its body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HubRequester {
    /// `None` for unknown users, and for the cluster itself.
    pub uid: Option<u32>,
    /// Whether the call updates a branch, so that no job depends on it.
    pub is_background: bool,
}

impl HubRequester {
    pub fn of(user: Option<&User>) -> Self {
        Self { uid: user.map(|user| user.uid), is_background: false }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Is this node a gateway?
    Hello,
    /// Never sent. Variants are numbered by their position, so it keeps a number free.
    Unused1,
    /// Download a file, unless the cluster has it. Return what there is after `offset`, but at most `max`
    /// bytes. `damages` is from the first reply for the same client.
    Fetch { file: WantedFile, damages: Option<u32>, offset: u64, max: u32 },
    /// Never sent either.
    Unused3,
    /// Like `Fetch`, with the token of a user.
    FetchWith { token: HubToken, file: WantedFile, damages: Option<u32>, offset: u64, max: u32 },
    /// Like `ResolveWith`, but store nothing. The body of the reply has the list of files.
    Preview { repo: String, revision: String, token: Option<HubToken> },
    /// Get a part of a file from the upstream Hub, and store nothing. The reply is `Arrived`.
    Range { token: Option<HubToken>, file: WantedFile, offset: u64, max: u32 },
    /// The body of the reply has the upstream Hub's answer, as JSON.
    PassOn { query: UpstreamQuery, token: Option<HubToken> },
    /// Like `Preview`, without the list of files.
    Check { repo: String, revision: String },
    /// The body of the reply has a list of [`Running`], as JSON.
    Downloads,
    /// Like `Fetch` without bytes, for a file that nobody waits for yet.
    FetchAhead { token: Option<HubToken>, file: WantedFile },
    /// Find out which commit a revision is, and store its list of files. The requester may use the repository if the
    /// upstream Hub allows it. Unless it `needs_list`, a commit with very many files is stored without its list.
    ResolveWith { repo: String, revision: String, token: Option<HubToken>, needs_list: bool },
    /// Send a form to the Hub. The body of the reply has its status and answer, as a JSON array. The form is as secret as
    /// a token.
    LogIn { step: LoginStep, form: HubToken },
    /// A request for any storage node, whether it is a gateway or not.
    InPlace(InPlaceRequest),
    /// Download these small files as far as that is easy. The reply is `Answered`.
    FetchBatch { token: Option<HubToken>, batch: WantedBatch },
}

/// A request about directories that were imported in place. A node that lacks what is asked for refuses with
/// `NoFile`, and one that does not see the place with `NoRoute`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum InPlaceRequest {
    /// Does this node see the directory with this absolute path?
    Tree(String),
    /// Can it bring this file?
    File(WantedFile),
    /// Does the directory of a commit have all that the cache has stored of it? The reply is `Arrived` until that is
    /// known.
    Commit { repo: String, commit: String },
    /// Like [`Request::Fetch`].
    Fetch { file: WantedFile, damages: Option<u32>, offset: u64, max: u32 },
    /// Give an absent file of the mirror its bytes. The reply is `Arrived` until it is `Stored`.
    Bring(InodeId),
    /// Like `Bring`, once it is certain that the source has lost the file.
    Rescue(InodeId),
    /// Does the source of this file of the mirror still have it?
    Mirrored(InodeId),
    /// Jobs use this commit, so renew the access times of its sources.
    UsedCommit { repo: String, commit: String },
    /// The same for the files in this directory of the mirror.
    UsedDirectory(InodeId),
    /// Like [`Request::FetchBatch`].
    FetchBatch(WantedBatch),
    /// The same for files in one directory of the mirror.
    BringBatch { dir: InodeId, files: Vec<InodeId>, extent: u64 },
}

/// Small files in the list of a commit.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WantedBatch {
    pub repo: String,
    pub commit: String,
    pub paths: Vec<String>,
    /// Whether they also get their names in the snapshot.
    pub has_links: bool,
    /// About how many bytes this and further batches will bring if the job goes on like this.
    pub extent: u64,
}

impl Request {
    /// How many bytes of a file the reply may have.
    pub(crate) const fn bytes_max(&self) -> u32 {
        match self {
            Self::Fetch { max, .. } | Self::FetchWith { max, .. } | Self::Range { max, .. } => *max,
            Self::InPlace(InPlaceRequest::Fetch { max, .. }) => *max,
            _ => 0,
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum UpstreamQuery {
    Refs {
        repo: String,
        with_prs: bool,
    },
    Organization(String),
    /// The answer has the `page`, and the query for the `next` one.
    Page {
        repo: String,
        list: RepoList,
        query: String,
    },
    /// Describes a commit that has no list in the cache. `File` and `Paths` are for such commits, too.
    Description {
        repo: String,
        commit: String,
    },
    /// The answer is an entry of a tree.
    File {
        repo: String,
        commit: String,
        path: String,
    },
    Paths {
        repo: String,
        commit: String,
        paths: Vec<String>,
        expand: bool,
    },
    /// The answer has the texts of the small layers of an image, by their kind.
    OllamaSettings {
        repo: String,
        tag: String,
    },
    /// What the Hub's scanners have found in a commit.
    Verdict {
        repo: String,
        commit: String,
    },
    /// Like `Page`, for the repositories of a kind, such as `models`. It only has those that anybody here could load.
    Search {
        kind: String,
        query: String,
    },
}

/// What the Hub lists in pages.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RepoList {
    /// The history from this commit backwards.
    Commits(String),
    /// Discussions, including pull requests.
    Discussions,
    /// The path is empty for the whole commit.
    Tree { commit: String, path: String },
}

impl UpstreamQuery {
    /// The commit whose files this query is about. The answer to such a query stays true.
    pub fn commit(&self) -> Option<(RepoId, &str)> {
        let (Self::Page { repo, list: RepoList::Tree { commit, .. }, .. }
        | Self::Description { repo, commit }
        | Self::File { repo, commit, .. }
        | Self::Paths { repo, commit, .. }) = self
        else {
            return None;
        };
        RepoId::from_directory(repo.as_bytes()).zip(is_commit(commit).then_some(commit.as_str()))
    }

    /// Identifies a stored answer. Unlike a message, it does not depend on the version of the cluster.
    pub(crate) fn key(&self) -> Vec<u8> {
        serde_json::json!(self).to_string().into_bytes()
    }

    /// Whether a client can do without the answer. It cannot if that stands in for a list of files.
    pub(crate) const fn is_optional(&self) -> bool {
        !matches!(
            self,
            Self::Page { list: RepoList::Tree { .. }, .. }
                | Self::Description { .. }
                | Self::File { .. }
                | Self::Paths { .. }
        )
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Reply {
    Hello {
        gateway: bool,
    },
    /// The revision is this commit.
    Commit(String),
    /// The gateway has `done` bytes of the file. The body has the next ones, unless `max` was 0.
    Arrived {
        done: u64,
        /// How often this gateway has downloaded the file with a wrong hash.
        damages: u32,
    },
    /// The whole file is in the cache.
    Stored,
    /// The file had a wrong hash since the first reply. What was returned before may be wrong.
    Damaged,
    /// The body has the [`Details`].
    Refused(ErrorMessage),
    /// The reply to `PassOn` and `Downloads`.
    Answered,
}

/// A download that has begun, or that the requester waits for.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Running {
    pub file: WantedFile,
    pub done: u64,
    pub(crate) is_own: bool,
}

/// A file of a commit, as its list of files describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WantedFile {
    pub repo: String,
    pub commit: String,
    pub path: String,
    pub size: u64,
    pub oid: String,
    /// The hash of a large file. A Xet hash follows [`XET`].
    #[serde(rename = "sha256")]
    large: Option<String>,
}

const XET: &str = "xet:";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ErrorMessage {
    status: u16,
    code: Option<String>,
    message: String,
}

/// What the status in an [`ErrorMessage`] does not tell. It is sent as JSON.
#[derive(Serialize, Deserialize)]
struct Details {
    cause: Cause,
    pause: Option<Duration>,
}

versioned!(5: Request, Reply);
versioned!(10: HubRequester);

impl WantedFile {
    pub fn new(repo: &RepoId, commit: &str, file: &RepoFile) -> Self {
        let RepoFile { path, size, oid, hash } = file.clone();
        let large = match hash.kind {
            HashKind::Sha256 => Some(hash.name),
            HashKind::Xet => Some(format!("{XET}{}", hash.name)),
            HashKind::GitSha1 | HashKind::GitSha256 => None,
        };
        Self { repo: repo.directory(), commit: commit.to_owned(), path, size, oid, large }
    }

    /// The reverse of [`WantedFile::new`].
    pub fn listed(&self) -> RepoFile {
        RepoFile { path: self.path.clone(), size: self.size, oid: self.oid.clone(), hash: self.hash() }
    }

    pub fn hash(&self) -> ContentHash {
        let xet = self.large.as_deref().and_then(|large| large.strip_prefix(XET));
        let sha256 = if xet.is_none() { self.large.as_deref() } else { None };
        ContentHash::of_fields(&self.oid, sha256, xet)
    }

    /// The name of its blob.
    pub fn etag(&self) -> &str {
        self.large.as_deref().map_or(self.oid.as_str(), |large| large.strip_prefix(XET).unwrap_or(large))
    }

    /// The repository, if all names are valid. They become paths in the cache.
    pub fn check(&self) -> Result<RepoId> {
        let valid = is_commit(&self.commit)
            && split_path(&self.path).is_some()
            && is_git_id(&self.oid)
            && self.hash().is_valid();
        let repo = if valid { RepoId::from_directory(self.repo.as_bytes()) } else { None };
        repo.ok_or_else(|| Error::new(Kind::Protocol, "invalid name of a file"))
    }
}

/// The reply for an error, and its body.
pub(crate) fn refusal(error: DownloadError) -> (Reply, Bytes) {
    let details = serde_json::json!(Details { cause: error.cause, pause: error.pause });
    let ApiError { status, code, message, .. } = error.into();
    let sent = ErrorMessage { status: status.as_u16(), code: code.map(str::to_owned), message };
    (Reply::Refused(sent), details.to_string().into())
}

impl ErrorMessage {
    /// The reverse of [`refusal`].
    pub fn into_error(self, body: &[u8]) -> DownloadError {
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::BAD_GATEWAY);
        let code = self.code.as_deref().and_then(ApiError::known_code);
        let mut error = DownloadError::from(ApiError { code, ..ApiError::new(status, self.message) });
        if let Ok(Details { cause, pause }) = serde_json::from_slice(body) {
            error.cause = cause;
            error.pause = pause;
        }
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::golden::Golden;

    fn file() -> WantedFile {
        WantedFile {
            repo: "models--acme--tiny".into(),
            commit: "0".repeat(40),
            path: "onnx/model.onnx".into(),
            size: 7,
            oid: "1".repeat(40),
            large: Some("2".repeat(64)),
        }
    }

    fn batch() -> WantedBatch {
        WantedBatch {
            repo: "a".into(),
            commit: "b".into(),
            paths: vec!["c".into()],
            has_links: true,
            extent: 9,
        }
    }

    #[test]
    fn messages_stay_readable() {
        let mut golden = Golden::new(include_str!("../../tests/golden/messages.txt"));
        let token = HubToken::new("hf_a").unwrap();
        let page = |list| UpstreamQuery::Page { repo: "a".into(), list, query: "p=1".into() };
        let pass_on = |query| Request::PassOn { query, token: None };
        let requests = [
            Request::Hello,
            Request::Unused1,
            Request::Fetch { file: file(), damages: Some(1), offset: 5, max: 100 },
            Request::Unused3,
            Request::FetchWith { token: token.clone(), file: file(), damages: None, offset: 5, max: 100 },
            Request::Preview {
                repo: "models--acme--tiny".into(),
                revision: "main".into(),
                token: Some(token),
            },
            Request::Range { token: None, file: file(), offset: 5, max: 100 },
            Request::PassOn {
                query: UpstreamQuery::Refs { repo: "models--a".into(), with_prs: true },
                token: None,
            },
            Request::PassOn { query: UpstreamQuery::Organization("a".into()), token: None },
            Request::PassOn { query: page(RepoList::Commits("b".into())), token: None },
            Request::PassOn { query: page(RepoList::Discussions), token: None },
            Request::Check { repo: "a".into(), revision: "b".into() },
            Request::Downloads,
            Request::FetchAhead { token: None, file: file() },
            Request::ResolveWith { repo: "a".into(), revision: "b".into(), token: None, needs_list: true },
            pass_on(page(RepoList::Tree { commit: "b".into(), path: "c".into() })),
            pass_on(UpstreamQuery::Description { repo: "a".into(), commit: "b".into() }),
            pass_on(UpstreamQuery::File { repo: "a".into(), commit: "b".into(), path: "c".into() }),
            pass_on(UpstreamQuery::Paths {
                repo: "a".into(),
                commit: "b".into(),
                paths: vec!["c".into()],
                expand: true,
            }),
            pass_on(UpstreamQuery::OllamaSettings { repo: "a".into(), tag: "b".into() }),
            pass_on(UpstreamQuery::Verdict { repo: "a".into(), commit: "b".into() }),
            pass_on(UpstreamQuery::Search { kind: "a".into(), query: "b".into() }),
            Request::LogIn { step: LoginStep::Token, form: HubToken::of_any_form("hf_a") },
            Request::InPlace(InPlaceRequest::Tree("/a".into())),
            Request::InPlace(InPlaceRequest::File(file())),
            Request::InPlace(InPlaceRequest::Commit { repo: "a".into(), commit: "b".into() }),
            Request::InPlace(InPlaceRequest::Fetch { file: file(), damages: None, offset: 5, max: 100 }),
            Request::InPlace(InPlaceRequest::Bring(InodeId(7))),
            Request::InPlace(InPlaceRequest::Rescue(InodeId(7))),
            Request::InPlace(InPlaceRequest::Mirrored(InodeId(7))),
            Request::InPlace(InPlaceRequest::UsedCommit { repo: "a".into(), commit: "b".into() }),
            Request::InPlace(InPlaceRequest::UsedDirectory(InodeId(7))),
            Request::InPlace(InPlaceRequest::FetchBatch(batch())),
            Request::InPlace(InPlaceRequest::BringBatch {
                dir: InodeId(7),
                files: vec![InodeId(8)],
                extent: 9,
            }),
            Request::FetchBatch { token: None, batch: batch() },
        ];
        golden.writes("requester", &HubRequester { uid: Some(7), is_background: true });
        assert!(!format!("{requests:?}").contains("hf_a"), "tokens are never logged");
        golden.variants("request", requests, |request| request);
        let error = ApiError::no_repo(&RepoId::from_directory(b"models--acme--tiny").unwrap());
        let replies = [
            Reply::Hello { gateway: true },
            Reply::Commit("0".repeat(40)),
            Reply::Arrived { done: 5, damages: 1 },
            Reply::Stored,
            Reply::Damaged,
            refusal(error.into()).0,
            Reply::Answered,
        ];
        golden.variants("reply", replies, |reply| reply);
        golden.finish();
    }

    #[test]
    fn an_error_keeps_its_cause_and_its_pause() {
        let mut error = DownloadError::new(Cause::RateLimited, "wait");
        error.pause = Some(Duration::from_secs(55));
        let (Reply::Refused(sent), body) = refusal(error.clone()) else { panic!("it is no refusal") };
        let arrived = sent.clone().into_error(&body);
        assert_eq!((arrived.cause, arrived.pause), (error.cause, error.pause));
        assert_eq!(sent.into_error(b"").cause, Cause::Busy, "without details, the status decides");
    }

    #[test]
    fn a_hash_keeps_its_kind() {
        for kind in HashKind::ALL {
            let listed = RepoFile::of_hash("a".into(), ContentHash::new(kind, kind.hash(0).finish().name), 0);
            let wanted = WantedFile::new(&file().check().unwrap(), &"0".repeat(64), &listed);
            assert!(wanted.check().is_ok() && wanted.etag() == listed.etag());
            assert_eq!(wanted.listed(), listed);
        }
    }

    #[test]
    fn names_are_checked_before_they_become_paths() {
        assert!(file().check().is_ok());
        let wrong = [
            WantedFile { repo: "models--..--x".into(), ..file() },
            WantedFile { commit: "main".into(), ..file() },
            WantedFile { path: "../x".into(), ..file() },
            WantedFile { oid: "../../x".into(), ..file() },
            WantedFile { large: Some("x/y".into()), ..file() },
        ];
        assert!(wrong.iter().all(|file| file.check().is_err()));
    }
}
