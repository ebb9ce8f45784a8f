//! What the upstream Hub says about a repository: its commits, their files, and who may download them.

use super::Upstream;
use super::exchange::header;
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::retry::{Retried, Retry};
use futures::FutureExt;
use hfcache_layout::etag::{ContentHash, is_git_id};
use hfcache_layout::paths::TREE_MAX;
use hfcache_layout::record::is_restricted;
use hfcache_layout::repo_id::{RepoId, is_commit, split_path};
use hfcache_layout::tree::{RepoFile, Tree};
use reqwest::{Method, Request, Url};
use serde_json::{Value, json};

/// Most pages of a list of files.
const PAGES_MAX: usize = 10_000;
/// Most pages of a list that nobody has asked for. The Hub's pages have 1,000 entries.
const SHORT_PAGES_MAX: usize = 4;
const SHORT_FILES_MAX: usize = 1_000 * SHORT_PAGES_MAX;
/// What a file needs in a stored list besides its path, and what the hash of a large one adds.
const ENTRY_BYTES: usize = 66;
const LFS_BYTES: usize = 92;
/// Longest description of a repository to keep. Model cards can be long.
const ABOUT_MAX: usize = 256 << 10;

/// A revision, as the Hub describes it.
pub struct Description {
    pub commit: String,
    pub about: Value,
    /// The commit has at least so many files.
    files: usize,
    /// One of them that a gate would protect.
    protected: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Listing {
    Complete,
    IfShort,
}

/// What the upstream Hub calls a repository. It redirects other spellings and old names.
pub fn named_in(asked: &RepoId, about: &Value) -> RepoId {
    about["id"].as_str().and_then(|name| RepoId::new(asked.kind, name)).unwrap_or_else(|| asked.clone())
}

pub fn too_many_files(repo: &RepoId) -> DownloadError {
    let message = format!(
        "{repo} has too many files for this cluster to list them all. Programs can still load its files, for \
         example with `hf download --include`"
    );
    DownloadError::new(Cause::TooManyFiles, message)
}

/// The Hub gives everybody the card, the license and the pictures of a gated repository.
fn is_protected(path: &str) -> bool {
    let path = path.to_lowercase();
    let is_shown = [".md", ".txt", ".png", ".jpg", ".jpeg", ".gif", ".svg", ".pdf"]
        .iter()
        .any(|end| path.ends_with(end));
    !is_shown && !path.starts_with('.') && !path.contains("licen") && split_path(&path).is_some()
}

impl Upstream {
    /// The commit that a revision means at the moment, and the description of the repository.
    pub async fn describe(&self, repo: &RepoId, revision: &str) -> Result<Description, DownloadError> {
        let _slot = self.describing.acquire(self.uid).await;
        let mut about = self.json(self.ask(&self.api(repo, &["revision", revision])).await?).await?;
        let commit = about["sha"].as_str().filter(|commit| is_commit(commit)).map(str::to_owned);
        let commit = commit.ok_or_else(|| self.wrong("a description without the commit"))?;
        let siblings = about["siblings"].as_array().map_or(&[][..], Vec::as_slice);
        let files = siblings.len();
        let mut paths = siblings.iter().filter_map(|file| file["rfilename"].as_str());
        let protected = paths.find(|path| is_protected(path)).map(str::to_owned);
        if let Some(about) = about.as_object_mut() {
            // These are stored elsewhere, or are about other repositories.
            ["siblings", "sha", "spaces", "_id"].iter().for_each(|key| drop(about.remove(*key)));
        }
        if about.to_string().len() > ABOUT_MAX {
            let kept = ["id", "tags", "pipeline_tag", "gated", "private"];
            about = kept.into_iter().map(|key| (key, about[key].take())).collect();
        }
        Ok(Description { commit, about, files, protected })
    }

    /// Fails unless this token may download from a repository. Everybody gets the description of a gated one.
    pub(crate) async fn check_access(&self, repo: &RepoId) -> Result<(), DownloadError> {
        self.ask(&self.api(repo, &["auth-check"])).await.map(drop)
    }

