//! A server that runs as a job.

use std::io::{Read, Write};
use std::net::SocketAddr;

use tests::Fixture;
use tests::cli::expect;

/// The port of the servers that have no usual one.
pub const PORT: u16 = 7000;

pub struct Job {
    pub name: &'static str,
    pub node: &'static str,
    pub address: SocketAddr,
}

impl Job {
    /// Starts a shell script with these options of `migd run`, and doesn't wait for it.
    pub fn start(
        fixture: &Fixture,
        node: &'static str,
        name: &'static str,
        port: u16,
        options: &str,
        script: &str,
    ) -> Job {
        let line = format!("run -d --name {name} -w / {options} -- sh -ec");
        expect(fixture, node, &Vec::from_iter(line.split_whitespace().chain([script])), 0);
        Job::find(fixture, node, name, port)
    }

    /// Looks up a job that must be running on this node.
    pub fn find(fixture: &Fixture, node: &'static str, name: &'static str, port: u16) -> Job {
        let jobs = fixture.lab.jobs(node).expect("the list of jobs");
        let job = jobs.iter().find(|job| job.name == name && job.node == node && job.exit.is_none());
        let job = job.unwrap_or_else(|| panic!("{name} doesn't run on node {node}: {jobs:?}"));
        Job { name, node, address: (job.address, port).into() }
    }

    /// Runs a command in the job, and returns its standard output.
    pub fn exec(&self, fixture: &Fixture, command: &[&str]) -> String {
        fixture.migd_output(self.node, &[&["exec", self.name, "--"], command].concat())
    }

    /// The whole response to a request on a new connection.
    pub fn exchange(&self, fixture: &Fixture, request: &str) -> String {
        let (mut stream, mut response) = (fixture.connect(self.address).expect(self.name), String::new());
        stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut response)).expect(self.name);
        response
    }
}

/// Checks a job before its first migration and after each, and may keep connections in between.
pub type Session = Box<dyn FnMut(&Fixture, &Job)>;
