//! Reads the requirements from the RFC texts and the TOML lists in `specs/`.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;

/// `specs/rfcN.toml`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct List {
    title: String,
    /// Paraphrased requirements, or verbatim ones if `specs/rfcN.txt` exists to check them against.
    #[serde(default)]
    requirement: Vec<Listed>,
    /// Requirements of appendix B whose label is missing from the RFC's body text.
    #[serde(default)]
    unlabelled: Vec<Unlabelled>,
    /// Requirements of appendix B that aren't met, or that can't be tested here.
    #[serde(default)]
    exception: Vec<Exception>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Listed {
    section: String,
    level: String,
    text: String,
    /// The reason why the requirement isn't met or isn't tested.
    reason: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Unlabelled {
    id: String,
    section: String,
    text: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Exception {
    id: String,
    /// The appendix row, if several rows have this label and only one is meant.
    row: Option<String>,
    reason: String,
}

/// A requirement that needs citations or an exception.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    /// `MUST-3`, or the level for those without labels.
    pub label: String,
    pub section: String,
    /// The row of the appendix, or the requirement itself.
    pub text: String,
    pub level: String,
    pub reason: Option<String>,
}

/// A document with its requirements.
#[derive(Debug)]
pub struct Document {
    pub name: String,
    pub title: String,
    pub requirements: Vec<Requirement>,
    /// The text of each section without whitespace, or `None` if the RFC isn't in the repository.
    sections: Option<BTreeMap<String, String>>,
    unlabelled: Vec<Unlabelled>,
}

/// Removes whitespace, because RFCs break lines at hyphens and inside labels, and the bars of boxed text.
fn squeeze(text: &str) -> String {
    text.chars().filter(|letter| !letter.is_whitespace() && *letter != '|').collect()
}

impl Document {
    /// Reads `specs/NAME.toml` and, if it is there, `specs/NAME.txt`.
    pub fn read(specs: &Path, name: &str, faults: &mut Vec<String>) -> Option<Document> {
        let path = specs.join(name).with_extension("toml");
        let list = std::fs::read_to_string(&path).map_err(|error| error.to_string());
        let list: Result<List, String> = list.and_then(|text| toml::from_str(&text).map_err(|error| error.to_string()));
        let list = match list {
            Ok(list) => list,
            Err(error) => {
                faults.push(format!("{}: {error}", path.display()));
                return None;
            }
        };
        let text = std::fs::read_to_string(path.with_extension("txt")).ok();
        Some(Document::new(name, list, text.as_deref(), faults))
    }

    fn new(name: &str, list: List, text: Option<&str>, faults: &mut Vec<String>) -> Document {
        let sections = text.map(sections);
        let mut requirements = text.map_or(Vec::new(), appendix);
        for requirement in list.requirement {
            let Listed { section, level, text, reason } = requirement;
            if let Some(sections) = &sections
                && !sections.get(&section).is_some_and(|body| body.contains(&squeeze(&text)))
            {
                faults.push(format!("{name}: section {section} does not contain: {text}"));
            }
            requirements.push(Requirement { label: level.clone(), section, text, level, reason });
        }
        for Exception { id, row, reason } in list.exception {
            let mut known = false;
            for requirement in &mut requirements {
                if requirement.label == id && row.as_ref().is_none_or(|row| *row == requirement.text) {
                    requirement.reason = Some(reason.clone());
                    known = true;
                }
            }
            if !known || reason.trim().is_empty() {
                faults.push(format!("{name}: an exception for {id} {row:?}, which is unknown or has no reason"));
            }
        }
        Document { name: name.into(), title: list.title, requirements, sections, unlabelled: list.unlabelled }
    }

    /// Returns the labels or texts of the requirements that a quote covers. Fails if `section` doesn't contain the
    /// quote.
    pub fn covered(&self, section: &str, quote: &str) -> Result<Vec<String>, String> {
        let quote = squeeze(quote);
        if let Some(sections) = &self.sections {
            let body = sections.get(section).ok_or_else(|| format!("{} has no section {section}", self.name))?;
            if !body.contains(&quote) {
                return Err(format!("{}, section {section}, does not contain the quote", self.name));
            }
        }
        let mut covered = labels(&quote);
        let unlabelled = self.unlabelled.iter().filter(|one| one.section == section && squeeze(&one.text) == quote);
        covered.extend(unlabelled.map(|one| one.id.clone()));
        let listed = self.requirements.iter().filter(|one| one.section == section && squeeze(&one.text) == quote);
        covered.extend(listed.map(|one| one.text.clone()));
        if covered.is_empty() {
            return Err(format!("{}, section {section}, has no requirement with this text", self.name));
        }
        Ok(covered)
    }
}

/// The text of each section without whitespace, by section number.
fn sections(text: &str) -> BTreeMap<String, String> {
    let mut sections: BTreeMap<String, String> = BTreeMap::new();
    let mut current = String::new();
    for line in text.lines() {
        if let Some((number, _)) = line.split_once(".  ")
            && !number.is_empty()
            && number.split('.').all(|part| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit()))
        {
            current = number.into();
        } else if line.starts_with("Appendix ") || line.starts_with("Acknowledgments") {
            current.clear();
        }
        if !current.is_empty() {
            sections.entry(current.clone()).or_default().push_str(&squeeze(line));
        }
    }
    sections
}

