//! Joins what a node sees of a job into one row for each name and commit. Pure.
//!
//! The node sees names being resolved, and blobs being opened. The kernel follows the links between them by itself,
//! and several commits may have one blob. So a blob counts for a commit that the job has asked for, or else for one
//! that has all blobs which the job has opened.

use super::archive::date_of;
use super::sheet::{CODE_MAX, DAY, Loaded, Row, TEXT_MAX, UsageSheet};
use hfcache_base::InodeId;
use hfcache_layout::card::README;
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::weights::can_run_code;
use std::collections::{BTreeMap, BTreeSet};

/// How many seconds further files may change which commit a job is taken to load.
const GUESS_TIME: u64 = 30;
/// How many seconds a job that does nothing is remembered.
const IDLE_MAX: u64 = 3_600;
/// Further jobs that one user starts in a minute count as one.
const NEW_JOBS_MAX: u32 = 600;
/// Most pairs of job and repository for one user. Beyond that, names alone are not noted.
const VISITS_MAX: usize = 16_384;
/// The limit, for one job and repository, on rows, on files whose commits are looked up, and on files that
/// count only once.
const ENTRIES_MAX: usize = 4_096;
const LOOKED_UP_MAX: usize = 256;
const FILES_MAX: usize = 16_384;

/// Who does something with a repository, and when.
pub(super) struct Visitor<'a> {
    pub(super) uid: u32,
    pub(super) job: &'a str,
    pub(super) repo: &'a RepoId,
    pub(super) time: u64,
}

/// How a node has learned that a name means a commit for a job. Looking is no load.
///
/// A client that finds all files in its view downloads by asking for the commit and comparing that with the ref. So
/// these two together are a load, even if the job opens no file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// It only counts if the job also loads that commit.
    Mention,
    /// A client whose cache is the mount has asked about the commit, as `model_info` does.
    Question,
    /// A program has read the ref in its view, as tools that list the cache do.
    Ref,
    Load,
}

/// The name that tells their rows from others, and an entry for each commit.
type Downloads = (String, BTreeMap<String, Entry>);

