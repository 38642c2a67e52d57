//! Post-copy: a job that rewrites its memory resumes on the target while pages are still on the source.

use std::process::{Child, Stdio};
use std::time::Duration;

use api::Exit;
use tests::cli::{assert_says, expect};
use tests::fixture::text;
use tests::nodes::{nft, on_node};
use tests::python::Python;
use tests::{Fixture, processes};

/// Keeps 96 MB dirty until the job has moved. Few pages have content, so that the first round is short.
const PROGRAM: &str = r#"
import threading, time
PAGE, PAGES = 4096, 24576
memory = mmap.mmap(-1, PAGE * PAGES, flags=mmap.MAP_PRIVATE)
content = lambda page: (page + 1).to_bytes(8, "little") * (PAGE // 8) if page % 64 == 0 else bytes(PAGE)
is_right = lambda page: memory[page * PAGE:(page + 1) * PAGE] == content(page)
for page in range(PAGES): memory[page * PAGE:(page + 1) * PAGE] = content(page)
node = lambda: os.stat("/proc/self/ns/net").st_ino
def rewrite(first):
    while True:
        for at in range(0, PAGE * PAGES, PAGE * 64):
            if node() != first: return
            memory[at + 7:at + PAGE * 64:PAGE] = bytes(64)
        time.sleep(0.02)
def watch(alarm):
    while True:
        for page in range(PAGES - 64, -1, -64):
            if not is_right(page): os.mkdir(alarm)
            time.sleep(0.005)
threading.Thread(target=rewrite, args=[node()]).start()
"#;

const PARTITION: &str = "table inet cut {
    chain in { type filter hook input priority -400; iifname eth0 meta l4proto tcp drop; }
}";

/// A migration from node A to node B, whose background transfer would take half a minute.
struct PostCopy {
    job: Python,
    command: Child,
    fixture: Fixture,
}

impl PostCopy {
    fn begin() -> PostCopy {
        PostCopy::begin_by(&["move", "job", "B"])
    }

    /// Returns once the job runs on node B with pages missing, and keeps checking them.
    fn begin_by(arguments: &[&str]) -> PostCopy {
        let fixture = Fixture::new();
        let mut job = Python::start(&fixture, "A", "job", &[]);
        job.run(PROGRAM);
        let mut command = fixture.migd("A", &[arguments, &["--post-copy", "--bandwidth", "3M", "--json"]].concat());
        let mut command = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("migd starts");
        fixture.wait_until("post-copy begins", || {
            command.try_wait().expect("its status").is_some()
                || text(&fixture.try_migd("B", &["ps"]).stdout).contains("pages still on")
        });
        assert!(command.try_wait().expect("its status").is_none(), "{:?}", command.wait_with_output());
        job.run(&format!("threading.Thread(target=watch, args=[{:?}]).start()", fixture.path("alarm")));
        PostCopy { job, command, fixture }
    }

    /// Checks that the job ends as lost without having read a wrong page, and that nothing remains of it.
    fn assert_lost(self) {
        let PostCopy { command, fixture, job: _job } = self;
        assert!(!command.wait_with_output().expect("its output").status.success());
        assert_eq!(fixture.wait_for_end("job"), Exit::Lost);
        fixture.wait_until_empty("A");
        fixture.wait_until_empty("B");
        assert!(!fixture.file_on("B", fixture.path("alarm")).exists(), "the job read a wrong page");
    }
}

