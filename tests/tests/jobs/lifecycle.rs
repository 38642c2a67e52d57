//! `migd stop`, `start`, `wait`, `update` and `rm -f`, and restart policies.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use api::{Exit, JobState, JobView};
use lab::Spec;
use tests::cli::{assert_says, expect, migd, words};
use tests::fixture::{binary, text};
use tests::processes::kill;
use tests::python::Python;
use tests::wait::Poll;
use tests::{Fixture, Setup};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Prints a line at each start, and exits with status 0 on SIGTERM. Its child outlives it.
const SERVICE: &str = "trap 'exit 0' TERM; echo started $GREETING; while :; do sleep 1000 & wait; done";

fn jobs(fixture: &Fixture) -> Vec<JobView> {
    serde_json::from_str(&fixture.migd_output("A", &["ps", "-a", "--json"])).expect("it is JSON")
}

/// Waits until the latest job of this name satisfies a condition.
#[track_caller]
fn wait_for(fixture: &Fixture, name: &str, holds: impl Fn(&JobView) -> bool) -> JobView {
    let poll = Poll::start();
    loop {
        let found = jobs(fixture).into_iter().rfind(|job| job.name == name);
        match found {
            Some(job) if holds(&job) => return job,
            _ => assert!(poll.pause(), "timed out: {found:?}\n{}", fixture.state_logs()),
        }
    }
}

fn job(fixture: &Fixture, name: &str) -> JobView {
    wait_for(fixture, name, |_| true)
}

/// Waits until a later run of a job has started.
#[track_caller]
fn next_run(fixture: &Fixture, before: &JobView) -> JobView {
    let after = wait_for(fixture, &before.name, |job| job.pid.is_some() && job.created_ms > before.created_ms);
    assert_eq!((&after.id, after.address, after.address6), (&before.id, before.address, before.address6));
    after
}

#[test]
fn a_name_selects_a_stopped_job_although_it_is_a_prefix_of_a_running_jobs_id() {
    let fixture = Fixture::new();
    migd(&fixture, "run -d --name bystander -- sleep 1000", 0);
    let bystander = job(&fixture, "bystander");
    let name = &bystander.id.job.as_str()[..2];
    migd(&fixture, &format!("run -d --node B --name {name} -- sleep 1000"), 0);

    migd(&fixture, &format!("stop {name}"), 0);
    migd(&fixture, &format!("start {name}"), 0);
    assert_eq!(job(&fixture, name).state, JobState::Running);
    migd(&fixture, &format!("stop {name}"), 0);
    migd(&fixture, &format!("rm -f {name}"), 0);
    let left = Vec::from_iter(jobs(&fixture).into_iter().map(|job| (job.id, job.state)));
    assert_eq!(left, [(bystander.id.clone(), JobState::Running)]);

    // Without a job of that name, the prefix counts.
    migd(&fixture, &format!("stop {name}"), 0);
    assert_eq!(job(&fixture, "bystander").state, JobState::Exited);
}

