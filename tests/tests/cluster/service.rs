//! The daemon as a systemd service: its exit statuses, a late network, its descriptor limit, and the units' commands
//! at shutdown.

use std::io::Read;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use tests::fixture::{binary, text};
use tests::{Fixture, Setup};

/// Runs a script in a new network namespace, with `$dir/migd.toml` beginning with these lines.
fn configured(lines: &str, script: &str) -> (Option<i32>, String) {
    let dir = tempfile::tempdir().expect("a directory");
    let (state, control) = (dir.path().join("state"), dir.path().join("run/control.sock"));
    let file = format!("{lines}\nstate = {state:?}\ncontrol = {control:?}\nreplicas = 1\n");
    std::fs::write(dir.path().join("migd.toml"), file).expect("it is writable");
    let mut command = std::process::Command::new("unshare");
    command.args(["--net", "timeout", "60", "sh", "-ec", script]).env("dir", dir.path()).env("migd", binary());
    let output = command.output().expect("unshare starts");
    (output.status.code(), text(&output.stdout) + &text(&output.stderr))
}

#[test]
fn invalid_settings_exit_78_with_their_line() {
    let script = "ip link set lo up; exec $migd daemon --config $dir/migd.toml";
    for setting in ["name = 'a b'", "prefix = '10.1.2.3/16'", "join = '127.0.0.2'"] {
        let (status, said) = configured(&format!("create = true\r\nlisten = '127.0.0.1'\r{setting}"), script);
        assert!(status == Some(78) && said.contains("migd.toml:3: "), "{setting}: {status:?} {said}");
    }
}

#[test]
fn the_daemon_waits_for_its_address_and_ignores_dockers() {
    let script = r#"
        ip link set lo up
        ip link add docker0 type veth peer name eth0
        ip address add 172.17.0.1/16 dev docker0
        ip link set docker0 up
        : > $dir/log
        cat $dir/migd.toml | $migd daemon --config /dev/stdin 2> $dir/log &
        trap "kill $!; wait; cat $dir/log" EXIT
        until grep -q 'waiting for the network' $dir/log; do kill -0 $!; sleep 0.02; done
        ip address add 192.0.2.7/24 dev eth0
        ip link set eth0 up
        until $migd --socket $dir/run/control.sock nodes 2>&1 | grep 192.0.2.7:7070; do kill -0 $!; sleep 0.02; done"#;
    for listen in ["", "listen = '192.0.2.7'"] {
        let (status, said) = configured(&format!("name = 'a'\ncreate = true\n{listen}"), script);
        assert_eq!(status, Some(0), "{said}");
    }
}

#[test]
fn a_new_cluster_is_secured_unless_it_is_open_and_an_existing_one_keeps_its_state() {
    let script = r#"
        ip link set lo up
        ask() { $migd --socket $dir/run/control.sock "$@"; }
        state() {
            $migd daemon --config $dir/migd.toml "$@" 2>> $dir/log &
            until ask addr ls > /dev/null 2>&1; do kill -0 $! || { cat $dir/log; exit 1; }; sleep 0.02; done
            if ask cluster token > /dev/null 2>&1; then echo secured; else echo open; fi
            ask cluster backup - > $dir/backup 2> /dev/null
            kill $!; wait
        }
        restore() { rm -r $dir/state; $migd cluster restore $dir/backup --state $dir/state > /dev/null 2>&1; }
        state; state --open; restore; state; rm -r $dir/state
        state --create --open; state; state --secured; restore; state --create; rm -r $dir/state
        state --create; rm -r $dir/state
        echo 'open = true' >> $dir/migd.toml; state"#;
    let (status, said) = configured("name = 'a'\ncreate = true\nlisten = '127.0.0.1'", script);
    let expected = "secured secured secured open open open open secured open ";
    assert_eq!((status, said.replace('\n', " ").as_str()), (Some(0), expected));
}

