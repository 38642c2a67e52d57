//! References to images outside a store, in the syntax of containers-transports(5).

use std::fmt;
use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::archive::Indexes;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::name::normalize_name;

/// The location of an image. A string without a known transport is the name of an image in a registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// `NAME` or `docker://NAME`, normalized.
    Registry(String),
    /// `oci:DIR[:TAG]`.
    Layout(PathBuf, Option<String>),
    /// `oci-archive:FILE[:TAG]`.
    OciArchive(PathBuf, Option<String>),
    /// `docker-archive:FILE[:NAME]`, the output of `docker save`.
    DockerArchive(PathBuf, Option<String>),
    /// `docker-daemon:NAME`, an image of the local Docker daemon.
    DockerDaemon(String),
    /// `containers-storage:NAME`, an image of podman or buildah.
    ContainersStorage(String),
    /// An unpacked tree; see [`Origin::rootfs`].
    Rootfs(PathBuf),
}

impl Origin {
    /// Detects whether `path` is an OCI layout, an OCI archive or a `docker save` archive.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if it doesn't exist, and [`ErrorKind::Invalid`] if it is none of these.
    pub fn of_path(path: &Path) -> Result<Origin> {
        let metadata = metadata(path)?;
        if !metadata.is_dir() && !metadata.is_file() {
            return Err(Error::invalid(format!("{} is neither a regular file nor a directory", path.display())));
        }
        match Indexes::read(path) {
            Ok(indexes) if indexes.is_docker() => Ok(Origin::DockerArchive(path.into(), None)),
            Ok(indexes) if indexes.is_oci() && metadata.is_dir() => Ok(Origin::Layout(path.into(), None)),
            Ok(indexes) if indexes.is_oci() => Ok(Origin::OciArchive(path.into(), None)),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(error).at(path),
            _ if metadata.is_dir() => {
                Err(Error::invalid(format!("{} isn't an OCI layout: it has no valid index.json", path.display()))
                    .with_hint("for an unpacked tree, use --rootfs"))
            }
            _ => {
                Err(Error::invalid(format!("{} isn't a complete OCI archive or `docker save` archive", path.display())))
            }
        }
    }

    /// An unpacked tree, which becomes an image with one layer and a default `PATH`. Equal trees give equal IDs. The
    /// image omits sockets and the content of other file systems that are mounted in the tree.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if `path` doesn't exist, and [`ErrorKind::Invalid`] if it isn't a directory.
    pub fn rootfs(path: &Path) -> Result<Origin> {
        if !metadata(path)?.is_dir() {
            return Err(Error::invalid(format!("{} isn't a directory", path.display())));
        }
        Ok(Origin::Rootfs(fs::canonicalize(path).at(path)?))
    }

    /// The normalized name of an image in a registry.
    pub fn name(&self) -> Option<String> {
        match self {
            Origin::Registry(name) => Some(name.clone()),
            _ => None,
        }
    }

    /// The transport, path and selector of a layout or an archive.
    pub(crate) fn file(&self) -> Option<(&'static str, &Path, Option<&str>)> {
        match self {
            Origin::Layout(path, tag) => Some(("oci", path, tag.as_deref())),
            Origin::OciArchive(path, tag) => Some(("oci-archive", path, tag.as_deref())),
            Origin::DockerArchive(path, name) => Some(("docker-archive", path, name.as_deref())),
            _ => None,
        }
    }
}

impl FromStr for Origin {
    type Err = Error;

    fn from_str(text: &str) -> Result<Origin> {
        let (transport, rest) = text.split_once(':').unwrap_or_default();
        let (path, selector) = rest.split_once(':').unwrap_or((rest, ""));
        let selector = (!selector.is_empty()).then(|| selector.to_owned());
        let origin = match transport {
            "oci" => Origin::Layout(path.into(), selector),
            "oci-archive" => Origin::OciArchive(path.into(), selector),
            "docker-archive" => Origin::DockerArchive(path.into(), selector),
            "docker-daemon" => Origin::DockerDaemon(rest.into()),
            "containers-storage" => Origin::ContainersStorage(rest.into()),
            _ => return normalize_name(text.strip_prefix("docker://").unwrap_or(text)).map(Origin::Registry),
        };
        if path.is_empty() {
            return Err(Error::invalid(format!("invalid image {text:?}: a path or name must follow {transport}:")));
        }
        Ok(origin)
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Registry(name) => formatter.write_str(name),
            Origin::DockerDaemon(name) => write!(formatter, "docker-daemon:{name}"),
            Origin::ContainersStorage(name) => write!(formatter, "containers-storage:{name}"),
            Origin::Rootfs(path) => write!(formatter, "{}", path.display()),
            Origin::Layout(..) | Origin::OciArchive(..) | Origin::DockerArchive(..) => {
                let (transport, path, selector) = self.file().ok_or(fmt::Error)?;
                write!(formatter, "{transport}:{}", path.display())?;
                selector.map_or(Ok(()), |selector| write!(formatter, ":{selector}"))
            }
        }
    }
}

pub(crate) fn metadata(path: &Path) -> Result<Metadata> {
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(Error::new(ErrorKind::NotFound, format!("{} doesn't exist", path.display())))
        }
        result => result.at(path),
    }
}
