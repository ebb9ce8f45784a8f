//! `hfcache bundle import`.

use super::Output;
use super::backup::{Takeover, cluster_of, removed_since};
use super::mirror::{ImportedMirror, MirrorTarget};
use crate::commands::cache::managed::changes::{HubQuestions, ManagedCache};
use crate::commands::cache::readers::ReaderNames;
use crate::commands::cache::stored::is_in_cluster;
use crate::commands::cache::{describe_not_moved, for_import, managed, node_with_cache};
use crate::commands::client::NodeChoice;
use crate::commands::prelude::*;
use hfcache_bundle::{
    Bundle, BundleArchive, BundleImport, ImportScope, ImportedReaders, Manifest, RefChange, RestoredSoFar,
    lacking,
};
use hfcache_cache::PlainCache;
use hfcache_gateway::Sharing;
use hfcache_layout::{HUB, ReaderList, Readers, RepoAt, RepoId};
use hfcache_node::handlers::cache::changes::{Action, ChangeReaders};
use hfcache_node::handlers::diagnose::status::GetNodeInfo;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{IsTerminal, copy, sink, stdin};

#[derive(Debug, Args)]
#[command(
    after_help = "Each file is checked before it appears in the cache, and branches change last. If the command is \
    interrupted, repeat it to continue.\n\n\
    A repository that was restricted in a cluster keeps its readers. One that is gated or private on the Hub stays closed, and so \
    does one about which the bundle says nothing. The summary says who can read what.\n\n\
    From a backup, everything that is undamaged is restored, with its owners and pins. The command lists the rest, and then \
    exits with status 1. A repository that somebody has removed since the backup is only restored if you name it.\n\n\
    With --cache DIR outside of a cluster, a backup is unpacked: its repositories into DIR, and its mirror into DIR/imported.\n\n\
    EXAMPLES:\n  \
    hfcache bundle import /media/usb/models --key hfcache-bundle.pub\n  \
    hfcache bundle import /media/usb/models --unsigned --dry-run\n  \
    hfcache bundle import /media/usb/models meta-llama/Llama-3.1-8B --unsigned --public\n  \
    hfcache bundle import /mnt/backup/hfcache bob/thesis --unsigned\n  \
    tar -c --sort=name models | ssh login hfcache bundle import -"
)]
pub struct ImportBundle {
    /// Directory of the bundle, or - for a sorted tar archive of it on standard input
    bundle: PathBuf,
    /// Only these repositories: org/name, datasets/org/name
    #[arg(value_name = "REPO")]
    repos: Vec<RepoAt>,
    /// Cache to import into [default: that of the running node]
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
    #[command(flatten)]
    node: NodeChoice,
    #[command(flatten)]
    trust: super::keys::Trust,
    /// Import without checking who created the bundle
    #[arg(long, conflicts_with = "keys")]
    unsigned: bool,
    /// Move existing branches to the commits in the bundle
    #[arg(long)]
    update_refs: bool,
    /// Let everybody read gated repositories, and the private ones that you name
    #[arg(long)]
    public: bool,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Imported<'a> {
    dry_run: bool,
    cache: PathBuf,
    files: u64,
    bytes: u64,
    refs: &'a [RefChange],
    /// The repositories of a backup that are missing or incomplete, with the reasons.
    failed: BTreeMap<String, String>,
    /// The repositories whose commits stay removed.
    removed: Vec<String>,
    repositories: Vec<RepoReaders>,
    mirror: Option<ImportedMirror>,
}

#[derive(Serialize)]
struct RepoReaders {
    repository: String,
    /// `None` is everybody.
    readers: Option<ReaderList>,
    /// Why not everybody can read it.
    reason: Option<&'static str>,
    #[serde(skip)]
    does_hub_admit: bool,
}

/// `main of org/model: 0123abcd → 4567cdef`.
fn describe(change: &RefChange) -> String {
    let short = |commit: &str| commit.chars().take(8).collect::<String>();
    let name = format!("{} of {}", change.name, change.repository);
    let new = short(&change.new);
    let Some(old) = change.old.as_deref().map(short) else { return format!("{name}: {new} (new)") };
    match change.reason {
        Some(reason) => format!("{name}: stays at {old}, because {}", describe_not_moved(reason)),
        None if change.kept => format!("{name}: stays at {old}; use --update-refs to move it to {new}"),
        None => format!("{name}: {old} -> {new}"),
    }
}

