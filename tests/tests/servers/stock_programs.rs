//! Programs with Debian's configuration migrate between nodes with their own disks, and need no options but their
//! volumes.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use tests::Fixture;
use tests::fixture::text;

const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
const JVM_PORT: u16 = 7000;

/// Runs `migd` at node A.
fn migd(fixture: &Fixture, arguments: &[&str]) {
    let output = fixture.migd("A", arguments).output().expect("migd starts");
    let said = text(&output.stdout) + &text(&output.stderr);
    assert!(output.status.success(), "migd {arguments:?}: {}\n{said}\n{}", output.status, fixture.state_logs());
}

/// Starts a server without waiting for it.
fn start(fixture: &Fixture, node: &str, name: &str, options: &[&str], argv: &[&str], port: u16) -> SocketAddr {
    let _id = fixture.migd_output(node, &[&["run", "-d", "--name", name, "-w", "/"], options, &["--"], argv].concat());
    let jobs = fixture.lab.jobs(node).unwrap_or_else(|error| panic!("{error:#}"));
    SocketAddr::new(jobs.iter().find(|job| job.name == name).expect("the job is listed").address.into(), port)
}

fn drain(fixture: &Fixture, node: &str) {
    migd(fixture, &["drain", node]);
    migd(fixture, &["undrain", node]);
    let jobs = fixture.lab.jobs(node).unwrap_or_else(|error| panic!("{error:#}"));
    assert!(jobs.iter().all(|job| job.node != node && job.exit.is_none()), "{jobs:?}");
}

/// Waits until a shell script succeeds on a node.
fn wait_until(fixture: &Fixture, node: &str, script: &str) {
    let deadline = Instant::now() + EVENT_TIMEOUT;
    while !fixture.try_sh(node, script).status.success() {
        assert!(
            Instant::now() < deadline,
            "{script} on node {node}\n{}",
            fixture.sh(node, "tail -n 30 /var/log/syslog")
        );
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// The whole response to a request on a new connection.
fn exchange(fixture: &Fixture, server: SocketAddr, request: &str) -> String {
    let mut stream = fixture.connect(server).unwrap_or_else(|error| panic!("{server}: {error}"));
    let mut response = String::new();
    let exchanged = stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut response));
    exchanged.unwrap_or_else(|error| panic!("{server}: {error}"));
    response
}

fn get(fixture: &Fixture, server: SocketAddr, mark: &str) {
    let response = exchange(fixture, server, &format!("GET /?{mark} HTTP/1.0\r\n\r\n"));
    assert!(response.lines().next().is_some_and(|status| status.ends_with("200 OK")), "{response}");
}

/// A JVM that runs programs/Counter.java.
struct Jvm {
    name: &'static str,
    server: SocketAddr,
    /// The count and the PID in its latest response.
    latest: Option<(u32, String)>,
}

impl Jvm {
    /// Installs the class in /srv of both nodes.
    fn compile(fixture: &Fixture) {
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/programs/Counter.java");
        fixture.sh("A", &format!("javac -J-XX:TieredStopAtLevel=1 -d /srv '{source}'"));
        let [compiled, copy] = ["A", "B"].map(|node| fixture.file_on(node, "/srv/Counter.class"));
        std::fs::copy(compiled, copy).expect("node B has /srv");
    }

    fn start(fixture: &Fixture, node: &str, name: &'static str, options: &[&str]) -> Jvm {
        let argv = ["java", "-cp", "/srv", "Counter", name, &JVM_PORT.to_string()];
        Jvm { name, server: start(fixture, node, name, options, &argv, JVM_PORT), latest: None }
    }

