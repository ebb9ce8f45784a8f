//! Talks to the node during a backup or a restore.

use crate::commands::cache::managed::changes::ManagedCache;
use crate::commands::cache::node_with_cache;
use crate::commands::cache::stored::is_in_cluster;
use crate::commands::prelude::*;
use hfcache_base::{Error, InodeId, Kind};
use hfcache_bundle::{
    BackupNode, Bans, CLUSTER_PREFIX, Manifest, MirrorFileState, MirrorOfBackup, RestoredSoFar,
};
use hfcache_cache::PlainCache;
use hfcache_fuse::kernel::mountinfo;
use hfcache_gateway::RepoNames;
use hfcache_layout::mirror::IMPORTED;
use hfcache_layout::{RepoId, Restriction};
use hfcache_node::data::disks::unmounted_in_fstab;
use hfcache_node::handlers::cache::backup::{
    AskForBackup, BackupAnswer, BackupQuestion, WITHDRAWALS_PER_PAGE,
};
use hfcache_node::handlers::cache::settings::Setting;
use serde_json::Value;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;

pub struct NodeOfBackup {
    node: ManagedCache,
    generation: Option<u64>,
}

fn wrong_answer() -> Error {
    Error::new(Kind::Protocol, "the node has answered another question")
}

/// The name of a cluster in its backups, and its generation.
pub fn cluster_of(client: &Client) -> Result<(String, Option<u64>)> {
    match client.ask(AskForBackup { question: BackupQuestion::Cluster })? {
        BackupAnswer::Cluster { id, generation } => Ok((format!("{CLUSTER_PREFIX}{id}"), Some(generation))),
        _ => Err(wrong_answer().into()),
    }
}

/// The repositories from which somebody has removed commits since a backup began.
pub fn removed_since(client: &Client, manifest: &Manifest) -> Result<BTreeSet<RepoId>> {
    match client
        .ask(AskForBackup { question: BackupQuestion::RemovedAfter { time: manifest.scanned_after() } })?
    {
        BackupAnswer::Repos(removed) => Ok(removed),
        _ => Err(wrong_answer().into()),
    }
}

/// Fails if a backup would be lost with its cluster, or would fill the disk below a mount point.
pub fn check_place_of_backup(dir: &Path, cache: &PlainCache) -> Result<()> {
    let dir = std::path::absolute(dir)?;
    if let Some(point) = unmounted_in_fstab(&dir, &mountinfo::mounts()?) {
        bail!("no disk is mounted at {}; mount it, and repeat the backup", point.display());
    }
    let device = dir.ancestors().find_map(|above| above.metadata().ok()).map(|about| about.dev());
    if device == Some(cache.path().metadata()?.dev()) && is_in_cluster(cache.path())? {
        bail!("{} would be lost with the cluster; choose a directory outside of it", dir.display());
    }
    Ok(())
}

/// Returns a name that no other cache has. For the cache of a cluster, this also returns the node, after that has
/// asked the Hub about some commits.
pub fn begin_backup(cache: &PlainCache) -> Result<(String, Option<NodeOfBackup>)> {
    let path = cache.path().canonicalize()?;
    if !is_in_cluster(&path)? {
        return Ok((path.display().to_string(), None));
    }
    let node = node_with_cache(&path).with_context(|| {
        format!(
            "{} is not the cache of a running node; run this on the node itself, outside of containers",
            path.display()
        )
    })?;
    let (source, generation) = cluster_of(&node.client)?;
    node.client.ask(AskForBackup { question: BackupQuestion::BeginBackup })?;
    Ok((source, Some(NodeOfBackup { node, generation })))
}

/// Takes over what another cluster had decided, each thing once. A cluster that has lost no changes needs none of this.
pub struct Takeover<'a> {
    pub client: &'a Client,
    pub manifest: &'a Manifest,
    pub restored: &'a RestoredSoFar,
}

