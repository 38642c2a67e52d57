//! Jobs that resume while pages are missing.

use std::io;
use std::process::Command;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use checkpoint::{Event, Sandbox, SandboxSpec, Source, Target};
use checkpoint_memory::postcopy::{PageStore, Pager, Priority, Progress};
use libtest_mimic::Trial;

use crate::ensure;
use crate::support::{Job, Outcome, Wire, slow_trial, trial, wait_event};

type Fallible<T> = Result<T, Box<dyn std::error::Error>>;

pub fn trials() -> Vec<Trial> {
    vec![
        trial("post_copy::memory_is_exact_while_the_job_changes_its_mappings", || churn(1..3)),
        slow_trial("post_copy::memory_is_exact_with_many_seeds", || churn(3..100)),
        trial("post_copy::a_child_forked_just_before_the_pause_gets_its_pages", late_child),
        trial("post_copy::an_abort_leaves_the_job_on_the_source", aborted),
        trial("post_copy::a_job_whose_pages_are_lost_is_killed", lost),
        trial("post_copy::the_pager_ends_when_the_job_exits", exited),
    ]
}

/// Starts the self-checking program, with its memory filled.
fn start(seed: u32) -> Fallible<(Job, tempfile::TempDir)> {
    let directory = tempfile::tempdir()?;
    let program = directory.path().join("post_copy");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/whole/memory/post_copy.c");
    ensure!(Command::new("cc").args(["-O1", "-pthread", source, "-o"]).arg(&program).status()?.success(), "cc failed");
    let mut job = Job::start(&[program.to_str().ok_or("the path isn't UTF-8")?, &seed.to_string()])?;
    command(&mut job, "fill")?;
    Ok((job, directory))
}

fn command(job: &mut Job, command: &str) -> Outcome {
    job.say(command)?;
    let response = job.line()?;
    ensure!(response == "fine", "{command}: {response}");
    Ok(())
}

/// A migration whose target is restored, and whose faults are served.
struct Migration {
    target: Target,
    source: Source,
    next: Sandbox,
    pager: Pager,
    store: Arc<PageStore>,
}

/// A job that runs on its target, and its frozen copy on the source.
struct Committed {
    source: Source,
    _previous: Sandbox,
    pager: Pager,
    store: Arc<PageStore>,
}

impl Migration {
    /// Sends the job one command after the only round, and another after the switch to post-copy.
    fn prepare(job: &mut Job, commands: [&str; 2]) -> Fallible<Migration> {
        let mut source = Source::attach(&job.sandbox)?;
        let offer = source.offer()?;
        let clock_offsets = Some(checkpoint::ClockOffsets::continuing(offer.clocks));
        let mut next = Sandbox::new(SandboxSpec { clock_offsets, ..SandboxSpec::default() }, &[], None)?;
        let mut target = Target::create(&mut next, &offer)?;
        source.share_memory();
        source.copy_round(&mut Wire(&mut target))?;
        command(job, commands[0])?;
        let mut pager = None;
        source.begin_post_copy(&mut |notice| {
            pager = target.take_post_copy(notice).map_err(io::Error::other)?.or(pager.take());
            Ok(())
        })?;
        command(job, commands[1])?;
        let memory = source.dump_memory(&mut Wire(&mut target))?;
        let store = Arc::new(source.leave_pages(&memory, &mut Wire(&mut target))?);
        ensure!(store.bytes() > 4 << 20, "only {} bytes stay behind", store.bytes());
        store.announce(&mut |notice| target.take_post_copy(notice).map(drop).map_err(io::Error::other))?;
        let image = source.dump_rest(&job.streams, memory)?;
        let pager = pager.ok_or("the target has no pager")?;
        serve(&pager, &store, Priority::Fault);
        target.restore(image, &mut |key| job.streams.open(key))?;
        Ok(Migration { target, source, next, pager, store })
    }

    fn commit(self, job: &mut Job) -> Fallible<Committed> {
        let Migration { target, source, next, pager, store } = self;
        target.run()?;
        Ok(Committed { source, _previous: std::mem::replace(&mut job.sandbox, next), pager, store })
    }
}

