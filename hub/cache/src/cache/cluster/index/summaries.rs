//! One line about each repository, for `hfcache ls` and the catalogue. It comes from records and counters, and
//! from a bounded number of files.

use super::repo_view::{CommitFiles, Entries, RepoView};
use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::store::Store;
use crate::cache::repo::Repo;
use crate::cache::summary::{Availability, CachedPart, REFS_SHOWN, RepoSummary};
use crate::threads::parse_in_place;
use hfcache_base::meta::{Attr, FileKind, Presence, Subject};
use hfcache_base::{InodeId, Result};
use hfcache_layout::branch::MAIN;
use hfcache_layout::card;
use hfcache_layout::etag::is_etag;
use hfcache_layout::paths::{BEHIND, BLOBS, PINS, REFS, UPSTREAM};
use hfcache_layout::record::{CommitRecord, ListFacts};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::rules::names::is_ref;
use std::collections::BTreeMap;

/// Most blobs, links, branches and records to look at in one repository.
const SAMPLE: usize = 100;
/// The formats of a model with more files than this are only told if it is complete.
const MODEL_FILES_MAX: usize = 4_096;

/// What one view shows of a repository.
#[derive(Default)]
struct Glance {
    summary: RepoSummary,
    /// The commit of `main`, or else another one, and what its list says.
    shown: Option<(String, ListFacts)>,
    // Each of these needs a closer look, and is rare.
    lacks_records: bool,
    has_unread_card: bool,
    has_pins: bool,
    has_unfinished_files: bool,
    may_be_behind: bool,
    /// The repository has stored files that are no links, or shares blobs with other repositories.
    is_unusual: bool,
}

/// Whether the cache only has a commit because somebody has asked about it.
fn is_only_described(repo: &RepoView<'_>, files: &CommitFiles) -> Result<bool> {
    // The size of a directory is the number of its entries.
    if files.snapshot.as_ref().is_some_and(|dir| dir.size > 0) {
        return Ok(false);
    }
    Ok(repo.record(files)?.is_some_and(|record| record.is_download()))
}

fn commit_availability(repo: &RepoView<'_>, files: &CommitFiles) -> Result<Availability> {
    if files.is_absent() {
        let is_in_place = repo.record(files)?.is_some_and(|record| record.in_place().is_some());
        return Ok(if is_in_place { Availability::InPlace } else { Availability::Evicted });
    }
    Ok(if is_only_described(repo, files)? { Availability::Described } else { Availability::Stored })
}

fn repo_availability(repo: &RepoView<'_>) -> Result<Availability> {
    if repo.usage(BLOBS)?.bytes > 0 {
        return Ok(Availability::Stored);
    }
    let mut best = None;
    for files in repo.commits()?.values() {
        best = best.max(Some(commit_availability(repo, files)?));
    }
    Ok(best.unwrap_or_default())
}

/// The commits that the summary of a repository is about.
fn summarised_commits(repo: &RepoView<'_>, of: Availability) -> Result<BTreeMap<String, CommitFiles>> {
    let mut commits = BTreeMap::new();
    for (commit, files) in repo.commits()? {
        let is_shown = match of {
            Availability::Stored => !files.is_absent() && !is_only_described(repo, &files)?,
            Availability::InPlace | Availability::Evicted => files.is_absent(),
            Availability::Described => true,
        };
        if is_shown {
            commits.insert(commit, files);
        }
    }
    Ok(commits)
}

impl Store {
    /// Where the files of the repository with this directory are. It checks no permissions.
    pub async fn availability(&self, dir: InodeId) -> Result<Availability> {
        self.files.view(move |view| repo_availability(&RepoView::open(view, dir)?)).await
    }

    /// The caller has checked that the user may read the repository.
    pub(crate) async fn summary(&self, id: &RepoId, dir: InodeId, records_use: bool) -> Result<RepoSummary> {
        let kind = id.kind;
        let look = || self.files.view(move |view| Glance::of(&RepoView::open(view, dir)?, kind, records_use));
        let glance = look().await?;
        if glance.is_enough() {
            return Ok(glance.summary);
        }
        let closer = async {
            let repo = self.as_root().repo(id);
            let mut glance = glance;
            if glance.lacks_records {
                repo.records().make_all().await?;
                glance = look().await?;
            }
            self.complete(&repo, glance).await
        };
        Box::pin(closer).await
    }

