//! The labels of nodes.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Maximum length of a key and of a value.
const PART_MAX: usize = 63;
/// Maximum number of labels in a set.
const LABELS_MAX: usize = 64;

/// `KEY=VALUE`, or a bare `KEY`. It is serialized as that text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Label {
    key: String,
    /// Empty for a bare key.
    value: String,
}

impl Label {
    /// The part before `=`.
    pub fn key(&self) -> &str {
        &self.key
    }
}

impl FromStr for Label {
    type Err = String;

    fn from_str(text: &str) -> Result<Label, String> {
        let is_valid = |part: &str| {
            part.len() <= PART_MAX
                && part.starts_with(|first: char| first.is_ascii_alphanumeric())
                && part.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
        };
        if !text.splitn(2, '=').all(is_valid) {
            return Err(format!(
                "{text:?} is not a label: expected KEY or KEY=VALUE, each of 1 to {PART_MAX} letters, digits and \
                 characters of \"-_./\", and beginning with a letter or digit"
            ));
        }
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        Ok(Label { key: key.to_owned(), value: value.to_owned() })
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.value.as_str() {
            "" => f.write_str(&self.key),
            value => write!(f, "{}={value}", self.key),
        }
    }
}

impl TryFrom<String> for Label {
    type Error = String;

    fn try_from(text: String) -> Result<Label, String> {
        text.parse()
    }
}

impl From<Label> for String {
    fn from(label: Label) -> String {
        label.to_string()
    }
}

/// Labels with distinct keys. They are serialized as a list, and displayed with commas between them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<Label>", into = "Vec<Label>")]
pub struct Labels(BTreeMap<String, Label>);

impl Labels {
    /// No labels.
    pub const EMPTY: Labels = Labels(BTreeMap::new());

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The labels in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = &Label> {
        self.0.values()
    }

    /// Whether one of the labels matches `wanted`. A bare key matches any value.
    pub fn matches(&self, wanted: &Label) -> bool {
        self.0.get(&wanted.key).is_some_and(|own| wanted.value.is_empty() || own.value == wanted.value)
    }

    /// Removes the labels that match one of `remove`, and then sets those of `add`, each in place of one with its key.
    pub fn change(&mut self, add: &[Label], remove: &[Label]) {
        for label in remove {
            if self.matches(label) {
                self.0.remove(&label.key);
            }
        }
        self.0.extend(add.iter().map(|label| (label.key.clone(), label.clone())));
    }

    /// Checks the number of labels.
    ///
    /// # Errors
    /// A message that names the limit.
    pub fn check(&self) -> Result<(), String> {
        if self.0.len() > LABELS_MAX { Err(format!("at most {LABELS_MAX} labels are allowed")) } else { Ok(()) }
    }
}

impl From<Vec<Label>> for Labels {
    fn from(labels: Vec<Label>) -> Labels {
        Labels(labels.into_iter().map(|label| (label.key.clone(), label)).collect())
    }
}

impl From<Labels> for Vec<Label> {
    fn from(labels: Labels) -> Vec<Label> {
        labels.0.into_values().collect()
    }
}

impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.iter().map(Label::to_string).collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> Vec<Label> {
        text.split_whitespace().map(|label| label.parse().unwrap()).collect()
    }

    #[test]
    fn only_plain_words_are_labels() {
        for valid in ["gpu", "zone=eu-1", "example.com/disk=ssd_2"] {
            assert_eq!(valid.parse::<Label>().unwrap().to_string(), valid);
        }
        for invalid in ["", "=", "a=", "=b", "a=b=c", "a b", "a,b", "-a", "é", "a\x1b", &"x".repeat(64)] {
            assert!(invalid.parse::<Label>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_bare_key_matches_any_value() {
        let mut labels = Labels::from(list("gpu zone=a disk=ssd"));
        let matches: Vec<_> = list("gpu zone zone=a zone=b gpu=big tpu").iter().map(|it| labels.matches(it)).collect();
        assert_eq!(matches, [true, true, true, false, false, false]);
        labels.change(&list("gpu=big"), &list("zone disk=hdd absent"));
        assert_eq!(labels.to_string(), "disk=ssd,gpu=big");
    }
}