/// Says who can read which repositories, and how to let others in.
fn describe_readers(all: &[RepoReaders], is_dry_run: bool, is_cluster: bool) -> Vec<String> {
    let can = if is_dry_run { "would be able to" } else { "can" };
    let names = ReaderNames::of(all.iter().map(|repo| &repo.readers));
    let (public, closed): (Vec<_>, Vec<_>) = all.iter().partition(|repo| repo.readers.is_none());
    let mut lines = Vec::new();
    if !public.is_empty() {
        let named = first_names(public.iter().map(|repo| &repo.repository));
        lines.push(format!("Everybody {can} read {named}."));
    }
    for RepoReaders { repository, readers, reason, does_hub_admit } in &closed {
        let others =
            if *does_hub_admit { " Others get in with a token that has access on the Hub." } else { "" };
        let reason = reason.unwrap_or_default();
        lines
            .push(format!("Only {} {can} read {repository}, because {reason}.{others}", names.some(readers)));
    }
    if !closed.is_empty() {
        let advice = if is_cluster {
            "`hfcache share repo` lets others in. To let everybody in, repeat the import with --public; a private \
             repository must then be named, too."
        } else {
            "To let others in, change the permissions of the repository's directory, or import it with --public into a \
             cache that lacks it."
        };
        lines.push(advice.to_owned());
    }
    lines
}

impl Imported<'_> {
    fn describe(&self, is_cluster: bool) -> String {
        let mut lines = Vec::new();
        if self.files == 0 && self.refs.iter().all(|change| change.kept) {
            let is_all = self.failed.is_empty()
                && self.removed.is_empty()
                && self.mirror.as_ref().is_none_or(ImportedMirror::was_whole);
            lines.push(
                if is_all {
                    "Everything in the bundle is in the cache."
                } else {
                    "Nothing else is missing in the cache."
                }
                .to_owned(),
            );
        } else {
            let verb = if self.dry_run { "Would import" } else { "Imported" };
            let files = count(self.files, "new file", "new files");
            lines.push(format!("{verb} {files} ({}) into {}.", bytes(self.bytes), self.cache.display()));
        }
        lines.extend(self.refs.iter().map(|change| format!("  {}", describe(change))));
        lines.extend(self.mirror.as_ref().and_then(|mirror| mirror.describe(self.dry_run)));
        lines.extend(describe_readers(&self.repositories, self.dry_run, is_cluster));
        join_lines(lines)
    }
}

impl ImportBundle {
    /// The cache, and its node if it is managed.
    fn target(&self) -> Result<(PlainCache, Option<ManagedCache>)> {
        let not_found = match self.cache.clone().map_or_else(|| self.node.cache(), Ok).map(PlainCache::new) {
            Ok(cache) => return managed(&cache).map(|node| (cache, node)),
            Err(e) => e,
        };
        // A node in another container is not among the running ones.
        let client = Client { data: self.node.data.clone(), json: false };
        let path = client.ask(GetNodeInfo {}).map_err(|_| not_found)?.mount.join(HUB);
        if !is_in_cluster(&path).unwrap_or(false) {
            bail!("{} is not mounted here; if the node is starting, repeat the command", path.display());
        }
        let cache = PlainCache::new(&path);
        let node = cache.managed()?.map(|_| ManagedCache { client, path });
        Ok((cache, node))
    }

    /// The repositories that the user has named, by their names in the bundle; `None` if no names were given.
    fn named(&self, manifest: &Manifest, cache: &PlainCache) -> Result<Option<BTreeSet<RepoId>>> {
        let all = manifest.repos()?;
        let find = |at: &RepoAt| {
            if at.revision.is_some() {
                bail!("{at}: only whole repositories can be imported; leave out @REVISION");
            }
            let is_spelled =
                |id: &&RepoId| id.kind == at.id.kind && id.name.eq_ignore_ascii_case(&at.id.name);
            let is_renamed = |id: &&RepoId| cache.find(id).is_ok_and(|repo| repo.id == at.id);
            let found = all
                .get(&at.id)
                .or_else(|| all.iter().find(is_spelled))
                .or_else(|| all.iter().find(is_renamed));
            found.cloned().with_context(|| {
                format!("the bundle has no {at}; `hfcache bundle inspect` lists what it has")
            })
        };
        let named = self.repos.iter().map(find).collect::<Result<BTreeSet<_>>>()?;
        Ok(Some(named).filter(|named| !named.is_empty()))
    }

