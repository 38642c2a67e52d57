//! A job's definition and intent hold across power cuts, silent nodes and outages of the store.

use std::io::{Read, Write};

use api::{JobState, JobView};
use tests::Fixture;
use tests::cli::{assert_says, expect, migd_on, output_on, words};
use tests::fixture::text;
use tests::processes::kill;
use tests::python::Python;
use tests::wait::{eventually, wait_until};

fn jobs(fixture: &Fixture, node: &str) -> Vec<JobView> {
    serde_json::from_str(&output_on(fixture, node, "ps -a --json")).expect("JSON")
}

/// Waits until a node has only this job, and it runs with another PID than `former`.
fn next_run(fixture: &Fixture, node: &str, former: Option<i32>) -> JobView {
    eventually(|| match &jobs(fixture, node)[..] {
        [job] if job.pid.is_some() && job.pid != former => Ok(job.clone()),
        jobs => Err(format!("{jobs:?}")),
    })
}

fn version(fixture: &Fixture) -> String {
    output_on(fixture, "A", "exec web printenv VERSION")
}

#[test]
fn a_stopped_job_has_one_node_and_a_removed_one_stays_removed() {
    let mut fixture = Fixture::new();
    migd_on(&fixture, "A", "run -d --name web --restart=unless-stopped -e VERSION=1 sleep 1000", 0);
    let first = next_run(&fixture, "A", None);
    for line in ["stop web", "start web --on B", "upgrade web --min-uptime 0 -e VERSION=2", "stop web"] {
        migd_on(&fixture, "A", line, 0);
    }
    fixture.lab.kill_daemon("B").expect("it runs");
    for line in ["start web", "rm -f web"] {
        assert_says(&migd_on(&fixture, "A", line, 1), &["is on node B"]);
    }
    let listed: Vec<_> =
        jobs(&fixture, "A").iter().map(|job| (job.id.clone(), job.node.clone(), job.stopped)).collect();
    assert_eq!(listed, [(first.id.clone(), "B".to_owned(), true)]);

    fixture.rejoin("B");
    migd_on(&fixture, "A", "start web", 0);
    assert_eq!((version(&fixture).trim(), next_run(&fixture, "A", None).address), ("2", first.address));
    assert_says(&migd_on(&fixture, "A", "rm --dry-run web", 1), &["is still running"]);
    assert_says(&migd_on(&fixture, "A", "rm -f --dry-run web", 0), &["would remove job web"]);
    for line in ["update --restart=always web", "stop web", "rm web"] {
        migd_on(&fixture, "A", line, 0);
    }
    fixture.reboot("B");
    assert_eq!(jobs(&fixture, "B"), []);
}

#[test]
fn without_the_store_a_job_restarts_and_commands_fail() {
    let mut fixture = Fixture::new();
    migd_on(&fixture, "B", "run -d --name web --restart=always -v data:/srv/data sleep 1000", 0);
    let first = next_run(&fixture, "B", None);
    fixture.lab.kill_daemon("A").expect("it runs");
    kill(first.pid.expect("it runs").cast_unsigned());
    assert_eq!(next_run(&fixture, "B", first.pid).restarts, 1);
    for line in ["rm -f unknown", "update --restart=no web"] {
        assert_says(&migd_on(&fixture, "B", line, 1), &["cluster store"]);
    }
    fixture.rejoin("A");
    fixture.move_job("web", "B", "A");
}

