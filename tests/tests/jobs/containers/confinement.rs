//! Seccomp profiles, the device filter and the container's cgroup. The case `confined` of `make machines` has limits.

use serde_json::json;
use tests::cli::assert_says;
use tests::python::Python;
use tests::{Fixture, Setup};

use super::{RUN_FAILED, exec, image, migd, refused};

const FILTERS: &str = "echo $(cat /proc/1/status /proc/self/status | sed -n 's/Seccomp_filters://p')";

#[test]
fn a_profile_holds_after_a_migration_and_a_restart() {
    let fixture = Fixture::new();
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
fn a_profile_keeps_timeouts_and_sleeping_threads_out_of_the_pause() {
    let fixture = Setup::default().verifying_idle_state().up();
    let mut job = Python::start(&fixture, "A", "job", &["--security-opt", "seccomp=builtin"]);
    job.run(
        "import threading
wake, errors, libc = threading.Event(), [], ctypes.CDLL(None, use_errno=True)
def wait(timeout): wake.wait(timeout); libc.syscall(250, 0, -3, 0); errors.append(ctypes.get_errno())
threads = [threading.Thread(target=wait, args=[index % 2 * 1000 or None]) for index in range(100)]
poller = threading.Thread(target=libc.poll, args=[None, 0, 1000000])
for thread in threads + [poller]: thread.start()",
    );
    for (from, to) in [("A", "B"), ("B", "A")] {
        let _ = fixture.migd_output(from, &["move", "job", to]);
        assert_says(&fixture.state_logs(), &["101 threads were created before the pause"]);
    }
    // Only restart_syscall(2) continues a call with its remaining time.
    let _ = fixture.migd_output("A", &["checkpoint", "--leave-running", "job", "-o", &fixture.path("file")]);
    fixture.wait_until("poll continues", || {
        job.run("open(f'/proc/self/task/{poller.native_id}/syscall').read().split()[0]") == "219"
    });
    // The profile denies keyctl(2) to every thread.
    assert_eq!(job.run("wake.set(); [thread.join() for thread in threads]; errors.count(1)"), "100");
}

#[test]
fn processes_that_are_forked_during_a_migration_have_the_profile_once() {
    let fixture = Fixture::new();
    let image = image::build(&fixture, "app", "touch new", json!({}));
    let script = "while :; do sleep 0.3 & sleep 0.05; done";
    migd(&fixture, &format!("run -d --name box --stop-timeout 0 --image {image} sh -c"), &[script]);
    for node in ["B", "A", "B"] {
        migd(&fixture, &format!("move box {node}"), &[]);
        let counts = "cat /proc/[0-9]*/status 2>&- | sed -n 's/Seccomp_filters:.//p' | sort -u";
        assert_eq!(exec(&fixture, "box", counts), "2\n");
    }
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
        (" ".repeat(2 << 20), "larger than the limit of 1 MiB"),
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