    async fn complete(&self, repo: &Repo, glance: Glance) -> Result<RepoSummary> {
        let Glance { mut summary, mut shown, .. } = glance;
        let needs_scan =
            summary.availability == Availability::Stored && (glance.lacks_records || glance.is_unusual);
        let scanned =
            if needs_scan { self.repo(&repo.id).scanner().scan().await?.without_looks() } else { None };
        if let Some(scanned) = scanned {
            summary = RepoSummary { bytes: summary.bytes, ..RepoSummary::of(&scanned) };
            if let Some(commit) = scanned.shown().map(|revision| revision.commit.clone()) {
                shown = repo.records().of(&commit).await?.list.map(|facts| (commit, facts));
            }
        } else {
            if glance.has_pins {
                let pins = repo.pins().await?;
                let commits = repo.stored_commits().await?;
                summary.pinned = commits.iter().filter(|commit| pins.keep(commit)).count() as u64;
            }
            if glance.has_unfinished_files {
                summary.is_downloading =
                    repo.scanner().downloads().await?.iter().any(|download| download.locked);
            }
            if glance.may_be_behind {
                summary.behind = repo.branches().all_behind().await?;
            }
        }
        if let Some((commit, mut facts)) = shown {
            if let Some(etag) = &facts.unread_card
                && let Ok(Some(blob)) = self.readable(repo.blob(etag).await?).await
                && let Some(text) = if_found(self.start_of(&blob).await)?
            {
                facts.describe(&parse_in_place(text.as_str(), card::info));
                repo.records().put_facts(&commit, &facts).await?;
            }
            (summary.task, summary.license) = (facts.task, facts.license);
        }
        Ok(summary)
    }
}

impl Glance {
    const fn is_enough(&self) -> bool {
        let Self {
            lacks_records,
            has_unread_card,
            has_pins,
            has_unfinished_files,
            may_be_behind,
            is_unusual,
            ..
        } = *self;
        !(lacks_records || has_unread_card || has_pins || has_unfinished_files || may_be_behind || is_unusual)
    }

    fn of(repo: &RepoView<'_>, kind: RepoKind, records_use: bool) -> Result<Self> {
        let mut glance = Self::default();
        glance.summary.availability = repo_availability(repo)?;
        let is_stored = glance.summary.availability == Availability::Stored;
        let commits = summarised_commits(repo, glance.summary.availability)?;
        let main = glance.add_refs(repo, &commits)?;
        if is_stored {
            glance.add_blobs(repo)?;
        }
        glance.has_pins = repo.part(PINS)?.is_some_and(|pins| pins.size > 0);
        for part in [UPSTREAM, BEHIND] {
            glance.may_be_behind |= repo.part(part)?.is_some_and(|part| part.size > 0);
        }
        let summary = &mut glance.summary;
        summary.bytes = repo.view.usage(Subject::Tree(repo.dir))?.bytes;
        summary.revisions = commits.len() as u64;
        if records_use && is_stored {
            let uses = commits.values().filter_map(|files| Some(files.use_file()?.mtime));
            summary.used = summary.used.max(uses.max());
        }

        let shown = main.and_then(|main| commits.get_key_value(&main)).or(commits.first_key_value());
        let Some((commit, files)) = shown else { return Ok(glance) };
        glance.summary.commit = Some(commit.clone());
        let Some(record) = glance.add_record(repo, files)? else { return Ok(glance) };
        for (_, other) in commits.iter().filter(|(other, _)| *other != commit).take(SAMPLE / 4) {
            glance.add_record(repo, other)?;
        }
        let facts = record.list.clone().unwrap_or_default();
        if is_stored {
            glance.add_snapshot(repo, commit, files, &record, kind)?;
        }
        if let Some(etag) = &facts.unread_card {
            glance.has_unread_card = repo.find(BLOBS, etag)?.is_some_and(|card| !card.is_absent());
        }
        (glance.summary.task, glance.summary.license) = (facts.task.clone(), facts.license.clone());
        glance.shown = Some((commit.clone(), facts));
        Ok(glance)
    }

    fn add_record(&mut self, repo: &RepoView<'_>, files: &CommitFiles) -> Result<Option<CommitRecord>> {
        let record = repo.record(files)?;
        self.lacks_records |= record.is_none();
        self.summary.add_origin(record.as_ref().and_then(|record| record.origin.as_ref()));
        Ok(record)
    }