#[test]
fn a_version_that_has_got_clients_survives_a_power_cut() {
    let mut fixture = Fixture::new();
    // The old version ignores its stop signal, so the upgrade doesn't end.
    let options = words("--restart=always --stop-signal WINCH --stop-timeout 1h -e VERSION=1", &[]);
    drop(Python::start(&fixture, "B", "web", &options));
    let job = next_run(&fixture, "B", None);
    let mut upgrade =
        fixture.migd("B", &words("upgrade web --min-uptime 0 -e VERSION=2", &[])).spawn().expect("migd starts");
    let saved =
        fixture.file_on("B", fixture.lab.names().state("B").join("jobs").join(job.id.to_string()).join("upgrade.json"));
    wait_until("the switch", || {
        saved.exists() && Python::connect(&fixture, "A", "web").run("os.environ['VERSION']") == "2"
    });
    fixture.reboot("B");
    upgrade.kill().and_then(|()| upgrade.wait()).expect("it is a child");
    next_run(&fixture, "B", job.pid);
    assert_eq!(version(&fixture), "2\n");
}

#[test]
fn a_checkpoint_and_the_printed_command_carry_the_whole_definition() {
    let fixture = Fixture::with_nodes(1);
    let options = "--restart=on-failure:3 --stop-signal=2 --stop-timeout=0s --allow=10.0.0.0/8 --anti-affinity=db \
                   --cap-drop=CAP_NET_RAW --volume=data:/srv/data:ro --tmpfs=/srv/tmp --allow-stale=300s --user=nobody \
                   --workdir=/ --health-tcp=80 --health-interval=1500ms --env=VERSION=1";
    migd_on(&fixture, "A", &format!("run -d --name web -p 8000:80 {options} sleep 1000"), 0);
    let printed = || output_on(&fixture, "A", "inspect --run-command web");
    let (command, file) = (printed(), fixture.path("web.job"));
    assert_says(&command, &words(options, &[]));
    for line in [
        &format!("checkpoint web -o {file} --leave-running"),
        "rm -f web",
        &format!("restore {file}"),
        "stop web",
        "start web",
    ] {
        migd_on(&fixture, "A", line, 0);
    }
    assert_eq!((printed(), version(&fixture).trim()), (command.clone(), "1"));

    let json: serde_json::Value =
        serde_json::from_str(&output_on(&fixture, "A", "inspect --run-command --json web")).expect("JSON");
    migd_on(&fixture, "A", "rm -f web", 0);
    let again: Vec<_> =
        json["command"].as_array().expect("words").iter().skip(1).filter_map(|word| word.as_str()).collect();
    expect(&fixture, "A", &again, 0);
    let sorted = |command: &str| std::collections::BTreeSet::from_iter(command.split(' ').map(str::to_owned));
    assert_eq!(sorted(&printed()), sorted(&command));
}

#[test]
fn a_stop_continues_after_a_crash_of_the_daemon() {
    let mut fixture = Fixture::with_nodes(1);
    let _ = fixture.run("A", "web", &["sh", "-c", "trap 'echo asked' TERM; echo ready; while :; do sleep 0.1; done"]);
    fixture.wait_for_log("A", "web", "ready");
    let mut stop = fixture.migd("A", &words("stop -t 3 web", &[])).spawn().expect("migd starts");
    fixture.wait_for_log("A", "web", "asked");
    fixture.lab.kill_daemon("A").expect("it runs");
    stop.wait().expect("it is a child");
    fixture.rejoin("A");
    wait_until("the kill", || jobs(&fixture, "A").iter().any(|job| job.state == JobState::Exited && job.stopped));
}

#[test]
#[ignore = "slow: waits for the timeout of an upgrade"]
fn only_the_new_version_can_report_that_it_is_ready() {
    let fixture = Fixture::with_nodes(1);
    let chatty = "import socket, time\ns = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)\n\
                  while True: s.sendto(b'READY=1', b'\\0migd/notify'); time.sleep(0.1)";
    expect(&fixture, "A", &words("run -d --name web --notify -- /usr/bin/python3 -c", &[chatty]), 0);
    assert_says(&migd_on(&fixture, "A", "upgrade web --timeout 4s -- sleep 1000", 4), &["has not sent READY=1"]);
    migd_on(&fixture, "A", "upgrade web -e VERSION=2", 0);
    migd_on(&fixture, "A", "stop web", 0);
    migd_on(&fixture, "A", "start --wait --wait-notify web", 0);
    migd_on(&fixture, "A", "run --wait --notify sleep 1000", 0);
    let silent = migd_on(&fixture, "A", "run --wait --wait-notify --wait-timeout 4s --notify sleep 1000", 124);
    assert_says(&silent, &["has not sent READY=1"]);
}

