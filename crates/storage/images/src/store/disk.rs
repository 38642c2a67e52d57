//! The store's directory and its records.
//!
//! ```text
//! images/ID.json           an image's config
//! names.json               names and aliases; one file, so that a name moves atomically
//! layers/CHAIN-ID/
//!     blob                 the layer as it was received
//!     tree/                the layer in overlayfs format
//!     layer.json           the blob's digest, and sizes
//! borrowed/ID.json         the paths of a borrowed image's layers
//! empty/, padding/         empty lower directories
//! tmp/                     layers and records on their way in or out
//! ```
//!
//! An image exists when its record does. Its layers are synced before the record is written, and are deleted after it.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::config::Document;
use crate::digest::Digest;
use crate::error::{Context, Error, Result};

const FORMAT: u32 = 1;
const LAYER_RECORD: &str = "layer.json";

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    format: u32,
    #[serde(flatten)]
    record: T,
}

#[derive(Serialize, Deserialize)]
struct ImageRecord {
    config: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LayerRecord {
    pub blob_digest: Digest,
    pub blob_bytes: u64,
    pub unpacked_bytes: u64,
}

impl LayerRecord {
    pub(super) fn size_bytes(&self) -> u64 {
        self.blob_bytes + self.unpacked_bytes
    }
}

/// The IDs that references stand for.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Names {
    pub names: BTreeMap<String, Digest>,
    pub aliases: BTreeMap<String, Digest>,
}

pub(super) struct Disk {
    root: PathBuf,
    next_temporary: AtomicU64,
}

/// A path in `tmp`, whose file or tree is removed when this is dropped.
pub(super) struct Temporary(PathBuf);

