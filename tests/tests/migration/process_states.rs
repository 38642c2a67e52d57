//! Process state survives migration. Each program in `states/` sets up some state, is migrated to the other node and
//! back, and prints what it then observes. It also runs without migd, in namespaces like a job's, and must print the
//! same.
//!
//! `STATES=files,unix.half_closed` runs only the states whose names contain one of these, and `STATES_STEP=N` only every
//! Nth.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tests::Fixture;
use tests::fixture::{Process, text};

/// States that are known to differ or to be refused, each with the reason. docs/reference/limits.md lists them too.
const DIFFERENT: &[(&str, &str)] = &[
    ("calls.descriptor_closed_while_it_is_read", "a file that only a blocked system call references can't be found"),
    ("deleted.secret_memory", "only the process itself can read it"),
    ("descriptors.aio_poll", "a request in progress can't be recreated"),
    ("descriptors.fanotify", "it watches the source's file systems"),
    ("descriptors.queued_inotify_events", "the kernel has no way to requeue events"),
    ("descriptors.inotify_of_a_deleted_file", "the same"),
    (
        "descriptors.inotify_of_a_file_that_the_job_has_open",
        "both nodes share one kernel in the lab, so the source's exit generates close events",
    ),
    ("descriptors.performance_counter", "the counter belongs to the source's CPU"),
    ("descriptors.processes_that_share_their_directory", "each would have its own"),
    ("descriptors.io_uring", "io_uring is off in a job"),
    ("descriptors.shared_fd_table", "each would have its own"),
    ("descriptors.thread_with_its_own_fd_table", "fd tables are restored per process"),
    ("descriptors.userfaultfd", "the program handles page faults of its own"),
    ("exited.proc_file_of_a_closed_descriptor", "no process has that file"),
    ("files.lease_that_is_being_broken", "no system call starts a lease break on the target"),
    ("files.lock_of_a_fifo", "locks are restored only for regular files and directories"),
    ("files.working_directory_beyond_the_longest_path", "the kernel doesn't report its path"),
    ("files.write_lease", "both nodes share one kernel in the lab, and the source still has the file open"),
    ("ipc.segment_metadata", "the creator's PID can't be set"),
    ("memory.as_many_mappings_as_there_can_be", "a migration needs a few mappings of its own"),
    ("namespaces.descriptor_of_another_namespace", "a namespace without processes can't be recreated"),
    ("namespaces.mount_made_by_the_job", "mounts can't be moved"),
    ("namespaces.named_network_without_a_process", "a namespace without processes can't be recreated"),
    ("namespaces.owner_of_a_pid_namespace", "only the job's own user namespace can choose its PIDs"),
    ("namespaces.thread_with_a_host_name_of_its_own", "namespaces are restored per process"),
    ("namespaces.thread_with_a_network_of_its_own", "the same"),
    ("namespaces.thread_with_mounts_of_its_own", "the same"),
    ("native.process_with_the_same_memory", "each would have its own"),
    ("native.strict_seccomp", "the kernel has no strict mode for a process with a filter"),
    ("network.closed_port", "a pending socket error is not restored"),
    ("network.empty_datagram_that_was_peeked_at", "no peek returns it again"),
    ("network.traffic_control", "tc rules aren't copied"),
    ("network.queued_netlink_response", "only the kernel can queue a netlink response"),
    ("processes.debugger", "a traced process can't be moved"),
    ("processes.inode_number_of_a_pidfd", "it comes from a counter of the machine"),
    ("processes.keyring", "a key's serial number can't be chosen"),
    ("processes.traced_child", "a traced process can't be moved"),
    ("processes.traced_child_that_runs", "the same"),
    ("sessions.orphan_whose_session_is_out_of_reach", "no order of forks and exits recreates it"),
    ("terminals.unopened_terminal", "it can't be inspected without opening it"),
    ("unix.descriptors_waiting_to_be_accepted", "they can't be checked without receiving them"),
    ("unix.empty_message_that_was_peeked_at", "no peek returns it again"),
    ("unix.locked_file_in_flight", "only a process that has the file can take its lock"),
];

