//! Namespace-wide state that programs can change: host and domain names, sysctls, and IP addresses, routes and routing
//! rules.
//!
//! Only sysctls that differ from those of a new namespace on the source are migrated, so the target's defaults apply to
//! the rest. Addresses, routes and rules are dumped completely, and the target applies the differences from a new
//! job's.
//!
//! The target applies the settings of the offer first, because restoring a socket can depend on them. The pause reads
//! those in [`DIRECTORIES`] again. It reads the hundreds in other directories, and those of nested namespaces, only if
//! the job has written to any sysctl since the offer.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::HostNames;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::namespaces::{self, Namespaces};
use sys::net::netlink::{Entry, Netlink};
use sys::{Pid, fd, helper_thread, libc};

use super::sysctl_watch::SysctlWatch;
use crate::enter::{enter_kinds, visit};

const ROOT: &str = "/proc/sys";
/// The directories of the namespaced sysctls that the pause reads. Their subdirectories aren't included.
const DIRECTORIES: [&str; 5] = ["net/core", "net/ipv4", "net/ipv6", "net/unix", "fs/mqueue"];
/// The namespaced sysctls in `kernel/`, whose other files are node-wide.
const FILES: [&str; 8] = ["msgmax", "msgmnb", "msgmni", "sem", "shmall", "shmmax", "shmmni", "shm_rmid_forced"];
/// The namespace types that these sysctls belong to.
const KINDS: i32 = libc::CLONE_NEWNET | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS;
/// The namespaces that have sysctls: the name in `/proc/PID/ns`, and the flag.
const WITH_SYSCTLS: [(&str, i32); 2] = [("net", libc::CLONE_NEWNET), ("ipc", libc::CLONE_NEWIPC)];
/// Not migrated: the Fast Open key is a per-node secret, and an interface's MTU depends on the node. `tcp_ehash_entries`
/// is read-only. The others are aliases.
const EXCLUDED: [&str; 6] =
    ["tcp_fastopen_key", "mtu", "tcp_ehash_entries", "ip_forward", "base_reachable_time", "retrans_time"];
/// A new job has other values than a new namespace, so these always migrate.
const PRESET: [&str; 2] = ["net/ipv4/tcp_fastopen", "net/ipv4/ping_group_range"];

/// Sysctls by their path in `/proc/sys`. Their order is that of writing them: `all` and `default` precede the interfaces.
type Values = BTreeMap<String, Vec<u8>>;

impl OfferedSettings {
    /// Applies them to a target's new namespaces.
    pub fn restore(&self, init: Pid) -> Result<Current> {
        let rejected = restore(init, None, &self.sysctls)?;
        restore_network(init, &self.network)?;
        Ok(Current { announced: (!self.sysctls.is_empty()).then_some(rejected), ..Current::default() })
    }

    /// Tries the sysctls in new namespaces, and describes those that this machine rejects.
    pub fn rejected(&self) -> io::Result<Vec<String>> {
        // A new namespace has no other interface.
        let on_loopback = |(path, value): &(String, ByteBuf)| match Vec::from_iter(path.split('/'))[..] {
            ["net", family, table @ ("conf" | "neigh"), device, name] if !["all", "default"].contains(&device) => {
                (format!("net/{family}/{table}/lo/{name}"), value.clone())
            }
            _ => (path.clone(), value.clone()),
        };
        let mut all = Vec::new();
        for sysctls in std::iter::once(&self.sysctls).chain(&self.nested) {
            let rejected = in_new_namespaces(|| Ok(write_all(&Vec::from_iter(sysctls.iter().map(on_loopback)))))?;
            all.extend(rejected.into_iter().map(|(index, error)| describe(&sysctls[index], &error)));
        }
        Ok(all)
    }
}

/// A job's host names, changed sysctls, and addresses, routes and rules.
pub(crate) type Changes = (HostNames, Vec<(String, ByteBuf)>, Vec<Entry>);

/// A job's sysctl files. They are opened before the freeze, because opening takes several times as long as reading.
#[derive(Debug, Default)]
pub struct Settings {
    files: Vec<(String, File)>,
    /// All values at the time of opening.
    opened: Values,
    /// Those of them that migrate.
    changed: Values,
    /// The values in a new namespace on this machine.
    pristine: Values,
    /// The values that migrate in each nested namespace, by its inode.
    nested: HashMap<u64, Vec<(String, ByteBuf)>>,
    watch: Option<SysctlWatch>,
}

