//! A folder with the files themselves, which are the truth. They make a commit of this cluster. The notes of
//! `hf download --local-dir`, or git, may name a commit of the Hub, which only counts if all files still match.

use super::claim::{Claim, claim_of_notes};
use super::{FoundCommit, FoundContent, FoundRepo, git, is_stray, limits};
use crate::cache::directory::hashing::{guess, hash, require_inside};
use crate::cache::directory::parallel::each;
use crate::cache::directory::place::DiskPlace;
use crate::cache::directory::readers::Barriers;
use hfcache_base::meta::Timestamp;
use hfcache_layout::branch::{BY_NAME, MAIN};
use hfcache_layout::etag::HashKind;
use hfcache_layout::in_place::Stamps;
use hfcache_layout::tree::{RepoFile, Tree, folder_commit, parse_lfs_pointer};
use hfcache_layout::units::date;
use serde_json::json;
use std::io::{Error, ErrorKind, Result};
use std::time::SystemTime;

const POINTER_MAX: u64 = 1_024;

#[derive(Default)]
pub struct FolderReading<'a> {
    /// The stamps from the last import. Files that still have them are not read.
    pub stamps: Stamps,
    /// Gets the number of bytes that there are to read in addition, and that have just been read.
    pub progress: Option<&'a (dyn Fn(u64, u64) + Sync)>,
}

/// A link to a directory of the folder, as to the best checkpoint, stands for its files.
fn paths_in(dir: &DiskPlace) -> Result<Vec<String>> {
    let top = dir.resolved()?;
    let mut paths = Vec::new();
    for path in dir.names_except(is_stray)? {
        let place = dir.join(&path);
        match place.link_target().map(|_| place.resolved()) {
            Some(Err(e)) if e.kind() == ErrorKind::NotFound => {}
            Some(Ok(target)) if target.starts_with(&top) && place.is_dir() => {
                paths.extend(place.names_except(is_stray)?.iter().map(|below| format!("{path}/{below}")));
            }
            _ => paths.push(path),
        }
    }
    paths.sort();
    Ok(paths)
}

/// Adds the files in `dir` as a commit. Returns its branch and its name.
pub(super) fn read(
    repo: &mut FoundRepo,
    dir: &DiskPlace,
    reading: &FolderReading<'_>,
) -> Result<(String, String)> {
    let paths = paths_in(dir)?;
    let is_clone = paths.iter().any(|path| path == ".git");
    let claim = if is_clone { git::claim(dir).unwrap_or_default() } else { claim_of_notes(dir, &paths) };
    let (strays, paths): (Vec<_>, Vec<_>) =
        paths.into_iter().partition(|path| is_stray(path) && !claim.hashes.contains_key(path));
    repo.skipped.extend(strays.into_iter().filter(|path| ![".git", ".cache"].contains(&path.as_str())));
    let is_large = |path: &str| {
        let kind = dir.join(path).open().and_then(|file| guess(&file));
        kind.is_ok_and(|kind| kind == HashKind::Sha256)
    };
    limits::require_listable(paths.iter().map(String::as_str), is_large)?;

    let reader = Reader { repo, dir, reading, claim: &claim };
    let contents: Vec<_> = paths.iter().map(|path| (path, reader.find(path))).collect();
    let unread =
        contents.iter().filter_map(|(_, content)| content.as_ref().ok()).filter(|new| new.etag.is_none());
    reader.report(unread.map(|content| content.size).sum(), 0);
    let hashed =
        each(&contents, |(path, content)| reader.hash(path, content.clone()?).map_err(|e| e.to_string()));

    let mut found = FoundCommit::default();
    for (path, content) in paths.iter().cloned().zip(hashed) {
        let Some(content) = content.transpose() else {
            repo.with_tokens.push(path);
            continue;
        };
        found.unchecked += u64::from(content.as_ref().is_ok_and(|content| !claim.confirms(&path, content)));
        found.files.push((path, content));
    }
    let mut branch = MAIN.to_owned();
    if found.unchecked == 0 && repo.with_tokens.is_empty() && !claim.commit.is_empty() {
        (found.commit, found.tree) = (claim.commit, claim.tree);
        branch = claim.branch.unwrap_or(branch);
    } else {
        found.name_by_files();
    }
    let commit = found.commit.clone();
    repo.commits.push(found);
    Ok((branch, commit))
}

struct Reader<'a> {
    repo: &'a FoundRepo,
    dir: &'a DiskPlace,
    reading: &'a FolderReading<'a>,
    claim: &'a Claim,
}

