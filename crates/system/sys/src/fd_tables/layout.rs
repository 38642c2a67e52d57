//! The offsets of the members that lead from a process to its descriptors and epoll watches.

use std::io;

use crate::btf::Btf;

pub(super) struct Layout {
    pub task_files: u64,
    pub task_pid_links: u64,
    pub pid_tasks: u64,
    pub proc_pid: u64,
    pub proc_inode: u64,
    pub files_table: u64,
    pub table_size: u64,
    pub table_files: u64,
    pub table_open: u64,
    pub table_close_on_exec: u64,
    pub file_operations: u64,
    pub file_flags: u64,
    pub file_inode: u64,
    /// A pointer that is null unless the file has had an owner.
    pub file_owner: u64,
    pub file_private: u64,
    pub inode_number: u64,
    pub epoll_tree: u64,
    pub epoll_references: u64,
    pub item_node: u64,
    pub item_ready: u64,
    pub item_key: u64,
    pub item_event: u64,
}

impl Layout {
    pub fn of_kernel() -> io::Result<Layout> {
        let btf = Btf::of_kernel()?;
        let offset = |structure, member| u64::try_from(btf.offset(structure, member)?).map_err(io::Error::other);
        Ok(Layout {
            task_files: offset("task_struct", "files")?,
            task_pid_links: offset("task_struct", "pid_links")?,
            pid_tasks: offset("pid", "tasks")?,
            proc_pid: offset("proc_inode", "pid")?,
            proc_inode: offset("proc_inode", "vfs_inode")?,
            files_table: offset("files_struct", "fdt")?,
            table_size: offset("fdtable", "max_fds")?,
            table_files: offset("fdtable", "fd")?,
            table_open: offset("fdtable", "open_fds")?,
            table_close_on_exec: offset("fdtable", "close_on_exec")?,
            file_operations: offset("file", "f_op")?,
            file_flags: offset("file", "f_flags")?,
            file_inode: offset("file", "f_inode")?,
            // Since Linux 6.12, the structure is allocated on demand.
            file_owner: btf.field("file.f_owner.pid").or_else(|_| btf.field("file.f_owner"))?.offset() as u64,
            file_private: offset("file", "private_data")?,
            inode_number: offset("inode", "i_ino")?,
            epoll_tree: offset("eventpoll", "rbr")?,
            epoll_references: offset("eventpoll", "refcount")?,
            item_node: offset("epitem", "rbn")?,
            item_ready: offset("epitem", "rdllink")?,
            item_key: offset("epitem", "ffd")?,
            item_event: offset("epitem", "event")?,
        })
    }
}
