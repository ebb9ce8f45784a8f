//! A repository in the layout of a cache. Copying may have replaced its links by their content or their text,
//! or left them out.

use super::{FolderReading, FoundCommit, FoundContent, FoundRepo, folder, is_stray};
use crate::cache::directory::hashing::hash;
use crate::cache::directory::place::DiskPlace;
use hfcache_base::meta::Presence;
use hfcache_layout::etag::{ContentHash, HashKind, is_etag};
use hfcache_layout::origin::Origin;
use hfcache_layout::paths::{BLOBS, NO_EXIST, ORIGINS, REFS, SNAPSHOTS, TREES};
use hfcache_layout::rules::names::{commit_of_entry, is_ref, parse_ref};
use hfcache_layout::tree::{RepoFile, Tree};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Error, ErrorKind, Result};

/// Longest target of a link, and longest branch.
const TEXT_MAX: u64 = 4_096;

struct Reader<'a> {
    dir: &'a DiskPlace,
    /// The names of the blobs, by size.
    blobs: BTreeMap<u64, Vec<String>>,
    /// See [`super::FoundCache::repo_with`].
    known: Option<&'a BTreeMap<String, bool>>,
    /// The mount does not list absent blobs.
    stored: BTreeSet<String>,
}

pub(super) fn read(repo: &mut FoundRepo, known: Option<&BTreeMap<String, bool>>) -> Result<()> {
    let dir = repo.place.clone();
    let mut reader = Reader { dir: &dir, blobs: BTreeMap::new(), known, stored: BTreeSet::new() };
    let snapshots = dir.join(SNAPSHOTS).names()?;
    let trees = dir.join(TREES).names()?;
    let names = snapshots.iter().chain(&trees).chain(known.into_iter().flat_map(BTreeMap::keys));
    let commits: BTreeSet<&str> = names.filter_map(|name| commit_of_entry(name)).collect();
    if known.is_none() || !commits.iter().all(|commit| reader.is_left_out(commit)) {
        for etag in dir.join(BLOBS).names()?.into_iter().filter(|name| is_etag(name)) {
            if let Ok(blob) = reader.blob(&etag) {
                reader.stored.insert(etag.clone());
                reader.blobs.entry(blob.size).or_default().push(etag);
            }
        }
    }
    for commit in commits {
        repo.commits.push(reader.commit(commit, &mut repo.skipped)?);
    }
    if repo.commits.iter().all(|commit| commit.files.is_empty() && commit.left_out.is_empty()) {
        repo.commits.iter_mut().for_each(|commit| reader.restore_links(commit));
    }
    // Clients load whatever snapshot a branch names.
    let mut renamed = BTreeMap::new();
    for name in snapshots.iter().filter(|name| commit_of_entry(name).is_none() && !is_stray(name)) {
        let snapshot = dir.join(SNAPSHOTS).join(name);
        if snapshot.is_dir() {
            let (_, commit) = folder::read(repo, &snapshot, &FolderReading::default())?;
            renamed.insert(name.as_bytes(), commit);
        } else {
            repo.skipped.push(format!("{SNAPSHOTS}/{name}"));
        }
    }
    for name in dir.join(REFS).names_below()?.into_iter().filter(|name| !is_stray(name)) {
        let path = dir.join(REFS).join(&name);
        // A link is another spelling of a branch.
        let text =
            if path.link_target().is_some() { Vec::new() } else { path.read(TEXT_MAX).unwrap_or_default() };
        let commit = parse_ref(&text).or_else(|| renamed.get(text.trim_ascii()).cloned());
        repo.refs.extend(commit.filter(|commit| is_ref(&name, commit)).map(|commit| (name, commit)));
    }
    Ok(())
}

/// The blob that the target of a link names.
fn blob_in(target: &str) -> Option<&str> {
    target.rsplit(['/', '\\']).next().filter(|etag| is_etag(etag))
}

