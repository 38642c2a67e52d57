//! Jobs with several net threads.

use std::net::{SocketAddr, TcpListener};

use api::NetThreadStatus;
use lab::Spec;
use lab::demo::wire::Watch;
use sys::net::capture::CaptureFilter;
use sys::process::SchedulingAttributes;
use tests::cli::{assert_says, expect};
use tests::fixture::{REDIS, REDIS_PORT, binary, text};
use tests::load::echo;
use tests::programs::python_echo;
use tests::wait::{eventually, wait_until};
use tests::{Fixture, Load, Setup};

/// Starts a server on node A with options of `migd run`.
fn serve(fixture: &Fixture, name: &str, options: &[&str], argv: &[&str], port: u16) -> SocketAddr {
    expect(fixture, "A", &[&["run", "-d", "--name", name], options, &["--"], argv].concat(), 0);
    let job = fixture.lab.jobs("A").unwrap().into_iter().find(|job| job.name == name).unwrap();
    let server = SocketAddr::from((job.address, port));
    fixture.wait_until_it_serves(name, server);
    server
}

fn threads(fixture: &Fixture, job: &str) -> NetThreadStatus {
    let inspection: serde_json::Value =
        serde_json::from_str(&fixture.migd_output("A", &["inspect", job, "--json"])).unwrap();
    serde_json::from_value(inspection["detail"]["net_threads"].clone()).unwrap()
}

/// Waits until a job has this many threads, and its workers have at least `delegated` connections.
fn wait_for_threads(fixture: &Fixture, job: &str, running: usize, delegated: usize) {
    eventually(|| match threads(fixture, job) {
        status if status.running == running && status.delegated >= delegated => Ok(()),
        status => Err(format!("job {job} has {status:?}")),
    });
}

/// The thread IDs of the net threads on node A.
///
/// A thread has its creator's name until it has set its own. So of several named "net", only the oldest is one.
fn net_threads(fixture: &Fixture) -> Vec<sys::Pid> {
    let mut ids = Vec::new();
    for tasks in fixture.shims("A").into_iter().flat_map(|shim| std::fs::read_dir(format!("/proc/{shim}/task"))) {
        let mut has_main = false;
        // The kernel lists threads in the order of their creation.
        for task in tasks.flatten() {
            let name = std::fs::read_to_string(task.path().join("comm")).unwrap_or_default();
            if name.starts_with("net-") || name == "net\n" && !std::mem::replace(&mut has_main, true) {
                ids.push(sys::Pid::from_raw(task.file_name().to_str().unwrap().parse().unwrap()));
            }
        }
    }
    ids
}

/// Limits each net thread on node A to a share of a CPU. Unlike a cgroup, SCHED_DEADLINE does that on any machine.
fn cap(fixture: &Fixture, percent: u64) {
    const SCHED_DEADLINE: u32 = 6;
    const RESET_ON_FORK: u64 = 1;
    const PERIOD_NS: u64 = 10_000_000;
    let attributes = SchedulingAttributes {
        policy: SCHED_DEADLINE,
        flags: RESET_ON_FORK,
        runtime: PERIOD_NS * percent / 100,
        deadline: PERIOD_NS,
        period: PERIOD_NS,
        ..SchedulingAttributes::default()
    };
    schedule(fixture, &attributes);
}

fn schedule(fixture: &Fixture, attributes: &SchedulingAttributes) {
    net_threads(fixture).into_iter().for_each(|thread| sys::process::set_scheduling(thread, attributes).unwrap());
}

/// `MIGRATIONS` sets their number, and `NET_THREADS` gives all nodes the same number of threads.
#[test]
#[ignore = "slow: saturates the CPUs"]
fn bytes_are_exact_through_migrations_between_nodes_with_different_numbers() {
    let [a, b, c] = std::env::var("NET_THREADS").map_or([4, 2, 1], |number| [number.parse::<usize>().unwrap(); 3]);
    let script = format!(
        "case \"$*\" in\n\
         daemon*/A*) shift; set -- daemon --net-threads {a} \"$@\";;\n\
         daemon*/B*) shift; set -- daemon --net-threads {b} \"$@\";;\n\
         daemon*) shift; set -- daemon --net-threads {c} \"$@\";;\n\
         esac\nexec {} \"$@\"",
        binary().display()
    );
    let fixture = Setup::of(Spec { nodes: 3, ..Spec::new("test").unwrap() }).script(&script).up();
    let server = serve(&fixture, "echo", &["-p", "8080:7000"], &["python3", &python_echo(&fixture), "7000"], 7000);
    assert_eq!(net_threads(&fixture).len(), 1, "a job without load needs no workers");
    let published = SocketAddr::from((fixture.lab.layout().member("B").unwrap().address, 8080));
    fixture.wait_until_it_serves("echo", published);
    let watch = Watch::start(&fixture.client(), CaptureFilter::Refusals).unwrap();
    let work = move |number, shared: &_| echo(if number % 2 == 0 { server } else { published }, number + 1, shared);
    let load = Load::start(|| fixture.client(), 4, work);
    let migrations = std::env::var("MIGRATIONS").map_or(4, |number| number.parse().unwrap());
    for (from, running, to) in [("A", a, "B"), ("B", b, "A"), ("A", a, "C"), ("C", c, "A")].repeat(migrations / 4) {
        wait_for_threads(&fixture, "echo", running, running - 1);
        load.must_progress();
        fixture.move_job("echo", from, to);
    }
    // The threads that stay with the sockets must give them up, and the job gets new ones when it returns.
    wait_for_threads(&fixture, "echo", a, a - 1);
    let _ = fixture.move_process("echo", "A", "B");
    load.must_progress();
    fixture.move_job("echo", "B", "A");
    wait_for_threads(&fixture, "echo", a, a - 1);
    // After a close, the ACK of a loss probe gets an RST, as in Linux. The clients check their closes themselves.
    let seen = watch.stop().unwrap();
    load.stop().unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!((seen.frames, seen.lost), (0, 0), "{:x?}", seen.samples);
}

