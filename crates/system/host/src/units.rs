//! Sizes and ages, as users type and read them.

use bytesize::ByteSize;

/// Unit prefixes in ascending order; each is 1024 times the previous one.
const PREFIXES: [char; 5] = ['k', 'm', 'g', 't', 'p'];

/// Parses a size such as `4096`, `100b`, `512m`, `1.5G`, `512 MB` or `1GiB` into bytes.
///
/// As with Docker's `--memory`, units are case-insensitive and always binary: `1k`, `1KB` and `1KiB` are all 1024
/// bytes. A fraction of a byte is rounded down.
///
/// The parsers of bytesize and parse-size have other rules: for the first, `1k` is 1000 bytes, and the second reads
/// `1 5G` as 15 GiB and rejects `.5G`.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let invalid = || format!("invalid size {text:?}: expected a number and an optional unit, such as 512M or 1.5G");
    let number = text.trim_end_matches(|last: char| last.is_ascii_alphabetic());
    let unit = unit_bytes(&text[number.len()..]).ok_or_else(invalid)?;
    let number = number.strip_suffix(' ').unwrap_or(number);
    let unsigned = number.strip_prefix(['+', '-']).unwrap_or(number);
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let (Some(whole), Some(fraction)) = (digits(whole), digits(fraction)) else { return Err(invalid()) };
    if whole.is_empty() && fraction.is_empty() {
        return Err(invalid());
    }
    if number.starts_with('-') {
        return Err(format!("invalid size {text:?}: a size can't be negative"));
    }
    // Integer arithmetic, because an f64 can't represent every size above 2^53.
    let fraction_bytes = fraction.iter().rev().fold(0, |carry, digit| (digit * unit + carry) / 10);
    let whole = whole.iter().try_fold(0_u64, |value, digit| value.checked_mul(10)?.checked_add(*digit));
    match whole.and_then(|whole| whole.checked_mul(unit)?.checked_add(fraction_bytes)) {
        None => Err(format!("invalid size {text:?}: too large, the maximum is {} bytes", u64::MAX)),
        Some(0) => Err(format!("invalid size {text:?}: the minimum is 1 byte")),
        Some(bytes) => Ok(bytes),
    }
}

/// The number of bytes in a unit; `None` if the unit is unknown.
fn unit_bytes(unit: &str) -> Option<u64> {
    let unit = unit.to_ascii_lowercase();
    if matches!(unit.as_str(), "" | "b") {
        return Some(1);
    }
    let is_prefix = |prefix: &char| matches!(unit.strip_prefix(*prefix), Some("" | "b" | "i" | "ib"));
    PREFIXES.iter().position(is_prefix).map(|index| 1024 << (10 * index))
}

/// The values of the decimal digits in `text`; `None` if it contains any other character.
fn digits(text: &str) -> Option<Vec<u64>> {
    text.chars().map(|digit| digit.to_digit(10).map(u64::from)).collect()
}

/// Formats a byte count in decimal units, such as `999 B` or `1.5 KB`.
pub fn format_size(bytes: u64) -> String {
    ByteSize(bytes).display().si().to_string().to_uppercase()
}

/// Formats milliseconds in a single unit, rounded down.
pub fn format_age(ms: u64) -> String {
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
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn units_are_binary_and_case_insensitive() {
        let sizes: [(&[&str], u64); 7] = [
            (&["100", "100b", "100B", "100 b", "+100", "0100", "100.", "100.9"], 100),
            (&["1k", "1K", "1kb", "1KiB"], 1 << 10),
            (&["512m", "512M", "512MB", "512 MB", "512Mi", "0.5g", ".5G"], 512 << 20),
            (&["1.5g", "1.5GiB", "1536m"], 3 << 29),
            (&["2T", "2tb"], 2 << 40),
            (&["1p", "1PiB"], 1 << 50),
            (&["0.3k"], 307),
        ];
        for (texts, bytes) in sizes {
            for text in texts {
                assert_eq!(parse_size(text), Ok(bytes), "{text}");
            }
        }
    }

    #[test]
    fn the_largest_size_is_exact() {
        assert_eq!(parse_size("18446744073709551615"), Ok(u64::MAX));
        assert_eq!(parse_size("16383.99999999999999999999999p"), Ok(u64::MAX));
    }

    #[test]
    fn errors_name_the_cause() {
        let errors: [(&[&str], &str); 4] = [
            (&["18446744073709551616", "16384p", "99999999999999999999999999999999999999999G"], "too large"),
            (&["-1", "-1.5g"], "negative"),
            (&["0", "0G", "0.5"], "minimum is 1 byte"),
            (&["", "G", ".", "-", "1x", "1ib", "1GG", "1.2.3", "1,5G", "1  G", " 1G", "inf", "１G"], "such as 512M"),
        ];
        for (texts, cause) in errors {
            for text in texts {
                let error = parse_size(text).unwrap_err();
                assert!(error.contains(cause) && error.contains(text), "{text:?}: {error}");
            }
        }
    }

    #[test]
    fn sizes_are_shown_in_decimal_units() {
        let sizes = [999, 1_500, 999_950, 2_000_000, 1_234_000_000].map(format_size);
        assert_eq!(sizes, ["999 B", "1.5 KB", "1.0 MB", "2.0 MB", "1.2 GB"]);
    }

    #[test]
    fn ages_have_one_unit() {
        let ages = [0, 119_999, 120_000, 7_200_000, 200_000_000].map(format_age);
        assert_eq!(ages, ["0s", "119s", "2m", "2h", "2d"]);
    }

    proptest! {
        #[test]
        fn whole_numbers_are_multiplied_exactly(number in 1_u64.., shift in 0_u32..64, power in 0_usize..5) {
            let number = u64::max(number >> shift, 1);
            let text = format!("{number}{}", ["", "K", "M", "G", "T"][power]);
            prop_assert_eq!(parse_size(&text).ok(), number.checked_mul(1 << (10 * power)));
        }

        #[test]
        fn no_input_panics(text in "[-+0-9. kKmMiIbBé]{0,30}") {
            let _ = parse_size(&text);
        }
    }
}
