//! Rules for the source: directories stay small, every ignored test declares its kind, and imports form no cycle.
//!
//! The modules of a crate don't import each other in a cycle, so that each can be understood from its dependencies.
//! Between top-level modules, an import counts for all files below them, and also through a parent's re-export.
//! Imports between a module and its own descendants are allowed. Tests are not checked.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Crates in which deeper sibling directories must not form a cycle either.
const LAYERED_CRATES: [&str; 2] = ["sys", "netplane"];

/// The source directories of all library crates.
fn crates() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace");
    let list = |directory: PathBuf| fs::read_dir(directory).expect("the workspace can be listed");
    let groups = list(root.join("crates")).map(|entry| entry.expect("an entry").path());
    let entries = [root.to_owned(), root.join("crates")].into_iter().chain(groups).flat_map(list);
    let sources = entries.map(|entry| entry.expect("an entry").path().join("src"));
    sources.filter(|source| source.join("lib.rs").exists()).collect()
}

/// A module's path within its crate: `net::bridge` is `["net", "bridge"]`.
type Module = Vec<String>;

fn modules(directory: &Path, at: &Module, found: &mut BTreeMap<Module, PathBuf>) {
    let parent = ["mod.rs", "lib.rs"].map(|name| fs::read_to_string(directory.join(name)).unwrap_or_default()).concat();
    for entry in fs::read_dir(directory).expect("a directory of sources") {
        let path = entry.expect("an entry").path();
        let name = path.file_stem().expect("a name").to_string_lossy().into_owned();
        let mut module = at.clone();
        let is_for_tests = parent.contains(&format!("#[cfg(test)]\nmod {name};"));
        if is_for_tests || ["tests", "main"].contains(&name.as_str()) {
            continue;
        }
        if path.is_dir() {
            module.push(name);
            modules(&path, &module, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            if name != "mod" && name != "lib" {
                module.push(name);
            }
            found.insert(module, path);
        }
    }
}

/// The segments of each path in `use` declarations, and of each other path that starts with `crate` or `super`.
fn paths(code: &str) -> Vec<Vec<String>> {
    let code: String = code.lines().map(|line| line.split("//").next().unwrap_or_default().to_owned() + "\n").collect();
    // Unit tests come last in a file.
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

/// Flattens a `use` tree: `a::{b, c::d}` becomes `a::b` and `a::c::d`.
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

/// The innermost module that a path in module `at` names.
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

/// For each module, the modules that it imports from.
type Graph = BTreeMap<Module, BTreeSet<Module>>;

/// The imports between a crate's files, except those between a module and its descendants.
fn imports(source: &Path) -> Graph {
    let mut found = BTreeMap::new();
    modules(source, &Vec::new(), &mut found);
    let mut graph = Graph::new();
    for (module, file) in &found {
        let code = fs::read_to_string(file).expect("a source file");
        let used = paths(&code).into_iter().filter_map(|path| resolve(&path, module, &found));
        let related = |used: &Module| used.starts_with(module) || module.starts_with(used);
        graph.insert(module.clone(), used.filter(|used| !related(used)).collect());
    }
    graph
}

/// The imports between a crate's top-level modules. An item that `lib.rs` re-exports belongs to its own module.
fn top_level_imports(source: &Path) -> Graph {
    let mut found = BTreeMap::new();
    modules(source, &Vec::new(), &mut found);
    let read = |module: &Module| paths(&fs::read_to_string(&found[module]).expect("a source file"));
    let (root, mut graph) = (Module::new(), Graph::new());
    let exports = read(&root);
    for module in found.keys().filter(|module| **module != root) {
        let top_level = |path: &Vec<String>| {
            let mut used = resolve(path, module, &found)?;
            if used == root {
                let item = path.iter().find(|segment| !["crate", "super"].contains(&segment.as_str()));
                used = resolve(exports.iter().find(|export| export.last() == item)?, &root, &found)?;
            }
            Some(used.get(..1)?.to_vec()).filter(|used| used[0] != module[0])
        };
        graph.entry(module[..1].to_vec()).or_default().extend(read(module).iter().filter_map(top_level));
    }
    graph
}

/// Attributes each import to the two siblings that contain its ends: `a::b::c -> a::d::e` becomes `a::b -> a::d`.
fn between_siblings(graph: &Graph) -> Graph {
    let mut siblings = Graph::new();
    for (from, used) in graph {
        for to in used {
            let common = from.iter().zip(to).take_while(|(a, b)| a == b).count();
            siblings.entry(from[..=common].to_vec()).or_default().insert(to[..=common].to_vec());
        }
    }
    siblings
}

/// The modules that are reachable from `from`, each with a chain of imports that leads to it.
fn reachable(graph: &Graph, from: &Module) -> BTreeMap<Module, Vec<String>> {
    let mut chains = BTreeMap::new();
    let mut next = vec![(from.clone(), vec![from.join("::")])];
    while let Some((module, chain)) = next.pop() {
        // A cycle is reported only for its first module.
        for used in graph.get(&module).into_iter().flatten().filter(|used| *used >= from) {
            if !chains.contains_key(used) {
                let chain = [chain.as_slice(), &[used.join("::")]].concat();
                chains.insert(used.clone(), chain.clone());
                next.push((used.clone(), chain));
            }
        }
    }
    chains
}

fn cycles(graph: &Graph) -> Vec<String> {
    graph.keys().filter_map(|module| Some(reachable(graph, module).get(module)?.join(" -> "))).collect()
}

fn assert_acyclic(sources: &[PathBuf], graph_of: impl Fn(&Path) -> Graph) {
    let mut found = Vec::new();
    for source in sources {
        found.extend(cycles(&graph_of(source)).iter().map(|cycle| format!("{}: {cycle}", source.display())));
    }
    assert!(found.is_empty(), "import cycles:\n{}", found.join("\n"));
}

#[test]
fn files_form_no_import_cycle() {
    assert_acyclic(&crates(), imports);
}

#[test]
fn top_level_modules_form_no_import_cycle() {
    assert_acyclic(&crates(), top_level_imports);
}

#[test]
fn a_cycle_through_a_parent_and_a_re_export_is_found() {
    let source = tempfile::tempdir().unwrap();
    fs::create_dir(source.path().join("a")).unwrap();
    for (file, code) in [("lib", "pub use b::B;"), ("a/mod", ""), ("a/x", "use crate::B;"), ("b", "use crate::a::A;")] {
        fs::write(source.path().join(file).with_extension("rs"), code).unwrap();
    }
    assert_eq!(cycles(&top_level_imports(source.path())), ["a -> b -> a"]);
}

#[test]
fn sibling_directories_form_no_import_cycle() {
    let mut sources = crates();
    sources.retain(|source| LAYERED_CRATES.iter().any(|name| source.ends_with(Path::new(name).join("src"))));
    assert_eq!(sources.len(), LAYERED_CRATES.len());
    assert_acyclic(&sources, |source| between_siblings(&imports(source)));
}

/// In a crate with several subsystems, the table in `lib.rs` lists them from the top. Cargo orders the crates.
#[test]
fn the_subsystems_of_the_daemon_use_only_lower_layers() {
    for path in ["daemon/server/src", "daemon/migration/src", "daemon/cluster/src", "daemon/node/src"] {
        assert_layered(&crates().into_iter().find(|source| source.ends_with(path)).expect("a crate of the daemon"));
    }
}

fn assert_layered(source: &Path) {
    let map = fs::read_to_string(source.join("lib.rs")).expect("a source file");
    let layers: Vec<_> = map.lines().filter_map(|line| line.strip_prefix("//! | ")?.split('|').next()).collect();
    let depth = |module: &Module| {
        let found = layers.iter().position(|layer| layer.contains(&format!("[`{}`]", module[0])));
        found.unwrap_or_else(|| panic!("the table lacks {}", module[0]))
    };
    for (from, used) in imports(source) {
        for to in used {
            assert!(depth(&from) <= depth(&to), "{} uses {}, a higher layer", from.join("::"), to.join("::"));
        }
    }
}

#[test]
fn a_cycle_through_different_files_of_two_directories_is_found() {
    let module = |path: &str| path.split("::").map(str::to_owned).collect::<Module>();
    let graph = Graph::from([("a::x", "b::x"), ("b::y", "a::y")].map(|(from, to)| (module(from), [module(to)].into())));
    assert!(cycles(&graph).is_empty());
    assert_eq!(cycles(&between_siblings(&graph)), ["a -> b -> a"]);
}

#[test]
fn use_trees_are_flattened() {
    let code = "use super::{a, b::{self, C}};\npub(crate) use crate::d as e;\nfn f() { crate::g::h() } // crate::not\n";
    let joined: BTreeSet<String> = paths(code).iter().map(|path| path.join("::")).collect();
    let expected = ["crate::d", "crate::g::h", "super::a", "super::b::C", "super::b::self"];
    assert!(expected.iter().all(|path| joined.contains(*path)), "{joined:?}");
    assert!(!joined.iter().any(|path| path.contains("not")));
}

fn rust_files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).expect("a directory of sources").map(|entry| entry.expect("an entry").path());
    let files = paths.flat_map(|path| if path.is_dir() { rust_files(&path) } else { vec![path] });
    files.filter(|path| path.extension().is_some_and(|extension| extension == "rs")).collect()
}

