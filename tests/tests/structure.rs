//! The structure of the code: files of one crate use each other in one direction, so that each can be read on what is below it.
//!
//! A module and the modules within it count as one: what a parent shares with its children is theirs. Tests may use what they like.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Crates whose files are looked at: all that have a library.
fn crates() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace");
    let list = |directory: PathBuf| fs::read_dir(directory).expect("the workspace can be listed");
    let entries = list(root.to_owned()).chain(list(root.join("crates")));
    let sources = entries.map(|entry| entry.expect("an entry").path().join("src"));
    sources.filter(|source| source.join("lib.rs").exists()).collect()
}

/// A module's path within its crate: `net::bridge` is `["net", "bridge"]`.
type Module = Vec<String>;

fn modules(directory: &Path, at: &Module, found: &mut BTreeMap<Module, PathBuf>) {
    for entry in fs::read_dir(directory).expect("a directory of sources") {
        let path = entry.expect("an entry").path();
        let name = path.file_stem().expect("a name").to_string_lossy().into_owned();
        let mut module = at.clone();
        if path.is_dir() {
            module.push(name);
            modules(&path, &module, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") && name != "tests" && name != "main" {
            if name != "mod" && name != "lib" {
                module.push(name);
            }
            found.insert(module, path);
        }
    }
}

/// The paths that code names, each as its segments: uses with their braces taken apart, and paths in the middle of code.
fn paths(code: &str) -> Vec<Vec<String>> {
    let code: String = code.lines().map(|line| line.split("//").next().unwrap_or_default().to_owned() + "\n").collect();
    // Unit tests stand last in a file.
    let code = code.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let mut found = Vec::new();
    for (start, keyword) in code.match_indices("use ") {
        if code[..start].ends_with(|before: char| before.is_whitespace() || before == ')') || start == 0 {
            let tree = code[start + keyword.len()..].split(';').next().unwrap_or_default();
            expand(&tree.split_whitespace().collect::<Vec<_>>().join(" "), &[], &mut found);
        }
    }
    for word in code.split(|c: char| !(c.is_alphanumeric() || c == '_' || c == ':')) {
        if word.starts_with("crate::") || word.starts_with("super::") {
            found.push(word.split("::").map(str::to_owned).collect());
        }
    }
    found
}

/// Takes a tree of uses apart: `a::{b, c::d}` is `a::b` and `a::c::d`.
fn expand(tree: &str, before: &[String], found: &mut Vec<Vec<String>>) {
    let tree = tree.trim();
    let (head, rest) = tree.split_once('{').unwrap_or((tree, ""));
    let head = head.split(" as ").next().unwrap_or_default();
    let segments = head.split("::").map(str::trim).filter(|segment| !segment.is_empty()).map(str::to_owned);
    let path: Vec<String> = before.iter().cloned().chain(segments).collect();
    let Some(inside) = rest.strip_suffix('}') else {
        found.push(path);
        return;
    };
    let (mut depth, mut from) = (0, 0);
    for (at, c) in inside.char_indices() {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 0 => {
                expand(&inside[from..at], &path, found);
                from = at + 1;
            }
            _ => {}
        }
    }
    if !inside[from..].trim().is_empty() {
        expand(&inside[from..], &path, found);
    }
}

/// The module in which a path ends, as seen from `at`.
fn resolve(path: &[String], at: &Module, modules: &BTreeMap<Module, PathBuf>) -> Option<Module> {
    let mut module = match path.first()?.as_str() {
        "crate" => Vec::new(),
        "super" => at.split_last()?.1.to_vec(),
        "self" => at.clone(),
        // A child of this module, or another crate.
        _ => [at.as_slice(), &path[..1]].concat(),
    };
    if !modules.contains_key(&module) {
        return None;
    }
    for segment in &path[1..] {
        if segment == "super" {
            module.pop();
            continue;
        }
        module.push(segment.clone());
        if !modules.contains_key(&module) {
            module.pop();
            break;
        }
    }
    Some(module)
}

/// Modules that are reached from `from`, with a way there.
fn reach(uses: &BTreeMap<Module, BTreeSet<Module>>, from: &Module) -> BTreeMap<Module, Vec<String>> {
    let mut ways = BTreeMap::new();
    let mut next = vec![(from.clone(), vec![from.join("::")])];
    while let Some((module, way)) = next.pop() {
        for used in &uses[&module] {
            if !ways.contains_key(used) {
                let way = [way.as_slice(), &[used.join("::")]].concat();
                ways.insert(used.clone(), way.clone());
                next.push((used.clone(), way));
            }
        }
    }
    ways
}

#[test]
fn files_use_each_other_in_one_direction() {
    let mut circles = Vec::new();
    for source in crates() {
        let mut found = BTreeMap::new();
        modules(&source, &Vec::new(), &mut found);
        let mut uses = BTreeMap::new();
        for (module, file) in &found {
            let code = fs::read_to_string(file).expect("a source file");
            let used = paths(&code).into_iter().filter_map(|path| resolve(&path, module, &found));
            let related = |used: &Module| used.starts_with(module) || module.starts_with(used);
            uses.insert(module.clone(), used.filter(|used| !related(used)).collect::<BTreeSet<_>>());
        }
        for module in found.keys() {
            // Each circle once, at its first module.
            if let Some(way) = reach(&uses, module).get(module)
                && way.iter().all(|other| *other >= module.join("::"))
            {
                circles.push(format!("{}: {}", source.display(), way.join(" -> ")));
            }
        }
    }
    assert!(circles.is_empty(), "files that use each other in a circle:\n{}", circles.join("\n"));
}

#[test]
fn uses_are_taken_apart() {
    let code = "use super::{a, b::{self, C}};\npub(crate) use crate::d as e;\nfn f() { crate::g::h() } // crate::not\n";
    let joined: BTreeSet<String> = paths(code).iter().map(|path| path.join("::")).collect();
    let expected = ["crate::d", "crate::g::h", "super::a", "super::b::C", "super::b::self"];
    assert!(expected.iter().all(|path| joined.contains(*path)), "{joined:?}");
    assert!(!joined.iter().any(|path| path.contains("not")));
}
