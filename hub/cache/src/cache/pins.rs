//! Reads and changes the pins of a repository.

use super::repo::Repo;
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::paths::{PINS, RepoLock};
use hfcache_layout::pins::{Pin, Pinned, Pins};
use hfcache_layout::repo_id::RepoId;

/// Fails if one of these pins is that of a pod.
pub fn require_no_pods<'a>(id: &RepoId, pins: impl Iterator<Item = &'a Pin>) -> Result<()> {
    let mut pods = pins.filter_map(|pin| pin.pod.as_ref());
    let Some(first) = pods.next() else { return Ok(()) };
    let others =
        if pods.next().is_some() { format!(" and others, see `hfcache ls {id}`") } else { String::new() };
    let reason = format!(
        "{id} is a volume of {first}{others}; delete the pod first. If its machine is gone: hfcache unpin {id} --all-users"
    );
    Err(Error::new(Kind::NotPermitted, reason))
}

impl Repo {
    pub(super) fn pin_path(&self, pin: &Pin) -> String {
        self.id.path(&format!("{PINS}/{}", pin.file_name()))
    }

    pub async fn pins(&self) -> Result<Pins> {
        let mut pins = Vec::new();
        for pin in self.io.names(&self.id.path(PINS)).await?.iter().filter_map(|name| Pin::parse(name)) {
            match pin.what.clone() {
                Pinned::All => pins.push((pin, None)),
                Pinned::Commit(commit) => pins.push((pin, Some(commit))),
                Pinned::Branch(name) => pins.extend(self.read_ref(&name).await?.map(|at| (pin, Some(at)))),
            }
        }
        Ok(Pins(pins))
    }

    /// The commit that has to be here for a pin. For a whole repository, that is the one in `.by-name`, or else the
    /// one that was used last.
    pub async fn pinned_commit(&self, what: &Pinned) -> Result<Option<String>> {
        if let Pinned::Commit(revision) | Pinned::Branch(revision) = what {
            return self.commit(revision).await;
        }
        if let Some(commit) = self.commit_by_name().await? {
            return Ok(Some(commit));
        }
        let mut uses = Vec::new();
        for commit in self.commits().await? {
            uses.push((self.records().last_use(&commit).await?, commit));
        }
        Ok(uses.into_iter().max().map(|(_, commit)| commit))
    }

    /// Stores a pin. Fails if there is no such thing to pin.
    pub async fn pin(&self, pin: &Pin) -> Result<()> {
        let _lock = self.lock(RepoLock::Commit).await?;
        let (exists, what) = match &pin.what {
            Pinned::All => {
                (self.io.stat(&self.id.directory()).await?.is_some(), "is not in the cache".into())
            }
            Pinned::Commit(commit) => {
                (self.commit(commit).await?.as_ref() == Some(commit), format!("has no commit {commit}"))
            }
            Pinned::Branch(name) => (self.read_ref(name).await?.is_some(), format!("has no branch {name}")),
        };
        if !exists {
            return Err(Error::new(Kind::NotFound, format!("{} {what}", self.id)));
        }
        self.io.mark(&self.pin_path(pin)).await?;
        self.writer().sync([self.pin_path(pin)].into_iter()).await
    }

    /// Makes these the pins of the pods on a machine. Leaves out commits that are gone.
    pub async fn set_pod_pins(&self, machine: &str, wanted: &[Pin]) -> Result<()> {
        let is_old =
            |pin: &Pin| pin.pod.as_ref().is_some_and(|pod| pod.machine == machine) && !wanted.contains(pin);
        self.unpin(None, is_old).await?;
        let present = self.pins().await?;
        for pin in wanted.iter().filter(|pin| present.iter().all(|other| other != *pin)) {
            match self.pin(pin).await {
                Err(e) if e.kind() == Kind::NotFound => {}
                pinned => pinned?,
            }
        }
        Ok(())
    }

    /// Removes the pins of a commit, or with `None` all pins, as far as `chosen` agrees. Returns whether
    /// there was one.
    pub async fn unpin(&self, commit: Option<&str>, chosen: impl Fn(&Pin) -> bool) -> Result<bool> {
        let mut removed = false;
        for (pin, of) in self.pins().await?.0 {
            if (commit.is_none() || of.as_deref() == commit) && chosen(&pin) {
                removed |= self.io.remove(&self.pin_path(&pin)).await?;
            }
        }
        Ok(removed)
    }
}
