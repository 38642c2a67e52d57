//! Copy-on-write memory that processes share since a fork.

use libtest_mimic::Trial;

use crate::ensure;
use crate::support::{Job, Moment, Outcome, Precopy, slow_trial, trial};

pub fn trials() -> Vec<Trial> {
    vec![
        slow_trial("forks::memory_shared_since_a_fork_stays_shared", || shared(Precopy::Rounds(2))),
        trial("forks::memory_shared_since_a_fork_stays_shared_without_precopy", || shared(Precopy::None)),
        trial("forks::an_aborted_migration_leaves_memory_shared", aborted),
    ]
}

/// A parent with 64 MB, and workers that each write a different part of it. The input "fork" adds a worker, and the
/// parent writes before and after; any other line makes all processes verify their pages and report their total PSS.
const WORKERS: &str = r#"
import ctypes, mmap, os, struct, sys
PAGE, PAGES = 4096, 16384
memory = mmap.mmap(-1, PAGE * PAGES, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
private = mmap.mmap(-1, PAGE * 512, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
wiped = mmap.mmap(-1, PAGE * 512, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
private.madvise(10)  # MADV_DONTFORK
wiped.madvise(18)    # MADV_WIPEONFORK
has = {}
def write(page, value, into=memory):
    into[page * PAGE:(page + 1) * PAGE] = struct.pack("QQ", page, value) * (PAGE // 16)
    if into is memory: has[page] = value
def check():
    wrong = [page for page in range(PAGES)
             if memory[page * PAGE:(page + 1) * PAGE] != struct.pack("QQ", page, has[page]) * (PAGE // 16)]
    return "fine" if not wrong else "%d wrong, first %d" % (len(wrong), wrong[0])
def drop(page):
    memory.madvise(4, page * PAGE, PAGE)  # MADV_DONTNEED
def pss():
    with open("/proc/self/smaps_rollup") as text:
        return next(int(line.split()[1]) for line in text if line.startswith("Pss:"))
for page in range(PAGES): write(page, 1)
for page in range(512): write(page, 7, private); write(page, 7, wiped)
workers = []
def work(number, depth=1):
    asks, responses = os.pipe(), os.pipe()
    if os.fork():
        os.close(asks[0]); os.close(responses[1])
        workers.append((asks[1], responses[0]))
        return
    mine = []
    for page in range(number * 100, number * 100 + 50): write(page, 100 + number)
    write(0, number)
    zero = not wiped[:].strip(b"\0")
    turn = 0
    while os.read(asks[0], 1):
        turn += 1
        write(8000 + number, turn)
        has_all = check()
        os.write(responses[1], ("%s %s %d\n" % (has_all, zero, pss())).encode())
    os._exit(0)
def ask():
    total, faults = pss(), []
    for asks, responses in workers:
        os.write(asks, b"?")
        state, zero, own = os.read(responses, 100).decode().rsplit(" ", 2)
        total += int(own)
        if state != "fine" or zero != "True": faults.append((state, zero))
    own = check()
    if own != "fine" or private[:16] != struct.pack("QQ", 0, 7): faults.append(own)
    return "%d workers, %s, %d MB" % (len(workers), faults or "all fine", total // 1024)
for number in range(1, 9): work(number)
for page in range(12000, 12100): write(page, 2)
print(ask(), flush=True)
for line in sys.stdin:
    if line == "fork\n":
        for page in range(13000, 13010): write(page, len(workers))
        work(len(workers) + 1)
        for page in range(13005, 13020): write(page, 1000 + len(workers))
        print("forked", flush=True)
    else:
        print(ask(), flush=True)
"#;

fn megabytes(line: &str) -> Result<u32, String> {
    let number = line.strip_suffix(" MB").and_then(|rest| rest.rsplit(' ').next()?.parse().ok());
    number.filter(|_| line.contains("all fine")).ok_or_else(|| format!("the job says: {line}"))
}

fn shared(precopy: Precopy) -> Outcome {
    let mut job = Job::start(&["python3", "-c", WORKERS])?;
    let before = megabytes(&job.line()?)?;
    for migration in 1..=3 {
        let (mut input, output) = (job.input.try_clone()?, job.output.get_ref().try_clone()?);
        let mut forks = 0;
        let result = job.migrate_while(precopy, |moment, _| {
            // Once before the second round, and once between the last round and the freeze.
            if moment == Moment::Round {
                std::io::Write::write_all(&mut input, b"fork\n")?;
                let mut response = [0; 7];
                std::io::Read::read_exact(&mut &output, &mut response)?;
                ensure!(&response == b"forked\n", "{response:?}");
                forks += 1;
            }
            Ok(())
        })?;
        job.say("ask")?;
        let line = job.line()?;
        let after = megabytes(&line)?;
        println!("migration {migration}: {line}, was {before} MB; {result:?}");
        let expected = 8 + migration * forks;
        ensure!(line.starts_with(&format!("{expected} workers")), "migration {migration}: {line}, not {expected}");
        // Each worker has some private pages and an interpreter heap.
        ensure!(after < before + 8 * migration * forks.max(1), "migration {migration}: {after} MB, {before} MB before");
    }
    Ok(())
}

fn aborted() -> Outcome {
    let mut job = Job::start(&["python3", "-c", WORKERS])?;
    let before = megabytes(&job.line()?)?;
    job.migrate_and_abort(Precopy::Rounds(2))?;
    job.say("ask")?;
    let after = megabytes(&job.line()?)?;
    ensure!(after < before + 8, "{after} MB, {before} MB before");
    Ok(())
}
