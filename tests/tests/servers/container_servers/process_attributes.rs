//! A program has the same user, groups, environment, working directory, capabilities, PID and exit status under migd as
//! under podman.

use std::collections::BTreeSet;
use std::process::Output;

use tests::fixture::text;

use super::podman::{PODMAN_RUN, podman};
use super::site::Site;

/// The same report as that of `/store report 7` in the image `static`.
const REPORT: [&str; 3] =
    ["sh", "-c", r#"cat /proc/$$/status; echo "Cwd: $(pwd)"; xargs -0 -n 1 echo Env: < /proc/$$/environ; exit 7"#];
const REPORT_STATUS: i32 = 7;
/// The beginnings of the lines that are compared.
const ATTRIBUTES: [&str; 8] = ["Uid:", "Gid:", "Groups:", "Pid:", "Cap", "Umask:", "Cwd:", "Env:"];
/// The variables that an engine sets to describe itself. podman 4 sets `TERM` even without a terminal.
const ENGINE_VARIABLES: [&str; 4] = ["Env: container=", "Env: HOSTNAME=", "Env: TERM=", "Env: MIGD_"];

/// The image's tag, the options that both engines get, and the command.
type Case<'a> = (&'a str, &'a [&'a str], &'a [&'a str]);

#[test]
#[ignore = "slow: needs images and podman"]
fn the_settings_of_an_image_apply_as_with_podman() {
    let reports = ["redis", "nginx", "postgresql", "jvm"].map(|tag| -> Case { (tag, &[], &REPORT) });
    compare(&[&reports[..], &[("static", &[], &["report", "7"])]].concat(), REPORT_STATUS);
}

#[test]
#[ignore = "slow: needs images and podman"]
fn options_override_an_image_as_with_podman() {
    let cases: [Case; 11] = [
        ("redis", &["-u", "root"], &REPORT),
        ("redis", &["-u", "www-data"], &REPORT),
        ("redis", &["-u", "33"], &REPORT),
        ("redis", &["-u", "redis:staff"], &REPORT),
        ("redis", &["-u", "4321:8765"], &REPORT),
        ("redis", &["-e", "GREETING=other", "-e", "EMPTY=", "-e", "HOME=/tmp", "-w", "/usr/share"], &REPORT),
        ("redis", &["-u", "root", "--cap-add", "SYS_PTRACE", "--cap-drop", "CHOWN"], &REPORT),
        ("redis", &["-u", "root", "--cap-drop", "ALL"], &REPORT),
        ("redis", &["--entrypoint", "sh"], &REPORT[1..]),
        ("redis", &["--read-only"], &REPORT),
        ("static", &["-u", "4321"], &["report", "7"]),
    ];
    compare(&cases, REPORT_STATUS);
}

#[test]
#[ignore = "slow: needs images and podman"]
fn a_command_that_cannot_start_has_the_same_status_as_with_podman() {
    compare(&[("static", &["--entrypoint", "/missing"], &[])], 127);
    compare(&[("redis", &[], &["/etc/passwd"])], 126);
}

/// Runs all cases with both engines, and then reports every difference.
fn compare(cases: &[Case], status: i32) {
    let tags: BTreeSet<_> = cases.iter().map(|&(tag, ..)| tag).collect();
    let site = Site::with_images(&Vec::from_iter(tags));
    let mut differences = Vec::new();
    for &(tag, options, command) in cases {
        let image = site.registry.name(tag);
        let reference = site.output("A", &mut podman(&site, &[&PODMAN_RUN, options, &[&image], command].concat()));
        assert_eq!(reference.status.code(), Some(status), "podman, {tag} {options:?}: {}", text(&reference.stderr));
        let run = [&["run"], options, &["--image", &image, "--"], command].concat();
        let output = site.output("A", &mut site.command("A", &run));

        let (expected, found) = (attributes(&reference), attributes(&output));
        assert!(status != REPORT_STATUS || expected.contains("Pid: 1"), "podman's report is {expected:?}");
        if found != expected {
            let (ours, theirs): (Vec<_>, Vec<_>) =
                (found.difference(&expected).collect(), expected.difference(&found).collect());
            differences
                .push(format!("{tag} {options:?}\n  migd: {ours:?}\n  podman: {theirs:?}\n{}", text(&output.stderr)));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

fn attributes(output: &Output) -> BTreeSet<String> {
    let begins_with_one_of = |line: &str, beginnings: &[&str]| beginnings.iter().any(|start| line.starts_with(start));
    let report = text(&output.stdout);
    let lines = report.lines().map(|line| line.trim_end().replace('\t', " "));
    let lines =
        lines.filter(|line| begins_with_one_of(line, &ATTRIBUTES) && !begins_with_one_of(line, &ENGINE_VARIABLES));
    // If neither the image nor an option names a user, podman 4 leaves root's group out of the supplementary groups.
    let lines = lines.map(|line| if line == "Groups:" && report.contains("\nGid:\t0\t") { line + " 0" } else { line });
    lines.chain([output.status.to_string()]).collect()
}
