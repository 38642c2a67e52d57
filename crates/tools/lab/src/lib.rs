//! A cluster of network namespaces on one machine, for experiments, tests and benchmarks.
//!
//! A lab consists of a switch, nodes and clients. Each is a named network namespace, so `ip netns exec` works on it.
//! Each node runs its own daemon with its own state directory. A lab does not touch the host's network namespace, so
//! several labs can run at once. The nodes share the host's files or have their own disks ([`Disks`],
//! [`Spec::storage`]).
//!
//! [`Lab::up`] creates a lab, and dropping the [`Lab`] removes it. `migd lab up` calls [`Lab::keep`], so its lab
//! remains until `migd lab down`. [`demo`] implements `migd demo`.

mod boot;
mod cgroups;
mod cleanup;
mod cloud;
mod commands;
pub mod demo;
mod disks;
mod etcd;
mod jobs;
mod layout;
mod link;
mod mount_table;
mod network;
mod nodes;
mod processes;
mod reboot;
mod resources;
mod shaping;
pub mod sysctl;
mod syslog;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::Mutex;

use anyhow::{Context, bail};
use api::{Client, Request};
use identity::ca::CertificateAuthority;
use nix::fcntl::{Flock, FlockArg};

use boot::Booted;
use disks::DiskSet;
use resources::Allotment;

pub use cleanup::{down, remove_abandoned, unique_name};
pub(crate) use commands::StoreBackend;
pub use commands::{Args, main};
pub use disks::{Disks, Storage};
pub use host::lab_paths::LabNames;
pub use jobs::{Moved, require};
pub use layout::{Kind, Layout};
pub use link::{Bursts, DuplexFaults, EmulatedLink, Faults, Rate};
pub use network::Network;
pub use resources::Resources;
pub use shaping::Shaping;

/// A link in the lab's directory to the `migd` that its nodes run.
const BINARY_LINK: &str = "migd";

/// The parameters of a new lab.
#[derive(Debug, Clone)]
pub struct Spec {
    /// Its name; the default one is [`LabNames::DEFAULT`].
    pub name: String,
    /// Number of nodes, named `A`, `B`, ...
    pub nodes: usize,
    /// Number of clients, named `client1`, `client2`, ...
    pub clients: usize,
    /// IPv4 prefix for the addresses of jobs.
    pub prefix: String,
    /// Number of etcd members for the cluster store; 0 for the embedded store on the first node.
    pub etcd: usize,
    /// Whether the links between nodes are unencrypted. Otherwise each node gets a certificate.
    pub plain: bool,
    /// Number of subnets, connected by a router. Nodes and clients are assigned to them round-robin.
    pub subnets: usize,
    /// The `migd` to run as daemon.
    pub binary: PathBuf,
    /// The nodes' disks. Their images are in the directory for temporary files (`TMPDIR`).
    pub storage: Storage,
    pub network: Network,
    pub resources: Resources,
}

impl Spec {
    /// A lab with two nodes and one client that runs the current executable.
    ///
    /// # Errors
    /// When the path of the current executable is unknown.
    pub fn new(name: impl Into<String>) -> anyhow::Result<Spec> {
        let binary = std::env::current_exe().context("can't find the current executable")?;
        Ok(Spec {
            name: name.into(),
            nodes: 2,
            clients: 1,
            prefix: "10.77.0.0/16".to_owned(),
            etcd: 0,
            plain: false,
            subnets: 1,
            binary,
            storage: Storage::default(),
            network: Network::default(),
            resources: Resources::default(),
        })
    }
}

/// A lab that is up. Dropping it takes it down, unless it was [kept](Lab::keep).
#[derive(Debug)]
pub struct Lab {
    layout: Layout,
    network: Network,
    names: LabNames,
    daemons: Vec<nodes::Daemon>,
    /// `None` for shared disks.
    disks: Option<DiskSet>,
    /// The log services that this process started, by node.
    log_services: BTreeMap<String, Child>,
    etcd: Mutex<Vec<etcd::Process>>,
    ca: Option<CertificateAuthority>,
    binary: PathBuf,
    kept: bool,
}

