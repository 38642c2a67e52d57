//! The job's commands, and their part in a migration.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::JoinHandle;

use checkpoint::{ExternalTerminal, Sandbox};
use parking_lot::{Mutex, MutexGuard};

use crate::stdio::exec::{Exec, ExecImage, Phase};

/// The most commands of clients and added containers that a job may have. The image has keys for 84; the others are the shim's.
pub const COMMANDS_MAX: usize = 80;

/// The commands whose streams the shim holds, each with its pump.
#[derive(Debug, Default)]
pub struct Execs(Mutex<Vec<Entry>>);

type Entry = (Arc<Exec>, JoinHandle<()>);

impl Execs {
    /// Recreates the commands on the target, parked. Adds the program's ends of their pipes to `ends`, by key.
    pub fn restore(
        &self,
        images: &[ExecImage],
        tree: &mut checkpoint::Target,
        ends: &mut BTreeMap<u8, OwnedFd>,
    ) -> io::Result<()> {
        for image in images {
            let (exec, program) = Exec::restore(image, tree)?;
            ends.extend((exec.label.key..=u8::MAX).zip(program.into_iter().flatten()));
            self.insert(exec)?;
        }
        Ok(())
    }

    /// Adds a command, and starts its pump.
    pub fn insert(&self, exec: Exec) -> io::Result<Arc<Exec>> {
        let exec = Arc::new(exec);
        let pump = exec.spawn()?;
        self.lock().push((Arc::clone(&exec), pump));
        Ok(exec)
    }

    /// The first of three unused keys, unless the job has too many commands. Containers have the keys that are `taken`.
    pub fn free_key(&self, is_for_client: bool, taken: &[u8]) -> Option<u8> {
        let all = self.lock();
        let mut keys =
            (3..=u8::MAX - 2).step_by(3).filter(|_| !is_for_client || all.len() + taken.len() < COMMANDS_MAX);
        keys.find(|key| !taken.contains(key) && all.iter().all(|(exec, _)| exec.label.key != *key))
    }

    /// The command with this ID.
    pub fn get(&self, id: u64) -> Option<Arc<Exec>> {
        self.lock().iter().map(|(exec, _)| exec).find(|exec| exec.label.id == Some(id)).cloned()
    }

    /// Whether a client's command would have to migrate.
    pub fn has_clients(&self) -> bool {
        self.lock().iter().any(|(exec, _)| exec.label.id.is_some())
    }

    /// The sessions of the shim's own commands.
    pub fn own_sessions(&self) -> Vec<u32> {
        self.lock().iter().filter(|(exec, _)| exec.label.id.is_none()).map(|(exec, _)| exec.pid()).collect()
    }

    /// The image's key of the pipe with this inode.
    pub fn key_of(&self, inode: u64) -> Option<u8> {
        self.lock().iter().find_map(|(exec, _)| exec.key_of(inode))
    }

    /// The commands' terminals.
    pub fn terminals(&self) -> Vec<Arc<ExternalTerminal>> {
        self.lock().iter().filter_map(|(exec, _)| exec.terminal()).collect()
    }

    /// Kills the shim's own commands, and keeps the streams of the others open until the next phase.
    pub fn begin_migration(&self) {
        for (exec, _) in self.lock().iter() {
            if exec.label.id.is_some() { exec.enter(Phase::Migrating) } else { exec.abandon() }
        }
        let is_ending = |(exec, _): &mut Entry| exec.label.id.is_none() || exec.is_closing();
        let ending: Vec<Entry> = self.lock().extract_if(.., is_ending).collect();
        for (_, pump) in ending {
            // Its pipes and open files might be obstacles.
            let _ = pump.join();
        }
    }

    /// Makes all commands enter a phase.
    pub fn enter(&self, phase: &Phase) {
        self.lock().iter().for_each(|(exec, _)| exec.enter(phase.clone()));
    }

    /// Parks the commands of the paused job, and returns their images.
    pub fn freeze(&self, sandbox: &Sandbox) -> io::Result<Vec<ExecImage>> {
        let all = self.lock();
        if !all.is_empty() {
            // Init isn't paused. Afterwards each command is either known to have exited, or among the dumped processes.
            sandbox.auxiliary_children().map_err(io::Error::other)?;
        }
        all.iter().filter_map(|(exec, _)| exec.freeze().transpose()).collect()
    }

    /// Locks the table, and removes the commands that are over.
    fn lock(&self) -> MutexGuard<'_, Vec<Entry>> {
        let mut all = self.0.lock();
        all.retain(|(exec, _)| !exec.is_over());
        all
    }
}
