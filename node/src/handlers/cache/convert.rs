//! Turns a shared cache into a managed one, and back.

use crate::handlers::prelude::*;
use crate::handlers::space::share::{DERIVED, open_below};
use crate::mount::paths::look_up;
use crate::units::{bytes, count, list, span};
use hfcache_base::InodeId;
use hfcache_base::meta::{Attr, Op, SetAttr, Share, Subject};
use hfcache_base::seam::MetaView;
use hfcache_gateway::Examination;
use hfcache_layout::HUB;
use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};

/// How long a managed cluster keeps deleted files unless it is told otherwise, in seconds.
pub const TRASH: u64 = 7 * 86_400;
/// Most names in each list of the reply, which is one line.
const NAMES_MAX: usize = 250;
const STICKY: u32 = 0o1000;
pub const NEW_ENVIRONMENT: &str = "Jobs need a new `eval \"$(hfcache env)\"`.";

/// Output of `managed on --json`. Scripts depend on it: add fields, but never remove any.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Converted {
    dry_run: bool,
    repositories: u64,
    files: u64,
    bytes: u64,
    /// How many files are wrong. `defective` has the first ones, and the node's log all of them.
    defects: u64,
    pub defective: Vec<WrongFile>,
    /// Commits of which nobody knows all files.
    unlisted: Vec<String>,
    /// How many files have no known hash.
    unknown: u64,
    /// Names in the cache that are no repositories.
    foreign: Vec<String>,
    /// Links that led out of the cache.
    removed_links: Vec<String>,
    turned_on_trash: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct WrongFile {
    repo: String,
    commit: Option<String>,
    path: String,
    pub defect: String,
}

impl Converted {
    fn new(found: &Examination, dry_run: bool) -> Self {
        let defective = found.defective.iter().take(NAMES_MAX).map(|file| WrongFile {
            repo: file.repo.to_string(),
            commit: file.commit.clone(),
            path: file.path.clone(),
            defect: file.defect.name().to_owned(),
        });
        Self {
            dry_run,
            repositories: found.repos,
            files: found.files,
            bytes: found.bytes,
            defects: found.defective.len() as u64,
            defective: defective.collect(),
            unlisted: found
                .unlisted
                .iter()
                .take(NAMES_MAX)
                .map(|(repo, commit)| format!("{repo}@{commit}"))
                .collect(),
            unknown: found.unknown,
            foreign: found.foreign.iter().take(NAMES_MAX).cloned().collect(),
            ..Self::default()
        }
    }

    pub fn describe(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for WrongFile { repo, commit, path, defect } in &self.defective {
            let commit = commit.as_ref().and_then(|commit| commit.get(..8)).map(|short| format!("@{short}"));
            lines.push(format!("{defect:<10}  {repo}{}  {path}", commit.unwrap_or_default()));
        }
        lines.extend(self.unlisted.iter().map(|commit| format!("unlisted    {commit}")));
        lines.extend(
            self.removed_links.iter().map(|link| format!("removed     {link}, a link out of the cache")),
        );
        let repos = count(self.repositories, "repository", "repositories");
        lines.push(format!(
            "Verified {} ({}) in {repos}.",
            count(self.files, "file", "files"),
            bytes(self.bytes)
        ));
        if self.defects > 0 {
            let wrong = count(self.defects, "file is", "files are");
            let done = if self.dry_run { "would be" } else { "was" };
            lines.push(format!(
                "{wrong} wrong. Damaged content {done} moved to `.damaged` in its repository."
            ));
        }
        if !self.unlisted.is_empty() {
            lines.push(
                "Nobody knows all files of unlisted commits. Without a gateway, they may need a bundle, which brings their lists."
                    .into(),
            );
        }
        if self.unknown > 0 {
            lines.push(format!("{} no known hash.", count(self.unknown, "file has", "files have")));
        }
        if !self.foreign.is_empty() {
            lines.push(format!(
                "These are no repositories, and become read-only, too: {}.",
                list(&self.foreign)
            ));
        }
        if self.turned_on_trash {
            lines.push(format!("The trash now keeps deleted files for {}.", span(TRASH)));
        }
        lines.push(if self.dry_run {
            "Nothing was changed.".into()
        } else {
            format!("The cache is managed. {NEW_ENVIRONMENT}")
        });
        lines
    }
}

/// Bytes that were hashed, of about so many.
#[derive(Serialize, Deserialize)]
pub struct Hashed {
    pub done: u64,
    pub total: u64,
}

/// A directory at the top of the mount.
fn top(node: &RunningNode, view: &dyn MetaView, name: &str) -> Result<Attr> {
    let found = look_up(view, &[node.paths.subdir.as_slice(), &[name.into()]].concat());
    found.map_err(|e| e.context(format!("find {}", node.paths.mount.join(name).display())))
}