    /// Returns the commit of `main`.
    fn add_refs(
        &mut self,
        repo: &RepoView<'_>,
        commits: &BTreeMap<String, CommitFiles>,
    ) -> Result<Option<String>> {
        let (mut files, are_all) = repo.files_in(REFS, REFS_SHOWN)?;
        if !are_all && files.iter().all(|(name, _)| name != MAIN) {
            files.extend(repo.find(REFS, MAIN)?.map(|file| (MAIN.to_owned(), file)));
        }
        let refs = repo.refs_among(&files)?;
        self.is_unusual |= refs.is_none();
        let mut refs = refs.unwrap_or_default();
        refs.retain(|(name, commit)| is_ref(name, commit) && commits.contains_key(commit));
        self.summary.set_refs(&refs, commits.len(), are_all);
        Ok(refs.into_iter().find(|(name, _)| name == MAIN).map(|(_, commit)| commit))
    }

    fn add_blobs(&mut self, repo: &RepoView<'_>) -> Result<()> {
        let mut blobs: BTreeMap<_, _> = repo.some_entries(BLOBS, SAMPLE)?.into_iter().collect();
        let is_sample = blobs.len() >= SAMPLE;
        self.has_unfinished_files = !is_sample && !blobs.keys().all(|name| is_etag(name));
        self.summary.counts_absent_files = is_sample && blobs.values().any(Attr::is_absent);
        blobs.retain(|name, blob| is_etag(name) && !blob.is_absent());
        self.is_unusual |= blobs.values().any(|blob| blob.kind != FileKind::File);
        let summary = &mut self.summary;
        // Imports and shared directories only have access times.
        summary.used = blobs.values().map(|blob| blob.atime).max();
        (summary.size, summary.files) = if is_sample {
            let usage = repo.usage(BLOBS)?;
            (usage.bytes, usage.inodes.saturating_sub(1))
        } else {
            (blobs.values().map(|blob| blob.size).sum(), blobs.len() as u64)
        };
        Ok(())
    }

    /// The paths of those of these names whose bytes are here.
    fn stored_among(&mut self, repo: &RepoView<'_>, names: &Entries) -> Result<Vec<String>> {
        let mut stored = Vec::new();
        for ((path, name), content) in names.iter().zip(repo.contents(names)?) {
            match content.map(|content| content.presence()) {
                Some(Presence::Present) => {
                    self.is_unusual |= name.kind != FileKind::Symlink;
                    stored.push(path.clone());
                }
                Some(Presence::Dropped) => {}
                Some(Presence::Lost) | None => self.summary.is_damaged = true,
            }
        }
        Ok(stored)
    }

    fn add_snapshot(
        &mut self,
        repo: &RepoView<'_>,
        commit: &str,
        files: &CommitFiles,
        record: &CommitRecord,
        kind: RepoKind,
    ) -> Result<()> {
        let (names, are_all) = repo.files_of(commit, SAMPLE)?;
        let mut held = self.stored_among(repo, &names)?;
        let unlisted = ListFacts::default();
        let list = record.list.as_ref().unwrap_or(&unlisted);
        let (missing, listed) = match &files.snapshot {
            // No counter tells how many files have their bytes.
            _ if !are_all
                && record.list.is_some()
                && (held.len() < names.len()
                    || self.summary.counts_absent_files && self.summary.size < list.bytes) =>
            {
                (1, None)
            }
            // The counter leaves out the links that it shares with an earlier commit. Only whole commits do so.
            _ if !are_all
                && names.iter().any(|(_, name)| name.kind == FileKind::Symlink && name.nlink > 1) =>
            {
                (0, None)
            }
            Some(dir) if !are_all => {
                let names = repo.view.usage(Subject::Tree(dir.ino))?.inodes.saturating_sub(1);
                // Otherwise, missing directories count, too.
                (list.names.saturating_sub(names), Some(list.files).filter(|files| *files == list.names))
            }
            _ => (list.files.saturating_sub(held.len() as u64), Some(list.files)),
        };
        let is_model = kind == RepoKind::Model;
        if is_model && record.list.is_some() && missing == 0 {
            self.summary.formats.clone_from(&list.formats);
        } else if is_model {
            if !are_all {
                held = self.stored_among(repo, &repo.files_of(commit, MODEL_FILES_MAX)?.0)?;
            }
            self.summary.formats = list.formats_among(held.iter().map(String::as_str));
        }
        let has_weights = is_model && !list.formats.is_empty();
        let is_in_place = record.in_place().is_some();
        self.summary.part = (missing > 0).then_some(CachedPart { missing, listed, has_weights, is_in_place });
        Ok(())
    }
}
