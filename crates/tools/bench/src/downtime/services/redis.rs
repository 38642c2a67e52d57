//! redis, while redis-benchmark overwrites random keys as fast as it can.

use std::io;
use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context, bail, ensure};
use lab::demo::redis::{Connection, Reply, encode};
use lab::require;

use super::{Load, Request, Service};
use crate::programs::Program;
use crate::stack::Stack;
use crate::testbed::{Server, Testbed};

/// With its key and overhead, a value takes about 1 KiB.
pub(super) const VALUE_BYTES: usize = 880;
pub(super) const KEYS_PER_MB: u32 = 1024;
const COUNTER: &str = "counter";

struct Redis<'testbed> {
    testbed: &'testbed Testbed,
    address: SocketAddr,
    control: Connection,
    keys: i64,
    load: Load,
}

pub(super) fn start<'testbed>(
    testbed: &'testbed Testbed,
    name: &str,
    data_mb: u32,
) -> anyhow::Result<(Server<'testbed>, Box<dyn Service + 'testbed>)> {
    require("redis-benchmark", "redis-tools")?;
    let server = testbed.start(Stack::Migd, name, Program::Redis)?;
    let address = server.address();
    testbed.wait_until_listening(address)?;
    let mut control = testbed.client()?.run(|| Connection::open(address))?;
    control.increment(COUNTER)?;
    let keys = u64::from(data_mb) * u64::from(KEYS_PER_MB);
    let value = [b'x'; VALUE_BYTES];
    for first in (0..keys).step_by(KEYS_PER_MB as usize) {
        // The keys that redis-benchmark uses.
        let set = |key: u64| encode(&[b"SET", format!("key:{key:012}").as_bytes(), &value]);
        control.send(&(first..first + u64::from(KEYS_PER_MB)).map(set).collect::<Vec<_>>().concat())?;
        (0..KEYS_PER_MB).try_for_each(|_| control.reply().map(drop))?;
        testbed.check()?;
    }
    let mut command = Command::new("redis-benchmark");
    command.args(["-h", &address.ip().to_string(), "-t", "set", "-c", "4", "-n", "2000000000", "-q"]);
    command.args(["-r", &keys.to_string(), "-d", &VALUE_BYTES.to_string()]);
    let load = Load::start(testbed, &mut command)?;
    Ok((server, Box::new(Redis { testbed, address, control, keys: i64::try_from(keys)? + 1, load })))
}

impl Service for Redis<'_> {
    fn connect(&self) -> anyhow::Result<Request> {
        let mut connection = self.testbed.client()?.run(|| Connection::open(self.address))?;
        let mut expected = connection.increment(COUNTER)?;
        Ok(Box::new(move || {
            expected += 1;
            match connection.increment(COUNTER)? {
                value if value == expected => Ok(()),
                value => Err(io::Error::other(format!("the counter is {value} instead of {expected}"))),
            }
        }))
    }

    fn work_done(&mut self) -> anyhow::Result<Option<u64>> {
        let Reply::Bulk(Some(text)) = self.control.command(&[b"INFO", b"stats"])? else { bail!("INFO failed") };
        let text = String::from_utf8_lossy(&text);
        let count = text.lines().find_map(|line| line.strip_prefix("total_commands_processed:"));
        Ok(Some(count.context("INFO has no count of commands")?.parse()?))
    }

    fn verify(&mut self, _node: &str) -> anyhow::Result<()> {
        let keys = self.control.command(&[b"DBSIZE"])?;
        ensure!(keys == Reply::Integer(self.keys), "redis has {keys:?} keys instead of {}", self.keys);
        self.load.check()
    }
}
