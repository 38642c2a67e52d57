//! The rules that restrict the nodes on which a job may run.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::labels::{Label, Labels};

/// Where a job may run. Constraints are checked when a job comes to a node; they never remove it from one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Constraints {
    /// The labels that its node must have.
    pub require: Labels,
    /// The names of the jobs with which it must not share a node. They need not exist, and its own name is ignored.
    pub anti_affinity: BTreeSet<String>,
    /// Whether it must not be migrated.
    pub pin: bool,
}

/// The constraint that keeps a job from a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Violation {
    /// The job is pinned to its node.
    Pinned,
    /// The node lacks this label.
    MissingLabel(Label),
    /// The job has an anti-affinity to this job on the node.
    Avoids(String),
    /// This job on the node has an anti-affinity to the job.
    AvoidedBy(String),
}

impl Constraints {
    /// No constraints.
    pub const NONE: &Constraints = &Constraints { require: Labels::EMPTY, anti_affinity: BTreeSet::new(), pin: false };

    /// Whether the job may run anywhere.
    pub fn is_empty(&self) -> bool {
        self == Constraints::NONE
    }

    /// Checks whether the job called `name` may run on a node with these labels and jobs. The pin is not checked,
    /// because it only keeps a job from leaving.
    ///
    /// # Errors
    /// The first constraint that would be violated.
    pub fn check<'a>(
        &self,
        name: &str,
        labels: &Labels,
        residents: impl IntoIterator<Item = (&'a str, &'a Constraints)>,
    ) -> Result<(), Violation> {
        if let Some(missing) = self.require.iter().find(|label| !labels.matches(label)) {
            return Err(Violation::MissingLabel(missing.clone()));
        }
        for (other, theirs) in residents.into_iter().filter(|(other, _)| *other != name) {
            if self.anti_affinity.contains(other) {
                return Err(Violation::Avoids(other.to_owned()));
            }
            if theirs.anti_affinity.contains(name) {
                return Err(Violation::AvoidedBy(other.to_owned()));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anti_affinity_holds_in_both_directions() {
        let shy = Constraints { anti_affinity: ["a".into(), "b".into()].into(), ..Constraints::default() };
        let (free, labels) = (Constraints::NONE, &Labels::EMPTY);
        assert_eq!(shy.check("a", labels, [("c", free), ("b", free)]), Err(Violation::Avoids("b".into())));
        assert_eq!(free.check("b", labels, [("a", &shy)]), Err(Violation::AvoidedBy("a".into())));
        assert_eq!(shy.check("a", labels, [("a", &shy), ("c", free)]), Ok(()));
    }

    #[test]
    fn every_required_label_is_needed() {
        let [gpu, zone] = ["gpu", "zone=a"].map(|label| label.parse::<Label>().unwrap());
        let job = Constraints { require: vec![gpu.clone(), zone.clone()].into(), pin: true, ..Constraints::default() };
        assert_eq!(job.check("a", &vec![gpu].into(), []), Err(Violation::MissingLabel(zone)));
        assert_eq!(job.check("a", &job.require, []), Ok(()));
    }
}
