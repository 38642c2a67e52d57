//! A small echo server with a volume that holds one incompressible file.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::Context;

use super::{Request, Service, echo, run};
use crate::downtime::workload::SMALLEST;
use crate::programs::Program;
use crate::testbed::{Server, Testbed};

struct Volume<'testbed> {
    testbed: &'testbed Testbed,
    address: SocketAddr,
    directory: String,
    size_mb: u32,
}

pub(super) fn start<'testbed>(
    testbed: &'testbed Testbed,
    name: &str,
    size_mb: u32,
) -> anyhow::Result<(Server<'testbed>, Box<dyn Service + 'testbed>)> {
    let directory = testbed.files().join(name).display().to_string();
    testbed.lab().inside(testbed.first_node(), || std::fs::create_dir_all(&directory))?;
    let program = Program::Resident(SMALLEST.size);
    let argv = program.argv(testbed.files())?;
    let argv = Vec::from_iter(argv.iter().map(String::as_str));
    let server = testbed.start_command(name, &["--volume", &directory], &argv, program.port())?;
    let address = server.address();
    testbed.wait_until_listening(address)?;
    Ok((server, Box::new(Volume { testbed, address, directory, size_mb })))
}

impl Volume<'_> {
    fn sh(&self, node: &str, script: &str) -> std::io::Result<()> {
        self.testbed.lab().inside(node, || run(Command::new("sh").args(["-ec", script]).current_dir(&self.directory)))
    }
}

impl Service for Volume<'_> {
    fn connect(&self) -> anyhow::Result<Request> {
        let socket = self.testbed.client()?.run(|| echo::open(self.address))?;
        Ok(Box::new(move || lab_servers::echo::once(&socket)))
    }

    fn work_done(&mut self) -> anyhow::Result<Option<u64>> {
        Ok(None)
    }

    /// Replaces the file, so that an earlier copy on the target saves nothing.
    fn prepare(&mut self, node: &str) -> anyhow::Result<()> {
        let script =
            format!("rm -f data.*; head -c {}M /dev/urandom >data.$$; cksum data.* >sum; sync -f .", self.size_mb);
        self.sh(node, &script).context("can't fill the volume")
    }

    fn verify(&mut self, node: &str) -> anyhow::Result<()> {
        self.sh(node, "cksum data.* | cmp - sum").context("the volume is corrupt")
    }
}
