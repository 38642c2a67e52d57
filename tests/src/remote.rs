//! A server under migd whose sockets a test drives step by step, so that a connection can be put into any state.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};

use sha2::{Digest, Sha256};

use crate::fixture::Fixture;
use crate::pattern::Pattern;

const SOURCE: &str = include_str!("../programs/remote.py");
const CONTROL_PORT: u16 = 7100;
const TEST_PORT: u16 = 7101;

/// The server, running as a job on node A, and the connection over which it is driven.
#[derive(Debug)]
pub struct Remote {
    control: BufReader<TcpStream>,
    /// Where its test port is.
    pub server: SocketAddr,
}

impl Remote {
    /// Name of the job.
    pub const JOB: &'static str = "remote";

    /// Starts the server.
    ///
    /// # Panics
    /// When it does not serve.
    #[must_use]
    pub fn start(fixture: &Fixture) -> Remote {
        let script = fixture.path("remote.py");
        std::fs::write(&script, SOURCE).expect("the test's directory");
        let argv = ["python3", &script, &CONTROL_PORT.to_string(), &TEST_PORT.to_string()];
        let control = fixture.serve(Remote::JOB, &argv, CONTROL_PORT);
        let stream = fixture.connect(control).expect("it just served");
        Remote { control: BufReader::new(stream), server: SocketAddr::new(control.ip(), TEST_PORT) }
    }

    /// Sends a command and returns the response; see `programs/remote.py`.
    ///
    /// # Panics
    /// When the server reports an error or does not respond.
    pub fn ask(&mut self, command: &str) -> String {
        self.begin(command);
        self.answer(command)
    }

    /// Sends a command without waiting. [`Remote::answer`] reads the response.
    ///
    /// # Panics
    /// When the connection broke.
    pub fn begin(&mut self, command: &str) {
        let sent = self.control.get_mut().write_all(format!("{command}\n").as_bytes());
        sent.unwrap_or_else(|error| panic!("{command}: {error}"));
    }

    /// Reads the response to a command.
    ///
    /// # Panics
    /// When the server reports an error or does not respond.
    pub fn answer(&mut self, command: &str) -> String {
        let mut line = String::new();
        let read = self.control.read_line(&mut line);
        read.unwrap_or_else(|error| panic!("{command}: {error}"));
        assert!(!line.is_empty() && !line.starts_with("error"), "{command}: {line:?}");
        line.trim_end().to_owned()
    }

    /// Makes the server listen with this backlog.
    pub fn listen(&mut self, backlog: u32) {
        self.ask(&format!("listen {backlog}"));
    }

    /// Makes the server accept a connection, and returns the number by which commands refer to it.
    pub fn accept(&mut self) -> String {
        self.ask("accept")
    }

    /// Makes the server read the next `count` bytes of the pattern on connection `number`.
    ///
    /// # Panics
    /// When it got anything else.
    pub fn must_receive(&mut self, number: &str, pattern: &mut Pattern, count: usize) {
        let expected = pattern.take(count);
        let hash: String = Sha256::digest(&expected).iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(self.ask(&format!("recv {number} {count}")), format!("{count} {hash}"));
    }

    /// Asserts that the server reads end of file on connection `number`.
    ///
    /// # Panics
    /// When there is more.
    pub fn must_be_at_the_end(&mut self, number: &str) {
        let response = self.ask(&format!("recv {number} 1"));
        assert!(response.starts_with("0 "), "{response}");
    }
}
