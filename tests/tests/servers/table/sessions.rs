//! Clients that act between the migrations. Each function returns a [`Session`].

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use tests::Fixture;
use tests::fixture::{Process, text};
use tests::iperf::must_have_flowed;
use tests::signals::uninterrupted;
use tests::wait::wait_until;

use crate::job::{Job, Session};

/// Each HTTP request appears in a log of the job's node, in a line with `word`.
pub fn logged_requests(fixture: &Fixture, job: &Job, word: &'static str, log: &'static str) -> Session {
    fixture.wait_until_it_serves(job.name, job.address);
    let mut round = 0;
    Box::new(move |fixture, job| {
        round += 1;
        let response = job.exchange(fixture, &format!("GET /?round-{round} HTTP/1.0\r\n\r\n"));
        assert!(response.lines().next().is_some_and(|status| status.ends_with("200 OK")), "{response}");
        await_success(fixture, job, &format!("grep -q '{word}.*round-{round}' {log}"));
    })
}

/// Each mail is delivered once, whether its connection is new or has migrated.
pub fn mail(fixture: &Fixture, job: &Job) -> Session {
    fixture.wait_until_it_serves(job.name, job.address);
    let (mut lasting, mut mails) = (Smtp::open(fixture, job.address), 0);
    Box::new(move |fixture, job| {
        Smtp::open(fixture, job.address).send(&format!("mail-{mails}"));
        mails += 1;
        let subjects = "grep -rh '^Subject: mail-' /var/mail";
        await_success(fixture, job, &format!("[ $({subjects} | sort -u | wc -l) = {mails} ]"));
        assert_eq!(fixture.sh(job.node, subjects).lines().count(), mails, "a mail was delivered twice");
        await_success(fixture, job, "grep -q 'postfix/local.*status=sent' /var/log/syslog");
        // Some of these are still in the queue when the next migration begins.
        for _ in 0..10 {
            lasting.send(&format!("mail-{mails}"));
            mails += 1;
        }
    })
}

/// PostgreSQL keeps its files in /run, and its node doesn't see them.
pub fn private_run_directory(fixture: &Fixture, job: &Job) -> Session {
    let query =
        format!("psql -h {} -U postgres -Atc \"select pg_ls_dir('/run/postgresql') order by 1\"", job.address.ip());
    await_success(fixture, job, &query);
    let files = fixture.sh(job.node, &query);
    assert!(files.contains("-main.pid") && files.contains(".s.PGSQL.5432.lock"), "{files}");
    Box::new(move |fixture, job| {
        assert_eq!(fixture.sh(job.node, &query), files);
        assert_eq!(fixture.sh(job.node, "find /run -path '/run/postgresql/*'"), "");
    })
}

/// Writes a line to the FIFO `end` at some point during the migrations.
pub fn end_the_shell(fixture: &Fixture, _: &Job) -> Session {
    let fifo = fixture.path("end");
    std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(500));
        std::fs::write(fifo, "now\n").expect("the shell reads");
    });
    Box::new(|_, _| {})
}

/// Every other migration finds a half-typed line, and a stopped child whose stop the shell has already seen.
pub fn terminal(fixture: &Fixture, job: &Job) -> Session {
    fixture.wait_until_it_serves(job.name, job.address);
    let mut stream = fixture.connect(job.address).expect("it serves");
    let mut say = move |line: &str, end: &str| {
        stream.write_all(line.as_bytes()).unwrap_or_else(|error| panic!("{line:?}: {error}"));
        read_until(&mut stream, end)
    };
    say("", "$ ");
    let terminal = say("tty\n", "$ ");
    assert!(terminal.contains("/dev/pts/"), "{terminal:?}");
    say("stty rows 33 cols 77\n", "$ ");
    let mut has_stopped_child = false;
    Box::new(move |_, job| {
        if job.node == "B" {
            say("cat\n", "cat\r\n");
            say("one\n", "one\r\none\r\n");
            let stopped = say("\x1a", "$ ");
            assert!(stopped.contains("Stopped"), "{stopped:?}");
            say("ec", "ec");
            has_stopped_child = true;
        } else if has_stopped_child {
            assert_eq!(say("ho $((6 * 7))\n", "$ "), "ho $((6 * 7))\r\n42\r\n$ ");
            assert_eq!(say("tty\n", "$ "), terminal);
            assert_eq!(say("stty size\n", "$ "), "stty size\r\n33 77\r\n$ ");
            say("fg\n", "fg\r\ncat\r\n");
            say("two\n", "two\r\ntwo\r\n");
            assert_eq!(say("\x03", "$ "), "^C\r\n$ ");
        }
    })
}

/// Each round trip falls into a run of iperf3.
pub fn iperf3(reverse: bool) -> Session {
    let (mut client, mut runs) = (None::<Process>, 0);
    Box::new(move |fixture, job| {
        if job.node == "A" {
            if let Some(client) = client.take() {
                must_have_flowed(&client.output(), fixture, reverse);
            }
            runs += 1;
            // The server has no listener between two runs, and would treat a readiness probe as a failed run.
            fixture.wait_for_log("A", job.name, &format!("(test #{runs})"));
            let line = format!("iperf3 -c {} -t 10 -J", job.address.ip());
            client = Some(fixture.start_in_client(&Vec::from_iter(line.split(' ').chain(reverse.then_some("-R")))));
            wait_until("the run begins", || fixture.logs("A", job.name).matches("connected to").count() == runs);
        }
        // The transfer gains speed.
        std::thread::sleep(Duration::from_millis(400));
    })
}

/// Waits until a shell script succeeds on the job's node.
fn await_success(fixture: &Fixture, job: &Job, script: &str) {
    wait_until(&format!("`{script}` succeeds"), || fixture.try_sh(job.node, script).status.success());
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

/// An SMTP session.
struct Smtp(BufReader<TcpStream>);

impl Smtp {
    fn open(fixture: &Fixture, server: SocketAddr) -> Smtp {
        let mut session = Smtp(BufReader::new(fixture.connect(server).expect("postfix listens")));
        session.say("", "220");
        session.say("HELO client.invalid\r\n", "250");
        session
    }

    /// Sends a mail to a local user.
    fn send(&mut self, subject: &str) {
        self.say("MAIL FROM:<>\r\n", "250");
        self.say("RCPT TO:<www-data@localhost>\r\n", "250");
        self.say("DATA\r\n", "354");
        self.say(&format!("Subject: {subject}\r\n\r\n.\r\n"), "250");
    }

    fn say(&mut self, request: &str, code: &str) {
        let mut response = String::new();
        self.0.get_mut().write_all(request.as_bytes()).expect("the session is open");
        self.0.read_line(&mut response).expect("the session is open");
        assert!(response.starts_with(code), "{request}: {response}");
    }
}