#[test]
fn the_descriptor_limit_is_raised_and_its_exhaustion_is_reported() {
    let fixture = Setup::default().script("ulimit -Sn 1024").up();
    let daemon = fixture.daemon("A");
    let limits = fixture.sh("A", &format!("prlimit --pid {daemon} --nofile --raw --noheadings --output SOFT,HARD"));
    let (soft, hard) = limits.trim().split_once(' ').expect("two limits");
    assert_eq!(soft, hard);

    let _ = fixture.run("A", "job", &["sleep", "1000"]);
    let open = std::fs::read_dir(format!("/proc/{daemon}/fd")).expect("it runs").count();
    fixture.sh("A", &format!("prlimit --pid {daemon} --nofile={}:", open + 8));
    let (deadline, mut clients) = (Instant::now() + Duration::from_secs(60), Vec::new());
    loop {
        let output = fixture.try_migd("A", &["ps"]);
        if !output.status.success() {
            assert!(text(&output.stderr).contains("Too many open files"), "{}", text(&output.stderr));
            break;
        }
        assert!(Instant::now() < deadline, "the descriptors don't run out");
        clients.push(UnixStream::connect(fixture.lab.names().state("A").join("control.sock")).expect("it listens"));
    }
    drop(clients);
    fixture.sh("A", &format!("prlimit --pid {daemon} --nofile={hard}:"));
    assert!(fixture.migd_output("A", &["ps"]).contains("job"));
}

/// Runs a unit's `ExecStop=` commands on a node, while `systemctl is-system-running` prints `state`.
fn stop_unit(fixture: &Fixture, node: &str, unit: &str, state: &str) {
    let migd = format!("{} --socket {}/control.sock", binary().display(), fixture.lab.names().state(node).display());
    for line in unit.lines().filter_map(|line| line.strip_prefix("ExecStop=")) {
        let script = line.split('\'').nth(1).expect("a quoted script").replace("$$", "$");
        let script = script.replace("/run/migd", &fixture.path("run")).replace("/usr/bin/migd", &migd);
        fixture.sh(node, &format!("systemctl() {{ echo {state}; }}\n{script}"));
    }
}

#[test]
fn only_a_shutdown_drains_a_node_or_stops_its_jobs() {
    let units =
        [include_str!("../../../packaging/migd-drain.service"), include_str!("../../../packaging/migd-jobs.service")];
    let mut fixture = Fixture::new();
    let server = fixture.serve_redis();
    let mut client = fixture.connect(server).expect("it serves");
    let farewell = fixture.path("farewell");
    let script = format!("trap 'sleep 0.2; echo saved > {farewell}; kill $!' TERM; sleep 1000 & echo ready; wait");
    let _ = fixture.run("A", "saver", &["sh", "-c", &script]);
    fixture.wait_for_log("A", "saver", "ready");
    let nodes =
        |fixture: &Fixture| Vec::from_iter(fixture.lab.jobs("A").expect("a list").into_iter().map(|job| job.node));

    units.iter().for_each(|unit| stop_unit(&fixture, "A", unit, "running"));
    assert_eq!(nodes(&fixture), ["A", "A"]);
    assert!(!fixture.migd_output("A", &["nodes"]).contains("drained"));

    stop_unit(&fixture, "A", units[0], "stopping");
    stop_unit(&fixture, "A", units[1], "stopping");
    assert_eq!(nodes(&fixture), ["B", "B"]);

    fixture.lab.kill_daemon("B").expect("it runs");
    stop_unit(&fixture, "B", units[1], "stopping");
    assert!(fixture.shims("B").is_empty());
    assert_eq!(std::fs::read_to_string(farewell).expect("the job has written it"), "saved\n");
    assert_eq!(client.read(&mut [0]).expect("the connection is closed in order"), 0);
}

#[test]
fn a_purge_of_the_package_keeps_the_volumes() {
    let script = r#"
        for path in /var/lib /run /etc/systemd; do [ ! -d $path ] || mount -t tmpfs tmpfs $path; done
        purge() { running_jobs() { :; }; set -- purge; . "$0"; }
        mkdir -p /var/lib/migd/volumes /var/lib/migd/identity
        touch /var/lib/migd/volumes/a.img /var/lib/migd/volumes/a.json
        (purge)
        find /var/lib | sort | xargs
        rm /var/lib/migd/volumes/a.img
        (purge)
        find /var/lib"#;
    let postrm = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/postrm");
    let output = std::process::Command::new("unshare").args(["--mount", "sh", "-ec", script, postrm]).output();
    let said = text(&output.expect("unshare starts").stdout);
    let kept = "/var/lib /var/lib/migd /var/lib/migd/volumes /var/lib/migd/volumes/a.img /var/lib/migd/volumes/a.json";
    assert!(
        said.contains("kept in /var/lib/migd/volumes") && said.ends_with(&format!("\n{kept}\n/var/lib\n")),
        "{said}"
    );
}
