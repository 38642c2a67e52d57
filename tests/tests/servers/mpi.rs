//! Runs the commands of the guide "MPI programs": a computation gives the same result undisturbed, with its ranks moved
//! by hand, and balanced (`make mpi`).

use std::fs;
use std::path::Path;
use std::time::Instant;

use lab::Resources;
use tests::fixture::binary;
use tests::wait::wait_until;
use tests::{Fixture, Setup};

const CHECKOUT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The parts of the guide's commands that the test replaces.
const ADDRESS: &str = "192.168.1.10";
const HOSTS: &str = "rank0,rank1,rank2,rank3";
const PROGRAM: &str = "./heat 1000";
/// The program prints a checksum after this many steps.
const REPORT_STEPS: usize = 100;

struct Computation {
    fixture: Fixture,
    library: &'static str,
}

impl Computation {
    /// Builds the program in a lab of two nodes with a CPU and a disk each.
    fn new(library: &'static str) -> Computation {
        let computation =
            Computation { fixture: Setup::default().resources(Resources::new(Some(1), None)).up(), library };
        let source = Path::new(CHECKOUT).join("tests/programs/heat.c");
        fs::copy(source, computation.fixture.path("heat.c")).expect("the directory is writable");
        computation.fixture.sh("A", &computation.script(&computation.command("mpicc")));
        computation
    }

    /// The guide's command line of a program.
    fn command(&self, program: &str) -> String {
        let guide = fs::read_to_string(Path::new(CHECKOUT).join("docs/guides/mpi.md")).expect("the guide");
        let guide = guide.replace("\\\n", "");
        let line = guide.lines().find(|line| line.starts_with(&format!("{program}.{} ", self.library)));
        line.expect("the guide has the command").to_owned()
    }

    fn script(&self, command: &str) -> String {
        let (binary, socket) = (binary(), self.fixture.lab.control("A"));
        let (bin, socket) = (binary.parent().expect("a directory").display(), socket.display());
        let directory = self.fixture.path("");
        format!("cd {directory}; export PATH={bin}:{CHECKOUT}/packaging:$PATH MIGD_SOCKET={socket}; {command}")
    }

    fn checksums(&self) -> Vec<String> {
        let output = fs::read_to_string(self.fixture.path("output")).unwrap_or_default();
        output.lines().map(str::to_owned).collect()
    }

    fn await_progress(&self) {
        let before = self.checksums().len();
        wait_until("the computation proceeds", || self.checksums().len() > before);
    }

    /// The ranks' jobs and their nodes.
    fn jobs(&self) -> Vec<(String, String)> {
        let jobs = self.fixture.lab.jobs("A").unwrap_or_else(|error| panic!("{error:#}"));
        jobs.into_iter().map(|job| (job.name, job.node)).collect()
    }

    /// Computes on these hosts, which start on `node`, until `disturb` returns. Returns the checksums.
    fn run(&self, hosts: &str, node: &str, disturb: impl FnOnce()) -> Vec<String> {
        /// Stops the program, also after a panic.
        struct Stop(String);
        impl Drop for Stop {
            fn drop(&mut self) {
                fs::write(&self.0, "").expect("the directory is writable");
            }
        }
        for file in ["stop", "output"] {
            // The first run has none.
            let _ = fs::remove_file(self.fixture.path(file));
        }
        let address = self.fixture.lab.layout().nodes[0].address.to_string();
        let command = self.command("mpiexec").replace(ADDRESS, &address).replace(HOSTS, hosts);
        let command = command.replace(PROGRAM, "./heat 1000000");
        let script = self.script(&format!("MIGD_RSH_NODE={node} timeout -k 5 600 {command} >output </dev/null"));
        let begun = Instant::now();
        std::thread::scope(|scope| {
            scope.spawn(|| self.fixture.sh("A", &script));
            let _stop = Stop(self.fixture.path("stop"));
            self.await_progress();
            disturb();
            self.await_progress();
        });
        wait_until("the jobs are removed", || self.jobs().is_empty());
        let checksums = self.checksums();
        println!(
            "{}, {hosts} on {node}: {} steps in {:.1?}",
            self.library,
            checksums.len() * REPORT_STEPS,
            begun.elapsed()
        );
        checksums
    }

    /// Moves each job to the other node and back.
    fn move_all(&self) {
        for _ in 0..2 {
            for (name, node) in self.jobs() {
                print!("{}", self.fixture.migd_output("A", &["move", &name, if node == "A" { "B" } else { "A" }]));
            }
            self.await_progress();
        }
    }
}

fn compare(library: &'static str) {
    let computation = Computation::new(library);
    let is_even = || computation.jobs().iter().filter(|(_, node)| node == "B").count() == 2;
    let moved = computation.run(HOSTS, "A", || computation.move_all());
    let in_pairs = computation.run("rank0:2,rank1:2", "best", || computation.move_all());
    let balanced = computation.run(HOSTS, "A", || {
        let _ = computation.fixture.migd_output("A", &["balance", "on"]);
        wait_until("the ranks are balanced", is_even);
        let _ = computation.fixture.migd_output("A", &["balance", "off"]);
    });
    let disturbed = [moved, in_pairs, balanced];
    let most = disturbed.iter().map(Vec::len).max().expect("three runs");
    let undisturbed = computation.run(HOSTS, "best", || {
        while computation.checksums().len() < most {
            computation.await_progress();
        }
    });
    for checksums in disturbed {
        assert_eq!(checksums, undisturbed[..checksums.len()]);
    }
}

#[test]
#[ignore = "slow: needs MPICH"]
fn mpich_ranks_migrate_while_they_compute() {
    compare("mpich");
}

#[test]
#[ignore = "slow: needs Open MPI"]
fn open_mpi_ranks_migrate_while_they_compute() {
    compare("openmpi");
}

/// MPI libraries find their network interface in /sys, and bind ranks to CPUs.
#[test]
fn a_job_has_its_own_interfaces_and_the_cpus_of_its_node() {
    let cpus = sys::process::affinity(sys::process::CALLER).expect("the test has CPUs");
    let [first, second, ..] = cpus[..] else { panic!("this test needs two CPUs") };
    let fixture = Setup::default().resources(Resources::new(Some(1), None)).up();
    let job = fixture.run(
        "A",
        "bound",
        &["taskset", "-c", &format!("{first},{second}"), "sh", "-c", "echo up; exec sleep 1000"],
    );
    fixture.wait_for_log("A", &job.name, "up");
    let cgroups = fixture.sh("A", "ls /sys/fs/cgroup | head -n 1");
    for (from, to, cpu) in [("A", "B", second), ("B", "A", first)] {
        let inside = |script| fixture.migd_output("A", &["exec", "bound", "--", "sh", "-c", script]);
        assert!(inside("ip link show eth0").contains(inside("cat /sys/class/net/eth0/address").trim()));
        assert_eq!(inside("ls /sys/fs/cgroup | head -n 1"), cgroups);
        fixture.move_job("bound", from, to);
        let pid = fixture.lab.jobs(to).expect("the daemon responds")[0].pid.expect("it runs");
        assert_eq!(sys::process::affinity(sys::Pid::from_raw(pid)).expect("it exists"), [cpu]);
    }
}
