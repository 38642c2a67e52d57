//! A lab whose nodes start with an earlier release and are upgraded one by one.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use api::JobView;
use lab::{Disks, Spec, Storage, unique_name};
use tests::fixture::binary;
use tests::wait::wait_until;
use tests::{Fixture, Setup};

/// An earlier release.
#[derive(Clone, Copy)]
pub struct Release {
    pub version: &'static str,
    /// The environment variable with the path of its binary.
    variable: &'static str,
    has_certificates: bool,
}

pub const FIRST: Release = Release { version: "0.1.0", variable: "MIGD_FORMER", has_certificates: false };
pub const SECOND: Release = Release { version: "0.2.0", variable: "MIGD_SECOND", has_certificates: true };
pub const THIRD: Release = Release { version: "0.3.0", variable: "MIGD_THIRD", has_certificates: true };
pub const FOURTH: Release = Release { version: "0.4.0", variable: "MIGD_FOURTH", has_certificates: true };
pub const FIFTH: Release = Release { version: "0.5.0", variable: "MIGD_FIFTH", has_certificates: true };

impl Release {
    pub fn binary(self) -> PathBuf {
        let path = std::env::var_os(self.variable);
        path.unwrap_or_else(|| panic!("set {} to the binary of release {}", self.variable, self.version)).into()
    }
}

pub struct Mixed {
    pub fixture: Fixture,
}

impl Mixed {
    pub fn new(release: Release, nodes: usize, disks: Disks) -> Mixed {
        let spec = Spec::new(unique_name("releases")).expect("this program has a path");
        let spec = Spec { nodes, plain: !release.has_certificates, ..spec };
        // The lab passes `daemon --name NODE ...`.
        let script = format!(
            "[ \"$1\" = lab ] || [ -e \"$(dirname \"$0\")/new-$3\" ] && exec {} \"$@\"\nexec {} \"$@\"",
            binary().display(),
            release.binary().display()
        );
        Mixed { fixture: Setup::of(spec).script(&script).disks(Storage::new(disks).share(release.binary())).up() }
    }

    pub fn upgrade(&mut self, nodes: &[&str]) {
        for node in nodes {
            self.fixture.lab.kill_daemon(node).expect("the daemon runs");
            self.start_upgraded(node);
        }
    }

    /// Starts this release on a node whose daemon is stopped, and waits until all nodes see each other again.
    pub fn start_upgraded(&mut self, node: &str) {
        std::fs::write(self.fixture.path(&format!("new-{node}")), "").expect("the directory is writable");
        self.fixture.rejoin(node);
    }

    /// A running job, as its own node lists it.
    pub fn job(&self, name: &str) -> JobView {
        let listed_by = |node: &str| {
            let jobs = self.fixture.migd_output(node, &["ps", "--json"]);
            let jobs: Vec<JobView> = serde_json::from_str(&jobs).expect("a list of jobs");
            jobs.into_iter().find(|job| job.name == name).unwrap_or_else(|| panic!("{name} is not listed"))
        };
        listed_by(&listed_by("A").node)
    }

    /// Waits until a node has one shim, which runs this program.
    #[track_caller]
    pub fn wait_for_shim(&self, node: &str, program: &Path) {
        let inode = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
        wait_until(&format!("the shim on node {node} runs {}", program.display()), || {
            let programs = self.fixture.shims(node).into_iter().map(|pid| inode(format!("/proc/{pid}/exe").as_ref()));
            programs.eq([inode(program)])
        });
    }

    /// The release of a job's shim, if it differs from its daemon's.
    pub fn shim(&self, job: &str) -> Option<String> {
        self.job(job).shim_release
    }
}
