//! Volumes follow their job, and the cluster has one current copy of each.

use std::time::{Duration, Instant};

use lab::Disks;
use serde_json::Value;
use tests::cli::{assert_says, expect};
use tests::fixture::text;
use tests::processes::kill_all_in;
use tests::python::Python;
use tests::{Fixture, Setup};

const REFUSED: i32 = 3;
const RUN_FAILED: i32 = 125;

fn volume(fixture: &Fixture, name: &str) -> Value {
    serde_json::from_str(&fixture.migd_output("A", &["volume", "inspect", "--json", name])).expect("JSON")
}

/// The node of the current copy, and each node with the state of its copy.
fn copies(fixture: &Fixture, name: &str) -> String {
    let volume = volume(fixture, name);
    let copies = volume["copies"].as_array().expect("a list").iter();
    let word = |value: &Value| value.as_str().expect("a string").to_owned();
    copies.fold(word(&volume["node"]), |all, copy| format!("{all} {}:{}", word(&copy["node"]), word(&copy["state"])))
}

fn cat(fixture: &Fixture, node: &str, options: &[&str], path: &str, status: i32) -> String {
    expect(fixture, node, &[&["run"], options, &["--", "cat", path]].concat(), status)
}

/// Forgets a node as soon as it counts as down, and returns the command's output.
fn forget(fixture: &Fixture, node: &str) -> String {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let output = fixture.try_migd("A", &["node", "forget", node]);
        if output.status.success() {
            return text(&output.stdout) + &text(&output.stderr);
        }
        assert!(Instant::now() < deadline, "{output:?}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

#[test]
fn a_directory_follows_its_job_and_stale_copies_are_not_used() {
    let mut fixture = Setup::default().nodes(3).unkind().up();
    fixture.sh("A", "install -d -o 33 -g 34 -m 750 /srv/app; mkdir /srv/app/db; echo closed >/srv/app/db/closed");
    let mut job = Python::start(&fixture, "A", "db", &["-v", "/srv/app/db"]);
    job.run("data = open('/srv/app/db/data', 'a', buffering=1); data.write('a')\ndata.flush()");
    expect(&fixture, "A", &["move", "db", "B"], 0);
    assert_eq!(fixture.sh("B", "stat -c '%u %g %a' /srv/app; cat /srv/app/db/*"), "33 34 750\nclosed\na");
    job.run("data.write('b'); data.flush()");
    assert_eq!(copies(&fixture, "/srv/app/db"), "B A:stale B:current");

    assert_says(
        &cat(&fixture, "A", &["-v", "/srv/app/db"], "/srv/app/db/data", RUN_FAILED),
        &["in use by job db on node B"],
    );
    assert_says(&cat(&fixture, "A", &[], "/srv/app/db/data", RUN_FAILED), &["stale copy", "-v /srv/app/db"]);
    // A job that doesn't name it doesn't see it, before or after its retirement.
    assert_eq!(expect(&fixture, "A", &["run", "--", "sh", "-c", "cd /srv; ls app/db/data 2>&- || true"], 0), "");

    expect(&fixture, "A", &["drain", "C"], 0);
    expect(&fixture, "A", &["drain", "B"], 0);
    job.run("data.write('c'); data.flush()");
    assert_eq!(fixture.sh("A", "cat /srv/app/db/data"), "abc");
    job.kill(&fixture);

    // A job on a node without a copy gets the current one, which survives a power cut.
    expect(&fixture, "A", &["undrain", "C"], 0);
    assert_eq!(cat(&fixture, "C", &["-v", "/srv/app/db"], "/srv/app/db/data", 0), "abc");
    fixture.reboot("C");
    assert_eq!(copies(&fixture, "/srv/app/db"), "C A:stale B:stale C:current");
    assert_eq!(cat(&fixture, "C", &["-v", "/srv/app/db"], "/srv/app/db/data", 0), "abc");

    fixture.sh("B", &format!("echo by hand >{}/notes", fixture.await_retirement("B", "/srv/app/db")));
    assert_says(&expect(&fixture, "A", &["volume", "prune"], 0), &["on node A is kept", "prune --force"]);
    assert_eq!(
        expect(&fixture, "A", &["volume", "prune", "--force"], 0),
        "deleted the stale copy of /srv/app/db on node A\n"
    );
    assert_eq!(copies(&fixture, "/srv/app/db"), "C B:diverged C:current");
    assert_eq!(fixture.sh("A", "ls -A /srv/app/db"), "");
    expect(&fixture, "A", &["volume", "rm", "--force", "/srv/app/db"], 0);
    assert_eq!(fixture.sh("C", "cat /srv/app/db/data") + &fixture.sh("B", "cat /srv/app/db/notes"), "abcby hand\n");
}

/// Changes two volumes every millisecond, in each way that a round has to notice. No step repairs an earlier one.
const KEEP_CHANGING: &str = "import pathlib, threading, time
class Files:
    def __init__(self, top):
        self.top = top = pathlib.Path(top)
        self.files = [open(top / name, 'w+b', 0) for name in ('appended', 'overwritten', 'mapped')]
        for file in self.files[1:]: file.truncate(1 << 20)
        self.memory = mmap.mmap(self.files[2].fileno(), 0)
        (top / 'renamed0').touch(); (top / 'created0').write_text('0')
    def change(self):
        self.files[0].write(b'x'); self.files[1].write(b'x'); self.memory[steps] = ord('x')
        (self.top / f'renamed{steps}').rename(self.top / f'renamed{steps + 1}')
        old = self.top / f'created{steps}'
        assert old.read_text() == str(steps), old
        old.unlink(); (self.top / f'created{steps + 1}').write_text(str(steps + 1))
    def check(self):
        assert len(os.listdir(self.top)) == 5, os.listdir(self.top)
        for file in self.files: assert os.pread(file.fileno(), steps, 0) == b'x' * steps, file.name
def keep_changing():
    global steps
    while not errors:
        with lock:
            try: [volume.change() for volume in volumes]; steps += 1
            except Exception as error: errors.append(error)
        time.sleep(0.001)
def check():
    goal = steps + 2
    while steps < goal and not errors: time.sleep(0.001)
    with lock: assert not errors, errors; [volume.check() for volume in volumes]
volumes, steps, errors, lock = [Files('/srv/plain'), Files('/srv/managed')], 0, [], threading.Lock()
threading.Thread(target=keep_changing, daemon=True).start()";

/// The links' delay separates the pause from the preceding round by several steps, which only the last round can copy.
#[test]
fn the_last_round_copies_every_change_up_to_the_pause() {
    let fixture = Setup::default().unkind().up();
    let mut job = Python::start(&fixture, "A", "db", &["-v", "/srv/plain", "-v", "data:/srv/managed"]);
    job.run(KEEP_CHANGING);
    for node in ["B", "A", "B"] {
        expect(&fixture, "A", &["move", "db", node], 0);
        job.run("check()");
    }
}

#[test]
fn a_lost_job_restarts_on_a_stale_copy_only_if_that_is_allowed() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "db", &["--restart"]);
    fixture.sh("A", "mkdir /srv/db; echo old >/srv/db/data");
    expect(&fixture, "A", &["move", "db", "B", "--volume", "/srv/db"], 0);
    job.run("open('/srv/db/data', 'w').write('new')");
    let mut sharing = Python::start(&fixture, "B", "sharing", &["--restart", "-v", &fixture.path("shared")]);
    sharing.run(&format!("open('{}/data', 'w').write('shared')", fixture.path("shared")));
    kill_all_in(&fixture.lab.namespace("B").expect("the node"));

    let forgotten = forget(&fixture, "B");
    assert_says(&forgotten, &["stale copy on node A is", "--allow-stale 5m"]);
    // Its volume was proven to be shared while node B was there.
    let mut sharing = Python::connect(&fixture, "A", "sharing");
    assert_eq!(sharing.run(&format!("open('{}/data').read()", fixture.path("shared"))), "shared");

    assert_says(&cat(&fixture, "A", &["-v", "/srv/db"], "/srv/db/data", RUN_FAILED), &["is on node B", "s old"]);
    assert_eq!(cat(&fixture, "A", &["-v", "/srv/db", "--allow-stale", "5m"], "/srv/db/data", 0), "old\n");
    assert_eq!(volume(&fixture, "/srv/db")["node"], "A");
}

