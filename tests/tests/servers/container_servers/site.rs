//! A lab with a registry that holds some of the images.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;
use tests::Fixture;
use tests::fixture::text;

use super::registry::Registry;

/// Two nodes with separate disks, and a registry.
pub struct Site {
    /// It is the first field, so that it stops before the lab is removed.
    pub registry: Registry,
    pub fixture: Fixture,
}

impl Site {
    /// Brings up the lab, and pushes the images with these tags.
    pub fn with_images(tags: &[&str]) -> Site {
        let fixture = Fixture::new();
        let site = Site { registry: Registry::start(&fixture), fixture };
        for tag in tags {
            site.registry.push(&site.fixture, &source(tag), tag);
        }
        site
    }

    /// The `migd` command for a node, with access to the registry.
    pub fn command(&self, node: &str, arguments: &[&str]) -> Command {
        let mut command = self.fixture.migd(node, arguments);
        self.registry.authorize(&mut command);
        command
    }

    /// Runs a command with the network and the files of a member of the lab.
    pub fn output(&self, member: &str, command: &mut Command) -> Output {
        let output = self.fixture.lab.inside(member, || command.current_dir("/").output());
        output.unwrap_or_else(|error| panic!("{command:?}: {error}"))
    }

    /// As [`Site::output`] for a command that must succeed. Returns its standard output.
    pub fn succeed(&self, member: &str, command: &mut Command) -> String {
        let Output { status, stdout, stderr } = self.output(member, command);
        assert!(status.success(), "{command:?}: {status}\n{}\n{}", text(&stderr), self.fixture.state_logs());
        text(&stdout)
    }

    /// Runs `migd` on a node, and returns its standard output.
    pub fn migd(&self, node: &str, arguments: &[&str]) -> String {
        self.succeed(node, &mut self.command(node, arguments))
    }

    /// Starts a job on node A, which pulls the image if it lacks it.
    pub fn run(&self, job: &str, tag: &str, command: &[&str]) {
        self.migd("A", &[&["run", "-d", "--name", job, "--image", &self.registry.name(tag), "--"], command].concat());
    }

    /// Runs a command in a job, and returns its standard output.
    pub fn exec(&self, job: &str, command: &[&str]) -> String {
        self.migd("A", &[&["exec", job, "--"], command].concat())
    }

    /// Migrates a job, and returns its downtime in milliseconds.
    pub fn move_job(&self, job: &str, to: &str) -> f64 {
        let outcome: Value = serde_json::from_str(&self.migd("A", &["move", "--json", job, to])).expect("JSON");
        outcome["moved"]["downtime_us"].as_f64().unwrap_or_else(|| panic!("{job} has not moved: {outcome}")) / 1e3
    }

    /// A port at a job's address.
    pub fn server(&self, job: &str, port: u16) -> SocketAddr {
        let jobs = self.fixture.lab.jobs("A").expect("the list of jobs");
        SocketAddr::new(jobs.iter().find(|view| view.name == job).expect("the job is listed").address.into(), port)
    }

    /// The images that a node stores.
    pub fn images(&self, node: &str) -> Vec<Value> {
        serde_json::from_str(&self.migd(node, &["image", "ls", "--json"])).expect("a JSON array")
    }
}

/// The name under which skopeo finds an image that tests/images/build has built.
pub fn source(tag: &str) -> String {
    let default = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/images");
    let layout = std::env::var_os("IMAGES").map_or_else(default, PathBuf::from).join("layout");
    assert!(layout.exists(), "{} is missing; run make containers", layout.display());
    format!("oci:{}:{tag}", layout.display())
}

/// A number from the environment.
pub fn setting(variable: &str, default: usize) -> usize {
    let value = std::env::var(variable).ok().filter(|value| !value.is_empty());
    value.map_or(default, |value| value.parse().unwrap_or_else(|_| panic!("{variable} is not a number")))
}
