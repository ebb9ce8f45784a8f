//! A folder with the files themselves. `hf download --local-dir` has recorded their commit and hashes.
//! Otherwise, they become a commit of this cluster.

use super::{FoundCommit, FoundContent, FoundRepo, is_stray};
use crate::cache::directory::hashing::{guess, hash, require_inside};
use crate::cache::directory::parallel::each;
use crate::cache::directory::place::DiskPlace;
use hfcache_base::meta::Timestamp;
use hfcache_layout::etag::is_etag;
use hfcache_layout::repo_id::is_commit;
use hfcache_layout::tree::{RepoFile, Tree, folder_commit, parse_lfs_pointer};
use hfcache_layout::units::date;
use serde_json::json;
use std::collections::BTreeSet;
use std::io::Result;
use std::path::Path;
use std::time::SystemTime;

const NOTES: &str = ".cache/huggingface";
const NOTE_MAX: u64 = 1_024;

/// The commit and hash with which a file was downloaded.
fn note(dir: &DiskPlace, path: &str) -> Option<(String, String)> {
    let text = dir.join(format!("{NOTES}/download/{path}.metadata")).read(NOTE_MAX).ok()?;
    let mut lines = std::str::from_utf8(&text).ok()?.lines().map(str::trim);
    let commit = lines.next()?;
    let etag = lines.next()?;
    (is_commit(commit) && is_etag(etag)).then(|| (commit.to_owned(), etag.to_owned()))
}

/// Adds the files in `dir` as a commit, and returns its name.
pub(super) fn read(repo: &mut FoundRepo, dir: &DiskPlace) -> Result<String> {
    let mut paths = dir.names_below()?;
    paths.retain(|path| !path.starts_with(NOTES) && !path.starts_with(".git/"));
    let (strays, paths): (Vec<_>, Vec<_>) = paths.into_iter().partition(|path| is_stray(path));
    repo.skipped.extend(strays);
    let notes: Vec<_> = paths.iter().map(|path| note(dir, path)).collect();
    let commits: BTreeSet<String> = notes.iter().flatten().map(|(commit, _)| commit.clone()).collect();
    let mut found = FoundCommit::default();
    for (path, note) in paths.into_iter().zip(notes) {
        match note {
            None if commits.len() == 1 => repo.skipped.push(path),
            note => found.files.push((path.clone(), content(&dir.join(path), note.map(|(_, etag)| etag)))),
        }
    }
    match commits.first().filter(|_| commits.len() == 1) {
        Some(commit) => {
            found.commit.clone_from(commit);
            found.tree = dir.join(format!("{NOTES}/trees/{commit}.json")).read_tree().ok().flatten();
        }
        None => make_commit(&mut found, &repo.dir),
    }
    let commit = found.commit.clone();
    repo.commits.push(found);
    Ok(commit)
}

fn content(place: &DiskPlace, etag: Option<String>) -> std::result::Result<FoundContent, String> {
    let content = FoundContent::at(place, etag).map_err(|e| e.to_string())?;
    if content.etag.is_none() && place.read(NOTE_MAX).is_ok_and(|text| parse_lfs_pointer(&text).is_some()) {
        return Err("it is only a pointer of git LFS; run `git lfs pull`".into());
    }
    Ok(content)
}

fn make_commit(found: &mut FoundCommit, root: &Path) {
    let is_unchecked = |content: &&FoundContent| content.etag.is_none();
    found.unchecked =
        found.files.iter().filter_map(|(_, content)| content.as_ref().ok()).filter(is_unchecked).count()
            as u64;
    let hashed = each(&found.files, |(path, content)| {
        let mut content = content.clone()?;
        if content.etag.is_none() {
            let hashed = content.place.open().and_then(|file| {
                require_inside(&file, root)?;
                hash(&file, guess(&file)?, &|_| ())
            });
            content.etag = Some(hashed.map_err(|e| e.to_string())?.name);
        }
        let file = RepoFile::of_blob(path.clone(), content.etag.clone().unwrap_or_default(), content.size);
        Ok((file, content))
    });
    let mut files = Vec::new();
    for ((_, content), hashed) in found.files.iter_mut().zip(hashed) {
        *content = hashed.map(|(file, content)| {
            files.push(file);
            content
        });
    }
    found.commit = folder_commit(&files);
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs() as i64
        * 1_000_000_000;
    let about = json!({ "commit": { "title": "Import a folder", "date": date(Timestamp(now)) } });
    found.tree = (files.len() == found.files.len()).then_some(Tree::new(files, about));
}
