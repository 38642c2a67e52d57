//! The BPF iterators over a namespace's TCP sockets and a process's descriptors (Documentation/bpf/bpf_iterators.rst).

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use super::layout::Layout;
use super::memory::PROBE_READ_KERNEL;
use super::record::{SocketAddress, TCP_NEW_SYN_RECV, TCP_TIME_WAIT};
use crate::Pid;
use crate::btf::Field;
use crate::net::ebpf::Arithmetic::{Add, Set};
use crate::net::ebpf::Condition::{Equal, NotEqual};
use crate::net::ebpf::Register::{R0, R1, R2, R3, R6, R7, R8, R9};
use crate::net::ebpf::{Assembler, BPF_LINK_CREATE, BPF_TRACE_ITER, Register, SharedWords, Width, bpf};

const BPF_ITER_CREATE: libc::c_int = 33;
const SEQ_WRITE: i32 = 127;
const SOCK_FROM_FILE: i32 = 162;
/// Each record begins with this many words. The first is the number of bytes that follow them.
const HEADER_WORDS: usize = 7;
const HEADER_BYTES: usize = 8 * HEADER_WORDS;

/// A socket in a process's descriptor table.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct SocketDescriptor {
    /// The descriptor.
    pub number: RawFd,
    /// The socket's inode.
    pub inode: u64,
    /// Set if it is a TCP socket of the inspected namespace.
    pub tcp: Option<SocketAddress>,
}

#[derive(Debug)]
pub(super) struct Iterators {
    sockets: OwnedFd,
    files: OwnedFd,
}

impl Iterators {
    pub fn load(layout: &Layout) -> io::Result<Iterators> {
        let scratch = SharedWords::new(HEADER_WORDS + layout.sizes.socket6.div_ceil(8))?;
        Ok(Iterators {
            sockets: sockets(layout, &scratch).load_iterator(layout.functions.iterate_sockets)?,
            files: files(layout, &scratch).load_iterator(layout.functions.iterate_files)?,
        })
    }

    /// Passes each socket's address, inode and `socket_state` to `visit`, with a copy of its structure.
    pub fn sockets(&self, mut visit: impl FnMut([u64; 3], &[u8])) -> io::Result<()> {
        run(&self.sockets, 0, &mut |[_, address, inode, state, ..], bytes| visit([address, inode, state], bytes))
    }

    pub fn descriptors(&self, process: Pid, ours: u64) -> io::Result<Vec<SocketDescriptor>> {
        let mut found = Vec::new();
        run(&self.files, process.as_raw(), &mut |[_, number, inode, address, namespace, kind, protocol], _| {
            let is_tcp = (namespace, kind, protocol) == (ours, libc::SOCK_STREAM as u64, libc::IPPROTO_TCP as u64);
            found.push(SocketDescriptor {
                number: number as RawFd,
                inode,
                tcp: is_tcp.then_some(SocketAddress(address)),
            });
        })?;
        Ok(found)
    }
}

fn run(program: &OwnedFd, process: i32, visit: &mut dyn FnMut([u64; HEADER_WORDS], &[u8])) -> io::Result<()> {
    // `union bpf_iter_link_info`
    let selection = [0, process, 0, 0];
    let (address, size) = (selection.as_ptr().expose_provenance(), size_of_val(&selection));
    let link = bpf(BPF_LINK_CREATE, &[program.as_raw_fd() as usize, BPF_TRACE_ITER as usize, address, size])?;
    let mut output = File::from(bpf(BPF_ITER_CREATE, &[link.as_raw_fd(), 0])?);
    // This exceeds the kernel's buffer, so a read returns whole records.
    let mut buffer = vec![0; 64 << 10];
    loop {
        let mut rest = match output.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(len) => &buffer[..len],
            // The kernel pauses after a million objects without output.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => return Err(error),
        };
        while !rest.is_empty() {
            let (header, body) = rest.split_first_chunk::<HEADER_BYTES>().ok_or(io::ErrorKind::InvalidData)?;
            let header: [u64; HEADER_WORDS] = std::array::from_fn(|at| u64::from_ne_bytes(header.as_chunks().0[at]));
            let bytes;
            (bytes, rest) = body.split_at_checked(header[0] as usize).ok_or(io::ErrorKind::InvalidData)?;
            visit(header, bytes);
        }
    }
}

