//! The Kubernetes objects and node files of earlier releases, for tests.

use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;

/// The directory of each release.
pub fn directories() -> impl Iterator<Item = PathBuf> {
    let all = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures");
    ["0.4.0", "0.5.0"].into_iter().map(move |release| all.join(release).join("kubernetes"))
}

/// Each release's version of a JSON file.
pub fn stored<T: DeserializeOwned>(name: &str) -> impl Iterator<Item = T> {
    let read = move |directory: PathBuf| std::fs::read(directory.join(name).with_extension("json")).unwrap();
    directories().map(move |directory| serde_json::from_slice(&read(directory)).unwrap())
}
