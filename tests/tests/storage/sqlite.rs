//! SQLite migrates wherever its database is, because its processes go on seeing the same device and inode number.

use tests::cli::{assert_says, migd};
use tests::programs::go_echo;
use tests::python::Python;
use tests::wait::wait_until;
use tests::{Fixture, cases};

const REFUSED: i32 = 3;
/// A second connection is excluded only if it finds the first by the file's numbers.
const PRELUDE: &str = "
def connect(): return sqlite3.connect(path, isolation_level=None, timeout=0, check_same_thread=False)
def is_locked():
    other = connect()
    try: other.execute('begin immediate'); return False
    except sqlite3.OperationalError as error: return 'locked' in str(error)
    finally: other.close()
def numbers(): return os.stat(path)[1:3]";

fn start(fixture: &Fixture, directory: &str, options: &[&str]) -> Python {
    fixture.sh("A", &format!("mkdir -p {directory}"));
    let mut job = Python::start(fixture, "A", "app", options);
    job.run(&format!("path = '{directory}/db'{PRELUDE}"));
    job
}

/// Each of the commands comes in the middle of a transaction.
fn keeps_its_locks_and_commits(fixture: &Fixture, job: &mut Python, journal_mode: &str, commands: &[&str]) {
    job.run(&format!("db = connect(); db.executescript('pragma journal_mode={journal_mode}; create table t (n)')"));
    let before = job.run("numbers()");
    for command in commands {
        job.run("db.execute('begin immediate'); db.execute('insert into t values (1)')");
        command.split(" && ").for_each(|line| drop(migd(fixture, line, 0)));
        assert_eq!(job.run("is_locked()"), "True", "after {command}");
        job.run("db.execute('commit'); db.execute('insert into t values (2)')");
        assert_eq!(job.run("numbers()"), before);
    }
    let rows = job.run("db.close(); connect().execute('select count(*) from t').fetchone()[0]");
    assert_eq!(rows, (2 * commands.len()).to_string());
}

fn through_a_file(fixture: &Fixture, node: &str) -> String {
    format!("checkpoint app -o {0} && restore {0} --node {node}", fixture.path("app.job"))
}

fn outside_volumes(fixture: &Fixture) {
    let mut job = start(fixture, "/tmp/profile", &[]);
    keeps_its_locks_and_commits(
        fixture,
        &mut job,
        "delete",
        &["move app B", "move app A", &through_a_file(fixture, "B")],
    );
}

fn in_a_directory_volume(fixture: &Fixture) {
    let mut job = start(fixture, "/srv/directory", &["-v", "/srv/directory"]);
    keeps_its_locks_and_commits(fixture, &mut job, "wal", &[&through_a_file(fixture, "B"), "move app A"]);
}

fn in_a_managed_volume_on_one_kernel(fixture: &Fixture) {
    let mut job = start(fixture, "/srv/managed", &["-v", "data:/srv/managed"]);
    keeps_its_locks_and_commits(fixture, &mut job, "wal", &["move app B", "move app A", &through_a_file(fixture, "A")]);
}

fn in_memory(fixture: &Fixture) {
    let mut job = start(fixture, "/srv/memory", &["--tmpfs", "/srv/memory"]);
    keeps_its_locks_and_commits(fixture, &mut job, "delete", &["move app B", &through_a_file(fixture, "A")]);
}

fn opened_during_the_migration(fixture: &Fixture) {
    let mut job = start(fixture, "/srv/late", &["-v", "/srv/late"]);
    job.run("db = connect(); db.execute('create table t (n)'); db.close(); memory = os.urandom(10 << 20)");
    let mut moving = fixture.migd("A", &["move", "app", "B", "--bandwidth", "8m"]).spawn().unwrap();
    wait_until("the target receives memory", || !fixture.shims("B").is_empty());
    job.run("db = connect(); db.execute('begin immediate')");
    assert!(moving.wait().unwrap().success());
    assert_eq!(job.run("is_locked()"), "True");
}

fn still_empty_and_watched_by_a_thread(fixture: &Fixture) {
    let mut job = start(fixture, "/srv/empty", &[]);
    job.run(
        "import threading; db, seen = connect(), set()
def watch():
    while True: seen.add(numbers())
threading.Thread(target=watch).start()",
    );
    for target in ["B", "A", "B"] {
        migd(fixture, &format!("move app {target}"), 0);
    }
    job.run("db.execute('create table t (n)'); db.execute('insert into t values (1)')");
    assert_eq!(job.run("len(seen)"), "1");
}

fn a_program_that_makes_its_own_system_calls_is_refused(fixture: &Fixture) {
    fixture.sh("A", "mkdir /srv/go; printf 'SQLite format 3\\0%4080s' >/srv/go/db");
    let script = format!("exec {} 7000 3<>/srv/go/db", go_echo(fixture));
    let _ = fixture.migd_output("A", &["run", "-d", "--name", "app", "-w", "/", "--", "sh", "-c", &script]);
    wait_until("the program listens", || migd(fixture, "inspect app --sockets", 0).contains(":7000"));
    assert_says(
        &migd(fixture, "move app B", REFUSED),
        &["SQLite database /srv/go/db", "migd volume convert app /srv/go"],
    );
}

#[test]
fn a_database_migrates_wherever_it_is() {
    cases!(&Fixture::new();
        outside_volumes,
        in_a_directory_volume,
        in_a_managed_volume_on_one_kernel,
        in_memory,
        opened_during_the_migration,
        still_empty_and_watched_by_a_thread,
        a_program_that_makes_its_own_system_calls_is_refused,
    );
}

#[test]
#[ignore = "slow: one more lab"]
fn a_database_migrates_with_post_copy() {
    let fixture = Fixture::new();
    let mut job = start(&fixture, "/srv/data", &[]);
    keeps_its_locks_and_commits(&fixture, &mut job, "wal", &["move app B --post-copy", "move app A --post-copy"]);
}
