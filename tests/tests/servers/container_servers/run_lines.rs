//! The mounts and options of `docker run` have the same effects under podman and migd, and again after a migration.

use serde_json::json;
use tests::fixture::text;

use super::image;
use super::podman::{PODMAN_RUN, podman};
use super::site::Site;

/// Creates the files of node A.
const FILES: &str = "rm -rf /srv/t; mkdir -p /srv/t/site/inner /srv/t/certs /srv/t/app/conf; cd /srv/t
    for file in site/page certs/key app/conf/main app.conf state; do echo $file >$file; done
    chown 100:101 certs/key; chmod 600 certs/key; ln -s certs link
    echo '{\"defaultAction\": \"SCMP_ACT_ALLOW\", \"syscalls\": [{\"names\": [\"chmod\", \"fchmodat\"], \"action\": \"SCMP_ACT_ERRNO\"}]}' >profile.json";
/// `w PATH` says whether a path is writable, and `m PATH` prints the options of a mount that both engines choose alike.
const FUNCTIONS: &str = r#"w() { (echo x >>$1) 2>&- && echo writable || echo read-only; }
    m() { grep " $1 " /proc/mounts | tail -n 1 | cut -d' ' -f4 | tr , '\n' | grep -E '^(r[ow]|nosuid|nodev|size=.*)$'; }"#;

/// The options, a change of the node's files while the container runs, and a script that observes the effect.
const LINES: [(&str, &str, &str); 36] = [
    ("-v /srv/t/site:/www:ro", "", "cat /www/page; w /www/page; w /www/new"),
    ("-v /srv/t/site:/www:ro", "echo new >site/page; touch site/added", "cat /www/page; ls /www"),
    ("-v /srv/t/site:/www:ro -v /srv/t/certs:/www/inner:ro", "", "cat /www/inner/key"),
    ("-v /srv/t/certs:/www/inner:ro -v /srv/t/site:/www:ro", "", "cat /www/inner/key /www/page"),
    ("-v /srv/t/certs:/one:ro -v /srv/t/certs:/two:ro", "", "stat -c '%u %g %a' /one/key /two/key"),
    ("-v /srv/t/certs:/certs:ro -u app", "", "cat /certs/key"),
    ("-v /srv/t/certs:/etc/conf.d:ro,Z", "", "ls /etc/conf.d"),
    ("-v /srv/t/app.conf:/etc/app.conf:ro", "echo edited >app.conf", "cat /etc/app.conf; w /etc/app.conf"),
    ("-v /srv/t/app.conf:/etc/old:ro", "sed -i s/app/new/ app.conf", "cat /etc/old; rm /etc/old 2>&1"),
    ("-v /srv/t/app.conf:/srv/data/seed:ro", "", "cat /srv/data/seed; w /srv/data/other"),
    ("-v /srv/t/link/key:/made/directory/key:ro", "", "cat /made/directory/key; stat -c %a /made /made/directory/key"),
    ("-v /srv/t/app.conf:/var/run/secrets/x:ro --tmpfs /run", "", "cat /run/secrets/x"),
    ("-v /srv/t/app.conf:/etc/resolv.conf:ro", "", "cat /etc/resolv.conf"),
    ("-v /srv/t/state:/state", "echo more >>state", "head -n 2 /state; w /state"),
    (
        "-v /srv/t/app:/app -v /srv/t/app/conf:/conf:ro",
        "",
        "echo $$ >/app/conf/main; cmp /conf/main /app/conf/main; w /conf/x",
    ),
    ("-v /srv/t/app:/app -v /srv/t/app:/again", "", "echo $$ >/app/x; cmp /again/x /app/x && echo same"),
    ("-v /srv/t/site:/www:ro -v /www/inner", "", "w /www/inner/x; w /www/x"),
    ("--mount type=bind,source=/srv/t/site,target=/www,readonly", "", "cat /www/page; w /www/page"),
    ("--mount type=volume,source=named,target=/one -v named:/two:ro", "", "echo 1 >/one/x; cat /two/x; w /two/x"),
    ("--mount type=tmpfs,target=/cache,tmpfs-size=2m,tmpfs-mode=700", "", "m /cache; stat -c %a /cache"),
    (
        "--tmpfs /cache:size=64k,noexec",
        "",
        "m /cache; cp /bin/busybox /cache/ 2>&1; rm /cache/*; touch /cache/x; chmod +x /cache/x; /cache/x 2>&1",
    ),
    ("--tmpfs /cache:ro", "", "w /cache/x"),
    ("--shm-size 3m", "", "m /dev/shm"),
    ("--read-only", "", "w /x; w /dev/x; w /dev/shm/x; w /dev/null"),
    ("--tmpfs /cache -w /cache", "", "pwd"),
    ("--init", "", "pgrep -x sleep -P 1 | wc -l; (sleep 0 &); sleep 0.2; ps -o stat | grep -c Z"),
    ("-t", "", "stat -Lc %t:%T /dev/console; readlink /proc/1/fd/0"),
    ("--hostname db.test", "", "hostname; cat /etc/hostname | xargs; echo $HOSTNAME"),
    ("--add-host old:192.0.2.1", "", "grep old /etc/hosts | xargs"),
    ("--ulimit nofile=100:200 --ulimit nproc=900", "", "grep -E 'open files|processes' /proc/1/limits"),
    (
        "--sysctl kernel.shmmni=77 --sysctl net.ipv4.ip_default_ttl=9",
        "",
        "cd /proc/sys; cat kernel/shmmni net/ipv4/ip_default_ttl",
    ),
    ("--label tier=db -e A=b", "", "echo $A; env | grep -c tier"),
    ("--security-opt no-new-privileges", "", "grep NoNewPrivs /proc/1/status /proc/self/status"),
    ("--security-opt seccomp=/srv/t/profile.json", "", "chmod 600 /etc/old 2>&1"),
    (
        "--security-opt seccomp=/usr/share/containers/seccomp.json",
        "",
        "swapoff /etc/old 2>&1; linux32 uname -m; hostname x 2>&1",
    ),
    ("--cap-add MKNOD", "", "mknod /tmp/kmsg c 1 11; head -c 0 /tmp/kmsg 2>&- || echo denied; rm /tmp/kmsg"),
];

