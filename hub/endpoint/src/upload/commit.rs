//! New commits. A commit that refers to content that is not here is refused, and changes nothing.

use super::Push;
use super::attributes::{self, ATTRIBUTES, IGNORE_MAX, ignored, is_ignored};
use super::body::{BodyLimit, Sent, invalid};
use super::operations::{
    ApplyError, Header, LfsFile, Line, Lines, Operation, SmallFile, apply, commit_id, not_uploaded,
};
use hfcache_cache::access::OWN_WORK;
use hfcache_layout::branch::{HEADS, MAIN, TAGS, short_name};
use hfcache_layout::rules::names::is_ref;

use data_encoding::BASE64;
use hfcache_base::Kind;
use hfcache_base::meta::{Attr, FileKind, Usage};
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::pulls::pull_ref;
use hfcache_cache::threads::parse_in_place;
use hfcache_gateway::http::connection::repo_url;
use hfcache_gateway::http::error::{ApiError, NO_ENTRY};
use hfcache_gateway::http::json::parse_json;
use hfcache_gateway::http::response::{ApiResult, json_response, warn};
use hfcache_gateway::http::route::{PATHS_MAX, UrlQuery};
use hfcache_layout::card::{self, README, README_MAX};
use hfcache_layout::etag::{HashKind, git_oid};
use hfcache_layout::repo_id::{RepoId, is_commit};
use hfcache_layout::tree::{RepoFile, Tree};
use hfcache_layout::units::date;
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::time::{Duration, Instant};

/// How many small files are stored at the same time, and which are small enough to wait for others.
const CONCURRENT_BLOBS: usize = 64;
const SMALL_MAX: u64 = 64 << 10;
/// Most changes in a commit, and its longest message.
const OPERATIONS_MAX: usize = 100_000;
pub(super) const MESSAGE_MAX: usize = 64 << 10;
/// Most bytes of all paths and hashes in a commit.
const NAMES_MAX: usize = 24 << 20;
/// A commit has its changes in memory, and one line in three forms.
const COMMIT: BodyLimit =
    BodyLimit { len_max: 64 << 30, memory_min: 8 << 20, memory_per_byte: 16, memory_max: 160 << 20 };
/// The patterns of the repository take memory, however small the request is.
pub(super) const PREUPLOAD: BodyLimit = BodyLimit { memory_min: 24 << 20, ..BodyLimit::JSON };
/// Most time for comparing the paths of a request with these patterns.
const MATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// How many new bytes are admitted without checking whether older commits have them.
const UNLISTED_MAX: u64 = 1 << 20;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Preupload {
    pub(crate) files: Vec<Candidate>,
    /// The content of `.gitignore`.
    #[serde(default)]
    pub(crate) git_ignore: String,
}

#[derive(Deserialize)]
pub(crate) struct Candidate {
    pub(crate) path: String,
    size: u64,
    /// The first bytes, in base64.
    #[serde(default)]
    sample: String,
}

impl Candidate {
    /// Whether to send it in the commit. Git's rule: a file with a zero byte is no text.
    pub(crate) fn is_regular(&self) -> bool {
        let sample = BASE64.decode(self.sample.as_bytes()).unwrap_or_default();
        self.size == 0 || !HashKind::guess(self.size, &sample).is_large()
    }
}

