//! Namespaces and init.

pub mod inbox;
pub mod mounts;

use checkpoint::{ClockOffsets, Error, Event, ExitStatus, Sandbox, SandboxSpec};
use libtest_mimic::Trial;
use sys::proc::Proc;
use sys::process::PidNamespace;

use crate::ensure;
use crate::support::{Job, Outcome, Precopy, command, read_all, trial, wait_event};

pub fn trials() -> Vec<Trial> {
    vec![
        trial("sandbox::runs_a_program_in_its_namespaces", runs_a_program),
        trial("sandbox::starts_a_program_with_no_signal_blocked_or_ignored", signals),
        trial("sandbox::resolves_its_own_host_name", own_name),
        trial("sandbox::reports_a_missing_program", missing_program),
        trial("sandbox::reaps_orphans_and_reports_the_exit", reaps_orphans),
        trial("sandbox::shifts_the_clocks", shifts_clocks),
        trial("sandbox::destroy_leaves_no_process", destroy),
        trial("sandbox::pids_are_translated_on_every_kernel", numbers),
    ]
}

fn runs_a_program() -> Outcome {
    let mut sandbox = Sandbox::new(SandboxSpec { hostname: "job-7".into(), ..SandboxSpec::default() }, &[], None)?;
    let script = "hostname; ps -e -o pid= -o comm= | grep -v ps; umask; exit 3";
    let (spec, output) = command(&["sh", "-c", script])?;
    sandbox.spawn(spec)?;
    let event = wait_event(&mut sandbox, |event| matches!(event, Event::RootExited { .. }))?;
    ensure!(event == Event::RootExited { status: ExitStatus::Code(3) }, "exited with {event:?}");
    let text = read_all(output)?;
    ensure!(text.starts_with("job-7\n"), "{text}");
    ensure!(text.lines().nth(1).is_some_and(|line| line.trim().starts_with("1 ")), "{text}");
    ensure!(text.ends_with("0022\n"), "{text}");
    Ok(())
}

fn signals() -> Outcome {
    let mut sandbox = Sandbox::new(SandboxSpec::default(), &[], None)?;
    // Use grep, because a shell or an interpreter changes some signal dispositions.
    let (spec, output) = command(&["grep", "-E", "^Sig(Blk|Ign)", "/proc/self/status"])?;
    sandbox.spawn(spec)?;
    let text = read_all(output)?;
    ensure!(text == "SigBlk:\t0000000000000000\nSigIgn:\t0000000000000000\n", "{text}");
    Ok(())
}

fn own_name() -> Outcome {
    let addresses = vec!["10.77.3.4".parse()?, "fd77::304".parse()?];
    let mut sandbox =
        Sandbox::new(SandboxSpec { hostname: "job-7".into(), addresses, ..Default::default() }, &[], None)?;
    let (spec, output) = command(&["sh", "-c", "tail -n 2 /etc/hosts; getent hosts job-7; ls -A /dev/shm"])?;
    sandbox.spawn(spec)?;
    let text = read_all(output)?;
    ensure!(text.starts_with("10.77.3.4\tjob-7\nfd77::304\tjob-7\nfd77::304 "), "{text}");
    ensure!(!text.contains("hosts"), "something is left in /dev/shm: {text}");
    ensure!(!std::fs::read_to_string("/etc/hosts")?.contains("job-7"), "the machine's file is changed");
    Ok(())
}

fn missing_program() -> Outcome {
    let mut sandbox = Sandbox::new(SandboxSpec::default(), &[], None)?;
    let (spec, _output) = command(&["no-such-program-anywhere"])?;
    let error = sandbox.spawn(spec).err().ok_or("it started")?;
    ensure!(matches!(&error, Error::Program { .. }), "{error:?}");
    ensure!(error.to_string() == "can't run no-such-program-anywhere: no such program", "{error}");
    let directory = tempfile::tempdir()?;
    let script = directory.path().join("script");
    std::fs::write(&script, "#!/no/such/interpreter\n")?;
    std::fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    let script = script.to_string_lossy();
    for (program, cwd, word) in
        [("/tmp", "/", "directory"), (&*script, "/", "interpreter"), ("true", "/no/such/place", "/no/such/place")]
    {
        let (spec, _output) = command(&[program])?;
        let error = sandbox.spawn(checkpoint::Launch { cwd: cwd.into(), ..spec }).err().ok_or("it started")?;
        ensure!(error.to_string().contains(word), "{error}");
    }
    // The sandbox is still usable.
    let (spec, output) = command(&["echo", "fine"])?;
    sandbox.spawn(spec)?;
    ensure!(read_all(output)? == "fine\n", "no output");
    Ok(())
}

