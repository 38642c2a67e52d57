//! The file through which the daemon passes the zone to the shims. Names therefore resolve while the daemon or the
//! cluster store is down.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use crate::zone::{Host, Zone};

/// The file's content, in JSON.
#[derive(Serialize, Deserialize)]
struct Content {
    hosts: Vec<Host>,
}

/// A zone that is stored in a file, and read again whenever the file was replaced.
#[derive(Debug)]
pub struct ZoneFile {
    path: PathBuf,
    loaded: Mutex<Loaded>,
}

#[derive(Debug)]
struct Loaded {
    zone: Arc<Zone>,
    /// The file that was read last, and its inode number. Keeping it open prevents the reuse of that number.
    file: Option<(File, u64)>,
}

impl ZoneFile {
    /// The zone at `path`, which is empty until the file exists.
    pub fn new(path: PathBuf) -> ZoneFile {
        ZoneFile { path, loaded: Mutex::new(Loaded { zone: Arc::new(Zone::new(Vec::new())), file: None }) }
    }

    /// Replaces the file atomically. It isn't synced: no job outlives a crash of its node.
    ///
    /// # Errors
    /// The file can't be written. The previous one then stays in place.
    pub fn write(&self, hosts: Vec<Host>) -> io::Result<()> {
        host::durable::replace_unsynced(&self.path, &serde_json::to_vec(&Content { hosts })?)
    }

    /// The current zone. If the file is missing or invalid, returns the one that was read last.
    pub fn current(&self) -> Arc<Zone> {
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        let known = loaded.file.as_ref().map(|(_, inode)| *inode);
        if fs::metadata(&self.path).is_ok_and(|found| Some(found.ino()) != known)
            && let Err(error) = self.load(&mut loaded)
        {
            tracing::warn!(path = %self.path.display(), %error, "can't read the jobs' names");
        }
        Arc::clone(&loaded.zone)
    }

    fn load(&self, loaded: &mut Loaded) -> io::Result<()> {
        let file = File::open(&self.path)?;
        let (text, inode) = (io::read_to_string(&file)?, file.metadata()?.ino());
        loaded.file = Some((file, inode));
        let Content { hosts } = serde_json::from_str(&text)?;
        loaded.zone = Arc::new(Zone::new(hosts));
        Ok(())
    }
}
