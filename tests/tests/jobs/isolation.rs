//! Isolation of jobs: credentials, capabilities, resource limits and visible files are the same after a migration.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::process::{Command, Stdio};

use api::{JobInspection, JobView};
use tests::Fixture;
use tests::fixture::{REDIS_PORT, text};
use tests::load::{Load, http};
use tests::programs::{nginx_configuration, write_pattern};

/// Allows a daemon to raise a process's hard limits above its own (capabilities(7)).
const CAP_SYS_RESOURCE: u32 = 24;
/// The port of servers that have no standard one.
const PORT: u16 = 7000;

/// Starts a job in the background on node A and returns how node A lists it.
fn run(fixture: &Fixture, name: &str, options: &[&str], argv: &[&str]) -> JobView {
    let arguments = [&["run", "-d", "--name", name, "-w", "/"], options, &["--"], argv].concat();
    let _id = fixture.migd_output("A", &arguments);
    fixture.job(name)
}

/// The UIDs, GIDs and capabilities of a job's main process and all its descendants, sorted.
fn credentials(fixture: &Fixture, name: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut next = vec![fixture.job(name).pid.expect("it runs")];
    while let Some(process) = next.pop() {
        let status = fs::read_to_string(format!("/proc/{process}/status")).expect("it runs");
        let names = ["Uid:", "Gid:", "Groups:", "Cap", "NoNewPrivs:"];
        found.push(status.lines().filter(|line| names.iter().any(|name| line.starts_with(name))).collect());
        let children = fs::read_to_string(format!("/proc/{process}/task/{process}/children")).expect("it runs");
        next.extend(children.split_whitespace().map(|child| child.parse::<i32>().expect("a number")));
    }
    found.sort();
    found
}

/// The directory of a PostgreSQL's programs, and an empty database that belongs to `postgres`.
fn database(fixture: &Fixture) -> (String, String) {
    let versions = fs::read_dir("/usr/lib/postgresql").expect("postgresql is installed");
    let programs = versions.flatten().map(|version| version.path().join("bin")).max().expect("a version");
    let programs = programs.to_str().expect("a UTF-8 path").to_owned();
    let data = fixture.path("data");
    let script = "install -d -o postgres \"$1\" && exec setpriv --reuid postgres --regid postgres --init-groups \"$0/initdb\" \
                  -D \"$1\" --auth trust --no-sync";
    let made = Command::new("sh").args(["-c", script, &programs, &data]).current_dir("/").output().expect("a shell");
    assert!(made.status.success(), "{}", text(&made.stderr));
    let mut access = fs::OpenOptions::new().append(true).open(format!("{data}/pg_hba.conf")).expect("it was made");
    writeln!(access, "host all all all trust").expect("the test's directory");
    (programs, data)
}