#[test]
fn a_stopped_job_starts_with_all_that_it_had() {
    let fixture = Fixture::new();
    let options = ["-v", "data:/srv/data", "-p", "8000:7200", "-e", "KEY=value", "-u", "nobody"];
    let mut python = Python::start(&fixture, "B", "db", &options);
    python.run("open('/srv/data/row', 'w').write('kept'); print('first run', flush=True)");
    let before = job(&fixture, "db");
    let check = |node: &str| {
        let mut python = Python::connect(&fixture, "A", "db");
        let seen = python.run("open('/srv/data/row').read(), os.environ['KEY'], os.environ['USER'], os.getuid()");
        assert_eq!(seen, "('kept', 'value', 'nobody', 65534)");
        let port = SocketAddr::new(fixture.lab.layout().member("A").expect("the node").address.into(), 8000);
        fixture.client().run(|| TcpStream::connect_timeout(&port, TIMEOUT)).expect("the port is published");
        let now = job(&fixture, "db");
        assert_eq!((&*now.node, now.address, now.address6), (node, before.address, before.address6));
        assert!(!migd(&fixture, "addr ls", 0).contains("stopped-"));
        now
    };

    assert_says(&migd(&fixture, "stop db nosuch", 1), &["db\n", "there is no job \"nosuch\""]);
    assert_says(&migd(&fixture, "ps -a", 0), &["stopped"]);
    assert_says(&migd(&fixture, "addr ls", 0), &[&format!("stopped-{}", before.id.job.short())]);
    assert_eq!(migd(&fixture, "wait db", 0), "143\n");

    // Another job has the name meanwhile.
    migd(&fixture, "run -d --name db -- sleep 1000", 0);
    assert_says(&expect(&fixture, "A", &words("start", &[&before.id.to_string()]), 1), &["has its name", "migd rm -f"]);
    assert_says(&migd(&fixture, "rm db", 1), &["is still running"]);
    migd(&fixture, "rm -f db nosuch", 0);

    migd(&fixture, "start db", 0);
    assert_eq!(check("B").id, before.id);
    Python::connect(&fixture, "A", "db").run("print('second run', flush=True)");
    fixture.wait_for_log("A", "db", "second run");
    assert_says(&fixture.logs("A", "db"), &["first run"]);

    migd(&fixture, "stop db", 0);
    // The stopped job stays, because no node takes it.
    for line in ["drain A", "drain B", "undrain A"] {
        migd(&fixture, line, 0);
    }
    assert_says(&migd(&fixture, "start db", 1), &["node B is drained", "migd start db --on"]);
    migd(&fixture, "start db --on A", 0);
    check("A");
    assert_says(&fixture.logs("A", &before.id.to_string()), &["second run"]);

    migd(&fixture, "stop db", 0);
    migd(&fixture, "rm db", 0);
    assert!(!migd(&fixture, "addr ls", 0).contains("stopped-"));
    migd(&fixture, "addr check", 0);
}

#[test]
fn stop_kill_and_rm_behave_as_in_docker() {
    let fixture = Fixture::with_nodes(1);
    let stubborn = "trap '' TERM; trap 'exit 7' USR1; echo ready; while :; do sleep 0.05; done";
    expect(&fixture, "A", &words("run -d --name slow --stop-signal USR1 --stop-timeout 1m -- sh -c", &[stubborn]), 0);
    fixture.wait_for_log("A", "slow", "ready\n");
    assert_eq!(migd(&fixture, "stop slow", 0) + &migd(&fixture, "wait slow", 0), "slow\n7\n");
    migd(&fixture, "start slow", 0);
    fixture.wait_for_log("A", "slow", "ready\nready\n");
    migd(&fixture, "stop -s TERM -t 0 slow", 0);
    assert_eq!(migd(&fixture, "wait slow", 0), "137\n");

    let lingering = "trap 'sleep 0.3; exit' TERM; echo ready; while :; do sleep 0.05; done";
    expect(&fixture, "A", &words("run -d --name web --restart always -- sh -c", &[lingering]), 0);
    fixture.wait_for_log("A", "web", "ready");
    migd(&fixture, "kill web", 0);
    assert_eq!(migd(&fixture, "run --rm --name web echo again", 0), "again\n");
    migd(&fixture, "run -d --rm --name brief sleep 1000", 0);
    migd(&fixture, "stop brief", 0);
    let left: Vec<_> = jobs(&fixture).iter().map(|job| (job.name.clone(), job.state)).collect();
    assert_eq!(left, [("slow".into(), JobState::Exited), ("web".into(), JobState::Exited)]);

    assert_says(&migd(&fixture, "run --rm --restart=always true", 125), &["--rm"]);
    assert_says(&migd(&fixture, "run --restart=sometimes true", 125), &["on-failure:N"]);

    // The listing follows a job whose main process exits long after its start.
    expect(&fixture, "A", &words("run -d --name daemon -- sh -c", &["sleep 1000 & sleep 1.5"]), 0);

    // A start that fails changes nothing.
    fixture.sh("A", "cp /bin/sleep /srv/program");
    migd(&fixture, "run -d --name gone --restart=always /srv/program 1000", 0);
    migd(&fixture, "stop gone", 0);
    let before = job(&fixture, "gone");
    fixture.sh("A", "mv /srv/program /srv/away");
    assert_says(&migd(&fixture, "start gone", 1), &["can't start job gone", "/srv/program"]);
    let after = job(&fixture, "gone");
    assert_eq!((after.stopped, after.exit), (true, before.exit));
    fixture.sh("A", "mv /srv/away /srv/program");
    migd(&fixture, "start gone", 0);
    next_run(&fixture, &before);
    wait_for(&fixture, "daemon", |job| job.state == JobState::Running && job.pid.is_none());
}