impl Settings {
    /// Opens a job's sysctl files, which takes a few milliseconds for each network namespace of its processes.
    pub fn open(init: Pid, processes: &[Pid]) -> Result<Settings> {
        // First, so that no write is missed.
        let watch = SysctlWatch::new(std::iter::once(init).chain(processes.iter().copied()));
        let watch = watch.inspect_err(|error| tracing::warn!(%error, "can't watch the job's sysctls")).ok();
        let pristine = in_new_namespaces(|| read_all(KINDS));
        let pristine = pristine.map_err(|error| Error::system("reading the settings of a new namespace", error))?;
        let open = |path: &String| Ok((path.clone(), File::open(Path::new(ROOT).join(path))?));
        let opened = visit(init, KINDS, || {
            let opened = read_all(KINDS)?;
            let files = opened.keys().filter(|path| is_read_in_pause(path)).map(open).collect::<io::Result<_>>()?;
            Ok(Settings {
                files,
                changed: differences(&opened, &pristine),
                opened,
                pristine,
                nested: HashMap::new(),
                watch,
            })
        });
        let mut settings = opened.map_err(|error| Error::system("opening the job's sysctls", error))?;
        for (name, kind) in WITH_SYSCTLS {
            let jobs = sys::proc::namespace(init, name).ok();
            for &pid in processes {
                // A process may exit meanwhile.
                if let Some(inode) = sys::proc::namespace(pid, name).ok().filter(|inode| Some(*inode) != jobs)
                    && !settings.nested.contains_key(&inode)
                    && let Ok(sysctls) = settings.read_nested(pid, kind)
                {
                    settings.nested.insert(inode, sysctls);
                }
            }
        }
        Ok(settings)
    }

    fn is_stale(&self) -> bool {
        self.watch.as_ref().is_some_and(SysctlWatch::has_fired)
    }

    /// Dumps the job's current settings.
    pub fn changes(&self, init: Pid) -> Result<Changes> {
        let late = |(path, file): &(String, File)| {
            value(file).ok().filter(|value| self.opened.get(path) != Some(value)).map(|value| (path.clone(), value))
        };
        // The target has the offer's values, so one that has returned to its default must be set too.
        let is_due =
            |(path, value): &(String, _)| self.changed.contains_key(path) || self.opened.get(path) != Some(value);
        let read = || {
            let mut all = self.changed.clone();
            if self.is_stale() {
                let now = read_all(KINDS)?;
                all = differences(&now, &self.pristine);
                all.extend(now.into_iter().filter(is_due));
            }
            all.extend(self.files.iter().filter_map(late));
            let all = all.into_iter().map(|(path, value)| (path, value.into()));
            Ok((names()?, all.collect(), Netlink::open()?.entries()?))
        };
        visit(init, KINDS, read).map_err(|error| Error::system("reading the job's sysctls", error))
    }

    /// Dumps the changed sysctls of the nested namespace with this inode, of which `process` is a member.
    pub fn of_nested(&self, process: Pid, kind: i32, inode: u64) -> io::Result<Vec<(String, ByteBuf)>> {
        match self.nested.get(&inode) {
            Some(known) if !self.is_stale() => Ok(known.clone()),
            _ => self.read_nested(process, kind),
        }
    }

    fn read_nested(&self, process: Pid, kind: i32) -> io::Result<Vec<(String, ByteBuf)>> {
        let mut own = visit(process, kind, || read_all(kind))?;
        let pristine = &self.pristine;
        own.retain(|path, value| !PRESET.contains(&path.as_str()) || pristine.get(path) != Some(value));
        // Without an offer, the defaults are unknown.
        let changed = if pristine.is_empty() { Values::new() } else { differences(&own, pristine) };
        Ok(changed.into_iter().map(|(path, value)| (path, value.into())).collect())
    }

    pub fn offer(&self, init: Pid) -> Result<OfferedSettings> {
        let nested = self.nested.values().filter(|sysctls| !sysctls.is_empty()).cloned().collect();
        self.changes(init).map(|(_, sysctls, network)| OfferedSettings { sysctls, network, nested })
    }

    /// The names of the sysctls whose change neither [`Settings::changes`] nor the watch has seen.
    pub fn missed(&self, init: Pid) -> Vec<String> {
        if self.is_stale() {
            return Vec::new();
        }
        let mut now = visit(init, KINDS, || read_all(KINDS)).unwrap_or_default();
        now.retain(|path, value| !is_read_in_pause(path) && self.opened.get(path).is_some_and(|then| then != value));
        now.into_keys().map(|path| path.replace('/', ".")).collect()
    }
}

/// Sets the sysctls of a process's nested namespace of one kind.
pub fn restore_nested(process: Pid, kind: i32, sysctls: &[(String, ByteBuf)]) -> Result<()> {
    let Some((first, _)) = sysctls.first() else { return Ok(()) };
    let rejected = enter_kinds(process, kind, || {
        // Only the root of its user namespace may write to the sysctls of an IPC namespace.
        if kind == libc::CLONE_NEWIPC {
            fd::set_thread_identity(fs::metadata(Path::new(ROOT).join(first))?.uid(), 0)?;
        }
        Ok(write_all(sysctls))
    });
    match rejected.map_err(|error| Error::system("restoring the sysctls of a nested namespace", error))?.first() {
        Some((index, error)) => {
            Err(Error::Refused(format!("the target rejects {}", describe(&sysctls[*index], error))))
        }
        None => Ok(()),
    }
}