/// Finds labels such as `MUST-3` in text without whitespace.
fn labels(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for kind in ["MUST-", "SHLD-", "MAY-", "REC-"] {
        for (at, _) in text.match_indices(kind) {
            let digits: String = text[at + kind.len()..].chars().take_while(char::is_ascii_digit).collect();
            if !digits.is_empty() {
                found.push(format!("{kind}{digits}"));
            }
        }
    }
    found
}

/// Parses RFC 9293's appendix B: a table of seven columns, with rules between rows and cells of several lines.
fn appendix(text: &str) -> Vec<Requirement> {
    let Some(start) = text.rfind("Appendix B.  TCP Requirement Summary") else {
        return Vec::new();
    };
    const LEVELS: [&str; 5] = ["MUST", "SHOULD", "MAY", "SHOULD NOT", "MUST NOT"];
    let mut rows = Vec::new();
    let mut cells: Vec<String> = Vec::new();
    for line in text[start..].lines().map(str::trim) {
        if line.starts_with("+-") || line.starts_with("+=") {
            if let [row, label, levels @ ..] = &cells[..]
                && !labels(label).is_empty()
            {
                let level = levels.iter().position(|cell| cell == "X").and_then(|at| LEVELS.get(at));
                rows.push(Requirement {
                    label: label.clone(),
                    section: "B".into(),
                    text: row.replace('*', "").trim().into(),
                    level: (*level.unwrap_or(&"?")).into(),
                    reason: None,
                });
            }
            cells.clear();
        } else if let Some(inner) = line.strip_prefix('|').and_then(|line| line.strip_suffix('|')) {
            let parts: Vec<&str> = inner.split('|').map(str::trim).collect();
            cells.resize(parts.len().max(cells.len()), String::new());
            for (cell, part) in cells.iter_mut().zip(parts).filter(|(_, part)| !part.is_empty()) {
                // Words are broken at hyphens only.
                if !cell.is_empty() && !cell.ends_with('-') {
                    cell.push(' ');
                }
                cell.push_str(part);
            }
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "
3.1.  Header

   The receiver MUST check
   it (MUST-
   3).  And more.

3.2.  Other

   Words (MAY-2).

Appendix B.  TCP Requirement Summary

    +======+========+======+========+=====+========+======+
    | Some heading                                        |
    +======+========+======+========+=====+========+======+
    | *  Check | MUST-3 |  X   |        |     |        |      |
    | it       |        |      |        |     |        |      |
    +------+--------+------+--------+-----+--------+------+
    | Other| MAY-2  |      |        |  X  |        |      |
    +------+--------+------+--------+-----+--------+------+
";

    #[test]
    fn appendix_rows_and_quotes_are_read() {
        let list: List = toml::from_str("title = 't'\n[[exception]]\nid = 'MAY-2'\nreason = 'no'").unwrap();
        let mut faults = Vec::new();
        let document = Document::new("rfc1", list, Some(TEXT), &mut faults);
        assert!(faults.is_empty(), "{faults:?}");
        let rows: Vec<_> = document
            .requirements
            .iter()
            .map(|row| (row.label.as_str(), row.text.as_str(), row.level.as_str(), row.reason.is_some()))
            .collect();
        assert_eq!(rows, [("MUST-3", "Check it", "MUST", false), ("MAY-2", "Other", "MAY", true)]);
        assert_eq!(document.covered("3.1", "MUST check it (MUST-3)"), Ok(vec!["MUST-3".to_owned()]));
        assert!(document.covered("3.2", "MUST check it (MUST-3)").is_err(), "another section");
        assert!(document.covered("3.1", "MUST check it twice (MUST-3)").is_err(), "not the document's words");
        assert!(document.covered("3.1", "And more.").is_err(), "no requirement");
    }

    #[test]
    fn an_exception_for_an_unknown_requirement_is_an_error() {
        let list: List = toml::from_str("title = 't'\n[[exception]]\nid = 'MUST-9'\nreason = 'no'").unwrap();
        let mut faults = Vec::new();
        Document::new("rfc1", list, Some(TEXT), &mut faults);
        assert_eq!(faults.len(), 1);
    }
}