/// In both programs `R7` points to the record, and `R9` is the length of its body.
fn sockets(layout: &Layout, scratch: &SharedWords) -> Assembler {
    let mut code = Assembler::new();
    code.address(R7, scratch, 0);
    code.load(R8, R6, 1);
    let end = code.jump_if(Equal, R8, 0);
    code.store(R7, 1, R8);
    [2, 3].into_iter().for_each(|word| code.store_memory(Width::Double, R7, 8 * word, 0));
    code.load_memory(Width::Byte, R0, R8, layout.common.state.offset() as i16);
    let small =
        [(TCP_NEW_SYN_RECV, layout.sizes.request), (TCP_TIME_WAIT, layout.sizes.time_wait)].map(|(state, size)| {
            code.apply(Set, R9, size as i32);
            code.jump_if(Equal, R0, i32::from(state))
        });
    code.load(R9, R7, 1);
    copy_field(&mut code, 4, R9, layout.full.socket);
    // The reads yield zeros if the socket has no file.
    code.load(R9, R7, 4);
    copy_field(&mut code, 2, R9, layout.file.inode);
    copy_field(&mut code, 3, R9, layout.file.state);
    code.load_memory(Width::Half, R0, R8, layout.common.family.offset() as i16);
    code.apply(Set, R9, layout.sizes.socket as i32);
    let is_v4 = code.jump_if(NotEqual, R0, libc::AF_INET6);
    code.apply(Set, R9, layout.sizes.socket6 as i32);
    code.patch_jumps(small.into_iter().chain([is_v4]));
    code.address(R1, scratch, HEADER_WORDS);
    code.apply(Set, R2, R9);
    code.apply(Set, R3, R8);
    code.call_by_id(PROBE_READ_KERNEL);
    write_record(&mut code);
    code.patch_jumps([end]);
    code.finish(0);
    code
}

fn files(layout: &Layout, scratch: &SharedWords) -> Assembler {
    let mut code = Assembler::new();
    code.address(R7, scratch, 0);
    code.load(R1, R6, 3);
    let end = code.jump_if(Equal, R1, 0);
    code.call_by_id(SOCK_FROM_FILE);
    let other_file = code.jump_if(Equal, R0, 0);
    // The detour through memory makes a number of the pointer.
    code.store(R7, 1, R0);
    code.load(R8, R7, 1);
    code.load_memory(Width::Word, R0, R6, 16);
    code.store(R7, 1, R0);
    copy_field(&mut code, 2, R8, layout.file.inode);
    copy_field(&mut code, 3, R8, layout.file.sock);
    code.load(R8, R7, 3);
    for (word, field) in (4..).zip([layout.common.namespace, layout.full.kind, layout.full.protocol]) {
        copy_field(&mut code, word, R8, field);
    }
    code.apply(Set, R9, 0);
    write_record(&mut code);
    code.patch_jumps([end, other_file]);
    code.finish(0);
    code
}

/// Copies a member of the structure at `base` to a word of the header.
fn copy_field(code: &mut Assembler, word: i16, base: Register, field: Field) {
    code.store_memory(Width::Double, R7, 8 * word, 0);
    code.apply(Set, R1, R7);
    code.apply(Add, R1, 8 * i32::from(word));
    code.apply(Set, R2, field.len() as i32);
    code.apply(Set, R3, base);
    code.apply(Add, R3, field.offset() as i32);
    code.call_by_id(PROBE_READ_KERNEL);
}

fn write_record(code: &mut Assembler) {
    code.store(R7, 0, R9);
    // `ctx->meta->seq`
    code.load(R1, R6, 0);
    code.load(R1, R1, 0);
    code.apply(Set, R2, R7);
    code.apply(Set, R3, R9);
    code.apply(Add, R3, HEADER_BYTES as i32);
    code.call_by_id(SEQ_WRITE);
}
