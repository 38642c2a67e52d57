//! Covers the files of `/proc` and `/sys` from which a program would learn something that a migration makes untrue.
//!
//! * The time stamp counter jumps in a migration, and may change its rate. Programs use it as their clock if
//!   `/proc/cpuinfo` calls it constant, or if it is the kernel's clock source, so both signs are removed. The vDSO
//!   reads neither, and stays as fast as on the node.
//! * A job sees only its own [possible CPUs](checkpoint_model::cpus).
//!
//! Each node derives the covers from its own files, and they aren't part of an image. A file that needs no change isn't
//! covered.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use checkpoint_model::cpus::{CpuSet, POSSIBLE};
use sys::namespaces::mounts::{self, Attributes};
use sys::{fd, libc, namespaces};

const CPUINFO: &str = "/proc/cpuinfo";
const CPU_LISTS: [&str; 2] = ["/sys/devices/system/cpu/online", "/sys/devices/system/cpu/present"];
const CLOCK_SOURCES: [&str; 2] = [
    "/sys/devices/system/clocksource/clocksource0/current_clocksource",
    "/sys/devices/system/clocksource/clocksource0/available_clocksource",
];
/// The clock source of virtual machines that can migrate. Programs that warn of slow ones accept it.
const CLOCK_SOURCE: &str = "kvm-clock\n";
/// The flags that promise a steady counter. Those of the instructions, `tsc` and `rdtscp`, stay.
const COUNTER_FLAGS: [&str; 5] = ["constant_tsc", "nonstop_tsc", "nonstop_tsc_s3", "tsc_reliable", "tsc_known_freq"];

/// Whether a cover may have this path, also in a `/proc` or `/sys` that is bound elsewhere.
pub fn may_be_cover(path: &[u8]) -> bool {
    [CPUINFO, POSSIBLE].iter().chain(&CPU_LISTS).chain(&CLOCK_SOURCES).any(|cover| path.ends_with(cover.as_bytes()))
}

/// Covers the files in the caller's `/sys`.
pub(crate) fn cover_sys(cpus: &CpuSet) -> io::Result<()> {
    let names_counter = |path: &&str| fs::read_to_string(path).is_ok_and(|sources| sources.contains("tsc"));
    let sources = CLOCK_SOURCES.into_iter().filter(names_counter);
    let mut covers = Vec::from_iter(sources.map(|path| (path, CLOCK_SOURCE.to_owned())));
    if CpuSet::read(POSSIBLE).is_some_and(|node| node != *cpus) {
        covers.push((POSSIBLE, format!("{cpus}\n")));
    }
    if cpus.part_of_node().is_some() {
        let reduced = |path| Some((path, format!("{}\n", CpuSet::read(path)?.intersection(cpus))));
        covers.extend(CPU_LISTS.into_iter().filter_map(reduced));
    }
    cover("/sys", &covers)
}

/// Covers the file in the caller's `/proc`. Its `/sys` must have its covers.
pub(crate) fn cover_proc() -> io::Result<()> {
    let original = fs::read_to_string(CPUINFO)?;
    let text = cpuinfo(&original, CpuSet::read(POSSIBLE).as_ref());
    if text == original { Ok(()) } else { cover("/proc", &[(CPUINFO, text)]) }
}

fn cpuinfo(original: &str, cpus: Option<&CpuSet>) -> String {
    let is_known = |entry: &&str| {
        let number = entry.lines().find_map(|line| line.strip_prefix("processor\t: ")?.parse().ok());
        number.zip(cpus).is_none_or(|(number, cpus)| cpus.contains(number))
    };
    let edit = |line: &str| match line.starts_with("flags") {
        true => Vec::from_iter(line.split(' ').filter(|flag| !COUNTER_FLAGS.contains(flag))).join(" ") + "\n",
        false => format!("{line}\n"),
    };
    original.split_inclusive("\n\n").filter(is_known).flat_map(str::lines).map(edit).collect()
}

/// Mounts a read-only file with each text over its path. Before Linux 6.15 only an attached mount can be cloned, so
/// their tmpfs is briefly mounted on `scratch`.
fn cover(scratch: &str, covers: &[(&str, String)]) -> io::Result<()> {
    if covers.is_empty() {
        return Ok(());
    }
    let (root, tmpfs) = (File::open("/")?, mounts::make("tmpfs", b"hardware", b"")?);
    let create = |(path, text): &(&str, String)| {
        let name = Path::new(path).file_name().unwrap_or_default();
        let mut file = File::from(fd::open_at(Some(tmpfs.as_fd()), name, libc::O_CREAT | libc::O_WRONLY, 0)?);
        file.write_all(text.as_bytes())?;
        file.set_permissions(Permissions::from_mode(0o444))?;
        mounts::copy(file.as_fd(), b"", false)
    };
    mounts::attach(tmpfs.as_fd(), root.as_fd(), scratch.as_bytes())?;
    let created: io::Result<Vec<_>> = covers.iter().map(create).collect();
    namespaces::detach(Path::new(scratch))?;
    let attributes = Attributes::READ_ONLY | Attributes::NO_SUID | Attributes::NO_DEVICES | Attributes::NO_EXEC;
    created?.iter().zip(covers).try_for_each(|(mount, (path, _))| {
        mounts::add_attributes(mount.as_fd(), attributes)?;
        mounts::attach(mount.as_fd(), root.as_fd(), path.as_bytes())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpuinfo_loses_the_counters_flags_and_unknown_cpus() {
        let entry = |cpu, flags| format!("processor\t: {cpu}\nflags\t\t: {flags}\npower management:\n\n");
        let original = [0, 1, 10].map(|cpu| entry(cpu, "tsc constant_tsc rdtscp nonstop_tsc")).concat();
        let expected = [0, 1, 10].map(|cpu| entry(cpu, "tsc rdtscp"));
        assert_eq!(cpuinfo(&original, None), expected.concat());
        assert_eq!(cpuinfo(&original, Some(&(0..4).collect())), expected[..2].concat());
    }
}
