//! Rows of the record of use, as they are stored and sent. Merging is idempotent, so that a sheet can be sent,
//! stored and merged again after any failure. docs/formats/cache.md describes the format. Pure.

use hfcache_base::{Error, Kind, Result, versioned};
use hfcache_layout::repo_id::RepoId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap};

pub(super) const DAY: u64 = 86_400;
/// Most names of files that can run code, for one commit.
pub(super) const CODE_MAX: usize = 5;
/// Most bytes of any name.
pub(super) const TEXT_MAX: usize = 1_000;

/// A commit under the name by which jobs have asked for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Loaded {
    pub(super) repo: RepoId,
    /// The name, such as `org/name@main`. Empty if jobs have named the commit, or its path.
    pub(super) name: String,
    /// Empty if it was removed before the node could look it up.
    pub(super) commit: String,
    pub(super) license: Option<String>,
    /// The files that were loaded and can run code.
    pub(super) code: BTreeSet<String>,
}

/// What one job has done with one of these on one day.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) uid: u32,
    /// The name of the job. For a download, it only tells the row from others.
    pub(super) job: String,
    /// An index into the sheet.
    pub(super) loaded: u32,
    /// The time of the first use, in seconds since 1970.
    pub(super) first: u64,
    /// How many seconds later it has last done so.
    pub(super) span: u32,
    pub(super) bytes: u64,
    pub(super) has_code: bool,
    pub(super) is_download: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageSheet {
    pub(super) loaded: Vec<Loaded>,
    pub(super) rows: Vec<Row>,
}

versioned!(13: UsageSheet);

impl Row {
    pub(super) const fn day(&self) -> u64 {
        self.first / DAY
    }

    pub(super) const fn last(&self) -> u64 {
        self.first.saturating_add(self.span as u64)
    }

    fn key(&self) -> (u64, u32, &str, u32, bool) {
        (self.day(), self.uid, &self.job, self.loaded, self.is_download)
    }

    /// Merges another report of the same row. Each node reports its own total again and again, so the largest
    /// counts.
    fn merge(&mut self, other: &Self) {
        let last = self.last().max(other.last());
        self.first = self.first.min(other.first);
        self.span = u32::try_from(last - self.first).unwrap_or(u32::MAX);
        self.bytes = self.bytes.max(other.bytes);
        self.has_code |= other.has_code;
    }
}

impl UsageSheet {
    pub const fn len(&self) -> usize {
        self.rows.len()
    }

    pub const fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(super) fn push(&mut self, loaded: Loaded, row: Row) {
        self.rows.push(Row { loaded: self.loaded.len() as u32, ..row });
        self.loaded.push(loaded);
    }

    /// Checks that a sheet is well formed. Call this for each one that comes from a disk or another node.
    pub fn checked(self) -> Result<Self> {
        let is_short = |text: &String| text.len() <= TEXT_MAX;
        let is_sound = |Loaded { name, commit, license, code, .. }: &Loaded| {
            code.len() <= CODE_MAX && [name, commit].into_iter().chain(license).chain(code).all(is_short)
        };
        let fits = |row: &Row| {
            (row.loaded as usize) < self.loaded.len()
                && is_short(&row.job)
                && row.last() < u64::from(u32::MAX) * 2
        };
        if self.loaded.iter().all(is_sound) && self.rows.iter().all(fits) {
            return Ok(self);
        }
        Err(Error::new(Kind::Corrupt, "a part of the record of use is invalid"))
    }

