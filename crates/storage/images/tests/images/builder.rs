//! Builds layers and OCI layouts, including ones that no tool would write.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use images::{Digest, Origin};
use serde_json::{Value, json};
use tar::{EntryType, Header};

/// A tar archive. Each entry has its own modification time.
#[derive(Clone, Default)]
pub struct Layer {
    bytes: Vec<u8>,
    records: Vec<u8>,
}

impl Layer {
    pub fn new() -> Layer {
        Layer::default()
    }

    /// Adds a PAX record to the next entry.
    pub fn pax(mut self, key: &str, value: impl AsRef<[u8]>) -> Layer {
        let rest = key.len() + value.as_ref().len() + 3;
        let length = (rest..).find(|length| *length == rest + length.to_string().len()).unwrap();
        self.records.extend([format!("{length} {key}=").as_bytes(), value.as_ref(), b"\n"].concat());
        self
    }

    pub fn xattr(self, name: &str, value: impl AsRef<[u8]>) -> Layer {
        self.pax(&format!("SCHILY.xattr.{name}"), value)
    }

    pub fn owner(self, uid: u32, gid: u32) -> Layer {
        self.pax("uid", uid.to_string()).pax("gid", gid.to_string())
    }

    pub fn file(self, path: &str, content: impl AsRef<[u8]>) -> Layer {
        self.entry(EntryType::Regular, path, 0o644, content.as_ref())
    }

    pub fn directory(self, path: &str) -> Layer {
        self.entry(EntryType::Directory, path, 0o755, b"")
    }

    pub fn symlink(self, path: &str, target: &str) -> Layer {
        self.pax("linkpath", target).entry(EntryType::Symlink, path, 0o777, b"")
    }

    pub fn link(self, path: &str, target: &str) -> Layer {
        self.pax("linkpath", target).entry(EntryType::Link, path, 0o644, b"")
    }

    /// Devices have the number of /dev/null.
    pub fn entry(mut self, kind: EntryType, path: &str, mode: u32, content: &[u8]) -> Layer {
        self = self.pax("path", path);
        let records = std::mem::take(&mut self.records);
        self.raw(EntryType::XHeader, "pax", 0, &records).raw(kind, "entry", mode, content)
    }

    /// An entry without a PAX header.
    pub fn raw(mut self, kind: EntryType, name: &str, mode: u32, content: &[u8]) -> Layer {
        let mut header = Header::new_ustar();
        header.set_path(name).unwrap();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_mtime(1_600_000_000 + self.bytes.len() as u64);
        header.set_size(content.len() as u64);
        header.set_device_major(1).unwrap();
        header.set_device_minor(3).unwrap();
        header.set_cksum();
        self.bytes.extend_from_slice(header.as_bytes());
        self.bytes.extend_from_slice(content);
        self.bytes.resize(self.bytes.len().next_multiple_of(512), 0);
        self
    }

    pub fn tar(&self) -> Vec<u8> {
        [&self.bytes[..], &[0; 1024]].concat()
    }
}

#[derive(Clone, Copy)]
pub enum Compression {
    None,
    Gzip,
    Zstd,
}

/// An image whose parts a test may damage before it is written.
pub struct Draft {
    pub config: Value,
    pub blobs: Vec<(&'static str, Vec<u8>)>,
}

impl Draft {
    pub fn new(layers: &[Layer]) -> Draft {
        Draft::compressed(layers, Compression::Gzip)
    }

    pub fn compressed(layers: &[Layer], compression: Compression) -> Draft {
        Draft::of_archives(&layers.iter().map(Layer::tar).collect::<Vec<_>>(), compression)
    }

    pub fn of_archives(archives: &[Vec<u8>], compression: Compression) -> Draft {
        let diff_ids: Vec<_> = archives.iter().map(|archive| Digest::of(archive)).collect();
        let rootfs = json!({ "type": "layers", "diff_ids": diff_ids });
        let compress = |archive: &Vec<u8>| match compression {
            Compression::None => ("tar", archive.clone()),
            Compression::Gzip => ("tar+gzip", gzip(archive)),
            Compression::Zstd => ("tar+zstd", zstd::encode_all(&archive[..], 1).unwrap()),
        };
        Draft {
            config: json!({ "os": "linux", "architecture": "amd64", "config": {}, "rootfs": rootfs }),
            blobs: archives.iter().map(compress).collect(),
        }
    }

    pub fn id(&self) -> Digest {
        Digest::of(self.config.to_string().as_bytes())
    }

    /// Writes a layout in which the image has the tag `latest`.
    pub fn write(&self, layout: &Path) -> Origin {
        fs::create_dir_all(layout.join("blobs/sha256")).unwrap();
        let add = |kind: &str, bytes: &[u8]| {
            fs::write(blob_path(layout, bytes), bytes).unwrap();
            let kind = format!("application/vnd.oci.image.{kind}");
            json!({ "mediaType": kind, "digest": Digest::of(bytes), "size": bytes.len() })
        };
        let layers: Vec<_> = self.blobs.iter().map(|(kind, bytes)| add(&format!("layer.v1.{kind}"), bytes)).collect();
        let config = add("config.v1+json", self.config.to_string().as_bytes());
        let manifest = json!({ "schemaVersion": 2, "config": config, "layers": layers });
        let mut manifest = add("manifest.v1+json", manifest.to_string().as_bytes());
        manifest["annotations"] = json!({ "org.opencontainers.image.ref.name": "latest" });
        let index = json!({ "schemaVersion": 2, "manifests": [manifest] });
        fs::write(layout.join("index.json"), index.to_string()).unwrap();
        fs::write(layout.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).unwrap();
        Origin::Layout(layout.into(), None)
    }

    /// Writes an archive as `docker save` does. The layers must be uncompressed.
    pub fn save(&self, path: &Path, names: &[&str]) {
        let layers: Vec<_> = (0..self.blobs.len()).map(|position| format!("{position}.tar")).collect();
        let manifest = json!([{ "Config": "config.json", "RepoTags": names, "Layers": layers }]);
        let mut archive =
            Layer::new().raw(EntryType::Regular, "config.json", 0o644, self.config.to_string().as_bytes());
        for (name, (_, bytes)) in layers.iter().zip(&self.blobs) {
            archive = archive.raw(EntryType::Regular, name, 0o644, bytes);
        }
        fs::write(path, archive.raw(EntryType::Regular, "manifest.json", 0o644, manifest.to_string().as_bytes()).tar())
            .unwrap();
    }
}

/// An uncompressed image whose config has Docker's extensions.
pub fn docker_image() -> Draft {
    let layers = [Layer::new().file("base", "1"), Layer::new().file("top", "2")];
    let mut draft = Draft::compressed(&layers, Compression::None);
    draft.config["created"] = json!("2024-01-01T02:00:00.5+02:00");
    draft.config["config"] = json!({
        "Entrypoint": ["/init"], "Cmd": null, "Env": ["A=b=c"], "WorkingDir": "", "User": "app",
        "Volumes": { "/data": {} }, "StopSignal": "SIGQUIT", "Shell": ["/bin/bash", "-c"],
        "Healthcheck": { "Test": ["CMD-SHELL", "true"], "Interval": 5_000_000_000u64, "Timeout": 0, "Retries": 2 },
    });
    draft
}

pub fn blob_path(layout: &Path, bytes: &[u8]) -> PathBuf {
    layout.join("blobs/sha256").join(Digest::of(bytes).hex())
}

pub fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}