impl Disk {
    /// Creates the directories, and empties `tmp`.
    pub(super) fn open(root: &Path) -> Result<Disk> {
        DirBuilder::new().recursive(true).mode(0o700).create(root).at(root)?;
        // Layers contain set-user-ID programs and device nodes, which other users must not reach.
        fs::set_permissions(root, Permissions::from_mode(0o700)).at(root)?;
        let disk = Disk { root: fs::canonicalize(root).at(root)?, next_temporary: AtomicU64::new(0) };
        remove(&disk.root.join("tmp")).at(&disk.root.join("tmp"))?;
        for name in ["images", "borrowed", "layers", "tmp", "empty", "padding"] {
            let path = disk.root.join(name);
            fs::create_dir_all(&path)
                .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(0o755)))
                .at(&path)?;
        }
        Ok(disk)
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// The only layer of an image that has none.
    pub(super) fn empty(&self) -> PathBuf {
        self.root.join("empty")
    }

    /// A second lower directory, which overlayfs requires if there is no upper one.
    pub(super) fn padding(&self) -> PathBuf {
        self.root.join("padding")
    }

    pub(super) fn layer(&self, chain_id: &Digest) -> PathBuf {
        self.root.join("layers").join(chain_id.hex())
    }

    pub(super) fn temporary(&self) -> Temporary {
        Temporary(self.root.join("tmp").join(self.next_temporary.fetch_add(1, Ordering::Relaxed).to_string()))
    }

    /// Opens the file system for syncfs(2), which reports only the write errors that occur after this call.
    pub(super) fn open_for_sync(&self) -> Result<File> {
        File::open(&self.root).at(&self.root)
    }

    pub(super) fn read_images(&self) -> Result<Vec<Document>> {
        let read = |id: Digest| {
            let path = self.image(&id);
            let Some(ImageRecord { config }) = read_record(&path)? else { return Ok(None) };
            match Document::parse(config.into()) {
                Ok(document) if document.id == id => Ok(Some(document)),
                _ => Err(damaged(&path, "the config doesn't match its digest")),
            }
        };
        self.list("images", ".json")?.into_iter().filter_map(|id| read(id).transpose()).collect()
    }

    pub(super) fn write_image(&self, document: &Document) -> Result<()> {
        self.write_record(&self.image(&document.id), ImageRecord { config: document.text.clone() })
    }

    pub(super) fn remove_image(&self, id: &Digest) -> Result<()> {
        let path = self.image(id);
        remove(&path).at(&path)?;
        sync_directory(&self.root.join("images"))
    }

    pub(super) fn list_borrowed(&self) -> Result<Vec<Digest>> {
        self.list("borrowed", ".json")
    }

    pub(super) fn read_borrowed<T: DeserializeOwned>(&self, id: &Digest) -> Result<Option<T>> {
        read_record(&self.borrowed(id))
    }

    pub(super) fn write_borrowed(&self, id: &Digest, record: impl Serialize) -> Result<()> {
        self.write_record(&self.borrowed(id), record)
    }

    pub(super) fn remove_borrowed(&self, id: &Digest) -> Result<()> {
        remove(&self.borrowed(id)).at(&self.borrowed(id))
    }

    pub(super) fn read_names(&self) -> Result<Names> {
        Ok(read_record(&self.root.join("names.json"))?.unwrap_or_default())
    }

    pub(super) fn write_names(&self, names: &Names) -> Result<()> {
        self.write_record(&self.root.join("names.json"), names)
    }

    /// The chain IDs of all layer directories, complete or not.
    pub(super) fn list_layers(&self) -> Result<Vec<Digest>> {
        self.list("layers", "")
    }

    pub(super) fn read_layer(&self, chain_id: &Digest) -> Result<Option<LayerRecord>> {
        read_record(&self.layer(chain_id).join(LAYER_RECORD))
    }

    /// Moves a complete, synced layer into place.
    pub(super) fn add_layer(&self, chain_id: &Digest, staged: &Temporary) -> Result<()> {
        let path = self.layer(chain_id);
        fs::rename(staged.path(), &path).at(&path)
    }

    pub(super) fn sync_layers(&self) -> Result<()> {
        sync_directory(&self.root.join("layers"))
    }

    /// Moves a layer away. Dropping the result deletes its files, which may take long.
    pub(super) fn remove_layer(&self, chain_id: &Digest) -> Result<Temporary> {
        let (path, temporary) = (self.layer(chain_id), self.temporary());
        // A rename can fail on a full disk.
        fs::rename(&path, temporary.path()).or_else(|_| remove(&path)).at(&path)?;
        Ok(temporary)
    }

    fn borrowed(&self, id: &Digest) -> PathBuf {
        self.root.join("borrowed").join(format!("{}.json", id.hex()))
    }

    fn image(&self, id: &Digest) -> PathBuf {
        self.root.join("images").join(format!("{}.json", id.hex()))
    }

    fn list(&self, directory: &str, suffix: &str) -> Result<Vec<Digest>> {
        let path = self.root.join(directory);
        let mut digests = Vec::new();
        for entry in fs::read_dir(&path).at(&path)? {
            let name = entry.at(&path)?.file_name();
            digests.extend(name.to_str().and_then(|name| name.strip_suffix(suffix)).and_then(Digest::from_hex));
        }
        Ok(digests)
    }

    fn write_record(&self, path: &Path, record: impl Serialize) -> Result<()> {
        let temporary = self.temporary();
        create_record(temporary.path(), record)
            .and_then(|file| file.sync_all())
            .and_then(|()| fs::rename(temporary.path(), path))
            .at(path)?;
        sync_directory(path.parent().unwrap_or(&self.root))
    }
}

impl Temporary {
    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// Adds the record to a layer's directory, without syncing it.
    pub(super) fn describe_layer(&self, record: &LayerRecord) -> Result<()> {
        let path = self.0.join(LAYER_RECORD);
        create_record(&path, record).map(drop).at(&path)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.0) {
            tracing::warn!("can't remove {}: {error}", self.0.display());
        }
    }
}

fn create_record(path: &Path, record: impl Serialize) -> io::Result<File> {
    let mut file = File::create_new(path)?;
    file.write_all(&serde_json::to_vec(&Versioned { format: FORMAT, record })?)?;
    Ok(file)
}

fn read_record<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    #[derive(Deserialize)]
    struct Version {
        format: u32,
    }

    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        bytes => bytes.at(path)?,
    };
    let Version { format } = serde_json::from_slice(&bytes).map_err(|error| damaged(path, error))?;
    if format != FORMAT {
        return Err(Error::other(format!("{} has format {format}, which needs a newer migd", path.display())));
    }
    serde_json::from_slice(&bytes).map(Some).map_err(|error| damaged(path, error))
}

fn damaged(path: &Path, cause: impl std::fmt::Display) -> Error {
    Error::other(format!("{} is damaged: {cause}", path.display()))
        .with_hint("delete the file and pull the image again")
}

fn sync_directory(path: &Path) -> Result<()> {
    File::open(path).and_then(|directory| directory.sync_all()).at(path)
}

/// Removes a file or a tree, if it exists.
fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::IsADirectory => fs::remove_dir_all(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
