//! A backup is a bundle with everything that cannot be downloaded again, which each run brings up to date.
//! Parts never change. A run adds new ones, replaces the manifest, and only then removes those that it no
//! longer needs. So the last backup stays usable, whenever a run ends.

use super::create::{BundlePlan, create_file, put_draft, remove};
use super::manifest::bans::Bans;
use super::manifest::{MANIFEST_MAX, Manifest};
use super::mirror::pages::SavedMirror;
use super::mirror::save::{MirrorOfBackup, MirrorSurveyor, SurveyedMirror};
use super::old_parts::OldParts;
use super::part::{PartEntry, part_number, plan as plan_parts};
use super::scan::Scan;
use super::scan::source::{Holder, Lost};
use super::scan::visibility::{AskHub, visibility_of};
use super::signature::BundleSigner;
use super::verify::lacking;
use super::{Bundle, BundleProgress, COPY, COPY_SIGNATURE, MANIFEST, SIGNATURE, draft_of, free_space};
use hfcache_base::error::Context;
use hfcache_base::meta::{FileKind, Timestamp};
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::directory::found::{FoundCache, FoundRepo};
use hfcache_cache::cache::directory::place::DiskPlace;
use hfcache_cache::cache::directory::sync::{create_dirs, sync_dir};
use hfcache_cache::cache::directory::{PlainCache, PlainRepo, wait};
use hfcache_cache::cache::records::{Payers, RepoRecords};
use hfcache_gateway::managed::backup::RepoNames;
use hfcache_layout::paths::PINS;
use hfcache_layout::pins::Pin;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::imported::{Author, Restriction};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::{self, File, Permissions, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::SystemTime;

const LOCK: &str = "backup.lock";
/// Without a limit, a part ends with the file that makes it this large, so that a removal frees whole parts.
const PART_SIZE: u64 = 1 << 30;
/// How often to look at what changes while it is read.
const ATTEMPTS: usize = 3;
/// Most blobs in one question to the node.
const QUESTION_MAX: usize = 10_000;

/// What only a node knows about its cache.
pub trait BackupNode {
    /// Each recovery of the cluster raises it.
    fn generation(&self) -> Option<u64>;
    /// `None` for a public repository.
    fn restriction(&self, repo: &RepoId) -> Result<Option<Restriction>>;
    /// The user and group for which each of these blobs counts.
    fn payers(&self, repo: &RepoId, blobs: &[String]) -> Result<Vec<(u32, u32)>>;
    /// The repositories that the mount does not list.
    fn absent_repos(&self) -> Result<BTreeSet<RepoId>>;
    fn names(&self, repo: &RepoId) -> Result<RepoNames>;
    fn bans(&self) -> Result<Bans>;
    fn settings(&self) -> Result<Vec<Value>>;
    fn mirror(&self) -> &dyn MirrorOfBackup;
}

/// One run of a backup.
pub struct CacheBackup<'a> {
    pub cache: &'a PlainCache,
    /// `None` for a cache outside of a cluster.
    pub node: Option<&'a dyn BackupNode>,
    /// Only used for a cache outside of a cluster. The backup of a cluster has the readers that it has chosen.
    pub ask_hub: AskHub<'a>,
    /// Tells this cache from all others, above all from the empty one that replaces it.
    pub source: String,
    pub part_max: Option<u64>,
    pub compress: bool,
    pub signer: Option<&'a BundleSigner>,
}

/// What a run has done.
pub struct BackedUp {
    pub manifest: Manifest,
    /// The size of the content that it has added.
    pub written: u64,
    /// What it could not save, and why.
    pub failed: Vec<String>,
    /// The damaged parts that it has removed.
    pub replaced: Vec<String>,
    /// How many commits without content it has had no room to name.
    pub unnamed: usize,
}

/// A repository as it is now.
struct Surveyed {
    found: FoundRepo,
    /// Commits whose content is left out.
    left_out: BTreeSet<String>,
    records: RepoRecords,
}

fn changed() -> Error {
    Error::new(Kind::Changed, "it changes while it is read; repeat the command")
}

