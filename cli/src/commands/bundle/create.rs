//! `hfcache bundle create` and `hfcache bundle have`.

use super::backup::{begin_backup, check_place_of_backup};
use super::download::{DownloadArgs, Downloaded};
use super::hub::{HubQuestions, is_offline};
use super::inspect::{InspectedRepo, Summary};
use super::keys::KEY_MAX;
use super::{Output, own_cache, source};
use crate::commands::cache::bring::bring;
use crate::commands::cache::stored::is_in_cluster;
use crate::commands::cache::{LockOption, node_with_cache};
use crate::commands::client::NodeChoice;
use crate::commands::prelude::*;
use crate::parse::read_text;
use hfcache_bundle::{
    BackedUp, BackupNode, Bundle, BundlePlan, BundleSigner, CacheBackup, Chosen, Have, blobs_of,
};
use hfcache_cache::{FoundRepo, PlainCache};
use hfcache_layout::weights::roles::is_paper;
use hfcache_layout::{RepoAt, RepoKind};
use hfcache_node::handlers::cache::changes::Action;
use hfcache_node::units::parse_size;
use std::collections::BTreeSet;

/// Largest list of blobs, with four million of them.
const HAVE_MAX: u64 = 256 << 20;

#[derive(Debug, Args)]
#[command(
    after_help = "Without @REVISION, packs the branch main. Each file is checked, and the same content is packed once. If the \
    command is interrupted, repeat it to continue.\n\n\
    With --lock, a commit needs only one format of its weights, and the cluster first downloads what it lacks, as for a pin.\n\n\
    Downloads go to your own cache, and use HF_ENDPOINT and your token. If one fails, the others are packed, and the exit status \
    is 1.\n\n\
    The bundle records whether each repository is public, gated or private, and which files it has. The command \
    asks the Hub for what the cache does not say. HF_HUB_OFFLINE=1 forbids this.\n\n\
    EXAMPLES:\n  \
    hfcache bundle create --from wanted.txt --sign hfcache-bundle.key -o /media/usb/wanted\n  \
    hfcache bundle create --folder ./checkpoint --as org/name -o /media/usb/mine\n  \
    hfcache bundle create org/model datasets/org/data@v2 -o /media/usb/first\n  \
    hfcache bundle create --all --since /media/usb/first --split 4GiB -o /media/usb/second\n  \
    hfcache bundle create --backup -o /backup/hfcache"
)]
pub struct CreateBundle {
    /// Repositories to pack: ORG/NAME, datasets/ORG/NAME, spaces/ORG/NAME, each with an optional @REVISION
    #[arg(value_name = "REPO", required_unless_present_any = ["all", "from", "folder", "backup", "lock"])]
    repos: Vec<RepoAt>,
    #[command(flatten)]
    lock: LockOption,
    /// Pack all branches and tags of all repositories
    #[arg(long, conflicts_with_all = ["repos", "lock"])]
    all: bool,
    /// Save everything that cannot be downloaded again, with its history, readers and owners, and the mirror. Repeat it with the
    /// same directory to bring that up to date
    #[arg(long, conflicts_with_all = ["repos", "lock", "all", "folder", "downloads", "since", "have", "partial", "complete"])]
    backup: bool,
    /// Pack a git clone or another folder with the files of one repository, as `hfcache import` takes it
    #[arg(long, value_name = "DIR", conflicts_with_all = ["repos", "lock", "all", "cache", "downloads"])]
    folder: Option<PathBuf>,
    /// The name of that repository
    #[arg(long = "as", value_name = "REPO", requires = "folder")]
    name: Option<RepoAt>,
    /// Assume that each revision has all its files if neither the cache nor the Hub lists them. Wrong after `load_dataset`
    #[arg(long)]
    complete: bool,
    /// Directory to create
    #[arg(long = "output", short = 'o', value_name = "DIR", required_unless_present = "dry_run")]
    dir: Option<PathBuf>,
    /// Only show how large the bundle would be; download and write nothing
    #[arg(long, conflicts_with = "backup")]
    dry_run: bool,
    /// Cache to read [default: that of the running node, or else HF_HUB_CACHE]
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
    #[command(flatten)]
    node: NodeChoice,
    /// Leave out files of an earlier bundle; its manifest.json is enough; can be repeated
    #[arg(long, value_name = "BUNDLE")]
    since: Vec<PathBuf>,
    /// Leave out files in a list from `hfcache bundle have`; large ones are not even downloaded
    #[arg(long, value_name = "LIST")]
    have: Option<PathBuf>,
    /// Keep all files of the bundle smaller than this, such as 4GiB for FAT32
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    split: Option<u64>,
    /// Compress the parts; bf16 weights shrink by a third. Only hfcache can unpack them then
    #[arg(long)]
    compress: bool,
    /// Accept repositories of which files are missing in the cache
    #[arg(long)]
    partial: bool,
    /// Sign with this secret key, from `hfcache bundle keygen` or `minisign -G`
    #[arg(long, value_name = "KEY")]
    sign: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    download: DownloadArgs,
}

