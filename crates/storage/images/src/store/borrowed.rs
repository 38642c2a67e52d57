//! Images whose unpacked layers belong to another program, such as containerd's overlayfs snapshotter.
//!
//! The store only records where they are. It neither lists, sends nor deletes them, and its leases don't protect them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::disk::Disk;
use super::index::StoredImage;
use crate::config::{Config, Document};
use crate::digest::Digest;
use crate::error::{Context, Error, Result};
use crate::limits::Limits;

/// The directories of a borrowed image, bottom first. Their birth times show when a path has been reused.
#[derive(Serialize, Deserialize, PartialEq)]
struct Record {
    layers: Vec<(PathBuf, Option<SystemTime>)>,
}

impl Record {
    fn is_current(&self) -> bool {
        self.layers.iter().all(|(path, born)| birth(path).is_ok_and(|now| now == *born))
    }
}

/// Records an image, and forgets those whose layers are gone.
pub(super) fn add(disk: &Disk, id: &Digest, layers: Vec<PathBuf>) -> Result<()> {
    if !(1..=Limits::LAYERS).contains(&layers.len()) || layers.iter().any(|path| path.is_relative()) {
        return Err(Error::invalid(format!("an image needs 1 to {} layers with absolute paths", Limits::LAYERS)));
    }
    let layers = layers.into_iter().map(|path| birth(&path).map(|born| (path, born)));
    let record = Record { layers: layers.collect::<Result<_>>()? };
    if disk.read_borrowed(id)?.as_ref() == Some(&record) {
        return Ok(());
    }
    for other in disk.list_borrowed()? {
        if disk.read_borrowed::<Record>(&other)?.is_some_and(|record| !record.is_current()) {
            disk.remove_borrowed(&other)?;
        }
    }
    disk.write_borrowed(id, &record)
}

/// The image with this ID and its layers, if they still exist. It sets no defaults for its containers.
pub(super) fn get(disk: &Disk, id: &Digest) -> Result<Option<(Arc<StoredImage>, Vec<PathBuf>)>> {
    let Some(record) = disk.read_borrowed(id)?.filter(Record::is_current) else { return Ok(None) };
    let (text, config, created_ms, diff_ids) = (String::new(), Config::default(), None, Vec::new());
    let document = Arc::new(Document { id: id.clone(), text, config, created_ms, diff_ids });
    let layers = record.layers.into_iter().map(|(path, _)| path).collect();
    Ok(Some((Arc::new(StoredImage { document, layers: Vec::new() }), layers)))
}

fn birth(path: &Path) -> Result<Option<SystemTime>> {
    Ok(path.metadata().at(path)?.created().ok())
}
