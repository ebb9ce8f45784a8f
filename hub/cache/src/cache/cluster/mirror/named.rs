//! The files of the mirror that count as content of a repository, because their directory has also become one.

use super::copies::describes;
use super::{MirrorStore, mirror_note};
use crate::cache::cluster::entries::{ancestors, if_found};
use crate::cache::cluster::index::repo_view::entries;
use crate::cache::cluster::index::{LINKS_MAX, commit_above};
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_layout::mirror::{IMPORTED, MirrorNote, decode, split};
use hfcache_layout::paths::{BLOBS, SNAPSHOTS};
use hfcache_layout::repo_id::{RepoId, is_commit};
use std::collections::BTreeSet;

/// A file that an import has made, and that nobody has written to since.
#[derive(Clone, Debug)]
pub struct NamedFile {
    pub repo: RepoId,
    /// `None` if it is unknown, or if only the links to a blob can tell.
    pub commit: Option<String>,
    pub(crate) part: NamedPart,
}

#[derive(Clone, Debug)]
pub(crate) enum NamedPart {
    /// The path of a file in its commit.
    Path(String),
    /// A blob of a cache, and the directory with the snapshots that link to it.
    Blob { etag: String, snapshots: InodeId },
}

/// The note of a file, unless its size or time shows that somebody has written to it.
pub(crate) fn note_of_file(view: &dyn MetaView, file: &Attr) -> Result<Option<MirrorNote>> {
    Ok(mirror_note(view, file.ino)?.filter(|note| describes(note, file)))
}

/// What a file in `dir` is to the innermost directory with a name.
pub(crate) fn named_in(view: &dyn MetaView, dir: InodeId, file: &Attr) -> Result<Option<NamedFile>> {
    // All at once, so that a light member needs one round trip for them.
    let notes: Vec<_> = ancestors(view, dir)?.into_iter().map(|dir| (dir, mirror_note(view, dir))).collect();
    for (dir, note) in notes {
        let Some(MirrorNote { source, name: Some(name), .. }) = note? else { continue };
        let Some(note) = note_of_file(view, file)? else { return Ok(None) };
        // Somebody may have moved it here.
        let Some(path) = note.source.strip_prefix(&source).and_then(|path| path.strip_prefix('/')) else {
            continue;
        };
        let path = decode(path).to_string_lossy().into_owned();
        let is_cache = split(&source).and_then(|(_, name)| RepoId::from_directory(name.as_bytes())).is_some();
        let snapshots = if is_cache { if_found(view.lookup(dir, SNAPSHOTS.as_bytes()))? } else { None };
        let (commit, part) = match (snapshots, &path.splitn(3, '/').collect::<Vec<_>>()[..]) {
            (None, _) => (name.commit, NamedPart::Path(path.clone())),
            (Some(snapshots), [BLOBS, etag]) => {
                (name.commit, NamedPart::Blob { etag: (*etag).to_owned(), snapshots: snapshots.ino })
            }
            (Some(_), [SNAPSHOTS, commit, path]) => {
                let own = is_commit(commit).then(|| (*commit).to_owned());
                (name.commit.or(own), NamedPart::Path((*path).to_owned()))
            }
            // As in `hub`, reading a branch or a list is no load.
            (Some(_), _) => return Ok(None),
        };
        return Ok(Some(NamedFile { repo: name.repo, commit, part }));
    }
    Ok(None)
}

/// Like [`named_in`], for any file of a mount that begins at `root`.
pub fn named_file(view: &dyn MetaView, root: InodeId, file: InodeId) -> Result<Option<NamedFile>> {
    let find = || {
        let (top, dir) = (view.lookup(root, IMPORTED.as_bytes())?.ino, view.directory_of(file)?);
        if ancestors(view, dir)?.contains(&top) { named_in(view, dir, &view.attr(file)?) } else { Ok(None) }
    };
    Ok(if_found(find())?.flatten())
}

impl NamedFile {
    /// The commits that have it; `None` if the index cannot name all of them.
    pub(crate) fn commits(&self, view: &dyn MetaView) -> Result<Option<BTreeSet<String>>> {
        match (&self.commit, &self.part) {
            (None, NamedPart::Blob { etag, snapshots }) => {
                let dirs = view.dirs_with_link(etag, LINKS_MAX)?.filter(|dirs| dirs.len() < LINKS_MAX);
                let Some(dirs) = dirs else { return Ok(None) };
                let above: Vec<_> = dirs.iter().map(|dir| commit_above(view, *snapshots, *dir)).collect();
                above.into_iter().filter_map(Result::transpose).collect::<Result<_>>().map(Some)
            }
            (commit, _) => Ok(Some(commit.iter().cloned().collect())),
        }
    }
}

impl MirrorStore {
    /// Whether one of these commits has a file.
    pub(crate) async fn is_in_any(&self, file: &NamedFile, commits: &[&str]) -> Result<bool> {
        let (None, NamedPart::Blob { etag, snapshots }) = (&file.commit, &file.part) else {
            return Ok(file.commit.as_deref().is_some_and(|commit| commits.contains(&commit)));
        };
        let (files, asked) = (&self.store.files, file.clone());
        let known = files.view(move |view| asked.commits(view)).await?;
        if known.is_some_and(|known| commits.iter().any(|commit| known.contains(*commit))) {
            return Ok(true);
        }
        // The index does not know all links, and none that were only just made.
        let mut dirs = Vec::new();
        for commit in commits {
            dirs.extend(if_found(files.lookup(*snapshots, commit.as_bytes()).await)?.map(|dir| dir.attr.ino));
        }
        while let Some(dir) = dirs.pop() {
            let end = format!("/{BLOBS}/{etag}");
            let read = move |view: &dyn MetaView| {
                let all = if_found(entries(view, dir, usize::MAX))?.unwrap_or_default();
                let of_kind = |kind| all.iter().filter(move |(_, it)| it.kind == kind).map(|(_, it)| it.ino);
                let targets: Vec<_> = of_kind(FileKind::Symlink).map(|link| view.readlink(link)).collect();
                let targets = targets.into_iter().collect::<Result<Vec<_>>>()?;
                let has_link = targets.iter().any(|target| target.ends_with(end.as_bytes()));
                Ok((has_link, of_kind(FileKind::Directory).collect::<Vec<_>>()))
            };
            let (has_link, below) = files.view(read).await?;
            if has_link {
                return Ok(true);
            }
            dirs.extend(below);
        }
        Ok(false)
    }
}
