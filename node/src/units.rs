//! Sizes, durations, times and counts as text: as users type them, and as they read them.

pub use hfcache_layout::{bytes, rough};

use hfcache_base::meta::Timestamp;
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

/// Parses `4096`, `10GiB`, `1.5T` or `500 MB`. `MB` means a power of 1000; `M` and `MiB` mean a power
/// of 1024.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let wrong = || format!("{text:?} is not a valid size; use 4096, 500MB, 10GiB or 1.5TiB");
    if text.contains(',') {
        return Err(format!("{text:?} has a comma, which could mean two things; write 1.5TiB or 1500GB"));
    }
    let text = text.trim();
    let split = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let number = text[..split].trim();
    let unit = text[split..].trim().to_ascii_lowercase();
    let (base, power) = match unit.as_str() {
        "" | "b" => (1_u128, 0),
        _ => {
            let (letter, rest) = unit.split_at_checked(1).ok_or_else(wrong)?;
            let power = "kmgtp".find(letter).ok_or_else(wrong)? as u32 + 1;
            match rest {
                "" | "i" | "ib" => (1024, power),
                "b" => (1000, power),
                _ => return Err(wrong()),
            }
        }
    };
    let (whole, part) = number.split_once('.').unwrap_or((number, ""));
    // There are no fractions of a byte.
    let fraction_fits = part.len() <= 6 && (part.is_empty() || power > 0) && !number.ends_with('.');
    if whole.is_empty() || whole.len() > 20 || !fraction_fits || part.contains('.') {
        return Err(wrong());
    }
    let scale = base.pow(power);
    let whole: u128 = whole.parse().map_err(|_| wrong())?;
    let part: u128 = format!("{part:0<6}").parse().map_err(|_| wrong())?;
    let bytes = whole * scale + part * scale / 1_000_000;
    u64::try_from(bytes).map_err(|_| format!("{text} is too large"))
}

/// `1 node`, `2 nodes`.
pub fn count(n: u64, one: &str, many: &str) -> String {
    format!("{n} {}", if n == 1 { one } else { many })
}