#[test]
fn a_policy_holds_across_crashes_migrations_and_reboots() {
    let mut fixture = Fixture::new();
    expect(
        &fixture,
        "A",
        &words("run -d --name web --stop-timeout 1h -e GREETING=hello -v data:/srv/data -- sh -c", &[SERVICE]),
        0,
    );
    migd(&fixture, "update --restart=on-failure web", 0);
    let mut web = job(&fixture, "web");
    let restarted = |fixture: &Fixture, before: &JobView, restarts: u32| {
        let after = next_run(fixture, before);
        assert_eq!(after.restarts, restarts);
        after
    };
    fixture.wait_for_log("A", "web", "started hello\n");
    kill(web.pid.and_then(|pid| pid.try_into().ok()).expect("it runs"));
    web = restarted(&fixture, &web, 1);
    fixture.wait_for_log("A", "web", "started hello\nstarted hello\n");

    migd(&fixture, "move web B", 0);
    fixture.shims("B").into_iter().for_each(kill);
    web = restarted(&fixture, &web, 2);
    assert_eq!((&*web.node, web.last_exit), ("B", Some(Exit::Lost)));

    for (name, policy) in [("plain", "no"), ("always", "always"), ("unless", "unless-stopped")] {
        migd(&fixture, &format!("run -d --node B --name {name} --restart={policy} sleep 1000"), 0);
    }
    let (plain, always) = (job(&fixture, "plain"), job(&fixture, "always"));
    migd(&fixture, "stop always unless", 0);
    // Neither a log nor the files of a job without a policy are certain to be on the disk yet.
    fixture.wait_for_log("A", "web", &"started hello\n".repeat(3));
    let directories = fixture.lab.names().state("B").join("jobs");
    let files = format!("{0}/output.log {1}/*.json {1} .", web.id, plain.id);
    fixture.sh("B", &format!("cd {} && sync {files}", directories.display()));
    fixture.reboot("B");
    web = restarted(&fixture, &web, 3);
    next_run(&fixture, &always);
    wait_for(&fixture, "plain", |job| job.exit == Some(Exit::Lost));
    assert!(job(&fixture, "unless").stopped);
    assert_says(&migd(&fixture, "ps", 0), &["job plain was lost"]);
    assert_says(&migd(&fixture, "doctor B", 3), &["job plain was lost"]);
    migd(&fixture, "start plain", 0);
    next_run(&fixture, &plain);

    // An orderly shutdown, in which the job exits with status 0.
    fixture.wait_for_log("A", "web", &"started hello\n".repeat(4));
    fixture.lab.kill_daemon("B").expect("it runs");
    fixture.sh("B", &format!("{} cluster stop-jobs", binary().display()));
    fixture.rejoin("B");
    let web = next_run(&fixture, &web);
    assert_eq!((web.restarts, web.last_exit), (3, Some(Exit::Code(0))));
    migd(&fixture, "move web A", 0);
    migd(&fixture, "stop web", 0);
    migd(&fixture, "addr check", 0);
}

#[test]
fn a_failing_job_backs_off_and_keeps_its_name() {
    let fixture = Fixture::new();
    expect(&fixture, "A", &words("run -d --name twice --restart=on-failure:2 -- sh -c", &["echo try; exit 3"]), 0);
    migd(&fixture, "run -d --name done --restart=on-failure true", 0);
    migd(&fixture, "run -d --name loop --restart=always false", 0);
    let twice = wait_for(&fixture, "twice", |job| job.exit.is_some());
    assert_eq!((twice.exit, twice.restarts), (Some(Exit::Code(3)), 2));
    assert_eq!(fixture.logs("A", "twice"), "try\ntry\ntry\n");
    assert_eq!(wait_for(&fixture, "done", |job| job.exit.is_some()).restarts, 0);

    wait_for(&fixture, "loop", |job| job.restarts >= 3);
    assert_says(&migd(&fixture, "doctor", 3), &["job loop on node A exits again and again"]);
    assert_says(&migd(&fixture, "run --name loop true", 125), &["belongs to job"]);
    assert_says(&migd(&fixture, "rm loop", 1), &["migd rm -f loop"]);
    // Each command may meet the job in one of its short runs.
    let deadline = Instant::now() + TIMEOUT;
    for (arguments, words) in [(&["ps"][..], "restarting"), (&["drain", "A", "--dry-run"], "migd start loop --on B")] {
        while let output = fixture.try_migd("A", arguments)
            && let said = text(&output.stdout) + &text(&output.stderr)
            && !said.contains(words)
        {
            assert!(Instant::now() < deadline, "{arguments:?}: {said}");
        }
    }
    migd(&fixture, "update --restart=no loop", 0);
    assert_eq!(wait_for(&fixture, "loop", |job| job.exit.is_some()).exit, Some(Exit::Code(1)));
    migd(&fixture, "update --restart=always loop", 0);
    migd(&fixture, "start loop", 0);
    migd(&fixture, "rm -f loop", 0);
    migd(&fixture, "run --name loop true", 0);
}

