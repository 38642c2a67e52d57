//! The columns of the table: how a server starts, its clients, and its final check.

use std::net::SocketAddr;

use tests::Fixture;
use tests::fixture::text;
use tests::load::Shared;

use super::clients::Open;
use super::ledger::Ledger;
use crate::container_servers::registry::Registry;
use crate::container_servers::site::source;
use crate::job::{Job, PORT, Session};

/// A client of [`tests::load`]. The number is its seed.
pub type Worker = fn(SocketAddr, u64, &Shared) -> std::io::Result<()>;
/// The ledger is empty unless the server had a writer.
pub type Check = fn(&Fixture, &Job, &mut Ledger) -> anyhow::Result<()>;

#[derive(Default)]
enum Start {
    Script(String),
    Program(fn(&Fixture) -> String),
    #[default]
    Image,
}

#[derive(Default)]
pub struct Server {
    pub name: &'static str,
    port: u16,
    start: Start,
    options: &'static str,
    pub workers: Vec<Worker>,
    pub writer: Option<Open>,
    pub has_readers: bool,
    pub session: Option<fn(&Fixture, &Job) -> Session>,
    pub check: Option<Check>,
}

impl Server {
    /// A shell script that starts an installed program.
    pub fn script(name: &'static str, port: u16, script: &str) -> Server {
        Server { name, port, start: Start::Script(script.to_owned()), ..Server::default() }
    }

    /// A program on [`PORT`]. `prepare` builds or configures it, and returns its shell script.
    pub fn program(name: &'static str, prepare: fn(&Fixture) -> String) -> Server {
        Server { name, port: PORT, start: Start::Program(prepare), ..Server::default() }
    }

    /// An image of tests/images/build, from a registry that stops once the job has started.
    pub fn image(tag: &'static str, port: u16) -> Server {
        Server { name: tag, port, start: Start::Image, ..Server::default() }
    }

    /// Sets options of `migd run`.
    pub fn options(self, options: &'static str) -> Server {
        Server { options, ..self }
    }

    /// Adds clients that verify every byte.
    pub fn load<const N: usize>(self, workers: [Worker; N]) -> Server {
        Server { workers: workers.into(), ..self }
    }

    /// Adds a client that writes without interruption, and keeps a ledger.
    pub fn writer(self, open: Open) -> Server {
        Server { writer: Some(open), ..self }
    }

    /// Adds clients that read the writer's keys, and one that is idle until it compares them all at the end.
    pub fn readers(self) -> Server {
        Server { has_readers: true, ..self }
    }

    /// Adds a client that acts between the migrations.
    pub fn session(self, open: fn(&Fixture, &Job) -> Session) -> Server {
        Server { session: Some(open), ..self }
    }

    /// Sets the check that runs after the clients have stopped.
    pub fn then(self, check: Check) -> Server {
        Server { check: Some(check), ..self }
    }

    /// Starts the job, and doesn't wait until it serves.
    pub fn start(&self, fixture: &Fixture, node: &'static str) -> Job {
        let Server { name, port, options, .. } = *self;
        match &self.start {
            Start::Script(script) => Job::start(fixture, node, name, port, options, script),
            Start::Program(prepare) => Job::start(fixture, node, name, port, options, &prepare(fixture)),
            Start::Image => {
                let registry = Registry::start(fixture);
                registry.push(fixture, &source(name), name);
                let mut run = fixture.migd(node, &["run", "-d", "--name", name, "--image", &registry.name(name)]);
                registry.authorize(&mut run).args(options.split_whitespace()).current_dir("/");
                let output = fixture.lab.inside(node, || run.output()).expect("migd starts");
                assert!(output.status.success(), "{run:?}: {}", text(&output.stderr));
                Job::find(fixture, node, name, port)
            }
        }
    }
}