/// `n1, n2`.
pub fn list(items: impl IntoIterator<Item: Display>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// Parses `90s`, `1h30m`, `1.5h`, `7 days`, `1w`, `1y`, and Slurm's `02:00:00` and `1-12:00:00`.
pub fn parse_span(typed: &str) -> Result<Duration, String> {
    let wrong = || format!("{typed:?} is not a valid duration; use 90s, 30m, 1h30m or 7d");
    let text = typed.trim();
    if text.strip_suffix('M').is_some_and(|number| number.trim().parse::<f64>().is_ok()) {
        return Err(format!("{typed:?} could mean minutes or months; write min or mo"));
    }
    if text.matches(':').count() == 1 {
        return Err(format!("{typed:?} could mean hours or minutes; write 02:30:00 or 2h30m"));
    }
    let text = match text.split_once('-').filter(|(_, clock)| clock.contains(':')) {
        Some((days, clock)) => format!("{days}d {clock}"),
        None => text.to_lowercase(),
    };
    let span: jiff::Span = text.parse().map_err(|_| wrong())?;
    // Months and years are as long as from the start of a year that is no leap year.
    let duration = span.to_duration(jiff::civil::date(2001, 1, 1)).map_err(|_| wrong())?;
    match u64::try_from(duration.as_secs()).map_err(|_| wrong())? {
        0 => Err("the minimum is 1s".into()),
        seconds if seconds <= 3_650 * 86_400 => Ok(Duration::from_secs(seconds)),
        _ => Err(format!("{typed} is too long; the maximum is 3650d")),
    }
}

/// Formats seconds for [`parse_span`].
pub fn span(seconds: u64) -> String {
    let units = [(86_400, 'd'), (3_600, 'h'), (60, 'm')];
    match units.into_iter().find(|(unit, _)| seconds.is_multiple_of(*unit)) {
        Some((unit, letter)) => format!("{}{letter}", seconds / unit),
        None => format!("{seconds}s"),
    }
}

pub fn later(t: Timestamp, d: Duration) -> Timestamp {
    Timestamp(t.0.saturating_add(i64::try_from(d.as_nanos()).unwrap_or(i64::MAX)))
}

pub fn earlier(t: Timestamp, d: Duration) -> Timestamp {
    Timestamp(t.0.saturating_sub(i64::try_from(d.as_nanos()).unwrap_or(i64::MAX)))
}

/// Formats `2026-11-21T03:59:13Z`.
pub fn utc(t: Timestamp) -> String {
    jiff::Timestamp::from_second(t.0.div_euclid(1_000_000_000))
        .map_or_else(|_| "unknown".into(), |t| t.to_string())
}

/// Parses a time as [`utc`] formats it.
pub fn parse_utc(text: &str) -> Option<Timestamp> {
    i64::try_from(text.parse::<jiff::Timestamp>().ok()?.as_nanosecond()).ok().map(Timestamp)
}

/// Whether a terminal would obey a character, or begin a line or change the direction of the text at it.
fn is_command(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Makes one harmless line of a name, or of any other text that somebody else may have chosen.
pub fn escape(text: &str) -> String {
    let escaped = |c: char| if is_command(c) { c.escape_default().to_string() } else { c.to_string() };
    text.chars().map(escaped).collect()
}

/// Joins lines, each of which stays one line whatever it contains.
pub fn join_lines(lines: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    lines.into_iter().map(|line| escape(line.as_ref())).collect::<Vec<_>>().join("\n")
}

/// Like [`escape`], but the result is still the same JSON. Its own rules let some of these characters through.
pub fn escape_json(json: &str) -> String {
    let escaped =
        |c: char| if c > ' ' && is_command(c) { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() };
    json.chars().map(escaped).collect()
}

/// Quotes a path for the shell if needed.
pub fn quote(path: &Path) -> String {
    let text = path.to_string_lossy();
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+=:@%".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        text.into_owned()
    } else {
        format!("'{}'", text.replace('\'', "'\\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes() {
        for (text, bytes) in [
            ("0", 0),
            ("4096", 4096),
            ("12B", 12),
            ("1k", 1024),
            ("10GiB", 10 << 30),
            ("10 gib", 10 << 30),
            ("1.5T", 3 << 39),
            ("500MB", 500_000_000),
            ("16PiB", 16 << 50),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for bad in ["", "GiB", "-1", "1.2.3k", "1.", ".5G", "1.5", "1e9", "10 elephants", "99999999PiB", "½G"]
        {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
        assert!(parse_size(&"9".repeat(400)).is_err());
    }

    #[test]
    fn bytes_are_readable() {
        let shown = [0, 1023, 1024, 1536 << 20, u64::MAX].map(bytes);
        assert_eq!(shown, ["0 B", "1023 B", "1.0 KiB", "1.5 GiB", "16.0 EiB"]);
    }

    #[test]
    fn spans() {
        assert_eq!(parse_span("24h"), Ok(Duration::from_secs(86_400)));
        assert_eq!(parse_span("1s"), Ok(Duration::from_secs(1)));
        for (text, hours) in [
            ("1h30m", 1.5),
            ("1.5h", 1.5),
            ("90min", 1.5),
            ("7 days", 168.0),
            ("7D", 168.0),
            ("1w", 168.0),
            ("1y", 8_760.0),
            ("02:00:00", 2.0),
            ("1-12:00:00", 36.0),
        ] {
            assert_eq!(parse_span(text), Ok(Duration::from_secs_f64(hours * 3_600.0)), "{text}");
        }
        assert!(
            parse_span("1M").unwrap_err().contains("months")
                && parse_size("1,5T").unwrap_err().contains("comma")
        );
        for bad in ["", "h", "24", "-1h", "1h ago", "2:30", "0s", "99999d", "18446744073709551615d", "5µ"] {
            assert!(parse_span(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn spans_are_said_as_they_are_read() {
        for said in ["90s", "30m", "25h", "7d", "86401s"] {
            assert_eq!(span(parse_span(said).unwrap().as_secs()), said);
        }
        assert_eq!(span(86_400), "1d");
    }

    #[test]
    fn rough_spans_have_one_unit() {
        let said = [0, 1, 119, 120, 7_199, 7_200, 172_800].map(rough);
        let right = ["0 seconds", "1 second", "119 seconds", "2 minutes", "119 minutes", "2 hours", "2 days"];
        assert_eq!(said, right);
    }

    #[test]
    fn points() {
        assert_eq!(utc(Timestamp(0)), "1970-01-01T00:00:00Z");
        assert_eq!(utc(Timestamp(-1)), "1969-12-31T23:59:59Z");
        assert_eq!(utc(Timestamp(1_709_164_799_000_000_000)), "2024-02-28T23:59:59Z");
        assert_eq!(utc(Timestamp(1_709_251_199_999_999_999)), "2024-02-29T23:59:59Z");
        assert_eq!(utc(Timestamp(1_794_887_953_000_000_000)), "2026-11-17T03:59:13Z");
        assert_eq!(parse_utc("2026-11-17T03:59:13Z"), Some(Timestamp(1_794_887_953_000_000_000)));
        assert_eq!(parse_utc("2026-11-17T04:59:13+01:00"), Some(Timestamp(1_794_887_953_000_000_000)));
        assert!(
            ["", "2026-11-17", "03:59", "9999-12-31T23:59:59Z"].iter().all(|bad| parse_utc(bad).is_none())
        );
    }

    #[test]
    fn names_do_nothing_to_a_terminal() {
        assert_eq!(join_lines(["a\nb", "c\u{202e}"]), "a\\nb\nc\\u{202e}");
        assert_eq!(escape_json("[\n\"ü\u{9b}\"]"), "[\n\"ü\\u009b\"]");
        assert_eq!(escape("/hf/ü b\u{1b}[2J\n"), "/hf/ü b\\u{1b}[2J\\n");
    }

    #[test]
    fn paths_are_quoted_only_where_needed() {
        assert_eq!(quote("/var/lib/hfcache".as_ref()), "/var/lib/hfcache");
        assert_eq!(quote("/a b".as_ref()), "'/a b'");
        assert_eq!(quote("it's".as_ref()), "'it'\\''s'");
    }
}