#[test]
fn no_directory_has_more_than_25_source_files() {
    let mut counts = BTreeMap::new();
    for file in crates().iter().flat_map(|source| rust_files(source.parent().expect("the crate"))) {
        *counts.entry(file.parent().expect("its directory").to_owned()).or_insert(0) += 1;
    }
    counts.retain(|_, count| *count > 25);
    assert!(counts.is_empty(), "group these by subject: {counts:?}");
}

/// The tests whose name and `ignore` attribute disagree about their kind.
fn mislabelled_tests(code: &str) -> Vec<&str> {
    let (mut found, mut is_test, mut ignore) = (Vec::new(), false, None);
    for line in code.lines().map(str::trim) {
        is_test |= line == "#[test]" || line.starts_with("#[tokio::test");
        ignore = line.strip_prefix("#[ignore").or(ignore);
        let Some(function) = line.trim_start_matches("async ").strip_prefix("fn ") else { continue };
        let name = function.split('(').next().unwrap_or_default();
        let is = |kind| ignore.is_some_and(|rest| rest.starts_with(&format!(" = \"{kind}: ")));
        let agrees = match name.split_once('_') {
            Some(("bench", _)) => is("benchmark"),
            Some(("generate", _)) => is("generator"),
            _ => ignore.is_none() || is("slow"),
        };
        if is_test && !agrees {
            found.push(name);
        }
        (is_test, ignore) = (false, None);
    }
    found
}

