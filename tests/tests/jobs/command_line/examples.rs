//! Runs the examples of the help and the manual (`make examples`).
//!
//! Each block runs in one shell, and each of its lines must succeed. A block that uses `migd lab` runs on this machine.
//! Any other runs on node A of a new lab, whose nodes A, B and C stand for a, b and c, and which has the [`JOBS`] that the
//! block doesn't start itself.

use std::fmt::Write;
use std::process::{Command, Output};

use tests::Fixture;
use tests::fixture::{binary, text};

use super::manual::{Text, texts};

/// The lines that a lab can't run, by a part of their text, and the reason.
const NOT_RUN: &[(&str, &str)] = &[
    ("migd cluster init", "sets up this machine's service; tests/tutorial runs it on VMs"),
    ("migd cluster join", "sets up this machine's service; tests/tutorial runs it on VMs"),
    ("migd cluster restore", "replaces the store of this machine's service"),
    ("migd cluster takeover", "needs the loss of the node on which the examples run; tests/store.rs runs it"),
    ("migd daemon", "takes over this machine's network"),
    ("192.168.1.65", "needs the network of the tutorial"),
    ("--image", "needs a registry; `make containers` has one"),
    ("migd image ", "needs a registry or an archive; the tests of containers have both"),
    ("migrate-store", "needs an etcd at the example's addresses"),
    ("migd volume revert", "needs a node that returns after a failover; the tests of returning nodes have one"),
    ("--resolve", "needs a stuck migration, which `make faults` creates"),
    ("migd bench downtime", "takes minutes; `make scenarios` runs it"),
];

/// The jobs that examples take for granted, and their arguments for `migd run`.
const JOBS: [(&str, &str); 3] = [
    ("web", "-- python3 -m http.server 80"),
    ("cache", "-- redis-server --save '' --protected-mode no"),
    ("db", "-- redis-server --save '' --protected-mode no"),
];

/// Placeholders, and what stands for them in a lab.
const REPLACEMENTS: &[(&str, &str)] = &[
    ("-- ...", "-- sleep 3"),
    ("/usr/bin/app", "sleep 1000"),
    ("-- postgres ", "-- /usr/lib/postgresql/*/bin/postgres "),
    ("token rm ID", "token rm $(migd cluster token ls --json | jq -r '.[0].id')"),
    // Nodes share /root with this machine.
    ("/root/", "/srv/"),
];

/// Parts of lines, and commands that create the situation which such a line presumes.
const PREPARATIONS: &[(&str, &str)] = &[
    ("migd rm cache", "migd wait cache"),
    ("--name echo", "sed -n '/^```python/,/^```$/{/^```/!p}' $CHECKOUT/docs/guides/deploying.md > /srv/echo.py"),
    ("migd move db B", "migd move --if-needed db A"),
    ("migd move cache B", "migd move --if-needed cache A"),
    (
        "migd move --cancel db",
        "migd move --if-needed db A; migd move db B --bandwidth 100kB & until migd ps db | grep moving; do sleep 0.1; done",
    ),
    ("migd node forget B", "until migd nodes | grep '^B .* down'; do sleep 0.2; done"),
    ("migd volume resize data", "migd volume create data --size 20g"),
    ("migd volume inspect data", "migd volume create data"),
    ("migd cp web:/etc/hosts hosts", "migd run -d --name web -- sleep 1000"),
    ("migd volume export data -o", "migd volume create data; migd volume create wal"),
    (
        "migd volume import copy data.tar",
        "[ -e data.tar ] || { tar -cf data.tar -C /etc hosts; gzip <data.tar >both.tar.gz; }",
    ),
    ("migd volume rm data", "migd volume create data"),
    ("migd addr release web", "migd addr reserve web || true"),
    ("migd addr rm 10.78.0.0/16", "migd addr add 10.78.0.0/16 || true"),
    ("migd cluster token rm", "migd cluster token"),
    ("/srv/db", "mkdir -p /srv/db"),
    ("curl http://", "sleep 2"),
    ("redis-cli -h db", "sleep 1"),
];

/// Parts of lines that run until they are interrupted.
const ENDLESS: [&str; 5] = ["migd logs -f", "migd events -f", "migd pcap", "migd port-forward", "migd attach"];

fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split([' ', ')'])
}

/// A line with the names of the lab's nodes, and without its comment and placeholders.
fn adapt(line: &str) -> String {
    let line = line.split(" # ").next().unwrap_or_default().trim_end();
    let rename = |word: &str| match word.trim_end_matches([' ', ')']).trim_start_matches("node=") {
        name @ ("a" | "b" | "c") => word.replace(name, &name.to_uppercase()),
        _ => word.to_owned(),
    };
    let line = without_missing_limits(line).split_inclusive(' ').map(rename).collect::<String>();
    REPLACEMENTS.iter().fold(line, |line, (placeholder, value)| line.replace(placeholder, value))
}

