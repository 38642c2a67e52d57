//! Unmodified servers make `ROUND_TRIPS` round trips between two nodes under load. No connection may break, and every
//! byte is verified.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use api::Exit;
use tests::fixture::text;
use tests::iperf::must_have_flowed;
use tests::load::{echo, http, memcached, redis};
use tests::programs::{
    go_echo, nginx_configuration, python_echo, python_https, shells, static_rust_echo, write_pattern,
};
use tests::signals::uninterrupted;
use tests::{Fixture, Load};

const PORT: u16 = 7000;

fn round_trips() -> usize {
    std::env::var("ROUND_TRIPS").map_or(1, |text| text.parse().expect("ROUND_TRIPS is a number"))
}

/// Migrates a server back and forth under load.
fn survives(fixture: &Fixture, name: &str, load: Load) {
    load.must_progress();
    let mut failed = None;
    for hop in 0..round_trips() * 2 {
        let (from, to) = if hop % 2 == 0 { ("A", "B") } else { ("B", "A") };
        if let Err(error) = fixture.lab.move_job(name, from, to) {
            failed = Some(format!("move {}: {error:#}\n{}", hop + 1, fixture.state_logs()));
            break;
        }
        if let Err(panic) = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| load.must_progress())) {
            let reason = panic.downcast_ref::<String>().cloned().unwrap_or_default();
            failed = Some(format!("after move {}: {reason}", hop + 1));
            break;
        }
    }
    let outcome = load.stop();
    assert!(failed.is_none(), "{}\n{outcome:?}\n{}", failed.unwrap_or_default(), fixture.state_logs());
    let steps = outcome.unwrap_or_else(|errors| panic!("{errors}\n{}", fixture.logs("A", name)));
    assert!(steps > 0);
}

fn echo_survives(fixture: &Fixture, name: &str, argv: &[&str]) {
    let server = fixture.serve(name, argv, PORT);
    let load = Load::start(|| fixture.client(), 4, move |number, shared| echo(server, number + 1, shared));
    survives(fixture, name, load);
}

fn http_load(fixture: &Fixture, server: SocketAddr) -> Load {
    Load::start(|| fixture.client(), 2, move |_, shared| http(server, "/file", 9, 3 << 20, shared))
}

#[test]
fn redis_server() {
    let fixture = Fixture::new();
    let server = fixture.serve_redis();
    let load = Load::start(|| fixture.client(), 4, move |number, shared| redis(server, number + 1, shared));
    survives(&fixture, "redis", load);
}

#[test]
#[ignore = "slow: one more server"]
fn memcached_with_its_threads() {
    let fixture = Fixture::new();
    let argv = ["memcached", "-u", "root", "-l", "0.0.0.0", "-p", &PORT.to_string(), "-U", "0"];
    let server = fixture.serve("memcached", &argv, PORT);
    let load = Load::start(|| fixture.client(), 4, move |number, shared| memcached(server, number + 1, shared));
    survives(&fixture, "memcached", load);
}

#[test]
#[ignore = "slow: one more server"]
fn python_http_server() {
    let fixture = Fixture::new();
    write_pattern(fixture.path("file"), 9, 3 << 20);
    let argv = ["python3", "-m", "http.server", &PORT.to_string(), "--directory", &fixture.path("")];
    let server = fixture.serve("http", &argv, PORT);
    let load = http_load(&fixture, server);
    survives(&fixture, "http", load);
}