    /// Fails unless the user may import all of it.
    fn scope(
        &self,
        manifest: &Manifest,
        cache: &PlainCache,
        node: Option<&ManagedCache>,
    ) -> Result<ImportScope> {
        let mut scope = ImportScope {
            named: self.named(manifest, cache)?,
            is_public: self.public,
            ..ImportScope::default()
        };
        let Some(node) = node else { return Ok(scope) };
        if manifest.backup_of.is_none() || !rustix::process::geteuid().is_root() {
            let names =
                manifest.repositories.iter().map(|repo| repo.id()).collect::<Result<BTreeSet<_>, _>>()?;
            for name in names.iter().filter(|name| scope.has(name)) {
                node.ask(name, Action::Check)?;
                node.ask(name, Action::CheckName)?;
            }
            return Ok(scope);
        }
        let removed = removed_since(&node.client, manifest)?;
        let (source, generation) = cluster_of(&node.client)?;
        scope.restored =
            (!manifest.is_backup_of(&source, generation)).then(|| RestoredSoFar::new(cache, manifest));
        let Some(named) = &scope.named else {
            scope.is_repair = !self.update_refs;
            return Ok(ImportScope { removed, ..scope });
        };
        let restricted = manifest.restricted();
        for id in
            named.intersection(&removed).filter(|id| manifest.is_of_cluster() && !restricted.contains_key(id))
        {
            if !cache.find(id)?.exists()? {
                note(&format!(
                    "{id} was public at the time of the backup, so everybody can read it again; `hfcache share repo {id} --public --remove` makes it private"
                ));
            }
        }
        Ok(scope)
    }

    /// Opens what an earlier import has closed, if `--public` asks for that, and returns who can read what.
    fn settle_readers(
        &self,
        import: &BundleImport<'_>,
        node: Option<&ManagedCache>,
    ) -> Result<Vec<RepoReaders>> {
        let mut all = Vec::new();
        for (id, ImportedReaders { readers, reason, is_to_open }) in import.readers() {
            let does_hub_admit = matches!(readers, Readers::Upstream(_));
            let readers = match node {
                Some(node) if is_to_open => {
                    let open = ChangeReaders { change: Sharing::MakePublic, dry_run: self.dry_run };
                    node.ask(&id, open).with_context(|| format!("open {id} to everybody"))?
                }
                _ => readers.list(),
            };
            let reason = readers.is_some().then_some(reason);
            all.push(RepoReaders { repository: id.to_string(), readers, reason, does_hub_admit });
        }
        Ok(all)
    }

