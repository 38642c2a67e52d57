//! Reads the state of open files that no system call returns, from the kernel's structures with eBPF.
//!
//! These structures aren't a stable interface, so their offsets come from BTF. Each function takes a descriptor of the
//! caller, which keeps the structures alive, and which must be of the kind that the function names. No lock is taken:
//! a result is exact only while the file's users are stopped.
//!
//! Every function fails if [`load`] does, or if the kernel's BTF lacks a member.

pub mod aio;

use std::fs::File;
use std::io;
use std::net::Ipv6Addr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustc_hash::FxHashMap;

use crate::Pid;
use crate::btf::{Btf, Field};
use crate::net::ebpf::kernel_memory::KernelMemory;

/// The members that this module reads. The BTF takes megabytes, so only their positions are kept.
const MEMBERS: &str = "task_struct.files task_struct.pid_links pid.tasks proc_inode.pid proc_inode.vfs_inode \
    files_struct.fdt fdtable.fd file.f_inode file.private_data \
    seq_file.private kernfs_open_file.priv cgroup_file_ctx.psi.trigger \
    psi_trigger.state psi_trigger.threshold psi_trigger.win.size \
    inode.i_fsnotify_marks fsnotify_mark_connector.list fsnotify_mark.obj_list dnotify_mark.dn \
    dnotify_struct.dn_next dnotify_struct.dn_mask dnotify_struct.dn_fd dnotify_struct.dn_filp dnotify_struct.dn_owner \
    mqueue_inode_info.vfs_inode mqueue_inode_info.notify.sigev_value \
    socket.sk inet_sock.pinet6 ipv6_pinfo.frag_size ipv6_pinfo.sticky_pktinfo \
    sock.sk_receive_queue udp_sock.reader_queue unix_sock.oob_skb sk_buff_head.qlen \
    sock.sk_reuseport_cb sock_reuseport.num_socks sock_reuseport.socks sock_reuseport.prog \
    bpf_prog.orig_prog sock_fprog_kern.len sock_fprog_kern.filter \
    sk_buff.next sk_buff.len sk_buff.peeked sk_buff.cb unix_skb_parms.consumed \
    task_struct.mm mm_struct.ioctx_table kioctx_table.nr kioctx_table.table kioctx.user_id kioctx.mmap_size \
    kioctx.active_reqs kioctx.reqs.percpu_count_ptr kioctx.reqs.data percpu_ref_data.count bpf_array.pptrs inode.i_dio_count";

/// A longer list of marks or requests is taken for a misread.
const LIST_MAX: usize = 1 << 16;

static READER: LazyLock<Result<Mutex<Reader>, String>> =
    LazyLock::new(|| Reader::new().map(Mutex::new).map_err(|error| error.to_string()));

/// Loads the reader. The first call takes some milliseconds, and later ones repeat its result.
///
/// # Errors
/// The kernel lacks BTF or is locked down; EPERM without CAP_BPF and CAP_PERFMON.
pub fn load() -> io::Result<()> {
    reader().map(drop)
}

fn reader() -> io::Result<MutexGuard<'static, Reader>> {
    let reader = READER.as_ref().map_err(|error| io::Error::other(error.clone()))?;
    Ok(reader.lock().unwrap_or_else(PoisonError::into_inner))
}

/// A trigger for pressure stall information (Documentation/accounting/psi.rst).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PressureTrigger {
    /// Whether it counts the time in which all tasks stall, rather than some.
    pub is_full: bool,
    /// The stall time that raises an event.
    pub threshold: Duration,
    /// The period in which that time is counted.
    pub window: Duration,
}