fn in_new_namespaces<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    helper_thread::run("new namespace", || {
        namespaces::unshare(Namespaces::NETWORK | Namespaces::IPC)?;
        work()
    })
}

/// The values that a target must set.
fn differences(own: &Values, pristine: &Values) -> Values {
    let differs = |path: &String, value: &Vec<u8>| match Vec::from_iter(path.split('/'))[..] {
        ["net", family, table @ ("conf" | "neigh"), _, name] => {
            let [all, default, lo] = ["all", "default", "lo"].map(|it| format!("net/{family}/{table}/{it}/{name}"));
            // A new namespace has no eth0. Writing `all` or `default` may change each interface's value.
            [path, &default, &lo].into_iter().find_map(|model| pristine.get(model)) != Some(value)
                || [all, default].iter().any(|path| own.get(path) != pristine.get(path))
        }
        _ => pristine.get(path) != Some(value) || PRESET.contains(&path.as_str()),
    };
    own.clone().into_iter().filter(|(path, value)| differs(path, value)).collect()
}

fn is_read_in_pause(path: &str) -> bool {
    path.rsplit_once('/').is_some_and(|(directory, file)| match directory {
        "kernel" => FILES.contains(&file),
        _ => DIRECTORIES.contains(&directory) && !EXCLUDED.contains(&file),
    })
}

/// The settings of a target's new namespaces, in which no program runs yet. Most images ask for just these, and the
/// restore then needn't enter the namespaces.
#[derive(Debug, Default)]
pub struct Current {
    host: Option<HostNames>,
    values: Values,
    entries: Vec<Entry>,
    /// The rejected sysctls of the offer, which only a checkpoint can have. `None` if it had no sysctls.
    announced: Option<Vec<String>>,
}

impl Current {
    /// Reads the settings. A repeated call reads only the addresses and routes, which the kernel may have changed.
    pub fn refresh(&mut self, init: Pid) {
        let refreshed = visit(init, KINDS, || {
            if self.host.is_none() {
                (self.values, self.host) = (read_all(KINDS)?, Some(names()?));
            }
            Netlink::open()?.entries()
        });
        // After a failure, the restore reads the settings itself.
        self.entries = refreshed.unwrap_or_default();
    }

    /// [`restore`] and [`restore_network`], unless they would change nothing.
    pub fn restore(
        &self,
        init: Pid,
        host: Option<&HostNames>,
        settings: &[(String, ByteBuf)],
        network: &[Entry],
    ) -> Result<()> {
        let is_set =
            |(path, value): &(String, ByteBuf)| self.values.get(path).is_some_and(|now| now == value.as_slice());
        let is_unchanged = host == self.host.as_ref() && settings.iter().all(is_set);
        if !is_unchanged {
            let is_new = |rejected: &String| self.announced.as_ref().is_some_and(|all| !all.contains(rejected));
            if let Some(sysctl) = restore(init, host, settings)?.into_iter().find(is_new) {
                return Err(Error::Refused(format!(
                    "the target rejects {sysctl}, which the job has just set; try again"
                )));
            }
        }
        if is_unchanged && network == self.entries { Ok(()) } else { restore_network(init, network) }
    }
}

/// Reads a sysctl with a single read, because numeric sysctls return nothing at a nonzero offset.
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

/// The host and domain names of the calling thread's UTS namespace.
pub fn names() -> io::Result<HostNames> {
    let name = |file: &str| -> io::Result<ByteBuf> {
        let mut name = fs::read(Path::new(ROOT).join("kernel").join(file))?;
        name.pop_if(|last| *last == b'\n');
        Ok(ByteBuf::from(name))
    };
    Ok(HostNames { host: name("hostname")?, domain: name("domainname")? })
}

/// The settings of the calling thread's namespaces of these kinds, by path.
fn read_all(kinds: i32) -> io::Result<Values> {
    let root = Path::new(ROOT);
    let (mut paths, mut directories) = (Vec::<PathBuf>::new(), Vec::new());
    if kinds & libc::CLONE_NEWNET != 0 {
        directories.push(root.join("net"));
    }
    if kinds & libc::CLONE_NEWIPC != 0 {
        paths.extend(FILES.map(|file| root.join("kernel").join(file)));
        directories.push(root.join("fs/mqueue"));
    }
    while let Some(directory) = directories.pop() {
        // Not every kernel has message queues.
        let Ok(entries) = fs::read_dir(directory) else { continue };
        for entry in entries {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                directories.push(entry.path());
            } else if !EXCLUDED.iter().any(|left_out| entry.file_name() == *left_out) {
                paths.push(entry.path());
            }
        }
    }
    let read = |path: PathBuf| {
        // Some network sysctls are write-only, and counters are read-only.
        let is_network = path.starts_with("/proc/sys/net");
        let value = value(&File::options().read(true).write(is_network).open(&path).ok()?).ok()?;
        Some((path.strip_prefix(root).ok()?.to_str()?.to_owned(), value))
    };
    Ok(paths.into_iter().filter_map(read).collect())
}

