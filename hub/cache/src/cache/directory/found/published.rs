//! Compares a folder with what the Hub has under its name, so that it neither hides nor moves any of that.

use super::FoundRepo;
use crate::cache::directory::hashing::hash;
use hfcache_layout::branch::{BY_NAME, MAIN};
use hfcache_layout::etag::ContentHash;
use hfcache_layout::tree::PublishedFiles;
use std::collections::HashMap;

impl FoundRepo {
    /// Whether the source was a folder or a clone, which scripts have loaded by its path.
    pub const fn is_folder(&self) -> bool {
        self.is_folder
    }

    /// Whether it is a folder of which nothing tells the commit.
    pub fn is_unknown(&self) -> bool {
        self.is_folder && self.commits.iter().any(|found| !found.is_download())
    }

    /// Makes such a folder the first of these commits that has all of its files.
    pub fn recognise(&mut self, commits: impl Iterator<Item = (String, PublishedFiles)>) {
        let [found] = self.commits.as_mut_slice() else { return };
        // The Hub may name a file by another kind of hash.
        let mut rehashed = HashMap::new();
        for (commit, published) in commits {
            let pairs = found.files.iter().map(|(path, content)| {
                let (content, (size, etag)) = content.as_ref().ok().zip(published.get(path))?;
                (content.size == *size).then_some((path, content, etag))
            });
            let Some(pairs) = pairs.collect::<Option<Vec<_>>>() else { continue };
            let are_equal = pairs.into_iter().all(|(path, content, etag)| {
                let own = content.etag.as_deref().map(|own| ContentHash::of_name(own).kind);
                let mut others = ContentHash::of_name(etag).kinds_to_try(content.size);
                others.retain(|kind| Some(*kind) != own);
                content.etag.as_ref() == Some(etag)
                    || others.into_iter().any(|kind| {
                        let rehash = || hash(&content.place.open().ok()?, kind, &|_| ()).ok();
                        rehashed
                            .entry((path.clone(), kind))
                            .or_insert_with(rehash)
                            .as_ref()
                            .is_some_and(|hash| hash.has(etag))
                    })
            });
            if !are_equal {
                continue;
            }
            for (path, content) in &mut found.files {
                content.iter_mut().for_each(|content| content.etag = Some(published[path].1.clone()));
            }
            self.refs.iter_mut().for_each(|(_, of)| of.clone_from(&commit));
            (found.commit, found.tree, found.unchecked) = (commit, None, 0);
            return;
        }
    }

    /// Gives a folder the branch that keeps its path on its content. Of its other branches, it keeps those
    /// that `may_create` allows, by name and commit. Returns whether `main` is among them.
    pub fn keep_path(&mut self, may_create: impl Fn(&str, &str) -> bool) -> bool {
        self.refs.retain(|(name, commit)| may_create(name, commit));
        let has_main = self.refs.iter().any(|(name, _)| name == MAIN);
        // No Hub moves a branch away from a commit of this cluster.
        if let Some(found) = self.commits.first().filter(|found| found.is_download() || !has_main) {
            self.refs.push((BY_NAME.into(), found.commit.clone()));
        }
        has_main
    }

    /// Lets a folder that has its own branch be `main`, too, until a gateway has asked the Hub.
    pub fn add_provisional_main(&mut self) {
        self.refs.extend(self.commits.first().map(|found| (MAIN.into(), found.commit.clone())));
    }
}
