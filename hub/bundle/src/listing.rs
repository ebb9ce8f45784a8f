//! What the manifest of a backup lists: all commits, what the cache has lost of them since the last run, and no
//! more than a restore can read.

use super::manifest::{BundledRecords, BundledRepo, Manifest};
use super::scan::Scan;
use hfcache_cache::cache::directory::found::FoundRepo;
use hfcache_cache::cache::records::RepoRecords;
use hfcache_layout::repo_id::RepoId;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// About what the manifest needs for a file besides its path, for a name that is left out, for a blob, and for a commit with its records.
const FILE_SIZE: u64 = 190;
const NAME_SIZE: u64 = 20;
const BLOB_SIZE: u64 = 200;
const COMMIT_SIZE: u64 = 1_000;

fn listed_size(commit: &BundledRepo) -> u64 {
    let paths = commit.files.iter().map(|file| &file.path).chain(&commit.absent).chain(&commit.refs);
    COMMIT_SIZE
        + commit.about.to_string().len() as u64
        + paths.map(|path| FILE_SIZE + path.len() as u64).sum::<u64>()
        + commit.left_out.keys().map(|path| NAME_SIZE + path.len() as u64).sum::<u64>()
}

impl Scan {
    /// Adds all commits of a repository. Those that are `left_out` may have no content.
    pub(crate) fn add_all(&mut self, repo: &FoundRepo, left_out: &BTreeSet<String>, records: RepoRecords) {
        self.left_out.extend(left_out.iter().map(|commit| (repo.id.clone(), commit.clone())));
        for commit in &repo.commits {
            if commit.tree.is_none() && commit.files.is_empty() && commit.left_out.is_empty() {
                continue;
            }
            if let Err(error) = self.add(repo, commit, true) {
                self.failed.push(format!("{}@{}: {error}", repo.id, commit.commit));
            } else if let Some(added) = self.repositories.last()
                && (commit.tree.is_none() || !commit.is_download())
            {
                self.indispensable.extend(added.present().map(|file| file.etag().to_owned()));
            }
        }
        self.records.push(BundledRecords::new(&repo.id, records));
    }

    /// A file or a list of files that the cache has evicted, lost or damaged since the last run stays in the backup,
    /// unless the Hub has it.
    pub(crate) fn keep_lost_files(&mut self, last: &Manifest) {
        let old: HashMap<_, _> =
            last.repositories.iter().map(|old| ((old.id().ok(), &old.commit), old)).collect();
        for new in &mut self.repositories {
            let Ok(id) = new.id() else { continue };
            let is_left_out = self.left_out.contains(&(id.clone(), new.commit.clone()));
            if is_left_out {
                continue;
            }
            let Some(old) = old.get(&(Some(id), &new.commit)) else { continue };
            if old.complete_list && !new.complete_list {
                (new.files, new.about, new.complete_list) = (old.files.clone(), old.about.clone(), true);
            }
            let saved: HashSet<(&str, u64)> = old.present().map(|file| (file.etag(), file.size)).collect();
            for file in new.files.iter_mut().filter(|file| saved.contains(&(file.etag(), file.size))) {
                file.missing = false;
                new.left_out.remove(&file.path);
            }
        }
    }

    /// An estimate of the size of the manifest.
    pub(crate) fn listed_size(&self) -> u64 {
        self.repositories.iter().map(listed_size).sum::<u64>() + BLOB_SIZE * self.sources.len() as u64
    }

    /// Names must not take the place of content. Until the manifest fits, this drops the commits that have only names,
    /// first the largest without a branch or tag. Returns how many.
    pub(crate) fn drop_names(&mut self, max: u64) -> usize {
        let mut excess = self.listed_size().saturating_sub(max);
        if excess == 0 {
            return 0;
        }
        let is_only_named = |commit: &BundledRepo| {
            commit.has_only_names()
                && commit.id().is_ok_and(|id| self.left_out.contains(&(id, commit.commit.clone())))
        };
        let named = self.repositories.iter().enumerate().filter(|(_, commit)| is_only_named(commit));
        let mut named: Vec<_> =
            named.map(|(at, commit)| (commit.refs.is_empty(), listed_size(commit), at)).collect();
        named.sort_unstable();
        let mut dropped = HashSet::new();
        while excess > 0
            && let Some((_, size, at)) = named.pop()
        {
            excess = excess.saturating_sub(size);
            dropped.insert(at);
        }
        self.drop_commits(&dropped);
        dropped.len()
    }

