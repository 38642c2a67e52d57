//! Restores signal actions. Most have their default, so stubs are reset during pre-copy, and the pause sets the rest.

use sys::inject::SyscallBatch;
use sys::libc;

use crate::error::Result;
use crate::image::SignalAction;
use crate::process::dump::{SIGNAL_SET_BYTES, SIGNALS};
use crate::process::stubs::Stubs;

/// Resets the actions that new stubs have inherited.
pub(crate) fn reset(stubs: &mut Stubs) -> Result<()> {
    let mut batch = SyscallBatch::new();
    set(&mut batch, &[SignalAction::default(); SIGNALS], |_| true);
    for process in stubs.numbers() {
        let stub = stubs.get(process)?;
        if !stub.has_default_actions {
            stub.run(&batch, "resetting its signal handlers")?;
            stub.has_default_actions = true;
        }
    }
    Ok(())
}

/// Appends the syscalls that set the selected actions. The first is that of signal 1.
pub(super) fn set(batch: &mut SyscallBatch, actions: &[SignalAction], is_selected: impl Fn(&SignalAction) -> bool) {
    for (signal, action @ &SignalAction { handler, flags, restorer, mask }) in (1i32..).zip(actions) {
        if signal != libc::SIGKILL && signal != libc::SIGSTOP && is_selected(action) {
            let place = batch.data([handler, flags, restorer, mask].map(u64::to_ne_bytes).as_flattened());
            batch.require(libc::SYS_rt_sigaction, &[signal.into(), place.into(), 0.into(), SIGNAL_SET_BYTES.into()]);
        }
    }
}
