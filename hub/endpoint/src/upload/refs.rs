//! Creates and deletes branches, tags and pull requests. All are files below `refs`, where clients look for
//! them; a tag is also in `refs/refs/tags`, which tells it from a branch. As in git, a name that both have
//! means the tag; the branch is then in `refs/refs/heads`.

use super::Push;
use super::body::invalid;
use super::operations::commit_id;
use hfcache_cache::cache::io::Locked;
use hfcache_cache::cache::pulls::{PullRequest, TITLE_MAX, pull_ref};
use hfcache_cache::threads::task_failed;
use hfcache_gateway::http::error::ApiError;
use hfcache_layout::branch::{HEADS, MAIN, TAGS};
use hfcache_layout::repo_id::{RepoId, split_path};
use hfcache_layout::rules::names::{Meaning, are_nested};
use hfcache_layout::rules::planted::RepoBug;
use hfcache_layout::tree::Tree;
use hfcache_layout::units::date;
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

/// The title of the commit of an empty branch.
const EMPTY_TITLE: &str = "empty branch";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NewBranch {
    starting_point: Option<String>,
    /// The Hub would then move a branch of that name.
    overwrite: Option<bool>,
    empty_branch: Option<bool>,
}

#[derive(Deserialize)]
pub(crate) struct NewTag {
    tag: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NewDiscussion {
    title: String,
    #[serde(default)]
    pull_request: bool,
}

pub(super) fn no_discussions() -> ApiError {
    invalid(
        "hfcache has no discussions and does not merge. To accept a pull request, upload its files to the \
         branch; to close it, delete the branch refs/pr/NUMBER",
    )
}

fn has_tag(name: &str, refs: &[(String, String)]) -> bool {
    refs.iter().any(|(old, _)| old.strip_prefix(TAGS) == Some(name))
}

/// Where the branch with this short name is or would be stored.
pub(super) fn branch_ref(name: &str, refs: &[(String, String)]) -> String {
    if has_tag(name, refs) { format!("{HEADS}{name}") } else { name.to_owned() }
}

/// The error for a name that exists, in the Hub's words, which programs look for.
fn taken(name: &str, is_tag: bool) -> ApiError {
    let prefix = if is_tag { TAGS } else { HEADS };
    ApiError::new(StatusCode::CONFLICT, format!("Reference {prefix}{name} already exists"))
}

/// Refuses names that no branch can have next to these.
fn check_new(name: &str, refs: &[(String, String)]) -> Result<(), ApiError> {
    // Git has no such names.
    let is_odd = name.contains(|c: char| c.is_control() || " ~^:?*[\\".contains(c)) || name.contains("..");
    if is_odd || split_path(name).is_none() || name.starts_with("refs/") {
        return Err(invalid(format!("Invalid reference for a branch or tag: {name:?}")));
    }
    if Meaning::of(name).may_be_commit {
        let advice = "it looks like a commit; add another character, as in v-";
        return Err(invalid(format!("Invalid reference for a branch or tag: {name:?}: {advice}{name}")));
    }
    let conflict = refs.iter().find(|(old, _)| old == name || are_nested(old, name));
    match conflict {
        Some((old, _)) => Err(taken(old, has_tag(old, refs))),
        None => Ok(()),
    }
}

/// The name under which a new branch or tag is stored.
fn new_ref(name: &str, refs: &[(String, String)], is_tag: bool) -> Result<String, ApiError> {
    // A tag always gets the short name, also if an interrupted call has stored its long one.
    let stored = if is_tag { name.to_owned() } else { branch_ref(name, refs) };
    if stored == name {
        check_new(name, refs)?;
    } else if refs.iter().any(|(old, _)| *old == stored) {
        return Err(taken(name, false));
    }
    Ok(stored)
}

impl Push<'_> {
    pub(super) async fn create_branch(
        &self,
        id: &RepoId,
        name: &str,
        wanted: &NewBranch,
    ) -> Result<Value, ApiError> {
        let start = wanted.starting_point.as_deref().unwrap_or(MAIN);
        let created = if wanted.empty_branch == Some(true) {
            self.create_empty_branch(id, name).await
        } else {
            self.create_ref(id, name, start, false).await
        };
        match created {
            Err(taken) if taken.status == StatusCode::CONFLICT && wanted.overwrite == Some(true) => {
                Err(invalid(format!(
                    "{}, and hfcache does not support `overwrite`; delete it first",
                    taken.message
                )))
            }
            created => created,
        }
    }

    /// Clients need a commit for each branch, so it gets one without files or a parent.
    async fn create_empty_branch(&self, id: &RepoId, name: &str) -> Result<Value, ApiError> {
        let repo = self.writable(id).await?;
        let lock = self.lock(&repo).await?;
        let stored = new_ref(name, &repo.refs().await?, false)?;
        let commit = commit_id(None, &[], &format!("{EMPTY_TITLE} {name}"));
        let about = json!({ "commit": self.about_commit(EMPTY_TITLE, "", None).await });
        self.add(lock, &repo.id, &stored, &commit, Tree::new(Vec::new(), about)).await?;
        self.note(&repo.id, "created branch or tag", Some(name));
        Ok(json!({}))
    }

    pub(super) async fn create_tag(
        &self,
        id: &RepoId,
        revision: &str,
        wanted: &NewTag,
    ) -> Result<Value, ApiError> {
        // On the Hub, every repository has this branch. Here a gateway may bring it later.
        if wanted.tag == MAIN {
            self.writable(id).await?;
            return Err(taken(MAIN, false));
        }
        self.create_ref(id, &wanted.tag, revision, true).await
    }

