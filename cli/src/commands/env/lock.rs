//! Adds a lock file to the environment of a managed cache. The path of the cache then names it, so whoever has a
//! job's cache has its lock.

use super::shell::Shell;
use super::{Variable, for_apptainer, refusal, set};
use crate::client::user_dirs;
use crate::commands::prelude::*;
use crate::parse::{SLURM_LOCK, inherited_lock, lock_directory, lock_in_variable, lock_of_cache, read_lock};
use hfcache_base::seam::views::{ASSETS, CacheView, LOCK_OBSTACLE};
use hfcache_gateway::locked_url;
use hfcache_layout::{HUB, LockFile, LockLine, RepoId, RepoKind};
use hfcache_node::mount::loaders::SHELL_DESCRIPTORS;
use hfcache_node::units::list;
use std::fs;

/// Why a failure keeps a job from loading anything, even by path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockFailure {
    /// The job has asked for a lock file. A call without one does not undo the failure, because it may come from the
    /// `.bashrc` of a shell that the job starts.
    Asked,
    /// The arguments were not understood, so the job may have. The next call by the user undoes the failure.
    Possible,
}

impl LockFailure {
    /// Like any value that is not understood, it stands for the lock file that refuses everything.
    fn value(self) -> String {
        format!("{}.{}", refusal::FAILED, if self == Self::Asked { "lock" } else { "usage" })
    }

    pub(super) fn variables(self) -> Vec<(&'static str, String)> {
        let has_failed = std::env::var(LockFile::VARIABLE) == Ok(Self::Asked.value());
        let failure = if has_failed { Self::Asked } else { self };
        names().map(|name| (name, failure.value())).collect()
    }
}

/// The variables that carry the lock file of this job.
fn names() -> impl Iterator<Item = &'static str> {
    let is_in_slurm = std::env::var_os("SLURM_JOB_ID").is_some() || lock_in_variable(SLURM_LOCK).is_some();
    [LockFile::VARIABLE].into_iter().chain(is_in_slurm.then_some(SLURM_LOCK))
}

/// With `is_asked`, a user has called the command, and ends their lock by unsetting its variable first.
pub(super) fn chosen(file: Option<&Path>, is_asked: bool) -> Result<Option<LockFile>> {
    let is_ended = || is_asked && lock_in_variable(LockFile::VARIABLE).is_none() && lock_of_cache().is_some();
    match file {
        Some(file) => read_lock(file).map(Some),
        None if is_ended() => Ok(None),
        None => inherited(is_asked),
    }
}

/// The lock file of this job. Fails if an earlier failure still holds.
pub(super) fn inherited(is_asked: bool) -> Result<Option<LockFile>> {
    let lock = if is_asked && std::env::var(LockFile::VARIABLE) == Ok(LockFailure::Possible.value()) {
        names().find_map(refusal::before).map(|value| LockFile::from_variable(&value))
    } else {
        inherited_lock()
    };
    if lock.as_ref().is_some_and(|lock| lock.lines().is_empty()) {
        bail!(
            "an earlier `hfcache env --lock` has failed; repeat it, or run `unset {}` to go on without",
            names().collect::<Vec<_>>().join(" ")
        );
    }
    Ok(lock)
}

