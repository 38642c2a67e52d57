//! Runs the [`SpaceGuard`] of the managed volumes without a gap: in the daemon, and in a *deputy* while there is none.
//!
//! A process guards only while it has the lock on the state directory. The daemon shares its lock with the deputy, which
//! waits until the daemon has exited. From then on it releases the lock between two passes, and exits once the next daemon
//! has taken it, or no volume is mounted.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitCode, Stdio};

use host::paths::StatePaths;
use volumes::{SpaceGuard, VolumeState};

/// The subcommand with which the deputy is started. The program must dispatch it to [`main`].
pub const COMMAND: &str = "guard";
/// The jobs that the guard must keep ahead of may be taking all CPU time.
const NICE: i32 = -10;

/// The states of the mounted managed volumes, by ID.
pub(super) type States = HashMap<String, VolumeState>;

/// The daemon's guard. Dropping it lets the deputy take over.
pub(super) struct Guard {
    space: SpaceGuard,
    directory: PathBuf,
    lock: File,
    deputy: Option<Child>,
}

impl Guard {
    /// Waits for the deputy of the previous daemon to end its pass, and raises the calling thread's priority.
    pub fn take_over(paths: &StatePaths) -> io::Result<Guard> {
        let (lock, directory) = (File::open(paths.root())?, paths.volumes());
        lock.lock()?;
        let _ = rustix::process::setpriority_process(None, NICE);
        Ok(Guard { space: SpaceGuard::new(directory.clone()), directory, lock, deputy: None })
    }

    /// As [`SpaceGuard::tick`]. Starts a deputy if a volume is mounted and none is waiting.
    pub fn tick(&mut self) -> io::Result<Option<States>> {
        let states = self.space.tick()?;
        self.deputy.take_if(|deputy| !matches!(deputy.try_wait(), Ok(None)));
        if self.deputy.is_none() && states.as_ref().is_some_and(|states| !states.is_empty()) {
            let mut command = Command::new("/proc/self/exe");
            command.arg0("migd").arg(COMMAND).arg(&self.directory).current_dir("/");
            // It inherits this thread's priority.
            command.stdin(Stdio::piped()).stdout(self.lock.try_clone()?).stderr(Stdio::null());
            self.deputy = Some(command.spawn()?);
        }
        Ok(states)
    }
}

/// Runs the deputy. Its argument is the volumes' directory, its standard input a pipe from the daemon, and its standard
/// output the lock.
pub fn main() -> ExitCode {
    let run = || -> io::Result<()> {
        // Signals to the daemon's terminal or session must not end it.
        nix::unistd::setsid()?;
        sys::process::raise_descriptor_limit()?;
        let mut space = SpaceGuard::new(std::env::args_os().nth(2).ok_or(io::ErrorKind::InvalidInput)?.into());
        let lock = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        io::copy(&mut io::stdin(), &mut io::sink())?;
        while lock.try_lock().is_ok() {
            // The next pass repeats a failed one.
            if matches!(space.tick(), Ok(Some(_))) && space.is_idle() {
                break;
            }
            lock.unlock()?;
            std::thread::sleep(SpaceGuard::PERIOD);
        }
        Ok(())
    };
    if run().is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