#[derive(Serialize)]
struct Created {
    #[serde(flatten)]
    summary: Summary,
    /// What could not be downloaded or saved, and why.
    failed: Vec<String>,
}

/// What to pack.
#[derive(Default)]
struct Choice {
    chosen: Chosen,
    is_in_cluster: bool,
    /// See [`Downloaded::files`].
    downloaded: BTreeSet<String>,
    /// What could not be downloaded, and why.
    failed: Vec<String>,
}

impl CreateBundle {
    pub fn run(mut self) -> Result<u8> {
        let locked = self.lock.targets()?;
        self.repos.extend(locked.iter().cloned());
        let key = self.sign.as_deref().map(|path| read_text(path, KEY_MAX)).transpose()?;
        let signer = key.as_deref().map(BundleSigner::new).transpose()?;
        let dir = if self.dry_run { None } else { self.dir.as_deref() };
        if let Some(dir) = dir {
            if self.backup {
                return self.back_up(dir, signer.as_ref());
            }
            // Before hours of downloads.
            if dir.join("manifest.json").exists() {
                bail!(
                    "{0} already has a manifest.json; choose an empty directory. With --since {0}, the new bundle only has what that one lacks",
                    dir.display()
                );
            }
        }
        let have = self.left_out()?;
        if self.dry_run && self.download.is_wanted() {
            let cache = PlainCache::new(self.cache.clone().map_or_else(own_cache, Ok)?);
            let Downloaded { blobs, failed, .. } =
                self.download.run(&self.repos, &have, &cache, &self.output, true)?;
            return self.show_size(blobs.values().sum(), failed);
        }
        let Choice { mut chosen, is_in_cluster, downloaded, mut failed } = self.choose(&have, &locked)?;
        // A job has only fetched the files that it loads.
        if !locked.is_empty() {
            chosen.require_only_needed_files();
        }
        let hub = HubQuestions::default();
        if dir.is_some() {
            chosen.ask_hub(is_in_cluster, &|id, commit| hub.visibility(id, commit));
            chosen.fetch_lists(&|id, commit| hub.list(id, commit));
        }
        if self.complete {
            chosen.assume_complete()?;
        }
        chosen
            .skipped()
            .iter()
            .for_each(|file| note(&format!("skipped {file}, which does not belong to it")));
        let partial = self.partial || self.download.is_wanted();
        let mut plan =
            BundlePlan::new(&chosen, &have, self.split.map(|size| size.saturating_sub(1)), partial)?;
        let Some(dir) = dir else { return self.show_size(plan.bytes(), failed) };
        if self.compress {
            plan.compress();
        }
        let bar = self.output.bar(plan.bytes(), "packing")?;
        let manifest = plan.write(dir, signer.as_ref(), &|n| bar.inc(n));
        bar.finish_and_clear();
        let manifest = manifest?;
        let summary = Summary::new(&manifest, signer.is_some());
        let unlisted: Vec<_> = summary
            .repositories
            .iter()
            .filter(|repo| !repo.complete_list)
            .map(|repo| repo.repository.clone())
            .collect();
        let left_out = failed.len() as u64;
        // A model loads without its list, but a dataset would make the trip in vain.
        let is_dataset = |name: &str| name.parse().is_ok_and(|at: RepoAt| at.id.kind == RepoKind::Dataset);
        for name in unlisted.iter().filter(|name| is_dataset(name) && !is_offline()) {
            let failure = format!("{name}: the Hub has not sent its list of files");
            note(&escape(&failure));
            failed.push(failure);
        }
        for repo in &summary.repositories {
            failed.extend(self.check_against_list(repo, &downloaded));
        }
        let created = Created { summary, failed };
        let Created { summary, failed } = &created;
        hub.note_unknown(summary.unknown());
        self.output.show(&created, || {
            let mut text = format!("Created {}: {}", dir.display(), summary.describe_size());
            if !unlisted.is_empty() {
                text += &format!(
                    "\nThe bundle has no list of the files of {}, so `load_dataset` and downloads of a whole repository may fail after \
                     its import. Create it where the Hub answers.",
                    count(unlisted.len() as u64, "repository", "repositories")
                );
            }
            text.extend(summary.closed().iter().map(|line| format!("\n{line}")));
            if manifest.is_guarded() {
                text += "\nIt has restricted repositories, so only you may read its files.";
            }
            if signer.is_none() {
                text += "\nThe bundle is not signed, so it can only be imported with --unsigned.";
            }
            if left_out > 0 {
                text += &format!("\n{} not in it.", count(left_out, "request is", "requests are"));
            }
            text
        })?;
        Ok((!failed.is_empty()).into())
    }

