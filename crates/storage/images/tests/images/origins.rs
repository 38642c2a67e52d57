//! Images from layouts, archives, container storage and unpacked trees.

use std::fs;
use std::path::Path;
use std::time::Duration;

use images::{ErrorKind, Origin, Source, SourceOptions};

use crate::builder::{Draft, Layer, docker_image, gzip};
use crate::fixture::{Fixture, sh, with_tmpfs};
use crate::{tree, unpacking};

#[test]
fn a_docker_archive_keeps_its_id_names_and_health_check() {
    let fixture = Fixture::new();
    let draft = docker_image();
    draft.save(&fixture.path("app:1.tar"), &["app:1", "example.test/app:2"]);
    fs::write(fixture.path("app.tar.gz"), gzip(&fs::read(fixture.path("app:1.tar")).unwrap())).unwrap();
    for file in ["app.tar.gz", "app:1.tar"] {
        let image = fixture.import(&Origin::of_path(&fixture.path(file)).unwrap()).unwrap();
        assert_eq!(*image.id(), draft.id());
        assert_eq!(image.info().names, ["docker.io/library/app:1", "example.test/app:2"]);
    }
    let image = fixture.store.find("app:1").unwrap().unwrap();
    assert_eq!(image.info().created_ms, Some(1_704_067_200_500));
    let mut check = images::Healthcheck { test: vec!["CMD-SHELL".into(), "true".into()], ..Default::default() };
    (check.interval, check.retries) = (Some(Duration::from_secs(5)), Some(2));
    let mut config = images::Config::default();
    (config.entrypoint, config.env) = (vec!["/init".into()], vec![("A".into(), "b=c".into())]);
    (config.user, config.stop_signal) = (Some("app".into()), Some("SIGQUIT".into()));
    (config.volumes, config.shell) = (vec!["/data".into()], vec!["/bin/bash".into(), "-c".into()]);
    config.healthcheck = Some(check);
    assert_eq!(*image.config(), config);
}

#[test]
fn layouts_oci_archives_and_container_storage() {
    let fixture = Fixture::new();
    let draft = Draft::new(&[Layer::new().file("file", "content")]);
    draft.write(&fixture.path("layout"));
    let storage = format!("containers-storage:[vfs@{0}/root+{0}/run]localhost/app:3", fixture.path("vfs").display());
    sh(&fixture.path(""), "skopeo copy oci:layout oci-archive:archive.tar:example.test/app:2");
    sh(&fixture.path(""), &format!("skopeo copy oci:layout '{storage}'"));
    for (origin, names) in [
        (format!("oci:{}:latest", fixture.path("layout").display()).parse().unwrap(), &[][..]),
        (Origin::of_path(&fixture.path("archive.tar")).unwrap(), &["example.test/app:2"]),
        (storage.parse().unwrap(), &["localhost/app:3"]),
    ] {
        let target = Fixture::new();
        let image = target.import(&origin).unwrap();
        assert_eq!(*image.id(), draft.id());
        assert_eq!(image.info().names, names);
        assert!(tree::of_image(&image).contains_key(Path::new("file")));
    }
    let missing = Origin::Layout(fixture.path("layout"), Some("other".into()));
    assert_eq!(fixture.refuse(&missing, "other").kind(), ErrorKind::NotFound);
}

#[test]
fn paths_that_are_no_images() {
    let fixture = Fixture::new();
    fs::write(fixture.path("text"), "text").unwrap();
    assert_eq!(Origin::of_path(&fixture.path("text")).unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(Origin::of_path(&fixture.path("")).unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(Origin::of_path(&fixture.path("missing")).unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(Origin::rootfs(&fixture.path("text")).unwrap_err().kind(), ErrorKind::Invalid);
}

#[test]
fn an_unpacked_tree_is_a_deterministic_image() {
    let fixture = Fixture::new();
    Draft::new(&unpacking::layers()).write(&fixture.path("layout"));
    sh(&fixture.path(""), "umoci unpack --image layout:latest first; umoci unpack --image layout:latest second");
    let root = fixture.path("first/rootfs");
    let open = |path: &Path| Source::open(&Origin::rootfs(path).unwrap(), &SourceOptions::default()).unwrap();
    let (image, _) = fixture.copy(open(&root)).unwrap();
    tree::assert_equal(&tree::of_image(&image), &tree::describe(&root));
    assert_eq!(image.config().env[0].0, "PATH");
    assert_eq!(open(&fixture.path("second/rootfs")).id(), image.id());

    with_tmpfs(&root.join("mounted"), "", || {
        fs::write(root.join("mounted/file"), "").unwrap();
        let tree = tree::of_image(&fixture.copy(open(&root)).unwrap().0);
        assert!(tree.contains_key(Path::new("mounted")) && !tree.contains_key(Path::new("mounted/file")));
    });
    let source = open(&root);
    fs::write(root.join("twice"), "SECOND").unwrap();
    assert!(fixture.copy(source).unwrap_err().to_string().contains("changed while it was being read"));
}

#[test]
fn a_missing_skopeo_names_its_package() {
    let fixture = Fixture::new();
    let mut options = SourceOptions::default();
    options.environment.push(("PATH".into(), fixture.path("").into()));
    let error = Source::open(&fixture.layout(&Draft::new(&[])), &options).unwrap_err();
    assert!(error.to_string().contains("apt install skopeo"), "{error}");
}

/// The test runs itself in a child process, with a skopeo that hangs and holds a pipe open.
#[test]
fn skopeo_and_its_files_vanish_with_a_killed_parent() {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    const DIRECTORY: &str = "IMAGES_TEST_DIRECTORY";
    if let Some(directory) = std::env::var_os(DIRECTORY) {
        Source::open(&Origin::Layout(directory.into(), None), &SourceOptions::default()).unwrap_err();
        return;
    }
    let fixture = Fixture::new();
    let directory = fixture.path("");
    sh(&directory, "mkdir tmp; mkfifo alive");
    sh(
        &directory,
        r"printf '#!/bin/sh\nexec >alive; echo started; sleep 10; echo survived\n' > skopeo; chmod +x skopeo",
    );
    let mut parent = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "origins::skopeo_and_its_files_vanish_with_a_killed_parent"])
        .current_dir(&directory)
        .env(DIRECTORY, &directory)
        .env("TMPDIR", fixture.path("tmp"))
        .env("PATH", format!("{}:/usr/bin:/bin", directory.display()))
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(fs::File::open(fixture.path("alive")).unwrap()).lines().map(Result::unwrap);
    let first = lines.next();
    parent.kill().unwrap();
    parent.wait().unwrap();
    assert_eq!((first.as_deref(), lines.next()), (Some("started"), None));
    sh(&directory, r#"timeout 10 sh -c 'while [ -n "$(ls tmp)" ]; do sleep 0.02; done'"#);
}