impl CacheBackup<'_> {
    /// `begin` gets the number of bytes that are about to be checked or written.
    pub fn run(&self, dir: &Path, begin: &dyn Fn(u64), progress: BundleProgress<'_>) -> Result<BackedUp> {
        let _lock = lock(dir)?;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let began = Timestamp(now.as_nanos() as i64);
        let saved = self.last(dir)?;
        let mut old = OldParts::check(dir, saved.as_ref().map_or(&[], |saved| &saved.parts), begin, progress);
        let saved_blobs = saved.as_ref().map(Manifest::blobs).transpose()?.unwrap_or_default();
        let mut saved_mirror = None;
        if let Some(saved) = &saved {
            saved_mirror = SavedMirror::read(dir, saved)?;
            old.note_damage(&saved.parts, saved_mirror.as_ref().map_or(&[], |mirror| &mirror.damaged));
        }
        let mut surveyor = self.node.map(|node| MirrorSurveyor::new(node.mirror(), saved_mirror));
        let mut last = saved.clone();
        let mut unreadable = Lost::new();
        let mut written = 0;
        let mut attempts = 1;
        let (mut manifest, mut failed, unnamed) = loop {
            let mirror = surveyor.as_mut().map(|it| it.survey(&unreadable)).transpose()?.unwrap_or_default();
            let (mut scan, mut failed) = self.scan(last.as_ref(), &mirror, &unreadable)?;
            let unnamed = scan.drop_names(MANIFEST_MAX);
            failed.extend(scan.fit_manifest(MANIFEST_MAX));
            failed.extend(mirror.add_to(&mut scan)?);
            let plan = self.plan(&old, scan, last.as_ref(), &mut failed)?;
            begin(plan.bytes());
            written += plan.bytes();
            let (manifest, lost) = plan.write_parts(dir, progress)?;
            // A part that was to be rewritten may have the last good copy.
            let is_step_back = lost.keys().any(|(_, etag)| saved_blobs.contains_key(etag.as_str()));
            if lost.is_empty() || attempts == ATTEMPTS && !is_step_back {
                failed.extend(lost.into_values());
                break (manifest, failed, unnamed);
            }
            if attempts == ATTEMPTS {
                return Err(changed().context("read the cache"));
            }
            // Mostly somebody has removed them meanwhile, and another look finds what has replaced them.
            attempts += 1;
            // So may a part that was to go, of a file of the mirror that has changed.
            let had_version = |(holder, _): &(Holder, String)| matches!((holder, &surveyor), (Holder::Mirror(path), Some(surveyor)) if surveyor.has_saved(path));
            let is_step_back = is_step_back || lost.keys().any(had_version);
            unreadable.extend(lost);
            last = if is_step_back { saved.clone() } else { Some(manifest) };
        };
        let advice =
            "no Hub has that, and the cache has no sound copy; bring it again, or `hfcache rm` that commit";
        failed.extend(lacking(&manifest)?.iter().map(|files| format!("{files}: {advice}")));
        old.number(&mut manifest);
        (manifest.generation, manifest.began) = (self.node.and_then(BackupNode::generation), Some(began));
        manifest.bans = self.node.map(BackupNode::bans).transpose()?.unwrap_or_default();
        manifest.settings = self.node.map(BackupNode::settings).transpose()?.unwrap_or_default();
        self.publish(dir, &manifest)?;
        let needed: HashSet<&str> = manifest.parts.iter().map(|part| part.name.as_str()).collect();
        for name in DiskPlace::new(dir)?.names()? {
            if part_number(name.trim_end_matches(".incomplete")).is_some() && !needed.contains(name.as_str())
            {
                remove(&dir.join(name))?;
            }
        }
        let replaced = old.damaged.iter().filter(|name| !needed.contains(name.as_str())).cloned().collect();
        Ok(BackedUp { manifest, written, failed, replaced, unnamed })
    }

    /// The manifest of the last run.
    fn last(&self, dir: &Path) -> Result<Option<Manifest>> {
        if !dir.join(MANIFEST).try_exists()? && !dir.join(COPY).try_exists()? {
            return Ok(None);
        }
        let explain = |e: Error| {
            Error::new(
                e.kind(),
                format!("cannot continue the backup in {}: {e}. Choose an empty directory", dir.display()),
            )
        };
        let manifest = Bundle::open(dir)?.manifest().map_err(explain)?;
        let is_recovered = manifest
            .generation
            .zip(self.node.and_then(BackupNode::generation))
            .is_some_and(|(then, now)| then != now);
        let what = match &manifest.backup_of {
            Some(source) if *source != self.source => {
                format!("the backup of {source}, and this is {}", self.source)
            }
            Some(_) if is_recovered => {
                "a backup from before the cluster was recovered, and may have the only copy of what that has lost. Import and keep it".to_owned()
            }
            Some(_) if manifest.is_compressed() != self.compress => {
                format!(
                    "a backup that was made {} --compress",
                    if self.compress { "without" } else { "with" }
                )
            }
            Some(_) => return settle_signature(dir).map(|()| Some(manifest)),
            None => "a bundle that is no backup".to_owned(),
        };
        Err(Error::new(Kind::Exists, format!("{} has {what}; choose an empty directory", dir.display())))
    }

    /// Describes everything. One repository that fails does not keep the others from being saved.
    fn scan(
        &self,
        last: Option<&Manifest>,
        mirror: &SurveyedMirror,
        unreadable: &Lost,
    ) -> Result<(Scan, Vec<String>)> {
        let source = FoundCache::new(self.cache).doing(|| format!("open {}", self.cache.path().display()))?;
        let mut surveyed = Vec::new();
        let mut broken = Vec::new();
        let saved =
            last.iter().flat_map(|last| &last.repositories).filter(|old| old.present().next().is_some());
        let saved: HashSet<&str> = saved.map(|old| old.commit.as_str()).collect();
        // Twice, because a repository may be evicted or come back while the mount is listed.
        let absent = || self.node.map(BackupNode::absent_repos).transpose().map(Option::unwrap_or_default);
        let mut ids = absent()?;
        let dirs =
            wait(self.cache.io().list(""))?.into_iter().filter(|(_, kind)| *kind == FileKind::Directory);
        ids.extend(dirs.filter_map(|(name, _)| RepoId::from_directory(name.as_bytes())));
        ids.extend(absent()?);
        for id in ids {
            let repo = self.cache.repo(id);
            let mut outcome = Err(changed());
            for _ in 0..ATTEMPTS {
                outcome = if repo.exists()? { self.survey(&source, &repo, &saved) } else { Ok(None) };
                if outcome.is_ok() {
                    break;
                }
            }
            match outcome {
                Ok(repo) => surveyed.extend(repo),
                Err(error) => broken.push((repo.id, error)),
            }
        }
        let mut scan = Scan::for_backup(
            surveyed.iter().map(|repo| &repo.found),
            last,
            mirror.blob_names(),
            unreadable.clone(),
        );
        for Surveyed { found, left_out, records } in surveyed {
            if self.node.is_none() {
                let commits: Vec<_> = found.commits.iter().collect();
                scan.visibility
                    .insert(found.id.clone(), visibility_of(&found, &commits, false, self.ask_hub));
            }
            scan.add_all(&found, &left_out, records);
            if self.node.is_some() {
                for path in found.added_files() {
                    scan.failed.push(format!(
                        "{path} of {}: it is no file of its commit; import it as a folder",
                        found.id
                    ));
                }
            }
        }
        let mut failed = std::mem::take(&mut scan.failed);
        if let Some(last) = &last {
            scan.keep_lost_files(last);
        }
        for (id, error) in broken {
            failed.push(format!("{id}: {error}"));
            let Some(last) = last else { continue };
            let commits = last.repositories.iter().filter(|repo| repo.id().is_ok_and(|of| of == id));
            scan.repositories.extend(commits.cloned());
            for mut old in last.records.iter().filter(|old| old.id().is_ok_and(|of| of == id)).cloned() {
                // Who has lost access since must not get it back.
                if let Some(Ok(Some(now))) = self.node.map(|node| node.restriction(&id)) {
                    old.records.readers = Some(now.readers);
                }
                scan.records.push(old);
            }
        }
        Ok((scan, failed))
    }

    /// `None` if nothing of it has to be saved. `saved` are the commits of which the last run has files.
    fn survey(
        &self,
        source: &FoundCache,
        repo: &PlainRepo,
        saved: &HashSet<&str>,
    ) -> Result<Option<Surveyed>> {
        let names = self.node.map(|node| node.names(&repo.id)).transpose()?;
        // Branches move last, so the commits of these are complete when they are read.
        let refs = repo.refs()?;
        let commits: BTreeSet<_> = repo.commits()?.into_iter().collect();
        let mut found = source.repo_with(&repo.id, names.as_ref().map(|names| &names.commits))?;
        let mut names = names.unwrap_or_default();
        let left_out = names.left_out();
        found
            .commits
            .retain(|found| commits.contains(&found.commit) || names.commits.contains_key(&found.commit));
        names.refs.extend(refs);
        found.refs = names.refs.into_iter().collect();
        let mut records = std::mem::take(&mut found.records);
        let now = self.node.map(|node| node.restriction(&repo.id)).transpose()?.flatten();
        records.readers = now.or(found.restriction.take()).map(|restriction| restriction.readers);
        let pins = repo.pins()?;
        // Somebody has only asked about these. If the last run has files of one, they may be the only copy.
        found.commits.retain(|found| {
            let is_only_asked = found.is_only_known() && found.left_out.is_empty() && found.is_download();
            !is_only_asked || pins.keep(&found.commit) || saved.contains(found.commit.as_str())
        });
        for pin in pins.iter().filter(|pin| pin.pod.is_none()) {
            let file = found.place.join(PINS).join(pin.file_name());
            // In a shared directory, anybody can write any name.
            let owner = match (file.author()?, file.metadata()?.uid()) {
                (Author::Root, _) => pin.owner,
                (_, uid) => Some(uid).filter(|uid| *uid != 0),
            };
            records.pins.push(Pin { owner, ..pin.clone() }.file_name());
        }
        records.folders = names.folders;
        let has_content =
            found.commits.iter().any(|found| !found.files.is_empty() || !left_out.contains(&found.commit));
        let payers = if has_content { self.payers(repo)? } else { Payers::default() };
        if !commits.is_subset(&repo.commits()?.into_iter().collect()) {
            return Err(changed());
        }
        records.payers = Some(payers);
        let is_needed = !found.commits.is_empty() || !found.aliases.is_empty() || records.readers.is_some();
        Ok(is_needed.then_some(Surveyed { found, left_out, records }))
    }

    fn payers(&self, repo: &PlainRepo) -> Result<Payers> {
        let Some(node) = self.node else { return Ok(Payers::default()) };
        let mut payers = BTreeMap::new();
        for blobs in wait(repo.repo.blobs())?.into_iter().collect::<Vec<_>>().chunks(QUESTION_MAX) {
            payers.extend(blobs.iter().cloned().zip(node.payers(&repo.id, blobs)?));
        }
        Ok(Payers::new(payers))
    }

    /// Keeps the parts that are still worth their space, and puts all other content into new ones.
    fn plan(
        &self,
        old: &OldParts<'_>,
        scan: Scan,
        last: Option<&Manifest>,
        failed: &mut Vec<String>,
    ) -> Result<BundlePlan> {
        let kept = last.map(|last| old.kept(&scan, last, failed)).transpose()?.unwrap_or_default();
        let numbers = last.iter().flat_map(|last| &last.parts).filter_map(|part| part_number(&part.name));
        let first = numbers.max().map_or(0, |number| number + 1);
        let manifests = 2 * scan.listed_size();
        let also = if scan.mirror.is_some() { " or the mirror" } else { "" };
        let mut plan = BundlePlan::continuing(scan, self.source.clone(), kept, first, self.part_max)?;
        if let Some(last) = &last {
            plan.take_checksums(last)?;
        }
        // Nobody knows yet how much compressed parts will take.
        let free = if self.compress { u64::MAX } else { free_space(old.dir)?.saturating_sub(manifests) };
        let left_out = plan.fit_into(free);
        if left_out > 0 {
            failed.push(format!(
                "{left_out} of the files from the Hub{also}: {} has no space for them",
                old.dir.display()
            ));
        }
        if self.compress {
            plan.compress();
        }
        if self.part_max.is_none() {
            plan.group(group);
        }
        Ok(plan)
    }

    /// Replaces the manifest, and then its copy.
    fn publish(&self, dir: &Path, manifest: &Manifest) -> Result<()> {
        let json = manifest.to_json()?;
        let signature = self.signer.map(|signer| signer.sign(&json)).transpose()?;
        // The draft of the signature counts as soon as that of the manifest is gone.
        remove(&draft_of(&dir.join(SIGNATURE)))?;
        sync_dir(dir)?;
        put_draft(dir, MANIFEST, &json, true)?;
        sync_dir(dir)?;
        match &signature {
            Some(signature) => put_draft(dir, SIGNATURE, signature.as_bytes(), true)?,
            None => [COPY_SIGNATURE, SIGNATURE].iter().try_for_each(|name| remove(&dir.join(name)))?,
        }
        sync_dir(dir)?;
        fs::rename(draft_of(&dir.join(MANIFEST)), dir.join(MANIFEST))?;
        sync_dir(dir)?;
        settle_signature(dir)?;
        let spares = [(COPY, json.as_slice())]
            .into_iter()
            .chain(signature.iter().map(|text| (COPY_SIGNATURE, text.as_bytes())));
        for (name, content) in spares {
            put_draft(dir, name, content, true)?;
            fs::rename(draft_of(&dir.join(name)), dir.join(name))?;
        }
        Ok(sync_dir(dir)?)
    }
}

