//! Pre-copies the memory of real processes into stubs, and compares the result. Needs root and a C compiler.

mod dirty_pages;
mod puppet;
mod resized_files;
mod shared_memory;
mod split_mappings;
mod support;

use std::fs;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::{Duration, Instant};

use checkpoint_memory::sink::{MemoryChunk, MemorySink};
use checkpoint_memory::{Budget, Next, Policy, Reason, StopProcess, Stubs, Tracker, obstacles};
use checkpoint_model::image::layout::{Layout, ObjectKind};
use checkpoint_model::job::TrackedProcess;
use support::{Group, Scratch, Target, difference, inject, new_tracker};
use sys::memory::uffd;

fn processes(group: &Group) -> Vec<TrackedProcess> {
    let members = group.members();
    let tracked = |&(pid, parent): &(sys::Pid, sys::Pid)| TrackedProcess {
        process: pid.as_raw() as u32,
        parent: if members.iter().any(|(member, _)| *member == parent) { parent.as_raw() as u32 } else { 1 },
        session: 0,
        terminal: None,
        pid,
    };
    members.iter().map(tracked).collect()
}

fn churn(seed: u64, rounds: u32) {
    let scratch = Scratch::new();
    let program = scratch.compile("churn", &[]);
    let file = scratch.path().join("file");
    fs::write(&file, (0..4_u32 << 20).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8).collect::<Vec<u8>>())
        .unwrap();
    let (mut mailbox, theirs) = UnixStream::pair().unwrap();
    let seed_text = seed.to_string();
    let arguments = [seed_text.as_ref(), file.as_os_str(), "3".as_ref()];
    let group = Group::start(&program, &arguments, Stdio::from(OwnedFd::from(theirs)));
    let mut target = Target::new(&scratch);
    let mut tracker = new_tracker();
    for round in 0..rounds {
        std::thread::sleep(Duration::from_millis(20 + u64::from(round) * 7 % 30));
        let stats =
            tracker.round(&processes(&group), &mut |process| inject(process.pid, &mut mailbox).map(Some), &mut target);
        let stats = stats.unwrap_or_else(|error| panic!("seed {seed}, round {round}: {error}"));
        eprintln!("seed {seed} round {round}: {stats:?}");
        target.stubs.read_command_lines();
    }
    group.freeze();
    let frozen = processes(&group);
    assert!(!frozen.is_empty(), "seed {seed}: the program has ended");
    let (_, stats) =
        tracker.finish(&frozen, &mut target).unwrap_or_else(|error| panic!("seed {seed}, freeze: {error}"));
    eprintln!("seed {seed} freeze: {} processes, {stats:?}", frozen.len());
    target.filler.finish(&mut target.stubs).unwrap();
    for process in &frozen {
        let stub = Stubs::pid(&target.stubs, process.process).unwrap();
        if let Some(difference) = difference(process.pid, stub) {
            panic!("seed {seed}, process {}: {difference}", process.process);
        }
    }
}

#[test]
fn randomly_changing_memory_is_copied_exactly() {
    let seeds = std::env::var("MIGD_CHURN_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(1);
    let first = std::env::var("MIGD_CHURN_FIRST").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    for seed in first..first + seeds {
        churn(seed, 6);
    }
}

#[test]
fn an_execve_just_before_tracking_starts_is_followed() {
    let scratch = Scratch::new();
    let (program, file) = (scratch.compile("churn", &[]), scratch.path().join("file"));
    fs::write(&file, vec![1; 4 << 20]).unwrap();
    let (mut mailbox, theirs) = UnixStream::pair().unwrap();
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", "read line; exec \"$0\" 1 \"$1\" 0"]).args([program, file]);
    let mut child = shell.stdin(Stdio::piped()).stdout(OwnedFd::from(theirs)).spawn().unwrap();
    let pid = support::pid_of(&child);
    let process = [TrackedProcess { process: 2, parent: 1, session: 2, terminal: None, pid }];
    let mut tracker = Tracker::default().stopping_with(StopProcess::new(move |_| support::stop(pid)));
    let mut exec_and_inject = |_| {
        // End of file lets the shell continue.
        child.stdin = None;
        inject(pid, &mut mailbox).map(Some)
    };
    let finished = tracker.round(&process, &mut exec_and_inject, &mut NullSink).and_then(|_| {
        sys::process::kill(pid, sys::libc::SIGSTOP)?;
        support::wait_stopped(pid, Instant::now() + Duration::from_secs(20))?;
        tracker.finish(&process, &mut NullSink)
    });
    child.kill().unwrap();
    child.wait().unwrap();
    finished.unwrap();
}

