//! A git clone. Git knows the commit and the hashes of all files, also of those in LFS.

use super::claim::Claim;
use crate::cache::directory::invalid;
use crate::cache::directory::place::DiskPlace;
use hfcache_base::access::NOBODY;
use hfcache_layout::etag::{ContentHash, HashKind, is_git_id};
use hfcache_layout::repo_id::{RepoAt, RepoId, is_commit, split_path};
use hfcache_layout::tree::{RepoFile, Tree, parse_lfs_pointer};
use std::io::{Error, Result};
use std::ops::Range;
use std::process::{Command, Stdio};

/// The sizes that pointers of LFS have.
const POINTER_SIZES: Range<u64> = 120..160;

/// A clone can name objects anywhere, so root runs git as its owner. For other users, git itself refuses a
/// foreign clone.
fn git_of_owner(dir: &DiskPlace) -> Result<Command> {
    let owner = match dir.join(".git").owner()? {
        Some(owner) if rustix::process::geteuid().is_root() => owner,
        _ => return Ok(Command::new("git")),
    };
    let gids = if owner.gids.is_empty() { vec![NOBODY] } else { owner.gids };
    let gids: Vec<String> = gids.iter().map(u32::to_string).collect();
    let mut command = Command::new("setpriv");
    command.args([
        "--reuid",
        &owner.uid.to_string(),
        "--regid",
        &gids[0],
        "--groups",
        &gids.join(","),
        "git",
    ]);
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    Ok(command)
}

/// Runs git in a clone, and returns its output. Only for commands that run no programs which the clone's
/// configuration names.
fn git(dir: &DiskPlace, args: &[&str]) -> Result<Vec<u8>> {
    let mut command = git_of_owner(dir)?;
    command.args(["-c", "protocol.allow=never", "-C"]).arg(dir.resolved()?).args(args);
    let output = command.env("GIT_NO_LAZY_FETCH", "1").stdin(Stdio::null()).output();
    let output =
        output.map_err(|e| Error::new(e.kind(), format!("run git, because this is a clone: {e}")))?;
    if !output.status.success() {
        return Err(invalid(format!("git says: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }
    Ok(output.stdout)
}

fn line(dir: &DiskPlace, args: &[&str]) -> Result<String> {
    Ok(String::from_utf8_lossy(&git(dir, args)?).trim().to_owned())
}

/// The repository from which a directory was cloned.
pub(super) fn remote(dir: &DiskPlace) -> Option<RepoId> {
    let url = line(dir, &["config", "--get", "remote.origin.url"]).ok()?;
    let url = url
        .strip_prefix("git@")
        .map_or_else(|| url.clone(), |ssh| format!("https://{}", ssh.replacen(':', "/", 1)));
    Some(url).filter(|url| url.contains("://"))?.parse::<RepoAt>().ok().map(|at| at.id)
}

/// What git says about the checked-out commit.
pub(super) fn claim(dir: &DiskPlace) -> Result<Claim> {
    let commit = Some(line(dir, &["rev-parse", "HEAD"])?).filter(|commit| is_commit(commit));
    let commit = commit.ok_or_else(|| invalid("git names no commit"))?;
    let mut files = Vec::new();
    for entry in git(dir, &["ls-tree", "-rlz", &commit])?.split(|byte| *byte == 0) {
        let entry = String::from_utf8_lossy(entry);
        let (about, path) = entry.split_once('\t').unwrap_or_default();
        let Some(mut file) = regular_file(about, path) else { continue };
        if POINTER_SIZES.contains(&file.size)
            && let Some((sha256, size)) = parse_lfs_pointer(&git(dir, &["cat-file", "blob", &file.oid])?)
        {
            file.hash = ContentHash::new(HashKind::Sha256, sha256);
            file.size = size;
        }
        files.push(file);
    }
    files.sort_by(|a, b| a.path.cmp(&b.path));
    let branch =
        line(dir, &["symbolic-ref", "--short", "HEAD"]).ok().filter(|name| split_path(name).is_some());
    let hashes = files.iter().map(|file| (file.path.clone(), file.hash.clone())).collect();
    Ok(Claim { commit, branch, tree: Some(Tree::of(files)), hashes })
}

/// Parses `MODE TYPE ID SIZE`. `None` for links and submodules.
fn regular_file(about: &str, path: &str) -> Option<RepoFile> {
    let ["100644" | "100755", _, oid, size] = about.split_whitespace().collect::<Vec<_>>()[..] else {
        return None;
    };
    if split_path(path).is_none() || !is_git_id(oid) {
        return None;
    }
    Some(RepoFile::of_hash(path.to_owned(), ContentHash::of_git_id(oid), size.parse().ok()?))
}
