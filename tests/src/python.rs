//! A job that runs the Python which a test sends it, so that it holds exactly the files that the test wants.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};

use crate::cli::expect;
use crate::fixture::Fixture;

/// The program.
pub const SOURCE: &str = include_str!("../programs/evaluate.py");
/// The port on which it listens.
pub const PORT: u16 = 7200;

/// The job, and the connection over which it is driven.
#[derive(Debug)]
pub struct Python {
    name: String,
    control: BufReader<TcpStream>,
}

impl Python {
    /// Starts it on a node with these options of `migd run`.
    ///
    /// # Panics
    /// When it doesn't start.
    #[must_use]
    pub fn start(fixture: &Fixture, node: &str, name: &str, options: &[&str]) -> Python {
        Python::start_in(fixture, node, name, "/", options)
    }

    /// As [`Python::start`], in a working directory.
    ///
    /// # Panics
    /// When it doesn't start.
    #[must_use]
    pub fn start_in(fixture: &Fixture, node: &str, name: &str, directory: &str, options: &[&str]) -> Python {
        let arguments =
            [&["run", "-d", "-w", directory, "--name", name], options, &["--", "/usr/bin/python3", "-c", SOURCE]]
                .concat();
        expect(fixture, node, &arguments, 0);
        Python::connect(fixture, node, name)
    }

    /// Connects to one that has been started.
    ///
    /// # Panics
    /// When it doesn't serve.
    #[must_use]
    pub fn connect(fixture: &Fixture, node: &str, name: &str) -> Python {
        let jobs = fixture.lab.jobs(node).expect("the daemon responds");
        let job = jobs.iter().find(|job| job.name == name && job.exit.is_none()).expect("it runs");
        let server = SocketAddr::new(job.address.into(), PORT);
        fixture.wait_until_it_serves(name, server);
        Python::over(name, fixture.connect(server).expect("it just served"))
    }

    /// Drives one over this connection.
    #[must_use]
    pub fn over(name: &str, control: TcpStream) -> Python {
        Python { name: name.to_owned(), control: BufReader::new(control) }
    }

    /// Runs statements, and returns the text of the last if it is an expression.
    ///
    /// # Panics
    /// When they raise an exception.
    pub fn run(&mut self, source: &str) -> String {
        let request = format!("{}\n", serde_json::Value::from(source));
        let mut line = String::new();
        let exchange =
            self.control.get_mut().write_all(request.as_bytes()).and_then(|()| self.control.read_line(&mut line));
        exchange.unwrap_or_else(|error| panic!("{source}: {error}"));
        let response: serde_json::Value = serde_json::from_str(&line).unwrap_or_default();
        response["ok"].as_str().unwrap_or_else(|| panic!("{source}: {line}")).to_owned()
    }

    /// Kills it, and waits until its name and its volumes are free.
    ///
    /// # Panics
    /// When it doesn't exit.
    pub fn kill(self, fixture: &Fixture) {
        expect(fixture, "A", &["kill", "-s", "KILL", &self.name], 0);
        // This returns when the job's record is gone.
        expect(fixture, "A", &["logs", "-f", &self.name], 0);
        expect(fixture, "A", &["rm", &self.name], 0);
    }
}
