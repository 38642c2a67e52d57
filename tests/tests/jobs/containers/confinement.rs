//! Seccomp profiles, the device filter and the container's cgroup. The case `confined` of `make machines` has limits.

use serde_json::json;
use tests::cli::assert_says;
use tests::{Fixture, Setup};

use super::{RUN_FAILED, exec, image, migd, refused};

const FILTERS: &str = "echo $(cat /proc/1/status /proc/self/status | sed -n 's/Seccomp_filters://p')";

#[test]
fn a_profile_holds_after_a_migration_and_a_restart() {
    let fixture = Setup::default().daemon_arguments("--seccomp builtin").up();
    let (image, file) = (image::build(&fixture, "app", "touch new", json!({})), fixture.path("profile.json"));
    let rule = json!({ "names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO", "errnoRet": 28 });
    std::fs::write(&file, json!({ "defaultAction": "SCMP_ACT_ALLOW", "syscalls": [rule] }).to_string()).unwrap();
    let script =
        format!("{FILTERS}; unshare -U echo unshared 2>&- || true; mkdir /tmp/$$ 2>&1 | cut -d: -f3; rm -rf /tmp/$$");
    for (name, options, expected) in [
        ("default", "-u app".to_owned(), "2 2\n"),
        ("free", "--security-opt seccomp=unconfined".to_owned(), "1 1\nunshared\n"),
        (
            "own",
            format!("--security-opt seccomp={file} --security-opt no-new-privileges"),
            "2 2\nunshared\n No space left on device\n",
        ),
    ] {
        migd(&fixture, &format!("run -d --name {name} --stop-timeout 0 --image {image} {options} sleep 1000"), &[]);
        for step in ["ps", "move JOB B", "move JOB A", "move JOB B", "restart JOB"] {
            migd(&fixture, &step.replace("JOB", name), &[]);
            assert_eq!(exec(&fixture, name, &script), expected, "{name} after {step}");
        }
    }
    // The node's default is for containers only.
    assert_eq!(migd(&fixture, "run --cap-drop ALL unshare -U true", &[]), "");
    assert_says(
        &refused(&fixture, "run --cap-drop ALL --security-opt seccomp=builtin unshare -U true", 1),
        &["not permitted"],
    );
}

#[test]
fn an_invalid_or_oversized_profile_is_refused() {
    let fixture = Fixture::with_nodes(1);
    let names = Vec::from_iter((0..5000).map(|number| format!("call{number}")));
    let long =
        json!({ "defaultAction": "SCMP_ACT_ERRNO", "syscalls": [{ "names": names, "action": "SCMP_ACT_ALLOW" }] });
    for (content, words) in [
        ("{".to_owned(), "line 1"),
        (r#"{"defaultAction": "ALLOW"}"#.to_owned(), "SCMP_ACT_ALLOW"),
        (long.to_string(), "the limit is 32 KiB"),
        (" ".repeat(2 << 20), "larger than 1 MiB"),
    ] {
        let file = fixture.path("profile.json");
        std::fs::write(&file, content).unwrap();
        assert_says(
            &refused(&fixture, &format!("run --security-opt seccomp={file} true"), RUN_FAILED),
            &[&file, words],
        );
    }
}

#[test]
fn a_container_has_its_own_cgroup_and_only_its_devices() {
    let fixture = Fixture::new();
    let image = image::build(&fixture, "app", "mkdir mnt", json!({}));
    migd(
        &fixture,
        &format!("run -d --name box --image {image} --cap-add SYS_ADMIN sh -c"),
        &["exec sleep 1000 </sys/fs/cgroup/cgroup.type"],
    );
    // The container can mount a file system without `nodev`.
    let script = "grep ^0:: /proc/self/cgroup; grep -x 1 /sys/fs/cgroup/cgroup.procs; mkdir /sys/fs/cgroup/x 2>&- || echo read-only
                  mount -t tmpfs none /mnt; mknod /mnt/zero c 1 5; mknod /mnt/kmsg c 1 11
                  for device in zero kmsg; do head -c 0 /mnt/$device 2>&- && echo $device; done; umount /mnt";
    for step in ["ps", "move box B", "move box A"] {
        migd(&fixture, step, &[]);
        assert_eq!(exec(&fixture, "box", script), "0::/\n1\nread-only\nzero\n", "after {step}");
    }
}