/// What is known about a file that was opened.
#[derive(Clone, Debug, Default)]
pub(super) struct FileFacts {
    /// The commits that have it, the likeliest first.
    pub(super) commits: Vec<String>,
    /// Whether no other commit has it.
    pub(super) are_all: bool,
    pub(super) path: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct CommitFacts {
    pub(super) license: Option<String>,
    /// The size of all its files.
    pub(super) bytes: Option<u64>,
    /// Whether only its card can tell the licence, and is not here. Gateways fetch it after the files of a job.
    pub(super) lacks_card: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Certainty {
    #[default]
    Known,
    Among(BTreeSet<String>),
    Any,
}

#[derive(Default)]
struct Entry {
    name: String,
    commit: String,
    certainty: Certainty,
    facts: Option<CommitFacts>,
    /// When the facts were last looked up.
    described: u64,
    first: u64,
    last: u64,
    bytes: u64,
    code: BTreeSet<String>,
    is_load: bool,
    has_question: bool,
    has_ref: bool,
    is_changed: bool,
    was_taken: bool,
}

impl Entry {
    fn touch(&mut self, first: u64, last: u64) {
        self.is_changed |= first < self.first || last > self.last;
        (self.first, self.last) = (self.first.min(first), self.last.max(last));
    }

    fn add_file(&mut self, size: u64, path: Option<&str>) {
        self.bytes = self.bytes.saturating_add(size);
        let code =
            path.filter(|path| can_run_code(path) && path.len() <= TEXT_MAX && self.code.len() < CODE_MAX);
        self.code.extend(code.map(str::to_owned));
        (self.is_load, self.is_changed) = (true, true);
    }

    /// A missing card is looked for again, after pauses that double.
    fn needs_facts(&self, now: u64) -> bool {
        let is_due = now.abs_diff(self.described) > self.described.abs_diff(self.first);
        self.facts.as_ref().is_none_or(|facts| facts.lacks_card && is_due)
    }

    fn describe(&mut self, found: &CommitFacts, now: u64) {
        self.is_changed |= self.facts.is_none() || found.license.is_some();
        // The commit may have been removed since the first time.
        let bytes = self.facts.as_ref().map_or(found.bytes, |known| known.bytes);
        (self.facts, self.described) = (Some(CommitFacts { bytes, ..found.clone() }), now);
    }

    fn may_be(&self, commit: &str) -> bool {
        match &self.certainty {
            Certainty::Known => self.commit == commit,
            Certainty::Among(commits) => commits.contains(commit),
            Certainty::Any => true,
        }
    }

    /// Narrows down which commit the entry has to these, of which the likeliest comes first.
    fn narrow(&mut self, commits: &[String]) {
        let left: Vec<_> = commits.iter().filter(|commit| self.may_be(commit)).cloned().collect();
        let Some(best) = left.first() else { return };
        if !left.contains(&self.commit) {
            (self.commit, self.facts) = (best.clone(), None);
        }
        self.certainty =
            if left.len() == 1 { Certainty::Known } else { Certainty::Among(left.into_iter().collect()) };
    }
}

/// What one job has done with one repository on one day.
#[derive(Default)]
struct Visit {
    entries: Vec<Entry>,
    /// The index of each file's entry, by its inode or the hash of its name.
    files: BTreeMap<u64, usize>,
    /// Files whose commits are not known yet: the size, and when it was first and last opened.
    unsorted: BTreeMap<InodeId, (u64, u64, u64)>,
    last: u64,
    /// Whether the job has begun to upload to the repository. Clients then read its card, only to write a new one.
    is_output: bool,
}

impl Visit {
    fn add_entry(&mut self, entry: Entry) -> usize {
        if self.entries.len() < ENTRIES_MAX {
            self.entries.push(Entry { is_changed: true, ..entry });
        }
        self.entries.len() - 1
    }

    /// The entry for a name that has meant a commit.
    fn named(&mut self, name: &str, commit: &str, time: u64) -> usize {
        let is_it = |entry: &Entry| entry.commit == commit && (entry.name == name || !name.contains('@'));
        // The node may have seen the files before it knew whose request it had answered.
        let is_early = |entry: &Entry| entry.name.is_empty() && !entry.was_taken && entry.may_be(commit);
        let found = self.entries.iter().rposition(is_it).or_else(|| self.entries.iter().rposition(is_early));
        let new = || Entry {
            name: name.into(),
            commit: commit.into(),
            first: time,
            last: time,
            ..Entry::default()
        };
        let index = found.unwrap_or_else(|| self.add_entry(new()));
        let entry = &mut self.entries[index];
        if is_early(entry) {
            entry.narrow(&[commit.to_owned()]);
            entry.name = name.into();
        }
        entry.touch(time, time);
        index
    }

    fn weigh(&mut self, index: usize, evidence: Evidence) {
        let entry = &mut self.entries[index];
        match evidence {
            Evidence::Mention => return,
            Evidence::Question => entry.has_question = true,
            Evidence::Ref => entry.has_ref = true,
            Evidence::Load => entry.is_load = true,
        }
        let same = || self.entries.iter().filter(|other| other.commit == self.entries[index].commit);
        if same().any(|other| other.has_question) && same().any(|other| other.has_ref) {
            self.entries[index].is_load = true;
        }
    }

    fn add_file(&mut self, index: usize, key: u64, size: u64, path: Option<&str>) {
        let is_own_card = self.is_output && path == Some(README);
        if !is_own_card && !self.files.contains_key(&key) {
            self.entries[index].add_file(size, path);
            self.files.extend((self.files.len() < FILES_MAX).then_some((key, index)));
        }
    }

    fn sort(&mut self, file: InodeId, facts: &FileFacts) {
        let Some((size, first, last)) = self.unsorted.remove(&file) else { return };
        let fits = |entry: &Entry| !facts.are_all || facts.commits.iter().any(|commit| entry.may_be(commit));
        let fitting = (0..self.entries.len()).filter(|index| fits(&self.entries[*index]));
        let found = fitting.max_by_key(|index| {
            (self.entries[*index].certainty == Certainty::Known, self.entries[*index].last)
        });
        let commit = facts.commits.first().cloned().unwrap_or_default();
        let new = Entry { commit, certainty: Certainty::Any, first, last, ..Entry::default() };
        let index = found.unwrap_or_else(|| self.add_entry(new));
        if facts.are_all {
            self.entries[index].narrow(&facts.commits);
        }
        self.entries[index].touch(first, last);
        self.add_file(index, file.0, size, facts.path.as_deref());
    }

    /// The entries that are loads, or further names of a commit that was loaded.
    fn loads(&mut self) -> impl Iterator<Item = &mut Entry> {
        let loaded: BTreeSet<_> =
            self.entries.iter().filter(|of| of.is_load).map(|of| of.commit.clone()).collect();
        self.entries.iter_mut().filter(move |entry| loaded.contains(&entry.commit))
    }
}

#[derive(Default)]
struct OfUser {
    /// The visits by day and job.
    jobs: BTreeMap<(u64, String), BTreeMap<RepoId, Visit>>,
    visits: usize,
    /// A minute, and how many jobs have begun in it.
    new_jobs: (u64, u32),
}

/// Which of the changed rows a caller takes over.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Taking {
    /// The caller looks at all rows, but takes none.
    Nothing,
    /// The rows whose commit will not change any more, as of this time.
    Settled(u64),
    All,
}

#[derive(Default)]
pub(super) struct Tally {
    users: BTreeMap<u32, OfUser>,
    /// By day, user and repository: a name that no other row has, and the entry for each commit.
    downloads: BTreeMap<(u64, u32, RepoId), Downloads>,
}

/// The job of everything on a machine that cannot be told apart.
pub(super) fn unknown_job(machine: &str, time: u64) -> String {
    format!("{machine}:{}", date_of(time / DAY))
}

impl Tally {
    pub(super) fn is_empty(&self) -> bool {
        self.users.is_empty() && self.downloads.is_empty()
    }