impl Lab {
    /// Creates the namespaces and links, starts the daemons, and returns when all nodes see each other.
    ///
    /// # Errors
    /// When any step fails; the partial lab is removed. If a daemon failed, the error includes the end of its log.
    pub fn up(spec: &Spec) -> anyhow::Result<Lab> {
        let Spec { ref storage, network, resources, .. } = *spec;
        let names = LabNames::new(&spec.name)?;
        let allotment = Allotment::plan(&names, spec.nodes, resources)?;
        let mut layout = Layout::plan(&names, spec.nodes, spec.clients, &spec.prefix)?
            .with_etcd(&names, spec.etcd)?
            .with_subnets(&names, spec.subnets)?;
        sysctl::check_neighbour_limit(spec.nodes)?;
        if network == Network::Cloud {
            require("nft", "nftables")?;
            // The switch routes between the subnets.
            layout.router = None;
        }
        let ca = (!spec.plain).then(|| CertificateAuthority::create(&layout.lab)).transpose()?;
        // A node with its own disk may lack the links that lead to the binary. A bare name is looked up in PATH.
        let has_directory = spec.binary.components().nth(1).is_some();
        let binary = if storage.disks != Disks::Shared && has_directory {
            spec.binary.canonicalize().with_context(|| format!("can't find {}", spec.binary.display()))?
        } else {
            spec.binary.clone()
        };
        let disks = DiskSet::plan(&names, storage, &binary)?;
        let lock = lock(&names)?;
        if let Err(error) = std::fs::create_dir(names.root()) {
            if error.kind() != io::ErrorKind::AlreadyExists {
                return Err(error).with_context(|| format!("can't create {}", names.root().display()));
            }
            bail!("lab {name} is already up; remove it first: migd lab down --lab {name}", name = spec.name);
        }
        // From here on, a failure drops `lab`, which removes it. That takes the lock, so it must be released first.
        let mut lab = Lab {
            layout,
            network,
            names,
            daemons: Vec::new(),
            disks,
            log_services: BTreeMap::new(),
            etcd: Mutex::default(),
            ca,
            binary,
            kept: false,
        };
        let built = allotment.save(&lab.names).and_then(|()| lab.build());
        drop(lock);
        built.map(|()| lab)
    }

    /// Opens a lab that another process created. Dropping the result leaves the lab up.
    fn open(name: &str) -> anyhow::Result<Lab> {
        let names = LabNames::new(name)?;
        let layout = Layout::load(&names)?;
        let binary = std::fs::read_link(names.root().join(BINARY_LINK)).context("can't find the lab's binary")?;
        Ok(Lab {
            layout,
            network: Network::load(&names)?,
            disks: DiskSet::load(&names)?,
            names,
            daemons: Vec::new(),
            log_services: BTreeMap::new(),
            etcd: Mutex::default(),
            ca: None,
            binary,
            kept: true,
        })
    }

    fn build(&mut self) -> anyhow::Result<()> {
        self.layout.save(&self.names)?;
        std::os::unix::fs::symlink(&self.binary, self.names.root().join(BINARY_LINK))?;
        self.network.save(&self.names)?;
        network::build(&self.layout, self.network).context("can't build the lab's network")?;
        if self.network == Network::Cloud {
            self.route_to(&self.layout.nodes[0].name)?;
        }
        if let Some(disks) = &self.disks {
            let nodes: Vec<_> = self.layout.nodes.iter().map(|node| node.name.as_str()).collect();
            disks.create(&self.names, &nodes)?;
        }
        self.start_etcd()?;
        for index in 0..self.layout.nodes.len() {
            self.start_daemon_of(index)?;
            // A join costs a TLS handshake with every member. Many at once would leave the store's daemon no CPU time.
            nodes::wait_until_joined(self, &self.layout.nodes[index].name)?;
        }
        nodes::wait_until_all_known(self)?;
        if self.disks.is_some() {
            // Sync the initial files, so that they survive the node's first power cut.
            for node in &self.layout.nodes {
                disks::sync(&self.names, &node.name).with_context(|| format!("can't sync node {}", node.name))?;
            }
        }
        Ok(())
    }

    /// Leaves the lab up when this value is dropped.
    pub fn keep(mut self) {
        self.kept = true;
    }

    /// The lab's members and addresses.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// The kind of the lab's network.
    #[must_use]
    pub fn network(&self) -> Network {
        self.network
    }

    /// The node to which the route table of a [`Network::Cloud`] sends the jobs' IPv4 prefix.
    #[must_use]
    pub fn routed_to(&self) -> Option<String> {
        cloud::routes(&self.names).ok()?.remove(&self.layout.prefix.parse().ok()?)
    }

