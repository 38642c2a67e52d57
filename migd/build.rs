//! Enables packed relative relocations (`DT_RELR`) where the C library supports them.

use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // Unpacked relocations take a tenth of the binary.
    if has_relative_relocations().unwrap_or(false) {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}

/// Whether glibc is 2.36 (Debian 12) or later, which supports `DT_RELR`.
fn has_relative_relocations() -> Option<bool> {
    let output = Command::new("getconf").arg("GNU_LIBC_VERSION").output().ok()?.stdout;
    let (major, minor) = std::str::from_utf8(&output).ok()?.trim().strip_prefix("glibc ")?.split_once('.')?;
    Some((major.parse::<u32>().ok()?, minor.parse::<u32>().ok()?) >= (2, 36))
}