/// The trigger of a file in `/proc/pressure`, or of a cgroup's pressure file.
pub fn pressure_trigger(file: BorrowedFd<'_>, is_of_cgroup: bool) -> io::Result<Option<PressureTrigger>> {
    /// In `enum psi_states`, the other resources have a "some" state followed by a "full" one.
    const PSI_IRQ_FULL: u64 = 6;
    let reader = reader()?;
    let mut trigger = reader.follow(reader.file(file)?, &["file.private_data", "seq_file.private"])?;
    if is_of_cgroup {
        trigger = reader.follow(trigger, &["kernfs_open_file.priv", "cgroup_file_ctx.psi.trigger"])?;
    }
    if trigger == 0 {
        return Ok(None);
    }
    let state = reader.read(trigger, "psi_trigger.state")?;
    Ok(Some(PressureTrigger {
        is_full: state % 2 == 1 || state == PSI_IRQ_FULL,
        threshold: Duration::from_nanos(reader.read(trigger, "psi_trigger.threshold")?),
        window: Duration::from_nanos(reader.read(trigger, "psi_trigger.win.size")?),
    }))
}

/// The `F_NOTIFY` request that a process has made on an open directory: the fd that it used, and the `DN_*` flags.
pub fn directory_notification(directory: BorrowedFd<'_>, process: Pid) -> io::Result<Option<(RawFd, u32)>> {
    /// The kernel's `FS_*` bit for `DN_ACCESS`, `DN_MODIFY`, `DN_CREATE`, `DN_DELETE`, `DN_RENAME`, `DN_ATTRIB` and
    /// `DN_MULTISHOT`, each with that flag.
    const FLAGS: [(u64, u32); 7] =
        [(1, 1), (2, 2), (0x100, 4), (0x200, 8), (0x1000_0000, 0x10), (4, 0x20), (0x2000_0000, 0x8000_0000)];
    let reader = reader()?;
    let (file, table) = (reader.file(directory)?, reader.read(reader.task(process)?, "task_struct.files")?);
    let connector = reader.follow(file, &["file.f_inode", "inode.i_fsnotify_marks"])?;
    if connector == 0 {
        return Ok(None);
    }
    let link = reader.offset("fsnotify_mark.obj_list")?;
    let marks = list(reader.read(connector, "fsnotify_mark_connector.list")?, |node| reader.memory.word(node, 0))?;
    for mark in marks {
        // The marks of inotify and fanotify have other data there, which doesn't lead to a request on this file.
        let first = reader.read(mark.wrapping_sub(link), "dnotify_mark.dn");
        let requests = first.and_then(|first| list(first, |request| reader.read(request, "dnotify_struct.dn_next")));
        for request in requests.unwrap_or_default() {
            let has = |member, value| reader.read(request, member).is_ok_and(|found| found == value);
            if has("dnotify_struct.dn_filp", file) && has("dnotify_struct.dn_owner", table) {
                let mask = reader.read(request, "dnotify_struct.dn_mask")?;
                let flags = FLAGS.iter().filter(|(bit, _)| mask & bit != 0).map(|(_, flag)| flag).sum();
                return Ok(Some((reader.read(request, "dnotify_struct.dn_fd")? as RawFd, flags)));
            }
        }
    }
    Ok(None)
}

/// The nodes of a list that ends with a null pointer.
fn list(first: u64, next: impl Fn(u64) -> io::Result<u64>) -> io::Result<Vec<u64>> {
    let (mut nodes, mut node) = (Vec::new(), first);
    while node != 0 {
        if nodes.len() == LIST_MAX {
            return Err(inconsistent());
        }
        nodes.push(node);
        node = next(node)?;
    }
    Ok(nodes)
}

/// The `sigev_value` of a message queue's mq_notify(3) registration.
pub fn queue_notification_value(queue: BorrowedFd<'_>) -> io::Result<u64> {
    let reader = reader()?;
    let inode = reader.read(reader.file(queue)?, "file.f_inode")?;
    let queue = inode.wrapping_sub(reader.offset("mqueue_inode_info.vfs_inode")?);
    reader.read(queue, "mqueue_inode_info.notify.sigev_value")
}

