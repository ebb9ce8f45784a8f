//! What containers need of a cache, managed or not: commits as folders, and that these stay while pods use
//! them.

use super::ManagedWriter;
use hfcache_base::access::User;
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::pins::{Pin, Pinned, PinningPod};
use hfcache_layout::repo_id::{RepoId, is_commit};
use std::collections::BTreeSet;

impl ManagedWriter {
    /// Makes a folder of a commit at [`RepoId::folder_path`]. Everybody may have one of what they can read.
    pub async fn make_folder(
        &self,
        user: &User,
        id: &RepoId,
        commit: &str,
        marks: Option<&str>,
    ) -> Result<()> {
        if !is_commit(commit) {
            return Err(Error::new(Kind::Invalid, format!("{commit:?} is no commit")));
        }
        self.require_visible(user, id).await?;
        let writer = self.store.policy().await?.writer(Some(user));
        self.store.as_user(writer).folders().make_folder(id, commit, marks).await
    }

    /// Says which commits the pods of a machine use: of one repository, or of all.
    pub async fn set_pod_pins(
        &self,
        machine: &str,
        only: Option<&RepoId>,
        uses: &[(RepoId, String, PinningPod)],
    ) -> Result<()> {
        let repos = match only {
            Some(id) => vec![id.clone()],
            None => self.store.repos(None).await?.into_iter().map(|(id, _)| id).collect(),
        };
        for id in repos {
            let pin = |(_, commit, pod): &(RepoId, String, PinningPod)| Pin {
                until: None,
                what: Pinned::Commit(commit.clone()),
                owner: None,
                pod: Some(pod.clone()),
            };
            let wanted: Vec<Pin> = uses.iter().filter(|(of, ..)| *of == id).map(pin).collect();
            self.store.repo(&id).set_pod_pins(machine, &wanted).await?;
        }
        Ok(())
    }

    /// The machines whose pods have pins.
    pub async fn pinning_machines(&self) -> Result<BTreeSet<String>> {
        let mut found = BTreeSet::new();
        for (id, _) in self.store.repos(None).await? {
            let pins = self.store.repo(&id).pins().await?;
            found.extend(pins.iter().filter_map(|pin| Some(pin.pod.as_ref()?.machine.clone())));
        }
        Ok(found)
    }
}