/// The states in [`DIFFERENT`] that must be refused before the pause, each with a part of the message.
const REFUSED: &[(&str, &str)] = &[
    ("descriptors.aio_poll", "asynchronous I/O"),
    ("exited.proc_file_of_a_closed_descriptor", "no longer exists"),
    ("files.lease_that_is_being_broken", "is being broken"),
    ("files.write_lease", "has a write lease"),
    ("namespaces.named_network_without_a_process", "names a net namespace"),
    ("network.empty_datagram_that_was_peeked_at", "unread empty message"),
    ("network.traffic_control", "tc rules"),
    ("processes.keyring", "session keyring"),
    ("sessions.orphan_whose_session_is_out_of_reach", "can't be recreated"),
    ("unix.empty_message_that_was_peeked_at", "unread empty message"),
    ("unix.locked_file_in_flight", "is in flight"),
];

/// Dumping a state whose name contains this consumes queued data. Such a state is first checkpointed and left running,
/// to test that the data is put back, as after an aborted migration.
const PUT_BACK: &str = "accepted";

/// How many states run in parallel. They are mostly idle.
const PARALLEL_STATES: usize = 8;
/// How long a program may take to set up its state, or to check it.
const STATE_TIMEOUT: Duration = Duration::from_secs(30);

/// Sets up namespaces like a job's, whose processes all die with the first one. As in a job, no signal is ignored,
/// however the tests were started.
const LIKE_A_JOB: &str = "mount -t tmpfs tmpfs /dev/shm; mount -t devpts -o newinstance,ptmxmode=666,mode=620 devpts /dev/pts; \
                          mount --bind /dev/pts/ptmx /dev/ptmx; ip link set lo up; env --default-signal setsid --wait \"$@\"; exit $?";
const UNSHARE: [&str; 9] =
    ["unshare", "--fork", "--kill-child", "--pid", "--mount-proc", "--uts", "--ipc", "--net", "--cgroup"];

/// The beginning of the names of the states that need hugetlb pages. They have a test of their own.
const HUGETLB: &str = "memory.shared_huge_pages";

/// How to start each state.
struct States {
    commands: BTreeMap<String, Vec<String>>,
}

impl States {
    fn find(fixture: &Fixture, step: usize, is_among: fn(&str) -> bool) -> States {
        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("states");
        // Bypass wrappers that select a Python version on each start.
        let python = output(Command::new("python3").args(["-c", "import sys; print(sys.executable)"]));
        let script = sources.join("run.py").display().to_string();
        let run = [python.trim(), "-EsSB", &script].map(str::to_owned);
        let native = fixture.path("native");
        output(Command::new("cc").args(["-O1", "-pthread", "-o", &native]).arg(sources.join("native.c")));

        let wanted = std::env::var("STATES").unwrap_or_default();
        let is_wanted = |name: &str| wanted.is_empty() || wanted.split(',').any(|part| name.contains(part));
        let mut commands = BTreeMap::new();
        for name in output(Command::new(&run[0]).args(&run[1..]).arg("--list")).lines() {
            commands.insert(name.to_owned(), run.iter().cloned().chain([name.to_owned()]).collect());
        }
        for name in output(Command::new(&native).arg("--list")).lines() {
            commands.insert(format!("native.{name}"), vec![native.clone(), name.to_owned()]);
        }
        commands.retain(|name, _| is_among(name) && is_wanted(name));
        let step = std::env::var("STATES_STEP").map_or(step, |step| step.parse().expect("a number"));
        States { commands: commands.into_iter().step_by(step).filter(|(name, _)| is_possible(name)).collect() }
    }
}

