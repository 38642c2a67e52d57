//! Baseline CPU levels, which let jobs migrate between nodes with different CPUs.
//!
//! A program detects the CPU's features once, at startup. Most leave that to glibc, OpenSSL or the Go runtime, each of
//! which has an environment variable that masks features. A program that executes CPUID itself is not restricted.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A level of the x86-64 psABI.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CpuBaseline {
    /// Intel since Westmere (2010), AMD since Bulldozer (2011).
    #[serde(rename = "x86-64-v2")]
    V2,
    /// Intel since Haswell (2013), AMD since Excavator (2015).
    #[serde(rename = "x86-64-v3")]
    V3,
    /// Intel Xeon since Skylake (2017), AMD since Zen 4 (2022).
    #[serde(rename = "x86-64-v4")]
    V4,
}

use CpuBaseline::{V2, V3, V4};

/// The features that programs may use at each level, named as in /proc/cpuinfo. Besides those in the psABI, they
/// include features that all server CPUs of that level have.
const V2_FEATURES: &[&str] = &[
    "aes",
    "cmov",
    "cx16",
    "cx8",
    "fxsr",
    "lahf_lm",
    "mmx",
    "pclmulqdq",
    "pni",
    "popcnt",
    "sse",
    "sse2",
    "sse4_1",
    "sse4_2",
    "ssse3",
];
const V3_FEATURES: &[&str] = &[
    "abm", "avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "fsgsbase", "movbe", "rdrand", "rdtscp", "xsave", "xsaveopt",
];
const V4_FEATURES: &[&str] =
    &["adx", "avx512bw", "avx512cd", "avx512dq", "avx512f", "avx512vl", "clflushopt", "rdseed", "xgetbv1", "xsavec"];

impl CpuBaseline {
    /// Whether a job with this baseline may use a CPU feature.
    pub fn has(self, feature: &str) -> bool {
        V2_FEATURES.contains(&feature)
            || self != V2 && V3_FEATURES.contains(&feature)
            || self == V4 && V4_FEATURES.contains(&feature)
    }

    /// The XSAVE state components that such a job may use, as an XCR0 mask.
    pub fn xstate_features(self) -> u64 {
        match self {
            V2 => 0b11,
            V3 => 0b111,
            V4 => 0b1110_0111,
        }
    }

    /// Adds the variables that mask CPU features to a job's environment. The user's own settings take precedence.
    pub fn add_to(self, environment: &mut Vec<(String, String)>) {
        // The OpenSSL masks are CPUID bits: leaf 1, then leaf 7 and its subleaves.
        let (glibc, openssl, go) = match self {
            V2 => (
                // The last entry is a preference that stays set when AVX is masked, and alone selects glibc's memcpy.
                "-AVX,-AVX2,-AVX512F,-AVX512VL,-AVX512BW,-AVX512DQ,-AVX512CD,-BMI1,-BMI2,-FMA,-FMA4,-LZCNT,-MOVBE,-RTM,\
                 -XSAVEC,-XSAVE,-OSXSAVE,-AVX_Fast_Unaligned_Load",
                "~0x7c40100000000000:0:0:0:0",
                "cpu.rdtscp=off,cpu.avx=off,cpu.avx2=off,cpu.bmi1=off,cpu.bmi2=off,cpu.fma=off,cpu.adx=off,cpu.sha=off,cpu.avx512f=off,\
                 cpu.avx512bw=off,cpu.avx512vl=off",
            ),
            V3 => (
                "-AVX512F,-AVX512VL,-AVX512BW,-AVX512DQ,-AVX512CD,-RTM,-XSAVEC",
                ":~0xfffffffffc2f0000:0:0:0",
                "cpu.adx=off,cpu.sha=off,cpu.avx512f=off,cpu.avx512bw=off,cpu.avx512vl=off",
            ),
            V4 => ("-RTM", ":~0xffffffff2c200000:0:0:0", "cpu.sha=off"),
        };
        add(environment, "GLIBC_TUNABLES", ':', &format!("glibc.cpu.hwcaps={glibc}"));
        add(environment, "GODEBUG", ',', go);
        if !environment.iter().any(|(name, _)| name == "OPENSSL_ia32cap") {
            environment.push(("OPENSSL_ia32cap".into(), openssl.into()));
        }
        // glibc's lazy binding saves all registers in a buffer whose size it determined at startup. That buffer is too
        // small on a CPU with more register state.
        if self != V4 && !environment.iter().any(|(name, _)| name == "LD_BIND_NOW") {
            environment.push(("LD_BIND_NOW".into(), "1".into()));
        }
    }
}