impl Takeover<'_> {
    fn ask(&self, question: BackupQuestion) -> Result<BackupAnswer> {
        self.client.ask(AskForBackup { question })
    }

    /// Closes what was withdrawn, before any content is back.
    pub fn begin(&self) -> Result<()> {
        self.ask(BackupQuestion::BeginRestore).context("begin the restore")?;
        let Bans { rules, withdrawals } = &self.manifest.bans;
        let mut new = Bans::default();
        for part in withdrawals {
            if !self.restored.has(part)? {
                new.withdrawals.push(part.clone());
            }
        }
        if !self.restored.has(rules)? {
            new.rules = rules.clone();
        }
        if new.is_empty() {
            return Ok(());
        }
        let restore =
            |bans| self.ask(BackupQuestion::RestoreBans(bans)).context("restore the withdrawals and rules");
        for some in new.withdrawals.chunks(WITHDRAWALS_PER_PAGE) {
            restore(Bans { withdrawals: some.to_vec(), ..Bans::default() })?;
            some.iter().try_for_each(|part| self.restored.add(part))?;
        }
        restore(Bans { rules: new.rules, ..Bans::default() })?;
        self.restored.add(rules)?;
        note(
            "the withdrawals of the backup hold here, too, and so do its rules unless this cluster has its own",
        );
        Ok(())
    }

    /// Restores the settings that come before the content, or else the others. Returns how many.
    pub fn settings(&self, first: bool) -> Result<usize> {
        let mut count = 0;
        for saved in &self.manifest.settings {
            let setting: Setting = serde_json::from_value(saved.clone()).with_context(|| {
                format!("read the setting {saved}; use the hfcache that has made the backup")
            })?;
            if setting.comes_first() != first || self.restored.has(saved)? {
                continue;
            }
            let name = escape(&setting.to_string());
            let answer = self
                .ask(BackupQuestion::RestoreSetting(setting))
                .with_context(|| format!("restore {name}"))?;
            if matches!(answer, BackupAnswer::Done) {
                self.restored.add(saved)?;
                count += 1;
            } else {
                note(&format!("{name} is not restored; create that directory and repeat the import"));
            }
        }
        Ok(count)
    }
}

impl NodeOfBackup {
    /// Records that the backup is complete, for `hfcache status` and the metrics.
    pub fn note_success(&self) {
        if let Err(error) = self.ask(BackupQuestion::EndBackup) {
            note(&format!("the backup is complete, but the cluster could not record that: {error}"));
        }
    }

    fn ask(&self, question: BackupQuestion) -> Result<BackupAnswer, Error> {
        ask(&self.node, question)
    }
}

fn ask(node: &ManagedCache, question: BackupQuestion) -> Result<BackupAnswer, Error> {
    node.client.ask(AskForBackup { question }).map_err(|e| Error::new(Kind::Unavailable, format!("{e:#}")))
}

impl MirrorOfBackup for ManagedCache {
    fn mirror_path(&self) -> PathBuf {
        self.mount().join(IMPORTED)
    }

    fn file_states(&self, files: Vec<InodeId>) -> Result<Vec<MirrorFileState>, Error> {
        match ask(self, BackupQuestion::MirrorFiles { files })? {
            BackupAnswer::MirrorFiles(states) => Ok(states),
            _ => Err(wrong_answer()),
        }
    }
}

impl BackupNode for NodeOfBackup {
    fn generation(&self) -> Option<u64> {
        self.generation
    }

    fn mirror(&self) -> &dyn MirrorOfBackup {
        &self.node
    }

    fn restriction(&self, repo: &RepoId) -> Result<Option<Restriction>, Error> {
        match self.ask(BackupQuestion::Readers { repo: repo.clone() })? {
            BackupAnswer::Readers(readers) => Ok(readers),
            _ => Err(wrong_answer()),
        }
    }

    fn payers(&self, repo: &RepoId, blobs: &[String]) -> Result<Vec<(u32, u32)>, Error> {
        match self.ask(BackupQuestion::Payers { repo: repo.clone(), blobs: blobs.to_vec() })? {
            BackupAnswer::Payers(payers) => Ok(payers),
            _ => Err(wrong_answer()),
        }
    }

    fn absent_repos(&self) -> Result<BTreeSet<RepoId>, Error> {
        let mut all = BTreeSet::new();
        loop {
            let question = BackupQuestion::AbsentRepos { after: all.last().cloned() };
            let BackupAnswer::Repos(next) = self.ask(question)? else { return Err(wrong_answer()) };
            if next.is_empty() {
                return Ok(all);
            }
            all.extend(next);
        }
    }

    fn names(&self, repo: &RepoId) -> Result<RepoNames, Error> {
        match self.ask(BackupQuestion::Names { repo: repo.clone() })? {
            BackupAnswer::Names(names) => Ok(names),
            _ => Err(wrong_answer()),
        }
    }

    fn bans(&self) -> Result<Bans, Error> {
        let mut all = Bans::default();
        loop {
            let question = BackupQuestion::Bans { skip: all.withdrawals.len() };
            let BackupAnswer::Bans(Bans { rules, withdrawals }) = self.ask(question)? else {
                return Err(wrong_answer());
            };
            if withdrawals.is_empty() {
                return Ok(Bans { rules, ..all });
            }
            all.withdrawals.extend(withdrawals);
        }
    }

    fn settings(&self) -> Result<Vec<Value>, Error> {
        let mut all = Vec::new();
        loop {
            let question = BackupQuestion::Settings { skip: all.len() };
            let BackupAnswer::Settings(next) = self.ask(question)? else { return Err(wrong_answer()) };
            if next.is_empty() {
                return Ok(all);
            }
            all.extend(next);
        }
    }
}
