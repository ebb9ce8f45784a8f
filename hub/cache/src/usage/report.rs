//! Adds up the rows of the record, one day after the other, so that a report needs little memory. Pure.

use super::archive::date_of;
use super::job_names;
use super::private::PrivateCaches;
use super::sheet::{Loaded, Row, UsageSheet};
use hfcache_base::access::NOBODY;
use hfcache_layout::lock_file::{LockFile, LockLine};
use hfcache_layout::repo_id::{RepoAt, RepoId, is_commit};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};

/// Most licences, and most files that can run code, in one row of a report.
const NAMES_MAX: usize = 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UsageGrouping {
    #[default]
    Model,
    User,
    /// A row for each job and commit.
    Job,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UsageQuery {
    pub by: UsageGrouping,
    /// Empty for all.
    pub repos: Vec<RepoId>,
    /// Words in lower case that the name of a repository must contain.
    pub words: Vec<String>,
    pub uid: Option<u32>,
    pub job: Option<String>,
    /// The start of the period, in seconds since 1970.
    pub since: Option<u64>,
    pub until: Option<u64>,
    /// Most rows.
    pub limit: usize,
    /// Whether whoever asks may only see their own loads.
    pub is_own: bool,
    /// Whether to find the saving. That also reads the days before the period, for what users already had.
    pub with_saving: bool,
}

/// Output of `usage --json`. Scripts depend on it: add fields, but never remove any.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct UsageReport {
    pub by: UsageGrouping,
    /// Whether it only has the loads of whoever asks.
    pub is_own: bool,
    /// The retention; 0 if the record is off.
    pub keep_seconds: u64,
    pub total: UsageRow,
    pub rows: Vec<UsageRow>,
    /// How many more rows there are. The total has them.
    pub omitted: u64,
    pub days: Vec<UsageDay>,
    /// How many files of the record are damaged or lost.
    pub unreadable: u64,
    /// The nodes whose last minute may be missing.
    pub silent_nodes: Vec<String>,
    /// At least so much more would have been downloaded if each user had a private cache.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved_bytes: Option<u64>,
}

/// A field that does not apply to the grouping is `null` or empty.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct UsageRow {
    pub uid: Option<u32>,
    pub user: Option<String>,
    pub job: Option<String>,
    pub repo: Option<String>,
    pub commit: Option<String>,
    /// What the job has asked for, such as `org/name@main`.
    pub names: Vec<String>,
    pub users: u64,
    pub jobs: u64,
    pub repos: u64,
    pub licenses: Vec<String>,
    /// The loaded files that can run code. Unless the row has one repository, their names begin with theirs.
    pub code_files: Vec<String>,
    pub first: Option<String>,
    pub last: Option<String>,
    pub loaded_bytes: u64,
    pub downloaded_bytes: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct UsageDay {
    /// The date in UTC.
    pub day: String,
    pub loaded_bytes: u64,
    pub downloaded_bytes: u64,
}

impl UsageQuery {
    pub(super) fn has(&self, row: &Row, loaded: &Loaded) -> bool {
        !self.begins_after(row) && self.has_by_its_end(row, loaded)
    }

    fn begins_after(&self, row: &Row) -> bool {
        self.since.is_some_and(|since| row.last() < since)
    }

    fn has_by_its_end(&self, row: &Row, loaded: &Loaded) -> bool {
        self.uid.is_none_or(|uid| uid == row.uid)
            && self.job.as_ref().is_none_or(|name| job_names::is_called(&row.job, name))
            && self.words.iter().all(|word| loaded.repo.to_string().to_lowercase().contains(word))
            && self.until.is_none_or(|until| row.first <= until)
            && (self.repos.is_empty() || self.repos.iter().any(|repo| repo.is_spelled_like(&loaded.repo)))
    }
}

impl UsageReport {
    /// The names that have meant several commits in a report by job. A lock file can only have one.
    pub fn moved_names(&self) -> BTreeSet<&str> {
        let mut first = HashMap::new();
        let named =
            self.rows.iter().flat_map(|row| row.names.iter().map(|name| (name.as_str(), &row.commit)));
        let moved = named
            .filter(|(name, commit)| name.contains('@') && first.entry(*name).or_insert(*commit) != commit);
        moved.map(|(name, _)| name).collect()
    }

