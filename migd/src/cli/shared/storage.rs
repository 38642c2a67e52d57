//! The options of `migd run`, `move` and `drain` that concern a job's files.

use std::path::{Path, PathBuf};
use std::time::Duration;

use api::{MigrationOptions, Mount, RequestedSource, StorageRequest};

pub const HEADING: &str = "Files";
/// The directories of `--private-tmp`, as in systemd's `PrivateTmp=`.
const TMP: [&str; 2] = ["/tmp", "/var/tmp"];

/// Docker's volume options for SELinux labels, macOS and the default propagation.
const WITHOUT_EFFECT: [&str; 7] = ["z", "Z", "cached", "delegated", "consistent", "private", "rprivate"];

/// Options of `migd run`.
#[derive(Debug, clap::Args)]
pub struct StorageArgs {
    /// Mount a volume that migrates with the job: a node directory (DIR or DIR:PATH) or a managed volume (NAME:PATH).
    /// Append :ro for read-only, or :nocopy to leave a new managed volume empty. A read-only directory stays on its node,
    /// and other nodes get a private copy. In a container, so does FILE:PATH, and PATH alone is an anonymous volume
    /// (repeatable)
    #[arg(short, long, value_name = "DIR|NAME:PATH", value_parser = VolumeArg::parse, help_heading = HEADING)]
    volume: Vec<VolumeArg>,
    /// Mount as with Docker's --mount: type=volume, bind or tmpfs, with source=, target=, readonly, volume-nocopy,
    /// tmpfs-size= and tmpfs-mode= (repeatable)
    #[arg(long, value_name = "KEY=VALUE,...", value_parser = parse_mount, help_heading = HEADING)]
    mount: Vec<Mount<RequestedSource>>,
    /// Mount a private tmpfs that migrates with the job. The options are size=, mode=, uid=, gid=, noexec, suid and ro
    /// (repeatable)
    #[arg(long, value_name = "DIR[:OPTION,...]", value_parser = parse_tmpfs, help_heading = HEADING)]
    tmpfs: Vec<Mount<RequestedSource>>,
    /// Size of /dev/shm, such as 256m [default: half of the node's memory]
    #[arg(long, value_name = "SIZE", value_parser = host::units::parse_size, help_heading = HEADING)]
    shm_size: Option<u64>,
    /// Give the job a private /tmp and /var/tmp
    #[arg(long, help_heading = HEADING)]
    private_tmp: bool,
    #[command(flatten)]
    stale: StaleArgs,
    #[command(flatten)]
    migration: MigrationArgs,
}

/// A value of `--volume`.
#[derive(Debug, Clone)]
struct VolumeArg {
    mount: Mount<RequestedSource>,
    /// Whether it is only an absolute path, which Docker takes for the target of an anonymous volume.
    is_bare: bool,
}

impl VolumeArg {
    fn parse(text: &str) -> Result<VolumeArg, String> {
        Ok(VolumeArg { mount: parse_volume(text)?, is_bare: text.starts_with('/') && !text.contains(":/") })
    }
}

/// The option that allows a stale copy.
#[derive(Debug, clap::Args)]
pub struct StaleArgs {
    /// If a volume's current copy is unavailable, use a stale copy up to this old, such as 10m or 2h. All newer changes
    /// are lost. `any` also accepts a copy that another program has changed
    #[arg(long, value_name = "AGE", value_parser = parse_age, help_heading = HEADING)]
    allow_stale: Option<Duration>,
}

/// Options for the files of a job that migrates.
#[derive(Debug, clap::Args)]
pub struct MigrationArgs {
    /// Migrate although the target has other versions of the job's closed files, or another program writes to its files.
    /// The target's own files are never overwritten
    #[arg(long, help_heading = HEADING)]
    ship: bool,
    /// Allow migrations to close the job's connections to this Unix socket on the node, as if its server had restarted:
    /// a path, @NAME or `all` (repeatable)
    #[arg(long, value_name = "SOCKET", help_heading = HEADING)]
    close_socket: Vec<String>,
    /// Migrate even if a file that the job recognizes by its inode number, device number or birth time gets another.
    /// This can corrupt its data. Only with `migd run` does it apply to later migrations
    #[arg(long, help_heading = HEADING)]
    ignore_file_identity: bool,
    /// Allow migrations to release the job's exclusive locks on shared storage for a moment, even if another program
    /// could take them. The job is killed if that happens
    #[arg(long, help_heading = HEADING)]
    allow_lock_gap: bool,
}