    fn visit(&mut self, who: &Visitor<'_>, is_load: bool) -> Option<&mut Visit> {
        let user = self.users.entry(who.uid).or_default();
        let mut key = (who.time / DAY, who.job.to_owned());
        if !user.jobs.contains_key(&key) {
            let (minute, count) = user.new_jobs;
            user.new_jobs =
                (who.time / 60, if minute == who.time / 60 { count.saturating_add(1) } else { 1 });
            if user.new_jobs.1 > NEW_JOBS_MAX {
                key.1 = unknown_job("many", who.time);
            }
        }
        let visits = user.jobs.entry(key).or_default();
        if !visits.contains_key(who.repo) {
            if user.visits >= VISITS_MAX && !is_load {
                return None;
            }
            user.visits += 1;
        }
        let visit = visits.entry(who.repo.clone()).or_default();
        visit.last = who.time;
        Some(visit)
    }

    /// A name has meant a commit. `name` is empty if the job has named the commit.
    pub(super) fn asked(&mut self, who: &Visitor<'_>, name: &str, commit: &str, evidence: Evidence) {
        let name = if name.len() <= TEXT_MAX { name } else { "" };
        if let Some(visit) = self.visit(who, evidence == Evidence::Load) {
            let index = visit.named(name, commit, who.time);
            if !visit.is_output {
                visit.weigh(index, evidence);
            }
        }
    }

    pub(super) fn uploads(&mut self, who: &Visitor<'_>) {
        if let Some(visit) = self.visit(who, false) {
            visit.is_output = true;
        }
    }

