//! User IDs, group IDs and capabilities, at startup and after a migration.

use checkpoint::{Identity, Sandbox, SandboxSpec};
use libtest_mimic::Trial;

use crate::ensure;
use crate::support::{Job, Outcome, Precopy, command, read_all, trial};

pub fn trials() -> Vec<Trial> {
    vec![
        trial("credentials::a_program_starts_with_the_given_credentials", starts),
        trial("credentials::threads_keep_exactly_their_credentials", moves),
        trial("sandbox::hides_directories", hides),
    ]
}

const NET_BIND_SERVICE: u64 = 1 << 10;
const SETGID: u64 = 1 << 6;

fn starts() -> Outcome {
    let nobody = Identity { uid: 65534, gid: 65533, groups: vec![4, 27], ..Identity::default() };
    let few = SETGID | NET_BIND_SERVICE;
    for (identity, expected) in [
        (
            Identity { bounding: few, ..Identity::default() },
            ["0 0 0 0", "0 0 0 0", "", "0", "440", "440", "440", "0", "0"],
        ),
        (
            Identity { bounding: few, no_new_privileges: true, ..nobody.clone() },
            ["65534 65534 65534 65534", "65533 65533 65533 65533", "4 27", "0", "0", "0", "440", "0", "1"],
        ),
        (
            Identity { bounding: few, ambient: NET_BIND_SERVICE | 1, ..nobody },
            ["65534 65534 65534 65534", "65533 65533 65533 65533", "4 27", "400", "400", "400", "440", "400", "0"],
        ),
    ] {
        let mut sandbox = Sandbox::new(SandboxSpec::default(), &[], None)?;
        let script = "grep -E '^(Uid|Gid|Groups|Cap...|NoNewPrivs)' /proc/self/status";
        let (launch, output) = command(&["sh", "-c", script])?;
        sandbox.spawn_as(launch, identity.clone())?;
        let text = read_all(output)?;
        let values = text.lines().map(|line| {
            let (name, value) = line.split_once(':').unwrap_or_default();
            let value = value.split_whitespace().collect::<Vec<_>>().join(" ");
            if name.starts_with("Cap") { value.trim_start_matches('0').to_owned() } else { value }
        });
        let values: Vec<String> = values.map(|value| value.to_owned()).collect();
        let expected = expected.map(|value| if value == "0" { "" } else { value });
        let values: Vec<&str> = values.iter().map(|value| if value == "0" { "" } else { value }).collect();
        ensure!(values == expected, "{identity:?}: {text}");
    }
    Ok(())
}

/// Two threads with credentials that are hard to restore: each has an inheritable capability that is no longer in its
/// bounding set, and an ambient one that can no longer be raised.
const ODD: &str = r#"
import ctypes, struct, sys, threading
libc = ctypes.CDLL(None, use_errno=True)
def call(number, *arguments):
    result = libc.syscall(number, *arguments)
    assert result >= 0, (number, arguments, ctypes.get_errno())
    return result
def prctl(what, second=0, third=0):
    return call(157, what, second, third, 0, 0)
def capset(effective, permitted, inheritable):
    call(126, struct.pack("2I", 0x20080522, 0), struct.pack("6I", effective, permitted, inheritable, 0, 0, 0))
NO_SETUID_FIXUP, NO_AMBIENT_RAISE_LOCKED = 1 << 2, 3 << 6
def become(user):
    everything = (1 << 32) - 1 & ~(1 << 24)
    capset(everything, everything, 1 << 5 | 1 << 10)
    prctl(47, 2, 10)
    prctl(24, 5)
    prctl(24, 30)
    call(116, 3, struct.pack("3I", 4, 27, user))
    prctl(28, NO_SETUID_FIXUP | NO_AMBIENT_RAISE_LOCKED)
    call(119, user, user + 1, user + 2)
    call(117, user + 3, user + 4, user + 5)
    call(123, user + 7)
    call(122, user + 6)
    capset(1 << 10, 1 << 10 | 1 << 1, 1 << 5 | 1 << 10)
    prctl(38, 1)
def state():
    status = open("/proc/thread-self/status").read().split("\n")
    names = ("Uid", "Gid", "Groups", "CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb", "NoNewPrivs")
    return [line for line in status if line.split(":")[0] in names] + [prctl(27)]
become_other, asked, responded = threading.Event(), threading.Event(), threading.Event()
def other():
    global same
    become(2000)
    before = state()
    become_other.set()
    while True:
        asked.wait()
        asked.clear()
        same = state() == before or (before, state())
        responded.set()
threading.Thread(target=other, daemon=True).start()
become_other.wait()
become(1000)
before = state()
print("ready", before[0].split()[1], flush=True)
for line in sys.stdin:
    asked.set()
    responded.wait()
    responded.clear()
    print(state() == before or (before, state()), same, flush=True)
"#;

fn moves() -> Outcome {
    let mut job = Job::start(&["python3", "-S", "-c", ODD])?;
    let line = job.line()?;
    ensure!(line == "ready 1003", "it didn't start: {line} {}", job.line()?);
    for precopy in [Precopy::None, Precopy::Rounds(1)] {
        job.migrate(precopy)?;
        job.say("on")?;
        let line = job.line()?;
        ensure!(line == "True True", "{line}");
    }
    Ok(())
}

fn hides() -> Outcome {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("secret");
    std::fs::write(&file, "word")?;
    let hidden = vec![directory.path().to_owned(), "/no/such/directory".into()];
    let mut sandbox = Sandbox::new(SandboxSpec { hidden, ..SandboxSpec::default() }, &[], None)?;
    let path = directory.path().to_string_lossy().into_owned();
    let (launch, output) = command(&["sh", "-c", "ls -A \"$0\"; touch \"$0\"/new 2>/dev/null || echo denied", &path])?;
    sandbox.spawn(launch)?;
    let text = read_all(output)?;
    ensure!(text == "denied\n", "{text}");
    ensure!(std::fs::read_to_string(file)? == "word", "it is hidden on the node too");
    Ok(())
}