/// `make test-all` runs every ignored test that is not named as a benchmark or a generator.
#[test]
fn ignored_tests_declare_their_kind() {
    let mut found = Vec::new();
    for file in crates().iter().flat_map(|source| rust_files(source.parent().expect("the crate"))) {
        let code = fs::read_to_string(&file).expect("a source file");
        found.extend(mislabelled_tests(&code).iter().map(|name| format!("{}: {name}", file.display())));
    }
    let rule = "the reason must start with `benchmark: ` for bench_*, `generator: ` for generate_*, or else `slow: `";
    assert!(found.is_empty(), "{rule}\n{}", found.join("\n"));
}

#[test]
fn a_mislabelled_test_is_found() {
    for (attribute, name, is_valid) in [
        ("", "a", true),
        ("", "bench_a", false),
        ("#[ignore]", "a", false),
        (r#"#[ignore = "slow: waits"]"#, "a", true),
        (r#"#[ignore = "slow: waits"]"#, "generate_a", false),
        (r#"#[ignore = "benchmark: make a"]"#, "a", false),
        (r#"#[ignore = "benchmark: make a"]"#, "bench_a", true),
    ] {
        let code = format!("#[test]\n{attribute}\nfn {name}() {{}}");
        assert_eq!(mislabelled_tests(&code).is_empty(), is_valid, "{code}");
    }
}
