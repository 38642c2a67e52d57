//! Options of `docker run`, which must hold across migrations and restarts.

use serde_json::json;
use tests::Fixture;
use tests::cli::assert_says;

use super::{RUN_FAILED, exec, image, json, migd, refused};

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
    for step in ["ps", "move box B", "move box A", "move box B", "restart box", "stop box;start --on A box", &upgrade] {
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

#[test]
fn a_tmpfs_keeps_its_options_and_is_empty_after_a_restart() {
    let fixture = Fixture::new();
    let (image, file) = (image::build(&fixture, "app", "touch new", json!({})), fixture.path("secret"));
    std::fs::write(&file, "secret\n").unwrap();
    let options = format!(
        "-t --init --read-only --shm-size 2m --tmpfs /run:size=1m,mode=750,uid=7,noexec -v {file}:/var/run/keys/one:ro"
    );
    let program = "mkdir /run/lock /dev/shm/lock; syslogd -n -O - & sleep 1000";
    migd(&fixture, &format!("run -d --name box --image {image} {options} sh -ec"), &[program]);
    let script = "until [ -S /dev/log -a -d /run/lock ]; do usleep 10000; done; cd /run
                  echo $(cat /proc/1/comm keys/one; stat -c '%a %u' .; df -k . /dev/shm | awk 'NR > 1 { print $2 }')
                  echo $(grep ' /run ' /proc/mounts | grep -o noexec; stat -Lc %t:%T /dev/console /dev/null; ls | grep -v pid)";
    for (step, files) in
        [("ps", ""), ("move box B", " mark"), ("move box A", " mark"), ("move box B", " mark"), ("restart box", "")]
    {
        migd(&fixture, step, &[]);
        let expected = format!(".init secret 750 7 1024 2048\nnoexec 88:0 1:3 keys lock{files}\n");
        assert_eq!(exec(&fixture, "box", script), expected, "after {step}");
        exec(&fixture, "box", "touch /run/mark");
    }
    // The program isn't PID 1, so a signal without a handler terminates it.
    migd(&fixture, "stop box", &[]);
    assert_eq!(migd(&fixture, "wait box", &[]), "143\n");
    assert_says(&refused(&fixture, &format!("run --init --image {image} /missing"), 127), &["/missing"]);
}

#[test]
fn ports_are_published_in_ranges_and_on_one_address() {
    let fixture = Fixture::new();
    let (image, node) = (image::web(&fixture, "one"), fixture.lab.layout().member("B").unwrap().address);
    let ports = format!("-p 8079-8081:79-81 -p 127.0.0.1:9000:80 -p {node}:9001:80");
    migd(&fixture, &format!("run -d --name web --image {image} {ports}"), &[]);
    crate::containers::server(&fixture, "web", 80);
    let other = fixture.lab.layout().member("A").unwrap().address;
    for step in ["ps", "move web B", "move web A"] {
        migd(&fixture, step, &[]);
        let get = |from, url: String| fixture.try_sh(from, &format!("curl -sm 5 http://{url}/")).stdout == b"one";
        let reached = [8080, 9000, 9001].map(|port| {
            [
                get("B", format!("127.0.0.1:{port}")),
                get("client1", format!("{node}:{port}")),
                get("client1", format!("{other}:{port}")),
            ]
        });
        assert_eq!(reached, [[true; 3], [true, false, false], [false, true, false]], "after {step}");
    }
    for (ports, words) in
        [("1000-2000", "at most 60"), ("1-2:1-3", "same length"), ("127.0.0.1::80", "127.0.0.1:80:80")]
    {
        assert_says(&refused(&fixture, &format!("run -p {ports} true"), RUN_FAILED), &[words]);
    }
}
