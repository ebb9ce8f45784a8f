//! Gives many small files of the mirror their bytes, with one chunk and one command.

use super::{MirrorStore, mirror_entry};
use crate::cache::cluster::blobs::SHARED_MIN;
use crate::cache::cluster::entries::if_found;
use bytes::Bytes;
use futures::future::try_join_all;
use hfcache_base::meta::{Attr, FillTarget, Presence};
use hfcache_base::seam::MetaView;
use hfcache_base::{Error, InodeId, Result};
use hfcache_layout::mirror::MirrorNote;

/// The content of an absent file, as its source has it.
pub struct BroughtFile {
    pub ino: InodeId,
    /// The note that it was checked against.
    pub note: MirrorNote,
    pub hash: String,
    pub bytes: Bytes,
}

impl MirrorStore {
    /// Those of these files in a directory that wait for the bytes of their sources, with their notes.
    pub async fn dropped_among(
        &self,
        dir: InodeId,
        files: Vec<InodeId>,
    ) -> Result<Vec<(InodeId, MirrorNote)>> {
        let read = move |view: &dyn MetaView| {
            let dropped = |ino: InodeId| {
                let attr = view.attr(ino)?;
                let is_due = attr.presence() == Presence::Dropped && view.directory_of(ino)? == dir;
                let note = if is_due { mirror_entry(view, &attr)?.note } else { None };
                Ok(note.filter(|note| !note.is_unread).map(|note| (ino, note)))
            };
            files.iter().filter_map(|ino| if_found(dropped(*ino)).map(Option::flatten).transpose()).collect()
        };
        self.store.files.view(read).await
    }

    /// Like [`Self::fill`], for small files in one directory.
    pub async fn fill_batch(&self, brought: Vec<BroughtFile>) -> Result<()> {
        let large = brought.iter().filter(|file| file.bytes.len() as u64 >= SHARED_MIN);
        let duplicates =
            self.store.blobs().likely_duplicates(large.map(|file| file.hash.clone()).collect()).await?;
        let noted: Vec<_> =
            brought.iter().map(|file| self.note_hash(file, duplicates.contains(&file.hash))).collect();
        let noted = try_join_all(noted).await?;
        let due: Vec<_> =
            brought.iter().zip(noted).filter_map(|(file, before)| Some((file, before?))).collect();
        let contents = due.iter().map(|(file, _)| (FillTarget::Dropped(file.ino), file.bytes.clone()));
        self.store.files.fill_batch(contents.collect(), None).await?;
        if let Some((copy, _)) = due.iter().find(|(file, _)| file.note.is_in_place) {
            self.record_brought(copy.ino).await?;
        }
        let remembered: Vec<_> =
            due.iter().map(|(file, before)| self.remember_unless_written(before, &file.hash)).collect();
        try_join_all(remembered).await.map(drop)
    }

    /// Puts the hash of a file into its note. Returns its attributes if it still needs the bytes.
    async fn note_hash(&self, file: &BroughtFile, may_have_duplicate: bool) -> Result<Option<Attr>> {
        let note = MirrorNote { hash: Some(file.hash.clone()), ..file.note.clone() };
        let noted = async {
            let entry = self.entry(file.ino).await?;
            if !entry.is_absent
                || entry.note.as_ref() != Some(&file.note)
                || may_have_duplicate && self.fill_from_duplicate(file.ino, &note).await?
            {
                return Ok::<_, Error>(None);
            }
            if note != file.note {
                self.put_note(file.ino, &note).await?;
            }
            Ok(Some(self.store.files.attr(file.ino).await?.attr).filter(Attr::is_absent))
        };
        Ok(if_found(noted.await)?.flatten())
    }
}