/// Adds settings to a variable that holds a list. The user's settings stay last, so that they take precedence.
fn add(environment: &mut Vec<(String, String)>, name: &str, separator: char, settings: &str) {
    match environment.iter_mut().find(|(other, _)| other == name) {
        Some((_, value)) if !value.is_empty() => *value = format!("{settings}{separator}{value}"),
        Some((_, value)) => *value = settings.to_owned(),
        None => environment.push((name.to_owned(), settings.to_owned())),
    }
}

impl FromStr for CpuBaseline {
    type Err = String;

    fn from_str(text: &str) -> Result<CpuBaseline, String> {
        [V2, V3, V4]
            .into_iter()
            .find(|level| level.to_string() == text)
            .ok_or_else(|| format!("{text:?} is not a CPU level: use x86-64-v2, x86-64-v3 or x86-64-v4"))
    }
}

impl fmt::Display for CpuBaseline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            V2 => "x86-64-v2",
            V3 => "x86-64-v3",
            V4 => "x86-64-v4",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_contain_each_other() {
        assert!(V2.has("sse4_2") && V3.has("sse4_2") && V4.has("sse4_2"));
        assert!(!V2.has("avx2") && V3.has("avx2") && V4.has("avx2"));
        assert!(!V2.has("avx512f") && !V3.has("avx512f") && V4.has("avx512f"));
        assert!(!V4.has("sha_ni"));
    }

    /// Prints the glibc functions whose first instructions use AVX, recognized by their opcode prefixes.
    const USERS_OF_AVX: &str = "
import ctypes
libc = ctypes.CDLL('libc.so.6')
avx = 'c5fe6f c5fe7f c5fd74 c5f96e c5f96f c5fa6f c5f9ef 62f1fe 62e1fe 62f27d 62a1fe 62b1fe c4e27d'.split()
for name in 'memcpy memmove memset memcmp memchr strlen strnlen strchr strrchr strcmp strncmp strcpy strcat'.split():
    code = ctypes.string_at(ctypes.cast(getattr(libc, name), ctypes.c_void_p).value, 160).hex()
    if any(instruction in code for instruction in avx):
        print(name)
";

    #[test]
    fn glibc_uses_no_avx_at_level_v2() {
        let mut environment = Vec::new();
        V2.add_to(&mut environment);
        let python = std::process::Command::new("python3").args(["-c", USERS_OF_AVX]).envs(environment).output();
        let python = python.expect("python3 runs");
        assert!(python.status.success(), "{python:?}");
        assert_eq!(String::from_utf8_lossy(&python.stdout), "");
    }

    #[test]
    fn user_settings_take_precedence() {
        let mut environment = vec![
            ("GLIBC_TUNABLES".to_owned(), "glibc.malloc.check=1".to_owned()),
            ("OPENSSL_ia32cap".to_owned(), "~0x1".to_owned()),
        ];
        V3.add_to(&mut environment);
        let value = |name| environment.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str());
        assert!(value("GLIBC_TUNABLES").is_some_and(|value| value.ends_with(":glibc.malloc.check=1")));
        assert!(value("GLIBC_TUNABLES").is_some_and(|value| value.contains("-AVX512F")));
        assert_eq!(value("OPENSSL_ia32cap"), Some("~0x1"));
        assert_eq!(value("LD_BIND_NOW"), Some("1"));
    }
}