/// Removes the resource limits from a line if this machine lacks the cgroup v2 controllers.
fn without_missing_limits(line: &str) -> String {
    let controllers = std::fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").unwrap_or_default();
    let mut words: Vec<_> = line.split(' ').collect();
    let is_limit = |pair: &[&str]| {
        ["-m", "--memory", "--cpus", "--pids"].contains(&pair[0]) && pair[1].starts_with(|c: char| c.is_ascii_digit())
    };
    while let Some(at) = words.windows(2).position(is_limit).filter(|_| !controllers.contains("memory")) {
        println!("not run: the option {}: this machine lacks the cgroup controllers", words[at]);
        words.drain(at..at + 2);
    }
    words.join(" ")
}

fn script(lines: &[String]) -> String {
    let mut script = "set -exo pipefail\n".to_owned();
    for line in lines {
        for (_, preparation) in PREPARATIONS.iter().filter(|(part, _)| line.contains(part)) {
            writeln!(script, "{preparation}").expect("a string");
        }
        if ENDLESS.iter().any(|part| line.contains(part)) {
            writeln!(script, "timeout -k 1 2 bash -o pipefail -c {} || [[ $? =~ ^(124|137)$ ]]", quote(line))
        } else if line.starts_with("migd top") {
            writeln!(script, "(sleep 2; printf q) | script -qec {} /dev/null", quote(line))
        } else if line.contains(" -it ") {
            writeln!(script, "(sleep 2; printf 'exit\\n\\004') | script -qec {} /dev/null", quote(line))
        } else {
            // `set -e` ignores a failure before `&&`.
            writeln!(script, "{{ {line}\n}} || exit")
        }
        .expect("a string");
    }
    script
}

fn quote(line: &str) -> String {
    shlex::try_quote(line).expect("it has no NUL").into_owned()
}

/// A shell that has the `migd` under test on its path.
fn shell(script: &str) -> Command {
    let binary = binary();
    let path =
        format!("{}:{}", binary.parent().expect("a directory").display(), std::env::var("PATH").expect("a path"));
    let mut command = Command::new("timeout");
    command.args(["120", "bash", "-c", script]).env("PATH", path).env_remove("MIGD_SOCKET").env_remove("MIGD_NODE");
    command
}

fn run_on_a_node(lines: &[String]) -> Output {
    let mut fixture = Fixture::with_nodes(3);
    if lines.iter().any(|line| line.contains("node forget B")) {
        fixture.lab.kill_daemon("B").expect("it runs");
    }
    let mut prelude = "set -e; cd /srv\n".to_owned();
    for (name, arguments) in JOBS {
        let first = lines.iter().find(|line| words(line).any(|word| word == name));
        if first.is_some_and(|line| !line.contains(&format!("--name {name} ")) && !line.contains("migd addr")) {
            writeln!(prelude, "migd run -d --name {name} {arguments}; sleep 0.5").expect("a string");
        }
    }
    let mut command = shell(&(prelude + &script(lines)));
    command.env("MIGD_SOCKET", fixture.lab.control("A")).env("CHECKOUT", concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    fixture.lab.inside("A", || command.output()).expect("bash starts")
}

/// Runs lines that manage labs. The labs get names of their own, so that the user's are not touched.
fn run_on_this_machine(lines: &[String]) -> Output {
    let name = lab::unique_name("test");
    let own = |line: &String| {
        line.replace("MIGD_NODE=other/", "MIGD_NODE=").replace("MIGD_NODE=", &format!("MIGD_NODE={name}/"))
    };
    let mut lines: Vec<_> = lines.iter().map(own).collect();
    if !lines.iter().any(|line| line.contains("migd lab up")) {
        lines.insert(0, "migd lab up".to_owned());
    }
    let output = shell(&script(&lines)).env("MIGD_NODE", format!("{name}/A")).current_dir("/").output();
    lab::down(&name).expect("the lab can be removed");
    output.expect("bash starts")
}

#[test]
#[ignore = "slow: starts a lab for each example"]
fn every_example_runs() {
    let selected = std::env::var("EXAMPLES").unwrap_or_default();
    let (mut passed, mut failures) = (0, Vec::new());
    // That guide is the transcript of a test of its own.
    for Text { source, blocks, .. } in texts().into_iter().filter(|text| text.source != "docs/guides/services.md") {
        for block in blocks.iter().filter(|_| selected.split(',').any(|part| source.contains(part))) {
            let mut lines: Vec<_> = block.iter().map(|line| adapt(line)).collect();
            lines.retain(|line| {
                let reason = match line.starts_with("apt ") {
                    true => Some("changes this machine"),
                    false => NOT_RUN.iter().find(|(part, _)| line.contains(part)).map(|(_, reason)| *reason),
                };
                reason.inspect(|reason| println!("not run: {source}: {line}: {reason}")).is_none()
            });
            let has = |parts: &[&str]| lines.iter().any(|line| parts.iter().any(|part| line.contains(part)));
            let output = match has(&["migd lab ", "migd demo", "migd bench"]) {
                true => run_on_this_machine(&lines),
                false if has(&["migd "]) => run_on_a_node(&lines),
                false => continue,
            };
            if output.status.success() {
                passed += lines.len();
            } else {
                println!("FAILED: {source}: {}\n{}", output.status, text(&output.stderr));
                failures.push(source.clone());
            }
        }
    }
    println!("{passed} lines ran successfully");
    assert!(failures.is_empty() && passed > 0, "{failures:#?}");
}
