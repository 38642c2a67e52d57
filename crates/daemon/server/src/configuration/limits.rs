//! The options that limit migrations. The daemon takes them as its node's defaults, and `migd move` and `migd drain`
//! override those.

use std::time::Duration;

use api::RequestedLimits;
use clap::Args;

const HEADING: &str = "Migration limits";
/// The value that lifts a limit.
const NONE: &str = "none";
/// The longest accepted duration. The limit keeps deadline arithmetic from overflowing.
const DURATION_MAX: Duration = Duration::from_hours(24 * 365);
/// The lowest accepted bandwidth, in bytes per second. A lower one is almost certainly a forgotten unit.
const BANDWIDTH_MIN: u64 = 100_000;

/// The options that limit migrations.
#[derive(Debug, Clone, Default, Args)]
pub struct LimitArgs {
    /// Abort a migration rather than pause the job for longer than this, such as 200ms or 2s [default: none]
    #[arg(long, value_name = "TIME", value_parser = parse_downtime_limit, help_heading = HEADING)]
    max_downtime: Option<Duration>,
    /// Keep copying until the predicted downtime is below this [default: 50ms]
    #[arg(long, value_name = "TIME", value_parser = parse_downtime, help_heading = HEADING)]
    downtime_goal: Option<Duration>,
    /// Limit the rate at which a migration copies memory and files while the job runs, in bytes or bits per second,
    /// such as 100MB or 1gbit [default: none]
    #[arg(long, value_name = "RATE", value_parser = parse_bandwidth, help_heading = HEADING)]
    bandwidth: Option<u64>,
    /// Abort a migration that is not ready to pause the job after this duration, such as 90s or 10m [default: none]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout, help_heading = HEADING)]
    migration_timeout: Option<Duration>,
    /// Never slow down a job that dirties memory faster than it can be copied; its downtime is then longer
    #[arg(long, help_heading = HEADING)]
    no_throttle: bool,
    /// Resume the job on the target before all of its memory has arrived, and fetch the rest on demand. Until the last
    /// page has arrived, losing either node loses the job
    #[arg(long, help_heading = HEADING)]
    post_copy: bool,
    /// Number of connections over which memory is copied, from 1 to 16; always 1 with --bandwidth [default: one per two
    /// CPUs, at most 4, or 1 if the nodes are 4 ms or more apart]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=16), help_heading = HEADING)]
    connections: Option<u8>,
}

impl LimitArgs {
    /// The limits that these options set.
    pub fn to_limits(&self) -> RequestedLimits {
        RequestedLimits {
            max_downtime: self.max_downtime,
            downtime_goal: self.downtime_goal,
            bandwidth: self.bandwidth,
            timeout: self.migration_timeout,
            throttle: self.no_throttle.then_some(false),
            post_copy: self.post_copy.then_some(true),
            connections: self.connections,
        }
    }
}

fn parse_duration(text: &str) -> Option<Duration> {
    // humantime reads `5M` as five months, which is almost certainly a typo for minutes.
    let parsed = humantime::parse_duration(text).ok().filter(|_| !text.contains('M'));
    parsed.filter(|duration| (Duration::from_millis(1)..=DURATION_MAX).contains(duration))
}

/// Requires a unit, because a bare number could mean milliseconds as well as seconds.
fn parse_downtime(text: &str) -> Result<Duration, String> {
    parse_duration(text).ok_or_else(|| "expected a time of at least 1ms, with its unit, such as 50ms or 2s".to_owned())
}

fn parse_downtime_limit(text: &str) -> Result<Duration, String> {
    if text == NONE { Ok(Duration::ZERO) } else { parse_downtime(text).map_err(|error| format!("{error}, or {NONE}")) }
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let parsed = match text {
        NONE => Some(Duration::ZERO),
        _ if text.parse::<u64>().is_ok() => parse_duration(&format!("{text}s")),
        _ => parse_duration(text),
    };
    parsed.ok_or_else(|| format!("expected a duration such as 90s or 1h30m, or {NONE}"))
}

/// Parses a rate into bytes per second. Prefixes are decimal, as is usual for links, unless they end in `i`.
fn parse_bandwidth(text: &str) -> Result<u64, String> {
    if text == NONE {
        return Ok(0);
    }
    let invalid = || format!("expected bytes or bits per second, such as 100MB, 1GiB or 1gbit, or {NONE}");
    let text = text.to_ascii_lowercase();
    let text = text.strip_suffix("/s").unwrap_or(&text);
    let number = text.trim_end_matches(|last: char| last.is_ascii_alphabetic());
    let unit = &text[number.len()..];
    let (prefix, bytes) = match unit.strip_suffix("bit") {
        Some(prefix) => (prefix, 0.125),
        None => (unit.strip_suffix('b').unwrap_or(unit), 1.0),
    };
    let (prefix, base) = prefix.strip_suffix('i').map_or((prefix, 1000_f64), |prefix| (prefix, 1024.0));
    let power = (0..).zip(["", "k", "m", "g", "t"]).find(|(_, known)| *known == prefix).ok_or_else(invalid)?.0;
    let number: f64 = number.trim_end().parse().map_err(|_| invalid())?;
    // The conversion saturates.
    match (number * bytes * base.powi(power)) as u64 {
        ..BANDWIDTH_MIN => Err(format!("the bandwidth must be at least {}KB", BANDWIDTH_MIN / 1000)),
        rate => Ok(rate),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bandwidths_are_bytes_or_bits() {
        let rates: [(&[&str], u64); 4] = [
            (&["100MB", "100m", "100 MB/s", "0.1G", "800mbit", "100000000"], 100_000_000),
            (&["1gbit", "1Gbit/s", "125000kb"], 125_000_000),
            (&["1MiB", "1024Ki", "8Mibit"], 1 << 20),
            (&["none"], 0),
        ];
        for (texts, rate) in rates {
            texts.iter().for_each(|text| assert_eq!(parse_bandwidth(text), Ok(rate), "{text}"));
        }
        for invalid in ["", "0", "100", "-5MB", "MB", "nan", "inf", "100Mbps", "1x", "１G"] {
            assert!(parse_bandwidth(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn downtimes_need_a_unit_and_timeouts_default_to_seconds() {
        assert_eq!(parse_downtime("50ms"), Ok(Duration::from_millis(50)));
        assert_eq!(parse_downtime_limit("none"), Ok(Duration::ZERO));
        for invalid in ["50", "0", "0ms", "5us", "5M", "none", "999years"] {
            assert!(parse_downtime(invalid).is_err(), "{invalid}");
        }
        assert_eq!(["90", "1m30s"].map(parse_timeout), [const { Ok(Duration::from_secs(90)) }; 2]);
        assert!(parse_timeout("0").is_err() && parse_timeout("18446744073709551615").is_err());
    }
}
