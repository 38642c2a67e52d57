//! The process and the files that a container starts with.

use serde_json::json;
use tests::Fixture;
use tests::cli::assert_says;

use super::{RUN_FAILED, exec, image, image_count, json, migd, refused, server, volumes};

#[test]
fn the_image_decides_unless_an_option_overrides_it() {
    let fixture = Fixture::new();
    let config = json!({
        "Entrypoint": ["sh", "-c", "echo $$ $(id -u) $(id -G) $PWD $HOME $HOSTNAME $A $B ${MIGD_BINARY-unset} $0 $*"],
        "Cmd": ["from", "image"], "Env": ["A=1", "B=2"], "WorkingDir": "/made/here", "User": "app",
    });
    let image = image::build(&fixture, "app", "touch etc.new", config);
    let run = |options: &str, command: &[&str]| {
        migd(&fixture, &format!("run --rm --name box --image {image}{options}"), command)
    };
    assert_eq!(run("", &[]), "1 100 101 4 /made/here /srv box 1 2 unset from image\n");
    assert_eq!(run(" -u 7:8 -e B=3 -w /tmp --", &["--own"]), "1 7 8 /tmp / box 1 3 unset --own\n");
    assert_eq!(run(" --entrypoint echo", &[]), "\n");
    assert_eq!(run(" --entrypoint=", &["echo", "direct"]), "direct\n");
    let fails = |options: &str, status| refused(&fixture, &format!("run --rm --image {image} {options}"), status);
    fails("--entrypoint false", 1);
    assert_says(&fails("--entrypoint python3", 127), &["python3"]);
    assert_says(&fails("-u www-data", RUN_FAILED), &["no user \"www-data\"", "--user UID:GID"]);
    assert_says(&fails("--tmpfs /proc/sys", RUN_FAILED), &["/proc/sys"]);
    assert_says(&refused(&fixture, "run --image absent --pull never", RUN_FAILED), &["migd image pull absent"]);
    assert_eq!((volumes(&fixture), image_count(&fixture, "A")), (Vec::new(), 1));
}

#[test]
fn a_container_is_confined_as_in_docker() {
    let fixture = Fixture::new();
    let image = image::web(&fixture, "v1");
    migd(&fixture, &format!("run -d --name web --image {image} -v data:/srv/data"), &[]);
    server(&fixture, "web", 80);
    let says = |script: &str| exec(&fixture, "web", script);
    assert_eq!(says("grep CapEff /proc/1/status; cat /proc/1/comm"), "CapEff:\t00000000a80425fb\nsh\n");
    assert_eq!(
        says("echo $(ls /dev)"),
        "fd full mqueue null ptmx pts random shm stderr stdin stdout tty urandom zero\n"
    );
    assert_eq!(says("ls /sys/firmware; cat /proc/keys /proc/timer_list"), "");
    // Not a pipeline, because BusyBox's own commands are named `exe` while they start.
    let names = says("ps -o comm");
    assert!(names.contains("httpd") && !names.contains("migd") && !names.contains("exe"), "{names}");
    for script in [
        "test -e /usr/bin/python3",
        "echo 5 >/proc/sys/net/ipv4/tcp_fin_timeout",
        "mkdir /sys/fs/cgroup/own",
        "chmod 666 /dev/null",
        "mount -t tmpfs none /tmp",
        "mknod /zero c 1 5 || exit 0; head -c 1 /zero",
        "mknod /srv/data/zero c 1 5 || exit 0; head -c 1 /srv/data/zero",
    ] {
        let output = fixture.try_migd("A", &["exec", "web", "sh", "-c", script]);
        assert_eq!(output.status.code().map(|code| (1..125).contains(&code) || code == 255), Some(true), "{script}");
    }
    // Names resolve, and any user may bind a low port.
    let client = format!("run --rm --image {image} -u app sh -c");
    assert_eq!(
        migd(&fixture, &client, &["httpd -h /www; wget -qO- web; wget -qO- $HOSTNAME; wget -qO- localhost"]),
        "v1v1v1"
    );
    assert_eq!(migd(&fixture, "exec -u app web sh -c", &["echo $(id -G) $HOME"]), "101 4 /srv\n");
}

#[test]
fn volumes_and_files_are_mounted_as_in_docker() {
    let fixture = Fixture::new();
    let config = json!({
        "Cmd": ["sleep", "1000"], "Volumes": { "/srv/data": {} },
        "Healthcheck": { "Test": ["CMD", "test", "-e", "/run/ready"], "Interval": 50_000_000, "Retries": 1000 },
    });
    let (image, file) = (image::build(&fixture, "app", "touch new", config), fixture.path("app.conf"));
    std::fs::write(&file, "setting\n").unwrap();
    fixture.sh("A", "mkdir /srv/node; echo node >/srv/node/file");
    let mounts = format!("--tmpfs /var/run -v /srv/node:/srv/node:ro -v /cache -v {file}:/etc/app.conf:ro");
    migd(&fixture, &format!("run -d --name box --image {image} --read-only {mounts}"), &[]);
    let script = "stat -c %u /srv/data; cat /srv/data/seed /srv/node/file /etc/app.conf
                  for path in / /srv/node /srv/data /cache /run; do touch $path/ready 2>&- && echo $path; done";
    assert_eq!(exec(&fixture, "box", script), "100\nseed\nnode\nsetting\n/srv/data\n/cache\n/run\n");
    for node in ["B", "A", "B"] {
        migd(&fixture, "move box", &[node]);
        assert_eq!(
            exec(&fixture, "box", &format!("test -e /run/ready -a -e /cache/ready; {script}")).lines().count(),
            7
        );
    }
    tests::wait::wait_until("the image's check passes", || migd(&fixture, "ps box", &[]).contains("healthy"));

    let id = json(&fixture, "B", "image ls")[0]["id"].as_str().unwrap().to_owned();
    assert_says(&tests::cli::expect(&fixture, "B", &["image", "rm", &id], 1), &["box"]);
    for node in ["A", "B"] {
        assert_eq!(json(&fixture, node, "image prune --all")["images"], json!([]));
    }
    assert_eq!(volumes(&fixture), ["anonymous", "anonymous", "layer"]);
    migd(&fixture, "rm -f box", &[]);
    assert_eq!(volumes(&fixture), ["anonymous", "anonymous"]);
    assert_eq!(json(&fixture, "B", "image prune")["images"], json!([id]));
}