#[test]
#[ignore = "slow: compares with the 20 seconds for which a shim delivers data"]
fn an_idle_client_that_has_vanished_does_not_hold_up_a_restart() {
    let fixture = Fixture::with_nodes(1);
    let mut client = fixture.connect(fixture.serve_redis()).expect("it serves");
    client.write_all(b"PING\r\n").and_then(|()| client.read_exact(&mut [0; 7])).expect("it responds");
    // Any segment acknowledges the response.
    client.write_all(b"P").expect("it is connected");
    migd_on(&fixture, "A", "update --restart=always redis", 0);
    let first = next_run(&fixture, "A", None);
    let cut = fixture.try_sh("client1", "ip link set eth0 down");
    assert!(cut.status.success(), "{}", text(&cut.stderr));
    let killed_ms = api::unix_ms();
    kill(first.pid.expect("it runs").cast_unsigned());
    assert!(next_run(&fixture, "A", first.pid).created_ms < killed_ms + 20_000);
}

#[test]
#[ignore = "slow: waits for the attempts to restart a lost job"]
fn a_lost_job_that_was_replaced_by_hand_does_not_return() {
    let mut fixture = Fixture::new();
    let run = "run -d --name web --restart=unless-stopped -v data:/mnt";
    migd_on(&fixture, "A", &format!("{run} -e VERSION=1 sleep 1000"), 0);
    fixture.move_job("web", "A", "B");
    fixture.lab.kill_daemon("B").expect("it runs");
    fixture.shims("B").into_iter().for_each(kill);
    migd_on(&fixture, "A", "addr release --holder B --gone", 0);
    assert_says(&migd_on(&fixture, "A", "inspect --run-command web", 0), &["--volume=data:/mnt", "--env=VERSION=1"]);
    for line in [&format!("{run} --allow-stale 1h -e VERSION=2 sleep 1000"), "stop web", "start web"] {
        migd_on(&fixture, "A", line, 0);
    }
    assert_eq!(version(&fixture), "2\n");
    migd_on(&fixture, "A", "rm -f web", 0);
    std::thread::sleep(std::time::Duration::from_secs(25));
    assert!(jobs(&fixture, "A").iter().all(|job| job.state == JobState::Exited));
}

#[test]
#[ignore = "slow: starts 3 nodes, and waits for one that doesn't respond"]
fn a_container_keeps_its_layer_if_the_daemon_dies_during_its_start() {
    let mut fixture = Fixture::with_nodes(3);
    let root = fixture.path("root");
    fixture.sh("A", &format!("mkdir -p {root}/bin; cp /bin/busybox {root}/bin"));
    let run = format!("run -d --name web -p 8080:80 --stop-timeout 0 --rootfs {root} busybox sleep 1000");
    for line in [&run, "exec web busybox touch /written", "stop web"] {
        migd_on(&fixture, "A", line, 0);
    }
    // After its claim, the start waits for node C to publish the port.
    let slow = fixture.daemon("C");
    fixture.sh("A", &format!("kill -STOP {slow}"));
    let mut start = fixture.migd("A", &words("start web --on B", &[])).spawn().expect("migd starts");
    wait_until("the claim", || migd_on(&fixture, "A", "addr ls", 0).contains("web"));
    fixture.lab.kill_daemon("B").expect("it runs");
    fixture.sh("A", &format!("kill -CONT {slow}"));
    start.wait().expect("it is a child");
    fixture.rejoin("B");
    assert_eq!(next_run(&fixture, "A", None).node, "B");
    migd_on(&fixture, "A", "exec web busybox cat /written", 0);
}