#[test]
fn postgresql_keeps_its_user() {
    let fixture = Fixture::new();
    let (programs, data) = database(&fixture);
    // Autovacuum workers would come and go between the comparisons.
    let argv =
        [&format!("{programs}/postgres"), "-D", &data, "-k", "", "-c", "listen_addresses=*", "-c", "autovacuum=off"];
    let server = run(&fixture, "db", &["--user", "postgres", "--no-new-privileges"], &argv);
    // It listens earlier, but rejects clients.
    fixture.wait_for_log("A", "db", "ready to accept connections");

    let mut psql = Command::new("psql");
    psql.args(["-h", &server.address.to_string(), "-U", "postgres", "-qAt"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut psql = fixture.client().run(|| psql.spawn()).expect("psql is installed");
    let (mut say, mut lines) =
        (psql.stdin.take().expect("a pipe"), BufReader::new(psql.stdout.take().expect("a pipe")).lines());
    writeln!(say, "CREATE TEMP TABLE counted (n int); INSERT INTO counted VALUES (0);").expect("psql reads");
    let mut count = || {
        writeln!(say, "UPDATE counted SET n = n + 1 RETURNING n;").expect("psql reads");
        lines.next().expect("the connection is open").expect("a line").parse::<i32>().expect("a number")
    };
    assert_eq!(count(), 1);
    let before = credentials(&fixture, "db");
    let user = text(&Command::new("id").args(["-u", "postgres"]).output().expect("id").stdout);
    let ids = format!("Uid:\t{0}\t{0}\t{0}\t{0}", user.trim());
    assert!(
        before
            .iter()
            .all(|credentials| credentials.contains(&ids) && credentials.contains("CapEff:\t0000000000000000")),
        "{before:?}"
    );
    for (from, to, counted) in [("A", "B", 2), ("B", "A", 3)] {
        fixture.move_job("db", from, to);
        assert_eq!(count(), counted);
        assert_eq!(credentials(&fixture, "db"), before, "on node {to}");
    }
    drop(say);
    psql.wait().expect("our child");
}

#[test]
fn nginx_keeps_exactly_two_capabilities() {
    let fixture = Fixture::new();
    write_pattern(fixture.path("file"), 9, 3 << 20);
    let configuration = nginx_configuration(&fixture, PORT);
    let options = ["--cap-drop", "ALL", "--cap-add", "SETUID", "--cap-add", "cap_setgid"];
    let server = run(&fixture, "web", &options, &["nginx", "-c", &configuration, "-g", "daemon off;"]);
    let server = SocketAddr::new(IpAddr::V4(server.address), PORT);
    fixture.wait_until_it_serves("web", server);
    let load = Load::start(|| fixture.client(), 2, move |_, shared| http(server, "/file", 9, 3 << 20, shared));
    load.must_progress();
    let before = credentials(&fixture, "web");
    assert!(
        before.len() > 1 && before.iter().all(|credentials| credentials.contains("CapBnd:\t00000000000000c0")),
        "{before:?}"
    );
    for (from, to) in [("A", "B"), ("B", "A")] {
        fixture.move_job("web", from, to);
        load.must_progress();
        assert_eq!(credentials(&fixture, "web"), before, "on node {to}");
    }
    load.stop().unwrap_or_else(|errors| panic!("{errors}"));
}

/// The hard RLIMIT_NPROC of a job's main process.
fn process_limit(fixture: &Fixture, name: &str) -> String {
    let limits = fs::read_to_string(format!("/proc/{}/limits", fixture.job(name).pid.expect("it runs")));
    let limits = limits.expect("it runs");
    let line = limits.lines().find(|line| line.starts_with("Max processes")).expect("every process has it");
    line.split_whitespace().nth(3).expect("a hard limit").to_owned()
}

#[test]
fn a_node_with_lower_rlimits_accepts_jobs() {
    let fixture = Fixture::new();
    // The kernel's own limit depends on the memory.
    let daemon = fixture.daemon("B").to_string();
    let lowered = Command::new("prlimit").args(["--nproc=3000", "--pid", &daemon]).status().expect("util-linux");
    assert!(lowered.success());
    run(&fixture, "sleeper", &["--user", "nobody"], &["sleep", "infinity"]);
    let before = process_limit(&fixture, "sleeper");
    assert_ne!(before, "3000");
    fixture.move_job("sleeper", "A", "B");
    let own = fs::read_to_string("/proc/self/status").expect("we run");
    let own = own.lines().find_map(|line| line.strip_prefix("CapEff:\t")).expect("every process has them");
    let may_raise = u64::from_str_radix(own, 16).expect("hexadecimal") & 1 << CAP_SYS_RESOURCE != 0;
    assert_eq!(process_limit(&fixture, "sleeper"), if may_raise { before } else { "3000".to_owned() });
    fixture.move_job("sleeper", "B", "A");
}

/// Reads a number from each line, and allocates that many more megabytes.
const GREEDY: &str = r#"
import socket
listener = socket.create_server(("", 7000))
kept = []
while True:
    connection, _ = listener.accept()
    for line in connection.makefile():
        kept.append(bytearray(b"x") * (int(line) << 20))
        connection.sendall(b"%d\n" % sum(map(len, kept)))
"#;

/// The limits of a job's cgroup.
fn limits(fixture: &Fixture, name: &str) -> Vec<String> {
    let groups =
        fs::read_to_string(format!("/proc/{}/cgroup", fixture.job(name).pid.expect("it runs"))).expect("it runs");
    let group = groups.lines().find_map(|line| line.strip_prefix("0::/")).expect("cgroup v2");
    let read = |file| fs::read_to_string(Path::new("/sys/fs/cgroup").join(group).join(file)).expect("it has limits");
    ["memory.max", "cpu.max", "pids.max"].map(read).into()
}

#[test]
fn only_the_job_that_exceeds_its_memory_limit_is_killed() {
    let fixture = Fixture::new();
    let options = ["--memory", "64M", "--cpus", "0.5", "--pids", "10"];
    let controllers = fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").unwrap_or_default();
    if controllers.contains("memory") {
        assert_limits_are_enforced(&fixture, &options);
    } else {
        assert_limits_are_refused(&fixture, &options);
    }
}

/// Without the memory controller of cgroup v2, a job with limits must not start.
fn assert_limits_are_refused(fixture: &Fixture, options: &[&str]) {
    let output = fixture.try_migd("A", &[&["run", "-d"], options, &["--", "true"]].concat());
    let error = text(&output.stderr);
    assert_eq!(output.status.code(), Some(125), "{error}");
    assert!(error.contains("can't limit job true on node A") && error.contains("cgroup_no_v1=all"), "{error}");
    let _ = run(fixture, "free", &[], &["sleep", "1000"]);
    let error = tests::cli::expect(fixture, "B", &["update", "--restart=always", "-m", "64m", "free"], 1);
    assert!(error.contains("can't update job free") && error.contains("cgroup_no_v1=all"), "{error}");
    assert!(!fixture.migd_output("A", &["inspect", "free"]).contains("always"));
}

fn assert_limits_are_enforced(fixture: &Fixture, options: &[&str]) {
    let redis = fixture.serve_redis();
    let mut other = fixture.connect(redis).expect("it serves");
    let greedy = run(fixture, "greedy", options, &["python3", "-c", GREEDY]);
    let server = SocketAddr::new(IpAddr::V4(greedy.address), PORT);
    fixture.wait_until_it_serves("greedy", server);
    let connection = fixture.connect(server).expect("it serves");
    let mut replies = BufReader::new(connection.try_clone().expect("a descriptor"));
    let mut eat = |megabytes: usize| {
        let mut reply = String::new();
        (&connection).write_all(format!("{megabytes}\n").as_bytes())?;
        replies.read_line(&mut reply).map(|_| reply.trim().parse::<usize>().unwrap_or(0) >> 20)
    };
    assert_eq!(eat(46).expect("enough space"), 46);
    let before = limits(fixture, "greedy");
    assert_eq!(before, ["67108864\n", "50000 100000\n", "11\n"]);
    for (from, to, all) in [("A", "B", 47), ("B", "A", 48)] {
        fixture.move_job("greedy", from, to);
        fixture.move_job("redis", from, to);
        assert_eq!(limits(fixture, "greedy"), before, "on node {to}");
        assert_eq!(eat(1).expect("enough space"), all);
    }
    let error = tests::cli::expect(fixture, "B", &["update", "-m", "16m", "greedy"], 1);
    assert!(error.contains("that limit would kill it"), "{error}");
    let _ = fixture.migd_output("B", &["update", "-m", "80m", "--cpus", "none", "greedy"]);
    assert_eq!(limits(fixture, "greedy"), ["83886080\n", "max 100000\n", "11\n"]);
    let _ = fixture.migd_output("B", &["update", "-m", "1g", "--cpus", "2", "--pids", "50", "redis"]);
    fixture.move_job("redis", "A", "B");
    assert_eq!(limits(fixture, "redis"), ["1073741824\n", "200000 100000\n", "51\n"]);
    let _ = eat(100);
    let _ = fixture.wait_for_end("greedy");
    assert!(fixture.job("greedy").out_of_memory);
    let listed = fixture.migd_output("A", &["ps", "-a"]);
    assert!(listed.contains("killed (SIGKILL), out of memory"), "{listed}");
    other.write_all(b"PING\r\n").expect("the connection is open");
    let mut reply = String::new();
    BufReader::new(other).read_line(&mut reply).expect("the connection is open");
    assert_eq!((reply.as_str(), redis.port()), ("+PONG\r\n", REDIS_PORT));
}

#[test]
fn only_a_file_that_root_alone_reads_holds_the_values_of_the_environment() {
    let fixture = Fixture::new();
    fs::write(fixture.path("variables"), "# a comment\nFROM_FILE=tea-cup\n").expect("the test's directory");
    let arguments = [
        "run",
        "-d",
        "--name",
        "keeper",
        "--user",
        "nobody",
        "-eTOKEN",
        "--env-file",
        &fixture.path("variables"),
        "--",
    ];
    let script = "echo $TOKEN $FROM_FILE $USER; exec sleep 1000";
    let mut command = fixture.migd("A", &[&arguments[..], &["sh", "-c", script]].concat());
    let started = command.env("TOKEN", "salt-shaker").output().expect("migd starts");
    assert!(started.status.success(), "{}", text(&started.stderr));
    fixture.wait_for_log("A", "keeper", "salt-shaker tea-cup nobody\n");
    let is_written = |node: &str| {
        let state = fixture.lab.names().state(node);
        // The job's own output may contain the values.
        let found =
            Command::new("grep").args(["-rlaE", "--exclude=output.log*", "salt-shaker|tea-cup"]).arg(state).output();
        text(&found.expect("grep").stdout)
    };
    for (from, to) in [("A", "B"), ("B", "A")] {
        let holder = is_written(from);
        assert!(holder.ends_with("/definition.json\n") && holder.lines().count() == 1, "on node {from}: {holder}");
        let file = fs::metadata(holder.trim_end()).expect("grep has found it");
        assert_eq!(
            (std::os::unix::fs::MetadataExt::uid(&file), std::os::unix::fs::MetadataExt::mode(&file) & 0o777),
            (0, 0o600)
        );
        fixture.wait_until_empty(to);
        assert_eq!(is_written(to), "", "while the job is on node {from}");
        let inspected = fixture.migd_output(to, &["inspect", "--json", "keeper"]);
        let inspection: JobInspection = serde_json::from_str(&inspected).expect("it is JSON");
        let variables = inspection.spec.expect("its node responds").env;
        assert!(variables.contains(&("TOKEN".into(), "(hidden)".into())), "{variables:?}");
        assert!(!inspected.contains("salt-shaker") && !inspected.contains("tea-cup"), "{inspected}");
        fixture.move_job("keeper", from, to);
    }
}

#[test]
fn a_job_inherits_only_harmless_variables() {
    let fixture = Fixture::with_nodes(1);
    let own = [("PATH", "/usr/bin"), ("LC_TIME", "C"), ("HOME", "/home/ada"), ("USER", "ada"), ("TOKEN", "secret")];
    for (options, expected) in [
        (&[][..], "/usr/bin C /root root"),
        (&["--user", "nobody"], "/usr/bin C /nonexistent nobody"),
        (&["-e", "TOKEN", "-e", "HOME"], "/usr/bin C /home/ada root secret"),
        (&["--preserve-env"], "/usr/bin C /home/ada ada secret"),
        (&["-E", "--user", "nobody"], "/usr/bin C /nonexistent nobody secret"),
    ] {
        let arguments = [&["run", "--rm", "-w", "/"], options, &["sh", "-c", "echo $PATH $LC_TIME $HOME $USER $TOKEN"]];
        let output = fixture.migd("A", &arguments.concat()).envs(own).output().expect("migd starts");
        assert_eq!(text(&output.stdout).trim(), expected, "{options:?}: {}", text(&output.stderr));
    }
}

#[test]
fn the_values_of_a_removed_job_leave_the_stores_file_and_its_backup() {
    let fixture = Fixture::new();
    let holders =
        |node| fixture.sh(node, &format!("grep -rla tea-cup {} || true", fixture.lab.names().state(node).display()));
    let _ = fixture
        .migd_output("B", &["run", "-d", "--name=job", "--restart=always", "-e", "TOKEN=tea-cup", "sleep", "1000"]);
    assert_ne!(holders("A"), "");
    let _ = fixture.migd_output("B", &["rm", "-f", "job"]);
    tests::wait::wait_or_explain(
        || holders("A") + &holders("B"),
        || holders("A").is_empty() && holders("B").is_empty(),
    );
}

#[test]
fn a_job_can_neither_see_nor_control_the_daemon() {
    let program = tests::fixture::binary();
    let fixture = Fixture::new();
    let lab = fixture.lab.names().root().display().to_string();
    let script = "while :; do ls -A $0 2>&1 | wc -l; sleep 0.1; done";
    let _ = run(&fixture, "looker", &[], &["sh", "-c", script, &lab]);
    for (from, to) in [("A", "B"), ("B", "A")] {
        fixture.wait_for_log(from, "looker", "0\n");
        fixture.move_job("looker", from, to);
    }
    let seen = fixture.logs("A", "looker");
    assert!(seen.lines().all(|line| line == "0"), "{seen}");

    // A job with all capabilities can unmount what hides the socket, but the daemon rejects its requests.
    let socket = fixture.lab.control("A").display().to_string();
    let script = "umount $0 && exec $1 --socket $2 ps";
    let program = program.display().to_string();
    let output = fixture.try_migd("A", &["run", "--", "sh", "-c", script, &lab, &program, &socket]);
    assert!(text(&output.stderr).contains("a job may not use the daemon"), "{output:?}");
}

#[test]
fn a_missing_program_gives_127_despite_an_inaccessible_directory_in_path() {
    let fixture = Fixture::new();
    let closed = fixture.path("closed");
    fs::create_dir(&closed).expect("the test's directory");
    fs::copy("/bin/true", format!("{closed}/secret")).expect("the test's directory");
    fs::set_permissions(&closed, std::os::unix::fs::PermissionsExt::from_mode(0o700)).expect("the test owns it");
    for (program, status) in [("nowhere", 127), ("secret", 126)] {
        let mut command = fixture.migd("A", &["run", "--user", "nobody", "--", program]);
        let output = command.env("PATH", format!("{closed}:/usr/bin")).output().expect("migd starts");
        assert_eq!(output.status.code(), Some(status), "{}", text(&output.stderr));
    }
}

/// A migration would silently drop the Landlock rules.
#[test]
fn landlock_is_an_obstacle_while_it_confines_a_thread() {
    let fixture = Fixture::new();
    let (script, cue) = (concat!(env!("CARGO_MANIFEST_DIR"), "/programs/landlock.py"), fixture.path("cue"));
    drop(fixture.migd_output("A", &["run", "-d", "--name", "confined", "--", "python3", "-u", script, &cue]));
    fixture.wait_for_log("A", "confined", "ready");
    if !fixture.logs("A", "confined").contains("without Landlock") {
        let refusal = fixture.try_migd("A", &["move", "confined", "B"]);
        assert_eq!(refusal.status.code(), Some(3), "{}", text(&refusal.stderr));
        for said in [text(&refusal.stderr), fixture.migd_output("A", &["inspect", "confined"])] {
            assert_eq!(said.matches("is confined by Landlock").count(), 1, "{said}");
        }
    }
    std::fs::write(cue, "").expect("the test's directory");
    fixture.wait_for_log("A", "confined", "free");
    fixture.move_job("confined", "A", "B");
}
