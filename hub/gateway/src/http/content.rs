//! Sends files, or ranges of them, to clients.

use crate::http::body::{PieceSender, Pieces};
use hfcache_base::meta::Attr;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::budget::piece_size;
use hfcache_cache::cache::cluster::content::{FileReader, PIECE};
use std::ops::Range;

/// The body of a response with this range of this version of the file. If reading fails, the connection
/// breaks, and the client can continue from there.
pub fn send_file(content: FileReader, version: Attr, range: Range<u64>) -> Pieces {
    Pieces::produce(async move |sender| {
        let sent = send_range(&content, &sender, &version, range).await;
        sent.inspect_err(|error| tracing::warn!(ino = %content.ino(), %error, "send file"))
    })
}

/// Sends a range. Ends early if the client goes away.
pub(crate) async fn send_range(
    content: &FileReader,
    sender: &PieceSender,
    version: &Attr,
    mut range: Range<u64>,
) -> Result<()> {
    let mut seen = version.clone();
    while !range.is_empty() {
        let parts = content.read(range.start, piece_size(PIECE).min(range.end - range.start)).await?;
        seen = content.require_unchanged(&seen).await?;
        if parts.is_empty() {
            return Err(Error::new(Kind::Changed, "the file became shorter"));
        }
        for part in parts {
            let len = part.len() as u64;
            if sender.send(Ok(part)).await.is_err() {
                return Ok(());
            }
            range.start += len;
            metrics::counter!("hfcache_hub_sent_bytes_total").increment(len);
        }
    }
    Ok(())
}

/// The part of a file that a `Range` header asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WantedPart {
    /// The whole file. Headers that are invalid or ask for several ranges may be ignored, and mean this, too.
    Whole,
    Range(Range<u64>),
    /// There is no such part.
    Outside,
}

pub fn part(header: Option<&str>, size: u64) -> WantedPart {
    let bounds = header.and_then(|header| header.strip_prefix("bytes=")?.trim().split_once('-'));
    let Some((first, last)) = bounds else { return WantedPart::Whole };
    let range = match (first.parse::<u64>(), last.parse::<u64>()) {
        (Ok(first), Ok(last)) if first <= last => first..size.min(last.saturating_add(1)),
        (Ok(first), Err(_)) if last.is_empty() => first..size,
        (Err(_), Ok(last)) if first.is_empty() => size.saturating_sub(last)..size,
        _ => return WantedPart::Whole,
    };
    if range.is_empty() { WantedPart::Outside } else { WantedPart::Range(range) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_range_is_served() {
        for (header, wanted) in [
            ("bytes=0-0", WantedPart::Range(0..1)),
            ("bytes=10-", WantedPart::Range(10..100)),
            ("bytes=90-1000", WantedPart::Range(90..100)),
            ("bytes=-30", WantedPart::Range(70..100)),
            ("bytes=-1000", WantedPart::Range(0..100)),
            ("bytes=0-18446744073709551615", WantedPart::Range(0..100)),
            ("bytes=100-", WantedPart::Outside),
            ("bytes=100-200", WantedPart::Outside),
            ("bytes=-0", WantedPart::Outside),
            ("bytes=5-4", WantedPart::Whole),
            ("bytes=0-1,5-6", WantedPart::Whole),
            ("bytes=-", WantedPart::Whole),
            ("bytes=a-b", WantedPart::Whole),
            ("lines=1-2", WantedPart::Whole),
        ] {
            assert_eq!(part(Some(header), 100), wanted, "{header}");
        }
        assert_eq!((part(None, 100), part(Some("bytes=0-"), 0)), (WantedPart::Whole, WantedPart::Outside));
    }
}
