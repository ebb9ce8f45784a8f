//! The parts of a bundle: tar files of blobs. Pure.

use hfcache_base::{Error, Kind, Result};
use hfcache_layout::etag::is_etag;
use serde::{Deserialize, Serialize};
use tar::Header;

/// The unit of tar files.
pub(crate) const BLOCK: u64 = 512;
/// Zeros after the last entry.
pub(crate) const END: u64 = 2 * BLOCK;
/// The time of all entries, 2020-01-01. The same content always gives the same part.
const TIME: u64 = 1_577_836_800;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartEntry {
    /// `blobs/ETAG`, or `blobs/ETAG.NNNN` for a piece of a blob that continues in the next part.
    pub name: String,
    pub size: u64,
    /// No file of this backup has the content any more.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unused: bool,
}

pub(crate) fn part_name(number: usize, is_compressed: bool) -> String {
    format!("part-{:04}.{}", number + 1, if is_compressed { "hfz" } else { "tar" })
}

/// The opposite of [`part_name`].
pub(crate) fn part_number(name: &str) -> Option<usize> {
    let (digits, _) = name.strip_prefix("part-")?.split_once('.')?;
    let number = digits.parse::<u32>().ok()?.checked_sub(1)? as usize;
    [false, true].iter().any(|is_compressed| part_name(number, *is_compressed) == name).then_some(number)
}

/// `piece` counts the pieces of a blob from 0; `None` for a whole one.
pub(crate) fn entry_name(etag: &str, piece: Option<usize>) -> String {
    match piece {
        Some(piece) => format!("blobs/{etag}.{:04}", piece + 1),
        None => format!("blobs/{etag}"),
    }
}

/// The blob of an entry, and whether it is only a piece of it.
pub(crate) fn parse_entry_name(name: &str) -> Option<(&str, bool)> {
    let name = name.strip_prefix("blobs/")?;
    let (etag, piece) = name.split_once('.').map_or((name, None), |(etag, piece)| (etag, Some(piece)));
    let is_piece = |piece: &str| piece.len() >= 4 && piece.bytes().all(|b| b.is_ascii_digit());
    let valid = is_etag(etag) && piece.is_none_or(is_piece);
    valid.then_some((etag, piece.is_some()))
}

/// Size of the tar file.
pub(crate) fn part_size(entries: &[PartEntry]) -> u64 {
    entries.iter().map(|entry| BLOCK + entry.size.next_multiple_of(BLOCK)).sum::<u64>() + END
}

pub(crate) fn header(entry: &PartEntry) -> Result<Header> {
    let mut header = Header::new_gnu();
    header.set_path(&entry.name)?;
    header.set_size(entry.size);
    header.set_mode(0o644);
    header.set_mtime(TIME);
    header.set_uid(0);
    header.set_gid(0);
    header.set_cksum();
    Ok(header)
}

/// Checks that a tar file continues with the expected entry. Links, other names and other sizes are errors.
pub(crate) fn check_header(found: &[u8], entry: &PartEntry) -> Result<()> {
    let wrong = |what: &str| {
        Err(Error::new(Kind::Corrupt, format!("the tar file has {what} where {} should be", entry.name)))
    };
    let mut header = Header::new_old();
    if found.len() != header.as_bytes().len() {
        return wrong("no entry");
    }
    header.as_mut_bytes().copy_from_slice(found);
    if !header.entry_type().is_file() || *header.path_bytes() != *entry.name.as_bytes() {
        return wrong("another entry");
    }
    if header.size().ok() != Some(entry.size) { wrong("a file of another size") } else { Ok(()) }
}

