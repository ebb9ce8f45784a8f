//! Ends the pins that have an end. Each has an empty file, `SECONDS@REPOSITORY`, so that nobody has to look into
//! all repositories.

use super::ManagedWriter;
use hfcache_base::Result;
use hfcache_cache::cache::io::CacheIo;
use hfcache_cache::cache::repo::Repo;
use hfcache_layout::origin::unix_seconds;
use hfcache_layout::paths::{NOTES, PIN_ENDS};
use hfcache_layout::pins::Pin;
use hfcache_layout::repo_id::RepoId;

fn path_of(name: &str) -> String {
    format!("{NOTES}/{PIN_ENDS}/{name}")
}

impl ManagedWriter {
    /// Adds a pin. Of the pins that a user has on one thing, the longest stays, because several jobs may have
    /// asked.
    pub(super) async fn add_pin(&self, repo: &Repo, new: &Pin) -> Result<()> {
        let is_same = |pin: &Pin| (&pin.what, pin.owner) == (&new.what, new.owner);
        let end = |pin: &Pin| pin.until.unwrap_or(u64::MAX);
        if let Some(until) = new.until {
            if repo.pins().await?.iter().any(|pin| is_same(pin) && end(pin) > until) {
                return Ok(());
            }
            self.note_end(&repo.id, until).await?;
        }
        repo.pin(new).await?;
        // The end may have come while the pin waited for its lock.
        self.note_ends(&repo.id).await?;
        repo.unpin(None, |pin| is_same(pin) && end(pin) < end(new)).await.map(drop)
    }

    async fn note_end(&self, id: &RepoId, until: u64) -> Result<()> {
        self.store.make_notes().await?;
        self.store.mark(&path_of(&format!("{until}@{}", id.directory()))).await?;
        self.store.sync(&[path_of("")]).await
    }

    /// Notes when each pin of a repository ends, including pins that have come back from the trash or a
    /// backup.
    pub(super) async fn note_ends(&self, id: &RepoId) -> Result<()> {
        for until in self.store.repo(id).pins().await?.iter().filter_map(|pin| pin.until).collect::<Vec<_>>()
        {
            self.note_end(id, until).await?;
        }
        Ok(())
    }

    pub async fn end_pins(&self) -> Result<()> {
        let store = &self.upkeep;
        let now = unix_seconds(store.now());
        for (name, _) in store.list(&path_of("")).await? {
            let (until, directory) = name.split_once('@').unwrap_or_default();
            if until.parse().is_ok_and(|until: u64| until > now) {
                continue;
            }
            if let Some(id) = RepoId::from_directory(directory.as_bytes()) {
                let id = store.stored_name(&id).await?;
                store.repo(&id).unpin(None, |pin| pin.until.is_some_and(|until| until <= now)).await?;
                store.billing().charge_pins(&id, &self.accounts).await?;
            }
            store.discard(&path_of(&name)).await?;
        }
        Ok(())
    }
}
