//! Who has received bytes of a file before its hash was checked. They may keep them long after their
//! connection has ended, and ask any node for the rest. So a gateway marks them before it sends the first
//! byte, and removes the mark when these very bytes have turned out to be right.

use super::entries::if_found;
use super::store::Store;
use crate::budget::slots::Uid;
use hfcache_base::access::NOBODY;
use hfcache_base::meta::Timestamp;
use hfcache_base::{InodeId, Result};
use hfcache_layout::paths::{BLOBS, RESUMABLE};
use hfcache_layout::repo_id::RepoId;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The prefix of attributes on the directory `blobs`, followed by `ETAG.UID.INODE`. The inode is that of the
/// download.
const MARK: &str = "trusted.hfcache.unchecked.";
/// What stands for the blob in a mark for all files of a repository that are passed on.
const PASSED: &str = "passed";
const AGE_MAX: Duration = Duration::from_secs(7 * 86_400);
/// How long a client that fetches a file in several ranges may ask for the last one again.
const RETRY_TIME: Duration = Duration::from_secs(600);

#[derive(Serialize, Deserialize)]
struct Mark {
    time: Timestamp,
    is_damaged: bool,
}

/// What is known about the part of a file that a user may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReceivedFrom {
    /// The part is right, or will be checked before the last byte is sent.
    Sound,
    /// The file's download was damaged or lost.
    Doubtful,
    /// The file was found to be damaged a moment ago.
    JustDamaged,
}

fn prefix(etag: &str, uid: Uid) -> String {
    format!("{MARK}{etag}.{}.", uid.unwrap_or(NOBODY))
}

/// The marks of those who have received unchecked bytes.
#[derive(Clone, Copy)]
pub struct UncheckedMarks<'a> {
    store: &'a Store,
}

impl Store {
    pub const fn unchecked(&self) -> UncheckedMarks<'_> {
        UncheckedMarks { store: self }
    }
}

impl UncheckedMarks<'_> {
    /// The directory with the marks, and those whose names begin like this.
    async fn unchecked_marks(
        self,
        id: &RepoId,
        prefix: &str,
    ) -> Result<Option<(InodeId, Vec<(String, Mark)>)>> {
        let Some(dir) = self.store.find(&id.path(BLOBS)).await? else { return Ok(None) };
        let mut marks = Vec::new();
        for name in if_found(self.store.files.xattrs(dir.ino).await)?.unwrap_or_default() {
            if name.starts_with(prefix.as_bytes())
                && let Some(mark) = self.store.attribute(dir.ino, &name).await?
            {
                marks.push((String::from_utf8_lossy(&name).into_owned(), mark));
            }
        }
        Ok(Some((dir.ino, marks)))
    }

    pub async fn mark_unchecked(self, id: &RepoId, etag: &str, uid: Uid, download: InodeId) -> Result<()> {
        let Some((dir, marks)) = self.unchecked_marks(id, MARK).await? else { return Ok(()) };
        for (name, _) in marks.iter().filter(|(_, mark)| self.store.age(mark.time) > AGE_MAX) {
            self.store.files.remove_xattr(dir, name.as_bytes()).await?;
        }
        let name = format!("{}{}", prefix(etag, uid), download.0);
        self.store
            .put_attribute(dir, name.as_bytes(), &Mark { time: self.store.now(), is_damaged: false })
            .await?;
        // A node that decides alone in this directory could lose the mark.
        self.store.files.fsync_names(dir).await
    }

    /// Records that a user receives files which are not stored. Nobody can check later what they have of these.
    pub async fn mark_passed(self, id: &RepoId, uid: Uid) -> Result<()> {
        if !self.has_passed(id, uid, AGE_MAX / 2).await? {
            self.store.dir(&id.path(BLOBS)).await?;
            self.mark_unchecked(id, PASSED, uid, InodeId::ROOT).await?;
        }
        Ok(())
    }

    async fn has_passed(self, id: &RepoId, uid: Uid, age_max: Duration) -> Result<bool> {
        let marks = self.unchecked_marks(id, &prefix(PASSED, uid)).await?.map(|(_, marks)| marks);
        Ok(marks.unwrap_or_default().iter().any(|(_, mark)| self.store.age(mark.time) < age_max))
    }

    /// Records the verdict about a download for all who have received a part of it.
    pub async fn settle_unchecked(
        self,
        id: &RepoId,
        etag: &str,
        download: InodeId,
        is_right: bool,
    ) -> Result<()> {
        let Some((dir, marks)) = self.unchecked_marks(id, &format!("{MARK}{etag}.")).await? else {
            return Ok(());
        };
        for (name, _) in marks.iter().filter(|(name, _)| name.ends_with(&format!(".{}", download.0))) {
            if is_right {
                self.store.files.remove_xattr(dir, name.as_bytes()).await?;
            } else {
                self.store
                    .put_attribute(dir, name.as_bytes(), &Mark { time: self.store.now(), is_damaged: true })
                    .await?;
            }
        }
        Ok(())
    }

    pub async fn received(self, id: &RepoId, etag: &str, uid: Uid) -> Result<ReceivedFrom> {
        let prefix = prefix(etag, uid);
        let marks = self.unchecked_marks(id, &prefix).await?.map(|(_, marks)| marks).unwrap_or_default();
        let least = if self.has_passed(id, uid, AGE_MAX).await? {
            ReceivedFrom::Doubtful
        } else {
            ReceivedFrom::Sound
        };
        if marks.is_empty() {
            return Ok(least);
        }
        let mut alive = Vec::new();
        // In this order, because the download becomes the blob.
        for name in [format!("{etag}{RESUMABLE}"), etag.to_owned()] {
            alive.extend(
                self.store.find(&id.blob_path(&name)).await?.map(|file| format!("{prefix}{}", file.ino.0)),
            );
        }
        let judge = |(name, mark): &(String, Mark)| match self.store.age(mark.time) {
            age if mark.is_damaged && age < RETRY_TIME => ReceivedFrom::JustDamaged,
            age if age < AGE_MAX && (mark.is_damaged || !alive.contains(name)) => ReceivedFrom::Doubtful,
            _ => ReceivedFrom::Sound,
        };
        Ok(marks.iter().map(judge).fold(least, ReceivedFrom::max))
    }
}