/// The TLS servers from Python's documentation, whose ssl module calls recv(2) on the listening socket.
#[test]
#[ignore = "slow: one more server"]
fn python_https_servers() {
    const ASK: &str = r"
import socket, ssl, sys
context = ssl.create_default_context(cafile=sys.argv[1])
def ask(port, request):
    with socket.create_connection((sys.argv[2], port), timeout=30) as plain:
        with context.wrap_socket(plain, server_hostname='localhost') as secure:
            secure.sendall(request)
            return b''.join(iter(lambda: secure.recv(1000), b''))
port = int(sys.argv[3])
print(ask(port, b'GET /file HTTP/1.0\r\n\r\n').split(b'\r\n\r\n')[1], ask(port + 1, b'echo'))
";
    let fixture = Fixture::new();
    std::fs::write(fixture.path("file"), "content").expect("the test's directory");
    let script = python_https(&fixture);
    let server = fixture.run("A", "https", &["python3", &script, &fixture.path(""), &PORT.to_string()]).address;
    let ask = |when: &str| {
        let arguments = [&fixture.path("cert.pem"), &server.to_string(), &PORT.to_string()];
        let output =
            fixture.start_in_client(&[&["python3", "-c", ASK][..], &arguments.map(String::as_str)].concat()).output();
        let said = text(&output.stdout);
        assert_eq!(said.trim(), "b'content' b'echo'", "{when}: {}{}", text(&output.stderr), fixture.logs("A", "https"));
    };
    fixture.wait_for_log("A", "https", "the client got HTTP/1.0 200 OK");
    fixture.wait_for_log("A", "https", "ready");
    fixture.move_job("https", "A", "B");
    let mut said = String::new();
    let mut stream = fixture.connect((server, PORT + 2).into()).expect("it listens");
    stream.read_to_string(&mut said).expect("what a read of the listener says");
    assert_eq!(said, "ENOTCONN");
    ask("after a move");
    fixture.move_process("https", "B", "A");
    ask("with home-routed sockets");
    fixture.move_process("https", "A", "B");
    fixture.move_job("https", "B", "A");
    ask("back again");
}

#[test]
#[ignore = "slow: one more server"]
fn python_asyncio_echo() {
    let fixture = Fixture::new();
    let script = python_echo(&fixture);
    echo_survives(&fixture, "asyncio", &["python3", &script, &PORT.to_string()]);
}

#[test]
#[ignore = "slow: one more server"]
fn static_threaded_rust_echo() {
    let fixture = Fixture::new();
    let program = static_rust_echo(&fixture);
    echo_survives(&fixture, "rust", &[&program, &PORT.to_string()]);
}

#[test]
fn static_go_echo_server() {
    let fixture = Fixture::new();
    let program = go_echo(&fixture);
    echo_survives(&fixture, "go", &[&program, &PORT.to_string()]);
}

#[test]
#[ignore = "slow: one more server"]
fn nginx_in_a_single_process() {
    let fixture = Fixture::new();
    write_pattern(fixture.path("file"), 9, 3 << 20);
    let configuration = nginx_configuration(&fixture, PORT);
    let argv = ["nginx", "-c", &configuration, "-g", "daemon off; master_process off;"];
    let server = fixture.serve("nginx", &argv, PORT);
    let load = http_load(&fixture, server);
    survives(&fixture, "nginx", load);
}

#[test]
fn daemonized_nginx_migrates_and_exits_on_sigterm() {
    let fixture = Fixture::new();
    write_pattern(fixture.path("file"), 9, 3 << 20);
    let configuration = nginx_configuration(&fixture, PORT);
    let server = fixture.serve("nginx", &["nginx", "-c", &configuration], PORT);
    let load = http_load(&fixture, server);
    survives(&fixture, "nginx", load);
    let _ = fixture.migd_output("B", &["kill", "nginx"]);
    assert_eq!(fixture.wait_for_end("nginx"), Exit::Code(0));
}

#[test]
#[ignore = "slow: a variant of the daemonized server"]
fn background_server_of_a_shell_that_exits_during_migrations() {
    let fixture = Fixture::new();
    let script = python_echo(&fixture);
    let command = format!("python3 {script} {PORT} & read line < {}; exit 7", fixture.path("end"));
    let fifo = std::process::Command::new("mkfifo").arg(fixture.path("end")).status().expect("mkfifo");
    assert!(fifo.success());
    let server = fixture.serve("echo", &["sh", "-c", &command], PORT);
    let load = Load::start(|| fixture.client(), 4, move |number, shared| echo(server, number + 1, shared));
    let told = std::thread::spawn({
        let end = fixture.path("end");
        move || {
            // At some point during the migrations.
            std::thread::sleep(Duration::from_millis(500));
            std::fs::write(end, "now")
        }
    });
    survives(&fixture, "echo", load);
    told.join().expect("no panic").expect("the shell reads");
    let deadline = Instant::now() + Duration::from_secs(30);
    while !fixture.migd_output("A", &["inspect", "echo"]).contains("the main process has exited") {
        assert!(Instant::now() < deadline, "the shell does not end\n{}", fixture.state_logs());
        std::thread::sleep(Duration::from_millis(50));
    }
    // The kill reaches the remaining processes, even when it is sent through another node.
    let _ = fixture.migd_output("B", &["kill", "-s", "KILL", "echo"]);
    assert_eq!(fixture.wait_for_end("echo"), Exit::Code(7));
}

