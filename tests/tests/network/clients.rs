//! Unmodified clients run as jobs, connect to a server in the client's namespace, and migrate during a transfer.

use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::time::Duration;

use api::Exit;
use sha2::{Digest, Sha256};
use tests::Fixture;
use tests::fixture::{REDIS, REDIS_PORT};
use tests::pattern::Pattern;
use tests::wait::wait_until;

fn must_have_succeeded(fixture: &Fixture, name: &str, node: &str) {
    let exit = fixture.wait_for_end(name);
    assert_eq!(exit, Exit::Code(0), "{}\n{}", fixture.logs(node, name), fixture.state_logs());
}

#[test]
fn curl_in_the_middle_of_a_download() {
    const SIZE: usize = 48 << 20;
    let fixture = Fixture::new();
    let server = SocketAddr::new(IpAddr::V4(fixture.client_address()), 8080);
    let listener = fixture.client().run(|| TcpListener::bind(server)).expect("a free port");
    // Send slowly, and hold back the last chunk until all migrations are done.
    let (moved, all_moved) = std::sync::mpsc::channel::<()>();
    let serving = std::thread::spawn(move || -> std::io::Result<[u8; 32]> {
        let (stream, _) = listener.accept()?;
        let mut stream = BufReader::new(stream);
        let mut line = String::new();
        while {
            line.clear();
            stream.read_line(&mut line)?
        } > 2
        {}
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {SIZE}\r\nConnection: close\r\n\r\n");
        stream.get_mut().write_all(head.as_bytes())?;
        let (mut pattern, mut hasher) = (Pattern::new(5), Sha256::new());
        for left in (0..SIZE / (256 << 10)).rev() {
            if left == 0 {
                // The sender is dropped after the migrations, or when the test fails.
                let _ = all_moved.recv();
            }
            let piece = pattern.take(256 << 10);
            hasher.update(&piece);
            stream.get_mut().write_all(&piece)?;
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(hasher.finalize().into())
    });
    let file = fixture.path("downloaded");
    let _ = fixture.run("A", "curl", &["curl", "--silent", "--show-error", "-o", &file, &format!("http://{server}/")]);
    for (from, to) in [("A", "B"), ("B", "A"), ("A", "B")] {
        std::thread::sleep(Duration::from_millis(500));
        fixture.move_job("curl", from, to);
    }
    drop(moved);
    must_have_succeeded(&fixture, "curl", "B");
    let sent = serving.join().expect("no panic").expect("the whole file was sent");
    let received: [u8; 32] = Sha256::digest(std::fs::read(&file).expect("the file")).into();
    assert_eq!(sent, received);
}

#[test]
#[ignore = "slow: one more client"]
fn redis_cli_in_the_middle_of_its_work() {
    let fixture = Fixture::new();
    let _server = fixture.start_in_client(&REDIS);
    let address = fixture.client_address().to_string();
    fixture.wait_until_it_serves("redis", SocketAddr::new(IpAddr::V4(fixture.client_address()), REDIS_PORT));
    let _ = fixture.run("A", "cli", &["redis-cli", "-h", &address, "-r", "-1", "INCR", "counter"]);
    let counter = || fixture.sh("client1", &format!("redis-cli -h {address} GET counter")).trim().parse().unwrap_or(0);
    let wait_for_more = || {
        for _ in 0..13 {
            let before = counter();
            wait_until("the client makes progress", || counter() > before + 1000);
        }
    };
    wait_for_more();
    for (from, to) in [("A", "B"), ("B", "A")] {
        fixture.move_job("cli", from, to);
        wait_for_more();
    }
    let _ = fixture.migd_output("A", &["kill", "-s", "KILL", "cli"]);
    assert_eq!(fixture.wait_for_end("cli"), Exit::Signal(9));
    let output = fixture.migd_output("A", &["logs", "cli"]);
    let expected: String = (1..=output.lines().count()).map(|number| format!("{number}\n")).collect();
    assert!(output.lines().count() + 1 >= counter(), "the end of the output is missing");
    assert!(output == expected, "{} bytes instead of {}", output.len(), expected.len());
}

#[test]
#[ignore = "slow: saturates the CPUs"]
fn iperf3_in_the_middle_of_a_run_in_each_direction() {
    let fixture = Fixture::new();
    let address = fixture.client_address().to_string();
    let _server = fixture.start_in_client(&["iperf3", "-s"]);
    for (name, reverse) in [("iperf-send", None), ("iperf-receive", Some("-R"))] {
        wait_until("the server listens", || fixture.sh("client1", "ss -ltn").contains(":5201"));
        // Several times as long as the migrations take. iperf3 succeeds only if it runs to the end.
        let mut argv = vec!["iperf3", "-c", &address, "-t", "15", "-J"];
        argv.extend(reverse);
        let _ = fixture.run("A", name, &argv);
        for (from, to) in [("A", "B"), ("B", "A"), ("A", "B")] {
            std::thread::sleep(Duration::from_millis(200));
            fixture.move_job(name, from, to);
        }
        must_have_succeeded(&fixture, name, "B");
        let text = fixture.migd_output("B", &["logs", name]);
        let result: serde_json::Value = serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
        let received = result["end"]["sum_received"]["bytes"].as_f64().unwrap_or(0.0);
        assert!(result["error"].is_null() && received > 1e6, "{name}: {received} bytes: {}", result["error"]);
    }
}