    /// Names the listed files that a commit lacks in the bundle. That is a failure unless somebody has left them out.
    fn check_against_list(&self, repo: &InspectedRepo, downloaded: &BTreeSet<String>) -> Option<String> {
        let is_download = self.download.is_wanted();
        let is_lacking = |path: &&String| {
            if is_download {
                downloaded.contains(&format!("{}@{}/{path}", repo.repository, repo.commit))
            } else {
                !is_paper(path)
            }
        };
        let names = first_names(repo.missing.iter().filter(is_lacking));
        if names.is_empty() {
            return None;
        }
        let sentence =
            format!("the bundle lacks {names} of {}, and jobs that need them will fail", repo.repository);
        if is_download {
            note(&escape(&format!(
                "{sentence}; remove that repository from your own cache, and pack it again"
            )));
        } else if self.partial || self.lock.is_given() {
            note(&escape(&sentence));
            return None;
        } else {
            note(&escape(&format!("{sentence}; --download gets them, and --partial accepts that")));
        }
        Some(sentence)
    }

    fn show_size(&self, size: u64, failed: Vec<String>) -> Result<u8> {
        let status = u8::from(!failed.is_empty());
        let unknown = if self.download.is_wanted() {
            " Base models and code from other repositories are not counted."
        } else {
            ""
        };
        let text = || format!("The bundle would have {} before compression.{unknown}", bytes(size));
        self.output.show(&serde_json::json!({ "bytes": size, "failed": failed }), text).map(|()| status)
    }

    fn back_up(&self, dir: &Path, signer: Option<&BundleSigner>) -> Result<u8> {
        if self.download.has_patterns() {
            bail!("a backup has all files; leave out --include and --exclude");
        }
        let cache = source(self.cache.as_deref(), &self.node)?;
        check_place_of_backup(dir, &cache)?;
        let (source, node) = begin_backup(&cache)?;
        let hub = HubQuestions::default();
        let backup = CacheBackup {
            ask_hub: &|id, commit| hub.visibility(id, commit),
            cache: &cache,
            node: node.as_ref().map(|node| node as &dyn BackupNode),
            source,
            part_max: self.split.map(|size| size.saturating_sub(1)),
            compress: self.compress,
            signer,
        };
        let bar = self.output.bar(0, "saving")?;
        let done = backup.run(dir, &|n| bar.inc_length(n), &|n| bar.inc(n));
        bar.finish_and_clear();
        let BackedUp { manifest, written, failed, replaced, unnamed } = done?;
        if unnamed > 0 {
            note(&format!(
                "the backup has no room for the names of {unnamed} of the commits that the Hub has"
            ));
        }
        for tree in manifest.trees_in_place() {
            note(&format!(
                "the backup leaves out the models that were imported in place from {tree}; back up that directory, too"
            ));
        }
        if let Some(mirror) =
            manifest.mirror.as_ref().filter(|mirror| mirror.left_out > 0 && failed.is_empty())
        {
            note(&format!(
                "the backup leaves out the content of {} of the mirror; back up the trees that were imported in place, too",
                count(mirror.left_out, "file", "files")
            ));
        }
        replaced.iter().for_each(|part| {
            note(&format!("{part} was damaged or missing, and is replaced; check the disk of the backup"))
        });
        if failed.is_empty()
            && let Some(node) = node
        {
            node.note_success();
        }
        failed.iter().for_each(|what| note(&format!("could not save {what}")));
        let created = Created { summary: Summary::new(&manifest, signer.is_some()), failed };
        hub.note_unknown(created.summary.unknown());
        self.output.show(&created, || {
            format!(
                "Saved {} of new content in {}: {}",
                bytes(written),
                dir.display(),
                created.summary.describe_size()
            )
        })?;
        Ok((!created.failed.is_empty()).into())
    }

