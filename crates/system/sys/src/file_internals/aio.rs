//! The requests of native asynchronous I/O (io_setup(2)) that have yet to complete. No system call lists them.

use std::fs::{self, File};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{LazyLock, OnceLock};

use super::{Reader, reader};
use crate::net::ebpf::Shared;
use crate::{Pid, bpf_loader};

/// The sum of an idle context's `reqs`: the bias of a `struct percpu_ref`, and the context's own two references.
const IDLE_COUNT: u64 = (1 << 63) + 2;
/// The bits of its pointer that are flags.
const POINTER_FLAGS: u64 = 3;

/// A context of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Context {
    /// Its ID, which is the address of its ring.
    pub address: u64,
    /// The size of the ring.
    pub bytes: u64,
    /// Whether a request is in progress. If the process is stopped, `false` is exact.
    pub is_busy: bool,
    /// Whether a request waits for a descriptor (`IOCB_CMD_POLL`), which may take forever.
    pub has_polls: bool,
}

/// Whether the kernel lets [`contexts`] work. Unlike [`load`](super::load), this takes no time.
pub fn is_visible() -> bool {
    let is_locked =
        fs::read_to_string("/sys/kernel/security/lockdown").is_ok_and(|it| it.contains("[confidentiality]"));
    !is_locked && fs::exists("/sys/kernel/btf/vmlinux").unwrap_or(false)
}

/// The number of events for which the machine's processes have contexts.
pub fn reserved_events() -> u64 {
    static COUNT: LazyLock<Option<File>> = LazyLock::new(|| File::open("/proc/sys/fs/aio-nr").ok());
    let mut text = [0; 24];
    let length = COUNT.as_ref().and_then(|file| file.read_at(&mut text, 0).ok()).unwrap_or(0);
    str::from_utf8(&text[..length]).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

/// The contexts of a thread's process.
pub fn contexts(thread: Pid) -> io::Result<Vec<Context>> {
    if reserved_events() == 0 || !is_visible() {
        return Ok(Vec::new());
    }
    let reader = reader()?;
    let table = reader.follow(reader.task(thread)?, &["task_struct.mm", "mm_struct.ioctx_table"])?;
    if table == 0 {
        return Ok(Vec::new());
    }
    let slots = table + reader.offset("kioctx_table.table")?;
    let slots = reader.memory.array(slots, reader.read(table, "kioctx_table.nr")?)?;
    let describe = |context: u64| {
        let counters = reader.read(context, "kioctx.reqs.percpu_count_ptr")? & !POINTER_FLAGS;
        let counters = reader.memory.members(cpu_offsets(&reader)?.iter().map(|it| counters.wrapping_add(*it)), [0])?;
        let common = reader.follow(context, &["kioctx.reqs.data", "percpu_ref_data.count"])?;
        let polls = context + reader.offset("kioctx.active_reqs")?;
        Ok(Context {
            address: reader.read(context, "kioctx.user_id")?,
            bytes: reader.read(context, "kioctx.mmap_size")?,
            is_busy: counters.into_flattened().into_iter().fold(common, u64::wrapping_add) != IDLE_COUNT,
            has_polls: reader.memory.word(polls, 0)? != polls,
        })
    };
    slots.into_iter().filter(|context| *context != 0).map(describe).collect()
}

/// Whether a file may have an asynchronous direct read or write in progress, which holds no lock.
pub fn may_have_requests(file: BorrowedFd<'_>) -> bool {
    let count = |reader: &Reader| reader.follow(reader.file(file)?, &["file.f_inode", "inode.i_dio_count"]);
    reserved_events() > 0 && is_visible() && !reader().and_then(|it| count(&it)).is_ok_and(|count| count == 0)
}

/// The kernel's `__per_cpu_offset`, which has no address in BTF: the distances from a per-CPU pointer to the CPUs' copies.
fn cpu_offsets(reader: &Reader) -> io::Result<&'static [u64]> {
    static OFFSETS: OnceLock<Vec<u64>> = OnceLock::new();
    if let Some(offsets) = OFFSETS.get() {
        return Ok(offsets);
    }
    let request = Shared::<[AtomicU64; 3]>::new()?;
    let program = bpf_loader!("per_cpu").share("request", &request).load()?.program("locate")?;
    let ([cpu, map, copy], mut offsets) = (&*request, Vec::new());
    loop {
        cpu.store(offsets.len() as u64, Relaxed);
        program.run()?;
        if copy.load(Relaxed) == 0 {
            return Ok(OFFSETS.get_or_init(|| offsets));
        }
        let pointer = reader.memory.word(map.load(Relaxed), reader.offset("bpf_array.pptrs")?)?;
        offsets.push(copy.load(Relaxed).wrapping_sub(pointer));
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn a_request_counts_until_it_completes() {
        const IOCB_CMD_POLL: u64 = 5;
        let (mut id, (reader, mut writer)) = (0_u64, io::pipe().unwrap());
        // SAFETY: the kernel writes the ID.
        assert_eq!(unsafe { libc::syscall(libc::SYS_io_setup, 8, &raw mut id) }, 0);
        let own = || contexts(Pid::this()).unwrap().into_iter().find(|it| it.address == id).unwrap();
        assert!(!own().is_busy && !own().has_polls);
        let request = [0, 0, IOCB_CMD_POLL | (reader.as_raw_fd() as u64) << 32, libc::POLLIN as u64, 0, 0, 0, 0];
        // SAFETY: the kernel reads one `struct iocb`, and writes its key, which is 0.
        assert_eq!(unsafe { libc::syscall(libc::SYS_io_submit, id, 1, &[&request]) }, 1);
        assert!(own().is_busy && own().has_polls);
        writer.write_all(b"x").unwrap();
        while own().is_busy {
            std::thread::yield_now();
        }
    }
}
