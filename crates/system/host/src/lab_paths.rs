//! The paths and namespace names of a lab, so that commands can find its nodes by name.

use std::path::{Path, PathBuf};

use anyhow::bail;

/// The state directory of a node, given as `NODE` (of the default lab) or `LAB/NODE`; `None` if the name is invalid.
#[must_use]
pub fn state_directory(node: &str) -> Option<PathBuf> {
    let (lab, node) = node.split_once('/').unwrap_or((LabNames::DEFAULT, node));
    let names = LabNames::new(lab).ok()?;
    is_member_name(node).then(|| names.state(node))
}

/// The root directory of the lab that a state directory belongs to; `None` if it is not a lab node's.
#[must_use]
pub fn lab_root_of(state: &Path) -> Option<&Path> {
    let root = state.parent()?;
    let names = LabNames::new(root.to_str()?.strip_prefix("/run/migd-")?).ok()?;
    (names.root() == root).then_some(root)
}

/// The names of a lab's parts. Each contains the lab's name, so that labs don't collide.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LabNames {
    lab: String,
}

impl LabNames {
    /// The name of the default lab.
    pub const DEFAULT: &'static str = "lab";
    /// Name of the switch, which connects the other members.
    pub const SWITCH: &'static str = "switch";
    /// Name of the router, which connects the subnets of a lab that has several.
    pub const ROUTER: &'static str = "router";

    /// Names for the lab called `lab`.
    ///
    /// # Errors
    /// If `lab` isn't 1 to 20 letters and digits. The name becomes part of namespace names, which must not be mistaken
    /// for another lab's.
    pub fn new(lab: &str) -> anyhow::Result<LabNames> {
        if lab.is_empty() || lab.len() > 20 || !lab.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            bail!("{lab:?} is not a valid lab name: use 1 to 20 letters and digits");
        }
        Ok(LabNames { lab: lab.to_owned() })
    }

    /// The lab's own name.
    #[must_use]
    pub fn lab(&self) -> &str {
        &self.lab
    }

    /// The directory of all the lab's files.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        PathBuf::from(format!("/run/migd-{}", self.lab))
    }

    /// The state directory of a node's daemon.
    #[must_use]
    pub fn state(&self, node: &str) -> PathBuf {
        self.root().join(node)
    }

    /// The name of a member's network namespace.
    #[must_use]
    pub fn namespace(&self, member: &str) -> String {
        format!("migd-{}-{member}", self.lab)
    }

    /// Whether a namespace of this name can belong to the lab.
    #[must_use]
    pub fn owns_namespace(&self, namespace: &str) -> bool {
        let rest = namespace.strip_prefix("migd-").and_then(|rest| rest.strip_prefix(&self.lab));
        rest.and_then(|rest| rest.strip_prefix('-')).is_some_and(is_member_name)
    }

    /// The file that is locked while the lab is being created or removed.
    #[must_use]
    pub fn lock(&self) -> PathBuf {
        PathBuf::from(format!("/run/migd-{}.lock", self.lab))
    }

    /// The file that describes the lab's members.
    #[must_use]
    pub fn layout(&self) -> PathBuf {
        self.root().join("lab.json")
    }
}

/// Whether `name` is valid for a switch, router, node, client or etcd member.
fn is_member_name(name: &str) -> bool {
    let client = name.strip_prefix("client").or_else(|| name.strip_prefix("etcd"));
    [LabNames::SWITCH, LabNames::ROUTER].contains(&name)
        || (matches!(name.len(), 1 | 2) && name.bytes().all(|byte| byte.is_ascii_uppercase()))
        || client.is_some_and(|number| !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_of_other_labs_are_found_by_lab_and_name() {
        assert_eq!(state_directory("A"), Some("/run/migd-lab/A".into()));
        assert_eq!(state_directory("demo/B"), Some("/run/migd-demo/B".into()));
        assert_eq!(state_directory("demo/../B"), None);
        assert_eq!(state_directory("node7"), None);
        assert_eq!(lab_root_of(Path::new("/run/migd-demo/B")), Some(Path::new("/run/migd-demo")));
        assert_eq!(lab_root_of(Path::new("/run/migd")), None);
    }
}