    pub fn run(self) -> Result<u8> {
        let is_piped = self.bundle == Path::new("-");
        let mut archive = BundleArchive::new(stdin());
        let (bundle, parts) = if !is_piped {
            (Bundle::open(&self.bundle)?, None)
        } else if stdin().is_terminal() {
            bail!("standard input is a terminal; use: tar -c --sort=name BUNDLE | hfcache bundle import -");
        } else {
            let (bundle, parts) = archive.open(tempfile::tempfile().context("create a file in TMPDIR")?)?;
            (bundle, Some(parts))
        };
        let key = if self.unsigned { None } else { Some(self.trust.require(&bundle)?) };
        let mut manifest = bundle.manifest()?;
        let (cache, node) = self.target()?;
        if bundle.uses_copy {
            note("the manifest is damaged or missing, so this uses its copy");
        }
        let cache = for_import(cache, node.as_ref());
        // The node of a shared directory can ask the Hub and change readers, too.
        let any_node = node.clone().or_else(|| node_with_cache(cache.path()));
        let is_restore = node.is_some() && rustix::process::geteuid().is_root();
        lacking(&manifest)?.iter().for_each(|files| note(&escape(&format!("the backup lacks {files}"))));
        if any_node.is_none() && manifest.backup_of.is_some() {
            for id in manifest.leave_out_withdrawn()? {
                note(&format!(
                    "left out what is withdrawn of {id}, because only a cluster can keep that closed"
                ));
            }
        }
        let mut scope = self.scope(&manifest, &cache, node.as_ref())?;
        if let Some(hub) = any_node.clone().map(HubQuestions::new) {
            scope.gateway = Some(Box::new(move |id| hub.ask(id)));
        }
        let mut import = BundleImport::plan_some(&bundle, &cache, &manifest, self.update_refs, &scope)?;
        if self.dry_run && !is_piped && manifest.backup_of.is_some() {
            import
                .open_parts()
                .iter()
                .for_each(|error| note(&format!("not all of that may come back: {error}")));
        }
        if !self.dry_run {
            if manifest.backup_of.is_some()
                && manifest.bans.keeps_anything_out()
                && any_node.is_some()
                && !is_restore
            {
                bail!(
                    "the backup has withdrawals or rules, so only root can import it, and only into a managed cache; \
                     --cache DIR unpacks it outside of the cluster"
                );
            }
            let takeover = node.as_ref().zip(scope.restored.as_ref());
            let takeover = takeover.map(|(node, restored)| Takeover {
                client: &node.client,
                manifest: &manifest,
                restored,
            });
            if let Some(takeover) = &takeover {
                takeover.begin()?;
            }
            let settings = |first| match &takeover {
                Some(all) if scope.named.is_none() => all.settings(first),
                _ => Ok(0),
            };
            let first = settings(true)?;
            let bar = self.output.bar(import.bytes(), "importing")?;
            let source = bundle.source(key.as_ref());
            let done = match parts {
                Some(parts) => import.run_from(parts, &source, &|n| bar.inc(n)),
                None => import.run(source, &|n| bar.inc(n)),
            };
            bar.finish_and_clear();
            done?;
            if first + settings(false)? > 0 {
                note(
                    "this also restores the settings, quotas and limits of the backup, unless the cluster has its own",
                );
            } else if !is_restore && !manifest.settings.is_empty() {
                note(
                    "the settings of the backup, and the paths of what it leaves out, only come back in a managed cache",
                );
            }
            if is_piped {
                // Otherwise, the sender would fail with a broken pipe.
                copy(&mut stdin(), &mut sink())?;
            }
        }
        let mut mirror = None;
        if manifest.mirror.is_some() && scope.named.is_none() {
            let target = match &any_node {
                _ if is_piped => {
                    MirrorTarget::Nowhere("it cannot come through a pipe; name the directory of the backup")
                }
                Some(node) if is_restore => MirrorTarget::Cluster { node, is_own: scope.restored.is_none() },
                Some(_) => MirrorTarget::Nowhere(
                    "that needs root and a managed cache; --cache DIR unpacks it elsewhere",
                ),
                None => MirrorTarget::Directory,
            };
            let bar = self.output.bar(0, "restoring the mirror")?;
            mirror = Some(target.import((&bundle, &manifest), &cache, self.dry_run, &bar));
        }
        let imported = Imported {
            mirror,
            repositories: self.settle_readers(&import, any_node.as_ref())?,
            dry_run: self.dry_run,
            cache: cache.path().to_owned(),
            files: import.files() as u64,
            bytes: import.bytes(),
            refs: import.refs(),
            failed: import.failed().into_iter().map(|(id, reason)| (id.to_string(), reason)).collect(),
            removed: import.withheld().iter().map(RepoId::to_string).collect(),
        };
        self.output.show(&imported, || imported.describe(any_node.is_some()))?;
        import.notes().iter().for_each(|text| note(text));
        for (repo, file) in import.unpublished() {
            note(&escape(&match &file.denial {
                Some(reason) => format!("left out of {repo}: {reason}"),
                None => format!(
                    "left out {} of {repo}, which the Hub has not published in this commit",
                    file.path
                ),
            }));
        }
        for name in &imported.removed {
            note(&format!(
                "{name}: what was removed since the backup stays removed; name the repository to bring it back"
            ));
        }
        imported.failed.iter().for_each(|(name, reason)| note(&format!("{name} is not complete: {reason}")));
        imported.mirror.iter().for_each(ImportedMirror::note_losses);
        let has_failed =
            !imported.failed.is_empty() || imported.mirror.as_ref().is_some_and(ImportedMirror::has_failed);
        Ok((has_failed || import.unpublished().iter().any(|(_, file)| file.differs)).into())
    }
}
