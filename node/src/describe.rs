//! Origins and pins in words, for commands and the web page.

use crate::accounts::Database;
use crate::units::{count, escape, utc};
use hfcache_layout::{CommitSource, Origin, Pin, Pinned, from_unix_seconds};

/// `uploaded by alice`.
pub fn describe_origin(origin: &Origin) -> String {
    let by = origin.uid.map(|uid| format!(" by {}", Database::Passwd.name(uid))).unwrap_or_default();
    let how = match &origin.source {
        CommitSource::Upstream { url } => format!("downloaded from {url}"),
        CommitSource::Bundle { manifest, key } => {
            let signed = key
                .as_ref()
                .map_or_else(|| "without a checked signature".into(), |key| format!("signed with {key}"));
            format!("imported{by} from bundle {}, {signed},", manifest.get(..12).unwrap_or(manifest))
        }
        CommitSource::Import { path } => format!("imported{by} from {path}"),
        CommitSource::Upload => format!("uploaded{by}"),
        CommitSource::Unmanaged => format!("written{by} before the cache was managed,"),
    };
    let time = from_unix_seconds(origin.time);
    let unchecked = (origin.unchecked > 0)
        .then(|| format!("; {} without a known hash", count(origin.unchecked, "file", "files")));
    escape(&format!("{how} at {}{}", utc(time), unchecked.unwrap_or_default()))
}

/// `pinned by alice`, `main held`.
pub fn describe_pin(pin: &Pin) -> String {
    let by = pin.owner.map(|uid| format!(" by {}", Database::Passwd.name(uid))).unwrap_or_default();
    let by =
        by + &pin.until.map(|until| format!(" until {}", utc(from_unix_seconds(until)))).unwrap_or_default();
    match (&pin.what, &pin.pod) {
        (_, Some(pod)) => format!("used by {pod}"),
        (Pinned::Branch(name), _) => format!("{} held{by}", escape(name)),
        _ => format!("pinned{by}"),
    }
}