    /// Routes the jobs' prefixes to a node, as its entry hook does.
    ///
    /// # Errors
    /// When the network is no [`Network::Cloud`], or the lab has no such node.
    pub fn route_to(&self, node: &str) -> anyhow::Result<()> {
        self.require_cloud()?;
        cloud::route(&self.names, &self.layout, node, &[])
    }

    fn require_cloud(&self) -> anyhow::Result<()> {
        if self.network != Network::Cloud {
            bail!("lab {} has no route table; only a lab with --network cloud has one", self.layout.lab);
        }
        Ok(())
    }

    /// The names of the lab's parts.
    #[must_use]
    pub fn names(&self) -> &LabNames {
        &self.names
    }

    /// The `migd` that the nodes run.
    #[must_use]
    pub fn binary(&self) -> &Path {
        &self.binary
    }

    /// The nodes and PIDs of the daemons that this value has started.
    pub fn daemons(&self) -> impl ExactSizeIterator<Item = (&str, u32)> {
        self.daemons.iter().map(|daemon| (daemon.node.as_str(), daemon.pid()))
    }

    /// The number of the lab's processes, with those of its jobs.
    #[must_use]
    pub fn count_processes(&self) -> usize {
        processes::ProcessSelector::for_lab(self.names.lab(), BTreeSet::new()).find().len()
    }

    /// The cgroup above those of the nodes; `None` if the machine has no cgroup v2.
    #[must_use]
    pub fn cgroup(&self) -> Option<PathBuf> {
        cgroups::root(&self.names)
    }

    /// The control socket of a node's daemon.
    #[must_use]
    pub fn control(&self, node: &str) -> PathBuf {
        self.names.state(node).join("control.sock")
    }

    /// The namespace of a node or client.
    ///
    /// # Errors
    /// `NotFound` when there is none of this name.
    pub fn namespace(&self, member: &str) -> io::Result<sys::namespaces::netns::NetNamespace> {
        sys::namespaces::netns::NetNamespace::open_named(&self.names.namespace(member))
    }

    /// The kind of the nodes' disks.
    #[must_use]
    pub fn disks(&self) -> Disks {
        self.disks.as_ref().map_or(Disks::Shared, |disks| disks.storage.disks)
    }

    /// The path under which this process sees a node's root directory, until the node reboots. An absolute symbolic
    /// link below it leads out of the node.
    ///
    /// # Errors
    /// When the lab has no such node, or all its processes were killed.
    pub fn root_of(&self, node: &str) -> anyhow::Result<PathBuf> {
        self.index_of(node)?;
        Ok(self.booted(node)?.map_or_else(|| "/".into(), |booted| booted.root()))
    }

    /// Runs `work` on a thread that has a member's network and files. Processes that it starts have them too.
    ///
    /// # Errors
    /// When the member can't be entered, or the error of `work`.
    pub fn inside<T: Send>(&self, member: &str, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        sys::helper_thread::run("lab", || {
            self.enter(member).map_err(|error| io::Error::other(format!("{error:#}")))?;
            work()
        })
    }

    /// Gives the calling thread a member's network, files and CPUs.
    fn enter(&self, name: &str) -> anyhow::Result<()> {
        let Some(member) = self.layout.member(name) else {
            let all: Vec<_> = self.layout.members().map(|member| member.name.as_str()).collect();
            bail!("lab {} has no {name}; it has {}", self.layout.lab, all.join(", "));
        };
        if let Ok(index) = self.index_of(name) {
            Allotment::load(&self.names).enter_cpus(index).with_context(|| format!("can't use the CPUs of {name}"))?;
        }
        if member.kind == Kind::Node
            && let Some(booted) = self.booted(name)?
        {
            return booted.enter().with_context(|| format!("can't enter node {name}"));
        }
        let network = self.namespace(name).with_context(|| format!("the namespace {} is gone", member.namespace))?;
        network.enter().with_context(|| format!("can't enter {} (this needs root)", member.namespace))
    }

    /// A node's mount namespace. `None` for shared disks.
    fn booted(&self, node: &str) -> anyhow::Result<Option<Booted>> {
        let lab = self.names.lab();
        let down = || format!("node {node} is down; start it with: migd lab reboot {node} --lab {lab}");
        self.disks.as_ref().map(|_| Booted::find(&self.names, node).with_context(down)).transpose()
    }

    fn index_of(&self, node: &str) -> anyhow::Result<usize> {
        let index = self.layout.nodes.iter().position(|member| member.name == node);
        index.with_context(|| format!("lab {} has no node {node}", self.layout.lab))
    }

