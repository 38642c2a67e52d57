//! The results of those benchmarks that are written as tests.

use std::fs::File;
use std::io::Write;

/// Prints one sample of a measurement, whose title ends with the unit.
///
/// If `SAMPLES_FILE` is set, the sample is also appended to that file. `docs/benchmarks/update` turns the samples of each
/// title into a row of the benchmark page.
///
/// # Panics
/// If the file can't be written.
pub fn sample(title: &str, value: f64) {
    println!("{title}: {value:.2}");
    if let Some(path) = std::env::var_os("SAMPLES_FILE") {
        let mut file = File::options().create(true).append(true).open(path).expect("SAMPLES_FILE opens");
        writeln!(file, "{value}\t{title}").expect("SAMPLES_FILE has room");
    }
}

/// The peak resident memory of a process.
///
/// # Panics
/// If the process has exited.
#[must_use]
pub fn peak_memory_mb(pid: u32) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process runs");
    let kib =
        status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")?.parse::<f64>().ok());
    kib.expect("a process with memory") * 1024.0 / 1e6
}
