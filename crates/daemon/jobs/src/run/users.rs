//! Finds the user that a job is to run as, with its groups, among the users of this node.

use std::ffi::CString;

use api::{ApiError, ErrorKind, User};
use host::text::ShellWord;
use nix::unistd::{self, Gid, Group, Uid, getgrouplist};

/// The user of `USER[:GROUP]`, given by names or numbers, and the variables that describe its account.
///
/// # Errors
/// If this node has no such user or group.
pub fn find(text: &str, node: &str) -> Result<(User, Vec<(String, String)>), ApiError> {
    let (name, group) = text.split_once(':').map_or((text, None), |(name, group)| (name, Some(group)));
    let failed = |error: nix::Error| ApiError::internal(format!("can't look up user {text} on node {node}: {error}"));
    let number = name.parse::<u32>().ok();
    let account = match number {
        Some(uid) => unistd::User::from_uid(Uid::from_raw(uid)),
        None => unistd::User::from_name(name),
    };
    let account = account.map_err(failed)?;
    let group = match group {
        None => None,
        Some(group) => Some(find_group(group, node)?),
    };
    let (uid, gid) = match (&account, number, group) {
        (Some(account), _, group) => (account.uid.as_raw(), group.unwrap_or(account.gid.as_raw())),
        (None, Some(uid), Some(gid)) => (uid, gid),
        (None, Some(uid), None) => {
            let message = format!("user {uid} has no account on node {node}, and so no group");
            return Err(
                ApiError::new(ErrorKind::Invalid, message).hint(format!("name a group, too: --user {uid}:{uid}"))
            );
        }
        (None, None, _) => {
            let message = format!("node {node} has no user {name:?}");
            return Err(ApiError::new(ErrorKind::Invalid, message).hint(format!(
                "create it on that node: useradd --system {}; `getent passwd` lists the users",
                ShellWord(name)
            )));
        }
    };
    let groups = match account.as_ref().and_then(|account| CString::new(account.name.as_str()).ok()) {
        Some(name) => getgrouplist(&name, Gid::from_raw(gid)).map_err(failed)?.into_iter().map(Gid::as_raw).collect(),
        None => Vec::new(),
    };
    let (name, home, shell) = match account {
        Some(account) => (account.name, path_to_string(account.dir), path_to_string(account.shell)),
        None => (uid.to_string(), "/".to_owned(), "/bin/sh".to_owned()),
    };
    let variables = [("HOME", home), ("USER", name.clone()), ("LOGNAME", name), ("SHELL", shell)];
    let variables = variables.map(|(name, value)| (name.to_owned(), value)).into();
    Ok((User { name: text.to_owned(), uid, gid, groups }, variables))
}

fn find_group(text: &str, node: &str) -> Result<u32, ApiError> {
    if let Ok(number) = text.parse() {
        return Ok(number);
    }
    match Group::from_name(text) {
        Ok(Some(group)) => Ok(group.gid.as_raw()),
        Ok(None) => {
            let message = format!("node {node} has no group {text:?}");
            Err(ApiError::new(ErrorKind::Invalid, message).hint(format!(
                "create it on that node: groupadd --system {}; `getent group` lists the groups",
                ShellWord(text)
            )))
        }
        Err(error) => Err(ApiError::internal(format!("can't look up group {text} on node {node}: {error}"))),
    }
}

fn path_to_string(path: std::path::PathBuf) -> String {
    path.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_found_by_name_and_number() {
        let (user, variables) = find("nobody", "a").unwrap();
        let (by_number, _) = find(&user.uid.to_string(), "a").unwrap();
        assert_eq!((by_number.uid, by_number.gid, by_number.groups), (user.uid, user.gid, user.groups.clone()));
        assert!(user.groups.contains(&user.gid) && variables.contains(&("USER".into(), "nobody".into())));
        let (user, _) = find("nobody:0", "a").unwrap();
        assert_eq!((user.name.as_str(), user.gid), ("nobody:0", 0));
        let (user, variables) = find("4000000:5", "a").unwrap();
        assert_eq!((user.uid, user.gid, user.groups), (4_000_000, 5, vec![]));
        assert_eq!(variables[0], ("HOME".into(), "/".into()));
    }

    #[test]
    fn a_missing_user_or_group_is_reported_with_a_remedy() {
        for (text, message, hint) in [
            ("nosuchuser", "node a has no user \"nosuchuser\"", "useradd --system nosuchuser"),
            ("nobody:nosuchgroup", "node a has no group \"nosuchgroup\"", "groupadd --system nosuchgroup"),
            ("4000000", "user 4000000 has no account on node a, and so no group", "--user 4000000:4000000"),
        ] {
            let error = find(text, "a").unwrap_err();
            assert_eq!(error.message, message);
            assert!(error.hint.unwrap().contains(hint));
        }
    }
}
