//! Stores the record of use in the cache. Nodes only add files, named `DATE.RANDOM`, so that they need no lock.
//! The files of a day are merged later.

use super::sheet::{DAY, UsageSheet};
use crate::cache::cluster::store::Store;
use crate::cache::io::{CacheIo, random_suffix};
use crate::threads::compute;
use hfcache_base::{Error, Kind, Result, wire};
use hfcache_layout::paths::{INCOMPLETE, NOTES, USAGE};
use jiff::tz::TimeZone;
use std::collections::BTreeMap;
use std::time::Duration;

/// Ends the name of a file that has come from merging.
const MERGED: &str = ".merged";
/// Most rows of a file, and most bytes.
const ROWS_MAX: usize = 100_000;
const FILE_MAX: u64 = 64 << 20;
/// How often the files of a day may be merged while they are read.
const ATTEMPTS: usize = 3;

/// `2027-01-31`, in UTC.
pub(super) fn date_of(day: u64) -> String {
    let time =
        jiff::Timestamp::from_second(day.saturating_mul(DAY).try_into().unwrap_or(0)).unwrap_or_default();
    TimeZone::UTC.to_datetime(time).date().to_string()
}

fn day_of(name: &str) -> Option<u64> {
    let date: jiff::civil::Date = name.split('.').next()?.parse().ok()?;
    u64::try_from(TimeZone::UTC.to_timestamp(date.at(0, 0, 0, 0)).ok()?.as_second())
        .ok()
        .map(|time| time / DAY)
}

fn path_of(name: &str) -> String {
    format!("{NOTES}/{USAGE}/{name}")
}

/// What the files of one day have.
#[derive(Default)]
pub(super) struct StoredDay {
    pub(super) sheets: Vec<UsageSheet>,
    read: Vec<String>,
    /// Files that are damaged or lost.
    pub(super) unreadable: u64,
}

pub(super) struct Archive(pub(super) Store);

impl Archive {
    /// Stores a merged sheet, durably.
    pub(super) async fn add(&self, sheet: UsageSheet) -> Result<()> {
        self.write(sheet, "").await
    }

    async fn write(&self, sheet: UsageSheet, suffix: &str) -> Result<()> {
        let encode = move || {
            sheet.parts(ROWS_MAX).map(|part| (part.rows[0].day(), wire::encode(&part))).collect::<Vec<_>>()
        };
        self.0.make_notes().await?;
        for (day, bytes) in compute(encode).await? {
            let name = format!("{}.{}{}{suffix}", date_of(day), random_suffix()?, random_suffix()?);
            self.0.put(&path_of(&name), &bytes).await?;
        }
        self.0.sync(&[path_of("")]).await
    }

    /// The names of the files, by their day.
    pub(super) async fn days(&self) -> Result<BTreeMap<u64, Vec<String>>> {
        let mut days: BTreeMap<u64, Vec<String>> = BTreeMap::new();
        for (name, _) in self.0.list(&path_of("")).await? {
            if let Some(day) = day_of(&name)
                && !name.ends_with(INCOMPLETE)
            {
                days.entry(day).or_default().push(name);
            }
        }
        Ok(days)
    }

    pub(super) async fn read_day(&self, day: u64, mut names: Vec<String>) -> Result<StoredDay> {
        for _ in 0..ATTEMPTS {
            if let Some(stored) = self.read_files(names).await? {
                return Ok(stored);
            }
            names = self.days().await?.remove(&day).unwrap_or_default();
        }
        Err(Error::new(Kind::Changed, "the record of use has changed while it was read; try again"))
    }

    /// Reads the files of a day; `None` if one of them has gone.
    async fn read_files(&self, names: Vec<String>) -> Result<Option<StoredDay>> {
        let mut stored = StoredDay::default();
        for name in names {
            let sheet = match self.0.read(&path_of(&name), FILE_MAX).await {
                Ok(Some(bytes)) => compute(move || wire::decode::<UsageSheet>(&bytes)?.checked()).await?,
                Ok(None) => return Ok(None),
                Err(error) if error.kind().is_transient() => return Err(error),
                Err(error) => Err(error),
            };
            match sheet {
                Ok(sheet) => {
                    stored.sheets.push(sheet);
                    stored.read.push(name);
                }
                Err(error) => {
                    tracing::warn!(file = path_of(&name), %error, "read a part of the record of use");
                    stored.unreadable += 1;
                }
            }
        }
        Ok(Some(stored))
    }

    /// Removes the days before `first_day`, and what a crash has left.
    pub(super) async fn expire(&self, first_day: u64) -> Result<()> {
        let Some(dir) = self.0.find(&path_of("")).await? else { return Ok(()) };
        for (name, file) in self.0.entries(&dir).await? {
            let name = String::from_utf8_lossy(&name);
            let is_left = name.ends_with(INCOMPLETE) && self.0.age(file.mtime) > Duration::from_secs(DAY);
            if is_left || day_of(&name).is_some_and(|day| day < first_day) {
                self.0.discard(&path_of(&name)).await?;
            }
        }
        Ok(())
    }

    /// Leaves each day with as few files as possible.
    pub(super) async fn merge(&self) -> Result<()> {
        for (day, names) in self.days().await? {
            if names.len() == 1 || names.iter().all(|name| name.ends_with(MERGED)) {
                continue;
            }
            let StoredDay { sheets, read, .. } = self.read_day(day, names).await?;
            if read.len() > 1 {
                self.write(compute(|| UsageSheet::merged(sheets)).await?, MERGED).await?;
                for name in read {
                    self.0.discard(&path_of(&name)).await?;
                }
            }
        }
        Ok(())
    }
}