#[test]
fn memory_is_exact_although_the_link_breaks() {
    let PostCopy { mut job, command, fixture } = PostCopy::begin();
    let refusal = fixture.try_migd("B", &["move", "job", "A"]);
    assert_says(&text(&refusal.stderr), &["still being copied from node A"]);
    // MADV_WIPEONFORK on a page that is still missing.
    let wiped = "at = PAGE * (PAGES // 2 - 1024)
memory.madvise(18, at, PAGE)
child = os.fork()
if not child: os._exit(any(memory[at:at + PAGE]))
os.waitpid(child, 0)[1]";
    assert_eq!(job.run(wiped), "0");
    // MADV_DONTFORK returns only when its page has arrived: bit 63 of its pagemap entry is set.
    let hidden = "import ctypes
at = PAGE * (PAGES // 2 - 2048)
memory.madvise(10, at, PAGE)
address = ctypes.addressof(ctypes.c_char.from_buffer(memory, at))
with open('/proc/self/pagemap', 'rb', 0) as pagemap: entry = os.pread(pagemap.fileno(), 8, address // PAGE * 8)
entry[7] >> 7";
    assert_eq!(job.run(hidden), "1");

    nft(&fixture, "A", PARTITION);
    fixture.wait_until("the connection breaks", || fixture.state_logs().contains("reconnecting for missing pages"));
    on_node(&fixture, "A", &["nft", "delete", "table", "inet", "cut"]);
    // In parts, so that only a stall exceeds the timeout of a request, and not the sum of 3,000 faults on a slow machine.
    for part in 0..24 {
        let check = format!("all(map(is_right, range(PAGES * {part} // 24, PAGES * {} // 24)))", part + 1);
        assert_eq!(job.run(&check), "True");
    }

    let output = command.wait_with_output().expect("its output");
    assert!(output.status.success(), "{output:?}\n{}", fixture.state_logs());
    assert_says(&text(&output.stdout), &["post_copy", "faults"]);
    fixture.wait_until_empty("A");
    assert!(!fixture.file_on("B", fixture.path("alarm")).exists(), "the job read a wrong page");
    fixture.move_job("job", "B", "A");
    assert_eq!(job.run("all(map(is_right, range(PAGES)))"), "True");
}

#[test]
#[ignore = "slow: copies all pages at a low bandwidth"]
fn a_drain_waits_for_the_last_page() {
    let PostCopy { mut job, command, fixture } = PostCopy::begin_by(&["drain", "A"]);
    job.run("threading.Thread(target=lambda: all(map(is_right, range(PAGES)))).start()");
    let output = command.wait_with_output().expect("its output");
    assert!(output.status.success(), "{output:?}\n{}", fixture.state_logs());
    // As a reboot of the drained node would.
    fixture.shims("A").into_iter().for_each(processes::kill_if_alive);
    assert_eq!(job.run("all(map(is_right, range(PAGES)))"), "True");
}

#[test]
fn the_job_is_lost_with_the_shim_of_the_source() {
    let migration = PostCopy::begin();
    migration.fixture.shims("A").into_iter().for_each(processes::kill);
    migration.fixture.wait_for_log("B", "job", "the job is lost: node A no longer has the rest of its memory");
    migration.assert_lost();
}

#[test]
#[ignore = "slow: one more failure of the source"]
fn a_job_that_has_exited_on_the_target_is_not_lost_with_the_shim_of_the_source() {
    let PostCopy { command, fixture, job: _job } = PostCopy::begin();
    let source = fixture.shims("A");
    source.iter().copied().for_each(processes::stop);
    expect(&fixture, "B", &["kill", "-s", "KILL", "job"], 0);
    fixture.wait_until_empty("B");
    source.into_iter().for_each(processes::kill);
    command.wait_with_output().expect("its output");
    let jobs = fixture.lab.names().state("A").join("jobs");
    fixture.wait_until("node A forgets the job", || jobs.read_dir().expect("it exists").next().is_none());
    assert_eq!(fixture.wait_for_end("job"), Exit::Signal(9));
}

#[test]
#[ignore = "slow: one more failure of a shim"]
fn a_waiting_thread_reads_no_zeros_when_the_shim_of_the_target_is_killed() {
    let migration = PostCopy::begin();
    let (fixture, source) = (&migration.fixture, migration.fixture.shims("A"));
    source.iter().copied().for_each(processes::stop);
    // If no thread waits for a page by then, the test is only less strict.
    std::thread::sleep(Duration::from_millis(200));
    fixture.shims("B").into_iter().for_each(processes::kill);
    source.into_iter().for_each(processes::go_on);
    migration.assert_lost();
}