/// Distributes blobs over parts without dividing any.
fn group(blobs: Vec<(&str, u64)>) -> Vec<Vec<PartEntry>> {
    let mut size = 0;
    let is_last = |(_, more): &(&str, u64)| {
        size = if size >= PART_SIZE { *more } else { size + more };
        size >= PART_SIZE
    };
    blobs.split_inclusive(is_last).flat_map(|blobs| plan_parts(blobs.iter().copied(), None)).collect()
}

/// Creates the directory for its owner alone, and keeps other runs out.
fn lock(dir: &Path) -> Result<File> {
    if !dir.try_exists()? {
        create_dirs(dir).doing(|| format!("create {}", dir.display()))?;
        fs::set_permissions(dir, Permissions::from_mode(0o700))?;
    }
    // A new file shows what this file system makes of owners and permissions.
    let probe = dir.join(format!("{LOCK}.{}", std::process::id()));
    let new = create_file(&probe, true).doing(|| format!("write to {}", dir.display()))?.metadata()?;
    remove(&probe)?;
    let about = fs::metadata(dir)?;
    if new.mode() & 0o177 != 0 || about.uid() != new.uid() || about.mode() & 0o022 != 0 {
        let what = format!(
            "other users could read or change a backup in {}; choose a new directory on a file system with permissions",
            dir.display()
        );
        return Err(Error::new(Kind::NotPermitted, what));
    }
    let file = File::options().write(true).create(true).truncate(false).open(dir.join(LOCK))?;
    file.set_permissions(Permissions::from_mode(0o600))?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => {
            let what = format!("another backup is writing to {}; wait until it has finished", dir.display());
            Err(Error::new(Kind::Busy, what))
        }
        Err(TryLockError::Error(e)) if e.kind() != ErrorKind::Unsupported => Err(e.into()),
        _ => Ok(file),
    }
}

/// Gives the signature of the manifest its name, if it still has that of a draft.
fn settle_signature(dir: &Path) -> Result<()> {
    let signature = super::signature_of(&dir.join(MANIFEST));
    if signature != dir.join(SIGNATURE) {
        fs::rename(signature, dir.join(SIGNATURE))?;
        sync_dir(dir)?;
    }
    Ok(())
}