impl Push<'_> {
    /// Tells how to upload some files, and what the branch has at their paths: clients skip files that have
    /// not changed.
    pub(super) async fn preupload(&self, id: &RepoId, branch: &str, asked: &Preupload) -> ApiResult {
        if asked.files.len() > PATHS_MAX {
            return Err(ApiError::too_large(PATHS_MAX, "files"));
        }
        let repo = self.writable(id).await?;
        self.note_output(&repo.id, true);
        let tree = match repo.commit(branch).await? {
            Some(head) => repo.tree(&head).await?.unwrap_or_default(),
            None => Default::default(),
        };
        let ignored = match asked.git_ignore.as_str() {
            "" => ignored(&text_of(&repo, &tree, ".gitignore").await?)?,
            sent => ignored(sent)?,
        };
        let large = attributes::large_files(&text_of(&repo, &tree, ATTRIBUTES).await?)?;
        let listed: Vec<&str> =
            asked.files.iter().filter_map(|file| Some(tree.file(&file.path)?.etag())).collect();
        let stored = repo.blobs_among(&listed).await?;
        let answer = |file: &Candidate| {
            let is_large = file.size > 0 && is_ignored(&large, &file.path);
            let mode = if file.is_regular() && !is_large { "regular" } else { "lfs" };
            let should_ignore = is_ignored(&ignored, &file.path);
            let mut answer = json!({ "path": file.path, "uploadMode": mode, "shouldIgnore": should_ignore });
            // Clients do not send a file that has this hash.
            if let Some(held) = tree.file(&file.path).filter(|held| stored.contains_key(held.etag())) {
                answer["oid"] = held.etag().into();
            }
            answer
        };
        let mut files = Vec::new();
        let mut wanted = Vec::new();
        let mut spent = Duration::ZERO;
        for file in &asked.files {
            let began = Instant::now();
            let answer = answer(file);
            if answer["shouldIgnore"] == false {
                wanted.push(file);
            }
            files.push(answer);
            spent += began.elapsed();
            if spent > MATCH_TIMEOUT {
                return Err(invalid(
                    "the patterns in .gitignore and .gitattributes take too long; use fewer",
                ));
            }
            tokio::task::coop::consume_budget().await;
        }
        let access_policy = self.access_policy(&repo.id).await?;
        // A file that is there already may be unchanged.
        for file in wanted.iter().filter(|file| tree.file(&file.path).is_none()) {
            access_policy.check_file(&file.path)?;
        }
        let warning = self.admit_candidates(&repo, &tree, &wanted).await?;
        let body: Value = [("files", files)].into_iter().collect();
        let mut response = json_response(StatusCode::OK, &body);
        if let Some(warning) = warning {
            warn(&mut response, &format!("quota-{}", repo.id), &warning);
        }
        Ok(response)
    }

    /// Checks that announced files fit. Their hashes are not known yet, so only those with a new size are
    /// certain to need space. Returns a warning if the others might not fit, because they are only refused
    /// after they were sent.
    async fn admit_candidates(
        &self,
        repo: &ExistingRepo,
        tree: &Tree,
        files: &[&Candidate],
    ) -> Result<Option<String>, ApiError> {
        let mut new: HashSet<(u64, &str)> =
            files.iter().map(|file| (file.size, file.sample.as_str())).collect();
        let mut without = |sizes: HashSet<u64>| {
            new.retain(|(size, _)| !sizes.contains(size));
            new.iter().map(|(size, _)| *size).fold(0, u64::saturating_add)
        };
        let least = without(tree.files.iter().map(|file| file.size).collect());
        // A long history has many blobs, so they are only listed if that can make a difference.
        if least > UNLISTED_MAX || self.admit(&repo.id, least).await.is_err() {
            self.admit(
                &repo.id,
                without(
                    repo.blob_attrs()
                        .await?
                        .values()
                        .filter(|blob| !blob.is_absent())
                        .map(|blob| blob.size)
                        .collect(),
                ),
            )
            .await?;
        }
        let most = files.iter().map(|file| file.size).fold(0, u64::saturating_add);
        match self.paying(&repo.id).await.billing().require_quota(&repo.id, Usage::of_bytes(most)).await {
            Err(e) if e.kind() == Kind::NotPermitted => {
                Ok(Some(format!("If all these files have changed, the upload will fail. {e}")))
            }
            checked => Ok(checked.map(|()| None)?),
        }
    }

    pub(super) async fn commit(
        &self,
        id: &RepoId,
        branch: &str,
        sent: &mut Sent<'_>,
    ) -> Result<Value, ApiError> {
        let repo = self.writable(id).await?;
        self.reserve(&repo.id).await?;
        let (header, operations) = self.read_commit(&repo.id, sent).await?;
        let lock = self.lock(&repo).await?;
        let (branch, parent) = head(&repo, branch).await?;
        let branch = &branch;
        let opens_pull =
            UrlQuery::parse(self.head.uri.query().unwrap_or_default().as_bytes()).is_set("create_pr");
        if !opens_pull {
            self.require_free(&repo, branch).await?;
        }
        // It may be abbreviated.
        let is_parent = |named: &String| {
            parent.as_ref().is_some_and(|parent| named.len() >= 5 && parent.starts_with(named))
        };
        if header.parent_commit.as_ref().is_some_and(|named| !is_parent(named)) {
            // The Hub's words, which programs look for.
            let message = "The branch was updated since you opened this page. Please refresh and try again.";
            return Err(ApiError::new(StatusCode::PRECONDITION_FAILED, message));
        }
        let before = match &parent {
            Some(parent) => known(&repo, parent).await?,
            None => Vec::new(),
        };
        let named = operations.iter().filter_map(Operation::blob).chain(before.iter().map(RepoFile::etag));
        let named: Vec<_> = named.collect();
        let blobs = repo.blobs_among(&named).await?;
        let size_of =
            |sha256: &str| blobs.get(sha256).filter(|attr| attr.kind == FileKind::File).map(|attr| attr.size);
        let unprocessable = |error| ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, error);
        let files = apply(before.clone(), &operations, size_of).map_err(|error| match error {
            ApplyError::NoSuchPath(path) => {
                let message = format!("{path} cannot be deleted: it does not exist");
                ApiError { code: Some(NO_ENTRY), ..ApiError::new(StatusCode::NOT_FOUND, message) }
            }
            ApplyError::Invalid(problem) => unprocessable(problem),
        })?;
        if let Some(missing) = files.iter().find(|file| !blobs.contains_key(file.etag())) {
            return Err(unprocessable(if before.contains(missing) {
                never_downloaded(&missing.path, &repo.id)
            } else {
                not_uploaded(&missing.path)
            }));
        }
        self.admit_files(&repo, &before, &files).await?;
        let Header { summary, description, .. } = header;
        let mut pull_request = None;
        if opens_pull {
            pull_request = Some(self.record_pull(&lock, &repo.id, &summary, branch).await?);
        }
        let commit = match parent {
            // There is nothing to commit, or this request was repeated.
            Some(parent) if files == before && pull_request.is_none() => {
                self.store.absence().mark_stored(&repo.id, &parent).await?;
                parent
            }
            parent => {
                let message = format!("{summary}\n\n{description}");
                let commit = commit_id(parent.as_deref(), &files, &message);
                let about = json!({
                    "commit": self.about_commit(&summary, &description, parent.as_deref()).await,
                    "info": self.info(&repo, &files).await?,
                });
                let target = pull_request.map(pull_ref);
                self.add(
                    lock,
                    &repo.id,
                    target.as_deref().unwrap_or(branch),
                    &commit,
                    Tree::new(files, about),
                )
                .await?;
                self.note(&repo.id, "committed", Some(&commit));
                commit
            }
        };
        let url = repo_url(self.head, &repo.id);
        let mut answer = json!({ "success": true, "commitOid": commit, "hookOutput": "" });
        answer["commitUrl"] = format!("{url}/commit/{commit}").into();
        if let Some(number) = pull_request {
            answer["pullRequestUrl"] = format!("{url}/discussions/{number}").into();
        }
        Ok(answer)
    }

    /// Fails if a commit adds what the cluster keeps out. Files can always be deleted.
    async fn admit_files(
        &self,
        repo: &ExistingRepo,
        before: &[RepoFile],
        files: &[RepoFile],
    ) -> Result<(), ApiError> {
        let old: HashSet<_> = before.iter().map(|file| (file.path.as_str(), file.etag())).collect();
        let new: Vec<_> =
            files.iter().filter(|file| !old.contains(&(file.path.as_str(), file.etag()))).collect();
        if new.is_empty() {
            return Ok(());
        }
        let access_policy = self.access_policy(&repo.id).await?;
        for file in new {
            access_policy.check_file(&file.path)?;
            access_policy.require_open_blob(&file.path, file.etag())?;
        }
        if access_policy.has_licenses() {
            access_policy.check_repo(&repo.id, &self.info(repo, files).await?)?;
        }
        Ok(())
    }

    /// Receives the changes, and stores small files at once.
    async fn read_commit(
        &self,
        repo: &RepoId,
        sent: &mut Sent<'_>,
    ) -> Result<(Header, Vec<Operation>), ApiError> {
        sent.begin(&COMMIT).await?;
        let mut names = 0;
        let mut header = None;
        let mut operations = Vec::new();
        let (access_policy, mut small) = (self.store.access_policy().await?, Vec::new());
        let mut lines = Some(Lines::default());
        while let Some(open) = &mut lines {
            let complete = match sent.next().await? {
                Some(piece) => open.push(&piece).map_err(invalid)?,
                None => lines.take().and_then(Lines::finish).into_iter().collect(),
            };
            for line in complete {
                let line = parse_in_place(line, |line| parse_json::<Line>(&line));
                operations.push(match line.map_err(ApiError::unparsed)? {
                    Line::Header(found) => {
                        header = Some(found);
                        continue;
                    }
                    Line::File(SmallFile { old_path: Some(old), .. })
                    | Line::LfsFile(LfsFile { old_path: Some(old), .. }) => {
                        return Err(invalid(format!(
                            "hfcache does not support `oldPath`; delete {old} in the commit"
                        )));
                    }
                    Line::File(file) => {
                        let content = file.decoded().map_err(invalid)?;
                        let oid = git_oid(&content);
                        let size = content.len() as u64;
                        small.push((access_policy.let_in(repo, &file.path, &oid)?, content.into()));
                        if small.len() >= CONCURRENT_BLOBS || size > SMALL_MAX {
                            self.paying(repo).await.blobs().put_blobs(&small).await?;
                            small.clear();
                        }
                        Operation::Put { path: file.path, oid, size }
                    }
                    Line::LfsFile(file) => {
                        Operation::PutLfs { path: file.path, sha256: file.oid, size: file.size }
                    }
                    Line::DeletedFile(deleted) => Operation::DeleteFile(deleted.path),
                    Line::DeletedFolder(deleted) => Operation::DeleteFolder(deleted.path),
                });
                names += operations.last().map_or(0, Operation::text_len);
                if names > NAMES_MAX {
                    return Err(ApiError::too_large(NAMES_MAX, "bytes of paths and hashes"));
                }
                if operations.len() > OPERATIONS_MAX {
                    return Err(invalid(format!("a commit can have at most {OPERATIONS_MAX} changes")));
                }
            }
        }
        self.paying(repo).await.blobs().put_blobs(&small).await?;
        let header: Header = header.ok_or_else(|| invalid("the commit has no header"))?;
        if header.summary.len() + header.description.len() > MESSAGE_MAX {
            return Err(invalid(format!("the message has more than {MESSAGE_MAX} bytes")));
        }
        Ok((header, operations))
    }

    /// What README.md tells about the repository.
    pub(super) async fn info(&self, repo: &ExistingRepo, files: &[RepoFile]) -> Result<Value, ApiError> {
        let Some(readme) = files.iter().find(|file| file.path == README) else { return Ok(Value::Null) };
        let readme = repo.blobs_among(&[readme.etag()]).await?;
        let is_readable = |blob: &&Attr| blob.kind == FileKind::File && blob.size <= README_MAX;
        let Some(blob) = readme.values().find(is_readable) else { return Ok(Value::Null) };
        let text = self.store.open(blob, OWN_WORK).await?.read_all(README_MAX).await?;
        Ok(parse_in_place(text, |text| card::info(&String::from_utf8_lossy(&text))))
    }

    /// What `trees/COMMIT.json` tells about the commit itself.
    pub(super) async fn about_commit(&self, title: &str, message: &str, parent: Option<&str>) -> Value {
        json!({
            "title": title,
            "message": message,
            "author": self.user_name().await,
            "date": date(self.now()),
            "parent": parent,
        })
    }
}

