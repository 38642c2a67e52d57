//! The store's content in memory, and the changes to it. Each change reaches the disk under the index's lock.
//!
//! A layer stays while an image has it or a transfer has pinned it. An image stays while its [`StoredImage`] is shared.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::disk::{Disk, LayerRecord, Names, Temporary};
use crate::config::Document;
use crate::digest::{self, Digest};
use crate::error::{Error, ErrorKind, Result};
use crate::name::normalize_name;
use crate::wire::Naming;

/// The state that a store shares with its leases.
pub(super) struct Shared {
    pub disk: Disk,
    index: Mutex<Index>,
}

#[derive(Default)]
pub(super) struct Index {
    images: BTreeMap<Digest, Slot>,
    names: Names,
    /// By chain ID.
    layers: HashMap<Digest, LayerRecord>,
    /// The number of transfers that need a chain ID.
    pins: HashMap<Digest, usize>,
    /// The number of leases so far.
    leases: u64,
}

struct Slot {
    entry: Arc<StoredImage>,
    last_lease: u64,
}

/// A stored image.
pub(super) struct StoredImage {
    pub document: Arc<Document>,
    /// Chain IDs and records, bottom first.
    pub layers: Vec<(Digest, LayerRecord)>,
}

/// The image that a reference stands for.
pub(super) struct Match {
    pub id: Digest,
    /// The normalized reference, if it is a name.
    pub name: Option<String>,
}

/// A complete layer that isn't part of the store yet.
pub(super) struct Staged {
    pub chain_id: Digest,
    pub record: LayerRecord,
    pub directory: Temporary,
}

impl Shared {
    pub(super) fn load(directory: &Path) -> Result<Shared> {
        let disk = Disk::open(directory)?;
        let mut index = Index { names: disk.read_names()?, ..Index::default() };
        let documents = disk.read_images()?;
        let needed: HashSet<Digest> = documents.iter().flat_map(Document::chain_ids).collect();
        for chain_id in disk.list_layers()? {
            match if needed.contains(&chain_id) { disk.read_layer(&chain_id)? } else { None } {
                Some(record) => drop(index.layers.insert(chain_id, record)),
                None => drop(disk.remove_layer(&chain_id)?),
            }
        }
        for document in documents {
            let id = document.id.clone();
            if !index.insert(Arc::new(document)) {
                tracing::warn!("removing image {}, because one of its layers is missing", id.short());
                disk.remove_image(&id)?;
            }
        }
        index.forget_dangling_names();
        let shared = Shared { disk, index: Mutex::new(index) };
        shared.collect_garbage();
        Ok(shared)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Index> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Deletes the layers that nothing needs, and returns their size.
    pub(super) fn collect_garbage(&self) -> u64 {
        let mut index = self.lock();
        let Index { images, layers, pins, .. } = &mut *index;
        let needed: HashSet<_> = images.values().flat_map(|slot| &slot.entry.layers).map(|layer| &layer.0).collect();
        let (mut garbage, mut freed_bytes) = (Vec::new(), 0);
        for (chain_id, record) in layers.extract_if(|id, _| !needed.contains(id) && !pins.contains_key(id)) {
            match self.disk.remove_layer(&chain_id) {
                Ok(directory) => {
                    garbage.push(directory);
                    freed_bytes += record.size_bytes();
                }
                Err(error) => tracing::warn!("can't remove an unused layer: {error}"),
            }
        }
        drop(index);
        drop(garbage);
        freed_bytes
    }
}

impl Index {
    pub(super) fn entries(&self) -> impl Iterator<Item = &StoredImage> {
        self.images.values().map(|slot| &*slot.entry)
    }

    /// The size of the layers that only these images need.
    pub(super) fn exclusive_bytes(&self, ids: &[Digest]) -> u64 {
        let others = self.entries().filter(|entry| !ids.contains(&entry.document.id));
        let needed: HashSet<_> =
            others.flat_map(|entry| &entry.layers).map(|layer| &layer.0).chain(self.pins.keys()).collect();
        self.layers.iter().filter(|(id, _)| !needed.contains(id)).map(|(_, record)| record.size_bytes()).sum()
    }

    pub(super) fn contains(&self, id: &Digest) -> bool {
        self.images.contains_key(id)
    }

    pub(super) fn names_of(&self, id: &Digest) -> Vec<String> {
        references_to(&self.names.names, id)
    }

    pub(super) fn aliases_of(&self, id: &Digest) -> Vec<String> {
        references_to(&self.names.aliases, id)
    }

