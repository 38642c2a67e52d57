//! Keeps an image's file from getting an inode number by which the job knows another one.
//!
//! A container's root has one device number on all nodes, but each node numbers the files of its own copy of the image.
//! The dynamic loader would take a new library for a loaded one with equal numbers. So each copy on which the job has run
//! gets a [range](checkpoint::Layers::inode_range) of its own. The list of these copies migrates with the job.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use anyhow::Context;
use api::{JobStorage, Obstacle};
use serde::{Deserialize, Serialize};

/// Stands for the copies on nodes of earlier releases, which always use the first range.
const UNKNOWN: u64 = 0;
const RANGES: usize = u8::MAX as usize + 1;

/// By the image's ID, the fingerprint of the copy in each range.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct InodeRanges(BTreeMap<String, Vec<u64>>);

impl InodeRanges {
    /// The ranges of a job that arrives. A checkpoint of an earlier release stays in the first, because it may depend on
    /// the numbers that it had on this node.
    pub fn arriving(&self, storage: &JobStorage, is_checkpoint: bool) -> InodeRanges {
        let used = |id| self.0.get(id).cloned().unwrap_or_else(|| Vec::from_iter((!is_checkpoint).then_some(UNKNOWN)));
        InodeRanges(storage.images().map(|image| (image.id.clone(), used(&image.id))).collect())
    }

    /// The range for this node's copy of an image.
    pub fn assign(&mut self, image: &str, layers: &[PathBuf]) -> anyhow::Result<u8> {
        let (copies, own) = (self.0.entry(image.to_owned()).or_default(), fingerprint(layers)?);
        let index = copies.iter().position(|copy| *copy == own).unwrap_or(copies.len());
        let range = u8::try_from(index).ok().context("the job has used all ranges of inode numbers")?;
        copies.extend((index == copies.len()).then_some(own));
        Ok(range)
    }

    /// Refuses a migration if another node might find no range.
    pub fn obstacle(&self, job: &str) -> Option<Obstacle> {
        self.0.values().any(|copies| copies.len() >= RANGES).then(|| {
            let message = format!("the job has run on {RANGES} copies of its image, and has no unused inode numbers");
            Obstacle::new("inode_ranges", message).remedy(format!("migd stop {job} && migd start {job}"))
        })
    }
}

/// Equal for a copy and its clones on other disks, whose files have the same numbers.
fn fingerprint(layers: &[PathBuf]) -> anyhow::Result<u64> {
    let mut hash = xxhash_rust::xxh3::Xxh3::new();
    for layer in layers {
        let status = layer.metadata().with_context(|| format!("can't read the layer {}", layer.display()))?;
        hash.update(
            [status.ino().cast_signed(), status.ctime(), status.ctime_nsec()].map(i64::to_le_bytes).as_flattened(),
        );
    }
    Ok(hash.digest())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_keeps_its_range_and_none_is_used_twice() {
        let storage =
            JobStorage { image: Some(api::ImageRef { id: "image".to_owned(), name: None }), ..Default::default() };
        let mut ranges = InodeRanges::default().arriving(&storage, false);
        let copies = [(); RANGES].map(|()| tempfile::tempdir().unwrap());
        let mut visit = |node: usize| {
            ranges = ranges.arriving(&storage, false);
            (ranges.assign("image", &[copies[node].path().to_owned()]).ok(), ranges.obstacle("job").is_some())
        };
        for node in (1..255).chain([1]) {
            assert_eq!(visit(node), (Some(node as u8), false));
        }
        assert_eq!([255, 0].map(visit), [(Some(255), true), (None, true)]);
    }
}
