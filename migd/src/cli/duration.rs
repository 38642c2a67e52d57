//! Parses and formats durations.

use std::time::Duration;

/// The longest accepted duration. The limit keeps deadline arithmetic from overflowing.
const MAX: Duration = Duration::from_hours(u32::MAX as u64);

/// Parses a duration of at least one second, such as `90s`, `1h30m` or `7d`. A bare number means seconds.
///
/// # Errors
/// When the text is not such a duration.
pub fn parse(text: &str) -> Result<Duration, String> {
    let unsigned = text.strip_prefix('+').unwrap_or(text);
    let parsed = match unsigned.parse::<u64>() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        // humantime reads `5M` as five months, which is almost certainly a typo for minutes.
        Err(_) if unsigned.contains('M') => None,
        Err(_) => humantime::parse_duration(unsigned).ok(),
    };
    let parsed = parsed.filter(|duration| (Duration::from_secs(1)..=MAX).contains(duration));
    parsed.ok_or_else(|| "expected a duration of at least one second, such as 90s, 1h30m or 7d".to_owned())
}

/// Formats milliseconds in a single unit, rounded down.
pub fn age(ms: u64) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;
    match ms / 1000 {
        s if s < 2 * MINUTE => format!("{s}s"),
        s if s < 2 * HOUR => format!("{}m", s / MINUTE),
        s if s < 2 * DAY => format!("{}h", s / HOUR),
        s => format!("{}d", s / DAY),
    }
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
    fn ages_have_one_unit() {
        let ages = [0, 119_999, 120_000, 7_200_000, 200_000_000].map(age);
        assert_eq!(ages, ["0s", "119s", "2m", "2h", "2d"]);
    }
}