/// Fails if a directory above the cache would open it again, or lets users rename it.
fn check_above(node: &RunningNode, view: &dyn MetaView, shared: &HashSet<InodeId>) -> Result<()> {
    for depth in 0..=node.paths.subdir.len() {
        let names = &node.paths.subdir[..depth];
        let dir = look_up(view, names)?;
        let shown = node.paths.describe(&names.join(&b'/'));
        if shared.contains(&dir.ino) || dir.uid != 0 || dir.mode & 0o022 != 0 && dir.mode & STICKY == 0 {
            let reason = format!(
                "users could replace the cache through {shown}; stop sharing that (`hfcache share clear`), give it to root, and \
                 run `chmod +t` on it"
            );
            return Err(Error::new(Kind::Invalid, reason));
        }
    }
    Ok(())
}

#[derive(Serialize, Deserialize)]
pub struct TurnOn {
    pub dry_run: bool,
}

impl AdminRequest for TurnOn {
    const OP: &str = "managed-on";
    type Reply = Converted;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Converted> {
        progress.during(self.convert(node, progress)).await
    }
}

impl TurnOn {
    async fn convert(self, node: &RunningNode, progress: &Progress) -> Result<Converted> {
        let meta = node.meta.as_ref();
        let managed_writer = node.authorized_writer()?;
        let look = |view: &dyn MetaView| {
            let shared: HashSet<InodeId> = view.shares()?.into_iter().map(|(dir, _)| dir).collect();
            check_above(node, view, &shared)?;
            Ok((shared, view.usage(Subject::Tree(top(node, view, HUB)?.ino))?.bytes))
        };
        let (_, total) = meta.read(QUORUM_TIMEOUT, look).await?;
        let done = AtomicU64::new(0);
        let report =
            |size| progress.try_send(Hashed { done: done.fetch_add(size, Ordering::Relaxed) + size, total });
        let conversion = managed_writer.conversion(&report);
        // Users go on working during the long part. The second look only reads what they have changed
        // meanwhile.
        let found = conversion.verify().await?;
        if self.dry_run {
            return Ok(Converted::new(&found, true));
        }
        let (shared, _) = meta.read(QUORUM_TIMEOUT, look).await?;
        let old = managed_writer.settings().await?;
        let mut removed_links = conversion.make_read_only(&shared).await?;
        let found = conversion.verify().await?;
        for file in &found.defective {
            tracing::warn!(repo = %file.repo, commit = file.commit, path = file.path, defect = file.defect.name(), "found a wrong file");
        }
        conversion.clean(&found).await?;
        hfcache_gateway::unshare_blobs(&node.cache()?.requests).await?;
        for name in DERIVED {
            let Ok(dir) = top(node, meta.read_stale().as_ref(), name) else { continue };
            if shared.contains(&dir.ino) {
                meta.commit(Op::SetShare { dir: dir.ino, share: None }).await?;
            }
            // Those who could create something in it still can.
            let set = SetAttr { mode: Some(dir.mode & 0o777 | STICKY), uid: Some(0), ..SetAttr::default() };
            meta.commit(Op::SetAttr { ino: dir.ino, set }).await?;
        }
        let turned_on_trash = old.is_none() && meta.read_stale().trash_retention()? == 0;
        if turned_on_trash {
            meta.commit(Op::SetTrash { retention: TRASH }).await?;
        }
        managed_writer.put_settings(&old.unwrap_or_default()).await?;
        tracing::info!(target: "hfcache_audit", "the cache is managed now");
        node.cache_space()?.make_records().await?;
        removed_links.truncate(NAMES_MAX);
        Ok(Converted { removed_links, turned_on_trash, ..Converted::new(&found, false) })
    }
}

#[derive(Serialize, Deserialize)]
pub struct TurnOff {}

#[derive(Serialize, Deserialize)]
pub struct TurnedOff {
    managed: bool,
}

impl AdminRequest for TurnOff {
    const OP: &str = "managed-off";
    type Reply = TurnedOff;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<TurnedOff> {
        let meta = node.meta.as_ref();
        let shares = meta.read(QUORUM_TIMEOUT, |view| view.shares()).await?;
        let (hub, share) = progress.during(node.authorized_writer()?.release(shares.len())).await?;
        meta.commit(Op::SetShare { dir: hub.ino, share: Some(share) }).await?;
        for name in DERIVED {
            // What is in them keeps its permissions, so the directories of users stay private.
            let Ok(dir) = top(node, meta.read_stale().as_ref(), name) else { continue };
            let group = (dir.mode & 0o007 == 0).then_some(dir.gid);
            meta.commit(Op::SetShare { dir: dir.ino, share: Some(Share { group }) }).await?;
        }
        open_below(meta, &hub, share, false, progress).await?;
        tracing::info!(target: "hfcache_audit", "the cache is a shared directory now");
        Ok(TurnedOff { managed: false })
    }
}