    fn drop_commits(&mut self, dropped: &HashSet<usize>) {
        let all = std::mem::take(&mut self.repositories).into_iter().enumerate();
        self.repositories = all.filter(|(at, _)| !dropped.contains(at)).map(|(_, commit)| commit).collect();
    }

    /// Leaves out commits of the largest repositories until the manifest fits, first the oldest without a branch
    /// or tag. Returns what the user has to know about that.
    pub(crate) fn fit_manifest(&mut self, max: u64) -> Vec<String> {
        let mut excess = self.listed_size().saturating_sub(max);
        if excess == 0 {
            return Vec::new();
        }
        let mut by_repo: BTreeMap<RepoId, (u64, Vec<(usize, u64)>)> = BTreeMap::new();
        for (at, commit) in self.repositories.iter().enumerate() {
            let Ok(id) = commit.id() else { continue };
            let (size, commits) = by_repo.entry(id).or_default();
            *size += listed_size(commit);
            commits.push((at, listed_size(commit)));
        }
        for (id, (_, commits)) in &mut by_repo {
            let origins = self.records.iter().find(|repo| repo.is_of(id)).map(|repo| &repo.records.origins);
            commits.sort_by_key(|(at, _)| {
                let commit = &self.repositories[*at];
                let time = origins.and_then(|origins| origins.get(&commit.commit)).map(|origin| origin.time);
                std::cmp::Reverse((!commit.refs.is_empty(), time))
            });
        }
        let mut dropped = HashSet::new();
        let mut counts: BTreeMap<RepoId, u64> = BTreeMap::new();
        while excess > 0
            && let Some((id, (size, commits))) = by_repo.iter_mut().max_by_key(|(_, (size, _))| *size)
            && let Some((at, freed)) = commits.pop()
        {
            *size -= freed;
            excess = excess.saturating_sub(freed);
            dropped.insert(at);
            *counts.entry(id.clone()).or_default() += 1;
        }
        self.drop_commits(&dropped);
        let explain = |(id, count)| {
            format!(
                "{count} of the commits of {id}: a backup cannot list so many files; `hfcache prune {id}` removes old ones"
            )
        };
        counts.into_iter().map(explain).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_long_history_only_costs_its_own_old_commits() {
        let commit = |name: &str, number: u32, refs: &[&str]| -> BundledRepo {
            let file = json!({ "path": "a", "size": 1, "oid": "0".repeat(40) });
            let commit = json!({
                "kind": "model", "name": name, "commit": format!("{number:040}"), "refs": refs, "complete_list": true, "files": [file]
            });
            serde_json::from_value(commit).unwrap()
        };
        let mut scan = Scan::default();
        scan.repositories = vec![commit("lab/long", 0, &["main"]), commit("zoe/thesis", 0, &[])];
        let max = scan.listed_size();
        assert_eq!(scan.fit_manifest(max), [""; 0]);
        let wanted = scan.repositories.clone();
        scan.repositories.extend((1..50).map(|number| commit("lab/long", number, &[])));
        let failed = scan.fit_manifest(max);
        assert!(
            matches!(&failed[..], [only] if only.starts_with("49 of the commits of lab/long")),
            "{failed:?}"
        );
        assert_eq!(scan.repositories, wanted);

        let mut evicted = commit("org/evicted", 0, &["main"]);
        evicted.files[0].missing = true;
        scan.left_out.insert((evicted.id().unwrap(), evicted.commit.clone()));
        scan.repositories.insert(0, evicted);
        assert_eq!((scan.drop_names(max), scan.repositories), (1, wanted));
    }
}
