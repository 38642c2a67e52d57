//! Lines that users of Docker, systemd and Nomad type without reading the help.

use std::process::Command;

use serde_json::Value;
use tests::Fixture;
use tests::fixture::{binary, text};

/// Shell lines in the order in which they run, each with its exit status and parts of its output. A part that begins with
/// `!` must be absent. `until_` repeats a command until it succeeds.
const HABITS: &[(&str, i32, &[&str])] = &[
    ("migd", 2, &["Run jobs:", "Migrate jobs:", "!shim"]),
    ("migd --socket /none node", 2, &["forget", "Usage:"]),
    ("migd help", 0, &["Run jobs:", "Examples:", "--json", "!shim"]),
    ("MIGD_SOCKET=/none migd help move", 0, &["<JOB>... <NODE>", "Examples:"]),
    ("MIGD_SOCKET=/none migd rm", 2, &["!--socket"]),
    ("migd help node ls", 0, &["List nodes"]),
    ("migd version", 0, &["migd 0.", "on node A"]),
    ("MIGD_SOCKET=/none migd version", 0, &["migd 0.", "can't connect to /none"]),
    // Starting and listing. Not every machine can limit memory.
    ("for size in 512m 1g 512MB 1.5G 512Mi; do migd run --socket /none -m $size true; done", 125, &["!invalid"]),
    ("migd run -d --name one -- sh -c 'trap \"echo hangup\" HUP; echo first; while sleep 0.1; do :; done' ''", 0, &[]),
    ("until_ 'migd logs one | grep first'", 0, &[]),
    ("migd run -d --name two --node B -p 8080:80 -v data:/mnt sh -c 'echo second; exec sleep 999'", 0, &[]),
    ("until_ 'migd logs two | grep second'", 0, &[]),
    ("migd run --name env -- env", 0, &["PATH=", "!MIGD_NODE"]),
    ("migd ls", 0, &["one ", "two ", "sh -c 'echo second; exec sleep 999'", "!env "]),
    ("migd list --no-trunc", 0, &["done' ''"]),
    ("migd ps two env", 0, &["two ", "exited (0)", "!one "]),
    ("migd ps one nosuch", 1, &["one ", "there is no job \"nosuch\""]),
    ("migd ps -f node=A -f node=B -f name=tw", 0, &["two ", "!one "]),
    ("migd ps -q --filter status=exited | wc -l", 0, &["1\n"]),
    ("migd ps -f node=Z", 1, &["there is no node Z"]),
    ("migd ps -f colour=red", 2, &["state=STATE"]),
    ("migd status", 0, &["nodes      2 up", "2 running, 1 exited", "available"]),
    ("migd info && migd cluster status", 0, &["2 running"]),
    ("migd status one", 0, &["state      running"]),
    ("migd node ls", 0, &["B "]),
    (
        "migd inspect one two",
        0,
        &["name       two", "memory     ", "can move   ", "!_bytes", "!epoch", "!stay_reasons"],
    ),
    // Logs.
    ("migd logs two one", 0, &["one | first\ntwo | second\n"]),
    ("migd logs -t two | grep -E '^20[0-9-]{8}T[0-9:.]{12}Z second$'", 0, &[]),
    ("migd logs --since 5m --tail 5 one", 0, &["first"]),
    ("migd logs --since 2999-01-01 one", 0, &["!first"]),
    ("migd logs --since soon one", 2, &["such as 5m"]),
    ("migd logs one nosuch", 1, &["there is no job"]),
    ("migd logs -t env", 0, &["Z PATH="]),
    ("migd logs -t one > before; migd logs -ft one two > followed 2>&1 &", 0, &[]),
    // Migrating.
    ("migd mv one A", 1, &["is on node A already", "--if-needed"]),
    ("migd migrate one two $LAB/B --if-needed", 0, &["one: A -> B", "two is already on node B"]),
    ("migd logs -t one | cmp - before", 0, &[]),
    ("migd move nosuch one A", 1, &["there is no job", "one: B -> A"]),
    ("migd move one two Z", 1, &["there is no node Z"]),
    ("migd node drain A && migd node undrain A", 0, &["node A is empty", "accepts jobs again"]),
    // Completion, by the script for bash.
    ("tab mig", 0, &["migrate"]),
    ("tab logs ''", 0, &["one\n", "two\n"]),
    ("MIGD_NODE= tab --node $LAB/B move one ''", 0, &["A\n", "B\n"]),
    ("tab volume rm d", 0, &["data"]),
    ("MIGD_SOCKET=/none tab kill o", 0, &["!migd"]),
    // Signals.
    ("migd kill -HUP one; until_ 'grep \"^one | 20.*Z hangup\" followed'", 0, &[]),
    ("migd logs --since $(grep hangup followed | cut -d ' ' -f 3) one", 0, &["hangup", "!first"]),
    ("migd kill -s 0 one && migd kill --signal=SIGCONT one", 0, &[]),
    ("migd kill -9 one nosuch two", 1, &["there is no job"]),
    ("until_ '[ $(migd ps -a | grep -c SIGKILL) = 2 ]'", 0, &[]),
    ("migd rm one nosuch two", 1, &["there is no job"]),
    ("migd ps -a", 0, &["!one ", "!two "]),
    // A service.
    ("migd run -d --name svc --restart=always --wait --health-cmd 'echo fine' sleep 999", 0, &[]),
    ("migd ps -f health=healthy", 0, &["running (healthy)"]),
    ("migd ps -f health=unhealthy -f health=none", 0, &["!svc"]),
    ("migd inspect svc", 0, &["health     healthy", "check      fine", "restart    always"]),
    ("migd exec svc echo inside", 0, &["inside"]),
    ("migd stop svc && migd ps svc", 0, &["stopped"]),
    ("migd wait svc", 0, &["143"]),
    ("migd start svc && migd restart svc && migd ps svc", 0, &["running"]),
    ("migd rm -f svc && migd ps -a", 0, &["!svc "]),
    ("migd run --rm --name gone echo once && until_ '! migd ps gone'", 0, &["once"]),
    ("echo 'echo $((6 * 7)); exit 3' | script -qec 'migd run --rm -it bash --norc' /dev/null", 3, &["42"]),
    ("migd run -di --name reader head -n 1 && echo typed | migd attach reader", 0, &["typed"]),
];

