//! Finds out which content of a repository has to be hashed, and what is wrong without that. Moves damaged
//! content away.

use super::io::{Stat, random_suffix};
use super::policy::CachePolicy;
use super::repo::{Repo, SnapshotEntry};
use hfcache_base::Result;
use hfcache_base::meta::Presence;
use hfcache_layout::etag::ContentHash;
use hfcache_layout::paths::{BLOBS, DAMAGED, split_last};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::tree::RepoFile;
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Defect {
    /// The content is not what its name says.
    Damaged,
    /// Reading fails, or it is not certain that what was read is what is stored.
    Unreadable(String),
    /// The link leads to the content of another file, according to the list of files of the commit.
    Mismatch,
    /// The link leads nowhere.
    Dangling,
    /// The file belongs to the commit, but is not in the cache.
    Missing,
    /// The file is in a snapshot, but does not belong to its commit.
    Extra,
}

impl Defect {
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Damaged => "damaged",
            Self::Unreadable(_) => "unreadable",
            Self::Mismatch => "mismatch",
            Self::Dangling => "dangling",
            Self::Missing => "missing",
            Self::Extra => "extra",
        }
    }
}

/// A file with a defect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DefectiveFile {
    pub repo: RepoId,
    /// `None` for content that no commit uses.
    pub commit: Option<String>,
    /// The path in the repository; for content that no commit uses, in the repository's directory.
    pub path: String,
    pub defect: Defect,
    /// The blob that was read, and its inode.
    blob: Option<(String, (u64, u64))>,
}

/// Content to hash.
pub struct ContentToHash {
    repo: RepoId,
    /// The path in the cache.
    pub place: String,
    pub stat: Stat,
    etag: String,
    /// What the content must have.
    pub hash: ContentHash,
    /// Whether other content is damaged. Otherwise, nobody knows its hash.
    pub is_binding: bool,
    /// The commit whose list of files has the hash, if that is not the name of the content.
    pub listed_in: Option<String>,
    /// The files with this content, by commit and path.
    names: Vec<(String, String)>,
}

#[derive(Default)]
pub struct Inspection {
    pub checks: Vec<ContentToHash>,
    pub defective: Vec<DefectiveFile>,
    /// Files that somebody has added to a snapshot. Users of a shared directory may.
    pub extra: Vec<DefectiveFile>,
    /// Files whose hash nobody knows.
    pub unknown: u64,
    /// Commits of a dataset that may lack files, because they have no list.
    pub unlisted: u64,
    /// Files that only the directory of an import in place has, until a program needs them.
    pub in_place: u64,
}

impl ContentToHash {
    /// All files with this content.
    pub fn files(self, defect: &Defect) -> Vec<DefectiveFile> {
        let Self { repo, place, stat, etag, names, .. } = self;
        // Other content goes with its name in the snapshot.
        let blob = (place == repo.blob_path(&etag)).then_some((place, stat.inode));
        let file = |commit, path| DefectiveFile {
            repo: repo.clone(),
            commit,
            path,
            defect: defect.clone(),
            blob: blob.clone(),
        };
        if names.is_empty() {
            vec![file(None, format!("{BLOBS}/{etag}"))]
        } else {
            names.into_iter().map(|(commit, path)| file(Some(commit), path)).collect()
        }
    }
}

/// Looks for defects in one repository.
#[derive(Clone, Copy)]
pub struct Inspector<'a> {
    repo: &'a Repo,
}

impl Repo {
    pub const fn inspector(&self) -> Inspector<'_> {
        Inspector { repo: self }
    }
}