#[test]
fn a_forgotten_node_that_returns_does_not_restart_its_jobs() {
    // A node with a certificate could not return at all.
    let mut fixture = Setup::of(Spec { plain: true, ..Spec::new("test").expect("this program has a path") }).up();
    migd(&fixture, "run -d --node B --name web --restart=always sleep 1000", 0);
    let before = job(&fixture, "web");
    fixture.lab.kill_daemon("B").expect("it runs");
    fixture.shims("B").into_iter().for_each(kill);
    migd(&fixture, "addr release --holder B --gone", 0);
    let after = wait_for(&fixture, "web", |job| job.pid.is_some());
    assert_eq!((&*after.node, after.address, after.restart_policy), ("A", before.address, before.restart_policy));

    fixture.lab.restart_daemon("B").expect("it starts");
    let deadline = Instant::now() + TIMEOUT;
    while !text(&fixture.try_migd("B", &["inspect", "--json", &before.id.to_string()]).stdout).contains("\"exited\"") {
        assert!(Instant::now() < deadline, "the old job is not given up\n{}", fixture.state_logs());
    }
    assert_eq!(fixture.shims("B"), [0; 0]);
    assert_eq!(job(&fixture, "web").id, after.id);
}

#[test]
fn a_policy_outlasts_the_state_directory() {
    let mut fixture = Fixture::new();
    migd(&fixture, "run -d --node B --name web --restart=unless-stopped sleep 1000", 0);
    let before = job(&fixture, "web");
    fixture.lab.kill_daemon("B").expect("it runs");
    fixture.shims("B").into_iter().for_each(kill);
    fixture.wait_until_empty("B");
    fixture.sh("B", &format!("rm -r {}/jobs/{}", fixture.lab.names().state("B").display(), before.id));
    fixture.rejoin("B");
    wait_for(&fixture, "web", |job| job.state != JobState::Unreachable);
    // This only saves the wait for the next attempt.
    migd(&fixture, "start web", 0);
    assert_eq!(wait_for(&fixture, "web", |job| job.pid.is_some()).address, before.address);
}

#[test]
#[ignore = "slow: starts JOBS (1,000) jobs"]
fn many_jobs_are_listed() {
    const NODES: [&str; 3] = ["A", "B", "C"];
    let count = std::env::var("JOBS").ok().and_then(|count| count.parse().ok()).unwrap_or(1000);
    let fixture = Fixture::with_nodes(NODES.len());
    std::thread::scope(|scope| {
        for (first, node) in NODES.into_iter().enumerate() {
            let fixture = &fixture;
            scope.spawn(move || {
                for number in (first..count).step_by(NODES.len()) {
                    expect(fixture, node, &["run", "-d", "--name", &format!("job-{number}"), "sleep", "100000"], 0);
                }
            });
        }
    });
    // A shim sends its reports once its job has run for a second.
    std::thread::sleep(Duration::from_secs(2));
    let mut completion = std::process::Command::new(binary());
    completion.args(["--", "migd", "logs", "job-"]).env("MIGD_SOCKET", fixture.lab.control("B"));
    completion.env("MIGD_COMPLETE", "fish");
    for (name, mut command) in [("ps", fixture.migd("B", &["ps"])), ("completion", completion)] {
        let time = |_| {
            let begun = Instant::now();
            let output = command.output().expect("migd starts");
            let elapsed = begun.elapsed();
            assert_eq!(text(&output.stdout).matches("job-").count(), count, "{}", text(&output.stderr));
            elapsed
        };
        let mut times: Vec<_> = (0..21).map(time).collect();
        times.sort();
        println!(
            "{name} with {count} jobs: fastest {:.0?}, median {:.0?}, slowest {:.0?}",
            times[0], times[10], times[20]
        );
    }
}