/// Sets one of the sysctls that migrate. Any other might be the node's.
pub(crate) fn set(init: Pid, name: &str, value: &str) -> io::Result<()> {
    let path = name.replace('.', "/");
    if !is_read_in_pause(&path) {
        let own =
            "net.core.*, net.ipv4.*, net.ipv6.*, net.unix.*, fs.mqueue.*, kernel.msg*, kernel.sem and kernel.shm*";
        return Err(io::Error::other(format!("a job has only most of the sysctls {own}; set others on the nodes")));
    }
    visit(init, KINDS, || fs::write(Path::new(ROOT).join(&path), value))
}

/// Gives a job's namespaces the names and settings of an image. Describes the sysctls that this machine rejects.
pub fn restore(init: Pid, host: Option<&HostNames>, settings: &[(String, ByteBuf)]) -> Result<Vec<String>> {
    if host.is_none() && settings.is_empty() {
        return Ok(Vec::new());
    }
    let restored = visit(init, KINDS, || {
        if let Some(wanted) = host
            && let Ok(current) = names()
        {
            if current.host != wanted.host {
                namespaces::set_hostname(&String::from_utf8_lossy(&wanted.host))?;
            }
            if current.domain != wanted.domain {
                fs::write(Path::new(ROOT).join("kernel/domainname"), &wanted.domain)?;
            }
        }
        let rejected = write_all(settings).into_iter().map(|(index, error)| describe(&settings[index], &error));
        Ok(rejected.inspect(|sysctl| tracing::warn!(sysctl, "failed to restore a sysctl of the job")).collect())
    });
    restored.map_err(|error| Error::system("restoring the job's namespace settings", error))
}

/// Writes sysctls of the calling thread's namespaces, and returns the failures by their index.
fn write_all(settings: &[(String, ByteBuf)]) -> Vec<(usize, io::Error)> {
    let write = |index: usize| {
        let (path, wanted) = &settings[index];
        if path.split('/').any(|part| part.is_empty() || part == "..") {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let file = Path::new(ROOT).join(path);
        if value(&File::open(&file)?)? == wanted.as_slice() { Ok(()) } else { fs::write(file, wanted) }
    };
    // A later one may set the bounds of an earlier one, as `ip_unprivileged_port_start` does for the local ports.
    let failed = Vec::from_iter((0..settings.len()).filter(|index| write(*index).is_err()));
    failed.into_iter().filter_map(|index| Some((index, write(index).err()?))).collect()
}

fn describe((path, value): &(String, ByteBuf), error: &io::Error) -> String {
    format!("{}={} ({})", path.replace('/', "."), String::from_utf8_lossy(value).trim(), error.kind())
}

/// Restores the addresses, routes and rules in a process's network namespace. Some checkpoint files have none.
pub fn restore_network(process: Pid, wanted: &[Entry]) -> Result<()> {
    if wanted.is_empty() {
        return Ok(());
    }
    let restored = visit(process, libc::CLONE_NEWNET, || {
        let mut netlink = Netlink::open()?;
        let current = netlink.entries()?;
        let note = |result: io::Result<()>, entry: &Entry| {
            if let Err(error) = result {
                tracing::warn!(%error, ?entry, "failed to restore an address, route or rule of the job");
            }
        };
        // Remove first, since old entries may conflict with new ones, and again afterwards, since adding an address
        // adds routes.
        for entry in current.iter().filter(|entry| !wanted.contains(entry)) {
            note(netlink.remove_entry(entry), entry);
        }
        let missing: Vec<&Entry> = wanted.iter().filter(|entry| !current.contains(entry)).collect();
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
            tracing::warn!(%error, "an IPv6 address of the job isn't ready yet");
        }
        Ok(())
    });
    restored.map_err(|error| Error::system("restoring the job's addresses and routes", error))
}

/// A job's changed sysctls, and its addresses, routes and rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedSettings {
    pub sysctls: Vec<(String, ByteBuf)>,
    pub network: Vec<sys::net::netlink::Entry>,
    /// The changed sysctls of each nested namespace. The target only tries them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nested: Vec<Vec<(String, ByteBuf)>>,
}
