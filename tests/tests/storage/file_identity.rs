//! Files keep their inode number, device number and birth time, or the jobs that depend on them don't migrate.

use std::os::fd::AsFd;
use std::time::Duration;

use sys::fs::loop_device::{self, LoopDevice};
use tests::cli::{assert_says, expect, migd};
use tests::python::Python;
use tests::wait::wait_until;
use tests::{Fixture, Setup};

const REFUSED: i32 = 3;
const LOCK: &str = "lock = open('/srv/data/write.lock', 'w'); fcntl.lockf(lock, fcntl.LOCK_EX)";
const INDEX: &str = "index = open('/srv/data/dovecot.index', 'a+')";

#[test]
fn a_mail_index_keeps_its_identity_if_the_remedies_are_followed() {
    let (fixture, stat) = (Fixture::new(), "exec app stat -c %d,%i,%w /srv/data/dovecot.index");
    let file = fixture.path("app.job");
    let mut job = Python::start(&fixture, "A", "app", &["-v", "/srv/data"]);
    job.run(&format!("{INDEX}; print('mail', file=index, flush=True)"));
    for command in ["move app B", "move app B --dry-run", "drain A"] {
        assert_says(&migd(&fixture, command, REFUSED), &["mail index", "migd volume convert app /srv/data;"]);
    }
    migd(&fixture, &format!("checkpoint app -o {file}"), 0);
    assert_says(&expect(&fixture, "B", &["restore", &file], REFUSED), &["number of /srv/data/dovecot.index"]);
    migd(&fixture, &format!("restore {file}"), 0);

    assert_says(&expect(&fixture, "B", &["volume", "convert", "app", "/srv/data"], 0), &["app-data", "old files"]);
    let mut job = Python::connect(&fixture, "A", "app");
    job.run(INDEX);
    let before = migd(&fixture, stat, 0);
    assert_says(&migd(&fixture, "move app B", REFUSED), &["on the same kernel", "migd checkpoint app"]);
    migd(&fixture, &format!("checkpoint app -o {file}"), 0);
    expect(&fixture, "B", &["restore", &file], 0);
    assert_eq!(migd(&fixture, stat, 0), before);
    assert_eq!(job.run("index.seek(0); index.read()"), "mail\n");
    fixture.sh("A", "test -s /srv/data/dovecot.index");
}

#[test]
fn a_mail_index_in_memory_prevents_a_checkpoint() {
    let fixture = Fixture::new();
    let (mut job, file) = (Python::start(&fixture, "A", "app", &["--tmpfs", "/srv/data"]), fixture.path("app.job"));
    job.run(INDEX);
    let checkpoint = ["checkpoint", "app", "-o", &file];
    assert_says(&expect(&fixture, "B", &checkpoint, REFUSED), &["mail index /srv/data/dovecot.index", "tmpfs"]);
    expect(&fixture, "B", &[&checkpoint[..], &["--ignore-file-identity"]].concat(), 0);
    assert_says(&migd(&fixture, &format!("restore {file}"), REFUSED), &["number of /srv/data/dovecot.index"]);
    migd(&fixture, &format!("restore {file} --ignore-file-identity"), 0);
    job.run("index.write('mail')");
}

/// Another program attaches the volume's loop device whenever it is free, for a moment.
#[test]
fn a_restored_mail_index_never_gets_another_device() {
    let fixture = Fixture::new();
    let (mut job, file) = (Python::start(&fixture, "A", "app", &["-v", "data:/srv/data"]), fixture.path("app.job"));
    job.run(INDEX);
    let device = "os.minor(os.stat('/srv/data').st_dev)";
    let (number, other) = (job.run(device).parse().unwrap(), tempfile::tempfile().unwrap());
    other.set_len(1 << 20).unwrap();
    for uses in 1..=6 {
        migd(&fixture, &format!("checkpoint app -o {file}"), 0);
        wait_until("the device is released", || !loop_device::is_attached(number));
        let mut restore = fixture.migd("A", &["restore", &file]).spawn().unwrap();
        for is_attached in [true, false].repeat(uses) {
            while loop_device::is_attached(number) != is_attached && restore.try_wait().unwrap().is_none() {}
        }
        let taken = LoopDevice::attach_direct(other.as_fd(), number, 4096).unwrap();
        std::thread::sleep(Duration::from_millis(300));
        drop(taken);
        assert!(restore.wait().unwrap().success());
        assert_eq!(job.run(device), number.to_string(), "after {uses} uses of the device");
    }
}

#[test]
fn only_signs_of_dependence_are_refused() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "app", &["-v", "/srv/data", "--tmpfs", "/srv/memory"]);
    job.run("table = open('/srv/data/ibdata1', 'w+'); table.truncate(8192); fcntl.lockf(table, fcntl.LOCK_EX)");
    for (open, words) in [
        (LOCK, "birth time of the lock file"),
        ("lock = open('/srv/data/dovecot.index.log', 'a+')", "inode number of the mail index"),
        ("lock = open('/srv/memory/dovecot.index', 'a+')", "device number of the mail index"),
    ] {
        job.run(open);
        assert_says(&migd(&fixture, "move app B", REFUSED), &[words]);
        job.run("lock.close()");
    }
    job.run("open('/srv/data/access.log', 'w').close(); log = open('/srv/data/access.log')");
    assert_says(&migd(&fixture, "move app B", 0), &["access.log gets another inode number"]);
    job.run(LOCK);
    assert_says(&migd(&fixture, "move app A --ignore-file-identity", 0), &["may fail or lose data"]);
    migd(&fixture, "move app B", REFUSED);
}