/// As [`HABITS`], with `--json`: the exit status, and the first value's JSON pointer and content.
const JSON: &[(&str, i32, &str, &str)] = &[
    ("run -d --name job -- sh -c 'echo hello; exec sleep 999'", 0, "/name", "job"),
    ("ps", 0, "/0/name", "job"),
    ("status", 0, "/jobs/running", "1"),
    ("version", 0, "/daemon/node", "A"),
    ("inspect job job", 0, "/node", "A"),
    ("move job B", 0, "/moved/job", "job"),
    ("move job B --if-needed", 0, "/unchanged/node", "B"),
    ("undrain A", 0, "/was_drained", "false"),
    ("cluster nat", 0, "/nat", "true"),
    ("cluster backup backup", 0, "/file", "backup"),
    ("volume rm data", 0, "/name", "data"),
    ("lab status", 0, "/nodes/0/name", "A"),
    ("logs env", 0, "/stream", "stdout"),
    ("restart job", 0, "/job", "job"),
    ("update --restart=no job", 0, "/name", "job"),
    ("kill -9 job", 0, "/signal", "9"),
    ("wait job", 0, "/status", "137"),
    ("rm env", 0, "/job", "env"),
    ("rm nosuch", 1, "/error/kind", "not_found"),
    ("run -d /nonexistent", 127, "/error/kind", "no_such_program"),
    ("restore backup", 3, "/error/kind", "refused"),
    ("ps --socket /none", 1, "/error/kind", "unavailable"),
    ("ps --nope", 2, "/error/kind", "usage"),
];

const FUNCTIONS: &str = r#"
    until_() { for _ in $(seq 600); do eval "$1" && return; sleep 0.1; done; false; }
    tab() {
        source <(migd completion bash)
        COMP_WORDS=(migd "$@") COMP_CWORD=$# COMP_TYPE=9
        _clap_complete_migd migd "${COMP_WORDS[-1]}" 2>&1 > >(cat)
        printf '%s\n' "${COMPREPLY[@]}"
    }
    compopt() { :; }
"#;

/// Runs a line, and returns its exit status, standard output and standard error.
fn run(fixture: &Fixture, line: &str) -> (Option<i32>, String, String) {
    let (lab, directory) = (fixture.lab.names().lab(), fixture.directory.path());
    let mut command = Command::new("bash");
    command.arg("-c").arg(format!("{FUNCTIONS}\n{line}")).current_dir(directory);
    command.env("PATH", format!("{}:/usr/bin:/bin", directory.display())).env_remove("MIGD_SOCKET");
    let output = command.env("LAB", lab).env("MIGD_NODE", format!("{lab}/A")).output().expect("bash starts");
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

#[test]
fn lines_typed_by_habit_do_what_was_meant() {
    let fixture = Fixture::new();
    std::os::unix::fs::symlink(binary(), fixture.path("migd")).expect("the test's directory");
    for (line, status, parts) in HABITS {
        let (code, stdout, stderr) = run(&fixture, line);
        let said = stdout + &stderr;
        let holds = |part: &&str| part.strip_prefix('!').map_or(said.contains(part), |absent| !said.contains(absent));
        assert!(code == Some(*status) && parts.iter().all(holds), "{line}: {code:?}, expected {parts:?}\n{said}");
    }
    for (line, status, pointer, expected) in JSON {
        let (code, stdout, stderr) = run(&fixture, &format!("migd --json {line}"));
        let context = format!("{line}: {code:?}\n{stdout}{stderr}");
        let results = serde_json::Deserializer::from_str(&stdout).into_iter::<Value>();
        let values: Result<Vec<_>, _> = results.chain(stderr.lines().map(serde_json::from_str)).collect();
        let found =
            values.expect(&context).first().and_then(|value| value.pointer(pointer)).expect(&context).to_string();
        assert!(code == Some(*status) && found.trim_matches('"') == *expected, "{context}");
    }
}

#[test]
fn man_pages_and_completions_are_installed() {
    let share = tempfile::tempdir().expect("a directory");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/install-help");
    let status = Command::new(script).arg(binary()).arg(share.path()).arg("site-functions").status();
    assert!(status.expect("it starts").success());
    for (file, part) in [
        ("man/man1/migd.1", "migd\\-move(1)"),
        ("man/man1/migd-node-drain.1", "migd node drain a"),
        ("bash-completion/completions/migd", "MIGD_COMPLETE"),
        ("zsh/site-functions/_migd", "function _clap_dynamic_completer_migd"),
        ("fish/vendor_completions.d/migd.fish", "MIGD_COMPLETE"),
    ] {
        let content = std::fs::read_to_string(share.path().join(file)).expect(file);
        assert!(content.contains(part), "{file}: {content}");
    }
}
