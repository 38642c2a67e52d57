//! Takes over the state of a manually started daemon, whose state directory is the directory of the service's control
//! socket.
//!
//! Running jobs keep their directories, because their shims have them open; the service's state directory gets symbolic
//! links to them. A reboot ends those jobs and clears their directories in /run.

use std::path::Path;
use std::{fs, io};

use anyhow::{Context, bail};
use daemon_node::node::cluster_file::{ClusterFile, FILE};
use host::paths::StatePaths;

/// Takes over the state directory `earlier`, if it exists. No daemon may be using either directory. Can be repeated
/// after an interruption.
///
/// # Errors
/// If the two directories belong to different clusters, or a file can't be copied.
pub fn take_over(earlier: &Path, paths: &StatePaths) -> anyhow::Result<()> {
    let earlier = StatePaths::new(earlier);
    let Some(theirs) = ClusterFile::read(earlier.root())? else { return Ok(()) };
    if let Some(own) = ClusterFile::read(paths.root())?
        && own.cluster != theirs.cluster
    {
        bail!(
            "{} belongs to cluster {}, but {}, the state of a manually started daemon, belongs to cluster \
             {}: start that daemon again and kill its jobs, or remove the directory that is not needed",
            paths.root().display(),
            own.cluster,
            earlier.root().display(),
            theirs.cluster
        );
    }
    let step = || format!("can't take over the state directory {}", earlier.root().display());
    link_jobs(&earlier, paths).with_context(step)?;
    // Copy `cluster.json` last and remove its original first: while the original exists, the takeover may be
    // incomplete.
    copy(&earlier.store_file(), &paths.store_file()).with_context(step)?;
    copy(&earlier.root().join(FILE), &paths.root().join(FILE)).with_context(step)?;
    fs::remove_file(earlier.root().join(FILE)).with_context(step)?;
    if let Err(error) = fs::remove_file(earlier.store_file())
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error).with_context(step);
    }
    tracing::info!(from = %earlier.root().display(), to = %paths.root().display(), "took over the state of an earlier daemon");
    Ok(())
}

fn link_jobs(earlier: &StatePaths, paths: &StatePaths) -> io::Result<()> {
    let entries = match fs::read_dir(earlier.jobs()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        match std::os::unix::fs::symlink(entry.path(), paths.jobs().join(entry.file_name())) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            done => done?,
        }
    }
    Ok(())
}

/// Copies a file, unless the source is missing or the destination exists.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if !from.exists() || to.exists() {
        return Ok(());
    }
    host::durable::replace(to, &fs::read(from)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    fn state(root: &Path, cluster: &str) -> StatePaths {
        let paths = StatePaths::new(root);
        fs::create_dir_all(paths.jobs()).unwrap();
        let memory = format!(r#"{{"cluster": "{cluster}", "directory": "10.99.0.1:7070", "etcd": null}}"#);
        fs::write(root.join(FILE), memory).unwrap();
        paths
    }

    #[test]
    fn the_takeover_is_complete_and_idempotent() {
        let directory = tempfile::tempdir().unwrap();
        let earlier = state(&directory.path().join("run"), "c");
        fs::write(earlier.store_file(), "records").unwrap();
        fs::create_dir(earlier.job("1").root()).unwrap();
        fs::write(earlier.job("1").spec(), "a job").unwrap();
        let paths = StatePaths::new(directory.path().join("lib"));
        fs::create_dir_all(paths.jobs()).unwrap();

        for _ in 0..2 {
            take_over(earlier.root(), &paths).unwrap();
            assert_eq!(names(paths.root()), ["cluster.json", "directory.redb", "jobs"]);
            assert_eq!(names(earlier.root()), ["jobs"]);
            assert_eq!(fs::read(paths.store_file()).unwrap(), b"records");
            assert_eq!(fs::read(paths.job("1").spec()).unwrap(), b"a job");
        }
    }

    #[test]
    fn the_states_of_two_clusters_are_not_mixed() {
        let directory = tempfile::tempdir().unwrap();
        let earlier = state(&directory.path().join("run"), "c");
        let paths = state(&directory.path().join("lib"), "d");
        let refused = take_over(earlier.root(), &paths).unwrap_err().to_string();
        assert!(refused.contains("belongs to cluster d"), "{refused}");
        assert_eq!(names(earlier.root()), ["cluster.json", "jobs"]);
    }
}
