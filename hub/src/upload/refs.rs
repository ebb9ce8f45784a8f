//! Creates and deletes branches and tags. Both are files below `refs`, where clients look for them; a tag is also in
//! `refs/refs/tags`, which tells it from a branch.

use super::Push;
use super::body::invalid;
use crate::http::describe::TAGS;
use crate::http::refusal::Refusal;
use crate::layout::repo_id::{RepoId, is_commit, split_path};
use crate::threads::task_failed;
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NewBranch {
    starting_point: Option<String>,
}

#[derive(Deserialize)]
pub(crate) struct NewTag {
    tag: String,
}

/// Refuses names that no branch can have next to these.
fn check_new(name: &str, refs: &[(String, String)]) -> Result<(), Refusal> {
    // Git has no such names.
    let is_odd = name.contains(|c: char| c.is_control() || " ~^:?*[\\".contains(c)) || name.contains("..");
    if is_odd || split_path(name).is_none() || is_commit(name) || name.starts_with("refs/") {
        return Err(invalid(format!("Invalid reference for a branch or tag: {name:?}")));
    }
    let is_below = |a: &str, b: &str| a.strip_prefix(b).is_some_and(|rest| rest.starts_with('/'));
    let conflict = refs.iter().find(|(old, _)| old == name || is_below(old, name) || is_below(name, old));
    match conflict {
        Some((old, _)) => Err(Refusal::new(StatusCode::CONFLICT, format!("Reference {old} already exists"))),
        None => Ok(()),
    }
}

impl Push<'_> {
    pub(super) async fn create_branch(
        &self,
        id: &RepoId,
        name: &str,
        wanted: &NewBranch,
    ) -> Result<Value, Refusal> {
        let start = wanted.starting_point.as_deref().unwrap_or("main");
        self.create_ref(id, name, start, false).await
    }

    pub(super) async fn create_tag(
        &self,
        id: &RepoId,
        revision: &str,
        wanted: &NewTag,
    ) -> Result<Value, Refusal> {
        self.create_ref(id, &wanted.tag, revision, true).await
    }

    async fn create_ref(&self, id: &RepoId, name: &str, start: &str, is_tag: bool) -> Result<Value, Refusal> {
        let repo = self.writable(id).await?;
        let lock = self.lock(&repo).await?;
        check_new(name, &repo.refs().await?)?;
        let commit = repo.commit(start).await?.ok_or_else(|| Refusal::no_revision(&repo.id, start))?;
        let names: Vec<String> =
            is_tag.then(|| format!("{TAGS}{name}")).into_iter().chain([name.to_owned()]).collect();
        let changed = self.store.repo(&repo.id);
        // Also if the client goes away, so that whoever gets the lock next finds the result.
        let created = tokio::spawn(async move {
            for name in &names {
                changed.move_ref(&lock, name, &commit).await?;
            }
            changed.sync(names.iter().map(|name| changed.id.ref_path(name))).await
        });
        created.await.map_err(task_failed)??;
        self.note(&repo.id, "created branch or tag", Some(name));
        Ok(json!({}))
    }

    pub(super) async fn delete_branch(&self, id: &RepoId, name: &str) -> Result<Value, Refusal> {
        if name == "main" {
            return Err(Refusal::new(StatusCode::FORBIDDEN, "Cannot delete refs/heads/main"));
        }
        self.delete_ref(id, name, false).await
    }

    pub(super) async fn delete_tag(&self, id: &RepoId, name: &str) -> Result<Value, Refusal> {
        self.delete_ref(id, name, true).await
    }

    async fn delete_ref(&self, id: &RepoId, name: &str, is_tag: bool) -> Result<Value, Refusal> {
        let repo = self.writable(id).await?;
        let _lock = self.lock(&repo).await?;
        self.require_free(&repo, name).await?;
        let refs = repo.refs().await?;
        let tag = format!("{TAGS}{name}");
        let exists = |name: &str| refs.iter().any(|(old, _)| old == name);
        if !exists(name) || exists(&tag) != is_tag {
            return Err(Refusal::no_revision(&repo.id, name));
        }
        self.store.repo(&repo.id).remove_ref(name).await?;
        if is_tag {
            self.store.repo(&repo.id).remove_ref(&tag).await?;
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
        let status = |name: &str| check_new(name, &refs).err().map(|refusal| refusal.status.as_u16());
        assert_eq!((status("v1"), status("release/v2"), status("mainly")), (None, None, None));
        assert_eq!((status("main"), status("main/x"), status("release")), (Some(409), Some(409), Some(409)));
        for invalid in ["", "../x", "a//b", "refs/pr/1", &"a".repeat(40)] {
            assert_eq!(status(invalid), Some(400), "{invalid}");
        }
    }
}