impl Reader<'_> {
    fn blob(&self, etag: &str) -> Result<FoundContent> {
        FoundContent::at(&self.dir.join(BLOBS).join(etag), Some(etag.to_owned()))
    }

    fn is_left_out(&self, commit: &str) -> bool {
        self.known.is_some_and(|known| known.get(commit) == Some(&true))
    }

    /// Reading an absent file would download it. A backup also takes each link of a commit that it leaves out for an
    /// absent file.
    fn presence(&self, commit: &str, place: &DiskPlace, listed: Option<&RepoFile>) -> Presence {
        let Some(target) = place.link_target() else { return place.presence() };
        match target.to_str().and_then(blob_in).filter(|etag| listed.is_none_or(|file| file.is_named(etag))) {
            Some(_) if self.is_left_out(commit) => Presence::Dropped,
            Some(etag) if !self.stored.contains(etag) => self.dir.join(BLOBS).join(etag).presence(),
            _ => Presence::Present,
        }
    }

    fn commit(&self, commit: &str, skipped: &mut Vec<String>) -> Result<FoundCommit> {
        let tree = self.dir.join(format!("{TREES}/{commit}.json")).read_tree()?;
        let origin = self.dir.join(ORIGINS).join(format!("{commit}.json")).read(TEXT_MAX);
        let mut found = FoundCommit {
            commit: commit.to_owned(),
            absent: self.dir.join(NO_EXIST).join(commit).names_below()?,
            unchecked: origin.ok().and_then(|json| Origin::parse(&json)).map_or(0, |origin| origin.unchecked),
            ..FoundCommit::default()
        };
        found.absent.retain(|path| !is_stray(path));
        let snapshot = format!("{SNAPSHOTS}/{commit}");
        let paths = self.dir.join(&snapshot).names_below()?;
        // Clients that cannot make links keep no blobs.
        let has_copies = !self.blobs.is_empty()
            && !paths.iter().any(|path| self.dir.join(&snapshot).join(path).link_target().is_some());
        for path in paths {
            let listed = tree.as_ref().and_then(|tree| tree.file(&path));
            let place = self.dir.join(&snapshot).join(&path);
            if listed.is_none() && (tree.is_some() || is_stray(&path) && place.link_target().is_none()) {
                skipped.push(path);
                continue;
            }
            let content = match self.presence(commit, &place, listed) {
                Presence::Present => self.content(&place, listed.map(RepoFile::etag), has_copies),
                Presence::Lost => Err("it has lost its data".to_owned()),
                Presence::Dropped if self.known.is_none() => {
                    found.dropped.push(path);
                    continue;
                }
                Presence::Dropped => {
                    let size = listed.map(|file| file.size).or_else(|| Some(place.metadata().ok()?.len()));
                    found.left_out.extend(size.map(|size| (path, size)));
                    continue;
                }
            };
            let content = content.and_then(|content| match listed {
                Some(listed) if !content.etag.as_ref().is_some_and(|etag| listed.is_named(etag)) => {
                    Err("it is not the content that the list of files names".to_owned())
                }
                _ => Ok(content),
            });
            found.unchecked += u64::from(content.as_ref().is_ok_and(|content| content.etag.is_none()));
            found.files.push((path, content));
        }
        let mut found = FoundCommit { tree, ..found };
        // No Hub has such a commit, so its backup goes by the list, whatever the snapshot shows.
        if self.known.is_some()
            && !self.is_left_out(commit)
            && found.tree.as_ref().is_some_and(Tree::is_local)
        {
            self.restore_links(&mut found);
        }
        Ok(found)
    }

    /// `has_copies`: links were replaced by the content of their blobs.
    fn content(
        &self,
        place: &DiskPlace,
        listed: Option<&str>,
        has_copies: bool,
    ) -> std::result::Result<FoundContent, String> {
        let nowhere = |e: Error| match e.kind() {
            ErrorKind::PermissionDenied => e.to_string(),
            _ => "the link leads nowhere".to_owned(),
        };
        if let Some(target) = place.link_target() {
            // Clients only write links to blobs. Others may lead to files that are not for everybody.
            let etag =
                target.to_str().and_then(blob_in).ok_or_else(|| nowhere(ErrorKind::NotFound.into()))?;
            // Old clients write absolute links, which lead nowhere after the cache was moved.
            return self
                .blob(etag)
                .or_else(|_| FoundContent::at(place, Some(etag.to_owned())))
                .map_err(nowhere);
        }
        let text = place.read(TEXT_MAX).ok().and_then(|text| String::from_utf8(text).ok());
        let is_link = |text: &&str| text.starts_with("..") && text.contains(BLOBS) && !text.contains('\n');
        if let Some(etag) = text.as_deref().map(str::trim_end).filter(is_link).and_then(blob_in) {
            return self.blob(etag).map_err(|_| "it is the text of a link, whose blob is missing".to_owned());
        }
        let content = FoundContent::at(place, listed.map(str::to_owned)).map_err(|e| e.to_string())?;
        if listed.is_some() || !has_copies {
            return Ok(content);
        }
        let etag =
            self.duplicate(&content).ok_or("it differs from all blobs; it may be cut off or changed")?;
        Ok(FoundContent { etag: Some(etag), ..content })
    }

    /// The blob of which a file should be a copy. Whoever reads the file checks that.
    fn duplicate(&self, content: &FoundContent) -> Option<String> {
        match self.blobs.get(&content.size)?.as_slice() {
            [only] => Some(only.clone()),
            several => HashKind::ALL.into_iter().find_map(|kind| {
                several
                    .iter()
                    .find(|etag| ContentHash::of_name(etag).kinds_to_try(content.size).contains(&kind))?;
                let deserved = hash(&content.place.open().ok()?, kind, &|_| ()).ok()?;
                several.iter().find(|etag| deserved.has(etag)).cloned()
            }),
        }
    }

    /// The list of files says which blob was at which path.
    fn restore_links(&self, commit: &mut FoundCommit) {
        let linked: BTreeSet<String> = commit.files.iter().map(|(path, _)| path.clone()).collect();
        let listed = commit.tree.iter().flat_map(|tree| &tree.files);
        let listed = listed.filter(|file| self.stored.contains(file.etag()) && !linked.contains(&file.path));
        commit
            .files
            .extend(listed.filter_map(|file| Some((file.path.clone(), Ok(self.blob(file.etag()).ok()?)))));
    }
}
