//! Small images in OCI layouts, made of this machine's busybox and redis.

use std::process::Command;

use serde_json::{Value, json};

use crate::Fixture;
use crate::fixture::text;

/// Fills the current directory with the base layer.
const BASE: &str = "
    mkdir -p bin etc/conf.d run srv/data tmp var; chmod 1777 tmp; ln -s /run var/run
    cp /bin/busybox bin; bin/busybox --list | perl -nle 'symlink q(busybox), qq(bin/$_)'
    printf 'root:x:0:0::/root:/bin/sh\\napp:x:100:101::/srv:/bin/sh\\n' >etc/passwd
    printf 'root:x:0:\\napp:x:101:\\nadm:x:4:app\\n' >etc/group
    echo one >etc/conf.d/one; echo old >etc/old; echo seed >srv/data/seed; chown -R 100:101 srv/data
    find . -exec touch -h -d @0 {} +";

/// Fills the current directory with a layer that adds redis.
pub const REDIS_LAYER: &str = r"
    mkdir bin; cp -L /usr/bin/redis-server bin
    ldd bin/redis-server | grep -o '/[^ ]*' | xargs cp -L --parents -t .";

/// Fills the current directory with a layer that adds Python.
pub const PYTHON_LAYER: &str = r"
    library=$(/usr/bin/python3 -c 'import os; print(os.path.dirname(os.__file__))')
    tar -c --exclude __pycache__ --exclude 'config-*' --exclude test -C / ${library#/} | tar -x
    mkdir usr/bin; cp -L /usr/bin/python3 usr/bin
    ldd /usr/bin/python3 $library/lib-dynload/*.so | grep -o '/[^ ]*\.so[^ :]* ' | sort -u | xargs cp -L --parents -t .";

fn sh(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().expect("sh starts");
    assert!(output.status.success(), "{script}: {}", text(&output.stderr));
    text(&output.stdout)
}

/// Builds an image of the base layer and the one that the script `top` fills. Returns its reference.
pub fn build(fixture: &Fixture, name: &str, top: &str, config: Value) -> String {
    let layout = fixture.path(name);
    sh(&format!("mkdir -p {layout}/blobs/sha256"));
    let store = |media_type: &str| {
        let size = std::fs::metadata(format!("{layout}/blob")).expect("it was just written").len();
        let hex =
            sh(&format!("cd {layout}; hex=$(sha256sum blob | cut -c -64); mv blob blobs/sha256/$hex; printf $hex"));
        json!({ "mediaType": format!("application/vnd.oci.image.{media_type}"), "digest": format!("sha256:{hex}"), "size": size })
    };
    let store_json = |media_type: &str, value: Value| {
        std::fs::write(format!("{layout}/blob"), value.to_string()).expect("the layout is writable");
        store(media_type)
    };
    let layers = [BASE, top].map(|script| {
        sh(&format!(
            "mkdir {layout}/tree; cd {layout}/tree; {script}\ntar --sort=name -cf ../blob .; rm -r {layout}/tree"
        ));
        store("layer.v1.tar")
    });
    let rootfs = json!({ "type": "layers", "diff_ids": layers.each_ref().map(|layer| &layer["digest"]) });
    let config = json!({ "architecture": "amd64", "os": "linux", "config": config, "rootfs": rootfs });
    let config = store_json("config.v1+json", config);
    let manifest = store_json("manifest.v1+json", json!({ "schemaVersion": 2, "config": config, "layers": layers }));
    let index = json!({ "schemaVersion": 2, "manifests": [manifest] });
    std::fs::write(format!("{layout}/index.json"), index.to_string()).expect("the layout is writable");
    std::fs::write(format!("{layout}/oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#)
        .expect("the layout is writable");
    format!("oci:{layout}")
}

/// An image whose command is an HTTP server on port 80 that responds with `version`.
pub fn web(fixture: &Fixture, version: &str) -> String {
    let script = "trap exit USR1; httpd -f -h /www & wait";
    let config = json!({ "Cmd": ["sh", "-c", script], "StopSignal": "SIGUSR1", "Env": [format!("VERSION={version}")] });
    build(fixture, version, &format!("mkdir www; printf {version} >www/index.html"), config)
}
