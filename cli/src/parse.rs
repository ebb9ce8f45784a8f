//! What people type or save: points in time, and small text files. Sizes and durations are in `units`.

use anyhow::{Context, Result, bail};
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::views::{ASSETS, CacheView, LOCK_FILES, user_directory};
use hfcache_layout::RepoId;
use hfcache_layout::{LockFile, RepoAt};
use hfcache_node::units::{bytes, earlier, parse_span};
use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{ToSpan, ZonedDateTime};
use std::fmt::Display;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

pub fn read_text(path: &Path, max: u64) -> Result<String> {
    text_of(File::open(path).with_context(|| format!("read {}", path.display()))?, path.display(), max)
}

/// Reads text as editors save it: also with a byte order mark, or as UTF-16.
pub fn text_of(source: impl Read, name: impl Display, max: u64) -> Result<String> {
    let mut content = Vec::new();
    if source.take(max + 1).read_to_end(&mut content).with_context(|| format!("read {name}"))? as u64 > max {
        bail!("{name} is larger than {}, so it cannot be the right file", bytes(max));
    }
    match encoding_rs::UTF_8.decode(&content) {
        (text, _, false) => Ok(text.into_owned()),
        (.., true) => bail!("{name} is not a text file, or not saved as UTF-8 or UTF-16"),
    }
}

pub fn read_lock(path: &Path) -> Result<LockFile> {
    let advice = "`hfcache usage --job JOB --lock` writes one";
    match read_text(path, 1 << 20)?.parse::<LockFile>() {
        Ok(lock) => Ok(lock),
        Err(problem) => bail!("{} is not a valid lock file: {problem}. {advice}", path.display()),
    }
}

/// The time of day.
pub fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp(i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
}

/// Parses the time in an option, if that was given.
pub fn optional_time(
    text: Option<&str>,
    parse: fn(&str, Timestamp) -> Result<Timestamp, String>,
) -> Result<Option<Timestamp>> {
    text.map(|text| parse(text, now())).transpose().map_err(anyhow::Error::msg)
}

/// Like [`parse_past`], for the end of a period. A date alone means the end of that day.
pub fn parse_end(text: &str, now: Timestamp) -> Result<Timestamp, String> {
    match text.trim().parse::<jiff::civil::Date>() {
        Ok(date) if !text.contains(':') => parse_past(&format!("{date} 23:59:59"), now),
        _ => parse_past(text, now),
    }
}

/// Parses a point in the past, or how long ago it was. Without a zone, it is local time.
pub fn parse_past(text: &str, now: Timestamp) -> Result<Timestamp, String> {
    parse_in_zone(text.trim(), now, TimeZone::system())
}

pub fn parse_in_zone(text: &str, now: Timestamp, zone: TimeZone) -> Result<Timestamp, String> {
    let here =
        jiff::Timestamp::from_nanosecond(now.0.into()).map_err(|e| e.to_string())?.to_zoned_datetime(zone);
    let point = text.parse::<jiff::Timestamp>().ok().or_else(|| Some(local(text, &here)?.timestamp()));
    let point = point.and_then(|point| i64::try_from(point.as_nanosecond()).ok()).map(Timestamp);
    point.or_else(|| Some(earlier(now, parse_span(text.trim_end_matches(" ago")).ok()?))).ok_or_else(|| {
        format!("{text:?} is not a time; use 2026-12-20 14:36, 2026-12-20T14:36Z, 14:36, or how long ago: 10m, 2h, 1d")
    })
}

fn local(text: &str, now: &ZonedDateTime) -> Option<ZonedDateTime> {
    let zoned = |time: DateTime| time.to_zoned_datetime(now.time_zone().clone()).ok();
    if text == "yesterday" {
        return now.checked_sub(1.day()).ok();
    }
    // As `date` prints it.
    if let [_, month, day, time, zone, year] = text.split_whitespace().collect::<Vec<_>>()[..] {
        let time = DateTime::strptime("%b %d %H:%M:%S %Y", format!("{month} {day} {time} {year}")).ok()?;
        return match zone {
            "UTC" | "GMT" => time.to_zoned_datetime(TimeZone::UTC).ok(),
            _ => zoned(time).filter(|local| local.strftime("%Z").to_string() == zone),
        };
    }
    if text.contains('-') {
        return zoned(text.parse().ok()?);
    }
    // The last time that the clock showed this.
    let time: Time = ["%H:%M:%S", "%H:%M"].iter().find_map(|format| Time::strptime(format, text).ok())?;
    let today = zoned(now.date().to_datetime(time))?;
    if today > *now { today.checked_sub(1.day()).ok() } else { Some(today) }
}

