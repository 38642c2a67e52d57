//! The file of containerd's configuration that gets the runtime's entry.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use toml_edit::{Array, DocumentMut, Item, Table, value};

use crate::agent::machine;
use crate::{RUNTIME_CLASS, paths};

/// The first line of a file that is deleted again with the entry.
const CREATED: &str = "# Created by migd's agent.\n";
/// The lines around the entry in a template, which isn't TOML.
const MARKS: [&str; 2] = ["\n# BEGIN migd\n", "# END migd\n"];
const SNAPSHOTTER: &str = "overlayfs";

pub struct Place {
    pub file: PathBuf,
    pub form: Form,
    /// The format version of the main file.
    version: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    Main,
    /// A file that the main one imports.
    Imported,
    /// The template from which k3s or RKE2 generates the main file.
    Template,
}

impl Place {
    /// Prefers a drop-in file, which outlasts a tool that replaces the `main` one. An existing entry stays where it is.
    pub fn choose(main: &Path, effective: &DocumentMut, is_generated: bool) -> anyhow::Result<Place> {
        let own = Place { file: main.to_owned(), form: Form::Main, version: 2 };
        let text = own.read()?;
        let parsed: DocumentMut = text.parse()?;
        let version = version_of(&parsed).unwrap_or(1);
        let imports = parsed.get("imports").and_then(Item::as_array).into_iter().flatten().filter_map(|it| it.as_str());
        let imports = Vec::from_iter(imports.map(|pattern| main.with_file_name("").join(pattern)));
        let imported = if version_of(effective) > Some(2) {
            imports.iter().rfind(|it| it.ends_with("*.toml")).map(|it| it.with_file_name("99-migd.toml"))
        } else {
            // Before containerd 2, the last file with a plug-in's table replaces that of all others.
            let has_table = |file: &PathBuf| std::fs::read_to_string(file).is_ok_and(|it| it.contains(".grpc.v1.cri"));
            imports.iter().flat_map(|pattern| expand(pattern)).rfind(has_table)
        };
        let templates = ["config-v3.toml.tmpl", "config.toml.tmpl"].map(|name| main.with_file_name(name));
        Ok(match imported.filter(|_| !text.contains(paths::SHIM_PROGRAM)) {
            Some(file) => Place { file, form: Form::Imported, version },
            None if is_generated => {
                Place { file: templates[usize::from(version < 3)].clone(), form: Form::Template, version }
            }
            None => own,
        })
    }

    pub fn read(&self) -> anyhow::Result<String> {
        Ok(machine::read(&self.file)?.map_or(Ok(self.blank()), String::from_utf8)?)
    }

    pub fn write(&self, text: &str) -> anyhow::Result<()> {
        if text == self.blank() {
            return machine::remove(&self.file);
        }
        // The file may contain the passwords of registries.
        let mode = self.file.metadata().map_or(0o644, |metadata| metadata.permissions().mode());
        machine::write(&self.file, text.as_bytes(), mode)
    }

    pub fn with_runtime(&self, text: &str, effective: &DocumentMut) -> anyhow::Result<String> {
        let plugins = &effective["plugins"];
        let images = plugins
            .get("io.containerd.cri.v1.images")
            .or_else(|| plugins.get("io.containerd.grpc.v1.cri")?.get("containerd"));
        let has_other_default = images.and_then(|it| it.get("snapshotter")?.as_str()) != Some(SNAPSHOTTER);
        if self.form != Form::Template {
            return with_runtime(text, has_other_default);
        }
        let header = format!("version = {}\n", self.version);
        let entry = with_runtime(&header, has_other_default)?.replacen(&header, "", 1);
        Ok([&self.without_runtime(text)?, MARKS[0], &entry, MARKS[1]].concat())
    }

    pub fn without_runtime(&self, text: &str) -> anyhow::Result<String> {
        if self.form != Form::Template {
            return without_runtime(text);
        }
        let parts = text.split_once(MARKS[0]).and_then(|(head, rest)| Some([head, rest.split_once(MARKS[1])?.1]));
        Ok(parts.map_or_else(|| text.to_owned(), |parts| parts.concat()))
    }

    /// Stands for a missing file.
    fn blank(&self) -> String {
        match self.form {
            Form::Template => [CREATED, "{{ template \"base\" . }}\n"].concat(),
            Form::Main | Form::Imported => format!("{CREATED}version = {}\n", self.version),
        }
    }
}

/// The files of an import, in containerd's order.
fn expand(pattern: &Path) -> Vec<PathBuf> {
    let Some(directory) = pattern.parent().filter(|_| pattern.ends_with("*.toml")) else {
        return vec![pattern.to_owned()];
    };
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files = Vec::from_iter(entries.filter(|file| file.extension() == pattern.extension()));
    files.sort();
    files
}

fn version_of(configuration: &DocumentMut) -> Option<i64> {
    configuration.get("version")?.as_integer()
}

