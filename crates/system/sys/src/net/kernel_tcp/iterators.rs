//! The BPF iterators over a namespace's TCP sockets and a process's descriptors (Documentation/bpf/bpf_iterators.rst).

use std::io::{self, Read};
use std::os::fd::RawFd;

use zerocopy::FromBytes;

use super::layout::Layout;
use super::record::SocketAddress;
use crate::btf::Field;
use crate::net::ebpf::Program;
use crate::{Pid, bpf_loader};

/// The start of `record` in tcp_iterators.bpf.c.
#[derive(FromBytes)]
#[repr(C)]
struct Header {
    body_len: u64,
    sock: u64,
    inode: u64,
    state: u64,
    fd: u64,
    namespace: u64,
    kind: u64,
    protocol: u64,
}

/// A socket in a process's descriptor table.
#[derive(Clone, Copy, Debug)]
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
    sockets: Program,
    files: Program,
}

impl Iterators {
    pub fn load(layout: &Layout) -> io::Result<Iterators> {
        let Layout { common, full, file, sizes, functions, .. } = layout;
        let member = |field: Field| [field.offset() as u32, field.len() as u32];
        let object = bpf_loader!("tcp_iterators")
            .set("skc_state", member(common.state))
            .set("skc_family", member(common.family))
            .set("skc_net", member(common.namespace))
            .set("sk_socket", member(full.socket))
            .set("sk_type", member(full.kind))
            .set("sk_protocol", member(full.protocol))
            .set("socket_sk", member(file.sock))
            .set("socket_state", member(file.state))
            .set("socket_inode", member(file.inode))
            .set("request_size", sizes.request as u32)
            .set("time_wait_size", sizes.time_wait as u32)
            .set("socket_size", sizes.socket as u32)
            .set("socket6_size", sizes.socket6 as u32)
            .load()?;
        Ok(Iterators {
            sockets: object.iterator("sockets", functions.iterate_sockets)?,
            files: object.iterator("descriptors", functions.iterate_files)?,
        })
    }

    /// Passes each socket's address, inode and `socket_state` to `visit`, with a copy of its structure.
    pub fn sockets(&self, mut visit: impl FnMut([u64; 3], &[u8])) -> io::Result<()> {
        run(&self.sockets, 0, &mut |Header { sock, inode, state, .. }, bytes| visit([sock, inode, state], bytes))
    }

    pub fn descriptors(&self, process: Pid, ours: u64) -> io::Result<Vec<SocketDescriptor>> {
        let mut found = Vec::new();
        run(&self.files, process.as_raw(), &mut |Header { fd, inode, sock, namespace, kind, protocol, .. }, _| {
            let is_tcp = (namespace, kind, protocol) == (ours, libc::SOCK_STREAM as u64, libc::IPPROTO_TCP as u64);
            found.push(SocketDescriptor { number: fd as RawFd, inode, tcp: is_tcp.then_some(SocketAddress(sock)) });
        })?;
        Ok(found)
    }
}

fn run(program: &Program, process: i32, visit: &mut dyn FnMut(Header, &[u8])) -> io::Result<()> {
    let mut output = program.iterate(process)?;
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
            let (header, body) = Header::read_from_prefix(rest).map_err(|_| io::ErrorKind::InvalidData)?;
            let bytes;
            (bytes, rest) = body.split_at_checked(header.body_len as usize).ok_or(io::ErrorKind::InvalidData)?;
            visit(header, bytes);
        }
    }
}
