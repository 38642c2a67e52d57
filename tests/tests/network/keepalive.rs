//! Keepalive options, which a job sets without a trap.

use tests::Fixture;
use tests::cli::expect;
use tests::python::Python;
use tests::wait::wait_until;

/// Has a new, a listening, a connected and an accepted socket.
const SOCKETS: &str = "
import errno, signal
OPTIONS = (1, socket.SO_KEEPALIVE), (6, socket.TCP_KEEPIDLE), (6, socket.TCP_KEEPINTVL), (6, socket.TCP_KEEPCNT)
server = socket.create_server(('127.0.0.1', 0))
sockets = [socket.socket(), server, socket.create_connection(server.getsockname()), server.accept()[0]]
def set_all(value): [one.setsockopt(*option, value) for one in sockets for option in OPTIONS]
def values(): return {tuple(one.getsockopt(*option) for option in OPTIONS) for one in sockets}
def result(one, *arguments):
    try: one.setsockopt(*arguments)
    except OSError as error: return errno.errorcode[error.errno]";

fn start(fixture: &Fixture, options: &[&str]) -> Python {
    let mut job = Python::start(fixture, "A", "job", options);
    job.run(SOCKETS);
    job
}

#[test]
fn values_are_checked_and_survive_migrations() {
    let fixture = Fixture::new();
    let mut job = start(&fixture, &[]);
    let invalid = "(0, b'x'), (1, 0), (1, -1), (1, 32768), (2, 32768), (3, 128)";
    let results = format!("{{result(one, *OPTIONS[index], value) for one in sockets for index, value in [{invalid}]}}");
    assert_eq!(job.run(&results), "{'EINVAL'}");
    assert_eq!(job.run("result(socket.socketpair()[0], *OPTIONS[1], 5) == errno.errorcode[95]"), "True");
    for (value, to) in [(127, &["B"][..]), (2, &["A", "--sockets", "home"]), (3, &["B"]), (4, &["A"])] {
        job.run(&format!("set_all({value})"));
        expect(&fixture, "A", &[&["move", "job"], to].concat(), 0);
        assert_eq!(job.run("values()"), format!("{{(1, {value}, {value}, {value})}}"));
    }
}

#[test]
fn no_call_waits_for_the_shim_and_none_is_lost_in_a_burst() {
    let fixture = Fixture::new();
    let mut job = start(&fixture, &[]);
    job.run(
        "def burst(*_): [set_all(value) for value in [5] * 1000 + [6]]; open('/proc/self/comm', 'w').write('done')",
    );
    job.run("signal.signal(signal.SIGUSR1, burst)");
    let pid = fixture.lab.jobs("A").expect("the daemon responds")[0].pid.expect("it runs");
    let parent = |pid| sys::proc::Proc::own().stat(sys::proc::Task::Process(pid)).expect("it runs").parent;
    let kill = |pid: u32, signal| sys::process::kill(sys::Pid::from_raw(pid.cast_signed()), signal).expect("it runs");
    let pid = u32::try_from(i64::from(pid)).expect("a PID");
    let shim = parent(parent(pid));
    kill(shim, sys::libc::SIGSTOP);
    kill(pid, sys::libc::SIGUSR1);
    let name = format!("/proc/{pid}/comm");
    wait_until("the calls have returned", || std::fs::read_to_string(&name).is_ok_and(|name| name == "done\n"));
    kill(shim, sys::libc::SIGCONT);
    assert_eq!(job.run("values()"), "{(1, 6, 6, 6)}");
    assert_eq!(job.run("set_all(7); values()"), "{(1, 7, 7, 7)}");
}

#[test]
fn an_idle_connection_sends_its_probe() {
    let fixture = Fixture::new();
    let mut job = start(&fixture, &[]);
    // `tcpi_segs_in` of the peer.
    job.run("import time; received = lambda: sockets[3].getsockopt(6, socket.TCP_INFO, 144)[140]; before = received()");
    assert_eq!(job.run("time.sleep(0.5); set_all(1); time.sleep(4); received() >= before + 2"), "True");
}

#[test]
fn a_busy_connection_of_another_net_thread_takes_them() {
    let fixture = Fixture::new();
    let mut job = start(&fixture, &["--net-threads", "2"]);
    job.run("server = socket.create_server(('', 9000))");
    let address = fixture.lab.jobs("A").expect("the daemon responds")[0].address;
    let _clients = [(); 4].map(|()| fixture.connect((address, 9000).into()).expect("it listens"));
    job.run("sockets = [server.accept()[0] for _ in range(4)]; use = lambda: [one.send(b'x') for one in sockets]");
    for value in 10..15 {
        (0..40).for_each(|_| drop(job.run("use()")));
        assert_eq!(job.run(&format!("set_all({value}); values()")), format!("{{(1, {value}, {value}, {value})}}"));
    }
}
