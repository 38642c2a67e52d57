//! Opens the control socket's file to the group `migd`. [`super::control_access`] decides what its members may do.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use host::paths::{DEFAULT_STATE, StatePaths};

/// The group whose members may send read-only requests.
pub const GROUP: &str = "migd";

/// Lets the group connect to `socket`, if the group exists.
///
/// The socket's directory is opened too, but only if it is migd's own and not the state directory, whose files are
/// protected by its mode alone.
///
/// # Errors
/// As getgrnam(3), chown(2) and chmod(2).
pub fn open(socket: &Path, state: &StatePaths) -> io::Result<()> {
    let Some(group) = nix::unistd::Group::from_name(GROUP)? else { return Ok(()) };
    let group = Some(group.gid.as_raw());
    let directory = Path::new(DEFAULT_STATE);
    if socket.parent() == Some(directory) && state.root().canonicalize()? != directory.canonicalize()? {
        // The directory has a lock file, and may once have been a state directory.
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            if !metadata.is_symlink() {
                fs::set_permissions(entry.path(), Permissions::from_mode(metadata.permissions().mode() & 0o700))?;
            }
        }
        chown(directory, None, group)?;
        fs::set_permissions(directory, Permissions::from_mode(0o710))?;
    }
    chown(socket, None, group)?;
    fs::set_permissions(socket, Permissions::from_mode(0o660))
}