    pub(super) fn resolve(&self, reference: &str) -> Result<Option<Match>> {
        if let Ok(name) = normalize_name(reference) {
            if let Some(id) = self.names.names.get(&name) {
                return Ok(Some(Match { id: id.clone(), name: Some(name) }));
            }
            if let Some(id) = self.names.aliases.get(&name) {
                return Ok(Some(Match { id: id.clone(), name: None }));
            }
        }
        let prefix = reference.strip_prefix(digest::PREFIX).unwrap_or(reference);
        let mut ids = self.images.keys().filter(|id| digest::is_hex(prefix) && id.hex().starts_with(prefix));
        match (ids.next(), ids.next()) {
            (Some(_), Some(_)) => {
                Err(Error::new(ErrorKind::Ambiguous, format!("several image IDs start with {prefix}"))
                    .with_hint("give more digits of the ID"))
            }
            (id, _) => Ok(id.map(|id| Match { id: id.clone(), name: None })),
        }
    }

    pub(super) fn lease(&mut self, id: &Digest) -> Option<Arc<StoredImage>> {
        let slot = self.images.get_mut(id)?;
        self.leases += 1;
        slot.last_lease = self.leases;
        Some(slot.entry.clone())
    }

    /// `None` while an image is leased; otherwise a value that changes with each new lease.
    pub(super) fn idle_since(&self, id: &Digest) -> Option<u64> {
        self.images.get(id).filter(|slot| Arc::strong_count(&slot.entry) == 1).map(|slot| slot.last_lease)
    }

    /// Protects layers, present or not, from deletion. Returns the positions of the missing ones.
    pub(super) fn pin(&mut self, chain_ids: &[Digest]) -> Vec<usize> {
        for chain_id in chain_ids {
            *self.pins.entry(chain_id.clone()).or_default() += 1;
        }
        (0..chain_ids.len()).filter(|&position| !self.layers.contains_key(&chain_ids[position])).collect()
    }

    pub(super) fn unpin(&mut self, chain_ids: &[Digest]) {
        for chain_id in chain_ids {
            self.pins.entry(chain_id.clone()).and_modify(|count| *count -= 1);
        }
        self.pins.retain(|_, count| *count > 0);
    }

    /// Adds and leases an image whose layers are pinned, and present or staged. A staged layer stays where it is if a
    /// concurrent transfer has added it first. After an error, added layers are garbage.
    pub(super) fn commit(
        &mut self,
        disk: &Disk,
        document: Arc<Document>,
        staged: &[Staged],
        naming: &Naming,
    ) -> Result<Arc<StoredImage>> {
        let id = document.id.clone();
        for layer in staged {
            if !self.layers.contains_key(&layer.chain_id) {
                disk.add_layer(&layer.chain_id, &layer.directory)?;
                self.layers.insert(layer.chain_id.clone(), layer.record.clone());
            }
        }
        let mut names = self.names.clone();
        for (map, references) in [(&mut names.names, &naming.names), (&mut names.aliases, &naming.aliases)] {
            for reference in references {
                if naming.replace || !map.contains_key(reference) {
                    map.insert(reference.clone(), id.clone());
                }
            }
        }
        if !self.contains(&id) {
            let written =
                disk.sync_layers().and_then(|()| disk.write_image(&document)).and_then(|()| disk.write_names(&names));
            if let Err(error) = written {
                // If the record stays, loading removes it, because its layers are gone.
                let _ = disk.remove_image(&id);
                return Err(error);
            }
            self.insert(document);
        } else if names != self.names {
            disk.write_names(&names)?;
        }
        self.names = names;
        self.lease(&id).ok_or_else(|| Error::other(format!("a layer of image {} has vanished", id.short())))
    }

    pub(super) fn untag(&mut self, disk: &Disk, name: &str) -> Result<()> {
        let mut names = self.names.clone();
        names.names.remove(name);
        disk.write_names(&names)?;
        self.names = names;
        Ok(())
    }

    /// Deletes an image's record, and returns its names. The caller collects the garbage and saves the names.
    pub(super) fn delete(&mut self, disk: &Disk, id: &Digest) -> Result<Vec<String>> {
        disk.remove_image(id)?;
        self.images.remove(id);
        let names = self.names_of(id);
        self.forget_dangling_names();
        Ok(names)
    }

    pub(super) fn save_names(&self, disk: &Disk) -> Result<()> {
        disk.write_names(&self.names)
    }

    /// Adds an image unless one of its layers is missing.
    fn insert(&mut self, document: Arc<Document>) -> bool {
        let layers = document.chain_ids().into_iter().map(|id| self.layers.get(&id).map(|record| (id, record.clone())));
        let Some(layers) = layers.collect() else { return false };
        self.images
            .insert(document.id.clone(), Slot { entry: Arc::new(StoredImage { document, layers }), last_lease: 0 });
        true
    }

    fn forget_dangling_names(&mut self) {
        for map in [&mut self.names.names, &mut self.names.aliases] {
            map.retain(|_, id| self.images.contains_key(id));
        }
    }
}

fn references_to(map: &BTreeMap<String, Digest>, id: &Digest) -> Vec<String> {
    map.iter().filter(|(_, target)| *target == id).map(|(reference, _)| reference.clone()).collect()
}