#[test]
fn a_mail_index_that_is_opened_during_the_migration_stops_it() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "app", &["-v", "/srv/data"]);
    job.run(&format!("{INDEX}; index.close(); memory = os.urandom(20 << 20)"));
    let mut moving = fixture.migd("A", &["move", "app", "B", "--bandwidth", "8m"]);
    let moving = moving.stderr(std::process::Stdio::piped()).spawn().unwrap();
    wait_until("the target receives memory", || !fixture.shims("B").is_empty());
    job.run(INDEX);
    assert_says(&tests::fixture::text(&moving.wait_with_output().unwrap().stderr), &["mail index"]);
    job.run("index.write('mail')");
}

#[test]
fn a_managed_volume_keeps_birth_times() {
    let (fixture, stat) = (Setup::default().unkind().up(), "exec app find /srv/data -exec stat -c %n,%i,%w {} +");
    let mut job = Python::start(&fixture, "A", "app", &["-v", "data:/srv/data"]);
    for node in ["B", "A", "B"] {
        job.run(&format!("{LOCK}; os.makedirs('/srv/data/{node}', exist_ok=True)"));
        let before = migd(&fixture, stat, 0);
        migd(&fixture, &format!("move app {node}"), 0);
        assert_eq!(migd(&fixture, stat, 0), before);
        // The next lock gets the same inode number.
        job.run("lock.close(); os.remove(lock.name)");
    }
    let images = fixture.lab.control("A").with_file_name("volumes");
    fixture.wait_until_empty("A");
    let check = format!("e2fsck -fn {}/*.img", images.display());
    wait_until("the stale image is unmounted and intact", || fixture.try_sh("A", &check).status.success());
}

#[test]
fn an_idle_volume_leaves_no_loop_device_for_other_programs() {
    let fixture = Fixture::new();
    let device = migd(&fixture, "run -v data:/srv/data -- stat -c /sys/dev/block/%Hd:%Ld /srv/data", 0);
    assert!(device.starts_with("/sys/dev/block/7:"), "{device}");
    wait_until("the device is removed", || !std::path::Path::new(device.trim()).exists());
}

#[test]
fn a_failed_conversion_leaves_the_job_with_its_directory() {
    let mut fixture = Fixture::new();
    fixture.sh("A", "mkdir /srv/data; head -c 20M /dev/urandom >/srv/data/large");
    migd(&fixture, "run -d --name app -- sleep 600", 0);
    for (arguments, words) in [
        ("/srv/none", "not a directory"),
        ("data", "not an absolute path"),
        ("/srv", "of the system"),
        ("/srv/data --size 16m", "No space left"),
    ] {
        assert_says(&migd(&fixture, &format!("volume convert app {arguments}"), 1), &[words]);
    }
    assert_eq!(migd(&fixture, "volume ls -q", 0), "");
    let before = migd(&fixture, "exec app cksum /srv/data/large", 0);
    migd(&fixture, "stop app", 0);
    migd(&fixture, "volume convert app /srv/data --name data", 0);
    fixture.reboot("A");
    fixture.sh("A", "rm -f /srv/data/large");
    migd(&fixture, "start app", 0);
    assert_eq!(migd(&fixture, "exec app cksum /srv/data/large", 0), before);
    assert_says(&migd(&fixture, "volume convert app /srv/data", 1), &["managed volume data already"]);
}

#[test]
fn a_file_in_a_table_of_locks_is_refused_and_another_migrates_without_a_note() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "app", &["-v", "/srv/data", "--tmpfs", "/srv/memory"]);
    job.run("document, table = open('/srv/data/document', 'w'), open('/srv/memory/table', 'wb', 0)");
    job.run("table.write(b'header'); fcntl.lockf(table, fcntl.LOCK_EX, 1, 4)");
    let said = migd(&fixture, "move app B", 0);
    assert!(!said.contains("document"), "{said}");
    job.run("import struct; own = os.fstat(document.fileno()); table.write(struct.pack('QQ', own.st_dev, own.st_ino))");
    assert_says(&migd(&fixture, "move app A", REFUSED), &["the locked file /srv/data/document", "volume convert"]);
    job.run("document.close()");
    migd(&fixture, "move app A", 0);
}

/// The disks of a lab have different device numbers, so only a node to which the job returns can have such a file.
#[test]
fn a_library_with_the_numbers_of_a_loaded_one_is_refused() {
    let fixture = Fixture::new();
    for node in ["A", "B"] {
        fixture.sh(node, "mkdir -p /srv/lib/sub; cp /usr/lib/x86_64-linux-gnu/libbz2.so.1 /srv/lib/loaded.so");
    }
    let mut job = Python::start(&fixture, "A", "app", &[]);
    job.run("loaded = ctypes.CDLL('/srv/lib/loaded.so')");
    for node in ["B", "A", "B"] {
        migd(&fixture, &format!("move app {node}"), 0);
    }
    fixture.sh("A", "cd /srv/lib; mv loaded.so sub/other.so; cp sub/other.so loaded.so");
    let cause = ["/srv/lib/sub/other.so on node A", "knows /srv/lib/loaded.so"];
    assert_says(&migd(&fixture, "move app A --dry-run", REFUSED), &cause);
    assert_says(&migd(&fixture, "move app A --ignore-file-identity", 0), &cause);
    assert_eq!(job.run("ctypes.CDLL('/srv/lib/sub/other.so')._handle == loaded._handle"), "True");
    let file = fixture.path("app");
    migd(&fixture, &format!("checkpoint app -o {file}"), 0);
    assert_says(&migd(&fixture, &format!("restore {file}"), REFUSED), &cause);
    migd(&fixture, &format!("restore {file} --ignore-file-identity"), 0);
}
