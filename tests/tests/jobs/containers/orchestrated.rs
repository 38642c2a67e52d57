//! The requests that only an orchestrator sends, such as the shim for Kubernetes.

use api::{Alias, Bind, ImageRef, JobDefinition, LifecycleRequest, Mount, Relabeling, RequestedSource, request};
use serde_json::json;
use tests::Fixture;
use tests::cli::assert_says;

use super::{REFUSED, exec, migd, refused};

fn image() -> ImageRef {
    ImageRef { id: format!("sha256:{}", "ab".repeat(32)), name: None }
}

/// Unpacks the image on a node, in a directory of that node's own.
fn lend(fixture: &Fixture, node: &str) {
    let layer = format!("/srv/layer-{node}");
    fixture.sh(node, &format!("mkdir -p {layer}/bin; cp -p /bin/busybox {layer}/bin; ln -s busybox {layer}/bin/sh"));
    lab::call(&fixture.lab.control(node), &request::BorrowImage::new(image().id, vec![layer.into()])).unwrap();
}

fn container(name: &str, mounts: Vec<Mount<RequestedSource>>) -> JobDefinition {
    let definition = json!({
        "request": { "name": name, "argv": [], "env": [], "cwd": "/" },
        "container": { "command": ["busybox", "sleep", "1000"], "groups": [7], "capabilities": ["KILL"] },
    });
    let mut definition: JobDefinition = serde_json::from_value(definition).unwrap();
    definition.storage.image = Some(image());
    definition.storage.mounts = [vec![Mount::new(RequestedSource::Anonymous, "/")], mounts].concat();
    definition
}

fn send(fixture: &Fixture, request: LifecycleRequest) -> anyhow::Result<()> {
    lab::call(&fixture.lab.control("A"), &request::Lifecycle::new("pod".into(), request)).map(drop)
}

fn add(fixture: &Fixture, name: &str, mounts: Vec<Mount<RequestedSource>>) -> anyhow::Result<()> {
    send(fixture, LifecycleRequest::AddContainer(Box::new(container(name, mounts))))
}

#[test]
fn it_supplies_images_mounts_and_labels_on_each_node() {
    let fixture = Fixture::new();
    lend(&fixture, "A");
    let volume = Mount::new(RequestedSource::Managed { name: "data".into(), no_copy: true }, "/all");
    lab::call(&fixture.lab.control("A"), &request::Run::new(Box::new(container("pod", vec![volume])))).unwrap();
    exec(&fixture, "pod", "echo file >/all/file; ln -s /etc /all/link; chmod 751 /all");
    fixture.sh("A", "mkdir /srv/old /srv/local; echo old >/srv/old/value");
    let part =
        |path: &str, target| Mount::new(RequestedSource::Alias(Alias { of: "/all".into(), path: path.into() }), target);
    for (path, problem) in [("link", "symbolic link"), ("../x", "isn't relative")] {
        assert_says(&format!("{:#}", add(&fixture, "bad", vec![part(path, "/mnt")]).unwrap_err()), &[problem]);
    }
    let mut secrets = Bind::new("A", "/srv/old", false);
    secrets.is_volatile = true;
    let mut config = Mount::new(RequestedSource::Bind(secrets), "/config");
    config.read_only = true;
    add(&fixture, "side", vec![part("a/b", "/new"), part("file", "/file"), config]).unwrap();
    assert_says(&exec(&fixture, "pod/side", "cat /proc/1/status"), &["Groups:\t7 \n", "CapBnd:\t0000000000000020"]);

    // The job stays while the target lacks the image or a shared directory.
    assert!(!fixture.try_migd("A", &["move", "pod", "B"]).status.success());
    lend(&fixture, "B");
    let mut shared = Bind::new("A", "/srv/local", false);
    shared.must_be_shared = true;
    add(&fixture, "local", vec![Mount::new(RequestedSource::Bind(shared), "/mnt")]).unwrap();
    assert_says(&refused(&fixture, "move pod B", REFUSED), &["same file system", "/srv/local"]);
    migd(&fixture, "rm -f pod/local", &[]);
    migd(&fixture, "move pod B", &[]);
    exec(&fixture, "pod/side", "echo more >>/file; echo new >/new/file");
    assert_eq!(exec(&fixture, "pod", "cat /all/file /all/a/b/file; stat -c %a /all/a/b"), "file\nmore\nnew\n751\n");

    let directory = exec(&fixture, "pod/side", "stat -c %i /config");
    fixture.sh("B", "mkdir /srv/new; echo new >/srv/new/value");
    let origins = [("/.containers/side/config".to_owned(), Bind::new("B", "/srv/new", false))];
    send(&fixture, LifecycleRequest::Redirect(origins.into())).unwrap();
    assert_eq!(exec(&fixture, "pod/side", "cat /config/value; stat -c %i /config"), format!("new\n{directory}"));
    assert_eq!(exec(&fixture, "pod/side", "stat -f -c %T /config"), "tmpfs\n");

    let relabel = |expected: Option<&str>, new: &str| {
        let labels =
            |value: Option<&str>| value.map(|value| ("holder".to_owned(), value.to_owned())).into_iter().collect();
        send(&fixture, LifecycleRequest::Relabel(Relabeling { expected: labels(expected), new: labels(Some(new)) }))
            .is_ok()
    };
    assert_eq!([relabel(None, "a"), relabel(Some("b"), "c"), relabel(Some("a"), "b")], [true, false, true]);
    migd(&fixture, "move pod A", &[]);
    assert!(relabel(Some("b"), "c"));
    assert_eq!(exec(&fixture, "pod/side", "cat /config/value; stat -f -c %T /config"), "new\ntmpfs\n");
    exec(&fixture, "pod", "mv /all/a /all/renamed");
    assert_says(&refused(&fixture, "move pod B", REFUSED), &["/new", "replaced"]);
}