pub fn cri_plugin(configuration: &DocumentMut) -> anyhow::Result<&'static str> {
    match version_of(configuration) {
        Some(2) => Ok("io.containerd.grpc.v1.cri"),
        Some(3..) => Ok("io.containerd.cri.v1.runtime"),
        _ => bail!("containerd's configuration has version 1; convert it with `containerd config migrate`"),
    }
}

/// The table of the runtimes. Tables that this creates stay invisible while they have no values.
fn runtimes(configuration: &mut DocumentMut) -> anyhow::Result<&mut Table> {
    let path = ["plugins", cri_plugin(configuration)?, "containerd", "runtimes"];
    path.into_iter().try_fold(configuration.as_table_mut(), |table, key| {
        let mut implicit = Table::new();
        implicit.set_implicit(true);
        let child = table.entry(key).or_insert(Item::Table(implicit)).as_table_mut();
        child.with_context(|| format!("`{key}` in containerd's configuration must be a table with a [header]"))
    })
}

fn with_runtime(text: &str, names_snapshotter: bool) -> anyhow::Result<String> {
    let mut configuration = text.parse()?;
    let settings = [
        ("runtime_type", value("io.containerd.migd.v2")),
        ("runtime_path", value(format!("{}/{}", paths::HOME, paths::SHIM_PROGRAM))),
        ("pod_annotations", value(Array::from_iter(["migd.internal/*"]))),
        ("cni_conf_dir", value(format!("{}/cni", paths::HOME))),
    ];
    let runtime = runtimes(&mut configuration)?.entry(RUNTIME_CLASS).or_insert(toml_edit::table());
    for (key, setting) in settings.into_iter().chain(names_snapshotter.then(|| ("snapshotter", value(SNAPSHOTTER)))) {
        runtime[key] = setting;
    }
    Ok(configuration.to_string())
}

pub fn without_runtime(text: &str) -> anyhow::Result<String> {
    let mut configuration = text.parse()?;
    let removed = runtimes(&mut configuration).ok().and_then(|runtimes| runtimes.remove(RUNTIME_CLASS));
    Ok(removed.map_or_else(|| text.to_owned(), |_| configuration.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_2: &str = r#"# Ours.
version = 2

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
  SystemdCgroup = true # As the kubelet.

[metrics]
  address = ""
"#;
    const VERSION_3: &str =
        "version = 3\n[plugins]\n  [plugins.'io.containerd.cri.v1.runtime']\n    enable_cdi = true\n";

    #[test]
    fn the_runtime_is_added_once_and_removed_without_a_trace() {
        let (old, new) = ("io.containerd.grpc.v1.cri", "io.containerd.cri.v1.runtime");
        for (original, plugin) in [(VERSION_2, old), (VERSION_3, new), ("version = 2\n", old)] {
            let added = with_runtime(original, false).unwrap();
            let parsed: DocumentMut = added.parse().unwrap();
            let runtime = &parsed["plugins"][plugin]["containerd"]["runtimes"]["migd"];
            assert_eq!(runtime["runtime_type"].as_str(), Some("io.containerd.migd.v2"));
            assert_eq!(with_runtime(&added, false).unwrap(), added);
            assert_eq!(without_runtime(&added).unwrap(), original);
        }
    }

    #[test]
    fn later_changes_survive_the_removal() {
        let change = "\n[debug]\nlevel = \"info\"\n";
        let changed = with_runtime(VERSION_2, false).unwrap() + change;
        assert_eq!(without_runtime(&changed).unwrap(), VERSION_2.to_owned() + change);
    }

    #[test]
    fn other_formats_are_refused_and_left_alone() {
        for text in ["[plugins.cri]\n", "version = 2\nplugins = {}\n"] {
            assert!(with_runtime(text, false).is_err());
            assert_eq!(without_runtime(text).unwrap(), text);
        }
    }

    #[test]
    fn each_layout_has_its_place() {
        let directory = tempfile::tempdir().unwrap();
        let (main, imports) = (directory.path().join("config.toml"), "imports = ['conf.d/*.toml']");
        machine::write(directory.path().join("conf.d/cri.toml"), VERSION_2.as_bytes(), 0o644).unwrap();
        for (text, effective, is_generated, expected) in [
            (VERSION_2.to_owned(), VERSION_3, false, "config.toml"),
            (format!("version = 3\n{imports}"), VERSION_3, true, "conf.d/99-migd.toml"),
            (format!("version = 2\n{imports}"), VERSION_2, false, "conf.d/cri.toml"),
            (VERSION_3.to_owned(), VERSION_3, true, "config-v3.toml.tmpl"),
            (VERSION_2.to_owned(), VERSION_2, true, "config.toml.tmpl"),
        ] {
            std::fs::write(&main, text).unwrap();
            let effective = effective.parse().unwrap();
            let place = Place::choose(&main, &effective, is_generated).unwrap();
            assert_eq!(place.file, directory.path().join(expected));
            let added = place.with_runtime(&place.read().unwrap(), &effective).unwrap();
            assert_eq!(place.with_runtime(&added, &effective).unwrap(), added);
            assert_eq!(place.without_runtime(&added).unwrap(), place.read().unwrap());
        }
    }
}
