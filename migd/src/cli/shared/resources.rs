//! Parses the resource limits of `migd run` and `migd update`.

use host::units::parse_size;

/// The smallest memory limit with which a program can start.
const MEMORY_MIN: u64 = 6 << 20;
/// The kernel's largest `pid_max`.
pub const PIDS_MAX: u64 = 4_194_304;

/// Parses a memory limit into bytes.
pub fn parse_memory(text: &str) -> Result<u64, String> {
    match parse_size(text) {
        Ok(bytes) if bytes < MEMORY_MIN => Err("the memory limit must be at least 6M".to_owned()),
        other => other,
    }
}

/// Parses a number of CPUs into thousandths of a CPU.
pub fn parse_cpus(text: &str) -> Result<u64, String> {
    let number = text.parse::<f64>().ok().filter(|number| (0.01..=8192.0).contains(number));
    number
        .map(|number| (number * 1000.0).round() as u64)
        .ok_or_else(|| "expected a number of CPUs, such as 0.5 or 2".to_owned())
}

/// Parses a number of processes and threads.
pub fn parse_pids(text: &str) -> Result<u64, String> {
    let number = text.parse().ok().filter(|number| (1..=PIDS_MAX).contains(number));
    number.ok_or_else(|| format!("expected a number from 1 to {PIDS_MAX}"))
}

/// Makes a parser also accept `none` and 0, which both yield 0.
pub fn or_none(
    parse: fn(&str) -> Result<u64, String>,
) -> impl Fn(&str) -> Result<u64, String> + Clone + Send + Sync + 'static {
    move |text| if matches!(text, "none" | "0") { Ok(0) } else { parse(text) }
}