#[test]
fn a_managed_volume_keeps_inode_numbers_and_directory_order() {
    let fixture = Setup::default().unkind().up();
    fixture.sh("A", "install -d -o 33 -m 700 /srv/data; echo seeded >/srv/data/first");
    let mut job = Python::start(&fixture, "A", "db", &["-v", "data:/srv/data"]);
    assert_eq!(job.run("os.stat('/srv/data').st_uid, os.listdir('/srv/data')"), "(33, ['first'])");
    job.run("os.chdir('/srv/data')\nfor n in range(3000): open(f'file{n}', 'w').close()");
    job.run("db = sqlite3.connect('db', isolation_level=None); db.execute('create table t (n)')");
    let listing = "[(entry.name, entry.inode()) for entry in os.scandir()]";
    for (round, target) in ["B", "A", "B"].into_iter().enumerate() {
        job.run(&format!(
            "os.rename('file{round}', 'renamed{round}'); os.remove('file1{round}'); os.mkdir('directory{round}')"
        ));
        let before = job.run(listing);
        job.run("reader = os.scandir(); read = [next(reader).name for _ in range(1500)]");
        expect(&fixture, "A", &["move", "db", target], 0);
        assert_eq!(job.run(listing), before);
        assert_eq!(job.run("read + [entry.name for entry in reader] == os.listdir()"), "True");
        job.run("db.execute('insert into t values (1)')");
    }
    assert_eq!(fixture.sh("A", "ls /srv/data") + &fixture.sh("B", "ls /srv/data"), "first\n", "the nodes don't see it");
    assert_says(&expect(&fixture, "A", &["volume", "rm", "data"], 1), &["in use by job db"]);
    job.kill(&fixture);
    assert_eq!(cat(&fixture, "A", &["-v", "data:/srv/other:ro"], "/srv/other/first", 0), "seeded\n");
    assert_says(
        &expect(&fixture, "A", &["run", "-v", "data:/srv/other:ro", "touch", "/srv/other/x"], 1),
        &["Read-only"],
    );
    assert_eq!(copies(&fixture, "data"), "A A:current B:stale");
    expect(&fixture, "B", &["volume", "rm", "--force", "data"], 0);
    for node in ["A", "B"] {
        let volumes = fixture.lab.control(node).with_file_name("volumes");
        assert_eq!(fixture.sh(node, &format!("ls {}", volumes.display())), "");
    }
}

