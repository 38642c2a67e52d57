//! Restores signal actions. During pre-copy, each stub gets its process's early actions or the defaults. The pause sets
//! those that differ.

use std::collections::BTreeMap;

use checkpoint_model::error::Result;
use checkpoint_model::image::{SignalAction, TreeImage};
use sys::inject::SyscallBatch;
use sys::libc;

use crate::process::dump::{SIGNAL_SET_BYTES, SIGNALS};
use crate::process::stubs::Stubs;

/// By PID, the actions that were sent during pre-copy. The first is that of signal 1.
#[derive(Debug, Default)]
pub(crate) struct EarlyActions(pub BTreeMap<u32, Vec<SignalAction>>);

impl EarlyActions {
    /// Empties each list of actions in an image that equals the early one.
    pub fn omit_from(&self, image: &mut TreeImage) {
        self.pairs(image).filter(|(own, early)| own == early).for_each(|(own, _)| own.clear());
    }

    /// Reverses [`EarlyActions::omit_from`].
    pub fn complete(&self, image: &mut TreeImage) {
        self.pairs(image).filter(|(own, _)| own.is_empty()).for_each(|(own, early)| own.clone_from(early));
    }

    /// Replaces the actions that new stubs have inherited.
    pub fn restore(&self, stubs: &mut Stubs) -> Result<()> {
        for process in stubs.numbers() {
            let stub = stubs.get(process)?;
            if !stub.actions.is_empty() {
                continue;
            }
            let mut actions = self.0.get(&process).cloned().unwrap_or_default();
            actions.resize(SIGNALS, SignalAction::default());
            // A stub has to wait for its children, which the kernel would reap if it ignored this signal.
            actions[libc::SIGCHLD as usize - 1] = SignalAction::default();
            let mut batch = SyscallBatch::new();
            set(&mut batch, &actions, &[]);
            stub.run(&batch, "setting its signal handlers")?;
            stub.actions = actions;
        }
        Ok(())
    }

    fn pairs<'a>(
        &self,
        image: &'a mut TreeImage,
    ) -> impl Iterator<Item = (&'a mut Vec<SignalAction>, &Vec<SignalAction>)> {
        image.living_mut().filter_map(|(process, live)| Some((&mut live.actions, self.0.get(&process)?)))
    }
}

/// Appends the syscalls that set those actions which differ from the `current` ones.
pub(super) fn set(batch: &mut SyscallBatch, actions: &[SignalAction], current: &[SignalAction]) {
    let mut current = current.iter();
    for (signal, action @ &SignalAction { handler, flags, restorer, mask }) in (1i32..).zip(actions) {
        if current.next() != Some(action) && signal != libc::SIGKILL && signal != libc::SIGSTOP {
            let place = batch.data([handler, flags, restorer, mask].map(u64::to_ne_bytes).as_flattened());
            batch.require(libc::SYS_rt_sigaction, &[signal.into(), place.into(), 0.into(), SIGNAL_SET_BYTES.into()]);
        }
    }
}
