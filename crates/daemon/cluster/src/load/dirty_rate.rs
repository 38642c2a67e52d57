//! Estimates how fast a job changes its memory, as QEMU's `calc-dirty-rate` does: by comparing the hashes of a few
//! random pages one period apart. Write protection would be exact, but costs the job a page fault for each page.

use std::hash::{BuildHasher, RandomState};

use sys::Pid;
use sys::memory::pagemap::{Entry, Pagemap};
use sys::memory::vm::{self, Memory};
use sys::memory::zero_copy::PAGE;
use xxhash_rust::xxh3::xxh3_64;

use super::processes::Resident;

/// The number of pages that are compared.
const PAGES: u64 = 256;
/// The number of addresses that are tried for each page, because only resident pages count.
const TRIES_PER_PAGE: u64 = 16;
/// Only this many of the largest processes are examined.
const PROCESSES: usize = 8;

/// The hashes of a sample of a job's pages.
pub struct PageSample(Vec<(Memory, Vec<(u64, u64)>)>);

impl PageSample {
    /// Takes a sample in which each process has its share of the memory.
    pub fn take(mut processes: Vec<Resident>) -> PageSample {
        let size = |process: &Resident| process.anonymous + process.shared;
        processes.sort_by_key(|process| std::cmp::Reverse(size(process)));
        processes.truncate(PROCESSES);
        let total = processes.iter().map(size).sum::<u64>().max(1);
        let sample = |process: &Resident| sample(process.pid, PAGES * size(process) / total);
        PageSample(processes.iter().filter_map(sample).collect())
    }

    /// The share of the pages that has changed since. `None` if none of them is left.
    pub fn changed_share(self) -> Option<f64> {
        let (mut compared, mut changed) = (0_u32, 0_u32);
        for (memory, pages) in &self.0 {
            for (now, before) in pages.iter().filter_map(|(address, before)| Some((hash(memory, *address)?, before))) {
                compared += 1;
                changed += u32::from(now != *before);
            }
        }
        (compared > 0).then(|| f64::from(changed) / f64::from(compared))
    }
}

/// Hashes up to `count` random pages of a process that are resident, writable, and not those of a file or device.
fn sample(pid: u32, count: u64) -> Option<(Memory, Vec<(u64, u64)>)> {
    let pid = Pid::from_raw(pid.try_into().ok().filter(|_| count > 0)?);
    let (memory, pagemap) = (Memory::open(pid).ok()?, Pagemap::open(pid).ok()?);
    // The start of each mapping, and the number of pages in those before it.
    let (mut starts, mut total) = (Vec::new(), 0);
    for mapping in vm::maps(pid).ok()? {
        let is_shared_memory = mapping.shared && is_shared_memory(&mapping.name);
        if mapping.write && (mapping.inode == 0 || is_shared_memory) {
            starts.push((mapping.start, total));
            total += (mapping.end - mapping.start) / PAGE as u64;
        }
    }
    let random = RandomState::new();
    let page = |attempt: u64| {
        let number = random.hash_one(attempt).checked_rem(total)?;
        let (start, before) = starts[starts.partition_point(|(_, before)| *before <= number) - 1];
        let address = start + (number - before) * PAGE as u64;
        // Reading another page would allocate it, or fetch it from swap.
        pagemap.entries(address, &mut [0; Entry::BYTES]).ok()?.next().filter(|entry| entry.is_present())?;
        Some((address, hash(&memory, address)?))
    };
    let pages = (0..count * TRIES_PER_PAGE).filter_map(page).take(usize::try_from(count).ok()?).collect();
    Some((memory, pages))
}

fn is_shared_memory(name: &[u8]) -> bool {
    ["/dev/zero", "/dev/shm/", "/memfd:", "/SYSV", "[anon_shmem"].iter().any(|start| name.starts_with(start.as_bytes()))
}

/// Reads through /proc, because process_vm_readv(2) would copy a page that processes share after a fork.
fn hash(memory: &Memory, address: u64) -> Option<u64> {
    let mut page = [0; PAGE];
    memory.read(address, &mut page).ok().map(|()| xxh3_64(&page))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn the_estimate_is_the_share_of_the_memory_that_was_written() {
        let script = "m = bytearray(b'a') * (256 << 20); input('.'); m[:64 << 20:4096] = b'b' * 16384; input('.')";
        let mut python = Command::new("python3");
        let mut child = python.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (mut input, mut output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let take = || PageSample::take(vec![Resident { pid: child.id(), anonymous: 1, shared: 0 }]);
        output.read_exact(&mut [0]).unwrap();
        let before = take();
        input.write_all(b"\n").unwrap();
        output.read_exact(&mut [0]).unwrap();
        let (written, idle) = (before.changed_share(), take().changed_share());
        input.write_all(b"\n").unwrap();
        child.wait().unwrap();
        // The standard deviation is 0.027.
        assert!(written.is_some_and(|share| (0.08..0.45).contains(&share)), "{written:?}");
        assert!(idle.is_some_and(|share| share < 0.02), "{idle:?}");
    }
}
