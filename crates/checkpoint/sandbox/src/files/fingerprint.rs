//! Hashes that distinguish files of equal name and size.
//!
//! Executables and libraries are identified by their build ID, which is quick to find. Other files are hashed.

use std::fs::File;
use std::io::Read;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

use elf::ElfStream;
use elf::endian::AnyEndian;
use elf::note::Note;
use sys::{fd, libc};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

/// Larger files are only sampled, because reading them would delay every migration.
const LARGEST: u64 = 64 << 20;

/// A hash of the file's build ID or contents; 0 if the file is unreadable or too large.
pub fn identify(path: &Path) -> u64 {
    let Some(file) = open(path) else { return 0 };
    let identity = build_id(&file).unwrap_or_else(|| hash(file));
    identity.unwrap_or(0)
}

/// Whether [`identify`] would return a hash, determined without reading the whole file.
pub fn can_identify(path: &Path) -> bool {
    let is_small = path.metadata().is_ok_and(|file| file.is_file() && file.len() <= LARGEST);
    is_small || open(path).is_some_and(|file| build_id(&file).is_some())
}

/// A hash of evenly spaced parts of a file, among them its start and its end; 0 if it can't be read.
pub fn sample(path: &Path) -> u64 {
    const PARTS: u64 = 64;
    const PART_BYTES: u64 = 64 << 10;
    let sampled = || {
        let file = open(path)?;
        let last = file.metadata().ok()?.len().checked_sub(PART_BYTES)?;
        let (mut hasher, mut buffer) = (Xxh3::new(), vec![0; PART_BYTES as usize]);
        for offset in (0..PARTS).map(|part| last / PARTS * part).chain([last]) {
            file.read_exact_at(&mut buffer, offset).ok()?;
            hasher.update(&buffer);
        }
        Some(hasher.digest().max(1))
    };
    sampled().unwrap_or(0)
}

/// Opens a file only if it is regular. The path may have been replaced, and opening a FIFO or a device has side
/// effects.
fn open(path: &Path) -> Option<File> {
    let named = File::from(fd::open_at(None, path.as_os_str(), libc::O_PATH, 0).ok()?);
    // Without O_NONBLOCK the open would wait for a lease holder, which may be frozen.
    let reopen = || fd::reopen(named.as_fd(), libc::O_RDONLY | libc::O_NONBLOCK).ok();
    named.metadata().ok()?.is_file().then(reopen)?.map(File::from)
}

/// `None` for a file without build id.
fn build_id(file: &File) -> Option<Option<u64>> {
    let mut elf = ElfStream::<AnyEndian, _>::open_stream(file).ok()?;
    let header = *elf.section_header_by_name(".note.gnu.build-id").ok()??;
    let mut notes = elf.section_data_as_notes(&header).ok()?;
    notes.find_map(|note| if let Note::GnuBuildId(id) = note { Some(Some(xxh3_64(id.0).max(1))) } else { None })
}

fn hash(mut file: File) -> Option<u64> {
    use std::io::Seek;
    file.rewind().ok()?;
    if file.metadata().ok()?.len() > LARGEST {
        return None;
    }
    let mut hasher = Xxh3::new();
    let mut buffer = vec![0; 256 << 10];
    loop {
        match file.read(&mut buffer).ok()? {
            0 => return Some(hasher.digest().max(1)),
            read => hasher.update(&buffer[..read]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_depends_only_on_the_contents() {
        let directory = tempfile::tempdir().expect("a directory");
        let write = |name: &str, content: &[u8]| {
            let path = directory.path().join(name);
            std::fs::write(&path, content).expect("a file");
            identify(&path)
        };
        let first = write("first", b"the same");
        assert_ne!(first, 0);
        assert_eq!(first, write("second", b"the same"));
        assert_ne!(first, write("third", b"the some"));
        assert_eq!(identify(&directory.path().join("none")), 0);
    }

    #[test]
    fn executables_are_identified_by_their_build_id() {
        let own = std::env::current_exe().expect("this program");
        let file = File::open(&own).expect("this program");
        let id = build_id(&file).expect("the test binary has a build ID");
        assert_eq!(id, Some(identify(&own)));
        // Data appended after the sections, such as a signature, doesn't change the result.
        let directory = tempfile::tempdir().expect("a directory");
        let copy = directory.path().join("copy");
        std::fs::copy(&own, &copy).expect("a copy");
        let mut copied = File::options().append(true).open(&copy).expect("the copy");
        std::io::Write::write_all(&mut copied, b"more").expect("more");
        assert_eq!(id, Some(identify(&copy)));
    }
}