/// Reads until the received text ends with `end`.
fn read_until(stream: &mut TcpStream, end: &str) -> String {
    let mut seen = String::new();
    let mut buffer = [0; 4096];
    while !seen.ends_with(end) {
        let length =
            uninterrupted(|| stream.read(&mut buffer)).unwrap_or_else(|error| panic!("{error} after {seen:?}"));
        assert!(length > 0, "the end after {seen:?}");
        seen.push_str(&text(&buffer[..length]));
    }
    seen
}

#[test]
#[ignore = "slow: repeats the shell of `migd exec`"]
fn shell_on_a_terminal_with_its_jobs() {
    let fixture = Fixture::new();
    let script = shells(&fixture);
    let server = fixture.serve("shells", &["python3", &script, &PORT.to_string()], PORT);
    let mut stream = fixture.connect(server).expect("it serves");
    let mut say = |line: &str, end: &str| {
        stream.write_all(line.as_bytes()).unwrap_or_else(|error| panic!("{line:?}: {error}"));
        read_until(&mut stream, end)
    };
    say("", "$ ");
    let terminal = say("tty\n", "$ ");
    assert!(terminal.contains("/dev/pts/"), "{terminal:?}");
    say("stty rows 33 cols 77\n", "$ ");
    let mut hops = 0;
    fixture.back_and_forth("shells", 3, |_| {
        hops += 1;
        match hops % 2 {
            // The next migration finds a half-typed line, and a stopped child whose stop the shell has already seen.
            1 => {
                say("cat\n", "cat\r\n");
                say("one\n", "one\r\none\r\n");
                let stopped = say("\x1a", "$ ");
                assert!(stopped.contains("Stopped"), "{stopped:?}");
                say("ec", "ec");
            }
            _ => {
                assert_eq!(say("ho $((6 * 7))\n", "$ "), "ho $((6 * 7))\r\n42\r\n$ ");
                assert_eq!(say("tty\n", "$ "), terminal);
                assert_eq!(say("stty size\n", "$ "), "stty size\r\n33 77\r\n$ ");
                say("fg\n", "fg\r\ncat\r\n");
                say("two\n", "two\r\ntwo\r\n");
                assert_eq!(say("\x03", "$ "), "^C\r\n$ ");
            }
        }
    });
}

#[test]
#[ignore = "slow: saturates the CPUs"]
fn iperf3_server_in_the_middle_of_a_run_in_each_direction() {
    let fixture = Fixture::new();
    // iperf3 would treat a readiness probe as a failed test.
    let job = fixture.run("A", "iperf", &["iperf3", "-s", "-p", &PORT.to_string(), "--forceflush"]);
    let server = SocketAddr::new(job.address.into(), PORT);
    for (reverse, ready) in [(false, "(test #1)"), (true, "(test #2)")] {
        // Between two tests it has no listener.
        fixture.wait_for_log("A", "iperf", ready);
        let (address, port) = (server.ip().to_string(), PORT.to_string());
        let mut argv = vec!["iperf3", "-c", &address, "-p", &port, "-t", "6", "-J"];
        argv.extend(reverse.then_some("-R"));
        let client = fixture.start_in_client(&argv);
        for _ in 0..2 {
            std::thread::sleep(Duration::from_millis(400));
            fixture.move_job("iperf", "A", "B");
            std::thread::sleep(Duration::from_millis(400));
            fixture.move_job("iperf", "B", "A");
        }
        let output = client.output();
        must_have_flowed(&output, &fixture, reverse);
    }
}
