//! What a program has changed of its namespaces as a whole: what they call the host, their settings (sysctl(8)), and the addresses, routes
//! and rules of their network.
//!
//! A new namespace has the settings that its kernel gives, or the machine. Only what differs from those of a new one at the source travels.
//! Of addresses, routes and rules all travel, and the target changes those that differ from what each job has at first.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde_bytes::ByteBuf;
use sys::namespaces::{self, Namespaces};
use sys::netlink::{Entry, Netlink};
use sys::{Pid, libc, own_thread};

use crate::descriptors::namespace::visit;
use crate::error::{Error, Result};
use crate::image::HostNames;

const ROOT: &str = "/proc/sys";
/// Directories whose files, but not whose directories, are settings of a namespace.
const DIRECTORIES: [&str; 5] = ["net/core", "net/ipv4", "net/ipv6", "net/unix", "fs/mqueue"];
/// Files in directories with settings of the machine.
const FILES: [&str; 8] = ["msgmax", "msgmnb", "msgmni", "sem", "shmall", "shmmax", "shmmni", "shm_rmid_forced"];
/// The namespaces that they belong to.
const KINDS: i32 = libc::CLONE_NEWNET | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS;
/// The key is a secret of each machine; forwarding is set with others, which it resets, by whoever makes a job's network.
const LEFT_OUT: [&str; 2] = ["tcp_fastopen_key", "ip_forward"];

/// The names of a job's namespaces, their changed settings, and what was added to their network.
pub(crate) type Changes = (HostNames, Vec<(String, ByteBuf)>, Vec<Entry>);

/// A job's settings, opened before the freeze: that takes several times as long as reading them.
#[derive(Debug, Default)]
pub(crate) struct Settings(Vec<Setting>);

#[derive(Debug)]
struct Setting {
    /// From `/proc/sys`.
    path: String,
    file: File,
    /// Its value in a new namespace on this machine.
    pristine: Vec<u8>,
}

impl Settings {
    /// Opens those of a job, which takes some milliseconds.
    pub fn open(init: Pid) -> Result<Settings> {
        let pristine = own_thread::run("new namespace", || {
            namespaces::unshare(Namespaces::NETWORK | Namespaces::IPC)?;
            read_all()
        });
        let pristine = pristine.map_err(|error| Error::system("reading the settings of a new namespace", error))?;
        let open = |(path, pristine)| Ok(Setting { file: File::open(Path::new(ROOT).join(&path))?, path, pristine });
        let opened = visit(init, KINDS, || pristine.into_iter().map(open).collect());
        opened.map(Settings).map_err(|error| Error::system("opening the settings of its namespaces", error))
    }

    /// The names and changed settings of a job's namespaces, and what its network has.
    pub fn changes(&self, init: Pid) -> Result<Changes> {
        let changed = |setting: &Setting| {
            let value = value(&setting.file).ok().filter(|value| *value != setting.pristine)?;
            Some((setting.path.clone(), ByteBuf::from(value)))
        };
        let read = || Ok((names()?, self.0.iter().filter_map(changed).collect(), Netlink::open()?.entries()?));
        visit(init, KINDS, read).map_err(|error| Error::system("reading the settings of its namespaces", error))
    }
}

/// Reads a setting in one call: of numbers the kernel gives a second call nothing.
fn value(file: &File) -> io::Result<Vec<u8>> {
    let mut value = vec![0; 128];
    loop {
        let length = file.read_at(&mut value, 0)?;
        if length < value.len() {
            value.truncate(length);
            return Ok(value);
        }
        value.resize(length * 4, 0);
    }
}

/// The names in the namespace of the calling thread.
pub(crate) fn names() -> io::Result<HostNames> {
    let name = |file: &str| -> io::Result<ByteBuf> {
        let mut name = fs::read(Path::new(ROOT).join("kernel").join(file))?;
        name.pop_if(|last| *last == b'\n');
        Ok(ByteBuf::from(name))
    };
    Ok(HostNames { host: name("hostname")?, domain: name("domainname")? })
}

/// The settings of the calling thread's namespaces, by path.
fn read_all() -> io::Result<BTreeMap<String, Vec<u8>>> {
    let root = Path::new(ROOT);
    let mut paths: Vec<PathBuf> = FILES.iter().map(|file| root.join("kernel").join(file)).collect();
    for directory in DIRECTORIES {
        // Not every kernel has IPv6 or message queues.
        let Ok(entries) = fs::read_dir(root.join(directory)) else { continue };
        for entry in entries {
            let entry = entry?;
            if entry.file_type()?.is_file() && !LEFT_OUT.iter().any(|left_out| entry.file_name() == *left_out) {
                paths.push(entry.path());
            }
        }
    }
    let read = |path: PathBuf| {
        // Some can only be written.
        let value = value(&File::open(&path).ok()?).ok()?;
        Some((path.strip_prefix(root).ok()?.to_str()?.to_owned(), value))
    };
    Ok(paths.into_iter().filter_map(read).collect())
}

/// Gives a job's namespaces the names and settings of an image.
pub(crate) fn restore(init: Pid, host: Option<&HostNames>, settings: &[(String, ByteBuf)]) -> Result<()> {
    if host.is_none() && settings.is_empty() {
        return Ok(());
    }
    let restored = visit(init, KINDS, || {
        if let Some(wanted) = host
            && let Ok(there) = names()
        {
            if there.host != wanted.host {
                namespaces::set_hostname(&String::from_utf8_lossy(&wanted.host))?;
            }
            if there.domain != wanted.domain {
                fs::write(Path::new(ROOT).join("kernel/domainname"), &wanted.domain)?;
            }
        }
        for (path, value) in settings {
            let is_inside = !path.split('/').any(|part| part.is_empty() || part == "..");
            let file = Path::new(ROOT).join(path);
            if is_inside
                && File::open(&file).and_then(|file| self::value(&file)).is_ok_and(|now| now != value.as_slice())
                && let Err(error) = fs::write(&file, value)
            {
                // Another kernel may allow less.
                tracing::warn!(%error, path, "a setting of the job's namespaces can't be what it was");
            }
        }
        Ok(())
    });
    restored.map_err(|error| Error::system("setting up its namespaces", error))
}

/// Makes the addresses, routes and rules in the network of a process what they were. An image of an earlier release has none.
pub(crate) fn restore_network(process: Pid, wanted: &[Entry]) -> Result<()> {
    if wanted.is_empty() {
        return Ok(());
    }
    let restored = visit(process, libc::CLONE_NEWNET, || {
        let mut netlink = Netlink::open()?;
        let there = netlink.entries()?;
        let note = |result: io::Result<()>, entry: &Entry| {
            if let Err(error) = result {
                tracing::warn!(%error, ?entry, "an address, route or rule of the job can't be what it was");
            }
        };
        // The kernel makes and removes routes with addresses, and new addresses may need room that others leave.
        for entry in there.iter().filter(|entry| !wanted.contains(entry)) {
            note(netlink.remove_entry(entry), entry);
        }
        let missing: Vec<&Entry> = wanted.iter().filter(|entry| !there.contains(entry)).collect();
        for entry in &missing {
            note(netlink.add_entry(entry), entry);
        }
        if missing.is_empty() {
            return Ok(());
        }
        for entry in netlink.entries()?.iter().filter(|entry| !wanted.contains(entry)) {
            note(netlink.remove_entry(entry), entry);
        }
        if let Err(error) = netlink.wait_for_addresses() {
            tracing::warn!(%error, "an IPv6 address of the job doesn't receive yet");
        }
        Ok(())
    });
    restored.map_err(|error| Error::system("setting up its network", error))
}
