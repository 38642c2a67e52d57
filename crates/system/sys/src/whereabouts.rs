//! Finds the PID namespace of a process, even shortly after it has exited.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use crate::btf::Btf;
use crate::namespaces::helper_process::owner;
use crate::net::ebpf::Tracepoint;
use crate::net::ebpf::map::RawMap;
use crate::{Pid, bpf_loader};

/// Notes the exits of all processes until it is dropped.
#[derive(Debug)]
pub struct Whereabouts {
    own: u64,
    exited: RawMap,
    _tracepoint: Tracepoint,
}

impl Whereabouts {
    /// # Errors
    /// Without BTF, or without the privileges for eBPF.
    pub fn watch() -> io::Result<Whereabouts> {
        let (btf, own) = (Btf::of_kernel()?, crate::proc::namespace(Pid::this(), "pid")?);
        let offset = |path| btf.field(path).map(|field| field.offset() as u32);
        let object = bpf_loader!("exits")
            .set("own_namespace", own as u32)
            .set("thread_pid_at", offset("task_struct.thread_pid")?)
            .set("level_at", offset("pid.level")?)
            .set("numbers_at", offset("pid.numbers")?)
            .set("inode_at", offset("pid_namespace.ns.inum")?)
            .load()?;
        let _tracepoint = Tracepoint::attach(c"sched_process_exit", object.program("note_exit")?)?;
        Ok(Whereabouts { own, exited: object.raw_map("namespaces")?.try_clone()?, _tracepoint })
    }

    /// The inode number of the child of the caller's namespace that contains a process; `None` if it is in no such child.
    pub fn namespace_of(&self, process: u32) -> Option<u64> {
        let Ok(mut namespace) = File::open(format!("/proc/{process}/ns/pid")) else {
            return self.exited.get::<u32>(&process.to_ne_bytes()).ok().map(u64::from);
        };
        let mut inner = None;
        loop {
            let number = namespace.metadata().ok()?.ino();
            if number == self.own {
                return inner;
            }
            (inner, namespace) = (Some(number), owner(namespace.as_fd(), true).ok()??.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn an_exited_process_of_a_nested_namespace_is_found() {
        let whereabouts = Whereabouts::watch().unwrap();
        let script = "readlink /proc/self/ns/pid; unshare --pid --fork cut -d' ' -f1 /proc/self/stat";
        let output = Command::new("unshare").args(["--pid", "--fork", "sh", "-c", script]).output().unwrap().stdout;
        let numbers = String::from_utf8(output).unwrap();
        let mut numbers = numbers.split(|it: char| !it.is_ascii_digit()).filter_map(|it| it.parse::<u32>().ok());
        let (namespace, process) = (numbers.next().unwrap(), numbers.next().unwrap());
        assert_eq!(whereabouts.namespace_of(process), Some(namespace.into()));
        assert_eq!(whereabouts.namespace_of(std::process::id()), None);
    }
}