/// The options of an IPv6 socket that getsockopt(2) doesn't return. Each is zero unless it was set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteOnlyOptions {
    /// `IPV6_MTU`
    pub mtu: u32,
    /// The address of `IPV6_PKTINFO`.
    pub source: Ipv6Addr,
    /// The interface index of `IPV6_PKTINFO`.
    pub interface: u32,
}

/// Reads the [`WriteOnlyOptions`] of an IPv6 socket.
pub fn write_only_options(socket: BorrowedFd<'_>) -> io::Result<WriteOnlyOptions> {
    let reader = reader()?;
    let options = reader.read(reader.socket(socket)?, "inet_sock.pinet6")?;
    let at = reader.offset("ipv6_pinfo.sticky_pktinfo")?;
    let [first, second, interface] = reader.memory.members([options], [at, at + 8, at + 16])?[0];
    Ok(WriteOnlyOptions {
        mtu: reader.read(options, "ipv6_pinfo.frag_size")? as u32,
        source: Ipv6Addr::from_bits(u128::from(u64::from_be(first)) << 64 | u128::from(u64::from_be(second))),
        interface: interface as u32,
    })
}

/// How a `SO_REUSEPORT` group selects the socket for a packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selector {
    /// By the kernel's hash of its addresses.
    Hash,
    /// By a classic BPF program with these encoded instructions.
    Classic(Vec<u8>),
    /// By an eBPF program.
    Extended,
}

/// A socket's index in its `SO_REUSEPORT` group, and the group's selector.
pub fn reuseport_member(socket: BorrowedFd<'_>) -> io::Result<Option<(u16, Selector)>> {
    let reader = reader()?;
    let socket = reader.socket(socket)?;
    let group = reader.read(socket, "sock.sk_reuseport_cb")?;
    if group == 0 {
        return Ok(None);
    }
    let members = group.wrapping_add(reader.offset("sock_reuseport.socks")?);
    let members = reader.memory.array(members, reader.read(group, "sock_reuseport.num_socks")?)?;
    let index = members.iter().position(|member| *member == socket).ok_or_else(inconsistent)?;
    let selector = match reader.read(group, "sock_reuseport.prog")? {
        0 => Selector::Hash,
        program => match reader.read(program, "bpf_prog.orig_prog")? {
            0 => Selector::Extended,
            classic => {
                let bytes = reader.read(classic, "sock_fprog_kern.len")? as usize * size_of::<libc::sock_filter>();
                Selector::Classic(reader.memory.bytes(reader.read(classic, "sock_fprog_kern.filter")?, bytes)?)
            }
        },
    };
    Ok(Some((index as u16, selector)))
}

/// The position of an urgent byte in a Unix stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UrgentMark {
    /// The number of unread bytes before it.
    pub offset: usize,
    /// Whether the byte has been received with `MSG_OOB`. Its mark remains, and still ends a read.
    pub is_read: bool,
}

/// The urgent marks in the receive queue of a Unix stream socket, in order.
pub fn urgent_marks(socket: BorrowedFd<'_>) -> io::Result<Vec<UrgentMark>> {
    let reader = reader()?;
    // The member is missing without CONFIG_AF_UNIX_OOB.
    let Ok(urgent) = reader.field("unix_sock.oob_skb") else { return Ok(Vec::new()) };
    let socket = reader.socket(socket)?;
    let (urgent, control) = (reader.memory.field(socket, urgent)?, reader.offset("sk_buff.cb")?);
    let (mut marks, mut offset) = (Vec::new(), 0);
    for buffer in reader.queue(socket, "sock.sk_receive_queue")? {
        let consumed = reader.read(buffer.wrapping_add(control), "unix_skb_parms.consumed")?;
        let unread = reader.read(buffer, "sk_buff.len")?.checked_sub(consumed).ok_or_else(inconsistent)?;
        if buffer == urgent || unread == 0 {
            marks.push(UrgentMark { offset, is_read: unread == 0 });
        }
        offset += unread as usize;
    }
    Ok(marks)
}