/// The variable that names the lock file for the steps of a job. Slurm passes on such names whatever
/// `--export` says.
pub const SLURM_LOCK: &str = "SLURM_HFCACHE_LOCK";

pub fn lock_in_variable(name: &str) -> Option<LockFile> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty())?;
    Some(LockFile::from_variable(&value.to_string_lossy()))
}

/// Where the lock files of a user are stored.
pub fn lock_directory(mount: &Path, uid: u32) -> PathBuf {
    mount.join(ASSETS).join(user_directory(uid)).join(LOCK_FILES)
}

/// The lock file that the path in `HF_HUB_CACHE` names. One that cannot be read refuses everything.
pub fn lock_of_cache() -> Option<LockFile> {
    let cache = PathBuf::from(std::env::var_os("HF_HUB_CACHE")?);
    let CacheView { owner, lock } = CacheView::at(&cache)?;
    let id = lock?;
    let stored = lock_directory(cache.parent()?.parent()?, owner).join(id.to_string());
    let lock = LockFile::from_variable(&std::fs::read_to_string(stored).unwrap_or_default());
    Some(if lock.id() == id { lock } else { LockFile::default() })
}

/// The lock file of the job to which this command belongs.
pub fn inherited_lock() -> Option<LockFile> {
    lock_in_variable(LockFile::VARIABLE).or_else(lock_of_cache).or_else(|| lock_in_variable(SLURM_LOCK))
}

/// What a name means under the inherited lock file.
pub fn locked(name: &RepoAt) -> RepoAt {
    // Aliases and old names are links in the directory above the job's view.
    let stored = |id: &RepoId| {
        let view = PathBuf::from(std::env::var_os("HF_HUB_CACHE")?);
        view.parent()?.join(id.directory()).canonicalize().ok()
    };
    let commit = inherited_lock().and_then(|lock| {
        let own = stored(&name.id);
        lock.commit_of(name, |other| own.is_some() && stored(other) == own)
    });
    RepoAt { id: name.id.clone(), revision: commit.or_else(|| name.revision.clone()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_node::units::{parse_utc, utc};
    use tempfile::TempDir;

    #[test]
    fn times_are_local_unless_they_name_a_zone() {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let parse =
            |text| parse_in_zone(text, parse_utc("2026-12-26T12:00:00Z").unwrap(), zone.clone()).map(utc);
        for (text, wanted) in [
            ("2026-12-26 08:40", "2026-12-26T07:40:00Z"),
            ("2026-12-26T08:40:30", "2026-12-26T07:40:30Z"),
            ("2026-12-26T08:40Z", "2026-12-26T08:40:00Z"),
            ("2026-07-01", "2026-06-30T22:00:00Z"),
            ("08:40", "2026-12-26T07:40:00Z"),
            ("18:40", "2026-12-25T17:40:00Z"),
            ("yesterday", "2026-12-25T12:00:00Z"),
            ("Sat Dec 26 08:40:30 CET 2026", "2026-12-26T07:40:30Z"),
            ("Sat Dec  5 08:40:30 UTC 2026", "2026-12-05T08:40:30Z"),
            ("90 minutes ago", "2026-12-26T10:30:00Z"),
        ] {
            assert_eq!(parse(text).as_deref(), Ok(wanted), "{text}");
        }
        for text in ["", "2026", "12/26/2026", "2026-13-01", "Sat Dec 26 08:40:30 PST 2026", "9999-01-01"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn text_files_are_read_as_editors_save_them() {
        let dir = TempDir::new().unwrap();
        let read = |content: &[u8]| {
            std::fs::write(dir.path().join("file"), content).unwrap();
            read_text(&dir.path().join("file"), 8).map_err(|e| e.to_string())
        };
        assert_eq!((read(b"\xef\xbb\xbfab"), read(b"\xff\xfea\0b\0")), (Ok("ab".into()), Ok("ab".into())));
        assert_eq!(read(b"\xfe\xff\0a\0b"), Ok("ab".into()));
        assert!(read(b"123456789").unwrap_err().contains("larger than 8 B") && read(b"\xff").is_err());
    }
}
