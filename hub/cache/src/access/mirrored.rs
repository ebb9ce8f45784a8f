//! Decides about the files of the mirror. They are ordinary files, unless they have withdrawn weights or count as
//! content of a repository.

use super::places::MirroredFile;
use super::programs::{AccessControl, NOT_LOCKED, WITHDRAWN, refuse};
use crate::cache::cluster::mirror::named::{NamedFile, NamedPart, note_of_file};
use crate::usage::record::Use;
use hfcache_base::Result;
use hfcache_base::meta::Attr;
use hfcache_base::seam::views::Opener;
use hfcache_layout::mirror::split;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::withdrawal::Withdrawn;

impl AccessControl {
    /// Whether a file has withdrawn weights. An absent one is only brought for this if its note does not tell.
    async fn mirrors_withdrawn_weights(&self, withdrawn: &Withdrawn, file: &Attr) -> Result<bool> {
        if withdrawn.blobs_of_size(file.size).next().is_none() {
            return Ok(false);
        }
        let attr = file.clone();
        if let Some(note) = self.store.files.view(move |view| note_of_file(view, &attr)).await? {
            // A cache names its blobs by their hashes.
            let hashes = [note.hash.as_deref(), split(&note.source).map(|(_, name)| name)];
            if withdrawn.blobs_of_size(file.size).any(|(etag, _)| hashes.contains(&Some(etag))) {
                return Ok(true);
            }
        }
        self.store.has_withdrawn_hash(withdrawn, file).await
    }

    /// Whether a name is withdrawn, or the one that its repository has got since the import.
    async fn is_name_withdrawn(&self, withdrawn: &Withdrawn, name: &RepoId) -> Result<bool> {
        Ok(withdrawn.of_repo(name).is_some()
            || !withdrawn.is_empty() && withdrawn.of_repo(&self.store.stored_name(name).await?).is_some())
    }

    pub(super) async fn admit_mirrored(
        &self,
        opener: Opener,
        MirroredFile { attr, named }: &MirroredFile,
        withdrawn: &Withdrawn,
    ) -> Result<()> {
        let mut loader = None;
        // The weights come last, because they may have to be brought.
        if let Some(file @ NamedFile { repo, .. }) = named {
            if self.is_name_withdrawn(withdrawn, repo).await? {
                return Err(refuse(opener, Some(repo), WITHDRAWN));
            }
            // A shell may have taken another lock file a moment ago.
            for fresh in [false, true] {
                let found = self.loader(opener, fresh).await?;
                let is_allowed = match self.lines_for(opener, &found, repo).await? {
                    Some(lines) => {
                        let commits: Vec<&str> = lines.commits().collect();
                        self.store.mirror().is_in_any(file, &commits).await?
                    }
                    None => true,
                };
                if is_allowed {
                    loader = Some(found);
                    break;
                }
            }
            if loader.is_none() {
                return Err(refuse(opener, Some(repo), NOT_LOCKED));
            }
        }
        if self.mirrors_withdrawn_weights(withdrawn, attr).await? {
            return Err(refuse(opener, named.as_ref().map(|file| &file.repo), WITHDRAWN));
        }
        if let (Some(NamedFile { repo, commit, part }), Some(loader)) = (named, loader) {
            let (commit, size) = (commit.clone().unwrap_or_default(), attr.size);
            let what = match part {
                NamedPart::Path(path) => Use::Sent { commit, path: path.clone(), size },
                NamedPart::Blob { .. } => Use::Opened { file: attr.ino, size },
            };
            self.count(opener, &loader, repo, what);
        }
        Ok(())
    }
}
