//! Files outside a job's volumes: each is shared, equal, copied or created, or the migration is refused before the
//! pause.

use lab::Disks;
use serde_json::Value;
use tests::cli::{assert_says, expect};
use tests::python::Python;
use tests::repetitions;
use tests::{Fixture, Setup};

const REFUSED: i32 = 3;

/// The codes of the obstacles of a migration to node B, on which the dry run and the real command must agree.
fn refusal(fixture: &Fixture, options: &[&str]) -> Vec<String> {
    let [dry, real] = [&["--dry-run"][..], &[]].map(|dry_run| {
        let output = fixture.try_migd("A", &[&["move", "--json", "job", "B"], dry_run, options].concat());
        assert_eq!(output.status.code(), Some(REFUSED), "{output:?}");
        serde_json::from_slice::<Value>(&output.stdout).expect("JSON")
    });
    assert_eq!(dry["obstacles"], real["refused"]["obstacles"]);
    dry["obstacles"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|obstacle| obstacle["code"].as_str().expect("a code").to_owned())
        .collect()
}

#[test]
fn cloned_disks_are_not_taken_for_shared_ones() {
    let fixture = Setup::default().disks(Disks::Cloned).up();
    let mut job = Python::start(&fixture, "A", "job", &[]);
    // A file that both nodes have with the same inode number and times.
    let file = fixture.sh("A", "find /var/lib/postgresql -name PG_VERSION | head -n 1");
    job.run(&format!("file = open('{}', 'r+b', buffering=0)", file.trim()));
    // A mapping counts without its descriptor.
    job.run("libc = ctypes.CDLL(None); libc.mmap.restype = ctypes.c_void_p\nmemory = libc.mmap(None, 2, 3, 1, file.fileno(), 0); file.close()");
    job.run("ctypes.memmove(memory, b'99', 2)");
    assert_eq!(refusal(&fixture, &[]), ["path_taken"]);
    assert_eq!(refusal(&fixture, &["--ship"]), ["path_taken"]);
    fixture.sh("B", &format!("rm {file}"));
    expect(&fixture, "A", &["move", "job", "B"], 0);
    job.run("ctypes.memmove(memory, b'7', 1)");
    expect(&fixture, "A", &["drain", "B"], 0);
    assert_eq!(job.run("ctypes.string_at(memory, 2)"), "b'79'");
    assert!(fixture.sh("A", &format!("cat {file}")).starts_with("79"));
}

#[test]
fn files_and_directories_that_are_read_must_be_equal() {
    let fixture = Fixture::new();
    fixture.sh("A", "mkdir /srv/site /srv/spool; echo ours >/srv/site/page; echo mail >/srv/spool/1");
    let mut job = Python::start(&fixture, "A", "job", &[]);
    job.run("page = open('/srv/site/page')");
    fixture.sh("B", "mkdir /srv/site; echo them >/srv/site/page");
    let modified = fixture.sh("A", "stat -c %y /srv/site/page");
    fixture.sh("B", &format!("touch -d '{}' /srv/site/page", modified.trim()));
    assert_eq!(refusal(&fixture, &[]), ["file_differs"]);
    fixture.sh("B", "echo ours >/srv/site/page");

    job.run("libc = ctypes.CDLL(None); watcher = libc.inotify_init(); libc.inotify_add_watch(watcher, b'/srv/spool', 0x100)");
    fixture.sh("B", "mkdir /srv/spool; echo liam >/srv/spool/1");
    assert_eq!(refusal(&fixture, &[]), ["file_differs", "directory_differs"]);
    fixture.sh("B", "mv /srv/spool/1 /srv/spool/2");
    assert_eq!(refusal(&fixture, &[]), ["directory_differs"]);
    fixture.sh("B", "rm -r /srv/spool");
    for (node, part) in [("B", "our"), ("A", "s\n")] {
        expect(&fixture, "A", &["move", "job", node], 0);
        assert_eq!(job.run("os.read(page.fileno(), 3).decode()"), part);
        assert_eq!(job.run("open('/srv/spool/1').read()"), "mail\n");
    }
}

#[test]
fn a_data_directory_is_not_copied_in_part() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &[]);
    for directory in ["/srv/db", "/tmp/db"] {
        job.run(&format!("os.makedirs('{directory}/wal'); os.chdir('{directory}'); open('table', 'w').write('rows'); wal = open('wal/1', 'a')"));
        for node in ["B", "A"] {
            expect(&fixture, "A", &["move", "job", node], 0);
            assert_eq!(job.run("open('table').read()"), "rows");
        }
    }
    for node in ["B", "A"] {
        expect(&fixture, "A", &["move", "job", node, "--volume", "/tmp/db"], 0);
        assert_eq!(job.run("open('table').read()"), "rows");
    }
}