/// The view of this user that follows a lock file.
pub(super) fn view_of(lock: &LockFile, mount: &Path) -> Result<PathBuf> {
    let view = CacheView { owner: user_dirs::uid_in(mount), lock: Some(lock.id()) };
    let path = mount.join(HUB).join(view.name());
    path.metadata().with_context(|| format!("open {}", path.display()))?;
    Ok(path)
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Removes what is left of a lock that has ended.
pub(super) fn ended() -> Vec<Variable> {
    let is_left =
        inherited_lock().is_some() || lock_in_variable(&for_apptainer(LockFile::VARIABLE)).is_some();
    if is_left { vec![(LockFile::VARIABLE, None), (SLURM_LOCK, None)] } else { Vec::new() }
}

/// Why the node could not follow a lock file. To answer that, it looks at the environment of this process.
pub(super) fn obstacle(mount: &Path) -> Option<String> {
    let mut text = [0; 1_024];
    match rustix::fs::getxattr(mount, LOCK_OBSTACLE, &mut text) {
        Ok(0) => None,
        Ok(len) => Some(String::from_utf8_lossy(&text[..len]).into_owned()),
        Err(e) => Some(format!("ask {} whether it can follow a lock file: {e}", mount.display())),
    }
}

/// The node cannot see what a shell has exported, but it sees what that has open. This command lets the shell hold
/// its cache open if that is locked, and close an earlier one otherwise.
pub(super) fn holding_command(shell: Shell, cache: &Path) -> Option<String> {
    // This process has the descriptors of its shell.
    let open = |number: &u8| fs::read_link(format!("/proc/self/fd/{number}")).ok();
    let is_locked = |path: &Path| CacheView::at(path).is_some_and(|view| view.lock.is_some());
    let held = SHELL_DESCRIPTORS.rev().find(|number| open(number).is_some_and(|path| is_locked(&path)));
    if shell != Shell::Bash {
        return None;
    }
    if !is_locked(cache) {
        return held.map(|number| format!("exec {number}<&-;"));
    }
    // Scripts usually take 3, 4 or 9 for themselves.
    let number = held.or_else(|| [7, 6, 8, 5].into_iter().find(|number| open(number).is_none()))?;
    Some(format!("exec {number}<{};", shell.quote(&text(cache))))
}

/// Lets all nodes find a lock file by its digest.
fn store(lock: &LockFile, mount: &Path) -> Result<()> {
    let dir = lock_directory(mount, user_dirs::uid_in(mount));
    let (path, content) = (dir.join(lock.id().to_string()), lock.to_variable());
    let is_stored = || fs::read(&path).is_ok_and(|stored| stored == content.as_bytes());
    if is_stored() {
        return Ok(());
    }
    user_dirs::directory(mount, ASSETS, None)?;
    let draft = path.with_extension(std::process::id().to_string());
    let stored = fs::create_dir_all(&dir)
        .and_then(|()| fs::write(&draft, &content))
        .and_then(|()| fs::rename(&draft, &path));
    // A task on another machine may have taken the same draft.
    if is_stored() { Ok(()) } else { stored.with_context(|| format!("write {}", path.display())) }
}

/// Where `datasets` prepares its data if nothing else is set.
fn usual_datasets() -> PathBuf {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let caches =
        || variable("XDG_CACHE_HOME").unwrap_or_else(|| variable("HOME").unwrap_or_default().join(".cache"));
    variable("HF_HOME").unwrap_or_else(|| caches().join("huggingface")).join("datasets")
}

pub(super) fn apply(lock: &LockFile, mount: &Path, all: &mut Vec<Variable>) -> Result<()> {
    if let Some(obstacle) = obstacle(mount) {
        bail!("{obstacle}");
    }
    let view = view_of(lock, mount)?;
    let can_write = all.iter().any(|(name, value)| *name == "HF_ASSETS_CACHE" && value.is_some());
    let stored =
        if can_write { store(lock, mount) } else { Err(anyhow::anyhow!("the mount takes no files")) };
    if let Err(error) = stored {
        note(&escape(&format!(
            "the lock file is not stored, so workers on other machines fail unless they start with {}: {error:#}",
            LockFile::VARIABLE
        )));
    }
    for (name, value) in all.iter_mut() {
        match (*name, value) {
            ("HF_ENDPOINT", Some(url)) => *url = locked_url(url, lock),
            ("HF_HUB_CACHE", cache) => *cache = Some(text(&view)),
            // The library would reuse what it has prepared from any other commit.
            ("HF_DATASETS_CACHE", dir) => {
                let top = dir.take().map_or_else(usual_datasets, PathBuf::from);
                *dir = Some(text(&top.join(format!("lock-{}", lock.id()))));
            }
            _ => {}
        }
    }
    all.extend(names().map(|name| set(name, lock.to_variable())));
    // Otherwise `setproctitle`, as in vLLM and Ray, would overwrite the environment that the node reads.
    all.push(set("SPT_NOENV", "1"));
    Ok(())
}

/// Warns of lines that probably do not name what their author has meant.
pub(super) fn check_lines(lock: &LockFile, mount: &Path) {
    let directory = |id: &RepoId| mount.join(HUB).join(id.directory());
    let mut unknown = Vec::new();
    for LockLine { name, commit } in lock.lines() {
        let has_commit = |id: &RepoId| directory(id).join("snapshots").join(commit).exists();
        let mut others = RepoKind::ALL.into_iter().map(|kind| RepoId { kind, name: name.id.name.clone() });
        if has_commit(&name.id) {
            continue;
        } else if let Some(meant) = others.find(has_commit) {
            note(&format!(
                "the line for {} locks nothing: its commit is one of {meant}, so use that name",
                name.id
            ));
        } else if lock.allows_others() && !directory(&name.id).exists() {
            unknown.push(name.id.to_string());
        }
    }
    unknown.dedup();
    if !unknown.is_empty() {
        note(&format!(
            "the cache does not have {}. With `allow others`, a wrong name locks nothing; `hfcache pull --lock` checks the names",
            list(&unknown)
        ));
    }
}
