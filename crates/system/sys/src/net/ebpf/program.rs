//! Loaded programs, and the hooks that run them.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use aya_obj::generated::bpf_attach_type::{self, *};
use aya_obj::generated::bpf_cmd::*;
use aya_obj::generated::bpf_insn;
use aya_obj::generated::bpf_prog_type;

use super::syscall::{address, call, create, number};
use crate::namespaces;

/// A loaded socket filter, which returns the number of bytes of the packet to keep.
#[derive(Debug)]
pub struct Filter(pub(crate) Program);

impl AsFd for Filter {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.0.as_fd()
    }
}

/// A loaded classifier; [`crate::net::netlink::Netlink::attach_classifier`] makes a device use it.
#[derive(Debug)]
pub struct Classifier(pub(crate) Program);

impl Classifier {
    /// Appends the program to the tcx egress hook of a device in the caller's network namespace.
    ///
    /// # Errors
    /// As bpf(2); EINVAL before Linux 6.6.
    pub fn attach_to_egress(&self, device: u32) -> io::Result<Link> {
        self.0.attach(device, BPF_TCX_EGRESS)
    }

    /// As [`Classifier::attach_to_egress`], for the ingress hook.
    pub fn attach_to_ingress(&self, device: u32) -> io::Result<Link> {
        self.0.attach(device, BPF_TCX_INGRESS)
    }
}

impl AsFd for Classifier {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.0.as_fd()
    }
}

/// Keeps a program attached.
#[derive(Debug)]
#[must_use]
pub struct Link {
    _link: OwnedFd,
}

/// A program that the kernel runs on the packets of all sockets in this cgroup namespace, until this value is dropped.
#[derive(Debug)]
#[must_use]
pub struct Attached {
    _links: [Link; 2],
}

impl Attached {
    pub(crate) fn new(program: &Program) -> io::Result<Attached> {
        let root = namespaces::root_cgroup()?;
        let attach = |hook| program.attach(number(&root), hook);
        Ok(Attached { _links: [attach(BPF_CGROUP_INET_EGRESS)?, attach(BPF_CGROUP_INET_INGRESS)?] })
    }
}

/// Keeps a program attached to a raw tracepoint.
#[derive(Debug)]
pub(crate) struct Tracepoint {
    program: Program,
    _link: OwnedFd,
}

impl Tracepoint {
    pub fn attach(name: &CStr, program: Program) -> io::Result<Tracepoint> {
        // SAFETY: the kernel reads the terminated name.
        let link = unsafe { create(BPF_RAW_TRACEPOINT_OPEN, [address(name), number(&program.0).into()]) }
            .map_err(|error| io::Error::new(error.kind(), format!("tracepoint {name:?}: {error}")))?;
        Ok(Tracepoint { program, _link: link })
    }

    /// How often the kernel has skipped the program because it was already running on the CPU.
    pub fn misses(&self) -> io::Result<u64> {
        const MISSES: usize = std::mem::offset_of!(aya_obj::generated::bpf_prog_info, recursion_misses) / 8;
        let mut info = [0_u64; MISSES + 1];
        let program_and_len = u64::from(number(&self.program.0)) | (size_of_val(&info) as u64) << 32;
        // SAFETY: the kernel writes at most the stated length to `info`, whose zeros request no arrays.
        unsafe { call(BPF_OBJ_GET_INFO_BY_FD, &mut [program_and_len, address(&raw mut info)]) }?;
        Ok(info[MISSES])
    }
}

/// The fields of `union bpf_attr` that load a program.
#[derive(Clone, Copy, Default)]
#[repr(C)]
struct Load {
    kind: u32,
    count: u32,
    instructions: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log: u64,
    version_and_flags: [u32; 2],
    name: [u8; 16],
    device: u32,
    hook: u32,
    debugging: [u32; 9],
    function: u32,
}

/// The fields of `union bpf_attr` that run a program. Each pair is for the input and the output.
#[derive(Default)]
#[repr(C)]
struct Run {
    program: u32,
    result: i32,
    data_len: [u32; 2],
    data: [u64; 2],
    repetition: [u32; 2],
    context_len: [u32; 2],
    context: [u64; 2],
}

/// A loaded program of any kind.
#[derive(Debug)]
pub(crate) struct Program(OwnedFd);