impl Committed {
    /// Fetches the remaining pages while `work` runs, and discards the source.
    fn finish(self, work: impl FnOnce() -> Outcome) -> Outcome {
        let background = serve(&self.pager, &self.store, Priority::Background);
        let worked = work();
        background.join().map_err(|_| "the background thread panicked")?;
        self.source.discard();
        ensure!(self.pager.progress() == Progress::Complete, "the pager ended with {:?}", self.pager.progress());
        worked
    }
}

/// Serves requests until the pager ends.
fn serve(pager: &Pager, store: &Arc<PageStore>, priority: Priority) -> JoinHandle<()> {
    let (pager, store) = (pager.clone(), Arc::clone(store));
    std::thread::spawn(move || {
        while matches!(pager.progress(), Progress::Preparing | Progress::Fetching) {
            let Some(request) = pager.next_request(priority, Duration::from_secs(1)) else { continue };
            let mut pages = vec![0; request.span.length() as usize];
            match store.read(request, &mut pages) {
                Ok(()) => pager.supply(request, &pages),
                Err(error) => pager.abandon(&error.to_string()),
            }
        }
    })
}

fn churn(seeds: std::ops::Range<u32>) -> Outcome {
    for seed in seeds {
        let (mut job, _directory) = start(seed)?;
        let committed = Migration::prepare(&mut job, ["fill", "touch"])?.commit(&mut job)?;
        let churned = command(&mut job, "churn");
        let progress = committed.pager.progress();
        let finished = committed.finish(|| churned.and_then(|()| command(&mut job, "churn")));
        finished.and_then(|()| command(&mut job, "check")).map_err(|error| format!("seed {seed}: {error}"))?;
        ensure!(progress == Progress::Fetching, "no page was missing while the job changed its mappings");
        ensure!(job.obstacles()?.is_empty(), "post-copy has left a trace: {:?}", job.obstacles()?);
    }
    Ok(())
}

/// The target creates the child as a copy of its parent, whose pages are stale there.
fn late_child() -> Outcome {
    const PROGRAM: &str = r#"
import os, sys
memory = bytearray(b"a" * (16 << 20))
asks, responses = os.pipe(), os.pipe()
is_right = lambda: memory == b"b" * (4 << 20) + b"c" * (4 << 20) + b"a" * (8 << 20)
for line in sys.stdin:
    if line == "write\n":
        memory[:4 << 20] = b"b" * (4 << 20)
    if line == "fork\n":
        memory[4 << 20:8 << 20] = b"c" * (4 << 20)
        if not os.fork():
            os.read(asks[0], 1)
            os._exit(not is_right())
    if line == "check\n":
        os.write(asks[1], b"?")
        assert os.wait()[1] == 0 and is_right()
    print("fine", flush=True)
"#;
    let mut job = Job::start(&["python3", "-c", PROGRAM])?;
    command(&mut job, "start")?;
    Migration::prepare(&mut job, ["write", "fork"])?.commit(&mut job)?.finish(|| command(&mut job, "check"))
}

fn aborted() -> Outcome {
    let (mut job, _directory) = start(0)?;
    let Migration { target, source, pager, next: _next, .. } = Migration::prepare(&mut job, ["fill", "touch"])?;
    pager.cancel("the link is down");
    let error = target.run().err().ok_or("the job resumed without its pages")?;
    ensure!(format!("{error:?}").contains("the link is down"), "{error:?}");
    source.resume()?;
    command(&mut job, "check")
}

fn lost() -> Outcome {
    let (mut job, _directory) = start(0)?;
    let Committed { source, pager, _previous, .. } =
        Migration::prepare(&mut job, ["fill", "touch"])?.commit(&mut job)?;
    source.discard();
    job.say("check")?;
    wait_event(&mut job.sandbox, |event| *event == Event::Gone)?;
    ensure!(matches!(pager.progress(), Progress::Lost(_)), "the pager ended with {:?}", pager.progress());
    let Job { sandbox, mut output, streams, .. } = job;
    drop((sandbox, streams));
    let said = io::read_to_string(&mut output)?;
    ensure!(said.is_empty(), "the job continued without its pages: {said}");
    Ok(())
}

fn exited() -> Outcome {
    let (mut job, _directory) = start(0)?;
    let committed = Migration::prepare(&mut job, ["fill", "touch"])?.commit(&mut job)?;
    job.sandbox.signal(sys::libc::SIGTERM)?;
    wait_event(&mut job.sandbox, |event| *event == Event::JobEmpty)?;
    committed.finish(|| Ok(()))
}
