//! A lab whose nodes start with an earlier release and are then upgraded.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use api::JobView;
use lab::{Disks, Spec, Storage, unique_name};
use tests::cli::words;
use tests::fixture::{REDIS, REDIS_PORT, binary, text};
use tests::wait::wait_until;
use tests::{Fixture, Setup};

/// An earlier release.
#[derive(Clone, Copy)]
pub struct Release {
    pub version: &'static str,
    /// The environment variable with the path of its binary.
    variable: &'static str,
}

pub const SECOND: Release = Release { version: "0.2.0", variable: "MIGD_SECOND" };
pub const THIRD: Release = Release { version: "0.3.0", variable: "MIGD_THIRD" };
pub const FOURTH: Release = Release { version: "0.4.0", variable: "MIGD_FOURTH" };
/// The previous release, which is the only one that works in a cluster with this one.
pub const FIFTH: Release = Release { version: "0.5.0", variable: "MIGD_FIFTH" };

impl Release {
    pub fn binary(self) -> PathBuf {
        let path = std::env::var_os(self.variable);
        path.unwrap_or_else(|| panic!("set {} to the binary of release {}", self.variable, self.version)).into()
    }
}

pub struct Mixed {
    pub fixture: Fixture,
    release: Release,
}

impl Mixed {
    pub fn new(release: Release, nodes: usize, disks: Disks) -> Mixed {
        let spec = Spec::new(unique_name("releases")).expect("this program has a path");
        let spec = Spec { nodes, ..spec };
        // The lab passes `daemon --name NODE ...`.
        let script = format!(
            "[ \"$1\" = lab ] || [ -e \"$(dirname \"$0\")/new-$3\" ] && exec {} \"$@\"\nexec {} \"$@\"",
            binary().display(),
            release.binary().display()
        );
        let fixture = Setup::of(spec).script(&script).disks(Storage::new(disks).share(release.binary())).up();
        Mixed { fixture, release }
    }

    /// Upgrades one node after the other.
    pub fn upgrade(&mut self, nodes: &[&str]) {
        for node in nodes {
            self.fixture.lab.kill_daemon(node).expect("the daemon runs");
            self.start_upgraded(node);
        }
    }

    /// Starts this release on a node whose daemon is stopped, and waits until all nodes see each other again.
    pub fn start_upgraded(&mut self, node: &str) {
        self.install(node);
        self.fixture.rejoin(node);
    }

    /// Stops all daemons, and starts this release on their state. The releases never meet.
    pub fn upgrade_at_once(&mut self) {
        let nodes = Vec::from_iter(self.fixture.lab.layout().nodes.iter().map(|node| node.name.clone()));
        for node in &nodes {
            self.fixture.lab.kill_daemon(node).expect("the daemon runs");
            self.install(node);
        }
        let (last, others) = nodes.split_last().expect("a lab has nodes");
        for node in others {
            self.fixture.lab.restart_daemon(node).expect("the daemon starts");
        }
        self.fixture.rejoin(last);
    }

    /// Makes the node's next daemon one of this release.
    pub fn install(&self, node: &str) {
        std::fs::write(self.fixture.path(&format!("new-{node}")), "").expect("the directory is writable");
    }

    /// Runs a command line program on a node.
    pub fn run(&self, program: &Path, node: &str, arguments: &[&str]) -> Output {
        let mut command = Command::new(program);
        command.arg("--socket").arg(self.fixture.lab.control(node)).args(arguments).current_dir("/");
        self.fixture.lab.inside(node, || command.output()).expect("migd starts")
    }

    /// Runs the command line of the release that the node has.
    pub fn try_migd(&self, node: &str, arguments: &[&str]) -> Output {
        let is_upgraded = Path::new(&self.fixture.path(&format!("new-{node}"))).exists();
        self.run(&if is_upgraded { binary() } else { self.release.binary() }, node, arguments)
    }

    /// As [`Mixed::try_migd`], for a command on node A that must succeed. Returns its standard output.
    #[track_caller]
    pub fn migd(&self, line: &str, more: &[&str]) -> String {
        let Output { status, stdout, stderr } = self.try_migd("A", &words(line, more));
        let (out, errors) = (text(&stdout), text(&stderr));
        assert!(status.success(), "migd {line}: {status}: {out}{errors}\n{}", self.fixture.state_logs());
        out
    }

    /// Starts a job with `migd run` and these options, and waits until it listens on `port`.
    pub fn serve(&self, name: &str, options: &str, program: &[&str], port: u16) -> SocketAddr {
        self.migd(&format!("run -d --name {name} {options} --"), program);
        let jobs: Vec<serde_json::Value> = serde_json::from_str(&self.migd("ps --json", &[])).expect("a list of jobs");
        let address = jobs.iter().find(|job| job["name"] == name).and_then(|job| job["address"].as_str()?.parse().ok());
        let server = SocketAddr::new(address.expect("the job is listed"), port);
        self.fixture.wait_until_it_serves(name, server);
        server
    }

    pub fn serve_redis(&self, name: &str, options: &str) -> SocketAddr {
        self.serve(name, options, &REDIS, REDIS_PORT)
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