    fn choose(&self, have: &Have, locked: &[RepoAt]) -> Result<Choice> {
        if self.download.is_wanted() {
            let cache = PlainCache::new(self.cache.clone().map_or_else(own_cache, Ok)?);
            std::fs::create_dir_all(cache.path())
                .with_context(|| format!("create {}", cache.path().display()))?;
            let Downloaded { commits, files: downloaded, failed, .. } =
                self.download.run(&self.repos, have, &cache, &self.output, false)?;
            if commits.is_empty() {
                bail!("nothing was downloaded, so there is nothing to pack");
            }
            return Ok(Choice {
                chosen: Chosen::in_cache(&cache, &commits)?,
                is_in_cluster: false,
                downloaded,
                failed,
            });
        }
        if self.download.has_patterns() {
            bail!("--include and --exclude choose what to download; add --download");
        }
        let Some(folder) = &self.folder else {
            let cache = match source(self.cache.as_deref(), &self.node) {
                Err(error) if !self.all => {
                    bail!("{error:#}\nTo get the repositories from the Hub instead, add --download.")
                }
                cache => cache?,
            };
            for name in if self.all { cache.others()? } else { Vec::new() } {
                note(&format!("skipped {name}, which is no repository"));
            }
            if !self.partial && !self.dry_run {
                self.bring_locked(&cache, locked)?;
            }
            let chosen = Chosen::in_cache(&cache, &self.repos)?;
            return Ok(Choice { chosen, is_in_cluster: is_in_cluster(cache.path())?, ..Choice::default() });
        };
        let found = FoundRepo::in_folder(folder, self.name.clone().map(|at| at.id));
        let mut chosen = Chosen::default();
        chosen.add_all(found.with_context(|| format!("read {}", folder.display()))?);
        Ok(Choice { chosen, ..Choice::default() })
    }

    /// Has the node of a cache download what the commits of a lock file lack.
    fn bring_locked(&self, cache: &PlainCache, locked: &[RepoAt]) -> Result<()> {
        let Some(node) = node_with_cache(cache.path()) else { return Ok(()) };
        for at in locked {
            let (repo, commit) = (cache.find(&at.id)?.id, at.revision.clone().unwrap_or_default());
            let action = Action::Bring { commit, only: None };
            // Packing fails if a file is needed, and the other side does not have it.
            if let Err(error) = bring(&node.client, &repo, action, self.output.quiet) {
                note(&format!("files of {at} are missing: {error:#}"));
            }
        }
        Ok(())
    }

    /// The blobs that the other side has.
    fn left_out(&self) -> Result<Have> {
        let mut have = Have::default();
        for bundle in &self.since {
            have.add_bundle(&Bundle::open(bundle)?.manifest()?)?;
        }
        if let Some(path) = &self.have {
            let text = read_text(path, HAVE_MAX)?;
            have.add_list(&text).map_err(|e| e.context(path.display().to_string()))?;
        }
        Ok(have)
    }
}

#[derive(Debug, Args)]
#[command(
    after_help = "The list has one hash per line. Carry it to the machine that creates the next bundle.\n\n\
    EXAMPLE:\n  hfcache bundle have > /media/usb/have.txt"
)]
pub struct ListBlobs {
    /// Cache to list [default: that of the running node, or else HF_HUB_CACHE]
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
    #[command(flatten)]
    node: NodeChoice,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl ListBlobs {
    pub fn run(self) -> Result<u8> {
        let blobs = blobs_of(&source(self.cache.as_deref(), &self.node)?)?;
        let list = || blobs.iter().map(String::as_str).collect::<Vec<_>>().join("\n");
        Output { json: self.json, quiet: false }.show(&blobs, list)?;
        Ok(0)
    }
}