    /// Checks the access of this token if the description says that the repository is gated or private.
    pub(crate) async fn check_gate(
        &self,
        repo: &RepoId,
        described: &Description,
    ) -> Result<(), DownloadError> {
        if !is_restricted(&described.about) {
            return Ok(());
        }
        match (self.check_access(repo).await, &described.protected) {
            // A mirror may not know this question.
            (Err(error), Some(path)) if error.cause == Cause::NoRoute => {
                self.probe(repo, &described.commit, path).await
            }
            (Err(error), None) if error.cause == Cause::NoRoute => {
                self.describe(repo, &described.commit).await.map(drop)
            }
            (checked, _) => checked,
        }
    }

    /// A client with the one token that may download from a repository. Others get its hashes masked.
    pub async fn with_access(&self, repo: &RepoId, described: &Description) -> Result<Self, DownloadError> {
        let user = match self.as_user() {
            Some(user) if is_restricted(&described.about) => user,
            _ => return self.check_gate(repo, described).await.map(|()| self.clone()),
        };
        let refusal = match user.check_gate(repo, described).await {
            Err(error) if error.cause.is_refusal() => error,
            checked => return checked.map(|()| user),
        };
        let site = self.as_site();
        site.check_gate(repo, described).await.map(|()| site).map_err(|_| refusal)
    }

    /// A page of a list, and the address of the next one.
    async fn page(&self, url: &Url) -> Result<(Value, Option<Url>), DownloadError> {
        let request = Request::new(Method::GET, url.clone());
        let attempt = || async {
            let response = self.ask_once(&request).await?;
            let next = header(&response, "link").and_then(|link| next_page(link, url));
            Ok::<_, DownloadError>((self.json(response).await?, next))
        };
        let noted = || attempt().inspect(|page| self.set_stall(page.as_ref().err().cloned()));
        Retry::new(&self.clock, Retried::Page).run(noted).await
    }

    fn invalid_list(&self) -> DownloadError {
        self.wrong("an invalid list of files")
    }

    /// A commit with all its files. [`Cause::TooManyFiles`] if the list is too long.
    pub async fn tree(
        &self,
        repo: &RepoId,
        described: &Description,
        listing: Listing,
    ) -> Result<Tree, DownloadError> {
        let (pages_max, files_max) = match listing {
            Listing::Complete => (PAGES_MAX, TREE_MAX as usize / ENTRY_BYTES),
            Listing::IfShort => (SHORT_PAGES_MAX, SHORT_FILES_MAX),
        };
        if described.files > files_max {
            return Err(too_many_files(repo));
        }
        let mut files = self.files(repo, &described.commit, pages_max).await?;
        files.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(Tree::new(files, json!({ "info": described.about })))
    }

    /// Lists the files of a commit. Fails if the list may be incomplete.
    async fn files(
        &self,
        repo: &RepoId,
        commit: &str,
        pages_max: usize,
    ) -> Result<Vec<RepoFile>, DownloadError> {
        let _slot = self.listing.acquire(self.uid).await;
        let mut url = self.api(repo, &["tree", commit]);
        url.query_pairs_mut().append_pair("recursive", "true");
        let mut files = Vec::new();
        let mut bytes = 0;
        for number in 0..pages_max {
            let (page, next) = match self.page(&url).await {
                // Some mirrors do not know trees.
                Err(error)
                    if number == 0 && !error.cause.is_transient() && error.cause != Cause::WrongResponse =>
                {
                    let is_clearer =
                        |other: &DownloadError| other.cause.is_transient() || other.cause.is_refusal();
                    let siblings = self.siblings(repo, commit).await;
                    return siblings.map_err(|other| {
                        if error.cause == Cause::NoRoute && is_clearer(&other) { other } else { error }
                    });
                }
                page => page?,
            };
            let entries = page.as_array().ok_or_else(|| self.invalid_list())?;
            // Besides directories, the Hub has entries of the type `unknown`, which its clients skip.
            for entry in
                entries.iter().filter(|entry| entry["type"].as_str().is_none_or(|kind| kind == "file"))
            {
                let file = file_of(entry, &entry["path"], &entry["oid"], &entry["lfs"]["oid"]);
                let file = file.ok_or_else(|| self.invalid_list())?;
                bytes += file.path.len() + ENTRY_BYTES + if file.is_large() { LFS_BYTES } else { 0 };
                files.push(file);
            }
            match next {
                _ if bytes as u64 > TREE_MAX => break,
                Some(next) => url = next,
                None => return Ok(files),
            }
        }
        Err(too_many_files(repo))
    }