    /// Makes a lock file from a report by job.
    pub fn lock_file(&self) -> LockFile {
        let mut rows: Vec<_> = self.rows.iter().collect();
        rows.sort_by_key(|row| &row.first);
        let mut lines = Vec::new();
        for row in rows {
            let Some(commit) = row.commit.as_ref().filter(|commit| is_commit(commit)) else { continue };
            let names = row.names.iter().chain(&row.repo).filter_map(|name| name.parse::<RepoAt>().ok());
            lines.extend(names.map(|name| LockLine { name, commit: commit.clone() }));
        }
        LockFile::of_loads(lines)
    }
}

/// Gives each value a small number.
struct Numbered<T> {
    values: Vec<T>,
    numbers: HashMap<T, u32>,
}

impl<T: Clone + Eq + Hash> Numbered<T> {
    fn new() -> Self {
        Self { values: Vec::new(), numbers: HashMap::new() }
    }

    fn number(&mut self, value: &T) -> u32 {
        if let Some(number) = self.numbers.get(value) {
            return *number;
        }
        self.values.push(value.clone());
        self.numbers.insert(value.clone(), self.values.len() as u32 - 1);
        self.values.len() as u32 - 1
    }
}

/// Counts different values, with less memory and time than a set.
#[derive(Default)]
struct Distinct {
    values: Vec<u64>,
    sorted: usize,
}

impl Distinct {
    fn add(&mut self, value: u64) {
        if self.values.last() != Some(&value)
            && (self.sorted > 4_096 || self.values[..self.sorted].binary_search(&value).is_err())
        {
            self.values.push(value);
            if self.values.len() > 4 * self.sorted + 16 {
                self.count();
            }
        }
    }

