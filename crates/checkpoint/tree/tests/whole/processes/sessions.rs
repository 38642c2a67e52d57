//! Sessions and parents that change during pre-copy.

use std::io::{BufRead, BufReader, Write};

use libtest_mimic::Trial;

use crate::ensure;
use crate::support::{Job, Moment, Outcome, Precopy, trial};

pub fn trials() -> Vec<Trial> {
    vec![
        trial("sessions::sessions_created_during_pre_copy_migrate", made_meanwhile),
        trial("sessions::a_process_orphaned_during_pre_copy_goes_to_its_subreaper", orphaned_meanwhile),
    ]
}

/// For each input line, an existing child and a new child each call setsid(2) and fork.
const SERVER: &str = r#"
import os, signal, sys
def serve(telling):
    os.setsid()
    inner = os.fork()
    if inner == 0:
        telling.write("made\n")
        telling.flush()
        # On a signal, prints whether its parent leads its session.
        while True:
            signal.sigwait([signal.SIGUSR1])
            os.write(1, f"{os.getsid(0) == os.getppid()}\n".encode())
    signal.pause()
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
def prepare():
    asked, telling = os.pipe(), os.pipe()
    if os.fork() == 0:
        os.read(asked[0], 1)
        serve(open(telling[1], "w"))
    return asked[1], open(telling[0])
waiting = prepare(), prepare()
print("ready", flush=True)
for line in sys.stdin:
    if line == "ask\n":
        for process in os.listdir("/proc"):
            if process.isdigit() and int(process) > 1 and os.getsid(int(process)) not in (os.getsid(0), int(process)):
                os.kill(int(process), signal.SIGUSR1)
        continue
    turn = int(line)
    fresh = prepare()
    for asked, told in (waiting[turn], fresh):
        os.write(asked, b"x")
        told.readline()
    print("made", flush=True)
"#;

fn made_meanwhile() -> Outcome {
    let mut job = Job::start(&["python3", "-S", "-c", SERVER])?;
    ensure!(job.line()? == "ready", "it didn't start");
    let mut input = job.input.try_clone()?;
    let mut output = BufReader::new(job.output.get_ref().try_clone()?);
    let mut turn = 0;
    // The second round sees the first change; only the final dump sees the second.
    job.migrate_while(Precopy::Rounds(2), |moment, _| {
        if moment == Moment::Round {
            writeln!(input, "{turn}")?;
            turn += 1;
            let mut line = String::new();
            output.read_line(&mut line)?;
            ensure!(line == "made\n", "it makes no sessions: {line}");
        }
        Ok(())
    })?;
    job.migrate(Precopy::None)?;
    job.say("ask")?;
    for _ in 0..4 {
        let line = job.line()?;
        ensure!(line == "True", "a process isn't in its parent's session any more: {line}");
    }
    Ok(())
}

/// A subreaper with a grandchild. The first line makes the child exit; each line prints whether the grandchild is
/// adopted.
const SUBREAPER: &str = r#"
import ctypes, os, signal, sys
ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)
read, write = os.pipe()
child = os.fork()
if child == 0:
    if os.fork() == 0:
        os.write(write, b"%d" % os.getpid())
    signal.pause()
orphan = int(os.read(read, 10))
print("ready", flush=True)
for line in sys.stdin:
    if child:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        child = None
    print(int(open(f"/proc/{orphan}/stat").read().split()[3]) == os.getpid(), flush=True)
"#;

fn orphaned_meanwhile() -> Outcome {
    let mut job = Job::start(&["python3", "-S", "-c", SUBREAPER])?;
    ensure!(job.line()? == "ready", "it didn't start");
    let mut input = job.input.try_clone()?;
    let mut output = BufReader::new(job.output.get_ref().try_clone()?);
    job.migrate_while(Precopy::Rounds(1), |moment, _| {
        if moment == Moment::Round {
            writeln!(input)?;
            output.read_line(&mut String::new())?;
        }
        Ok(())
    })?;
    job.say("ask")?;
    ensure!(job.line()? == "True", "the orphan has another parent on the target");
    Ok(())
}
