//! A simulated node whose system directories a test may change, and migrations that stop before the commit.

use std::path::PathBuf;
use std::process::Command;

use checkpoint::{ClockOffsets, Mount, Sandbox, SandboxSpec, Source, Target};
use sys::namespaces::{self, Namespaces};

use crate::ensure;
use crate::support::{Job, Outcome, Wire};

pub type Fallible<T> = Result<T, Box<dyn std::error::Error>>;

/// Runs a trial in a thread with a mount namespace of its own, in which /run, /srv and /var/tmp are empty and /dev and
/// /etc can be changed.
pub fn on_own_node(run: impl FnOnce() -> Outcome + Send) -> Outcome {
    let inside = || -> Outcome {
        namespaces::unshare(Namespaces::MOUNT)?;
        shell("mount --make-rprivate /")?;
        shell(
            "for place in /run /srv /var/tmp; do mount -t tmpfs -o mode=755 node $place; done; chmod 1777 /var/tmp
             mkdir /srv/.dev /srv/.upper /srv/.work; mount -t tmpfs -o mode=755 node /srv/.dev; cd /srv/.dev
             cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/ptmx /dev/fuse .; mkdir shm pts
             ln -s /proc/self/fd fd; cd /; mount --move /srv/.dev /dev
             mount -t overlay -o lowerdir=/etc,upperdir=/srv/.upper,workdir=/srv/.work etc /etc",
        )?;
        run()
    };
    let ended = std::thread::scope(|scope| scope.spawn(|| inside().map_err(|error| error.to_string())).join());
    Ok(ended.map_err(|_| "the trial panicked")??)
}

/// Runs a script on the node and returns its output.
pub fn shell(script: &str) -> Fallible<String> {
    let output = Command::new("sh").args(["-ec", script]).output()?;
    ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// A sandbox with these mounts.
pub fn sandbox(mounts: &[Mount]) -> Fallible<Sandbox> {
    let spec = SandboxSpec { clock_offsets: Some(ClockOffsets::default()), ..SandboxSpec::default() };
    Ok(Sandbox::new(spec, mounts, None)?)
}

/// Starts a Python program that runs `setup`, and then prints the value of each expression sent with [`ask`].
pub fn python(mounts: &[Mount], setup: &str) -> Fallible<Job> {
    let program = format!(
        "import errno, os, select, socket, sys
{setup}
print('ready', flush=True)
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except OSError as error:
        print(errno.errorcode[error.errno], flush=True)
    except Exception as error:
        print(repr(error), flush=True)"
    );
    let mut job = Job::spawn(
        sandbox(mounts)?,
        &["sh", "-c", "python3 -Sc \"$0\" 2>/srv/errors || tail -n 1 /srv/errors", &program],
    )?;
    let first = job.line()?;
    ensure!(first == "ready", "{first}");
    Ok(job)
}

/// The value of an expression, or the name of its errno.
pub fn ask(job: &mut Job, expression: &str) -> Fallible<String> {
    job.say(expression)?;
    Ok(job.line()?)
}

/// Fails unless an expression has this value.
pub fn expect(job: &mut Job, expression: &str, value: &str) -> Outcome {
    let found = ask(job, expression)?;
    ensure!(found == value, "{expression} is {found}, not {value}");
    Ok(())
}

/// A migration that is restored on the target but not committed. Dropping it aborts.
pub struct Prepared {
    pub target: Target,
    pub source: Source,
    pub sandbox: Sandbox,
    pub offered_version: u32,
}

/// Migrates up to the commit, into a sandbox with these mounts.
pub fn prepare(job: &Job, mounts: &[Mount], closed: &[&str]) -> Fallible<Prepared> {
    let mut source = Source::attach(&job.sandbox)?;
    source.close_connections_to(&closed.iter().map(PathBuf::from).collect::<Vec<_>>());
    let blockers = source.blockers(&job.streams)?;
    if !blockers.is_empty() {
        return Err(checkpoint::Error::Blocked(blockers).into());
    }
    let offer = source.offer()?;
    let mut sandbox = sandbox(mounts)?;
    let mut target = Target::create(&mut sandbox, &offer)?;
    let memory = source.dump_memory(&mut Wire(&mut target))?;
    let image = source.dump_rest(&job.streams, memory)?;
    target.restore(
        checkpoint::TreeImage::from_bytes(&image.into_bytes(checkpoint_model::image::PREVIOUS_VERSION)?)?,
        &mut |key| job.streams.open(key),
    )?;
    Ok(Prepared { target, source, sandbox, offered_version: offer.image_version })
}

/// The whole migration.
pub fn migrate(job: &mut Job, mounts: &[Mount], closed: &[&str]) -> Outcome {
    let Prepared { target, source, sandbox, .. } = prepare(job, mounts, closed)?;
    target.run()?;
    source.discard();
    job.sandbox = sandbox;
    Ok(())
}
