//! The calling thread's session keyring (session-keyring(7)).

use std::io;

use crate::errno::check;
use crate::helper_thread;

/// Makes a keyctl(2) call whose arguments are integers or a null pointer.
fn keyctl(operation: u32, first: i64, second: i64) -> io::Result<i64> {
    // SAFETY: the callers' operations access no memory with these arguments.
    check(unsafe { libc::syscall(libc::SYS_keyctl, operation, first, second) })
}

/// The serial number of the session keyring; `None` if the thread uses its user's default one.
///
/// # Errors
/// ENOSYS if the kernel has no keyrings.
pub fn session() -> io::Result<Option<i64>> {
    let serial = |keyring: i32| keyctl(libc::KEYCTL_GET_KEYRING_ID, keyring.into(), 0);
    // The lookup installs the default keyring in its thread, whose children would keep it after a change of user.
    helper_thread::run("keyring", || {
        let own = serial(libc::KEY_SPEC_SESSION_KEYRING)?;
        Ok((own != serial(libc::KEY_SPEC_USER_SESSION_KEYRING)?).then_some(own))
    })
}

/// Joins a new session keyring that links to the present one. Searches find the same keys as before, but new keys are
/// kept apart from those of other processes. A thread without a session keyring gets its own when it adds a key.
///
/// # Errors
/// As keyctl(2); EDQUOT if the user has too many keys.
pub fn nest_session() -> io::Result<()> {
    let Some(outer) = session()? else { return Ok(()) };
    let holder = libc::KEY_SPEC_THREAD_KEYRING.into();
    // Only a possessor may link to a session keyring, so the thread keyring holds it meanwhile.
    keyctl(libc::KEYCTL_LINK, outer, holder)?;
    let nested = keyctl(libc::KEYCTL_JOIN_SESSION_KEYRING, 0, 0).and_then(|own| keyctl(libc::KEYCTL_LINK, outer, own));
    keyctl(libc::KEYCTL_UNLINK, outer, holder).and(nested).map(drop)
}
