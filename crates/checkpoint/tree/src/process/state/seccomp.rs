//! The seccomp(2) filters that the job's programs installed.
//!
//! The oldest filters in a thread's chain are the sandbox's, which every thread inherits on both nodes. The others are
//! dumped as BPF code, and each thread reinstalls them, oldest first, before it drops its privileges. They don't affect
//! injected syscalls, which run with seccomp suspended. Filters common to all threads of a process are installed with
//! SECCOMP_FILTER_FLAG_TSYNC, so that they reach the threads from pre-copy too, and all share one chain again.

use std::io;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::ThreadImage;
use checkpoint_model::obstacles::cause::{Cause, ProcessAttribute};
use serde_bytes::ByteBuf;
use sys::inject::SyscallBatch;
use sys::libc;
use sys::process::seccomp::Instruction;
use sys::ptrace::Stopped;

pub use checkpoint_model::image::Filter;

/// The seccomp filters of a job, without duplicates.
#[derive(Clone, Debug)]
pub(crate) struct Filters {
    /// The number of filters that every thread inherits from the sandbox.
    inherited: usize,
    pub found: Vec<Filter>,
}

impl Filters {
    /// Creates an empty table. `inherited` is the number of filters that the sandbox's init has.
    pub fn new(inherited: u32) -> Filters {
        Filters { inherited: inherited as usize, found: Vec::new() }
    }

    /// Dumps a thread's own filters, oldest first, and returns their indexes in [`Filters::found`]. `count` includes
    /// the inherited ones.
    pub fn of(&mut self, thread: &Stopped, count: u32) -> io::Result<Vec<u32>> {
        let mut own = Vec::new();
        for number in self.inherited..count as usize {
            let filter = read(thread, number)?.ok_or(io::ErrorKind::NotFound)?;
            let known = self.found.iter().position(|known| *known == filter);
            let index = known.unwrap_or_else(|| {
                self.found.push(filter);
                self.found.len() - 1
            });
            own.push(u32::try_from(index).map_err(io::Error::other)?);
        }
        Ok(own)
    }
}

/// A thread's filter with this index, if it has one. The oldest has index 0.
pub(crate) fn read(thread: &Stopped, number: usize) -> io::Result<Option<Filter>> {
    let filter = if thread.has_filter(number)? { thread.filter(number)? } else { None };
    Ok(filter.map(|(program, flags)| {
        let code = Vec::from_iter(program.instructions().iter().map(Instruction::bytes));
        Filter { code: ByteBuf::from(code.into_flattened()), flags }
    }))
}

/// How many filters, counted from the oldest, all these threads have in common.
pub(crate) fn common(threads: &[ThreadImage]) -> usize {
    let Some((first, others)) = threads.split_first() else { return 0 };
    let alike = |other: &ThreadImage| first.filters.iter().zip(&other.filters).take_while(|(a, b)| a == b).count();
    others.iter().map(alike).min().unwrap_or(first.filters.len())
}

/// Builds the syscalls that install the [`common`] filters in all threads of a process, whose stub may have
/// the oldest one already.
pub(crate) fn install_common(
    all: &[Filter],
    (process, threads): (u32, &[ThreadImage]),
    installed: Option<&Filter>,
) -> Result<Vec<SyscallBatch>> {
    let missing = match (threads.first().map_or(&[][..], |first| &first.filters[..common(threads)]), installed) {
        (own, None) => own,
        ([oldest, later @ ..], Some(_)) if all.get(*oldest as usize) == installed => later,
        _ => return Err(Error::rejected(process, Cause::ChangedDuringCopy { attribute: ProcessAttribute::Seccomp })),
    };
    install(all, missing, libc::SECCOMP_FILTER_FLAG_TSYNC)
}

/// Builds the syscalls that install the filters with these indexes, in one batch per filter because filters can be
/// large.
pub(crate) fn install(all: &[Filter], own: &[u32], more_flags: u64) -> Result<Vec<SyscallBatch>> {
    own.iter()
        .map(|&index| {
            let missing = || Error::Image(format!("seccomp filter {index} is missing"));
            let Filter { code, flags } = all.get(index as usize).ok_or_else(missing)?;
            let mut batch = SyscallBatch::new();
            let length = u16::try_from(code.len() / Instruction::BYTES).map_err(|_| missing())?;
            let code = batch.data(code);
            // struct sock_fprog: length, padding, address.
            let program = batch.data(&[u64::from(length).to_ne_bytes(), [0; 8]].concat());
            batch.link(program.plus(8), code);
            let mode = libc::SECCOMP_SET_MODE_FILTER;
            batch.require(libc::SYS_seccomp, &[mode.into(), (flags | more_flags).into(), program.into()]);
            Ok(batch)
        })
        .collect()
}
