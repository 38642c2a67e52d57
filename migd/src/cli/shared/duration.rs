//! Parses and formats durations.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use host::units::format_age as age;

/// The longest accepted duration. The limit keeps deadline arithmetic from overflowing.
const MAX: Duration = Duration::from_hours(u32::MAX as u64);

/// Parses a duration of at least one second, such as `90s`, `1h30m` or `7d`. A bare number means seconds.
pub fn parse(text: &str) -> Result<Duration, String> {
    let parsed = parse_any(text).filter(|duration| *duration >= Duration::from_secs(1));
    parsed.ok_or_else(|| "expected a duration of at least one second, such as 90s, 1h30m or 7d".to_owned())
}

/// Like [`parse`], for a number of milliseconds that may be zero.
pub fn parse_ms(text: &str) -> Result<u64, String> {
    let parsed = parse_any(text).and_then(|duration| u64::try_from(duration.as_millis()).ok());
    parsed.ok_or_else(|| "expected a duration such as 500ms, 10s or 1m30s".to_owned())
}

fn parse_any(text: &str) -> Option<Duration> {
    let unsigned = text.strip_prefix('+').unwrap_or(text);
    let parsed = match unsigned.parse::<u64>() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        // humantime reads `5M` as five months, which is almost certainly a typo for minutes.
        Err(_) if unsigned.contains('M') => None,
        Err(_) => humantime::parse_duration(unsigned).ok(),
    };
    parsed.filter(|duration| *duration <= MAX)
}

/// Parses a duration ago, a Unix time in seconds, or an RFC 3339 date with an optional time and offset, into milliseconds
/// since the Unix epoch.
pub fn parse_moment(text: &str) -> Result<u64, String> {
    // Smaller bare numbers are durations.
    const UNIX_TIME_MIN: u64 = 1_000_000_000;
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    match (text.parse::<u64>(), parse(text)) {
        (Ok(seconds @ (0 | UNIX_TIME_MIN..)), _) => Ok(seconds.saturating_mul(1000)),
        (_, Ok(ago)) => Ok(api::unix_ms().saturating_sub(millis(ago))),
        _ => parse_date(text).map(millis).ok_or_else(|| {
            "expected a duration such as 5m, a date such as 2026-01-31, or a time such as 2026-01-31T12:00:00Z".into()
        }),
    }
}

/// Parses `YYYY-MM-DD[THH:MM[:SS[.FRACTION]][Z|+HH:MM|-HH:MM]]` into the time since the Unix epoch.
fn parse_date(text: &str) -> Option<Duration> {
    let (date, time) = text.split_once(['T', ' ']).unwrap_or((text, "00:00"));
    let (time, zone) = time.split_at(time.find(['Z', '+', '-']).unwrap_or(time.len()));
    let seconds = if time.len() == "HH:MM".len() { ":00" } else { "" };
    let local = humantime::parse_rfc3339(&format!("{date}T{time}{seconds}Z")).ok()?.duration_since(UNIX_EPOCH).ok()?;
    if matches!(zone, "" | "Z") {
        return Some(local);
    }
    let (hours, minutes) = zone.strip_prefix(['+', '-'])?.split_once(':')?;
    let offset =
        Duration::from_mins(u64::from(hours.parse::<u8>().ok()?) * 60 + u64::from(minutes.parse::<u8>().ok()?));
    Some(if zone.starts_with('+') { local.saturating_sub(offset) } else { local + offset })
}

/// Converts milliseconds since the Unix epoch into a time that humantime can format.
pub fn moment(unix_ms: u64) -> SystemTime {
    // The end of the year 9999.
    const LATEST_MS: u64 = 253_402_300_799_999;
    UNIX_EPOCH + Duration::from_millis(unix_ms.min(LATEST_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_take_units_or_bare_seconds() {
        let valid = [("90", 90), ("+90", 90), ("90s", 90), ("+05m", 300), ("1h30m", 5400), ("7d", 604_800)];
        for (text, seconds) in valid {
            assert_eq!(parse(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        assert_eq!(parse("4294967295h"), Ok(MAX));
        for invalid in ["", "0", "0s", "-1", "5x", "5M", "500ms", "m", "18446744073709551615"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn moments_are_durations_ago_or_dates() {
        let day = ["2001-09-10", "2001-09-10 00:00", "2001-09-10T00:00:00.000Z", "2001-09-10T01:30:00+01:30"];
        for text in day.into_iter().chain(["2001-09-09T23:00-01:00", "1000080000"]) {
            assert_eq!(parse_moment(text), Ok(1_000_080_000_000), "{text}");
        }
        let (before, moment, after) = (api::unix_ms(), parse_moment("5m").unwrap(), api::unix_ms());
        assert!((before..=after).contains(&(moment + 300_000)));
        for invalid in ["", "yesterday", "5x", "2001-13-01", "2001-09-10T", "2001-09-10T00:00+1", "2001-09-10Té"] {
            assert!(parse_moment(invalid).is_err(), "{invalid}");
        }
    }
}