    /// A job has opened prepared data that does not tell its source. It may be any dataset that the job has asked
    /// about, and a lock file needs that to prepare it again.
    pub(super) fn opened_prepared(&mut self, uid: u32, job: String, time: u64) {
        let visits = self.users.get_mut(&uid).and_then(|user| user.jobs.get_mut(&(time / DAY, job)));
        for (repo, visit) in visits.into_iter().flatten() {
            if repo.kind == RepoKind::Dataset && !visit.is_output {
                visit.entries.iter_mut().for_each(|entry| entry.is_load |= entry.has_question);
            }
        }
    }

    /// The endpoint has offered a file to a client with a cache of its own. The size is 0 while the cluster has
    /// only described it.
    pub(super) fn sent(&mut self, who: &Visitor<'_>, commit: &str, path: &str, size: u64) {
        let hash = blake3::hash(format!("{commit}/{size}/{path}").as_bytes());
        let key = u64::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at]));
        if let Some(visit) = self.visit(who, true) {
            let index = visit.named("", commit, who.time);
            visit.add_file(index, key, size, Some(path));
        }
    }

    pub(super) fn opened(&mut self, who: &Visitor<'_>, file: InodeId, size: u64) {
        let Some(visit) = self.visit(who, true) else { return };
        if let Some(index) = visit.files.get(&file.0) {
            visit.entries[*index].touch(who.time, who.time);
            return;
        }
        visit.unsorted.entry(file).or_insert((size, who.time, who.time)).2 = who.time;
        // The further files of a large dataset count for the commit that the job has last used.
        if visit.files.len() >= LOOKED_UP_MAX || visit.unsorted.len() > FILES_MAX {
            visit.sort(file, &FileFacts::default());
        }
    }

    /// The job of the visitor is a random name, which tells a new row from those of other gateways and processes.
    pub(super) fn downloaded(&mut self, who: &Visitor<'_>, commit: &str, bytes: u64) {
        let key = (who.time / DAY, who.uid, who.repo.clone());
        let (_, commits) = self.downloads.entry(key).or_insert_with(|| (who.job.into(), BTreeMap::new()));
        let new = || Entry { commit: commit.into(), first: who.time, last: who.time, ..Entry::default() };
        let entry = commits.entry(commit.into()).or_insert_with(new);
        entry.touch(who.time, who.time);
        entry.add_file(bytes, None);
    }

    fn visits(&mut self) -> impl Iterator<Item = (u32, &str, &RepoId, &mut Visit)> {
        self.users.iter_mut().flat_map(|(uid, user)| {
            user.jobs.iter_mut().flat_map(move |((_, job), visits)| {
                visits.iter_mut().map(move |(repo, visit)| (*uid, job.as_str(), repo, visit))
            })
        })
    }

    /// The files whose commits are to be looked up.
    pub(super) fn unsorted(&mut self) -> BTreeMap<RepoId, BTreeSet<InodeId>> {
        let mut all: BTreeMap<RepoId, BTreeSet<InodeId>> = BTreeMap::new();
        for (.., repo, visit) in self.visits().filter(|(.., visit)| !visit.unsorted.is_empty()) {
            all.entry(repo.clone()).or_default().extend(visit.unsorted.keys().take(LOOKED_UP_MAX));
        }
        all
    }

    pub(super) fn sort(&mut self, repo: &RepoId, facts: &BTreeMap<InodeId, FileFacts>) {
        for (.., visit) in self.visits().filter(|(.., of, _)| *of == repo) {
            let mut files: Vec<_> = visit.unsorted.keys().copied().collect();
            // Those that tell most come first.
            files.sort_by_key(|file| {
                facts.get(file).map_or((true, usize::MAX), |of| (!of.are_all, of.commits.len()))
            });
            for file in files {
                match facts.get(&file) {
                    Some(facts) => visit.sort(file, facts),
                    None if visit.files.len() >= LOOKED_UP_MAX => visit.sort(file, &FileFacts::default()),
                    None => {}
                }
            }
        }
    }

    /// The commits whose licence and size are to be looked up.
    pub(super) fn undescribed(&mut self, now: u64) -> BTreeSet<(RepoId, String)> {
        let mut all = BTreeSet::new();
        for (.., repo, visit) in self.visits() {
            if visit.entries.iter().any(|entry| entry.needs_facts(now)) {
                let due = visit.loads().filter(|entry| entry.needs_facts(now));
                all.extend(due.map(|entry| (repo.clone(), entry.commit.clone())));
            }
        }
        all
    }

    pub(super) fn describe(&mut self, facts: &BTreeMap<(RepoId, String), CommitFacts>, now: u64) {
        for (.., repo, visit) in self.visits() {
            for entry in visit.entries.iter_mut().filter(|entry| entry.needs_facts(now)) {
                if let Some(found) = facts.get(&(repo.clone(), entry.commit.clone())) {
                    entry.describe(found, now);
                }
            }
        }
    }

    /// The rows that have changed since they were last taken.
    pub(super) fn changes(&mut self, taking: Taking) -> UsageSheet {
        let mut sheet = UsageSheet::default();
        let mut add = |uid: u32, job: &str, repo: &RepoId, entry: &mut Entry, is_download: bool| {
            let is_open =
                |now: u64| entry.certainty != Certainty::Known && now.abs_diff(entry.first) < GUESS_TIME;
            if !entry.is_changed || matches!(taking, Taking::Settled(now) if is_open(now)) {
                return;
            }
            if taking != Taking::Nothing {
                (entry.is_changed, entry.was_taken, entry.certainty) = (false, true, Certainty::Known);
            }
            let CommitFacts { license, bytes, .. } = entry.facts.clone().unwrap_or_default();
            let Entry { name, commit, code, first, last, .. } = entry;
            let loaded = Loaded {
                repo: repo.clone(),
                name: name.clone(),
                commit: commit.clone(),
                license,
                code: code.clone(),
            };
            let span = u32::try_from(*last - *first).unwrap_or(u32::MAX);
            let (first, has_code) = (*first, !code.is_empty());
            let bytes = entry.bytes.min(bytes.unwrap_or(u64::MAX));
            sheet.push(
                loaded,
                Row { uid, job: job.into(), loaded: 0, first, span, bytes, has_code, is_download },
            );
        };
        for (uid, job, repo, visit) in self.visits() {
            if taking == Taking::All {
                let files: Vec<_> = visit.unsorted.keys().copied().collect();
                for file in files {
                    visit.sort(file, &FileFacts::default());
                }
            }
            if visit.entries.iter().any(|entry| entry.is_changed) {
                visit.loads().for_each(|entry| add(uid, job, repo, entry, false));
            }
        }
        for ((_, uid, repo), (name, commits)) in &mut self.downloads {
            commits.values_mut().for_each(|entry| add(*uid, name, repo, entry, true));
        }
        UsageSheet::merged([sheet])
    }

    /// Forgets the jobs that have done nothing for long. Call this after their changes were taken.
    pub(super) fn expire(&mut self, now: u64) {
        let is_recent = |last: u64| now.abs_diff(last) < IDLE_MAX;
        for user in self.users.values_mut() {
            user.jobs.retain(|_, visits| {
                visits.retain(|_, visit| is_recent(visit.last) || !visit.unsorted.is_empty());
                !visits.is_empty()
            });
            user.visits = user.jobs.values().map(BTreeMap::len).sum();
        }
        self.users.retain(|_, user| !user.jobs.is_empty());
        self.downloads.retain(|_, (_, commits)| commits.values().any(|entry| is_recent(entry.last)));
    }
}

#[cfg(test)]
mod tests;