    /// Merges sheets into one that has each row once, sorted by day.
    pub fn merged(sheets: impl IntoIterator<Item = Self>) -> Self {
        let mut all = Self::default();
        let mut indexes = HashMap::new();
        for Self { loaded, rows } in sheets {
            let mut add = |new: Loaded| {
                let key = (new.repo.clone(), new.name.clone(), new.commit.clone());
                let index = *indexes.entry(key).or_insert(all.loaded.len());
                match all.loaded.get_mut(index) {
                    None => all.loaded.push(new),
                    Some(known) => {
                        known.license = known.license.take().max(new.license);
                        known.code = known.code.union(&new.code).take(CODE_MAX).cloned().collect();
                    }
                }
                index as u32
            };
            let moved: Vec<_> = loaded.into_iter().map(&mut add).collect();
            all.rows.extend(rows.into_iter().map(|row| Row { loaded: moved[row.loaded as usize], ..row }));
        }
        all.rows.sort_by(|a, b| a.key().cmp(&b.key()));
        all.rows.dedup_by(|later, kept| {
            let is_same = later.key() == kept.key();
            if is_same {
                kept.merge(later);
            }
            is_same
        });
        all
    }

    /// The sheet with only these of its rows.
    pub(super) fn with<'a>(&self, rows: impl IntoIterator<Item = &'a Row>) -> Self {
        let mut part = Self::default();
        let mut indexes = HashMap::new();
        for row in rows {
            let loaded = *indexes.entry(row.loaded).or_insert_with(|| {
                part.loaded.push(self.loaded[row.loaded as usize].clone());
                part.loaded.len() as u32 - 1
            });
            part.rows.push(Row { loaded, ..row.clone() });
        }
        part
    }

    /// Leaves out the rows of other users.
    pub fn of_users(&self, is_user: impl Fn(u32) -> bool) -> Self {
        self.with(self.rows.iter().filter(|row| is_user(row.uid)))
    }

    /// Divides a merged sheet into parts that have up to `most` rows of one day.
    pub fn parts(&self, most: usize) -> impl Iterator<Item = Self> {
        let days = self.rows.chunk_by(|a, b| a.day() == b.day());
        days.flat_map(move |day| day.chunks(most)).map(|rows| self.with(rows))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::wire;

    fn sheet(job: &str, name: &str, first: u64, bytes: u64) -> UsageSheet {
        let repo = RepoId::from_directory(b"models--org--m").unwrap();
        let loaded = Loaded {
            repo,
            name: name.into(),
            commit: "c".into(),
            license: None,
            code: ["a.py".into()].into(),
        };
        let row = Row {
            uid: 7,
            job: job.into(),
            loaded: 0,
            first,
            span: 1,
            bytes,
            has_code: true,
            is_download: false,
        };
        UsageSheet { loaded: vec![loaded], rows: vec![row] }
    }

    #[test]
    fn the_ranks_of_a_job_make_one_row_however_often_they_are_merged() {
        let ranks = [sheet("1", "main", 30, 5), sheet("1", "main", 10, 9), sheet("1", "main", 20, 2)];
        let once = UsageSheet::merged(ranks.clone());
        assert_eq!(
            Vec::from_iter(once.rows.iter().map(|row| (row.first, row.last(), row.bytes))),
            [(10, 31, 9)]
        );
        assert_eq!(UsageSheet::merged(ranks.into_iter().rev().chain([once.clone()])), once);
    }

    #[test]
    fn other_jobs_names_and_days_have_rows_of_their_own() {
        let sheets = [
            sheet("1", "main", DAY, 1),
            sheet("2", "main", 0, 1),
            sheet("1", "v1", 0, 1),
            sheet("1", "main", 0, 1),
        ];
        let all = UsageSheet::merged(sheets);
        assert_eq!(Vec::from_iter(all.parts(2).map(|part| part.len())), [2, 1, 1]);
        assert_eq!(UsageSheet::merged(all.parts(2)), all);
    }

    #[test]
    fn the_stored_form_stays_and_is_checked() {
        let stored =
            b"\x0d\x01\x0emodels--org--m\x01n\x01c\x00\x01\x04a.py\x01\x07\x011\x00\x05\x01\x09\x01\x00";
        assert_eq!(wire::encode(&sheet("1", "n", 5, 9)), stored);
        assert!(UsageSheet { loaded: Vec::new(), ..sheet("1", "n", 5, 9) }.checked().is_err());
        assert!(sheet("1", "n", u64::MAX, 9).checked().is_err());
    }
}
