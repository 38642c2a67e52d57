//! JVMs that run programs/Counter.java, and their hsperfdata files.

use tests::Fixture;
use tests::cli::expect;

use crate::job::{Job, PORT, Session};

/// Installs the class in /srv of both nodes if it is missing. Returns the script that starts the job `name`.
pub fn install(fixture: &Fixture, name: &str) -> String {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/programs/Counter.java");
    let [compiled, copy] = ["A", "B"].map(|node| fixture.file_on(node, "/srv/Counter.class"));
    if !copy.exists() {
        fixture.sh("A", &format!("javac -J-XX:TieredStopAtLevel=1 -d /srv '{source}'"));
        std::fs::copy(compiled, copy).expect("node B has /srv");
    }
    format!("exec java -cp /srv Counter {name} {PORT}")
}

/// Checks that the JVM stays the same process.
pub fn session(fixture: &Fixture, job: &Job) -> Session {
    fixture.wait_until_it_serves(job.name, job.address);
    let mut expected = count_and_pid(fixture, job);
    Box::new(move |fixture, job| {
        expected.0 += 1;
        assert_eq!(count_and_pid(fixture, job), expected, "{}", job.name);
    })
}

/// Also checks that the JVM has its own hsperfdata file.
fn count_and_pid(fixture: &Fixture, job: &Job) -> (u32, String) {
    let response = job.exchange(fixture, "");
    let [count, pid, "own"] = Vec::from_iter(response.split(' '))[..] else { panic!("{}: {response}", job.name) };
    (count.parse().expect("a count"), pid.to_owned())
}

#[test]
#[ignore = "slow: starts several JVMs"]
fn jvms_with_the_same_pid_keep_their_own_hsperfdata() {
    let fixture = Fixture::new();
    let jobs = [("A", "guest", ""), ("B", "resident", ""), ("A", "private", "--private-tmp")]
        .map(|(node, name, options)| Job::start(&fixture, node, name, PORT, options, &install(&fixture, name)));
    let mut sessions = jobs.each_ref().map(|job| session(&fixture, job));
    for (name, to) in
        [("guest", "B"), ("private", "B"), ("guest", "A"), ("resident", "A"), ("private", "A"), ("guest", "B")]
    {
        expect(&fixture, "A", &["move", name, to], 0);
        sessions.iter_mut().zip(&jobs).for_each(|(check, job)| check(&fixture, job));
    }
    let [pid, others @ ..] = jobs.map(|job| count_and_pid(&fixture, &job).1);
    assert_eq!(others, [pid.as_str(); 2]);
}
