//! Names the user whose command starts a migration.
//!
//! Only root may start one, and root can claim any name. So the name is information, and no proof.

use std::time::Duration;

use api::{Connection, MigrationOptions};
use daemon_node::task::boxed;
use nix::unistd::{Uid, User};
use sys::proc::{Proc, Task};

/// How long a name service such as LDAP may delay a migration.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(200);
/// The login UID of a process that belongs to no login session.
const NO_LOGIN: u32 = u32::MAX;

/// Sets the user in `options` to the one at the other end of a control connection.
#[boxed]
pub async fn attribute(client: &Connection, mut options: MigrationOptions) -> MigrationOptions {
    let Ok(client) = client.peer_credentials() else { return options };
    let process = client.pid().and_then(|pid| u32::try_from(pid).ok());
    let lookup = tokio::task::spawn_blocking(move || {
        let read = |file| process.and_then(|pid| Proc::own().read(Task::Process(pid), file).ok()).unwrap_or_default();
        name(&read("loginuid"), &read("environ"), client.uid())
    });
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.ok().and_then(Result::ok);
    options.user = Some(found.unwrap_or_else(|| client.uid().to_string()));
    options
}

/// The user who called sudo, or else the one who logged in, or else the process's own.
fn name(login_uid: &[u8], environment: &[u8], uid: u32) -> String {
    let mut variables = environment.split(|byte| *byte == 0);
    if let Some(user) = variables.find_map(|variable| variable.strip_prefix(b"SUDO_USER=")).filter(|it| !it.is_empty())
    {
        return String::from_utf8_lossy(user).into_owned();
    }
    let login = String::from_utf8_lossy(login_uid).trim().parse::<u32>().ok();
    let uid = login.filter(|login| *login != NO_LOGIN).unwrap_or(uid);
    User::from_uid(Uid::from_raw(uid)).ok().flatten().map_or_else(|| uid.to_string(), |user| user.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sudo_comes_before_the_login_and_the_login_before_the_process() {
        assert_eq!(name(b"0", b"A=b\0SUDO_USER=ada\0", 0), "ada");
        assert_eq!(name(b"3999999999", b"NO_SUDO_USER=ada\0", 0), "3999999999");
        assert_eq!(name(b"4294967295", b"SUDO_USER=\0", 0), "root");
        assert_eq!(name(b"", b"", 0), "root");
    }
}
