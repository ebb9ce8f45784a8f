//! Sizes and times in messages.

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
