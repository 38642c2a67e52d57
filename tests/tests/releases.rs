//! A cluster of the first release is upgraded node by node, while its jobs serve. Each move is from one release to the other, or back.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use migd::api::{DaemonRequest, DaemonStatus, JobView};
use migd::lab::{Disks, Spec, Storage, ask, own_name};
use tests::Fixture;
use tests::counter::Counter;
use tests::fixture::{REDIS, REDIS_PORT, binary};

const NODES: [&str; 3] = ["A", "B", "C"];

/// The shim's release, as `migd ps` shows it.
fn shim(fixture: &Fixture, node: &str, job: &str) -> Option<String> {
    let jobs: Vec<JobView> = serde_json::from_str(&fixture.migd_output(node, &["ps", "--json"])).expect("jobs");
    jobs.into_iter().find(|other| other.name == job).expect("it is listed").shim_release
}

/// A lab whose daemons are of the first release until the file `switch` exists in the fixture's directory. In that name, `$3` is the
/// node's name.
fn lab(spec: Spec, switch: &str) -> Fixture {
    let former = PathBuf::from(std::env::var_os("MIGD_FORMER").expect("the program of the first release"));
    let script = format!(
        "[ \"$1\" = lab ] || [ -e \"$(dirname \"$0\")/{switch}\" ] && exec {} \"$@\"\nexec {} \"$@\"",
        binary().display(),
        former.display()
    );
    Fixture::of_script_on(spec, &script, Storage::new(Disks::Separate).share(former))
}

/// Starts a node's daemon, and waits until it is in its cluster again.
fn restart(fixture: &mut Fixture, node: &str) {
    fixture.lab.restart_daemon(node).unwrap_or_else(|error| panic!("{error:#}"));
    let deadline = Instant::now() + Duration::from_secs(20);
    while ask::<DaemonStatus>(&fixture.lab.control(node), &DaemonRequest::Status).expect("it answers").cluster.is_none()
    {
        assert!(Instant::now() < deadline, "{}", fixture.state_logs());
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
#[ignore = "needs the program of the first release; `make releases` builds it"]
fn a_cluster_is_upgraded_node_by_node() {
    let spec =
        Spec { nodes: NODES.len(), plain: true, ..Spec::new(own_name("releases")).expect("this program has a path") };
    let mut fixture = lab(spec, "new-$3");
    let jobs = NODES.map(|node| fixture.run(node, &format!("redis{node}"), &REDIS));
    let mut counters: Vec<Counter> = Vec::new();
    for job in &jobs {
        let server = SocketAddr::new(job.address.into(), REDIS_PORT);
        fixture.wait_until_it_serves(&job.name, server);
        counters.push(Counter::new(&fixture, server));
    }
    for (index, node) in NODES.into_iter().enumerate() {
        std::fs::write(fixture.path(&format!("new-{node}")), "").expect("the directory is ours");
        fixture.lab.kill_daemon(node).expect("it ran");
        counters.iter_mut().for_each(|counter| counter.steps(50));
        restart(&mut fixture, node);
        assert_eq!(shim(&fixture, node, &jobs[index].name).as_deref(), Some("0.1.0"));
        // To the other nodes and back, whatever they run.
        for other in NODES.into_iter().filter(|other| *other != node) {
            fixture.move_job(&jobs[index].name, node, other);
            counters[index].steps(50);
            fixture.move_job(&jobs[index].name, other, node);
            counters.iter_mut().for_each(|counter| counter.steps(50));
        }
        assert_eq!(shim(&fixture, node, &jobs[index].name), None, "it is of this release now");
    }
    // A job that stayed where it is gets a new shim there.
    for (job, node) in jobs.iter().zip(NODES) {
        assert_eq!(shim(&fixture, "A", &job.name), None);
        let refused = fixture.migd("A", &["move", &job.name, node]).output().expect("migd starts");
        assert!(!refused.status.success(), "it has nothing to gain from that");
    }
    counters.iter_mut().for_each(|counter| counter.steps(50));
}

#[test]
#[ignore = "needs the program of the first release; `make releases` builds it"]
fn a_job_gets_a_new_shim_where_it_is() {
    let spec = Spec { plain: true, ..Spec::new(own_name("releases")).expect("this program has a path") };
    let mut fixture = lab(spec, "new");
    let mut counter = Counter::new(&fixture, fixture.serve_redis());
    std::fs::write(fixture.path("new"), "").expect("the directory is ours");
    for node in ["A", "B"] {
        fixture.lab.kill_daemon(node).expect("it ran");
        restart(&mut fixture, node);
    }
    assert_eq!(shim(&fixture, "A", "redis").as_deref(), Some("0.1.0"));
    counter.steps(50);
    let _ = fixture.migd_output("B", &["move", "redis", "A"]);
    counter.steps(50);
    assert_eq!(shim(&fixture, "A", "redis"), None);
    let jobs: Vec<JobView> = serde_json::from_str(&fixture.migd_output("A", &["ps", "--json"])).expect("jobs");
    assert_eq!(jobs[0].node, "A");
}
