//! The indexes of OCI layouts and of archives, which tell their format and the names of their images. skopeo reads the
//! images themselves, but doesn't report the names.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::Path;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tar_reader::Compression;

use crate::limits::Limits;
use crate::name::normalize_name;

const OCI_NAME: &str = "org.opencontainers.image.ref.name";
const CONTAINERD_NAME: &str = "io.containerd.image.name";
const COPY_BUFFER_BYTES: usize = 256 << 10;

/// The indexes that were found. Docker 25 and later write both.
#[derive(Default)]
pub(crate) struct Indexes {
    docker: Option<Vec<DockerImage>>,
    oci: Option<OciIndex>,
}

#[derive(Deserialize)]
struct DockerImage {
    #[serde(rename = "RepoTags")]
    names: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct OciIndex {
    manifests: Vec<OciImage>,
}

#[derive(Deserialize)]
struct OciImage {
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

impl Indexes {
    /// Reads a layout directory, or a tar archive that may be compressed with gzip, zstd or xz.
    pub(crate) fn read(path: &Path) -> io::Result<Indexes> {
        if path.is_dir() {
            return Ok(Indexes { docker: None, oci: parse(File::open(path.join("index.json"))?) });
        }
        let mut file = BufReader::new(File::open(path)?);
        match Compression::detect(file.fill_buf()?) {
            Compression::None => Indexes::scan(tar::Archive::new(file).entries_with_seek()?),
            compression => Indexes::scan(tar::Archive::new(compression.decoder(file)?).entries()?),
        }
    }

    pub(crate) fn is_docker(&self) -> bool {
        self.docker.is_some()
    }

    pub(crate) fn is_oci(&self) -> bool {
        self.oci.is_some()
    }

    /// The names of the image that `selector` (a name, or `@INDEX`) chooses in a `docker save` archive.
    pub(crate) fn docker_names(&self, selector: Option<&str>) -> Vec<String> {
        let position = match selector.map(|selector| (selector, selector.strip_prefix('@'))) {
            None => Some(0),
            Some((_, Some(position))) => position.parse().ok(),
            Some((name, None)) => return normalize_name(name).into_iter().collect(),
        };
        let names = position.and_then(|position| self.docker.as_ref()?.get(position)?.names.as_ref());
        names.into_iter().flatten().filter_map(|name| normalize_name(name).ok()).collect()
    }

    /// The name of the image that `tag` chooses in a layout. A bare tag, such as `latest`, isn't a name.
    pub(crate) fn oci_name(&self, tag: Option<&str>) -> Option<String> {
        let mut images = self.oci.as_ref()?.manifests.iter().map(|image| &image.annotations);
        let image = images.find(|image| tag.is_none() || image.get(OCI_NAME).map(String::as_str) == tag)?;
        let name = image.get(CONTAINERD_NAME).or(image.get(OCI_NAME).filter(|name| name.contains(['/', ':'])))?;
        normalize_name(name).ok()
    }

    fn scan(entries: tar::Entries<'_, impl Read>) -> io::Result<Indexes> {
        let mut indexes = Indexes::default();
        // Raw entries keep extension headers of any size out of memory. The indexes have short names.
        for entry in entries.raw(true) {
            let entry = entry?;
            let path = entry.path_bytes().into_owned();
            match path.strip_prefix(b"./").unwrap_or(&path) {
                b"manifest.json" => indexes.docker = parse(entry),
                b"index.json" => indexes.oci = parse(entry),
                _ => {}
            }
        }
        Ok(indexes)
    }
}

/// Decompresses an archive into the new file `copy`. Returns false, and creates nothing, if it isn't compressed.
pub(crate) fn decompress(path: &Path, copy: &Path) -> io::Result<bool> {
    let mut file = BufReader::new(File::open(path)?);
    let compression = Compression::detect(file.fill_buf()?);
    if compression == Compression::None {
        return Ok(false);
    }
    let mut output = BufWriter::with_capacity(COPY_BUFFER_BYTES, File::create_new(copy)?);
    io::copy(&mut compression.decoder(file)?, &mut output)?;
    output.flush().map(|()| true)
}

fn parse<T: DeserializeOwned>(input: impl Read) -> Option<T> {
    let mut bytes = Vec::new();
    input.take(Limits::CONFIG_BYTES as u64).read_to_end(&mut bytes).ok()?;
    serde_json::from_slice(&bytes).ok()
}
