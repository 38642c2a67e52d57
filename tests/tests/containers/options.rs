//! Options of `docker run`, which must hold across migrations and restarts.

use serde_json::json;
use tests::Fixture;
use tests::python::assert_says;

use crate::{RUN_FAILED, exec, image, json, migd, refused};

#[test]
fn settings_hold_after_a_migration_a_restart_and_an_upgrade() {
    let fixture = Fixture::new();
    let image = image::build(&fixture, "app", "touch new", json!({ "Cmd": ["sleep", "1000"] }));
    let options = "-h db.test --add-host old:192.0.2.1 --ulimit nofile=100:200 --sysctl kernel.shmmni=77 \
                   --sysctl net.ipv4.ip_unprivileged_port_start=1024 -l tier=db --label backup -e HOME=/own \
                   --mount source=data,target=/mnt -w /mnt/made/here --stop-timeout 0";
    migd(&fixture, &format!("run -d --name box --image {image} {options}"), &[]);
    let address = json(&fixture, "A", "inspect box")["address"].as_str().unwrap().to_owned();
    let script = "echo $(hostname; hostname -i; grep old /etc/hosts; ulimit -Sn; ulimit -Hn) $HOSTNAME $PWD
                  echo $(grep 'open files' /proc/1/limits)
                  cd /proc/sys; echo $(cat kernel/shmmni net/ipv4/ip_unprivileged_port_start)";
    let expected = format!(
        "db.test {address} 192.0.2.1 old 100 200 db.test /mnt/made/here\nMax open files 100 200 files\n77 1024\n"
    );
    let newer = image::build(&fixture, "newer", "touch newer", json!({ "Cmd": ["sleep", "2000"] }));
    let upgrade = format!("upgrade box --image {newer}");
    for step in ["ps", "move box B", "restart box", "stop box;start --on A box", &upgrade] {
        step.split(';').for_each(|command| drop(migd(&fixture, command, &[])));
        assert_eq!(exec(&fixture, "box", script), expected, "after {step}");
        assert_eq!(json(&fixture, "A", "ps -f label=tier=db -f label=backup")[0]["labels"]["tier"], "db");
    }
    assert_eq!(migd(&fixture, "ps -q -f label=tier=web -f label=backup", &[]), "");
    assert_eq!(migd(&fixture, "exec -u app box sh -c", &["echo $HOME"]), "/own\n");
    let line = migd(&fixture, "inspect --run-command box", &[]);
    assert_says(&line, &["hostname=db.test", "old:192.0.2.1", "nofile=100:200", "kernel.shmmni=77", "tier=db"]);
}

#[test]
fn settings_that_cannot_apply_are_refused() {
    let fixture = Fixture::new();
    let oversized = format!("--label key={}", "x".repeat(5000));
    for (options, words) in [
        ("--sysctl vm.no_such_setting=1", "set others on the nodes"),
        ("--sysctl kernel.shmmni=many", "kernel.shmmni=many"),
        ("--ulimit nofile=-1", "exceeds the hard limit that node A allows"),
        ("--mount target=/mnt", "--mount source=NAME,target=/mnt"),
        ("--network host", "share one network"),
        (&oversized, "4096 bytes"),
    ] {
        assert_says(&refused(&fixture, &format!("run {options} -- true"), RUN_FAILED), &[words]);
    }
    assert_eq!(
        migd(&fixture, "run --ulimit core=0:7 -- awk", &["/core/ { print $5, $6 }", "/proc/self/limits"]),
        "0 7\n"
    );
}

#[test]
fn a_used_volume_is_seeded_while_it_is_empty() {
    let fixture = Fixture::new();
    let image = image::build(&fixture, "app", "touch new", json!({}));
    let run = |mount: &str, script: &str| migd(&fixture, &format!("run --rm --image {image} {mount} sh -c"), &[script]);
    run("-v data:/absent", "chown 7 /absent");
    assert_eq!(run("-u app -v data:/absent", "stat -c %u /absent"), "7\n");
    assert_eq!(run("-v data:/srv/data", "cat /srv/data/seed; mv /srv/data/seed /srv/data/own"), "seed\n");
    assert_eq!(run("-v data:/srv/data", "ls /srv/data"), "own\n");
}
