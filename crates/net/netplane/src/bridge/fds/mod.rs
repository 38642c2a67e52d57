//! Finds sockets among the job's fds. `processes` accesses the fd tables, `keys` maps inodes to socket keys, and `packet_sockets`
//! tracks whether the job has packet or raw sockets.

pub(super) mod keys;
pub(crate) mod packet_sockets;
pub(crate) mod processes;