#[test]
fn invalid_volumes_are_refused() {
    let fixture = Fixture::new();
    expect(&fixture, "A", &["volume", "create", "small", "--size", "16M"], 0);
    assert_says(&expect(&fixture, "B", &["volume", "create", "small"], 1), &["already"]);
    assert_says(&expect(&fixture, "A", &["volume", "create", "../x"], 1), &["is not a valid name"]);
    assert_says(&expect(&fixture, "A", &["volume", "create", "tiny", "--size", "1K"], 1), &["16M"]);
    assert_says(
        &expect(&fixture, "A", &["run", "-v", "small:/srv/s", "dd", "if=/dev/zero", "of=/srv/s/x", "bs=1M"], 1),
        &["No space left"],
    );
    let _job = Python::start(&fixture, "A", "db", &["-v", "/srv/db/inner"]);
    for (volume, words) in [
        ("/", "can't be"),
        ("/proc/sys", "can't be"),
        ("/etc/passwd", "not a directory"),
        ("/run", "daemon's"),
        ("/srv/db", "overlaps"),
        ("/srv/db/inner/x", "overlaps"),
    ] {
        assert_says(&expect(&fixture, "A", &["run", "-v", volume, "true"], RUN_FAILED), &[words]);
    }
    assert_eq!(expect(&fixture, "A", &["volume", "ls", "-q"], 0), "/srv/db/inner\nsmall\n");
}