    /// The files as the description of the repository has them.
    async fn siblings(&self, repo: &RepoId, commit: &str) -> Result<Vec<RepoFile>, DownloadError> {
        let mut url = self.api(repo, &["revision", commit]);
        url.query_pairs_mut().append_pair("blobs", "true");
        let (about, _) = self.page(&url).await?;
        let mut files = Vec::new();
        for sibling in about["siblings"].as_array().ok_or_else(|| self.invalid_list())? {
            let file = match sibling["rfilename"].as_str().filter(|path| split_path(path).is_some()) {
                // A repository manager ignores the query, but describes each file as clients need it.
                Some(path) if sibling["blobId"].is_null() => Some(self.file(repo, commit, path).await?),
                _ => file_of(sibling, &sibling["rfilename"], &sibling["blobId"], &sibling["lfs"]["sha256"]),
            };
            files.push(file.ok_or_else(|| self.invalid_list())?);
        }
        Ok(files)
    }
}

pub fn file_of(entry: &Value, path: &Value, oid: &Value, sha256: &Value) -> Option<RepoFile> {
    let path = path.as_str().filter(|path| split_path(path).is_some())?.to_owned();
    let oid = oid.as_str().filter(|oid| is_git_id(oid))?.to_owned();
    let sha256 = sha256.as_str().map(|sha256| sha256.trim_start_matches("sha256:"));
    let hash = Some(ContentHash::of_fields(&oid, sha256, entry["xetHash"].as_str()))
        .filter(ContentHash::is_valid)?;
    Some(RepoFile { path, size: entry["size"].as_u64()?, oid, hash })
}

/// The address of the next page. It stays on the same server, whatever the link says, because the token goes
/// there.
pub fn next_page(link: &str, current: &Url) -> Option<Url> {
    let link = link.split(',').find(|link| link.contains("rel=\"next\""))?;
    let target = current.join(link.split_once('<')?.1.split_once('>')?.0).ok()?;
    let mut next = current.clone();
    next.set_query(target.query());
    (next != *current).then_some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_page_is_on_the_same_server() {
        let url = Url::parse("https://hub.example/api/models/a/b/tree/c0?recursive=true").unwrap();
        let next = |link: &str| next_page(link, &url).map(|url| url.to_string());
        let wanted = Some("https://hub.example/api/models/a/b/tree/c0?recursive=true&cursor=x".to_owned());
        assert_eq!(next("<https://evil.example/y?recursive=true&cursor=x>; rel=\"next\""), wanted);
        assert_eq!(next("</z?a>; rel=\"prev\", <?recursive=true&cursor=x>; rel=\"next\""), wanted);
        assert_eq!(next("<?recursive=true>; rel=\"next\""), None, "an endless loop");
        assert_eq!(next("nonsense"), None);
    }

    #[test]
    fn only_valid_names_and_hashes_are_accepted() {
        let entry =
            |path: &str, oid: &str, lfs: Value| json!({ "path": path, "size": 5, "oid": oid, "lfs": lfs });
        let parse = |entry: Value| file_of(&entry, &entry["path"], &entry["oid"], &entry["lfs"]["oid"]);
        let git = "a".repeat(40);
        let sha256 = "b".repeat(64);
        assert_eq!(parse(entry("x/y", &git, Value::Null)).unwrap().sha256(), None);
        assert_eq!(parse(entry("x", &git, json!({ "oid": sha256 }))).unwrap().sha256(), Some(&*sha256));
        assert_eq!(parse(entry("../x", &git, Value::Null)), None);
        assert_eq!(parse(entry("x", "../x", Value::Null)), None);
        assert_eq!(parse(entry("x", &git, json!({ "oid": "../x" }))), None);
    }
}
