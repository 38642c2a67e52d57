//! redis with incompressible values. Each request of the measuring client replaces one, and checks the old value.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::ensure;
use lab::demo::redis::{Connection, Reply, encode};

use super::redis::{KEYS_PER_MB, VALUE_BYTES};
use super::{Request, Service, random_bytes};
use crate::programs::Program;
use crate::stack::Stack;
use crate::testbed::{Server, Testbed};

struct PacedRedis<'testbed> {
    testbed: &'testbed Testbed,
    address: SocketAddr,
    control: Connection,
    /// The seed of each key's value.
    seeds: Arc<Mutex<Vec<u64>>>,
}

pub(super) fn start<'testbed>(
    testbed: &'testbed Testbed,
    name: &str,
    data_mb: u32,
) -> anyhow::Result<(Server<'testbed>, Box<dyn Service + 'testbed>)> {
    let server = testbed.start(Stack::Migd, name, Program::Redis)?;
    let address = server.address();
    testbed.wait_until_listening(address)?;
    let mut control = testbed.client()?.run(|| Connection::open(address))?;
    let mut seeds = Vec::new();
    for _ in 0..data_mb {
        let first = seeds.len();
        seeds.extend((0..KEYS_PER_MB).map(|_| fastrand::u64(..)));
        control.send(&Vec::from_iter((first..seeds.len()).map(|key| replace(key, seeds[key]))).concat())?;
        (0..KEYS_PER_MB).try_for_each(|_| control.reply().map(drop))?;
        testbed.check()?;
    }
    Ok((server, Box::new(PacedRedis { testbed, address, control, seeds: Arc::new(Mutex::new(seeds)) })))
}

fn replace(key: usize, seed: u64) -> Vec<u8> {
    encode(&[b"GETSET", key.to_string().as_bytes(), &random_bytes(seed, VALUE_BYTES)])
}

impl Service for PacedRedis<'_> {
    fn connect(&self) -> anyhow::Result<Request> {
        let mut connection = self.testbed.client()?.run(|| Connection::open(self.address))?;
        let seeds = Arc::clone(&self.seeds);
        Ok(Box::new(move || {
            let mut seeds = seeds.lock().unwrap_or_else(PoisonError::into_inner);
            let key = fastrand::usize(..seeds.len());
            let old = std::mem::replace(&mut seeds[key], fastrand::u64(..));
            connection.send(&replace(key, seeds[key]))?;
            if connection.reply()? != Reply::Bulk(Some(random_bytes(old, VALUE_BYTES))) {
                return Err(io::Error::other(format!("key {key} has a wrong value")));
            }
            Ok(())
        }))
    }

    fn work_done(&mut self) -> anyhow::Result<Option<u64>> {
        Ok(None)
    }

    fn verify(&mut self, _node: &str) -> anyhow::Result<()> {
        let expected = self.seeds.lock().unwrap_or_else(PoisonError::into_inner).len();
        let keys = self.control.command(&[b"DBSIZE"])?;
        ensure!(keys == Reply::Integer(expected.try_into()?), "redis has {keys:?} keys instead of {expected}");
        Ok(())
    }
}
