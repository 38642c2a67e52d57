//! Restarts, checkpoints, upgrades and the failover of containers.

use std::io::{self, Read, Write};
use std::net::SocketAddr;

use serde_json::json;
use tests::cli::assert_says;
use tests::wait::{eventually, wait_until};
use tests::{Fixture, Load};

use super::{ABORTED, exec, image, image_count, migd, refused, server, volumes};

fn get(server: SocketAddr) -> io::Result<String> {
    let (mut stream, mut response) = (tests::load::connect(server)?, String::new());
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    stream.read_to_string(&mut response)?;
    response.split_once("\r\n\r\n").map(|(_, body)| body.to_owned()).ok_or_else(|| io::Error::other(response))
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn the_layer_outlives_restarts_and_checkpoints_and_the_job_keeps_its_image() {
    let mut fixture = Fixture::with_nodes(3);
    let import =
        |version| migd(&fixture, "image import", &[&image::web(&fixture, version)["oci:".len()..], "localhost:1/web"]);
    import("v1");
    migd(&fixture, "run -d --name web --restart=always --image localhost:1/web", &[]);
    import("v2");
    let address = server(&fixture, "web", 80);
    let check = |step: &str| {
        fixture.wait_until_it_serves("web", address);
        assert_eq!(exec(&fixture, "web", "cat /www/index.html /kept"), "v1kept\n", "after {step}");
    };
    exec(&fixture, "web", "echo kept >/kept");
    migd(&fixture, "restart web", &[]);
    check("a restart");
    migd(&fixture, "exec -d web kill -USR1 1", &[]);
    wait_until("the job is restarted", || crate::containers::json(&fixture, "A", "inspect web")["restarts"] == 1);
    check("an exit");
    let file = fixture.path("web.checkpoint");
    migd(&fixture, "checkpoint web -o", &[&file]);
    migd(&fixture, "restore --node B", &[&file]);
    check("a restore");
    migd(&fixture, "stop web", &[]);
    migd(&fixture, "start web --on C", &[]);
    check("a start on another node");
    exec(&fixture, "web", "sync");
    fixture.reboot("C");
    fixture.wait_until_it_serves("web", address);
    assert_eq!(exec(&fixture, "web", "cat /www/index.html /kept"), "v1kept\n", "after a power failure");
    assert_eq!(
        (volumes(&fixture), ["A", "B", "C"].map(|node| image_count(&fixture, node))),
        (vec!["layer".into()], [2, 1, 1])
    );
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn an_upgrade_changes_the_image_without_refusing_a_connection() {
    let fixture = Fixture::new();
    let [v1, v2] = ["v1", "v2"].map(|version| image::web(&fixture, version));
    migd(&fixture, &format!("run -d --name web --image {v1} -e OWN=1 -v data:/srv/data --tmpfs /run"), &[]);
    let address = server(&fixture, "web", 80);
    exec(&fixture, "web", "touch /layer /srv/data/volume /run/tmpfs");
    let load = Load::start(
        || fixture.client(),
        2,
        move |_, shared| {
            while !shared.stopped() {
                get(address)?;
                shared.step();
            }
            Ok(())
        },
    );
    let state = "echo $(wget -qO- localhost) $VERSION $OWN $(ls /layer /srv/data/volume /run/tmpfs 2>&-)";

    let broken = image::build(&fixture, "broken", "touch new", json!({ "Cmd": ["false"] }));
    assert_says(&refused(&fixture, &format!("upgrade web --image {broken}"), ABORTED), &["the old version runs again"]);
    assert_eq!(exec(&fixture, "web", state), "v1 v1 1 /layer /srv/data/volume\n", "every start empties the tmpfs");
    let other = image::build(&fixture, "other", "touch new", json!({ "Cmd": ["true"], "User": "app" }));
    assert_says(&refused(&fixture, &format!("upgrade web --image {other}"), 1), &["other IDs", "migd rm -f web"]);

    exec(&fixture, "web", "touch /run/tmpfs");
    migd(&fixture, &format!("upgrade web --image {v2}"), &[]);
    assert_eq!(exec(&fixture, "web", state), "v2 v2 1 /srv/data/volume\n");
    migd(&fixture, "upgrade web -e OWN=2", &[]);
    exec(&fixture, "web", "touch /layer /run/tmpfs");
    for node in ["B", "A"] {
        migd(&fixture, "move web", &[node]);
        assert_eq!(exec(&fixture, "web", state), "v2 v2 2 /layer /run/tmpfs /srv/data/volume\n");
        load.must_progress();
    }
    load.stop().unwrap_or_else(|errors| panic!("{errors}"));
    wait_until("the unused layers are removed", || volumes(&fixture) == ["data", "layer"]);
}

#[test]
fn a_lost_container_restarts_from_another_copy_of_its_image() {
    let mut fixture = Fixture::new();
    migd(&fixture, &format!("run -d --name web --node B --restart=always --image {}", image::web(&fixture, "v1")), &[]);
    let address = server(&fixture, "web", 80);
    exec(&fixture, "web", "touch /layer");
    let shims = fixture.shims("B");
    fixture.lab.kill_daemon("B").unwrap();
    shims.into_iter().for_each(tests::processes::kill);
    eventually(|| {
        let output = fixture.try_migd("A", &["node", "forget", "B"]);
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
    fixture.wait_until_it_serves("web", address);
    assert_eq!(exec(&fixture, "web", "test ! -e /layer; wget -qO- localhost"), "v1");
    assert_eq!(volumes(&fixture), ["layer"]);
}

#[test]
fn the_image_of_a_checkpointed_container_is_removed_only_by_force() {
    let fixture = Fixture::with_nodes(1);
    migd(&fixture, &format!("run -d --name web --image {}", image::web(&fixture, "v1")), &[]);
    server(&fixture, "web", 80);
    migd(&fixture, "checkpoint web -o", &[&fixture.path("web.checkpoint")]);
    let id = migd(&fixture, "image ls -q", &[]).trim().to_owned();
    wait_until("the job has left", || refused(&fixture, &format!("image rm {id}"), 1).contains("image rm --force"));
    assert_eq!(migd(&fixture, "image prune --all", &[]), "");
    assert_says(&migd(&fixture, "image rm --force --dry-run", &[&id]), &["would delete", "would free"]);
    assert_eq!(crate::containers::json(&fixture, "A", "image ls")[0]["jobs"], json!(["web"]));
    migd(&fixture, "image rm --force", &[&id]);
    assert_eq!(image_count(&fixture, "A"), 0);
}

#[test]
#[ignore = "slow: cuts a node's power"]
fn prune_finds_the_layer_of_an_interrupted_upgrade() {
    let mut fixture = Fixture::new();
    migd(&fixture, &format!("run -d --name web --node B --restart=always --image {}", image::web(&fixture, "v1")), &[]);
    let address = server(&fixture, "web", 80);
    exec(&fixture, "web", "touch /kept; sync -f /");
    let stuck = image::build(&fixture, "stuck", "touch new", json!({ "Cmd": ["sh", "-c", "echo stuck; sleep 9999"] }));
    let mut upgrade = fixture.migd("A", &["upgrade", "web", "--image", &stuck]).spawn().unwrap();
    fixture.wait_for_log("A", "web", "stuck");
    assert_eq!(migd(&fixture, "volume prune", &[]), "");
    fixture.reboot("B");
    upgrade.wait().unwrap();
    fixture.wait_until_it_serves("web", address);
    assert_says(&migd(&fixture, "volume prune", &[]), &["copy of layer-"]);
    assert_eq!((volumes(&fixture), exec(&fixture, "web", "ls /kept")), (vec!["layer".into()], "/kept\n".into()));
}