/// Distributes blobs over parts of at most `max` bytes, which must be a few blocks at least. A blob is only
/// divided if it does not fit in a part of its own.
pub(crate) fn plan<'a>(
    blobs: impl IntoIterator<Item = (&'a str, u64)>,
    max: Option<u64>,
) -> Vec<Vec<PartEntry>> {
    // How much of a blob fits in a part after `used` bytes.
    let room =
        |used: u64| max.unwrap_or(u64::MAX).checked_sub(used + BLOCK + END).map(|room| room / BLOCK * BLOCK);
    let mut parts = vec![Vec::new()];
    let mut used = 0;
    for (etag, size) in blobs {
        let is_divided = size > room(0).unwrap_or(0);
        let mut left = size;
        let mut piece = 0;
        loop {
            let fits = |room: &u64| if is_divided { *room > 0 } else { *room >= left };
            if room(used).filter(fits).is_none() {
                parts.push(Vec::new());
                used = 0;
            }
            let now = left.min(room(used).unwrap_or(0));
            let name = entry_name(etag, is_divided.then_some(piece));
            if let Some(part) = parts.last_mut() {
                part.push(PartEntry { name, size: now, unused: false });
            }
            used += BLOCK + now.next_multiple_of(BLOCK);
            left -= now;
            piece += 1;
            if left == 0 {
                break;
            }
        }
    }
    parts.retain(|part| !part.is_empty());
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(parts: &[Vec<PartEntry>]) -> Vec<Vec<(&str, u64)>> {
        parts
            .iter()
            .map(|part| part.iter().map(|entry| (entry.name.as_str(), entry.size)).collect())
            .collect()
    }

    #[test]
    fn parts_stay_below_their_size() {
        let a = "a".repeat(40);
        let b = "b".repeat(64);
        let c = "c".repeat(40);
        let blobs = [(a.as_str(), 1000), (b.as_str(), 9000), (c.as_str(), 0)];
        let one = plan(blobs, None);
        let whole = [a.as_str(), &b, &c].map(|etag| format!("blobs/{etag}"));
        assert_eq!(names(&one), [[(whole[0].as_str(), 1000), (&whole[1], 9000), (&whole[2], 0)]]);
        assert_eq!(part_size(&one[0]), 512 + 1024 + 512 + 9216 + 512 + 1024);

        let several = plan(blobs, Some(6000));
        let pieces = [1, 2, 3].map(|piece| format!("blobs/{b}.000{piece}"));
        let wanted = [
            vec![(whole[0].as_str(), 1000), (&pieces[0], 2560)],
            vec![(&pieces[1], 4096)],
            vec![(&pieces[2], 2344), (&whole[2], 0)],
        ];
        assert_eq!(names(&several), wanted);
        assert!(several.iter().all(|part| part_size(part) <= 6000));
        // A blob that fits into a part is not divided.
        let two = plan([(a.as_str(), 3000), (c.as_str(), 3000)], Some(6000));
        assert_eq!(two.iter().map(Vec::len).collect::<Vec<_>>(), [1, 1]);
        assert!(plan([], None).is_empty());
    }

    #[test]
    fn names_of_entries_lead_nowhere_else() {
        let etag = "0a".repeat(20);
        for piece in [None, Some(0), Some(12_345)] {
            let name = entry_name(&etag, piece);
            assert_eq!(parse_entry_name(&name), Some((etag.as_str(), piece.is_some())));
        }
        for name in ["blobs/../../x", "/etc/passwd", "blobs/", "blobs/abc", "refs/main"] {
            assert_eq!(parse_entry_name(name), None, "{name}");
        }
        assert_eq!(parse_entry_name(&format!("blobs/{etag}.x")), None);
    }

    #[test]
    fn other_entries_are_refused() {
        let entry = PartEntry { name: entry_name(&"ab".repeat(32), None), size: 20 << 30, unused: false };
        let right = header(&entry).unwrap();
        check_header(right.as_bytes(), &entry).unwrap();
        let change = |change: &dyn Fn(&mut Header)| {
            let mut header = right.clone();
            change(&mut header);
            check_header(header.as_bytes(), &entry).unwrap_err().to_string()
        };
        assert!(change(&|h| h.set_entry_type(tar::EntryType::Symlink)).contains("another entry"));
        assert!(change(&|h| h.set_path("blobs/x").unwrap()).contains("another entry"));
        assert!(change(&|h| h.set_size(5)).contains("another size"));
        assert!(check_header(&[0; 512], &entry).is_err() && check_header(b"", &entry).is_err());
    }
}