/// A sink that records the PIDs and parents in the last layout.
#[derive(Default)]
struct LastLayout(Vec<(u32, u32)>);

impl MemorySink for LastLayout {
    fn layout(&mut self, layout: Layout) -> io::Result<()> {
        self.0 = layout.processes.iter().map(|process| (process.process, process.parent)).collect();
        Ok(())
    }

    fn pages(&mut self, _: MemoryChunk<'_>) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_child_of_an_exiting_parent_is_listed_once_reparented() {
    let mut parent = std::process::Command::new("true").spawn().unwrap();
    let parent_pid = support::pid_of(&parent);
    let zombie = || fs::read_to_string(format!("/proc/{parent_pid}/stat")).unwrap().contains(") Z ");
    while !zombie() {
        std::thread::sleep(Duration::from_millis(1));
    }
    let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
    let child_pid = support::pid_of(&child);
    let process = |process, parent, pid| TrackedProcess { process, parent, session: 2, terminal: None, pid };
    let mut tracker = Tracker::default();
    let mut round = |listed: &[TrackedProcess]| {
        let mut reported = LastLayout::default();
        tracker.round(listed, &mut |_| Ok(None), &mut reported).map(|_| reported.0)
    };
    // A stale listing, from before the parent exited.
    let early = round(&[process(2, 1, parent_pid), process(3, 2, child_pid), process(4, 3, child_pid)]);
    let late = round(&[process(3, 1, child_pid), process(4, 3, child_pid)]);
    child.kill().unwrap();
    child.wait().unwrap();
    parent.wait().unwrap();
    assert_eq!(early.unwrap(), []);
    assert_eq!(late.unwrap(), [(3, 1), (4, 3)]);
}

/// A sink that kills a process at the first layout, and counts the processes that begin as their parents.
struct Killer {
    victim: Option<sys::Pid>,
    copies: usize,
}

impl MemorySink for Killer {
    fn layout(&mut self, layout: Layout) -> io::Result<()> {
        if let Some(victim) = self.victim.take() {
            sys::process::kill(victim, sys::libc::SIGKILL)?;
            let deadline = Instant::now() + Duration::from_secs(20);
            while support::Stat::read(victim).is_some() {
                assert!(Instant::now() < deadline, "process {victim} isn't reaped");
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        self.copies = layout.processes.iter().filter(|process| process.begins_as_parent).count();
        Ok(())
    }

    fn pages(&mut self, _: MemoryChunk<'_>) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_parent_may_exit_before_its_child_is_copied() {
    let scratch = Scratch::new();
    let (puppet, mut source) = puppet::Puppet::start(&scratch);
    puppet.fill(puppet.allocate(512, sys::libc::MAP_PRIVATE), 512, 1);
    puppet.fork();
    let parent = processes(&source.group).into_iter().find(|process| process.parent != 1).unwrap();
    puppet.fork();
    let (mut tracker, mut sink) = (new_tracker(), Killer { victim: Some(parent.pid), copies: 0 });
    tracker.copy_parents();
    source.round(&mut tracker, &mut sink);
    assert_eq!(sink.copies, 2);
}

#[test]
fn a_mapped_file_replaced_just_before_the_freeze_is_copied_as_deleted() {
    let scratch = Scratch::new();
    let (program, other) = (scratch.path().join("program"), scratch.path().join("other"));
    // Copy with cp: a writable fd here could leak into other tests' children, and cause ETXTBSY.
    for path in [&program, &other] {
        assert!(std::process::Command::new("cp").arg("/bin/sleep").arg(path).status().unwrap().success());
    }
    let mut child = std::process::Command::new(&program).arg("1000").spawn().unwrap();
    let pid = support::pid_of(&child);
    // Wait for clock_nanosleep(2); until then the loader changes the mappings.
    while !fs::read_to_string(format!("/proc/{pid}/syscall")).unwrap().starts_with("230 ") {
        std::thread::sleep(Duration::from_millis(1));
    }
    let process = [TrackedProcess { process: 2, parent: 1, session: 2, terminal: None, pid }];
    let mut tracker = Tracker::default();
    let round = tracker.round(&process, &mut |_| Ok(None), &mut NullSink);
    fs::rename(&other, &program).unwrap();
    let finished = tracker.finish(&process, &mut NullSink);
    child.kill().unwrap();
    child.wait().unwrap();
    round.unwrap();
    let (layout, _) = finished.unwrap();
    let is_gone = |kind: &ObjectKind| matches!(kind, ObjectKind::Deleted(path) if path.ends_with(b"/program"));
    assert!(layout.objects.iter().any(|object| is_gone(&object.kind)), "{layout:?}");
}

/// A sink that discards everything.
struct NullSink;

impl MemorySink for NullSink {
    fn layout(&mut self, _: Layout) -> io::Result<()> {
        Ok(())
    }

    fn pages(&mut self, _: MemoryChunk<'_>) -> io::Result<()> {
        Ok(())
    }
}

/// A test program that has signalled readiness with a newline.
struct Source {
    group: Group,
    mailbox: UnixStream,
    /// Its output up to the newline.
    output: Vec<u8>,
}

impl Source {
    fn start(scratch: &Scratch, name: &str, arguments: &[&str]) -> Source {
        let program = scratch.compile(name, &[]);
        let (mut mailbox, theirs) = UnixStream::pair().unwrap();
        let arguments: Vec<_> = arguments.iter().map(AsRef::as_ref).collect();
        let group = Group::start(&program, &arguments, Stdio::from(OwnedFd::from(theirs)));
        let mut output = Vec::new();
        while output.last() != Some(&b'\n') {
            let mut byte = [0];
            mailbox.read_exact(&mut byte).unwrap();
            output.push(byte[0]);
        }
        Source { group, mailbox, output }
    }

    fn round(&mut self, tracker: &mut Tracker, sink: &mut dyn MemorySink) -> checkpoint::RoundStats {
        let processes = processes(&self.group);
        tracker.round(&processes, &mut |process| inject(process.pid, &mut self.mailbox).map(Some), sink).unwrap()
    }
}

/// Megabytes per second.
fn rate(bytes: u64, time: Duration) -> f64 {
    bytes as f64 / 1e6 / time.as_secs_f64()
}

#[test]
#[ignore = "benchmark: make bench-memory"]
fn bench_tracking_and_copying() {
    let scratch = Scratch::new();
    for megabytes in ["1024"] {
        let mut hoard = Source::start(&scratch, "hoard", &[megabytes, "0"]);
        let mut tracker = new_tracker();
        let started = Instant::now();
        let stats = hoard.round(&mut tracker, &mut NullSink);
        println!("source, first round of {megabytes} MiB: {:.0} MB/s", rate(stats.bytes, started.elapsed()));
        for _ in 0..3 {
            let started = Instant::now();
            tracker.dirty().unwrap();
            println!("looking for dirty pages: {:?}", started.elapsed());
        }
        let started = Instant::now();
        let stats = hoard.round(&mut tracker, &mut NullSink);
        println!("round with {} bytes: {:?}", stats.bytes, started.elapsed());
        hoard.group.freeze();
        for _ in 0..3 {
            let started = Instant::now();
            let count = sys::memory::vm::detailed_maps(processes(&hoard.group)[0].pid).unwrap().len();
            println!("properties of {count} mappings: {:?}", started.elapsed());
        }
        let started = Instant::now();
        let (_, stats) = tracker.finish(&processes(&hoard.group), &mut NullSink).unwrap();
        println!("freeze with {} bytes: {:?}", stats.bytes, started.elapsed());
        let started = Instant::now();
        drop(tracker);
        println!("end of tracking: {:?}", started.elapsed());

        let mut target = Target::new(&scratch);
        let mut tracker = new_tracker();
        let started = Instant::now();
        let (_, stats) = tracker.finish(&processes(&hoard.group), &mut target).unwrap();
        println!("source and target, {} bytes: {:.0} MB/s", stats.bytes, rate(stats.bytes, started.elapsed()));
        let block = vec![7; 512 << 10];
        let area = largest_area(&target);
        let started = Instant::now();
        for at in (area.0..area.1).step_by(block.len()) {
            target.filler.pages(area.2, at, &block[..block.len().min((area.1 - at) as usize)]).unwrap();
        }
        println!("target, pages that are there: {:.0} MB/s", rate(area.1 - area.0, started.elapsed()));
    }
}

fn largest_area(target: &Target) -> (u64, u64, u32) {
    let layout = target.last.as_ref().unwrap();
    let areas = layout
        .processes
        .iter()
        .flat_map(|process| process.areas.iter().map(|area| (area.start, area.end, process.process)));
    areas.max_by_key(|area| area.1 - area.0).unwrap()
}

/// A sink that discards everything, and makes the program `hoard` write a burst after each chunk.
struct Bursts(UnixStream);

impl MemorySink for Bursts {
    fn layout(&mut self, _: Layout) -> io::Result<()> {
        Ok(())
    }

    fn pages(&mut self, _: MemoryChunk<'_>) -> io::Result<()> {
        self.0.write_all(&[1])?;
        self.0.read_exact(&mut [0])
    }
}

#[test]
fn a_bursty_writer_is_frozen_between_bursts() {
    let scratch = Scratch::new();
    let mut hoard = Source::start(&scratch, "hoard", &["16", "8"]);
    let mut bursts = Bursts(hoard.mailbox.try_clone().unwrap());
    let mut tracker = new_tracker();
    let mut policy = Policy::new(Budget::default());
    for _ in 0..3 {
        let stats = hoard.round(&mut tracker, &mut bursts);
        assert!(stats.dirty_left >= 8 << 20, "{stats:?}");
        assert_eq!(policy.after_round(stats, Duration::ZERO), Next::Round);
    }
    let stats = hoard.round(&mut tracker, &mut NullSink);
    assert!(stats.bytes >= 8 << 20, "{stats:?}");
    assert_eq!(policy.after_round(stats, Duration::ZERO), Next::Freeze(Reason::LittleLeft), "{stats:?}");
}

/// Compares every process of a stopped program with its stub.
fn assert_same(source: &Source, target: &Target) {
    for process in processes(&source.group) {
        let stub = Stubs::pid(&target.stubs, process.process).unwrap();
        if let Some(difference) = difference(process.pid, stub) {
            panic!("process {}: {difference}", process.process);
        }
    }
}

#[test]
fn special_mappings_are_restored() {
    let scratch = Scratch::new();
    let mut source = Source::start(&scratch, "special", &[scratch.path().to_str().unwrap()]);
    // Without pre-copy, and with one round.
    for rounds in 0..2 {
        let (mut target, mut tracker) = (Target::new(&scratch), new_tracker());
        for _ in 0..rounds {
            source.round(&mut tracker, &mut target);
        }
        source.group.freeze();
        let (layout, _) = tracker.finish(&processes(&source.group), &mut target).unwrap();
        target.filler.finish(&mut target.stubs).unwrap();
        assert_same(&source, &target);
        let objects: Vec<_> = layout.objects.iter().map(|object| &object.kind).collect();
        assert_eq!(objects.len(), 4, "{objects:?}");
        let memfd = layout.objects.iter().find(|object| object.kind == ObjectKind::Memfd(b"special".to_vec())).unwrap();
        assert_eq!((memfd.seals, memfd.size), (6, (2 << 20) + 50));
        assert!(target.filler.object(memfd.device, memfd.inode).is_some());
        source.group.thaw();
    }
}

#[test]
fn tracking_leaves_no_trace() {
    let scratch = Scratch::new();
    let mut source = Source::start(&scratch, "special", &[scratch.path().to_str().unwrap()]);
    let pid = processes(&source.group)[0].pid;
    let state = || {
        let mappings: Vec<_> = sys::memory::vm::detailed_maps(pid).unwrap();
        let mut lines: Vec<_> = mappings.into_iter().map(|detailed| (detailed.mapping, detailed.flags)).collect();
        // A cleared soft-dirty flag can't be set again.
        lines.iter_mut().for_each(|(_, flags)| flags.retain(|flag| flag != b"sd"));
        let mut descriptors: Vec<_> =
            fs::read_dir(format!("/proc/{pid}/fd")).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        descriptors.sort();
        (lines, descriptors)
    };
    let before = state();
    let mut tracker = new_tracker();
    for _ in 0..3 {
        source.round(&mut tracker, &mut NullSink);
    }
    let during = state();
    // Soft-dirty tracking registers no mapping.
    let registers = uffd::WriteTracker::new(uffd::create().unwrap()).unwrap().protects();
    assert_eq!(during.0.iter().any(|(_, flags)| flags.contains(b"uw")), registers);
    assert_eq!(before.1, during.1, "descriptors of the program while it is tracked");
    source.group.freeze();
    tracker.finish(&processes(&source.group), &mut NullSink).unwrap();
    source.group.thaw();
    drop(tracker);
    assert_eq!(before, state());
}

/// The causes of the obstacles of the program `special` with this addition.
fn obstacles_with(addition: &str) -> Vec<String> {
    let scratch = Scratch::new();
    let source = Source::start(&scratch, "special", &[scratch.path().to_str().unwrap(), addition]);
    assert_eq!(source.output, b"\n", "this kernel has no {addition}");
    obstacles(processes(&source.group)[0].pid).unwrap().iter().map(|obstacle| obstacle.why.to_string()).collect()
}

#[test]
fn a_userfaultfd_of_the_program_is_an_obstacle() {
    assert_eq!(obstacles_with(""), [""; 0]);
    let found = obstacles_with("own-userfaultfd");
    assert!(found.len() == 1 && found[0].contains("userfaultfd"), "{found:?}");
}

#[test]
fn secret_memory_is_an_obstacle() {
    let found = obstacles_with("secret");
    assert!(found.len() == 1 && found[0].contains("secret memory"), "{found:?}");
}
