//! Init and the stubs get their fds from the owner, and can't reach into it.

use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;

use checkpoint::{ExternalKey, Sandbox, SandboxSpec, Source, Target};
use checkpoint_descriptors::Preview;
use libtest_mimic::Trial;
use sys::Pid;

use crate::ensure;
use crate::support::{Job, Outcome, Wire, trial};

pub fn trials() -> Vec<Trial> {
    vec![
        trial("inbox::no_process_in_the_sandbox_has_a_pidfd_of_the_owner", no_pidfd),
        trial("inbox::early_descriptors_land_on_their_fds", early_descriptors),
    ]
}

/// Calls `check` with a target that has one stub, its job PID and the host PID of its init.
fn with_stub(check: impl FnOnce(&mut Target, u32, Pid) -> Outcome) -> Outcome {
    let mut job = Job::start(&["cat"])?;
    job.say("ready")?;
    job.line()?;
    let mut source = Source::attach(&job.sandbox)?;
    let offer = source.offer()?;
    let mut next = Sandbox::new(SandboxSpec::default(), &[], None)?;
    let init = next.init_pid();
    let mut target = Target::create(&mut next, &offer)?;
    source.copy_round(&mut Wire(&mut target))?;
    check(&mut target, offer.processes.first().ok_or("the offer has no process")?.process, init)
}

fn links(pid: Pid) -> std::io::Result<Vec<PathBuf>> {
    fs::read_dir(format!("/proc/{pid}/fd"))?.map(|fd| fd?.path().read_link()).collect()
}

fn no_pidfd() -> Outcome {
    with_stub(|target, process, init| {
        for pid in [init, target.host_pid(process).ok_or("the process has no stub")?] {
            let links = links(pid)?;
            ensure!(!links.iter().any(|link| link.to_string_lossy().contains("pidfd")), "process {pid} has {links:?}");
        }
        Ok(())
    })
}

/// The fds fill several messages, are unsorted, and have gaps, so that they arrive where others belong.
fn early_descriptors() -> Outcome {
    with_stub(|target, process, _| {
        let stub = target.host_pid(process).ok_or("the process has no stub")?;
        let mut count = links(stub)?.len();
        let is_free = |number: &i32| fs::read_link(format!("/proc/{stub}/fd/{number}")).is_err();
        for remainder in [1, 0] {
            let numbers = (0..700).rev().filter(|number| number % 3 != remainder).filter(is_free);
            let slots =
                Vec::from_iter(numbers.map(|number| (number, ExternalKey::Socket(number.cast_unsigned().into()))));
            let pipes =
                slots.iter().map(|_| Ok(std::io::pipe()?.0.into())).collect::<std::io::Result<Vec<OwnedFd>>>()?;
            target.place_early(&Preview { slots: slots.clone(), ..Preview::empty(process) }, &pipes)?;
            for ((number, key), pipe) in slots.iter().zip(&pipes) {
                let own = fs::read_link(format!("/proc/self/fd/{}", pipe.as_raw_fd()))?;
                ensure!(fs::read_link(format!("/proc/{stub}/fd/{number}"))? == own, "fd {number} is another pipe");
                ensure!(target.early_keys().contains(key), "fd {number} isn't recorded");
            }
            count += slots.len();
            ensure!(links(stub)?.len() == count, "the stub has further fds");
        }
        Ok(())
    })
}