fn reaps_orphans() -> Outcome {
    let mut sandbox = Sandbox::new(SandboxSpec::default(), &[], None)?;
    let (spec, _output) = command(&["sh", "-c", "(sleep 0.2; exit 4) & kill -TERM $$"])?;
    sandbox.spawn(spec)?;
    let event = wait_event(&mut sandbox, |_| true)?;
    ensure!(event == Event::RootExited { status: ExitStatus::Signal(15) }, "{event:?}");
    let event = wait_event(&mut sandbox, |_| true)?;
    ensure!(event == Event::JobEmpty, "{event:?}");
    Ok(())
}

fn shifts_clocks() -> Outcome {
    let offsets = ClockOffsets { monotonic_ns: 5_000_000_000_123, boottime_ns: -1_000_000_001 };
    let mut sandbox = Sandbox::new(SandboxSpec { clock_offsets: Some(offsets), ..SandboxSpec::default() }, &[], None)?;
    let script = "import time; print(time.clock_gettime_ns(time.CLOCK_MONOTONIC), \
                  time.clock_gettime_ns(time.CLOCK_BOOTTIME))";
    let (spec, output) = command(&["python3", "-c", script])?;
    let before = [1, 7].map(sys::process::clock_ns);
    sandbox.spawn(spec)?;
    let text = read_all(output)?;
    let seen: Vec<i64> = text.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    ensure!(seen.len() == 2, "{text}");
    for (index, (seen, offset)) in seen.iter().zip([offsets.monotonic_ns, offsets.boottime_ns]).enumerate() {
        let ahead = seen - before[index] - offset;
        ensure!((0..5_000_000_000).contains(&ahead), "clock {index} is off by {ahead} ns");
    }
    Ok(())
}

fn destroy() -> Outcome {
    let mut sandbox = Sandbox::new(SandboxSpec::default(), &[], None)?;
    let (spec, output) = command(&["sh", "-c", "sleep 1000 & sleep 1000 & echo up; wait"])?;
    let root = sandbox.spawn(spec)?;
    sandbox.destroy();
    ensure!(sys::process::kill(root, 0).is_err(), "the job's main process still exists");
    // EOF arrives only after every process has closed the pipe.
    read_all(output)?;
    Ok(())
}

/// Has a thread, a zombie child, and a child with its own PID namespace, which the first input line kills.
const FAMILY: &str = r#"
import os, subprocess, sys, threading, time
threading.Thread(target=time.sleep, args=(1000,), daemon=True).start()
ended = subprocess.Popen(["true"])
os.waitid(os.P_PID, ended.pid, os.WEXITED | os.WNOWAIT)
inner = subprocess.Popen(["unshare", "--pid", "--fork", "--kill-child", "sh", "-c", "echo ready; exec sleep 1000"])
for line in sys.stdin:
    inner.kill()
    inner.wait()
    print(os.getpid(), threading.active_count(), flush=True)
"#;

fn numbers() -> Outcome {
    let mut job = Job::start_in(Sandbox::create_as_on_linux_6_7, &["python3", "-S", "-c", FAMILY])?;
    ensure!(job.line()? == "ready", "it didn't start");
    let init = job.sandbox.init_pid();
    let translators = [PidNamespace::of(init)?, PidNamespace::using_procfs(init)?];
    let proc = Proc::new(std::fs::File::open(format!("/proc/{init}/root/proc"))?.into());
    let mut threads = Vec::new();
    for process in proc.processes()? {
        threads.extend(proc.threads(process)?);
    }
    ensure!(threads.len() == 6, "{threads:?}");
    for thread in threads {
        let [one, other] = translators.each_ref().map(|translator| translator.outside(thread));
        let (one, other) = (one?, other?);
        ensure!(one == other, "{thread} is {one} or {other}");
        for translator in &translators {
            ensure!(translator.inside(one)? == thread, "{one} isn't {thread} by {translator:?}");
        }
    }
    for translator in &translators {
        let errors = [translator.outside(30_000).err(), translator.inside(sys::Pid::this()).err()];
        let errors = errors.map(|error| error.and_then(|error| error.raw_os_error()));
        ensure!(errors == [Some(sys::libc::ESRCH); 2], "{errors:?} by {translator:?}");
    }
    job.say("on")?;
    let before = job.line()?;
    for precopy in [Precopy::None, Precopy::Rounds(2)] {
        job.migrate(precopy)?;
        job.say("on")?;
        let after = job.line()?;
        ensure!(after == before, "{after} instead of {before}");
    }
    Ok(())
}
