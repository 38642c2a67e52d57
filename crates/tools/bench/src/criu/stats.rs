//! Reads CRIU's timing statistics from `stats-dump` and `stats-restore`. The messages are the needed subset of CRIU's
//! `images/stats.proto`; all times in them are microseconds.

use std::path::Path;

use prost::Message;

/// Two magic numbers and a length precede the message.
const HEADER_BYTES: usize = 12;

#[derive(Message)]
struct StatsEntry {
    #[prost(message, optional, tag = "1")]
    dump: Option<DumpStats>,
    #[prost(message, optional, tag = "2")]
    restore: Option<RestoreStats>,
}

#[derive(Message)]
struct DumpStats {
    /// The time taken to stop the processes.
    #[prost(uint32, tag = "1")]
    freezing_time: u32,
    /// The time for which they were stopped.
    #[prost(uint32, tag = "2")]
    frozen_time: u32,
    #[prost(uint32, tag = "3")]
    memdump_time: u32,
}

#[derive(Message)]
struct RestoreStats {
    #[prost(uint32, tag = "4")]
    restore_time: u32,
}

/// Returns named durations in milliseconds. Missing and malformed files are skipped.
pub(super) fn read(images: &Path) -> Vec<(String, f64)> {
    let entry = |file| StatsEntry::decode(std::fs::read(images.join(file)).ok()?.get(HEADER_BYTES..)?).ok();
    let mut times_us = Vec::new();
    if let Some(dump) = entry("stats-dump").and_then(|entry| entry.dump) {
        times_us.push(("criu freezing", dump.freezing_time));
        times_us.push(("criu frozen", dump.frozen_time));
        times_us.push(("criu memory dump", dump.memdump_time));
    }
    if let Some(restore) = entry("stats-restore").and_then(|entry| entry.restore) {
        times_us.push(("criu restore", restore.restore_time));
    }
    times_us.into_iter().map(|(name, us)| (name.to_owned(), f64::from(us) / 1e3)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statistics_of_a_real_dump_and_restore_are_read() {
        let directory = tempfile::tempdir().expect("a directory");
        // Written by CRIU 4.2.1.
        let dump =
            b"\x40\x59\x10\x55\x06\x33\x09\x57\x25\0\0\0\x0a\x23\x08\xce\x20\x10\x99\xb9\x02\x18\xd7\x46\x20\xbb\
            \x0c\x28\xae\x06\x30\0\x38\xb2\x05\x40\0\x48\0\x50\x08\x58\x08\x60\0\x68\0\x70\0";
        let restore = b"\x40\x59\x10\x55\x06\x33\x09\x57\x0e\0\0\0\x12\x0c\x08\0\x10\0\x18\0\x20\xa9\x41\x28\xb2\x05";
        std::fs::write(directory.path().join("stats-dump"), dump).expect("written");
        std::fs::write(directory.path().join("stats-restore"), restore).expect("written");
        let expected =
            [("criu freezing", 4.174), ("criu frozen", 40.089), ("criu memory dump", 9.047), ("criu restore", 8.361)];
        assert_eq!(read(directory.path()), expected.map(|(name, ms)| (name.to_owned(), ms)));
    }

    #[test]
    fn missing_and_malformed_files_are_skipped() {
        let directory = tempfile::tempdir().expect("a directory");
        assert_eq!(read(directory.path()), []);
        std::fs::write(directory.path().join("stats-dump"), [0xff; 40]).expect("written");
        assert_eq!(read(directory.path()), []);
    }
}
