//! The tables by which the [shortcut](super::path) translates the connections to service addresses, once the pump has chosen their endpoints.

use std::io;
use std::net::SocketAddr;

use rustc_hash::FxHashMap;
use sys::net::ebpf::{Address, Map, Object};
use zerocopy::IntoBytes;

pub(super) const KEY_LEN: usize = size_of::<Key>();

/// A connection's local port and remote address.
pub(crate) type Form = (u16, SocketAddr);

/// `struct key` of the programs.
#[derive(IntoBytes)]
#[repr(C)]
struct Key {
    remote: Address,
    remote_port: u16,
    local_port: u16,
}

/// The key of a connection with this local port in the programs' tables.
pub(super) fn flow_key(port: u16, remote: SocketAddr) -> [u8; KEY_LEN] {
    let key =
        Key { remote: remote.ip().to_canonical().into(), remote_port: remote.port().to_be(), local_port: port.to_be() };
    zerocopy::transmute!(key)
}

#[derive(Debug)]
pub(super) struct Translations {
    outward: Map<KEY_LEN, [u8; KEY_LEN]>,
    inward: Map<KEY_LEN, [u8; KEY_LEN]>,
    /// The forms on the network, by those in the job.
    outer: FxHashMap<Form, Form>,
}

impl Translations {
    pub fn of(object: &Object) -> io::Result<Translations> {
        Ok(Translations { outward: object.map("outward")?, inward: object.map("inward")?, outer: FxHashMap::default() })
    }

    /// Fails if the tables are full.
    pub fn insert(&mut self, inner: Form, outer: Form) -> io::Result<()> {
        if self.outer.get(&inner) != Some(&outer) {
            self.remove(inner);
            let keys = [inner, outer].map(|(port, remote)| flow_key(port, remote));
            self.outward.insert(&keys[0], keys[1])?;
            self.inward.insert(&keys[1], keys[0]).inspect_err(|_| drop(self.outward.remove(&keys[0])))?;
            self.outer.insert(inner, outer);
        }
        Ok(())
    }

    pub fn remove(&mut self, inner: Form) {
        let Some(outer) = self.outer.remove(&inner) else { return };
        let [inner, outer] = [inner, outer].map(|(port, remote)| flow_key(port, remote));
        let _ = self.outward.remove(&inner);
        // A later connection may have got the outer form.
        if self.inward.get(&outer) == Some(inner) {
            let _ = self.inward.remove(&outer);
        }
    }

    pub fn retain(&mut self, wanted: &FxHashMap<Form, Form>) {
        let stale = self.outer.iter().filter(|(inner, outer)| wanted.get(inner) != Some(outer));
        Vec::from_iter(stale.map(|(inner, _)| *inner)).into_iter().for_each(|inner| self.remove(inner));
    }
}
