//! Reads a process's descriptors and epoll watches from the kernel's structures, with eBPF.
//!
//! That is about ten times faster than system calls and fdinfo, and also shows which watches have an event pending. It
//! takes no locks, so the results are exact only while the processes that use the table or instance are stopped.
//!
//! These structures aren't a stable interface. Their offsets come from BTF, and a new reader first reads descriptors of
//! its own, whose state it knows.

mod layout;

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::{fmt, io};

use crate::Pid;
use crate::fd::epoll::{Epoll, Interest};
use crate::net::ebpf::kernel_memory::KernelMemory;
use crate::socket::unix;
use layout::Layout;

/// A larger table or interest list is taken for a misread.
const ENTRIES_MAX: u32 = 1 << 24;

/// Identifies an open file description or a watch while it exists. It is a kernel address, and so is never shown.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Id(u64);

impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Id")
    }
}

/// An open descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Descriptor {
    /// The fd.
    pub number: RawFd,
    /// FD_CLOEXEC.
    pub close_on_exec: bool,
    /// F_GETFL.
    pub flags: i32,
    /// The open file description.
    pub file: Id,
    /// The inode of a socket.
    pub socket: Option<u64>,
    /// Whether it is an epoll instance.
    pub is_epoll: bool,
    /// False if F_GETOWN would return 0.
    pub may_have_owner: bool,
}

/// An entry of an epoll instance's interest list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watch {
    /// See [`Reader::are_pending`].
    pub id: Id,
    /// The fd with which the file was added.
    pub number: RawFd,
    /// The watched open file description.
    pub file: Id,
    /// EPOLL*.
    pub events: u32,
    /// The user data.
    pub data: u64,
}

/// See the module documentation.
pub struct Reader {
    memory: KernelMemory,
    layout: Layout,
    /// The `f_op` of sockets and of epoll instances.
    socket_operations: u64,
    epoll_operations: u64,
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader").finish_non_exhaustive()
    }
}

impl Reader {
    /// Loads the program and tests it.
    ///
    /// # Errors
    /// Before Linux 6.4; if the kernel lacks BTF, is locked down or has unknown structures; EPERM without CAP_BPF and
    /// CAP_PERFMON.
    pub fn new() -> io::Result<Reader> {
        let (memory, layout) = (KernelMemory::load()?, Layout::of_kernel()?);
        let mut reader = Reader { memory, layout, socket_operations: 0, epoll_operations: 0 };
        let (epoll, (one, other)) = (Epoll::new()?, unix::pair(true)?);
        let numbers = [one.as_raw_fd(), other.as_raw_fd(), epoll.as_fd().as_raw_fd()];
        let operations = |number| reader.memory.word(reader.own_file(number)?, reader.layout.file_operations);
        (reader.socket_operations, reader.epoll_operations) = (operations(numbers[0])?, operations(numbers[2])?);

        const DATA: u64 = 0x0123_4567_89ab_cdef;
        let sockets = [(&one, Interest::OUT | Interest::EDGE, true), (&other, Interest::IN, false)];
        sockets.iter().try_for_each(|(socket, interest, _)| epoll.add(socket.as_fd(), DATA, *interest))?;
        let own = reader.select(Pid::this(), |number| numbers.contains(&number))?;
        let find = |number| own.iter().find(|own| own.number == number).ok_or_else(inconsistent);
        let watches = reader.watches(find(numbers[2])?)?;
        for (socket, interest, is_pending) in sockets {
            let (read, inode) = (find(socket.as_raw_fd())?, crate::fd::status(socket.as_fd())?.inode);
            let watch = watches.iter().find(|watch| watch.file == read.file).ok_or_else(inconsistent)?;
            let events = (interest | Interest::ERROR | Interest::HANG_UP).bits();
            if (read.close_on_exec, read.flags, read.socket) != (true, libc::O_RDWR | libc::O_NONBLOCK, Some(inode))
                || (watch.number, watch.events, watch.data) != (read.number, events, DATA)
                || reader.are_pending(&[watch.id])? != [is_pending]
            {
                return Err(inconsistent());
            }
        }
        Ok(reader)
    }

    /// The descriptors of a process, in ascending order.
    ///
    /// # Errors
    /// If its main thread has exited. A running process may cause an error too.
    pub fn descriptors(&self, pid: Pid) -> io::Result<Vec<Descriptor>> {
        self.select(pid, |_| true)
    }

