//! The servers that speak the protocol of `migd bench resident`: that program itself, and a JVM.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::require;
use lab_servers::{PEER_PORT, echo};

use super::{Request, Service, run};
use crate::downtime::workload::Point;
use crate::programs::Program;
use crate::resident::{Size, VERIFY, WORK_DONE};
use crate::stack::Stack;
use crate::stream::connect;
use crate::testbed::{Server, Testbed};

/// Number of threads that open connections. A single one would wait for each handshake.
const OPENERS: u32 = 8;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const JVM_LIVE_PERCENT: u32 = 30;
const JVM_ALLOCATION_MB_S: &str = "200";

struct Echo<'testbed> {
    testbed: &'testbed Testbed,
    address: SocketAddr,
    works: bool,
    idle: Vec<TcpStream>,
    active: Option<Traffic>,
}

pub(super) fn synthetic<'testbed>(
    testbed: &'testbed Testbed,
    stack: Stack,
    name: &str,
    point: Point,
) -> anyhow::Result<(Server<'testbed>, Box<dyn Service + 'testbed>)> {
    let server = testbed.start(stack, name, Program::Resident(point.size))?;
    // The server listens once its memory is filled.
    testbed.wait_until_listening(server.address())?;
    let mut idle = open_many(testbed, server.address(), point.connections - 1).context("can't open the connections")?;
    let active = Vec::from_iter(idle.drain(..point.size.active(point.connections - 1) as usize));
    let active = (!active.is_empty()).then(|| Traffic::start(active));
    let service = Echo { testbed, address: server.address(), works: point.size.writes(), idle, active };
    Ok((server, Box::new(service)))
}

pub(super) fn jvm<'testbed>(
    testbed: &'testbed Testbed,
    name: &str,
    heap_mb: u32,
) -> anyhow::Result<(Server<'testbed>, Box<dyn Service + 'testbed>)> {
    require("javac", "default-jdk-headless")?;
    let source = testbed.files().join("Allocator.java");
    std::fs::write(&source, include_str!("Allocator.java"))?;
    run(Command::new("javac").arg(&source))?;
    let (least, most) = (format!("-Xms{heap_mb}m"), format!("-Xmx{heap_mb}m"));
    let (classes, port) = (testbed.files().display().to_string(), PEER_PORT.to_string());
    let live_mb = (heap_mb / 100 * JVM_LIVE_PERCENT).max(1).to_string();
    let argv = ["java", &least, &most, "-cp", &classes, "Allocator", &port, &live_mb, JVM_ALLOCATION_MB_S];
    let server = testbed.start_command(name, &[], &argv, PEER_PORT)?;
    testbed.wait_until_listening(server.address())?;
    let service = Echo { testbed, address: server.address(), works: true, idle: Vec::new(), active: None };
    Ok((server, Box::new(service)))
}

impl Echo<'_> {
    /// Uses a new connection, so that the server migrates with exactly the stated number of them.
    fn query(&self, request: u8) -> io::Result<u64> {
        let mut socket = self.testbed.client()?.run(|| open(self.address))?;
        socket.write_all(&[request])?;
        let mut response = [0; 8];
        socket.read_exact(&mut response)?;
        Ok(u64::from_be_bytes(response))
    }
}

impl Service for Echo<'_> {
    fn connect(&self) -> anyhow::Result<Request> {
        let socket = self.testbed.client()?.run(|| open(self.address))?;
        Ok(Box::new(move || echo::once(&socket)))
    }

    fn work_done(&mut self) -> anyhow::Result<Option<u64>> {
        Ok(self.works.then(|| self.query(WORK_DONE)).transpose()?)
    }

    fn verify(&mut self, _node: &str) -> anyhow::Result<()> {
        self.idle.iter().try_for_each(echo::once).context("an idle connection broke during the migration")?;
        ensure!(self.active.as_ref().is_none_or(Traffic::works), "an active connection broke during the migration");
        let errors = self.query(VERIFY)?;
        ensure!(errors == 0, "the server's memory is corrupt: {errors} errors");
        Ok(())
    }
}

/// A thread that keeps using connections, one after another, until this value is dropped.
struct Traffic(Sender<Sender<()>>);

impl Traffic {
    fn start(connections: Vec<TcpStream>) -> Traffic {
        let (traffic, checks) = mpsc::channel::<Sender<()>>();
        std::thread::spawn(move || {
            loop {
                let check = checks.recv_timeout(Size::ACTIVE_PERIOD);
                if matches!(check, Err(RecvTimeoutError::Disconnected))
                    || connections.iter().try_for_each(echo::once).is_err()
                {
                    return;
                }
                let _ = check.map(|check| check.send(()));
            }
        });
        Traffic(traffic)
    }

    /// Whether every connection echoes once more.
    fn works(&self) -> bool {
        let (check, result) = mpsc::channel();
        self.0.send(check).is_ok() && result.recv().is_ok()
    }
}

pub(super) fn open(server: SocketAddr) -> io::Result<TcpStream> {
    let socket = connect(server)?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    Ok(socket)
}

/// Opens connections, and has each echo once.
fn open_many(testbed: &Testbed, server: SocketAddr, count: u32) -> io::Result<Vec<TcpStream>> {
    let client = &testbed.client()?;
    let open_one = |_| open(server).and_then(|socket| echo::once(&socket).map(|()| socket));
    let open_share = |opener: u32| (opener..count).step_by(OPENERS as usize).map(open_one).collect();
    let opened: io::Result<Vec<Vec<TcpStream>>> = std::thread::scope(|scope| {
        let openers: Vec<_> =
            (0..OPENERS).map(|opener| scope.spawn(move || client.run(|| open_share(opener)))).collect();
        let panicked = |_| Err(io::Error::other("a thread that opens connections panicked"));
        openers.into_iter().map(|opener| opener.join().unwrap_or_else(panicked)).collect()
    });
    Ok(opened?.into_iter().flatten().collect())
}