impl Inspector<'_> {
    /// Looks at the whole repository, or only at one commit.
    pub async fn inspect(self, only: Option<&str>) -> Result<Inspection> {
        let check = |place, stat: Stat, etag: &str| ContentToHash {
            repo: self.repo.id.clone(),
            place,
            hash: ContentHash::of_name(etag),
            is_binding: !ContentHash::of_name(etag).may_be_of_pointer(stat.size),
            stat,
            etag: etag.to_owned(),
            listed_in: None,
            names: Vec::new(),
        };
        let mut found = Inspection::default();
        let mut blobs = BTreeMap::new();
        if only.is_none() {
            for etag in self.repo.blobs().await? {
                if let Some(stat) = self.repo.blob(&etag).await? {
                    blobs.insert(etag.clone(), check(self.repo.id.blob_path(&etag), stat, &etag));
                }
            }
        }
        for commit in self.repo.stored_commits().await? {
            if only.is_some_and(|only| only != commit) {
                continue;
            }
            let defective = |path: &str, defect| DefectiveFile {
                repo: self.repo.id.clone(),
                commit: Some(commit.clone()),
                path: path.to_owned(),
                defect,
                blob: None,
            };
            let origin = self.repo.origin(&commit).await?;
            found.unknown += origin.as_ref().map_or(0, |origin| origin.unchecked);
            let is_in_place = origin.is_some_and(|origin| origin.in_place.is_some());
            let tree = self.repo.tree(&commit).await?;
            found.unlisted += u64::from(tree.is_none() && self.repo.id.kind == RepoKind::Dataset);
            let mut expected: BTreeMap<&str, &RepoFile> =
                tree.iter().flat_map(|tree| &tree.files).map(|file| (file.path.as_str(), file)).collect();
            for SnapshotEntry { path, etag, content, presence } in self.repo.snapshot(&commit).await? {
                let wanted = expected.remove(path.as_str());
                let name = (commit.clone(), path.clone());
                if content.is_some() && wanted.is_none() && tree.is_some() {
                    found.extra.push(defective(&path, Defect::Extra));
                }
                match (content, etag, wanted) {
                    (None, ..) => {
                        let defect = match presence {
                            Presence::Present => Defect::Dangling,
                            Presence::Lost => {
                                Defect::Unreadable("its data is lost; see `hfcache why`".into())
                            }
                            Presence::Dropped if is_in_place => {
                                found.in_place += 1;
                                continue;
                            }
                            Presence::Dropped => Defect::Missing,
                        };
                        found.defective.push(defective(&path, defect));
                    }

                    (_, Some(etag), Some(wanted)) if !wanted.is_named(&etag) => {
                        found.defective.push(defective(&path, Defect::Mismatch));
                    }
                    (Some(content), Some(etag), _) => {
                        let new = || check(content.place, content.stat, &etag);
                        let check = blobs.entry(etag.clone()).or_insert_with(new);
                        check.names.push(name);
                        if let Some(wanted) = wanted {
                            (check.hash, check.is_binding) = (wanted.hash.clone(), true);
                        }
                    }
                    (Some(content), None, Some(wanted)) => found.checks.push(ContentToHash {
                        names: vec![name],
                        listed_in: Some(commit.clone()),
                        hash: wanted.hash.clone(),
                        is_binding: true,
                        ..check(content.place, content.stat, wanted.etag())
                    }),
                    (Some(_), None, None) => found.unknown += 1,
                }
            }
            found.defective.extend(expected.into_keys().map(|path| defective(path, Defect::Missing)));
        }
        found.checks.extend(blobs.into_values());
        Ok(found)
    }

    /// Moves damaged content to the directory `.damaged` and removes the links to it, so that the file is
    /// downloaded again. Returns whether it changed anything. Does nothing for files that are missing or
    /// cannot be read.
    pub async fn take_away(self, file: &DefectiveFile) -> Result<bool> {
        if matches!(file.defect, Defect::Missing | Defect::Unreadable(_)) {
            return Ok(false);
        }
        // First the content: a client that finds it without a link uses it again. If it is absent, it was
        // moved away with another file that has the same content.
        if let Some((blob, inode)) = &file.blob
            && let Some((_, now)) = self.repo.io.file_behind(blob).await?
        {
            if now.inode != *inode {
                // Somebody has stored it again since.
                return Ok(false);
            }
            self.move_away(blob).await?;
        }
        if let Some(commit) = &file.commit {
            self.repo.remover().remove_from_folders(commit, &file.path).await?;
            let name = self.repo.id.file_path(commit, &file.path);
            match self.repo.io.read_link(&name).await? {
                Some(_) => drop(self.repo.io.remove(&name).await?),
                // Without links, this is the content itself.
                None => self.move_away(&name).await?,
            }
        }
        Ok(true)
    }

    /// Takes the files out of a snapshot that its list does not name. Their links go to `.damaged`, where
    /// they still lead to their content.
    pub(crate) async fn take_away_unlisted(self, commit: &str) -> Result<()> {
        let Some(list) = self.repo.tree(commit).await? else { return Ok(()) };
        let policy = CachePolicy::read(self.repo.io.as_ref()).await?;
        for SnapshotEntry { path, etag, .. } in self.repo.snapshot(commit).await? {
            let listed = list.file(&path).map(|file| file.etag());
            let name = self.repo.id.file_path(commit, &path);
            match etag {
                Some(etag) if listed != Some(etag.as_str()) => {
                    self.repo.io.symlink(&self.damaged_path(&path)?, &format!("../{BLOBS}/{etag}")).await?;
                    self.repo.io.remove(&name).await?;
                }
                None if listed.is_none() && !policy.allows_unlisted_files() => self.move_away(&name).await?,
                _ => continue,
            }
            self.repo.remover().remove_from_folders(commit, &path).await?;
            tracing::warn!(repo = %self.repo.id, commit, path, "the Hub has not published this file; moved it to {DAMAGED}");
        }
        Ok(())
    }

    fn damaged_path(self, path: &str) -> Result<String> {
        // The suffix must fit into the longest name.
        let name = split_last(path).1.char_indices().take_while(|(at, _)| *at < 200);
        let name: String = name.map(|(_, letter)| letter).collect();
        Ok(self.repo.id.path(&format!("{DAMAGED}/{name}.{}", random_suffix()?)))
    }

    pub(crate) async fn move_away(self, path: &str) -> Result<()> {
        self.repo.io.rename(path, &self.damaged_path(path)?).await
    }
}