impl StorageArgs {
    /// Converts the options to a request for the daemon.
    pub fn into_request(self, is_container: bool) -> StorageRequest {
        let mut request = StorageRequest::default();
        let private = TMP.iter().filter(|_| self.private_tmp).map(|&directory| directory.to_owned());
        let mount = |VolumeArg { mount, is_bare }| match is_bare && is_container {
            true => mount.with(RequestedSource::Anonymous),
            false => mount,
        };
        request.mounts = self.volume.into_iter().map(mount).chain(self.mount).collect();
        request.mounts.extend(self.tmpfs.into_iter().chain(private.map(|it| Mount::new(RequestedSource::Tmpfs, it))));
        if self.shm_size.is_some() {
            let mut shm = Mount::new(RequestedSource::Tmpfs, "/dev/shm");
            shm.tmpfs.size_bytes = self.shm_size;
            request.mounts.push(shm);
        }
        (request.ship, request.close_sockets) = (self.migration.ship, self.migration.close_socket);
        request.ignore_file_identity = self.migration.ignore_file_identity;
        request.allow_lock_gap = self.migration.allow_lock_gap;
        request.allow_stale_ms = self.stale.allowed_ms();
        request
    }
}

fn parse_age(text: &str) -> Result<Duration, String> {
    if text == "any" { Ok(Duration::from_millis(lifecycle::copies::ANY_AGE_MS)) } else { super::duration::parse(text) }
}

impl StaleArgs {
    /// The allowed age in milliseconds.
    pub fn allowed_ms(&self) -> Option<u64> {
        self.allow_stale.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
    }
}

impl MigrationArgs {
    /// Converts the options for a migration that turns the directories `volumes` into volumes.
    ///
    /// # Errors
    /// When a path is empty or not UTF-8.
    pub fn to_options(&self, volumes: &[PathBuf]) -> anyhow::Result<MigrationOptions> {
        let options = MigrationOptions {
            ship: self.ship,
            close_sockets: self.close_socket.clone(),
            ignore_file_identity: self.ignore_file_identity,
            allow_lock_gap: self.allow_lock_gap,
            volumes: volumes.iter().map(|path| absolute(path)).collect::<Result<_, _>>().map_err(anyhow::Error::msg)?,
            ..MigrationOptions::default()
        };
        Ok(options)
    }
}

/// Parses `DIR`, `DIR:PATH` or `NAME:PATH`, followed by options. As in Docker, a directory begins with `/` or `.`.
fn parse_volume(text: &str) -> Result<Mount<RequestedSource>, String> {
    let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
        [source] => (source, None, ""),
        [source, options @ ("ro" | "rw")] => (source, None, options),
        [source, target] => (source, Some(target), ""),
        [source, target, options] => (source, Some(target), options),
        _ => return Err("expected DIR, DIR:PATH or NAME:PATH".to_owned()),
    };
    let options: Vec<&str> = options.split(',').filter(|option| !option.is_empty()).collect();
    let is_known = |option: &&str| ["ro", "rw", "nocopy"].contains(option) || WITHOUT_EFFECT.contains(option);
    if let Some(unknown) = options.iter().find(|option| !is_known(option)) {
        return Err(format!("unknown volume option {unknown:?}; expected ro, rw or nocopy"));
    }
    let target = target.map(parse_target).transpose()?;
    let mut mount = match (source.starts_with(['/', '.']), target) {
        (true, target) => {
            let path = absolute(Path::new(source))?;
            Mount::new(RequestedSource::Directory(path.clone()), target.unwrap_or(path))
        }
        (false, Some(target)) => Mount::new(
            RequestedSource::Managed { name: source.to_owned(), no_copy: options.contains(&"nocopy") },
            target,
        ),
        (false, None) => return Err(format!("use {source}:PATH for a managed volume, or ./{source} for a directory")),
    };
    mount.read_only = options.contains(&"ro");
    Ok(mount)
}