#[test]
fn temporary_files_logs_sockets_and_fifos_need_no_option() {
    let fixture = Setup::default().unkind().up();
    fixture
        .sh("A", "install -d -o 33 -m 750 /var/log/app /run/app; install -o 33 -m 640 /dev/null /var/log/app/access");
    let mut job = Python::start(&fixture, "A", "job", &[]);
    job.run("log = open('/var/log/app/access', 'a', buffering=1); scratch = open('/tmp/scratch', 'w+', buffering=1)");
    job.run("server = socket.socket(socket.AF_UNIX); server.bind('/run/app/socket'); server.listen()");
    job.run("os.mkfifo('/run/app/fifo'); fifo = os.open('/run/app/fifo', os.O_RDWR); os.write(fifo, b'queued')");
    for (from, to) in [("A", "B"), ("B", "A"), ("A", "B")] {
        job.run(&format!("print('{from}', file=log); print('{from}', file=scratch); syslog.syslog('on {from}')"));
        expect(&fixture, "A", &["move", "job", to], 0);
        job.run("client = socket.socket(socket.AF_UNIX); client.connect('/run/app/socket'); server.accept(); client.close()");
    }
    assert_eq!(job.run("open('/tmp/scratch').read(), os.read(fifo, 9)"), r"('A\nB\nA\n', b'queued')");
    assert_eq!(
        fixture.sh("B", "stat -c '%u %a' /var/log/app /var/log/app/access /run/app; cat /var/log/app/access"),
        "33 750\n33 640\n33 750\nA\nB\nA\n"
    );
    assert_says(&fixture.sh("B", "cat /var/log/syslog"), &["on B"]);
}

#[test]
fn another_programs_file_or_socket_is_not_replaced() {
    let fixture = Fixture::new();
    let (mut job, mut other) = (Python::start(&fixture, "A", "job", &[]), Python::start(&fixture, "B", "other", &[]));
    for (python, name) in [(&mut job, "job"), (&mut other, "other")] {
        python.run(&format!(
            "os.mkdir('/tmp/perf'); file = open('/tmp/perf/2', 'w', buffering=1); print('{name}', file=file)"
        ));
        python.run("server = socket.socket(socket.AF_UNIX); server.bind('/run/app.socket'); server.listen(); lock = open('/tmp/app.lock', 'w')");
    }
    assert_eq!(refusal(&fixture, &[]), ["path_taken", "path_taken"]);
    other.run("server.close(); lock.close()");
    // The job gets a directory of its own for the file that is left.
    for target in ["B", "A", "B"] {
        expect(&fixture, "A", &["move", "job", target], 0);
        job.run(&format!("print('{target}', file=file)"));
    }
    assert_eq!(job.run("open('/tmp/perf/2').read()"), "job\nB\nA\nB\n");
    job.run("os.remove('/tmp/perf/2')");
    assert_eq!(other.run("open('/tmp/perf/2').read()"), "other\n");
}

#[test]
#[ignore = "slow: copies thousands of files"]
fn a_half_read_directory_delays_a_migration() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &["-v", "/srv/spool"]);
    job.run("for n in range(3000): open(f'/srv/spool/{n}', 'w').close()");
    job.run("reader = os.scandir('/srv/spool'); read = [next(reader).name]");
    assert_says(
        &expect(&fixture, "A", &["move", "job", "B"], REFUSED),
        &["is reading the directory /srv/spool", "trying again is safe"],
    );
    let migration = fixture.migd("A", &["move", "job", "B"]).stdout(std::process::Stdio::null()).spawn();
    assert_eq!(job.run("import time; time.sleep(0.5); len(set(read + [entry.name for entry in reader]))"), "3000");
    assert!(migration.and_then(|mut migration| migration.wait()).expect("migd runs").success());
}

#[test]
fn private_directories_move_with_the_job_and_connections_can_be_closed() {
    let fixture = Fixture::new();
    let mut service = Python::start(&fixture, "A", "service", &[]);
    service.run("server = socket.socket(socket.AF_UNIX); server.bind('/run/nscd.socket'); server.listen()");
    let mut job = Python::start(&fixture, "A", "job", &["--private-tmp", "--tmpfs", "/run/app"]);
    job.run("for path in '/tmp/a', '/var/tmp/b', '/run/app/pid': open(path, 'w').write(path)");
    fixture.sh("A", "test ! -e /tmp/a -a ! -e /run/app/pid");
    job.run("client = socket.socket(socket.AF_UNIX); client.connect('/run/nscd.socket')");
    service.run("connection = server.accept()[0]; connection.send(b'queued')");
    assert_says(&expect(&fixture, "A", &["move", "job", "B"], REFUSED), &["--close-socket /run/nscd.socket"]);
    for node in ["B", "A"] {
        expect(&fixture, "A", &["move", "job", node, "--close-socket", "/run/nscd.socket"], 0);
        assert_eq!(
            job.run("[open(path).read() for path in ('/tmp/a', '/var/tmp/b', '/run/app/pid')]"),
            "['/tmp/a', '/var/tmp/b', '/run/app/pid']"
        );
    }
    assert_eq!(job.run("client.recv(9), client.recv(9)"), "(b'queued', b'')");
}

#[test]
fn a_file_that_is_opened_during_a_migration_is_not_lost() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &[]);
    // The job almost always has a new temporary file open, and verifies each before closing it.
    job.run(
        "import threading\nerrors = []\ndef churn():\n  for n in range(10**9):\n    try:\n      with open(f'/tmp/churn{n}', 'w+', buffering=1) as file:\n        \
         print(n, file=file); threading.Event().wait(0.002); file.seek(0); assert file.read() == f'{n}\\n'; os.remove(file.name)\n    \
         except Exception as error: errors.append(error)\nthreading.Thread(target=churn, daemon=True).start()",
    );
    for target in ["B", "A"].repeat(repetitions(2, 4)) {
        expect(&fixture, "A", &["move", "job", target], 0);
    }
    assert_eq!(job.run("errors"), "[]");
}
