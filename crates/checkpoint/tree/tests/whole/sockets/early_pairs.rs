//! The socket pairs that stubs create during pre-copy never show in the restored job.

use checkpoint::{ClockOffsets, ExternalKey, Sandbox, SandboxSpec, Source, Target};
use checkpoint_descriptors::Preview;
use libtest_mimic::Trial;

use crate::ensure;
use crate::support::{Job, Outcome, Wire, trial};

pub fn trials() -> Vec<Trial> {
    vec![
        trial("early_pairs::descriptors_and_programs_are_restored", || migrate(Between::Nothing)),
        trial("early_pairs::a_process_may_start_after_the_last_round", || migrate(Between::Fork)),
        trial("early_pairs::a_later_preview_may_take_their_fds", || migrate(Between::Preview)),
    ]
}

/// Each process watches an eventfd. The input "fork" adds a worker; after every line, all processes report their
/// program, their fds and whether the watch works.
const WORKERS: &str = r#"
import os, select, sys
def watch():
    event, epoll = os.eventfd(0), select.epoll()
    epoll.register(event, select.EPOLLIN)
    return event, epoll
def report(event, epoll):
    before = epoll.poll(0)
    os.eventfd_write(event, 1)
    works = (before, epoll.poll(0), os.eventfd_read(event)) == ([], [(event, select.EPOLLIN)], 1)
    fds = [(fd, os.readlink(f"/proc/self/fd/{fd}").split(":")[0], os.get_inheritable(fd))
           for fd in range(200) if os.path.lexists(f"/proc/self/fd/{fd}")]
    return str((works, os.readlink("/proc/self/exe"), fds))
workers = []
def fork():
    asks, responses = os.pipe(), os.pipe()
    if os.fork():
        return workers.append((asks[1], responses[0]))
    own = watch()
    while os.read(asks[0], 1):
        os.write(responses[1], report(*own).encode())
own = watch()
fork(); fork()
for line in sys.stdin:
    if line == "fork\n":
        fork()
    for ask, _ in workers:
        os.write(ask, b"x")
    print(report(*own), *(os.read(response, 4096).decode() for _, response in workers), flush=True)
"#;

/// An event between the creation of the pairs and the pause.
enum Between {
    Nothing,
    Fork,
    Preview,
}

fn migrate(between: Between) -> Outcome {
    let mut job = Job::start(&["python3", "-S", "-c", WORKERS])?;
    job.say("report")?;
    let mut before = job.line()?;
    let mut source = Source::attach(&job.sandbox)?;
    let offer = source.offer()?;
    let clock_offsets = Some(ClockOffsets::continuing(offer.clocks));
    let mut next = Sandbox::new(SandboxSpec { clock_offsets, ..Default::default() }, &[], None)?;
    let mut target = Target::create(&mut next, &offer)?;
    source.copy_round(&mut Wire(&mut target))?;
    target.anticipate_image();
    for process in offer.processes.iter().map(|summary| summary.process) {
        let stub = target.host_pid(process).ok_or("a process has no stub")?;
        let links = std::fs::read_dir(format!("/proc/{stub}/fd"))?.flatten().flat_map(|fd| fd.path().read_link());
        let sockets = links.filter(|link| link.to_string_lossy().starts_with("socket:")).count();
        // The third is the inbox.
        ensure!(sockets == 3, "the stub of process {process} has {sockets} sockets");
    }
    match between {
        Between::Nothing => {}
        Between::Fork => {
            job.say("fork")?;
            before = job.line()?;
        }
        Between::Preview => {
            let slots = Vec::from_iter((0..8).zip((0..).map(ExternalKey::Socket)));
            let files = slots.iter().map(|_| sys::fd::events::eventfd(0, false)).collect::<Result<Vec<_>, _>>()?;
            let process = offer.processes.first().ok_or("the offer has no process")?.process;
            target.place_early(&Preview { slots, ..Preview::empty(process) }, &files)?;
        }
    }
    source.freeze()?;
    let memory = source.dump_memory(&mut Wire(&mut target))?;
    let image = source.dump_rest(&job.streams, memory)?;
    target.restore(image, &mut |key| job.streams.open(key))?;
    target.run()?;
    source.discard();
    job.sandbox = next;
    job.say("report")?;
    let after = job.line()?;
    ensure!(before.starts_with("(True") && after == before, "before: {before}\nafter: {after}");
    Ok(())
}
