//! Finds the state of kernel sockets that an image can't hold. State that can't be read is an obstacle too.

use std::io;
use std::net::IpAddr;

use api::Obstacle;
use netstack::State;
use rustc_hash::{FxHashMap, FxHashSet};
use sys::Pid;
use sys::net::kernel_tcp::{Record, Role};

use super::descriptors::Descriptors;
use super::{KernelTcp, decode};

/// The sysctls in `net.ipv4` that must stay 0, and the features that they enable.
const DISABLED: [(&str, &str); 2] = [("tcp_ecn", "ECN"), ("tcp_fastopen", "TCP Fast Open")];

impl KernelTcp {
    /// The first reason why the sockets of the running job can't migrate.
    pub(crate) fn obstacle(&self) -> Option<Obstacle> {
        let find = || {
            let records = self.inspector.sockets()?;
            let found = of_sysctls()?.or_else(|| records.iter().find_map(|record| self.obstacle_of(record)));
            if found.is_some() { Ok(found) } else { self.find_in_flight(records) }
        };
        find().unwrap_or_else(|error| {
            Some(Obstacle::new("failed", format!("can't read the job's TCP sockets: {error}")).transient(true))
        })
    }

    pub(super) fn obstacle_of(&self, record: &Record) -> Option<Obstacle> {
        // The SYN itself takes one sequence number.
        let has_early_data = decode::state(record) == State::SynSent
            && record.variables.write_seq.wrapping_sub(record.variables.snd_una) > 1;
        let feature = self.inspector.unsupported(record).or(has_early_data.then_some("TCP Fast Open"))?;
        let message = format!("the TCP socket at {} uses {feature}", record.local);
        let remedy = "disable that feature in the program's configuration, and restart the job";
        Some(Obstacle::new("tcp_socket_feature", message).remedy(remedy.to_owned()))
    }

    /// Describes a socket that the user-space engine can't serve in a job with its `own` addresses.
    pub(crate) fn needs_kernel(&self, own: &[IpAddr]) -> Option<String> {
        let is_foreign = |host: IpAddr| !host.is_unspecified() && !host.is_loopback() && !own.contains(&host);
        let mut known = FxHashMap::default();
        self.records().filter(|record| record.role != Role::Remnant).find_map(|record| {
            let option = || self.options(&record, &self.descriptors, &mut known).ok()?.needs_kernel();
            let feature = is_foreign(record.local.ip()).then_some("an added address").or_else(option)?;
            Some(format!("the TCP socket at {} uses {feature}, which --tcp user can't serve", record.local))
        })
    }

    /// Options can be read only through a descriptor, of the socket itself or of an equal one.
    fn find_in_flight(&self, mut records: Vec<Record>) -> io::Result<Option<Obstacle>> {
        let of_job = Descriptors::scan(&self.inspector, self.init)?.tcp.into_keys();
        let of_shim = self.inspector.descriptors(Pid::this())?.into_iter().map(|descriptor| descriptor.inode);
        let held = FxHashSet::from_iter(of_job.chain(of_shim));
        let is_held = |record: &&Record| matches!(record.role, Role::Open(inode) if held.contains(&inode));
        let readable = FxHashSet::from_iter(records.iter().filter(is_held).map(|record| record.options));
        records.retain(|record| matches!(record.role, Role::Open(_)) && !readable.contains(&record.options));
        if records.is_empty() {
            return Ok(None);
        }
        // The others were closed before the scan.
        Ok(self.inspector.sockets()?.iter().find(|now| records.iter().any(|it| it.role == now.role)).map(|record| {
            let state = "is in transit between two processes, or lingers in close(2)";
            let message = format!("the TCP socket at {} {state}", record.local);
            Obstacle::new("tcp_socket_in_flight", message).remedy("try again later".to_owned()).transient(true)
        }))
    }
}

/// The first sysctl of the caller's namespace that has left the value on which the engine depends.
pub(super) fn of_sysctls() -> io::Result<Option<Obstacle>> {
    for (name, feature) in DISABLED {
        if std::fs::read_to_string(format!("/proc/sys/net/ipv4/{name}"))?.trim() != "0" {
            let message = format!("the job has set net.ipv4.{name}, and kernel sockets with {feature} can't migrate");
            let remedy = "run the job without that setting, or with --tcp user";
            return Ok(Some(Obstacle::new("tcp_sysctl", message).remedy(remedy.to_owned())));
        }
    }
    Ok(None)
}