    /// Replaces the link between a client and the switch with an emulated one that applies `faults`. Dropping the
    /// result disconnects the client. The same seed gives the same faults for the same packets.
    ///
    /// # Errors
    /// When there is no such client, or the kernel refuses a device.
    pub fn degrade(&self, client: &str, faults: DuplexFaults, seed: u64) -> anyhow::Result<EmulatedLink> {
        let member = self.layout.member(client).filter(|member| member.kind == Kind::Client);
        let member = member.with_context(|| format!("the lab has no client {client}"))?;
        let (near, far) = network::replace_uplink(&self.names, &self.layout, self.network, member)
            .with_context(|| format!("can't replace the link of {client}"))?;
        EmulatedLink::start(near, far, faults, seed).context("can't start an emulated link")
    }

    /// Kills a node's daemon (SIGKILL) and waits until it is gone.
    ///
    /// # Errors
    /// When this value did not start the daemon.
    pub fn kill_daemon(&mut self, node: &str) -> anyhow::Result<()> {
        let position = self.daemons.iter().position(|daemon| daemon.node == node);
        let position = position.with_context(|| format!("no daemon of node {node} was started by this process"))?;
        self.daemons.swap_remove(position).kill();
        Ok(())
    }

    /// Restarts a node's daemon and waits until it responds.
    ///
    /// # Errors
    /// When the daemon does not start, with the end of its log.
    pub fn restart_daemon(&mut self, node: &str) -> anyhow::Result<()> {
        self.start_daemon_of(self.index_of(node)?)
    }

    /// The lab's CA; `None` if its links are unencrypted.
    #[must_use]
    pub fn authority(&self) -> Option<&CertificateAuthority> {
        self.ca.as_ref()
    }

    fn start_daemon_of(&mut self, index: usize) -> anyhow::Result<()> {
        let node = &self.layout.nodes[index].name;
        let identity = self.names.state(node).join("identity");
        if let Some(ca) = self.ca.as_ref().filter(|_| !identity.exists()) {
            ca.issue(node)?.save(&identity)?;
            if index == 0 {
                ca.save(&identity)?;
            }
        }
        if let Some(disks) = self.disks.as_ref().filter(|_| Booted::find(&self.names, node).is_none()) {
            let service =
                boot::boot(&self.binary, &self.names, &self.layout, &disks.storage, &self.layout.nodes[index]);
            let service = service.with_context(|| format!("can't boot node {node}"))?;
            self.log_services.insert(node.clone(), service).into_iter().for_each(kill);
        }
        let booted = self.booted(node)?;
        let hook = (self.network == Network::Cloud).then(|| cloud::entry_hook(&self.binary, &self.names));
        let is_open = index == 0 && !identity.exists();
        let daemon =
            nodes::Daemon::start(&self.binary, &self.names, &self.layout, index, booted.as_ref(), hook, is_open)?;
        self.daemons.push(daemon);
        let daemon = self.daemons.last_mut().expect("just pushed");
        nodes::wait_until_ready(daemon, &self.names)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if self.kept {
            return;
        }
        for daemon in self.daemons.drain(..) {
            daemon.kill();
        }
        for member in self.etcd_processes().drain(..) {
            member.kill();
        }
        std::mem::take(&mut self.log_services).into_values().for_each(kill);
        match down(self.names.lab()) {
            Ok(leftovers) if leftovers.is_empty() => {}
            Ok(leftovers) => eprintln!("migd: lab {}: {leftovers}", self.names.lab()),
            Err(error) => eprintln!("migd: can't take down lab {}: {error:#}", self.names.lab()),
        }
    }
}

/// Sends one request to the daemon at `control` and blocks for the response. Must not be called in an async runtime.
///
/// # Errors
/// As [`Client::call`].
pub fn call<Q: Request>(control: &Path, request: &Q) -> anyhow::Result<Q::Response> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(Client::new(control).call(request))?)
}

/// Kills a process (SIGKILL) and reaps it.
fn kill(mut child: Child) {
    // Both fail only when the process has exited.
    let _ = child.kill();
    let _ = child.wait();
}

/// Serializes `up`, `reboot` and `down` of one lab.
fn lock(names: &LabNames) -> anyhow::Result<Flock<std::fs::File>> {
    let path = names.lock();
    let file = std::fs::File::create(&path).with_context(|| format!("can't create {}", path.display()))?;
    Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, error)| error).context("can't lock the lab")
}
