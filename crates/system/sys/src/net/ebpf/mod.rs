//! Loads eBPF programs, attaches them, and shares memory with them (bpf(2)).
//!
//! The programs are C files in each crate's `bpf` directory. `make bpf` compiles them into the checked-in objects that
//! the crates embed. A [`Loader`] gives an object its constants and maps, and `aya-obj` relocates it.
//!
//! The `aya` crate itself isn't used, because it parses the kernel's whole BTF for every object, and can neither map a
//! program's variables nor share them between objects. For the same reason, the few programs that read the kernel's
//! structures get their offsets as constants instead of CO-RE relocations.

mod device_filter;
pub(crate) mod kernel_memory;
pub(crate) mod map;
mod object;
mod program;
mod ring;
pub(crate) mod shared;
mod syscall;

pub use self::device_filter::filter_devices;
pub use self::map::Map;
pub use self::object::{Address, Loader, Object};
pub use self::program::{Attached, Classifier, Filter, Link, run_on_frame, tcx_programs};
pub(crate) use self::program::{Program, Tracepoint};
pub use self::ring::Ring;
pub use self::shared::Shared;

/// `MIGD_MARK` of packet.h.
pub(crate) const MARK: i32 = 0x6d69_6764;

/// Embeds the object that was compiled from `bpf/NAME.bpf.c` of the calling crate, and returns its [`Loader`].
#[macro_export]
macro_rules! bpf_loader {
    ($name:literal) => {
        $crate::net::ebpf::Loader::new(include_bytes!(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/bpf/objects/",
            $name,
            ".o"
        )))
    };
}