#[test]
fn outgoing_connections_keep_their_gateway_and_the_job_keeps_its_setting() {
    /// Prints a line whenever all four connections have made progress.
    const CLIENT: &str = "
import socket, sys, threading, time
exchanges = [0] * 4
def exchange(index):
    stream = socket.create_connection((sys.argv[1], 9000))
    while stream.send(b'?') and stream.recv(1) == b'?':
        exchanges[index] += 1
        time.sleep(0.002)
for index in range(4): threading.Thread(target=exchange, args=[index]).start()
while True:
    before = exchanges[:]
    time.sleep(0.2)
    if all(map(int.__gt__, exchanges, before)): print('progress', flush=True)";
    let fixture = Setup::of(Spec::new("test").unwrap()).network(lab::Network::Lan).up();
    let client = fixture.client_address().to_string();
    let listener = fixture.client().run(|| TcpListener::bind((fixture.client_address(), 9000))).unwrap();
    expect(&fixture, "A", &["run", "-d", "--name", "job", "--net-threads", "3", "python3", "-c", CLIENT, &client], 0);
    for stream in listener.incoming().take(4).map(Result::unwrap) {
        assert_eq!(stream.peer_addr().unwrap().ip(), fixture.lab.layout().member("A").unwrap().address);
        std::thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
    }
    fixture.move_job("job", "A", "B");
    wait_for_threads(&fixture, "job", 3, 2);
    assert_says(&fixture.migd_output("A", &["inspect", "job"]), &["3 threads (--net-threads 3)"]);
    let lines = || fixture.logs("B", "job").lines().count();
    let before = lines();
    wait_until("all connections make progress", || lines() >= before + 5);
}

#[test]
#[ignore = "slow: throttles a net thread and waits for the load averages"]
fn the_number_follows_the_load() {
    let fixture = Fixture::new();
    let server = serve(&fixture, "echo", &["--net-threads", "1-2"], &["python3", &python_echo(&fixture), "7000"], 7000);
    // With bulk data always waiting, the limit stops the thread in the middle of its work, so it is busy all the time.
    cap(&fixture, 2);
    let load = Load::start(|| fixture.client(), 4, move |number, shared| echo(server, number + 1, shared));
    wait_for_threads(&fixture, "echo", 2, 1);
    schedule(&fixture, &SchedulingAttributes::default());
    load.must_progress();
    load.stop().unwrap_or_else(|errors| panic!("{errors}"));
    wait_until("the worker has exited", || net_threads(&fixture).len() == 1);
    assert_eq!(threads(&fixture, "echo").running, 1);
}

/// The median rate of redis-benchmark when each net thread has a fifth of a CPU.
fn capped_rate(threads: &str) -> f64 {
    let fixture = Fixture::new();
    let server = serve(&fixture, "redis", &["--net-threads", threads], &REDIS, REDIS_PORT).ip().to_string();
    let rate = |requests: &str| {
        let argv = ["redis-benchmark", "-h", &server, "-t", "get", "-c", "200", "-n", requests, "--csv"];
        let output = text(&fixture.start_in_client(&argv).output().stdout);
        output.lines().last().and_then(|line| line.split('"').nth(3)?.parse::<f64>().ok()).expect(&output)
    };
    rate("20000");
    assert_eq!(net_threads(&fixture).len().to_string(), threads);
    cap(&fixture, 20);
    let mut rates = [(); 5].map(|()| rate(&(40_000 * net_threads(&fixture).len()).to_string()));
    rates.sort_by(f64::total_cmp);
    println!("{threads} threads: {rates:.0?} requests/s");
    rates[2]
}

#[test]
#[ignore = "benchmark: make net-threads"]
fn bench_four_capped_threads_against_one() {
    let ratio = capped_rate("4") / capped_rate("1");
    println!("ratio {ratio:.2}");
}