    fn count(&mut self) -> u64 {
        self.values.sort_unstable();
        self.values.dedup();
        self.sorted = self.values.len();
        self.sorted as u64
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The numbers of what a sheet has loaded.
struct Numbers {
    repo: u32,
    license: u32,
    code: Vec<u32>,
}

#[derive(Default)]
struct Group {
    row: UsageRow,
    users: Distinct,
    jobs: Distinct,
    repos: Distinct,
    licenses: Distinct,
    code: BTreeSet<u32>,
    times: Option<(u64, u64)>,
}

impl Group {
    fn add(&mut self, row: &Row, job: u64, of: &Numbers) {
        if row.is_download {
            self.row.downloaded_bytes = self.row.downloaded_bytes.saturating_add(row.bytes);
            return;
        }
        self.row.loaded_bytes = self.row.loaded_bytes.saturating_add(row.bytes);
        self.users.add(row.uid.into());
        self.jobs.add(job);
        self.repos.add(of.repo.into());
        self.licenses.add(of.license.into());
        if row.has_code && self.code.len() < NAMES_MAX {
            self.code.extend(&of.code);
        }
        let (first, last) = self.times.unwrap_or((row.first, row.last()));
        self.times = Some((first.min(row.first), last.max(row.last())));
    }
}

pub(super) struct Summation {
    query: UsageQuery,
    total: Group,
    groups: BTreeMap<u64, Group>,
    /// The keys of the jobs that do not fit into the report.
    omitted: Distinct,
    days: Vec<UsageDay>,
    private_caches: PrivateCaches,
    repos: Numbered<RepoId>,
    licenses: Numbered<Option<String>>,
    code: Numbered<(u32, String)>,
}

impl Summation {
    pub(super) fn new(query: UsageQuery) -> Self {
        Self {
            query,
            total: Group::default(),
            groups: BTreeMap::new(),
            omitted: Distinct::default(),
            days: Vec::new(),
            private_caches: PrivateCaches::default(),
            repos: Numbered::new(),
            licenses: Numbered::new(),
            code: Numbered::new(),
        }
    }

    /// Adds all sheets of a day. The newest day comes first.
    pub(super) fn with_day(mut self, day: u64, mut sheets: Vec<UsageSheet>) -> Self {
        let UsageSheet { loaded, mut rows } =
            if sheets.len() == 1 { sheets.remove(0) } else { UsageSheet::merged(sheets) };
        rows.retain(|row| self.query.has_by_its_end(row, &loaded[row.loaded as usize]));
        if self.query.with_saving {
            let repos: Vec<u32> = loaded.iter().map(|of| self.repos.number(&of.repo)).collect();
            for row in &rows {
                self.private_caches.add(row, repos[row.loaded as usize], self.query.begins_after(row));
            }
        }
        rows.retain(|row| !self.query.begins_after(row));
        let is_by_job = self.query.by == UsageGrouping::Job;
        if is_by_job && self.groups.len() < self.query.limit {
            rows.sort_by_key(|row| Reverse(row.last()));
        }
        let mut numbers: Vec<Option<Numbers>> = loaded.iter().map(|_| None).collect();
        let before = (self.total.row.loaded_bytes, self.total.row.downloaded_bytes);
        for row in &rows {
            let of = &loaded[row.loaded as usize];
            let numbers = numbers[row.loaded as usize].get_or_insert_with(|| self.numbers(of));
            let job = hash((row.uid, &row.job));
            self.total.add(row, job, numbers);
            let key = match self.query.by {
                UsageGrouping::Model => numbers.repo.into(),
                // The cache downloads some files by itself.
                UsageGrouping::User if row.is_download && row.uid == NOBODY => continue,
                UsageGrouping::User => row.uid.into(),
                UsageGrouping::Job if row.is_download => continue,
                UsageGrouping::Job => hash((job, numbers.repo, &of.commit)),
            };
            if is_by_job && self.groups.len() >= self.query.limit && !self.groups.contains_key(&key) {
                self.omitted.add(key);
                continue;
            }
            let by = self.query.by;
            let group = self
                .groups
                .entry(key)
                .or_insert_with(|| Group { row: heading(by, row, of), ..Group::default() });
            group.add(row, job, numbers);
            if is_by_job && !of.name.is_empty() && !group.row.names.contains(&of.name) {
                group.row.names.push(of.name.clone());
            }
        }
        if !rows.is_empty() {
            let UsageRow { loaded_bytes, downloaded_bytes, .. } = self.total.row;
            let (loaded_bytes, downloaded_bytes) = (loaded_bytes - before.0, downloaded_bytes - before.1);
            self.days.push(UsageDay { day: date_of(day), loaded_bytes, downloaded_bytes });
        }
        self
    }

    fn numbers(&mut self, of: &Loaded) -> Numbers {
        let repo = self.repos.number(&of.repo);
        let code = of.code.iter().map(|path| self.code.number(&(repo, path.clone()))).collect();
        Numbers { repo, license: self.licenses.number(&of.license), code }
    }

    fn row_of(&self, mut group: Group) -> UsageRow {
        let time =
            |seconds: u64| Some(jiff::Timestamp::from_second(seconds.try_into().ok()?).ok()?.to_string());
        let license =
            |number: &u64| self.licenses.values[*number as usize].clone().unwrap_or_else(|| "unknown".into());
        let code = |number: &u32| match &self.code.values[*number as usize] {
            (_, path) if group.row.repo.is_some() => path.clone(),
            (repo, path) => format!("{}/{path}", self.repos.values[*repo as usize]),
        };
        let some = |names: BTreeSet<String>| names.into_iter().take(NAMES_MAX).collect();
        let code_files = some(group.code.iter().map(code).collect());
        group.licenses.count();
        group.row.names.sort();
        UsageRow {
            users: group.users.count(),
            jobs: group.jobs.count(),
            repos: group.repos.count(),
            licenses: some(group.licenses.values.iter().map(license).collect()),
            code_files,
            first: group.times.and_then(|(first, _)| time(first)),
            last: group.times.and_then(|(_, last)| time(last)),
            ..group.row
        }
    }

    /// Jobs come in the order of their last load, and models and users by what they have loaded.
    pub(super) fn finish(mut self) -> UsageReport {
        let UsageQuery { by, limit, is_own, with_saving, .. } = self.query;
        let groups = std::mem::take(&mut self.groups);
        let mut rows: Vec<_> = groups.into_values().map(|group| self.row_of(group)).collect();
        rows.sort_by(|a, b| (&a.job, &a.repo, a.uid).cmp(&(&b.job, &b.repo, b.uid)));
        match by {
            UsageGrouping::Job => rows.sort_by(|a, b| b.last.cmp(&a.last)),
            _ => rows.sort_by_key(|row| Reverse((row.loaded_bytes, row.downloaded_bytes))),
        }
        let omitted = self.omitted.count() + rows.len().saturating_sub(limit) as u64;
        rows.truncate(limit);
        let total = std::mem::take(&mut self.total);
        let total = self.row_of(total);
        self.days.reverse();
        // Downloads that no job has loaded yet can outweigh the rest.
        let saved_bytes =
            with_saving.then(|| self.private_caches.downloaded().saturating_sub(total.downloaded_bytes));
        UsageReport {
            by,
            is_own,
            total,
            rows,
            omitted,
            saved_bytes,
            days: self.days,
            ..UsageReport::default()
        }
    }
}

/// The fields that say what a row of the report is about.
fn heading(by: UsageGrouping, row: &Row, of: &Loaded) -> UsageRow {
    let is_job = by == UsageGrouping::Job;
    UsageRow {
        uid: (by != UsageGrouping::Model).then_some(row.uid),
        repo: (by != UsageGrouping::User).then(|| RepoAt { id: of.repo.clone(), revision: None }.to_string()),
        job: is_job.then(|| job_names::shown(&row.job).to_owned()),
        commit: (is_job && !of.commit.is_empty()).then(|| of.commit.clone()),
        ..UsageRow::default()
    }
}

#[cfg(test)]
mod tests {
    use super::super::sheet::DAY;
    use super::*;

    const ALICE: u32 = 1;
    const BOB: u32 = 2;

    /// The saving since day 10. Each row is a day, a user, their bytes, and whether those were downloaded. It has a
    /// job and a commit of its own.
    fn saved(rows: &[(u64, u32, u64, bool)]) -> u64 {
        let query = UsageQuery { since: Some(10 * DAY), with_saving: true, ..UsageQuery::default() };
        let mut summation = Summation::new(query);
        for (number, &(day, uid, bytes, is_download)) in rows.iter().enumerate().rev() {
            let repo = RepoId::from_directory(b"models--org--m").unwrap();
            let (job, commit) = (number.to_string(), number.to_string());
            let mut sheet = UsageSheet::default();
            sheet.push(
                Loaded { repo, name: String::new(), commit, license: None, code: BTreeSet::new() },
                Row { uid, job, loaded: 0, first: day * DAY, span: 0, bytes, has_code: false, is_download },
            );
            summation = summation.with_day(day, vec![sheet]);
        }
        let report = summation.finish();
        assert!(report.days.iter().all(|day| day.day >= date_of(10)), "{:?}", report.days);
        report.saved_bytes.unwrap()
    }

    #[test]
    fn a_file_is_saved_once_for_each_further_user() {
        let download = |day, uid| (day, uid, 8, true);
        let load = |day, uid| (day, uid, 8, false);
        let repeats = [download(10, ALICE), load(10, ALICE), load(10, ALICE), load(11, ALICE)];
        assert_eq!(saved(&repeats), 0, "a private cache has the file, too, also for another commit");
        let shared = [&repeats[..], &[load(11, BOB), load(12, BOB)]].concat();
        assert_eq!(saved(&shared), 8);
        assert_eq!(saved(&[&shared[..], &[download(13, ALICE), load(13, ALICE)]].concat()), 8, "new weights");

        let earlier = [download(1, ALICE), load(1, ALICE), load(10, ALICE)];
        assert_eq!(saved(&earlier), 0, "she has had it since before the period");
        assert_eq!(saved(&[&earlier[..], &[load(10, BOB)]].concat()), 8);

        let pulled = [download(10, 0), load(10, ALICE), load(10, BOB)];
        assert_eq!([1, 2, 3].map(|rows| saved(&pulled[..rows])), [0, 0, 8]);
    }
}
