//! Chooses the endpoint for a flow to a virtual address, from the node's [`ServiceTable`].

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use api::{ServicePort, ServiceTable, Transport};
use netstack::Instant;

/// The entries that were read are used for at most this long.
const CACHE_TIMEOUT: Duration = Duration::from_millis(100);

/// A port of a virtual address.
type Service = (Transport, SocketAddr);
/// The saved affinities, each with its endpoint and its remaining time.
pub(super) type AffinityImage = Vec<(Service, SocketAddr, Duration)>;

/// Where a flow goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Choice {
    /// To its own destination, which is no service.
    Direct,
    /// Nowhere, because the service has no endpoint.
    Refuse,
    Endpoint(SocketAddr),
}

/// See the module documentation.
#[derive(Debug)]
pub(super) struct Endpoints {
    pub(super) table: Option<ServiceTable>,
    cache: HashMap<IpAddr, Vec<ServicePort>>,
    cached_at: Instant,
    /// The job's endpoint for each service with affinity, and when that ends.
    affinity: HashMap<Service, (SocketAddr, Instant)>,
    random: (RandomState, u64),
    read_errors: u64,
}

impl Endpoints {
    pub(super) fn thaw(affinity: AffinityImage, now: Instant) -> Endpoints {
        Endpoints {
            table: None,
            cache: HashMap::new(),
            cached_at: now,
            affinity: affinity.into_iter().map(|(service, endpoint, left)| (service, (endpoint, now + left))).collect(),
            random: (RandomState::new(), 0),
            read_errors: 0,
        }
    }

    pub(super) fn freeze(&self, now: Instant) -> AffinityImage {
        let current = self.affinity.iter().filter(|(_, (_, until))| *until > now);
        current.map(|(service, (endpoint, until))| (*service, *endpoint, until.since(now))).collect()
    }

    /// Chooses for a flow. It keeps its `current` endpoint while the service has that.
    pub(super) fn choose(&mut self, service: Service, current: Option<SocketAddr>, now: Instant) -> Choice {
        let (transport, address) = service;
        self.read(address.ip(), now);
        let mut ports = self.cache.get(&address.ip()).into_iter().flatten();
        let Some(port) = ports.find(|port| (port.transport, port.port) == (transport, address.port())) else {
            return Choice::Direct;
        };
        if let Some(current) = current.filter(|current| port.endpoints.contains(current)) {
            return Choice::Endpoint(current);
        }
        let is_bound = |(endpoint, until): &&(SocketAddr, Instant)| {
            port.affinity_seconds.is_some() && *until > now && port.endpoints.contains(endpoint)
        };
        let (hasher, draws) = &mut self.random;
        *draws += 1;
        let any = || port.endpoints.iter().nth((hasher.hash_one(*draws) as usize).checked_rem(port.endpoints.len())?);
        let Some(&endpoint) = self.affinity.get(&service).filter(is_bound).map(|(endpoint, _)| endpoint).or_else(any)
        else {
            return Choice::Refuse;
        };
        if let Some(seconds) = port.affinity_seconds {
            self.affinity.retain(|_, (_, until)| *until > now);
            self.affinity.insert(service, (endpoint, now + Duration::from_secs(seconds.into())));
        }
        Choice::Endpoint(endpoint)
    }

    /// Makes the cache hold the current ports of an address.
    fn read(&mut self, address: IpAddr, now: Instant) {
        let Some(table) = &self.table else { return self.cache.clear() };
        if now.since(self.cached_at) > CACHE_TIMEOUT {
            self.cache.clear();
            self.cached_at = now;
        }
        self.cache.entry(address).or_insert_with(|| {
            let mut ports = table.read(address).unwrap_or_else(|error| {
                self.read_errors += 1;
                if self.read_errors.is_power_of_two() {
                    tracing::warn!(%address, %error, count = self.read_errors, "can't read an entry of the service table");
                }
                Vec::new()
            });
            ports.iter_mut().for_each(|port| port.endpoints.retain(|endpoint| endpoint.is_ipv4() == address.is_ipv4()));
            ports
        });
    }
}
