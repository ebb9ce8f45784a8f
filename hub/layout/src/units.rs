//! Sizes, times and lists of names in messages.

use hfcache_base::meta::Timestamp;

/// Formats a size in binary units.
pub fn bytes(n: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if n < 1024 {
        return format!("{n} B");
    }
    let unit = n.ilog2() / 10;
    format!("{:.1} {}", n as f64 / 1024_f64.powi(unit as i32), UNITS[unit as usize - 1])
}

/// Formats a rough duration in seconds: `40 seconds`, `12 minutes`, `3 hours`, `2 days`.
pub fn rough(seconds: u64) -> String {
    match seconds {
        1 => "1 second".into(),
        0 | 2..120 => format!("{seconds} seconds"),
        120..7_200 => format!("{} minutes", seconds / 60),
        7_200..172_800 => format!("{} hours", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// The first five names, and how many more there are.
pub fn first_names(names: impl IntoIterator<Item: ToString>) -> String {
    let mut names = names.into_iter();
    let first = names.by_ref().take(5).map(|name| name.to_string()).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// Formats a time as the Hub does.
pub fn date(time: Timestamp) -> String {
    jiff::Timestamp::from_nanosecond(time.0.into()).unwrap_or_default().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_those_of_the_hub() {
        assert_eq!(date(Timestamp(1_767_225_600_500_000_000)), "2026-01-01T00:00:00.5Z");
        assert_eq!(date(Timestamp(0)), "1970-01-01T00:00:00Z");
    }
}