    async fn create_ref(
        &self,
        id: &RepoId,
        name: &str,
        start: &str,
        is_tag: bool,
    ) -> Result<Value, ApiError> {
        let repo = self.writable(id).await?;
        let lock = self.lock(&repo).await?;
        let start = if RepoBug::WrongStart.is_planted() { MAIN } else { start };
        let commit = repo.commit(start).await?.ok_or_else(|| ApiError::no_revision(&repo.id, start))?;
        let stored = new_ref(name, &repo.refs().await?, is_tag)?;
        let names = if is_tag { vec![format!("{TAGS}{name}"), stored] } else { vec![stored] };
        self.store_refs(lock, &repo.id, names, commit).await?;
        self.note(&repo.id, "created branch or tag", Some(name));
        Ok(json!({}))
    }

    async fn store_refs(
        &self,
        lock: Locked,
        id: &RepoId,
        names: Vec<String>,
        commit: String,
    ) -> Result<(), ApiError> {
        let changed = self.store.repo(id);
        // Also if the client goes away, so that whoever gets the lock next finds the result.
        let created = tokio::spawn(async move {
            for name in &names {
                changed.branches().move_ref(&lock, name, &commit).await?;
            }
            changed.writer().sync(names.iter().map(|name| changed.id.ref_path(name))).await
        });
        Ok(created.await.map_err(task_failed)??)
    }

    /// Clients that upload a folder in several commits begin with this.
    pub(super) async fn open_pull_request(
        &self,
        id: &RepoId,
        wanted: &NewDiscussion,
    ) -> Result<Value, ApiError> {
        if !wanted.pull_request {
            return Err(no_discussions());
        }
        let repo = self.writable(id).await?;
        let lock = self.lock(&repo).await?;
        let commit = repo.commit(MAIN).await?.ok_or_else(|| ApiError::no_revision(&repo.id, MAIN))?;
        let number = self.record_pull(&lock, &repo.id, &wanted.title, MAIN).await?;
        self.store_refs(lock, &repo.id, vec![pull_ref(number)], commit).await?;
        self.note(&repo.id, "created branch or tag", Some(&pull_ref(number)));
        Ok(json!({ "num": number }))
    }

    pub(super) async fn record_pull(
        &self,
        lock: &Locked,
        id: &RepoId,
        title: &str,
        base: &str,
    ) -> Result<u64, ApiError> {
        let pull = PullRequest {
            title: title.chars().take(TITLE_MAX).collect(),
            author: self.user_name().await,
            date: date(self.now()),
            base: Some(base.trim_start_matches(HEADS).to_owned()),
        };
        Ok(self.store.repo(id).pulls().record_pull(lock, &pull).await?)
    }

    pub(super) async fn delete_branch(&self, id: &RepoId, name: &str) -> Result<Value, ApiError> {
        if name == MAIN {
            return Err(ApiError::new(StatusCode::FORBIDDEN, "Cannot delete refs/heads/main"));
        }
        self.delete_ref(id, name, false).await
    }

    pub(super) async fn delete_tag(&self, id: &RepoId, name: &str) -> Result<Value, ApiError> {
        self.delete_ref(id, name, true).await
    }

    async fn delete_ref(&self, id: &RepoId, name: &str, is_tag: bool) -> Result<Value, ApiError> {
        let repo = self.writable(id).await?;
        let _lock = self.lock(&repo).await?;
        self.require_free(&repo, name).await?;
        let refs = repo.refs().await?;
        let find = |name: &str| refs.iter().find(|(old, _)| old == name).map(|(_, commit)| commit);
        let branch = branch_ref(name, &refs);
        let stored = if is_tag { format!("{TAGS}{name}") } else { branch.clone() };
        let changed = self.store.repo(&repo.id);
        if find(&stored).is_none() {
            // The interrupted removal of a tag can leave the branch of that name under both of its names.
            let long = format!("{HEADS}{name}");
            if is_tag && find(&long).is_some() && find(&long) == find(name) {
                changed.branches().remove_ref(&long).await?;
            }
            let message = format!("Invalid rev id: {name}");
            return Err(ApiError { message, ..ApiError::no_revision(&repo.id, name) });
        }
        self.require_free(&repo, &branch).await?;
        match find(&branch) {
            _ if !is_tag => {}
            // The branch gets the short name.
            Some(commit) => changed.branches().set_ref(name, commit).await?,
            None => changed.branches().remove_ref(name).await?,
        }
        changed.branches().remove_ref(&stored).await?;
        if is_tag {
            changed.branches().remove_ref(&branch).await?;
        }
        self.note(&repo.id, "deleted branch or tag", Some(name));
        Ok(json!({}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_names_fit_the_others() {
        let refs: Vec<(String, String)> =
            ["main", "release/v1"].map(|name| (name.to_owned(), "c0".to_owned())).to_vec();
        let status = |name: &str| check_new(name, &refs).err().map(|error| error.status.as_u16());
        assert_eq!((status("v1"), status("release/v2"), status("mainly")), (None, None, None));
        assert_eq!((status("main"), status("main/x"), status("release")), (Some(409), Some(409), Some(409)));
        for invalid in ["", "../x", "a//b", "refs/pr/1", "abcdef0", &"a".repeat(40)] {
            assert_eq!(status(invalid), Some(400), "{invalid}");
        }
    }
}
