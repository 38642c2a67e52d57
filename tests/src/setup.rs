//! The choices for a test's lab.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use lab::{Disks, Lab, Network, Resources, Shaping, Spec, Storage, remove_abandoned, unique_name};

use crate::fixture::{Fixture, binary};

const PURPOSE: &str = "test";
/// The links of [`Setup::unkind`]: those between the zones of a cloud's region.
const ZONES: Shaping = Shaping::new(500, 2);

/// Builds a [`Fixture`]. By default its lab has two nodes with separate disks, one client, and ideal links.
#[derive(Debug)]
#[must_use]
pub struct Setup {
    spec: Spec,
    has_histories: bool,
    links: Shaping,
    /// Shell commands that precede each `migd` that the lab starts.
    prelude: String,
}

impl Default for Setup {
    fn default() -> Setup {
        Setup::of(Spec::new(PURPOSE).expect("this program has a path"))
    }
}

impl Setup {
    /// A lab with separate disks and otherwise like `spec`. Its name and its binary are replaced.
    pub fn of(spec: Spec) -> Setup {
        Setup { spec, has_histories: false, links: Shaping::default(), prelude: String::new() }.disks(Disks::Separate)
    }

    /// Sets the number of nodes.
    pub fn nodes(self, nodes: usize) -> Setup {
        Setup { spec: Spec { nodes, ..self.spec }, ..self }
    }

    /// Chooses the kind of the disks, or further shared paths.
    pub fn disks(self, storage: impl Into<Storage>) -> Setup {
        Setup { spec: Spec { storage: storage.into(), ..self.spec }, ..self }
    }

    /// Clones the disks, and then creates and deletes different files on each. So the same inode number stands for
    /// different files, as on machines that were started from one image.
    pub fn used_clones(self) -> Setup {
        Setup { has_histories: true, ..self.disks(Disks::Cloned) }
    }

    /// Chooses the kind of the network.
    pub fn network(self, network: Network) -> Setup {
        Setup { spec: Spec { network, ..self.spec }, ..self }
    }

    /// Gives the links between the nodes a rate limit and a delay.
    pub fn links(self, links: Shaping) -> Setup {
        Setup { links, ..self }
    }

    /// Imitates real machines: [`Setup::used_clones`] on links with a rate limit and a delay.
    pub fn unkind(self) -> Setup {
        self.used_clones().links(ZONES)
    }

    /// Gives each node CPUs and memory of its own.
    pub fn resources(self, resources: Resources) -> Setup {
        Setup { spec: Spec { resources, ..self.spec }, ..self }
    }

    /// Shortens leases, heartbeats and probes, for tests that wait until a failure is noticed.
    pub fn short_timing(self) -> Setup {
        self.script("export MIGD_LAB_TIMING=short")
    }

    /// Makes each pause compare the state that it regards as unchanged with a full dump. Users' pauses don't do that.
    pub fn verifying_idle_state(self) -> Setup {
        self.script("export MIGD_VERIFY_IDLE_STATE=1")
    }

    /// Adds arguments for the daemons. A shell expands them, and `$2` is the node's name.
    pub fn daemon_arguments(self, arguments: &str) -> Setup {
        // Replication must not depend on the speed of an unoptimized daemon on a busy machine.
        self.script("export MIGD_SKIP_ETCD_TRIAL=1")
            .script(&format!("if [ \"$1\" = daemon ]; then shift; set -- daemon {arguments} \"$@\"; fi"))
    }

    /// Runs shell commands before each `migd` that the lab starts. They may change its arguments, or execute another
    /// program. `$0` is in the fixture's directory.
    pub fn script(self, commands: &str) -> Setup {
        Setup { prelude: self.prelude + commands + "\n", ..self }
    }

    /// Brings the lab up.
    ///
    /// # Panics
    /// When that fails, with the reason.
    #[must_use]
    pub fn up(self) -> Fixture {
        self.try_up().unwrap_or_else(|error| panic!("no lab: {error:#}"))
    }

    fn try_up(self) -> anyhow::Result<Fixture> {
        // A test that was killed at its timeout could not remove its lab.
        remove_abandoned(PURPOSE);
        let directory = tempfile::Builder::new().prefix("migd-test-").tempdir()?;
        // Servers that drop root privileges must be able to read it.
        fs::set_permissions(directory.path(), PermissionsExt::from_mode(0o755))?;
        let mut spec = Spec { name: unique_name(PURPOSE), binary: binary(), ..self.spec };
        if !self.prelude.is_empty() {
            spec.binary = directory.path().join("migd");
            fs::write(&spec.binary, format!("#!/bin/sh\n{}exec {} \"$@\"\n", self.prelude, binary().display()))?;
            fs::set_permissions(&spec.binary, PermissionsExt::from_mode(0o755))?;
        }
        let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace");
        spec.storage =
            spec.storage.share(directory.path()).share(checkout).share(binary()).share(std::env::current_exe()?);
        let lab = Lab::up(&spec)?;
        lab.shape(self.links, &binary())?;
        if self.has_histories {
            write_histories(&lab)?;
        }
        Ok(Fixture { lab, directory })
    }
}

impl Fixture {
    /// Brings the default lab up.
    ///
    /// # Panics
    /// When that fails, with the reason.
    #[must_use]
    #[allow(clippy::new_without_default)]
    pub fn new() -> Fixture {
        Setup::default().up()
    }

    /// As [`Fixture::new`] with this number of nodes.
    ///
    /// # Panics
    /// As [`Fixture::new`].
    #[must_use]
    pub fn with_nodes(nodes: usize) -> Fixture {
        Setup::default().nodes(nodes).up()
    }
}

/// Leaves each node with other free inode numbers, wherever jobs and daemons create files.
fn write_histories(lab: &Lab) -> anyhow::Result<()> {
    for (index, node) in lab.layout().nodes.iter().enumerate() {
        let root = lab.root_of(&node.name)?;
        for directory in [root.join("srv"), root.join("tmp"), root.join("var/lib"), lab.names().state(&node.name)] {
            let files = Vec::from_iter((0..12).map(|number| directory.join(format!(".history-{number}"))));
            files.iter().try_for_each(|file| fs::write(file, &node.name))?;
            files.iter().step_by(index + 2).try_for_each(fs::remove_file)?;
        }
    }
    Ok(())
}