    /// Checks that it is the same process and has its own hsperfdata file. Returns its PID.
    fn check(&mut self, fixture: &Fixture) -> String {
        if self.latest.is_none() {
            fixture.wait_until_it_serves(self.name, self.server);
        }
        let response = exchange(fixture, self.server, "");
        let [count, pid, "own"] = response.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{}: {response}", self.name)
        };
        let now = (count.parse().expect("a count"), pid.to_owned());
        if let Some((count, pid)) = self.latest.replace(now.clone()) {
            assert_eq!(now, (count + 1, pid), "{}", self.name);
        }
        now.1
    }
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

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn one_drain_migrates_nginx_a_jvm_gunicorn_and_postfix() {
    let fixture = Fixture::new();
    let nginx = start(&fixture, "A", "nginx", &[], &["nginx", "-g", "daemon off;"], 80);
    let argv = "gunicorn --bind 0.0.0.0:8000 --workers 2 --log-syslog --log-syslog-to unix:///dev/log#dgram \
                wsgiref.simple_server:demo_app";
    let gunicorn = start(&fixture, "A", "gunicorn", &[], &argv.split(' ').collect::<Vec<_>>(), 8000);
    let volumes = ["-v", "/var/spool/postfix", "-v", "/var/lib/postfix", "-v", "/var/mail"];
    let script = "/usr/lib/postfix/configure-instance.sh && exec postfix start-fg";
    let postfix = start(&fixture, "A", "postfix", &volumes, &["sh", "-c", script], 25);
    Jvm::compile(&fixture);
    let mut jvm = Jvm::start(&fixture, "A", "jvm", &[]);
    for (name, server) in [("nginx", nginx), ("gunicorn", gunicorn), ("postfix", postfix)] {
        fixture.wait_until_it_serves(name, server);
    }
    let mut session = Smtp::open(&fixture, postfix);
    let mut mails = 0;
    for (round, node) in ["A", "B", "A"].into_iter().enumerate() {
        let mark = format!("round-{round}");
        get(&fixture, nginx, &mark);
        wait_until(&fixture, node, &format!("grep -q {mark} /var/log/nginx/access.log"));
        get(&fixture, gunicorn, &mark);
        wait_until(&fixture, node, &format!("grep -q 'gunicorn.*{mark}' /var/log/syslog"));
        jvm.check(&fixture);
        Smtp::open(&fixture, postfix).send(&format!("mail-{mails}"));
        mails += 1;
        let subjects = "grep -rh '^Subject: mail-' /var/mail";
        wait_until(&fixture, node, &format!("[ $({subjects} | sort -u | wc -l) = {mails} ]"));
        assert_eq!(fixture.sh(node, subjects).lines().count(), mails, "a mail was delivered twice");
        wait_until(&fixture, node, "grep -q 'postfix/local.*status=sent' /var/log/syslog");
        if round < 2 {
            // Some of these are still in the queue when the drain begins.
            for _ in 0..10 {
                session.send(&format!("mail-{mails}"));
                mails += 1;
            }
            drain(&fixture, node);
        }
    }
}

#[test]
#[ignore = "slow: starts several JVMs"]
fn jvms_with_the_same_pid_keep_their_own_hsperfdata() {
    let fixture = Fixture::new();
    Jvm::compile(&fixture);
    let mut jvms = [
        Jvm::start(&fixture, "A", "guest", &[]),
        Jvm::start(&fixture, "B", "resident", &[]),
        Jvm::start(&fixture, "A", "private", &["--private-tmp"]),
    ];
    let mut check = || jvms.each_mut().map(|jvm| jvm.check(&fixture));
    let [pid, others @ ..] = check();
    assert_eq!(others, [pid.as_str(); 2]);
    for (job, to) in
        [("guest", "B"), ("private", "B"), ("guest", "A"), ("resident", "A"), ("private", "A"), ("guest", "B")]
    {
        migd(&fixture, &["move", job, to]);
        check();
    }
}

#[test]
#[ignore = "slow: one more migration of PostgreSQL"]
fn a_tmpfs_keeps_the_pid_file_and_the_socket_of_postgresql_from_the_nodes() {
    let fixture = Fixture::new();
    let options = ["-v", "/var/lib/postgresql", "--tmpfs", "/run/postgresql"];
    let server =
        start(&fixture, "A", "db", &options, &["sh", "-ec", include_str!("../../programs/postgresql.sh")], 5432);
    let query = format!("psql -h {} -U postgres -Atc \"select pg_ls_dir('/run/postgresql') order by 1\"", server.ip());
    wait_until(&fixture, "A", &query);
    let files = fixture.sh("A", &query);
    assert!(files.contains("-main.pid") && files.contains(".s.PGSQL.5432.lock"), "{files}");
    for node in ["B", "A"] {
        migd(&fixture, &["move", "db", node]);
        assert_eq!(fixture.sh(node, &query), files);
        assert_eq!(fixture.sh(node, "find /run -path '/run/postgresql/*'"), "");
    }
}

/// squid opens its log with `fopen(path, "a+")`.
#[test]
fn a_log_that_is_open_for_reading_too_is_copied() {
    let fixture = Fixture::new();
    let script = "mkdir /var/log/proxy; exec 3<>/var/log/proxy/cache.log; echo first >&3; echo ready; exec sleep 1000";
    start(&fixture, "A", "proxy", &[], &["sh", "-ec", script], 0);
    fixture.wait_for_log("A", "proxy", "ready");
    for node in ["B", "A"] {
        migd(&fixture, &["move", "proxy", node]);
        assert_eq!(fixture.sh(node, "cat /var/log/proxy/cache.log"), "first\n");
    }
}