/// The content of a small file with rules; empty if there is none.
async fn text_of(repo: &ExistingRepo, tree: &Tree, path: &str) -> Result<String, ApiError> {
    let Some(file) = tree.file(path).filter(|file| file.size <= IGNORE_MAX as u64) else {
        return Ok(String::new());
    };
    let Some(blob) = repo.blob_named(file.etag()).await? else { return Ok(String::new()) };
    Ok(String::from_utf8_lossy(&repo.store.open(&blob, OWN_WORK).await?.read_all(IGNORE_MAX as u64).await?)
        .into_owned())
}

fn never_downloaded(path: &str, repo: &RepoId) -> String {
    let name = &repo.name;
    format!(
        "{path} was never downloaded to this cluster, so no commit can contain it; download all files of {name} first"
    )
}

/// The name under which a branch is stored, however it was spelled, and its newest commit. A repository without
/// any branch has none.
pub(super) async fn head(repo: &ExistingRepo, spelled: &str) -> Result<(String, Option<String>), ApiError> {
    let name = short_name(spelled);
    let has_tag = repo.read_ref(&format!("{TAGS}{name}")).await?.is_some();
    let branch = match spelled.starts_with(HEADS) {
        false if has_tag => {
            return Err(invalid(format!("{name} is a tag; commits need a branch, such as {HEADS}{name}")));
        }
        true if !has_tag => name,
        _ => spelled,
    };
    match repo.read_ref(branch).await?.filter(|commit| is_ref(branch, commit)) {
        Some(commit) => Ok((branch.to_owned(), Some(commit))),
        None if is_commit(branch) => Err(ApiError {
            message: format!("{branch} is a commit; commits need a branch"),
            ..ApiError::no_revision(&repo.id, branch)
        }),
        None if branch == MAIN && repo.refs().await?.is_empty() => Ok((branch.to_owned(), None)),
        None => Err(ApiError::no_revision(&repo.id, branch)),
    }
}

/// All files of a commit. A repository that was only downloaded in part cannot be continued.
pub(super) async fn known(repo: &ExistingRepo, commit: &str) -> Result<Vec<RepoFile>, ApiError> {
    let tree = repo.tree(commit).await?;
    tree.map(|tree| tree.files.clone()).ok_or_else(|| {
        let message = format!(
            "this cluster does not know all files of {} at {commit}; download it with a current client first",
            repo.id.name
        );
        ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_sent_in_the_commit() {
        let is_regular = |size, sample: &[u8]| {
            Candidate { path: String::new(), size, sample: BASE64.encode(sample) }.is_regular()
        };
        assert!(is_regular(0, b"") && is_regular(5, b"hello") && is_regular(10 << 20, "é".as_bytes()));
        assert!(!is_regular(5, b"a\0b") && !is_regular((10 << 20) + 1, b"hello"));
    }
}
