//! Sizes in messages.

/// Formats a size in binary units.
pub fn bytes(n: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if n < 1024 {
        return format!("{n} B");
    }
    let unit = n.ilog2() / 10;
    format!("{:.1} {}", n as f64 / 1024_f64.powi(unit as i32), UNITS[unit as usize - 1])
}