/// Whether a program can get into this state on this kernel.
fn is_possible(state: &str) -> bool {
    match state {
        "deleted.secret_memory" => {
            std::fs::read("/sys/module/secretmem/parameters/enable").is_ok_and(|value| value == b"Y\n")
        }
        // Before Linux 6.9, all pidfds have one inode.
        "processes.inode_number_of_a_pidfd" => {
            let inode = |pid| File::from(sys::process::pidfd_open(pid).ok()?).metadata().ok().map(|it| it.ino());
            inode(sys::Pid::this()) != inode(sys::Pid::parent())
        }
        _ => true,
    }
}

fn output(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", text(&output.stderr));
    text(&output.stdout)
}

/// One run of a state, controlled through marker files in this directory.
struct Run(PathBuf);

impl Run {
    fn new(fixture: &Fixture, name: &str) -> Run {
        let directory = PathBuf::from(fixture.path(name));
        std::fs::create_dir(&directory).expect("the test's directory");
        // Some states drop root privileges.
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o777);
        std::fs::set_permissions(&directory, mode).expect("the test owns it");
        Run(directory)
    }

    fn arguments<'a>(&'a self, command: &'a [String]) -> Vec<&'a str> {
        command.iter().map(String::as_str).chain([self.0.to_str().expect("a UTF-8 path")]).collect()
    }

    fn wait_for(&self, mark: &str) -> Result<(), String> {
        let begin = Instant::now();
        // A program that has exited early has printed the reason.
        while !self.0.join(mark).exists() && !self.0.join("done").exists() {
            if begin.elapsed() > STATE_TIMEOUT {
                return Err(format!("it isn't {mark} after {} s", STATE_TIMEOUT.as_secs()));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    fn cue(&self) {
        File::create(self.0.join("cue")).expect("the test's directory");
    }
}

/// The output of a state without migd.
fn natively(fixture: &Fixture, name: &str, command: &[String]) -> Result<String, String> {
    let run = Run::new(fixture, &format!("{name}.native"));
    let log = run.0.join("output");
    let file = File::create(&log).expect("the test's directory");
    let mut unshared = Command::new(UNSHARE[0]);
    unshared.args(&UNSHARE[1..]).args(["sh", "-c", LIKE_A_JOB, "sh"]).args(run.arguments(command));
    unshared.stdin(Stdio::null()).stderr(file.try_clone().expect("a file")).stdout(file).current_dir("/tmp");
    let process = Process::from(fixture.lab.inside("A", || unshared.spawn()).expect("unshare starts"));
    let waited = run.wait_for("ready").and_then(|()| {
        run.cue();
        run.wait_for("done")
    });
    drop(process);
    let printed = text(&std::fs::read(log).expect("its output"));
    waited.map(|()| printed.clone()).map_err(|error| format!("{error}\n{printed}"))
}

/// The output of a state as a job that is migrated to node B and back before its check.
fn moved(fixture: &Fixture, name: &str, command: &[String]) -> Result<String, String> {
    let run = Run::new(fixture, &format!("{name}.job"));
    let job = name.replace(['.', '_'], "-");
    let lab = &fixture.lab;
    lab.run("A", &job, &run.arguments(command)).map_err(|error| format!("{error:#}"))?;
    let outcome = run.wait_for("ready").and_then(|()| {
        if name.contains(PUT_BACK) {
            let file = fixture.path(&format!("{name}.checkpoint"));
            let output = fixture.migd("A", &["checkpoint", &job, "-o", &file, "--leave-running"]).output();
            let output = output.expect("migd starts");
            if !output.status.success() {
                return Err(text(&output.stderr));
            }
        }
        for (from, to) in [("A", "B"), ("B", "A")] {
            lab.move_job(&job, from, to).map_err(|error| format!("{error:#}"))?;
        }
        run.cue();
        run.wait_for("done")
    });
    let killed = lab.kill("A", &job).map_err(|error| format!("{error:#}"));
    // The log is complete only once the job has exited.
    let printed = output(&mut fixture.migd("A", &["logs", "--follow", &job]));
    match outcome {
        Err(error) => Err(format!("{error}\n{printed}")),
        // It may have exited already.
        Ok(()) if killed.as_ref().is_err_and(|error| !error.contains("has exited")) => killed.map(|()| String::new()),
        Ok(()) => Ok(printed),
    }
}

/// Describes how the outputs with and without migd differ, if they do.
fn difference(fixture: &Fixture, name: &str, command: &[String]) -> Option<String> {
    let (native, job) = std::thread::scope(|scope| {
        let native = scope.spawn(|| natively(fixture, name, command));
        let job = moved(fixture, name, command);
        (native.join().expect("no panic"), job)
    });
    match (native, job) {
        (Err(error), _) => Some(format!("fails even without migd: {error}")),
        (Ok(native), _) if native.contains("no huge pages") => Some(native),
        (_, Err(error)) => Some(error),
        (Ok(native), Ok(job)) if native == job => None,
        (Ok(native), Ok(job)) => {
            let lines = |text: &str| text.lines().map(|line| format!("\n    {line}")).collect::<String>();
            Some(format!("without migd:{}\n  moved:{}", lines(&native), lines(&job)))
        }
    }
}

#[test]
fn a_sample_of_process_states_migrates() {
    migrate_states(if std::env::var_os("STATES").is_some() { 1 } else { 18 }, |name| !name.starts_with(HUGETLB));
}

#[test]
#[ignore = "slow: migrates hundreds of jobs"]
fn every_process_state_migrates() {
    migrate_states(1, |name| !name.starts_with(HUGETLB));
}

#[test]
fn shared_hugetlb_pages_migrate() {
    migrate_states(1, |name| name.starts_with(HUGETLB));
}

/// Checks every `step`th of the states whose names `is_among` accepts.
fn migrate_states(step: usize, is_among: fn(&str) -> bool) {
    let fixture = Fixture::new();
    let states = States::find(&fixture, step, is_among);
    let queue = Mutex::new(states.commands.iter());
    let differences = Mutex::new(BTreeMap::new());
    std::thread::scope(|scope| {
        for _ in 0..PARALLEL_STATES {
            scope.spawn(|| {
                loop {
                    let next = queue.lock().expect("no panic").next();
                    let Some((name, command)) = next else { break };
                    let begin = Instant::now();
                    if let Some(difference) = difference(&fixture, name, command) {
                        differences.lock().expect("no panic").insert(name.as_str(), difference);
                    }
                    if begin.elapsed() > Duration::from_secs(10) {
                        eprintln!("{name} took {:.1} s", begin.elapsed().as_secs_f32());
                    }
                }
            });
        }
    });

    let differences = differences.into_inner().expect("no panic");
    let expected: BTreeMap<&str, &str> = DIFFERENT.iter().copied().collect();
    let mut report = String::new();
    for (name, difference) in &differences {
        let known = expected.get(name).map_or_else(String::new, |reason| format!(" (known: {reason})"));
        let _ = writeln!(report, "{name}{known}: {}", difference.trim_end());
    }
    eprintln!("{report}{} of {} states move", states.commands.len() - differences.len(), states.commands.len());
    for (name, words) in REFUSED {
        let is_refusal = |said: &String| said.contains("was refused") && said.contains(words);
        assert!(differences.get(name).is_none_or(is_refusal), "{name} isn't refused before the pause");
    }
    let surprising: Vec<_> = differences.keys().filter(|name| !expected.contains_key(*name)).collect();
    let fixed = expected.keys().filter(|name| states.commands.contains_key(**name) && !differences.contains_key(*name));
    let fixed: Vec<_> = fixed.collect();
    assert!(surprising.is_empty(), "these states come out different: {surprising:?}");
    assert!(fixed.is_empty(), "these states come out the same now, and are to be removed from DIFFERENT: {fixed:?}");
}