    /// The watches of an epoll instance, in no particular order.
    ///
    /// # Errors
    /// If it isn't an epoll instance, or a watch was added or removed meanwhile.
    pub fn watches(&self, epoll: &Descriptor) -> io::Result<Vec<Watch>> {
        let Reader { memory, layout, .. } = self;
        let instance = memory.word(epoll.file.0, layout.file_private)?;
        // The file and each watch hold one reference.
        let counted = || memory.word(instance, layout.epoll_references).map(|word| (word as u32).wrapping_sub(1));
        let count = counted()?;
        if !epoll.is_epoll || count > ENTRIES_MAX {
            return Err(inconsistent());
        }
        // `struct rb_node` has the parent with the color, and two children. The key and the event are packed.
        let (node, key, event) = (layout.item_node, layout.item_key, layout.item_event);
        let offsets = [node, node + 8, node + 16, key, key + 8, event, event + 4];
        let mut watches = Vec::with_capacity(count as usize);
        // The nodes at one depth of the tree, each with its parent.
        let mut level = vec![(memory.word(instance, layout.epoll_tree)?, 0)];
        level.retain(|(root, _)| *root != 0);
        while !level.is_empty() {
            let items = memory.members(level.iter().map(|(at, _)| at.wrapping_sub(node)), offsets)?;
            for ((at, expected), item) in std::mem::take(&mut level).into_iter().zip(items) {
                let [parent, right, left, file, number, events, data] = item;
                if parent & !3 != expected || watches.len() == count as usize {
                    return Err(inconsistent());
                }
                level.extend([(left, at), (right, at)].into_iter().filter(|(child, _)| *child != 0));
                let id = Id(at.wrapping_sub(node));
                watches.push(Watch { id, number: number as RawFd, file: Id(file), events: events as u32, data });
            }
        }
        if watches.len() == count as usize && counted()? == count { Ok(watches) } else { Err(inconsistent()) }
    }

    /// Whether each watch is on its instance's ready list, so that the next epoll_wait(2) polls its file.
    ///
    /// # Errors
    /// Possibly, if a watch no longer exists.
    pub fn are_pending(&self, watches: &[Id]) -> io::Result<Vec<bool>> {
        let links = watches.iter().map(|id| id.0.wrapping_add(self.layout.item_ready));
        // An entry that is on no list points to itself.
        Ok(self.memory.members(links.clone(), [0])?.into_iter().zip(links).map(|([next], link)| next != link).collect())
    }

    fn select(&self, pid: Pid, is_wanted: impl Fn(RawFd) -> bool) -> io::Result<Vec<Descriptor>> {
        let Reader { memory, layout, .. } = self;
        let offsets = [layout.table_size, layout.table_files, layout.table_open, layout.table_close_on_exec];
        let [size, files, open, close_on_exec] = memory.members([self.table(self.task(pid)?)?], offsets)?[0];
        let words = u64::from(Some(size as u32).filter(|size| *size <= ENTRIES_MAX).ok_or_else(inconsistent)? / 64);
        let (open, close_on_exec) = (memory.array(open, words)?, memory.array(close_on_exec, words)?);
        let has = |bits: &[u64], number: u64| bits[number as usize / 64] >> (number % 64) & 1 == 1;
        let numbers = Vec::from_iter((0..64 * words).filter(|at| has(&open, *at) && is_wanted(*at as RawFd)));
        let files = memory.members(numbers.iter().map(|number| files.wrapping_add(8 * number)), [0])?;
        // A call in progress reserves its fd before it has a file.
        let installed = numbers.iter().zip(files.as_flattened()).filter(|(_, file)| **file != 0);
        let offsets = [layout.file_operations, layout.file_flags, layout.file_owner, layout.file_inode];
        let members = memory.members(installed.clone().map(|(_, file)| *file), offsets)?;
        let sockets = members.iter().filter(|[operations, ..]| *operations == self.socket_operations);
        let mut inodes =
            memory.members(sockets.map(|[.., inode]| *inode), [layout.inode_number])?.into_iter().flatten();
        let mut all = Vec::with_capacity(members.len());
        all.extend(installed.zip(members).map(|((&number, &file), [operations, flags, owner, _])| Descriptor {
            number: number as RawFd,
            close_on_exec: has(&close_on_exec, number),
            flags: flags as i32,
            file: Id(file),
            socket: if operations == self.socket_operations { inodes.next() } else { None },
            is_epoll: operations == self.epoll_operations,
            may_have_owner: owner != 0,
        }));
        Ok(all)
    }

    /// Finds a thread's `struct task_struct` through the inode of its directory in /proc.
    fn task(&self, pid: Pid) -> io::Result<u64> {
        let Reader { memory, layout, .. } = self;
        let directory = File::open(format!("/proc/{pid}"))?;
        let inode = memory.word(self.own_file(directory.as_raw_fd())?, layout.file_inode)?;
        let pid = memory.word(inode.wrapping_sub(layout.proc_inode), layout.proc_pid)?;
        let link = memory.word(pid, layout.pid_tasks)?;
        link.checked_sub(layout.task_pid_links).ok_or_else(|| io::Error::from_raw_os_error(libc::ESRCH))
    }

    fn table(&self, task: u64) -> io::Result<u64> {
        self.memory.word(self.memory.word(task, self.layout.task_files)?, self.layout.files_table)
    }

    fn own_file(&self, number: RawFd) -> io::Result<u64> {
        let task = self.memory.current_task()?;
        let table = self.table(task)?;
        let files = self.memory.word(table, self.layout.table_files)?;
        let file = self.memory.word(files, 8 * u64::from(number.unsigned_abs()))?;
        // Another thread may have made the table grow, which frees the old one.
        if self.table(task)? == table { Ok(file) } else { Err(inconsistent()) }
    }
}

fn inconsistent() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the kernel's descriptor structures are unknown or changing")
}
