//! The CPU and kernel properties that must be compatible between source and target.

use std::time::Duration;

use checkpoint_memory::vdso;
use serde::{Deserialize, Serialize};
use sys::proc::{Proc, Stat, Task};

/// The properties of a node that running programs depend on.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// Release of its kernel, for messages.
    pub kernel: String,
    /// Hash of its kernel's vdso.
    pub vdso: u64,
    /// The instruction set extensions of its CPU.
    pub cpu_features: Vec<String>,
    /// Extensions that /proc/cpuinfo doesn't list.
    #[serde(default)]
    pub hidden_cpu_features: Vec<String>,
    /// The XSAVE components that its CPU saves (XCR0).
    pub xstate_features: u64,
}

impl Machine {
    /// The properties of the local node.
    pub fn own() -> Machine {
        Machine {
            kernel: sys::process::kernel_release(),
            vdso: vdso::hash(vdso::own()),
            cpu_features: cpu_features(),
            hidden_cpu_features: sys::process::hidden_cpu_features().into_iter().map(str::to_owned).collect(),
            xstate_features: sys::process::xstate_features(),
        }
    }

    /// Keeps only the CPU features that `may_use` accepts, and the XSAVE components in this XCR0 mask.
    pub fn limit(&mut self, may_use: impl Fn(&str) -> bool, xstate_features: u64) {
        self.cpu_features.retain(|feature| may_use(feature));
        self.hidden_cpu_features.retain(|feature| may_use(feature));
        self.xstate_features &= xstate_features;
    }

    /// Explains why this CPU can't continue programs that started on `source`; `None` if it can.
    pub fn lacks(&self, source: &Machine) -> Option<String> {
        let missing = self.missing_features(source);
        if !missing.is_empty() {
            return Some(format!("its CPU lacks {}", missing.join(", ")));
        }
        let lacking = self.missing_state(source);
        (lacking != 0).then(|| format!("its CPU doesn't save the register state {lacking:#x}"))
    }

    /// Extensions of the source's CPU that this one lacks.
    pub(crate) fn missing_features(&self, source: &Machine) -> Vec<String> {
        let hidden = source.hidden_cpu_features.iter().filter(|feature| !self.hidden_cpu_features.contains(feature));
        let missing = source.cpu_features.iter().filter(|feature| !self.cpu_features.contains(feature));
        missing.chain(hidden).cloned().collect()
    }

    /// Register state of the source's CPU that this one doesn't save, as in XCR0.
    pub(crate) fn missing_state(&self, source: &Machine) -> u64 {
        source.xstate_features & !(self.xstate_features | SAVED_EVERYWHERE)
    }
}

/// x87 and SSE state, which CPUs without XSAVE save with FXSAVE.
const SAVED_EVERYWHERE: u64 = 0b11;

/// The XSAVE components that glibc saves during lazy symbol binding: AVX, MPX and AVX-512.
pub(crate) const SAVED_BY_GLIBC: u64 = 0b1110_1100;

/// Whether the kernel has seen AVX-512 state in use at a context switch of the process's main thread.
pub(crate) fn uses_avx512(proc: &Proc, process: u32, stat: &Stat) -> bool {
    /// Use within this time after the fork may have preceded the execve(2), and is ignored.
    const START: Duration = Duration::from_secs(1);
    let status = proc.read_text(Task::Process(process), "arch_status").unwrap_or_default();
    let elapsed = status.lines().find_map(|line| line.strip_prefix("AVX512_elapsed_ms:")?.trim().parse().ok());
    // The kernel reports -1 for "never", which fails to parse.
    let Some(elapsed) = elapsed.map(Duration::from_millis) else { return false };
    let now = Duration::from_nanos(sys::process::clock_ns(sys::libc::CLOCK_BOOTTIME).unsigned_abs());
    now.saturating_sub(stat.started()).saturating_sub(START) > elapsed
}

/// Extensions that programs detect and use. The other flags in /proc/cpuinfo concern only the kernel.
const FEATURES: &[&str] = &[
    "abm",
    "adx",
    "aes",
    "amx_bf16",
    "amx_int8",
    "amx_tile",
    "avx",
    "avx2",
    "avx512_4fmaps",
    "avx512_4vnniw",
    "avx512_bf16",
    "avx512_bitalg",
    "avx512_fp16",
    "avx512_vbmi2",
    "avx512_vnni",
    "avx512_vp2intersect",
    "avx512_vpopcntdq",
    "avx512bw",
    "avx512cd",
    "avx512dq",
    "avx512er",
    "avx512f",
    "avx512ifma",
    "avx512pf",
    "avx512vbmi",
    "avx512vl",
    "avx_vnni",
    "bmi1",
    "bmi2",
    "clflushopt",
    "clwb",
    "cmov",
    "cx16",
    "cx8",
    "erms",
    "f16c",
    "fma",
    "fma4",
    "fsgsbase",
    "fsrm",
    "fxsr",
    "gfni",
    "hle",
    "lahf_lm",
    "lzcnt",
    "mmx",
    "movbe",
    "movdir64b",
    "movdiri",
    "pclmulqdq",
    "pku",
    "pni",
    "popcnt",
    "prefetchwt1",
    "rdpid",
    "rdrand",
    "rdseed",
    "rdtscp",
    "rtm",
    "serialize",
    "sha_ni",
    "sse",
    "sse2",
    "sse4_1",
    "sse4_2",
    "sse4a",
    "ssse3",
    "tbm",
    "vaes",
    "vpclmulqdq",
    "waitpkg",
    "xgetbv1",
    "xop",
    "xsave",
    "xsavec",
    "xsaveopt",
    "xsaves",
];

/// Instruction set extensions of this machine that programs may use.
fn cpu_features() -> Vec<String> {
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let flags = text.lines().find_map(|line| line.strip_prefix("flags")).unwrap_or_default();
    let flags = flags.split_once(':').map(|(_, flags)| flags).unwrap_or_default();
    flags.split_whitespace().filter(|flag| FEATURES.contains(flag)).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cpu_without_xsave_accepts_a_job_that_uses_only_sse() {
        let machine = |xstate_features| Machine { xstate_features, cpu_features: Vec::new(), ..Machine::own() };
        assert_eq!(machine(0).lacks(&machine(0b11)), None);
        assert_eq!(machine(0b11).lacks(&machine(0)), None);
        let refused = machine(0).lacks(&machine(0b111)).expect("AVX state needs XSAVE");
        assert!(refused.ends_with("0x4"), "{refused}");
    }
}