impl Program {
    /// `function` is the BTF ID of an iterator's `bpf_iter_*` function. An error includes the end of the verifier's log.
    pub fn load(
        name: &str,
        (kind, hook): (bpf_prog_type, bpf_attach_type),
        function: u32,
        code: &[bpf_insn],
    ) -> io::Result<Program> {
        let (kind, count, instructions, license) =
            (kind as u32, code.len() as u32, address(code), address(c"Dual MIT/GPL"));
        let mut load = Load { kind, count, instructions, license, hook: hook as u32, function, ..Load::default() };
        load.name[..15].iter_mut().zip(name.bytes()).for_each(|(to, byte)| *to = byte);
        // SAFETY: the kernel reads the instructions and the license.
        let error = match unsafe { create(BPF_PROG_LOAD, load) } {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EACCES)) => error,
            result => return result.map(Program),
        };
        let mut log = vec![0_u8; 16 << 20];
        (load.log_level, load.log_size, load.log) = (1, log.len() as u32, address(log.as_mut_ptr()));
        // SAFETY: as above, and the kernel writes within the log's size.
        drop(unsafe { create(BPF_PROG_LOAD, load) });
        let log = CStr::from_bytes_until_nul(&log).unwrap_or_default().to_string_lossy();
        let last = Vec::from_iter(log.lines().rev().take(4)).join(" < ");
        Err(io::Error::new(error.kind(), format!("eBPF program {name}: {error}: {last}")))
    }

    /// Runs a tracepoint's program without arguments (Linux 5.10), and returns its result.
    pub fn run(&self) -> io::Result<i32> {
        let mut run = Run { program: number(&self.0), ..Run::default() };
        // SAFETY: the attributes contain no address.
        unsafe { call(BPF_PROG_TEST_RUN, &mut run) }.map(|_| run.result)
    }

    /// Runs a program that takes no packet, and lets it change its context.
    pub(crate) fn run_on_context(&self, context: &mut [u8]) -> io::Result<i32> {
        let (context_len, context) = ([context.len() as u32; 2], [address(context.as_mut_ptr()); 2]);
        let mut run = Run { program: number(&self.0), context, context_len, ..Run::default() };
        // SAFETY: the kernel reads and writes within the context's length.
        unsafe { call(BPF_PROG_TEST_RUN, &mut run) }.map(|_| run.result)
    }

    /// Starts an iterator, and returns its output. Iterators over tasks visit only `process`, unless that is 0.
    pub(crate) fn iterate(&self, process: i32) -> io::Result<File> {
        self.iterate_over([0, process, 0, 0])
    }

    /// Starts an iterator that visits one thread.
    pub(crate) fn iterate_thread(&self, thread: crate::Pid) -> io::Result<File> {
        self.iterate_over([thread.as_raw(), 0, 0, 0])
    }

    /// `selection` is a `union bpf_iter_link_info`.
    fn iterate_over(&self, selection: [i32; 4]) -> io::Result<File> {
        let link = [number(&self.0).into(), BPF_TRACE_ITER as u64, address(&selection), size_of_val(&selection) as u64];
        // SAFETY: the kernel reads the selection.
        let link = unsafe { create(BPF_LINK_CREATE, link) }?;
        // SAFETY: the attributes contain no address.
        unsafe { create(BPF_ITER_CREATE, [number(&link), 0]) }.map(File::from)
    }

    pub fn attach_to_socket_lookup(&self) -> io::Result<Link> {
        let namespace = File::open("/proc/thread-self/ns/net")?;
        self.attach(number(&namespace), BPF_SK_LOOKUP)
    }

    /// Replaces a cgroup's device filter. The program stays for as long as the cgroup.
    pub(crate) fn attach_to_devices(&self, cgroup: BorrowedFd<'_>) -> io::Result<()> {
        // SAFETY: the attributes contain no address.
        unsafe { call(BPF_PROG_ATTACH, &mut [number(cgroup), number(&self.0), BPF_CGROUP_DEVICE as u32]) }.map(drop)
    }

    pub(super) fn attach(&self, target: u32, hook: bpf_attach_type) -> io::Result<Link> {
        // SAFETY: the attributes contain no address.
        Ok(Link { _link: unsafe { create(BPF_LINK_CREATE, [number(&self.0), target, hook as u32]) }? })
    }
}

/// For tests: runs a [`Classifier`] or a [`Filter`] as if `lo` had received an Ethernet frame with this mark. Returns
/// the verdict and the changed frame. A filter sees only the frame's payload, and a redirection isn't carried out.
///
/// # Errors
/// As bpf(2).
pub fn run_on_frame(program: impl AsFd, frame: &[u8], mark: u32) -> io::Result<(i32, Vec<u8>)> {
    // The start of `struct __sk_buff`.
    let (context, mut output) = ([0, 0, mark], vec![0_u8; frame.len() + 256]);
    let mut run = Run { program: number(&program), ..Run::default() };
    (run.data, run.data_len) =
        ([address(frame), address(output.as_mut_ptr())], [frame.len() as u32, output.len() as u32]);
    (run.context[0], run.context_len[0]) = (address(&context), size_of_val(&context) as u32);
    // SAFETY: the kernel reads the frame and the context, and writes within the output's length.
    unsafe { call(BPF_PROG_TEST_RUN, &mut run) }?;
    output.truncate(run.data_len[1] as usize);
    Ok((run.result, output))
}

/// The IDs of the programs at a device's tcx ingress hook, which run before all tc filters. Empty before Linux 6.6.
pub fn tcx_programs(device: u32) -> Vec<u32> {
    /// The fields of `union bpf_attr` for a query. The kernel also writes to those that follow `count`.
    #[repr(C)]
    #[derive(Default)]
    struct Query {
        device: u32,
        kind: u32,
        flags: [u32; 2],
        ids: u64,
        count: u32,
        rest: [u32; 9],
    }
    // A hook holds at most 64 programs.
    let mut ids = vec![0_u32; 64];
    let mut query =
        Query { device, kind: BPF_TCX_INGRESS as u32, ids: address(ids.as_mut_ptr()), count: 64, ..Query::default() };
    // SAFETY: the kernel writes at most `count` IDs.
    let result = unsafe { call(BPF_PROG_QUERY, &mut query) };
    ids.truncate(result.map_or(0, |_| query.count as usize));
    ids
}