#[test]
#[ignore = "slow: needs podman"]
fn run_lines_have_the_same_effects_as_with_podman() {
    let site = Site::with_images(&[]);
    let config = json!({ "Cmd": ["sleep", "1000"], "Volumes": { "/srv/data": {} }, "StopSignal": "SIGKILL" });
    site.registry.push(&site.fixture, &image::build(&site.fixture, "box", "touch new", config), "box");
    let (image, mut differences) = (site.registry.name("box"), Vec::new());
    for (options, change, script) in LINES {
        let (words, script) = (Vec::from_iter(options.split(' ')), format!("{FUNCTIONS}\n{script}"));
        let start = |run: &mut std::process::Command| {
            site.fixture.sh("A", FILES);
            site.succeed("A", run);
            site.fixture.sh("A", &format!("cd /srv/t; {change}"));
        };
        let exec = ["exec", "box", "sh", "-c", &script];
        start(&mut podman(&site, &[&PODMAN_RUN[..], &["-d", "--name", "box"], &words, &[&image]].concat()));
        let expected = text(&site.output("A", &mut podman(&site, &exec)).stdout);
        site.succeed("A", &mut podman(&site, &["rm", "-f", "-t", "0", "box"]));
        assert!(!expected.is_empty(), "{options}");

        start(
            &mut site
                .command("A", &[&["run", "-d", "--rm", "--name", "box"], &words[..], &["--image", &image]].concat()),
        );
        for step in [&["ps"][..], &["move", "box", "B"]] {
            site.migd("A", step);
            let seen = text(&site.output("A", &mut site.command("A", &exec)).stdout);
            differences
                .extend((seen != expected).then(|| format!("{options}, after {step:?}: {seen:?}, not {expected:?}")));
        }
        site.migd("A", &["stop", "box"]);
        for volume in site.migd("A", &["volume", "ls", "-q"]).lines() {
            site.migd("A", &["volume", "rm", "--force", volume]);
        }
        site.fixture.sh("B", "rm -rf /srv/t");
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
