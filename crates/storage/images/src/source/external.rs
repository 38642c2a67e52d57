//! Images that skopeo reads: from registries, layouts, archives and container engines.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;

use super::proxy::Proxy;
use super::skopeo::Skopeo;
use crate::archive::{self, Indexes};
use crate::config::{self, Document};
use crate::digest::Digest;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::limits::Limits;
use crate::name::{normalize_name, repository};
use crate::origin::{self, Origin};
use crate::wire::{Blob, Naming};

/// How long to wait before each repetition of a request that the network or the registry has failed.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(4)];
/// Parts of skopeo's messages for such failures. Its protocol classifies them only from version 0.2.8.
const TRANSIENT: [&str; 10] = [
    "EOF",
    "connection reset",
    "broken pipe",
    "timeout",
    "stream error",
    "toomanyrequests",
    "too many requests",
    "Bad Gateway",
    "Service Unavailable",
    "Gateway Timeout",
];

pub(super) struct External {
    /// Declared before `skopeo`, so that it is dead before its temporary files are removed.
    proxy: Proxy,
    skopeo: Skopeo,
    origin: Origin,
    manifest_digest: Digest,
    blobs: Vec<Blob>,
}

#[derive(Deserialize)]
struct Manifest {
    config: Descriptor,
    layers: Option<Vec<Descriptor>>,
}

#[derive(Deserialize)]
struct Descriptor {
    digest: Digest,
    size: i64,
}

impl From<Descriptor> for Blob {
    fn from(descriptor: Descriptor) -> Blob {
        Blob { digest: descriptor.digest, size: descriptor.size.try_into().ok() }
    }
}

impl External {
    pub(super) fn open(origin: &Origin, skopeo: Skopeo) -> Result<(External, Document)> {
        let reference = reference(origin, &skopeo)?;
        let mut delays = RETRY_DELAYS.iter();
        loop {
            match External::read(origin, &reference, &skopeo) {
                Ok((proxy, manifest_digest, blobs, document)) => {
                    return Ok((External { proxy, skopeo, origin: origin.clone(), manifest_digest, blobs }, document));
                }
                Err(error) => wait_to_retry(error, origin, &mut delays).map_err(|error| error.within(origin))?,
            }
        }
    }

    pub(super) fn blobs(&self) -> &[Blob] {
        &self.blobs
    }

    /// The names that the origin has for the image.
    pub(super) fn naming(&self) -> Naming {
        let indexes = |path| Indexes::read(path).unwrap_or_default();
        let mut naming = Naming::default();
        match &self.origin {
            Origin::Registry(name) => {
                naming.names.push(name.clone());
                naming.aliases.push(format!("{}@{}", repository(name), self.manifest_digest));
            }
            Origin::Layout(path, tag) | Origin::OciArchive(path, tag) => {
                naming.names.extend(indexes(path).oci_name(tag.as_deref()));
            }
            Origin::DockerArchive(path, name) => naming.names = indexes(path).docker_names(name.as_deref()),
            Origin::DockerDaemon(name) | Origin::ContainersStorage(name) => {
                // `[DRIVER@ROOT]` may precede a name in containers-storage.
                let name =
                    name.strip_prefix('[').and_then(|name| name.split_once(']')).map_or(&**name, |parts| parts.1);
                naming.names.extend(normalize_name(name));
            }
            Origin::Rootfs(_) => {}
        }
        naming
    }

    pub(super) fn copy_layer(&mut self, position: usize, sink: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let blob = &self.blobs[position];
        let (mut delays, mut passed) = (RETRY_DELAYS.iter(), 0);
        let mut copy = |proxy: &mut Proxy| {
            // The proxy can't request a range, so a repetition skips the bytes that the sink has.
            let mut skip = passed;
            proxy.copy_blob(blob, &mut |data| {
                let (known, new) = data.split_at(data.len().min(skip));
                (skip, passed) = (skip - known.len(), passed + new.len());
                if new.is_empty() { Ok(()) } else { sink(new) }
            })
        };
        let mut result = copy(&mut self.proxy)?;
        while let Err(error) = result {
            wait_to_retry(error, &self.origin, &mut delays)
                .map_err(|error| error.within(format_args!("{}: layer {}", self.origin, blob.digest.short())))?;
            let reference = pinned(&self.origin, &self.manifest_digest).unwrap_or_default();
            result = match Proxy::open(&self.skopeo, &reference) {
                Ok(proxy) => {
                    self.proxy = proxy;
                    copy(&mut self.proxy)?
                }
                Err(error) => Err(error),
            };
        }
        Ok(())
    }