#[test]
fn data_of_the_target_is_never_overwritten() {
    let fixture = Setup::default().disks(Disks::Cloned).up();
    // Both nodes have this directory of a package.
    let directory = "/var/lib/postgresql";
    let mut job = Python::start(&fixture, "A", "db", &["-v", directory]);
    job.run("open('/var/lib/postgresql/data', 'w').write('ours')");
    fixture.sh("B", "echo theirs >/var/lib/postgresql/data");
    for command in
        [&["move", "db", "B", "--dry-run"][..], &["move", "db", "B"], &["drain", "A", "--dry-run"], &["drain", "A"]]
    {
        let refusal = expect(&fixture, "A", command, REFUSED);
        assert_says(
            &refusal,
            &["/var/lib/postgresql/data on node B differs", "mv /var/lib/postgresql /var/lib/postgresql.old"],
        );
        assert!(!refusal.contains("trying again"), "{refusal}");
    }
    assert_says(
        &expect(&fixture, "A", &["inspect", "db"], 0),
        &["volume     /var/lib/postgresql", "data on node B differs"],
    );
    assert_eq!(fixture.sh("B", "cat /var/lib/postgresql/data; rm /var/lib/postgresql/data"), "theirs\n");
    assert_says(&expect(&fixture, "A", &["inspect", "db"], 0), &["can move   yes, to node B"]);
    expect(&fixture, "A", &["move", "db", "B", "--dry-run"], 0);
    fixture.sh("B", "test ! -e /var/lib/postgresql/data");
    expect(&fixture, "A", &["move", "db", "B"], 0);

    fixture.sh("A", &format!("echo by hand >{}/data", fixture.await_retirement("A", directory)));
    assert_says(&expect(&fixture, "A", &["move", "db", "A"], REFUSED), &["was modified after the volume left"]);
    assert_eq!(job.run("open('/var/lib/postgresql/data').read()"), "ours");
}

#[test]
fn a_volume_on_shared_storage_is_neither_copied_nor_pruned() {
    let fixture = Fixture::new();
    let directory = fixture.path("db");
    let mut job = Python::start(&fixture, "A", "db", &["-v", &directory]);
    job.run(&format!("data = open('{directory}/data', 'w')"));
    let inode = job.run("os.fstat(data.fileno()).st_ino");
    for node in ["B", "A"] {
        assert!(!expect(&fixture, "A", &["move", "db", node, "-v"], 0).contains("copy files"));
        assert_eq!(expect(&fixture, "A", &["volume", "prune"], 0), "");
        assert_eq!(copies(&fixture, &directory), format!("{node} A:current B:current"));
        assert_eq!(job.run(&format!("os.stat('{directory}/data').st_ino")), inode);
    }
}

#[test]
fn a_restore_gets_the_volume_and_requires_it_unchanged() {
    let fixture = Fixture::new();
    let file = fixture.path("db.job");
    let mut job =
        Python::start(&fixture, "A", "db", &["-v", "/srv/db", "-v", "data:/srv/data", "--tmpfs", "/srv/scratch"]);
    job.run("files = [open(f'/srv/{name}/file', 'w', buffering=1) for name in ('db', 'data', 'scratch')]");
    let (write, read) = ("for file in files: print(1, file=file)", "[open(file.name).read() for file in files]");
    job.run(write);
    expect(&fixture, "A", &["checkpoint", "db", "-o", &file], 0);
    assert_says(&cat(&fixture, "A", &["-v", "/srv/db"], "/srv/db/file", RUN_FAILED), &["in a checkpoint file"]);
    expect(&fixture, "B", &["restore", &file], 0);
    job.run(write);
    assert_eq!(job.run(read), r"['1\n1\n', '1\n1\n', '1\n1\n']");
    assert_eq!(copies(&fixture, "data"), "B A:stale B:current");
    job.kill(&fixture);
    // Neither the current copy, which has changed, nor the stale one, which would fit.
    for node in ["A", "B"] {
        assert_says(&expect(&fixture, node, &["restore", &file], REFUSED), &["was written to since the job stopped"]);
    }
    assert_eq!(fixture.sh("B", "cat /srv/db/file"), "1\n1\n");
}

/// Whether the kernel lets the daemons grow a mounted file system.
fn has_cap_sys_resource() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").expect("procfs");
    let set = status.lines().find_map(|line| line.strip_prefix("CapEff:")).expect("capabilities");
    u64::from_str_radix(set.trim(), 16).expect("a number") & (1 << 24) != 0
}