/// Whether a UDP socket, or a Unix socket that isn't a stream, has an empty message that no peek returns. The kernel
/// skips one that was peeked at before, unless it is the first in the queue.
pub fn has_hidden_message(socket: BorrowedFd<'_>, is_udp: bool) -> io::Result<bool> {
    let reader = reader()?;
    let queue = if is_udp { "udp_sock.reader_queue" } else { "sock.sk_receive_queue" };
    for buffer in reader.queue(reader.socket(socket)?, queue)?.into_iter().skip(1) {
        if reader.read(buffer, "sk_buff.len")? == 0 && reader.read(buffer, "sk_buff.peeked")? == 1 {
            return Ok(true);
        }
    }
    Ok(false)
}

struct Reader {
    memory: KernelMemory,
    fields: FxHashMap<&'static str, Field>,
}

impl Reader {
    fn new() -> io::Result<Reader> {
        let (memory, btf) = (KernelMemory::load()?, Btf::of_kernel()?);
        let fields = MEMBERS.split_whitespace().filter_map(|member| Some((member, btf.field(member).ok()?)));
        Ok(Reader { memory, fields: fields.collect() })
    }

    fn field(&self, member: &str) -> io::Result<Field> {
        self.fields.get(member).copied().ok_or_else(|| io::Error::other(format!("the kernel's BTF lacks {member}")))
    }

    fn offset(&self, member: &str) -> io::Result<u64> {
        self.field(member).map(|field| field.offset() as u64)
    }

    fn read(&self, structure: u64, member: &str) -> io::Result<u64> {
        self.memory.field(structure, self.field(member)?)
    }

    /// Follows a chain of pointers.
    fn follow(&self, start: u64, members: &[&str]) -> io::Result<u64> {
        members.iter().try_fold(start, |structure, member| self.read(structure, member))
    }

    /// The `struct file` of one of the caller's descriptors.
    fn file(&self, fd: BorrowedFd<'_>) -> io::Result<u64> {
        let task = self.memory.current_task()?;
        let files = || self.follow(task, &["task_struct.files", "files_struct.fdt", "fdtable.fd"]);
        loop {
            let array = files()?;
            let file = self.memory.word(array, 8 * u64::from(fd.as_raw_fd().unsigned_abs()));
            // Another thread may have made the table grow, which frees the old one.
            if files()? == array {
                return file;
            }
        }
    }

    /// The `struct sock` of one of the caller's descriptors.
    fn socket(&self, fd: BorrowedFd<'_>) -> io::Result<u64> {
        self.follow(self.file(fd)?, &["file.private_data", "socket.sk"])
    }

    /// Finds a thread's `struct task_struct` through the inode of its directory in /proc.
    fn task(&self, pid: Pid) -> io::Result<u64> {
        let directory = File::open(format!("/proc/{pid}"))?;
        let inode = self.read(self.file(directory.as_fd())?, "file.f_inode")?;
        let pid = self.read(inode.wrapping_sub(self.offset("proc_inode.vfs_inode")?), "proc_inode.pid")?;
        let link = self.memory.word(pid, self.offset("pid.tasks")?)?;
        link.checked_sub(self.offset("task_struct.pid_links")?).ok_or_else(|| io::Error::from_raw_os_error(libc::ESRCH))
    }

    /// The buffers in a socket's `struct sk_buff_head`, which begins like a buffer.
    fn queue(&self, socket: u64, member: &str) -> io::Result<Vec<u64>> {
        let head = socket.wrapping_add(self.offset(member)?);
        let length = self.read(head, "sk_buff_head.qlen")?;
        let (mut buffers, mut buffer) = (Vec::new(), self.read(head, "sk_buff.next")?);
        // A packet may arrive meanwhile.
        while buffer != head && (buffers.len() as u64) < length {
            buffers.push(buffer);
            buffer = self.read(buffer, "sk_buff.next")?;
        }
        Ok(buffers)
    }
}

fn inconsistent() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the kernel's structures are unknown or changing")
}
