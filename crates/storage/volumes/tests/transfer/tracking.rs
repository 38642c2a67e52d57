//! Rounds that rely on the kernel's reports of changes.

use std::fs;

use volumes::transfer::Round;

use super::snapshot::assert_same;
use super::support::{Link, Node, Python, isolated, pair, sh};

const LARGE: &str = "head -c 16M /dev/urandom > large; mkdir many; cd many; seq 300 | xargs touch";

/// Runs a last round and compares the copies. The transfer can continue, as after an aborted pause.
fn pause(link: &mut Link, a: &Node, b: &Node, when: &str) -> Round {
    link.transfer.resume();
    let round = link.transfer.last_round().unwrap();
    assert_same(&a.snapshot(), &b.snapshot(), when);
    round
}

#[test]
fn the_last_round_reads_only_what_has_changed() {
    isolated(|| {
        let (a, b) = pair(LARGE);
        let mut job = Python::in_directory(&a.data());
        job.run("import ctypes; L = ctypes.c_long; M = 1 << 20; file = os.open('large', os.O_RDWR)");
        job.run("def allocate(mode, at, size): assert ctypes.CDLL(None).fallocate(file, mode, L(at), L(size)) == 0");
        job.run("memory = mmap.mmap(file, 0); memory[5 * M] = 1; direct = os.open('large', os.O_RDWR | os.O_DIRECT)");
        job.run("os.link('large', '../outside'); page = mmap.mmap(-1, 4096); new = lambda: os.urandom(4096)");
        let mut link = Link::planned(&a, &b);
        let can_track = sys::fs::tracepoints::Tracepoints::attach(0).is_ok();
        for change in [
            "os.pwrite(file, new(), 3 * M + 100); os.fsync(file)",
            "memory[5 * M:5 * M + 4096] = new()",
            "memory[5 * M:5 * M + 4096] = new(); memory.flush()",
            "page[:] = new(); os.pwrite(direct, page, 7 * M)",
            "os.preadv(direct, [mmap.mmap(-1, 16 * M)], 0)",
            "os.preadv(direct, [page], 7 * M); page[:] = new(); os.pwrite(direct, page, 7 * M)",
            "os.pwrite(file, new(), 0); os.copy_file_range(file, file, 4096, 0, 9 * M)",
            "os.pwrite(os.open('../outside', os.O_WRONLY), new(), 11 * M)",
            "allocate(3, 12 * M + 5, 70000); allocate(16, 13 * M, 70000)",
            "memory.madvise(mmap.MADV_REMOVE, 6 * M, 8192)",
            "os.truncate(file, 15 * M + 1); os.truncate(file, 16 * M)",
            "allocate(8, 14 * M, 8192); allocate(32, 14 * M + 65536, 8192)",
            "os.rename('many/1', 'one'); os.rename('one', 'many/1'); os.chmod('many/2', 0o600); os.utime('large')",
        ] {
            // The kernel may drop an event at any time, which makes that round a complete one.
            let is_small = (0..4).any(|_| {
                link.transfer.round().unwrap();
                job.run(change);
                let round = pause(&mut link, &a, &b, change);
                !can_track || round.scanned < 10 && round.read_bytes < 10 << 20
            });
            assert!(is_small, "{change}");
        }
    });
}

#[test]
fn changes_arrive_although_events_are_lost_or_missing() {
    isolated(|| {
        let (a, b) = pair("head -c 1M /dev/urandom > file; mkdir inner");
        let mut link = Link::planned(&a, &b);
        link.transfer.round().unwrap();
        let mut job = Python::in_directory(&a.data());
        job.run(
            "import signal; file = os.open('file', os.O_RDWR); other = os.open('../other', os.O_RDWR | os.O_CREAT)",
        );
        // Each fills one of the kernel's queues while this process is stopped.
        for (number, flood) in
            ["[os.link('../other', f'../{n}') for n in range(17000)]", "[os.truncate(other, 0) for _ in range(66000)]"]
                .iter()
                .enumerate()
        {
            let change = format!("os.pwrite(file, os.urandom(9), 413696); os.mkdir('new{number}')");
            let signal = |name| format!("os.kill(os.getppid(), signal.{name})");
            job.run(&format!(
                "exec('''try: {}; {flood}; {change}\\nfinally: {}''')",
                signal("SIGSTOP"),
                signal("SIGCONT")
            ));
            pause(&mut link, &a, &b, flood);
            link.transfer.round().unwrap();
        }
        sh("mkdir elsewhere; echo mounted > elsewhere/file");
        sh(&format!("mount --bind elsewhere {}/inner", a.data().display()));
        link.transfer.last_round().unwrap();
        assert_eq!(fs::read(b.data().join("inner/file")).unwrap(), b"mounted\n");
    });
}

#[test]
fn a_lease_that_is_taken_between_rounds_is_not_broken() {
    isolated(|| {
        let (a, b) = pair("echo old > file");
        let mut link = Link::planned(&a, &b);
        link.transfer.round().unwrap();
        let mut job = Python::in_directory(&a.data());
        job.run("file = os.open('file', os.O_RDWR); fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)");
        job.run("os.write(file, b'new')");
        assert!(link.transfer.last_round().unwrap_err().to_string().contains("write lease"));
        job.run("assert fcntl.fcntl(file, fcntl.F_GETLEASE) == fcntl.F_WRLCK");
    });
}