/// Parses Docker's long form of a mount.
fn parse_mount(text: &str) -> Result<Mount<RequestedSource>, String> {
    let (mut kind, mut source, mut target, mut read_only, mut no_copy) = ("volume", None, None, false, false);
    let mut tmpfs = Vec::new();
    for field in text.split(',') {
        let (key, value) = field.split_once('=').map_or((field, None), |(key, value)| (key, Some(value)));
        let flag = || match value {
            None | Some("true" | "1") => Ok(true),
            Some("false" | "0") => Ok(false),
            Some(other) => Err(format!("{key} is true or false, not {other:?}")),
        };
        match (key, value) {
            ("type", Some(value)) => kind = value,
            ("source" | "src", Some(value)) => source = Some(value).filter(|value| !value.is_empty()),
            ("target" | "destination" | "dst", Some(value)) => target = Some(parse_target(value)?),
            ("readonly" | "ro", _) => read_only = flag()?,
            ("volume-nocopy", _) => no_copy = flag()?,
            ("tmpfs-size" | "tmpfs-mode", Some(_)) => tmpfs.push(field.trim_start_matches("tmpfs-")),
            ("consistency" | "bind-propagation", Some(value)) if WITHOUT_EFFECT.contains(&value) => {}
            _ => {
                return Err(format!(
                    "can't use {field:?}; expected type=, source=, target=, readonly, volume-nocopy or tmpfs-size="
                ));
            }
        }
    }
    let source = match (kind, source, no_copy) {
        ("volume", Some(name), _) if !name.starts_with(['/', '.']) => {
            RequestedSource::Managed { name: name.to_owned(), no_copy }
        }
        ("volume", Some(path), _) => return Err(format!("{path:?} is no volume name; for a path, add type=bind")),
        ("volume", None, false) => RequestedSource::Anonymous,
        ("bind", Some(path), false) => RequestedSource::Directory(absolute(Path::new(path))?),
        ("bind", None, _) => return Err("type=bind needs source=PATH".to_owned()),
        ("tmpfs", None, false) => RequestedSource::Tmpfs,
        ("tmpfs", ..) => return Err("type=tmpfs takes no source= or volume-nocopy".to_owned()),
        ("volume" | "bind", _, true) => return Err("volume-nocopy needs a named volume".to_owned()),
        _ => return Err(format!("unknown type {kind:?}; expected volume, bind or tmpfs")),
    };
    if !tmpfs.is_empty() && source != RequestedSource::Tmpfs {
        return Err("tmpfs-size and tmpfs-mode need type=tmpfs".to_owned());
    }
    let mut mount = Mount::new(source, target.ok_or("target=PATH is missing")?);
    (mount.read_only, mount.tmpfs) = (read_only, tmpfs.join(",").parse()?);
    Ok(mount)
}

/// Parses `DIR[:OPTION,...]`.
fn parse_tmpfs(text: &str) -> Result<Mount<RequestedSource>, String> {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    let (read_only, others): (Vec<_>, Vec<_>) = options.split(',').partition(|option| *option == "ro");
    let mut mount = Mount::new(RequestedSource::Tmpfs, parse_target(target)?);
    (mount.read_only, mount.tmpfs) = (!read_only.is_empty(), others.join(",").parse()?);
    Ok(mount)
}

fn parse_target(text: &str) -> Result<String, String> {
    match text.starts_with('/') && !text.contains(':') {
        true => Ok(text.to_owned()),
        false => Err(format!("{text:?} is not an absolute path without options")),
    }
}

fn absolute(path: &Path) -> Result<String, String> {
    let absolute = std::path::absolute(path).map_err(|error| format!("{path:?}: {error}"))?;
    absolute.into_os_string().into_string().map_err(|path| format!("{path:?} is not UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_syntax_matches_docker() {
        let parsed = |text| parse_volume(text).map(|mount| (mount.source, mount.target, mount.read_only));
        let directory = || RequestedSource::Directory("/srv/db".into());
        assert_eq!(parsed("/srv/db"), Ok((directory(), "/srv/db".into(), false)));
        assert_eq!(parsed("/srv/db:ro"), Ok((directory(), "/srv/db".into(), true)));
        assert_eq!(parsed("/srv/db:/data"), Ok((directory(), "/data".into(), false)));
        assert_eq!(
            parsed("db:/data:ro,nocopy"),
            Ok((RequestedSource::Managed { name: "db".into(), no_copy: true }, "/data".into(), true))
        );
        assert_eq!(parsed("/srv/db:/data:ro,Z"), Ok((directory(), "/data".into(), true)));
        for bad in ["", "db", "db:data", "db:/data:rshared", "db:/a:/b:ro", "/srv/db:"] {
            assert!(parse_volume(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_long_form_means_the_same() {
        for (long, short) in [
            ("source=db,target=/data", "db:/data"),
            ("dst=/data,type=volume,src=db,ro,volume-nocopy=true", "db:/data:ro,nocopy"),
            ("type=bind,source=/srv/db,destination=/data,readonly=false,consistency=cached", "/srv/db:/data"),
        ] {
            assert_eq!(parse_mount(long), parse_volume(short));
        }
        assert_eq!(parse_mount("target=/data"), Ok(Mount::new(RequestedSource::Anonymous, "/data")));
        assert_eq!(parse_mount("type=tmpfs,target=/run"), Ok(Mount::new(RequestedSource::Tmpfs, "/run")));
        for bad in [
            "src=/srv",
            "type=bind",
            "type=tmpfs,src=x",
            "type=image",
            "ro=maybe",
            "volume-nocopy",
            "bind-propagation=shared",
        ] {
            assert!(parse_mount(&format!("target=/data,{bad}")).is_err(), "{bad}");
        }
        assert!(parse_mount("source=db").is_err());
    }
}