impl Reader<'_> {
    fn report(&self, more: u64, done: u64) {
        if let Some(progress) = self.reading.progress {
            progress(more, done);
        }
    }

    /// The content only has a hash if the last import has seen it.
    fn find(&self, path: &str) -> std::result::Result<FoundContent, String> {
        let mut content = FoundContent::at(&self.dir.join(path), None).map_err(|e| e.to_string())?;
        if let Some((_, etag)) =
            self.reading.stamps.get(path).filter(|(stamp, _)| stamp.has_content_of(&content.stamp))
        {
            content.etag = Some(etag.clone());
        } else if let Some((sha256, _)) =
            content.place.read(POINTER_MAX).ok().and_then(|text| parse_lfs_pointer(&text))
        {
            let fetched = format!(".git/lfs/objects/{}/{}/{sha256}", &sha256[..2], &sha256[2..4]);
            return FoundContent::at(&self.dir.join(fetched), None)
                .map_err(|_| "it is only a pointer of git LFS; run `git lfs pull`".into());
        }
        Ok(content)
    }

    /// Hashes a file unless its hash is known. `None` if it contains a token.
    fn hash(&self, path: &str, mut content: FoundContent) -> Result<Option<FoundContent>> {
        if content.etag.is_some() {
            return Ok(Some(content));
        }
        let file = content.place.open()?;
        let target = content.place.resolved()?;
        let is_shared_in_tree = || {
            target.starts_with(self.dir.top())
                && target
                    .parent()
                    .is_some_and(|dir| Barriers::on_way(dir).is_ok_and(|way| way.closed.is_empty()))
        };
        require_inside(&file, &self.repo.dir)
            .or_else(|e| if is_shared_in_tree() { Ok(()) } else { Err(e) })?;
        let claimed = self.claim.hashes.get(path);
        let is_listed = self.claim.tree.as_ref().is_some_and(|tree| tree.file(path).is_some());
        let kind = match claimed {
            Some(claimed) if is_listed || !claimed.may_be_of_pointer(content.size) => claimed.kind,
            _ => guess(&file)?,
        };
        let deserved = hash(&file, kind, &|len| self.report(0, len))?;
        content.etag = Some(match claimed {
            Some(claimed) if deserved.has(&claimed.name) => claimed.name.clone(),
            _ if kind == guess(&file)? => deserved.name,
            _ => hash(&file, guess(&file)?, &|_| ())?.name,
        });
        if content.has_token() {
            return Ok(None);
        }
        if FoundContent::at(&content.place, None)?.stamp != content.stamp {
            return Err(Error::other("the file changed while it was read"));
        }
        Ok(Some(content))
    }
}

impl FoundCommit {
    /// Makes it a commit of this cluster.
    fn name_by_files(&mut self) {
        let file = |(path, content): &(String, std::result::Result<FoundContent, String>)| {
            let content = content.as_ref().ok()?;
            let etag = content.etag.clone()?;
            let listed = self.tree.as_ref().and_then(|tree| tree.file(path)).cloned();
            Some(listed.unwrap_or_else(|| RepoFile::of_blob(path.clone(), etag, content.size)))
        };
        let files: Vec<RepoFile> = self.files.iter().filter_map(file).collect();
        self.commit = folder_commit(&files);
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let time = Timestamp(now as i64 * 1_000_000_000);
        let about = json!({ "commit": { "title": "Import a folder", "date": date(time) } });
        self.tree = (files.len() == self.files.len()).then_some(Tree::new(files, about));
    }
}

impl FoundRepo {
    /// The commit that has exactly the files of a folder.
    pub fn own_commit(&self) -> Option<FoundCommit> {
        if !self.is_folder {
            return None;
        }
        let mut own = self.commits.first()?.clone();
        own.name_by_files();
        Some(own)
    }

    /// Makes a folder `main`, under the commit that its notes name. If it has the branch `by-name`, that follows it.
    pub fn take_name(&mut self, has_branch: bool) {
        let Some(own) = self.own_commit() else { return };
        if self.refs.iter().all(|(name, _)| name != MAIN) {
            self.refs.extend(self.commits.first().map(|found| (MAIN.into(), found.commit.clone())));
        }
        if has_branch {
            self.commits.retain(|other| other.commit != own.commit);
            self.refs.push((BY_NAME.into(), own.commit.clone()));
            self.commits.push(own);
        }
    }

    /// Makes a folder `main` of a name that no Hub has, as a commit of this cluster.
    pub fn become_main(&mut self) {
        let Some(own) = self.own_commit() else { return };
        self.refs = vec![(MAIN.into(), own.commit.clone())];
        self.commits = vec![own];
    }
}