/// Resizes the volume `data` of the running job `db` from node C. A machine that can't do so has to restart the job.
fn resize(fixture: &Fixture, job: Python, size: &str) -> Python {
    let command = ["volume", "resize", "data", "--size", size];
    if has_cap_sys_resource() {
        expect(fixture, "C", &command, 0);
        return job;
    }
    assert_says(&expect(fixture, "C", &command, 1), &["can't resize volume data on node", "CAP_SYS_RESOURCE"]);
    expect(fixture, "C", &["stop", "db"], 0);
    expect(fixture, "C", &command, 0);
    expect(fixture, "C", &["start", "db"], 0);
    Python::connect(fixture, "C", "db")
}

/// The inodes of the volume at /mnt, its size in units of 100 MiB, and a digest of its inode numbers.
const GEOMETRY: &str = "import os, zlib
top, entries = os.statvfs('/mnt'), sorted((it.name, it.inode()) for it in os.scandir('/mnt'))
top.f_files, top.f_blocks // 25600, zlib.crc32(repr(entries).encode())";

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn a_resized_volume_migrates_with_its_inode_numbers() {
    let fixture = Fixture::with_nodes(3);
    expect(&fixture, "A", &["volume", "create", "data", "--size", "16M"], 0);
    let mut job = Python::start(&fixture, "A", "db", &["-v", "data:/mnt"]);
    job.run("open('/mnt/old', 'w').write('kept')");
    expect(&fixture, "A", &["move", "db", "B"], 0);
    // The descriptors of more than 64 groups need a second block.
    let mut job = resize(&fixture, job, "9000M");
    assert_says(&expect(&fixture, "A", &["volume", "resize", "data", "--size", "1G"], 1), &["9088M", "can't shrink"]);
    expect(&fixture, "A", &["volume", "resize", "data", "--size", "9000M"], 0);
    // Directories are spread over the groups.
    job.run(
        "import os\nfor name in range(200): os.mkdir(f'/mnt/{name}')\nopen('/mnt/new', 'wb').write(b'x' * (20 << 20))",
    );
    assert_eq!(job.run("max(it.inode() for it in os.scandir('/mnt')) > 1024"), "True");
    let before = job.run(GEOMETRY);
    assert!(before.starts_with("(72704, 90, "), "{before}");
    // Node A has a small stale copy, and node C has none.
    for target in ["A", "C", "B"] {
        expect(&fixture, "A", &["move", "db", target], 0);
        assert_eq!(job.run(GEOMETRY), before, "on node {target}");
        assert_eq!(volume(&fixture, "data")["size_bytes"], 9088_u64 << 20);
    }
    assert_eq!(job.run("open('/mnt/old').read()"), "kept");
}

#[test]
#[ignore = "slow: reboots a node"]
fn a_preallocated_volume_is_resized_across_a_power_failure() {
    let mut fixture = Fixture::with_nodes(3);
    expect(&fixture, "B", &["volume", "create", "data", "--size", "32M", "--preallocate"], 0);
    expect(
        &fixture,
        "B",
        &["run", "-v", "data:/mnt", "--", "sh", "-c", "echo kept > /mnt/file; sync /mnt/file /mnt"],
        0,
    );
    let image = volume(&fixture, "data")["copies"][0]["path"].as_str().expect("a path").to_owned();
    assert_says(
        &expect(&fixture, "A", &["volume", "resize", "data", "--size", "8T"], 1),
        &["free some space on node B"],
    );
    assert_eq!(fixture.sh("B", &format!("stat -c %s {image}")), format!("{}\n", 32 << 20));
    // The first step of a resize, and a leftover of the second.
    fixture
        .sh("B", &format!("image={image}; truncate -s 256M $image; echo torn > ${{image%img}}grown; sync -f $image"));
    fixture.reboot("B");
    assert_eq!(cat(&fixture, "B", &["-v", "data:/mnt"], "/mnt/file", 0), "kept\n");
    expect(&fixture, "A", &["volume", "resize", "data", "--size", "256M"], 0);
    fixture.reboot("B");
    fixture.sh(
        "B",
        &format!("image={image}; test $(stat -c %b $image) -ge $((256 * 2048)); test ! -e ${{image%img}}grown"),
    );
    for node in ["B", "C"] {
        let script = "cat /mnt/file; stat -f -c %c /mnt";
        assert_eq!(expect(&fixture, node, &["run", "-v", "data:/mnt", "--", "sh", "-c", script], 0), "kept\n4096\n");
    }
}