    fn read(origin: &Origin, reference: &str, skopeo: &Skopeo) -> Result<(Proxy, Digest, Vec<Blob>, Document)> {
        let mut proxy = Proxy::open(skopeo, reference)?;
        let (manifest_digest, bytes) = proxy.manifest()?;
        let manifest: Manifest = serde_json::from_slice(&bytes)
            .map_err(|error| Error::invalid(format!("the image's manifest is invalid: {error}")))?;
        let config = Blob::from(manifest.config);
        config::check_size(config.size.unwrap_or(0))?;
        let document = Document::parse(if Digest::of(&bytes) == manifest_digest {
            proxy.read_blob(&config)?
        } else {
            // The proxy has converted a Docker manifest. That refers to a converted config, which has another digest
            // and lacks the health check and the shell.
            let pinned = pinned(origin, &manifest_digest);
            let arguments = ["--raw", "--config", pinned.as_deref().unwrap_or(reference)];
            skopeo.output("inspect", &arguments, Limits::CONFIG_BYTES)?
        })?;
        let blobs = match origin {
            // The manifest lists the compressed blobs, but this storage keeps only their content.
            Origin::ContainersStorage(_) => {
                document.diff_ids.iter().map(|digest| Blob { digest: digest.clone(), size: None }).collect()
            }
            _ => manifest.layers.into_iter().flatten().map(Blob::from).collect(),
        };
        Ok((proxy, manifest_digest, blobs, document))
    }
}

/// Waits for the next delay after a transient failure of a registry. Otherwise returns the error, explained.
fn wait_to_retry<'a>(error: Error, origin: &Origin, delays: &mut impl Iterator<Item = &'a Duration>) -> Result<()> {
    let (error, is_registry) = (explain(error, origin), matches!(origin, Origin::Registry(_)));
    let is_transient =
        error.kind() == ErrorKind::Other && TRANSIENT.iter().any(|part| error.to_string().contains(part));
    std::thread::sleep(*delays.next().filter(|_| is_registry && is_transient).ok_or(error)?);
    Ok(())
}

/// skopeo's argument for an image in a registry, wherever its tag moves.
fn pinned(origin: &Origin, manifest_digest: &Digest) -> Option<String> {
    origin.name().map(|name| format!("docker://{}@{manifest_digest}", repository(&name)))
}

/// The origin as skopeo's argument.
fn reference(origin: &Origin, skopeo: &Skopeo) -> Result<String> {
    if let Some((transport, path, selector)) = origin.file() {
        let path = readable_path(origin, path, skopeo.directory().join("image"))?;
        let selector = selector.map(|selector| format!(":{selector}")).unwrap_or_default();
        return Ok(format!("{transport}:{}{selector}", path.display()));
    }
    Ok(match origin {
        Origin::Registry(name) => format!("docker://{name}"),
        // This transport requires a tag.
        Origin::DockerDaemon(name) => format!("docker-daemon:{}", normalize_name(name).as_ref().unwrap_or(name)),
        _ => origin.to_string(),
    })
}

/// Returns `path` if skopeo can read it, and otherwise creates `substitute`.
fn readable_path(origin: &Origin, path: &Path, substitute: PathBuf) -> Result<PathBuf> {
    // skopeo 1.9 loses the end of a compressed `docker save` archive, and each of its processes would decompress it.
    if origin::metadata(path)?.is_file()
        && matches!(origin, Origin::DockerArchive(..))
        && archive::decompress(path, &substitute).context(format_args!(
            "can't decompress {} to {}",
            path.display(),
            substitute.display()
        ))?
    {
        return Ok(substitute);
    }
    if path.to_str().is_some_and(|text| !text.contains(':')) {
        return Ok(path.into());
    }
    // skopeo's syntax can't express this path.
    std::path::absolute(path).and_then(|path| symlink(path, &substitute)).at(path)?;
    Ok(substitute)
}

/// Classifies an error of skopeo, which has only a text, and adds a remedy.
fn explain(error: Error, origin: &Origin) -> Error {
    if error.kind() != ErrorKind::Other {
        return error;
    }
    let message = error.to_string();
    let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| message.contains(phrase));
    if let Origin::Registry(name) = origin {
        let registry = name.split('/').next().unwrap_or_default();
        if mentions(&["unauthorized", "authentication required", "access to the resource is denied", "/password"]) {
            return error.with_hint(format!("check the name, or log in with `skopeo login {registry}`"));
        }
        if mentions(&["x509:"]) {
            return error.with_hint(format!("copy the registry's CA to /etc/containers/certs.d/{registry}/ca.crt"));
        }
    }
    if mentions(&["manifest unknown", "name unknown", "no descriptor found", "does not resolve to an image"]) {
        Error::new(ErrorKind::NotFound, message)
    } else if mentions(&["corrupted blob", "bytes in blob"]) {
        Error::invalid(format!("wrong digest or size, so the data is corrupt or truncated ({message})"))
    } else if mentions(&["no image found in"]) {
        Error::invalid(format!("the image has no variant for linux/amd64 ({message})"))
    } else {
        error
    }
}
