//! Several containers in one job.

use api::ShimRequest;
use api::added_containers::ContainerAction;
use serde_json::{Value, json};
use tests::cli::{assert_says, expect};
use tests::wait::wait_until;
use tests::{Fixture, Setup};

use super::{RUN_FAILED, exec, image, json, migd, refused, volumes};

/// A main process that exits on its stop signal.
const IDLE: &str = "trap 'echo bye; exit 3' TERM; echo up; sleep 1000 & wait $!";

/// Starts the job `pod`, or adds a container to it. Each image has a file `/own` with the container's name.
fn run(fixture: &Fixture, name: &str, options: &str, script: &str) {
    let image = image::build(fixture, name, &format!("echo {name} >own"), json!({}));
    let job = if name == "pod" { "" } else { "--job pod" };
    let line = format!("run -d {job} --name {name} --image {image} {options} sh -ec");
    migd(fixture, &line, &[script]);
}

fn words(fixture: &Fixture, container: &str, script: &str) -> String {
    Vec::from_iter(exec(fixture, container, script).split_whitespace()).join(" ")
}

fn log(fixture: &Fixture, container: &str) -> String {
    Vec::from_iter(migd(fixture, &format!("logs {container}"), &[]).split_whitespace()).join(" ")
}

/// Each container's name, state and restarts.
fn states(fixture: &Fixture) -> String {
    let job = json(fixture, "A", "ps -a pod");
    let all = job[0]["containers"].as_array().cloned().unwrap_or_default();
    let show = |it: &Value| format!("{}:{}:{}", it["name"], it["state"], it["restarts"]).replace('"', "");
    Vec::from_iter(all.iter().map(show)).join(" ")
}

#[test]
fn they_share_and_keep_apart_the_same_things_after_migrations() {
    let fixture = Setup::default().unkind().up();
    fixture.sh("A", "echo secret >/srv/key");
    let hold = "exec 3</ 4</shared 5>>/tmp/gone 6</proc/self/status; rm /tmp/gone; echo kept >&5; mkdir /cwd; cd /cwd";
    run(
        &fixture,
        "pod",
        "-v shared:/shared --security-opt seccomp=unconfined",
        &format!("{hold}; rmdir /cwd; httpd -p 80 -h /shared; {IDLE}"),
    );
    let options = "-v shared:/shared -v /srv/key:/var/run/key:ro --tmpfs /tmp:size=1m -e WHO=side --ulimit nofile=99";
    run(&fixture, "side", options, &format!("{hold}; {IDLE}"));
    run(&fixture, "user", "-u app --read-only -t", IDLE);
    fixture.wait_for_log("A", "pod/side", "up");
    exec(&fixture, "pod/side", "echo side | tee /shared/index.html /dev/shm/note /tmp/note /layer");
    migd(&fixture, "exec -d pod/side sleep 999", &[]);
    let apart = "cat /own; hostname; id -u; pidof sleep | wc -w; cat /proc/1/fd/5 2>&- || :";
    let hidden = "ls /proc/1/fd/3/.containers/* /proc/1/fd/4/../.containers/* /proc/1/cwd/../.containers/*/own 2>&- \
                  | grep -c own || :; cat /proc/1/fd/4/../own";
    let check = || {
        assert_eq!(words(&fixture, "pod", apart), "pod pod 0 1 kept");
        assert_eq!(words(&fixture, "pod/side", apart), "side pod 0 2 kept");
        assert_eq!(words(&fixture, "pod/user", apart), "user pod 100 1");
        assert_eq!(words(&fixture, "pod/user", "wget -qO- 127.0.0.1; cat /dev/shm/note; ls /tmp"), "side side");
        let own = "cat /tmp/note /layer /run/key; echo $WHO; ulimit -n; readlink /proc/1/fd/4; readlink /proc/1/fd/5";
        assert!(words(&fixture, "pod/side", own).starts_with("side side secret side 99 /shared /tmp/"));
        let filters = |container| words(&fixture, container, "awk '/Seccomp_filters/ { print $2 }' /proc/self/status");
        assert_eq!([filters("pod"), filters("pod/side")], ["1", "2"]);
        assert_eq!([words(&fixture, "pod", hidden), words(&fixture, "pod/side", hidden)], ["0 pod", "0 side"]);
        assert_eq!(["pod", "pod/side", "pod/user"].map(|container| log(&fixture, container)), ["up"; 3]);
    };
    check();
    for node in ["B", "A"] {
        migd(&fixture, "move pod", &[node]);
        check();
    }
    migd(&fixture, "checkpoint pod --volumes -o", &[&fixture.path("saved")]);
    migd(&fixture, "restore --node B", &[&fixture.path("saved")]);
    check();
    assert_says(&migd(&fixture, "inspect pod", &[]), &["side: running", "shared:/shared in side"]);
    assert_says(&migd(&fixture, "inspect --run-command pod", &[]), &["--job pod --name=side", "/srv/key:/var/run/key"]);
    migd(&fixture, "cp pod/side:/var/run/key", &[&fixture.path("key")]);
    assert_eq!(fixture.sh("A", &format!("cat {}", fixture.path("key"))), "secret\n");
    fixture.sh("A", "echo renewed >/srv/key");
    migd(&fixture, "refresh pod", &[]);
    assert_eq!(words(&fixture, "pod/side", "cat /run/key"), "renewed");
}

#[test]
fn each_is_added_restarted_and_removed_singly() {
    let fixture = Fixture::new();
    let health = "--health-cmd true --health-interval 100ms --health-retries 2 --health-restart";
    run(&fixture, "pod", &format!("--restart=always {health}"), IDLE);
    run(&fixture, "side", "--restart=on-failure -v data:/data --tmpfs /tmp", IDLE);
    // A database depends on its inode number, which the volume keeps for both containers.
    run(
        &fixture,
        "other",
        "-v data:/mnt",
        &format!("printf 'SQLite format 3\\0%4096s' >/mnt/db; exec 3<>/mnt/db; {IDLE}"),
    );
    let crash = |container: &str, expected: &str| {
        migd(&fixture, "exec -d", &[container, "killall", "-9", "sleep"]);
        wait_until("it is restarted", || states(&fixture) == expected);
    };
    exec(&fixture, "pod/side", "echo kept | tee /data/file /layer /tmp/file");
    crash("pod", "pod:running:1 side:running:0 other:running:0");
    migd(&fixture, "restart pod/side", &[]);
    assert_eq!(words(&fixture, "pod/side", "cat /layer; ls /tmp"), "kept");
    wait_until("both runs are in the log", || log(&fixture, "pod/side") == "up bye up");

    // A container that is stopped stays so, also the first one.
    migd(&fixture, "stop pod/pod", &[]);
    migd(&fixture, "kill -s KILL pod/side", &[]);
    assert_eq!(migd(&fixture, "wait pod/side pod/pod", &[]), "137\n3\n");
    migd(&fixture, "move pod B", &[]);
    assert_eq!(states(&fixture), "pod:exited:1 side:exited:0 other:running:0");
    assert_says(&migd(&fixture, "ps", &[]), &["1 of 3 containers"]);
    assert_says(&refused(&fixture, "exec pod true", RUN_FAILED), &["not running", "migd start pod/pod"]);
    migd(&fixture, "start pod/pod pod/side", &[]);
    assert_eq!(log(&fixture, "pod/other"), "up");

    // The volume passes to the container that shares it.
    assert_says(&refused(&fixture, "rm pod/side", 1), &["is running", "migd stop pod/side"]);
    migd(&fixture, "rm -f pod/side", &[]);
    assert_says(&refused(&fixture, "logs pod/side", 1), &["has no container"]);
    migd(&fixture, "move pod A", &[]);
    assert_eq!(words(&fixture, "pod/other", "cat /mnt/file"), "kept");
    assert_eq!(volumes(&fixture), ["data", "layer", "layer"]);
    migd(&fixture, "rm -f pod/other", &[]);
    migd(&fixture, "volume rm data", &[]);
    migd(&fixture, "move pod B", &[]);
    assert_eq!((words(&fixture, "pod", "cat /own"), volumes(&fixture)), ("pod".into(), vec!["layer".into()]));
}

#[test]
fn the_first_one_is_removed_like_any_other() {
    let fixture = Fixture::new();
    fixture.sh("A", "echo secret >/srv/key");
    let shared = "--shm-size 2m --hostname shared --label own=yes -p 8080:80";
    let own = "--read-only --health-cmd true -v data:/data -v own:/mnt -v /srv/key:/key:ro --tmpfs /tmp:size=1m";
    run(&fixture, "pod", &format!("{shared} {own}"), IDLE);
    run(&fixture, "side", "-v data:/data", &format!("trap 'echo hup' HUP; httpd -p 80 -h /data; {IDLE} || wait $!"));
    exec(&fixture, "pod", "echo kept | tee /data/index.html /dev/shm/note");
    assert_says(&refused(&fixture, "rm pod/pod", 1), &["is running", "migd stop pod/pod"]);
    migd(&fixture, "rm -f pod/pod", &[]);
    migd(&fixture, "volume rm own", &[]);
    let check = || {
        assert_eq!(states(&fixture), "side:running:0");
        assert_eq!(volumes(&fixture), ["data", "layer"]);
        wait_until("it serves", || words(&fixture, "pod/side", "wget -qO- 127.0.0.1 || :") == "kept");
        assert_eq!(words(&fixture, "pod/side", "hostname; stat -fc %b /dev/shm"), "shared 512");
        assert_says(&refused(&fixture, "exec pod true", RUN_FAILED), &["removed", "pod/side"]);
        assert_says(&refused(&fixture, "cp pod:/ /tmp/all", 1), &["removed", "pod/side"]);
        assert_says(&refused(&fixture, "rm pod/pod", 1), &["has no container"]);
        assert_eq!(json(&fixture, "A", "ps pod")[0]["health"], Value::Null);
    };
    check();
    for node in ["B", "A"] {
        migd(&fixture, "move pod", &[node]);
        check();
    }
    assert_eq!(words(&fixture, "pod/side", "cat /dev/shm/note"), "kept");
    migd(&fixture, "checkpoint pod --volumes -o", &[&fixture.path("saved")]);
    migd(&fixture, "restore --node B", &[&fixture.path("saved")]);
    check();
    migd(&fixture, "stop pod", &[]);
    assert_eq!(migd(&fixture, "wait pod", &[]), "3\n");
    migd(&fixture, "start --on A pod", &[]);
    check();
    migd(&fixture, "restart pod", &[]);
    migd(&fixture, "move pod B", &[]);
    check();
    fixture.wait_for_log("A", "pod/side", "up\nbye\nup\nbye\nup");
    migd(&fixture, "kill -s HUP pod", &[]);
    fixture.wait_for_log("A", "pod/side", "hup");
    let command = migd(&fixture, "inspect --run-command pod", &[]);
    assert_says(&command, &["--name=pod", "--hostname=shared", "/dev/shm:size", "data:/data", "httpd"]);
    assert_eq!(command.lines().count(), 1);

    // Its name is free again, and the last container stands for the job.
    let image = image::build(&fixture, "next", "echo next >own", json!({}));
    migd(&fixture, "run -d --job pod --name pod --image", &[&image, "sh", "-c", IDLE]);
    migd(&fixture, "rm -f pod/side", &[]);
    migd(&fixture, "move pod A", &[]);
    assert_eq!(words(&fixture, "pod/pod", "cat /own"), "next");
    migd(&fixture, "rm -f pod/pod", &[]);
    assert_eq!((json(&fixture, "A", "ps -a"), volumes(&fixture)), (json!([]), vec!["data".into()]));
}

#[test]
fn one_may_take_longer_to_start_than_an_ordinary_request() {
    let fixture = Fixture::new();
    run(&fixture, "pod", "", IDLE);
    run(&fixture, "side", "", IDLE);
    migd(&fixture, "stop pod/side", &[]);
    let (shim, control) = (fixture.shims("A")[0], fixture.lab.control("A"));
    let start = api::LifecycleRequest::Container("side".into(), ContainerAction::Start);
    tests::processes::stop(shim);
    let started = std::thread::spawn(move || lab::call(&control, &api::request::Lifecycle::new("pod".into(), start)));
    // The daemon waits five seconds for a shim's status.
    std::thread::sleep(std::time::Duration::from_secs(6));
    tests::processes::go_on(shim);
    started.join().unwrap().unwrap();
    assert_eq!(words(&fixture, "pod/side", "cat /own"), "side");
}

#[test]
fn one_starts_again_after_its_daemon_was_killed() {
    let mut fixture = Fixture::new();
    run(&fixture, "pod", "", IDLE);
    run(&fixture, "side", "", IDLE);
    exec(&fixture, "pod/side", "echo kept >/layer");
    migd(&fixture, "stop pod/side", &[]);
    fixture.lab.kill_daemon("A").unwrap();
    fixture.lab.restart_daemon("A").unwrap();
    migd(&fixture, "start pod/side", &[]);

    // The daemon dies when only the shim has dropped the container. Another one takes its loop device.
    migd(&fixture, "stop pod/side", &[]);
    let id = json(&fixture, "A", "ps pod")[0]["id"].as_str().unwrap().to_owned();
    let shim = api::Client::new(fixture.lab.control("A").with_file_name(format!("jobs/{id}/shim.sock")));
    let removal = ShimRequest::Container { name: Some("side".into()), action: ContainerAction::Remove };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(shim.request_with::<_, ()>(&removal)).unwrap();
    run(&fixture, "other", "", IDLE);
    migd(&fixture, "start pod/side", &[]);
    assert_eq!(words(&fixture, "pod/side", "cat /own /layer"), "side kept");
}

#[test]
fn the_job_stops_starts_and_ends_as_a_whole() {
    let fixture = Fixture::new();
    run(&fixture, "pod", "", "until [ -e /dev/shm/end ]; do usleep 20000; done; exit 7");
    run(&fixture, "side", "--restart=always", IDLE);
    let image = format!("oci:{}", fixture.path("side"));
    let add = |options: &str, status| refused(&fixture, &format!("run --job pod --image {image} {options}"), status);
    assert_says(&add("--name side true", RUN_FAILED), &["has a container side already"]);
    assert_says(&add("-p 80:80 true", RUN_FAILED), &["--publish", "whole job"]);
    assert_says(&add("--name x -v /anonymous missing", 127), &["pod/x", "missing"]);
    add("--name once false", 1);
    assert_eq!(states(&fixture), "pod:running:0 side:running:0 once:exited:0");
    assert_eq!(volumes(&fixture), ["layer"; 3]);
    assert_says(&refused(&fixture, "upgrade pod -e A=1", 1), &["migd stop pod/side"]);

    exec(&fixture, "pod/side", "echo kept >/layer");
    exec(&fixture, "pod", "touch /dev/shm/end");
    assert_eq!(migd(&fixture, "wait pod", &[]), "7\n");
    assert_eq!((migd(&fixture, "wait pod/side", &[]), log(&fixture, "pod/side")), ("3\n".into(), "up bye".into()));
    migd(&fixture, "cp pod/side:/layer", &[&fixture.path("layer")]);
    migd(&fixture, "rm pod/once", &[]);
    migd(&fixture, "volume convert pod /.containers/side/srv --name srv", &[]);
    migd(&fixture, "start pod --on B", &[]);
    assert_eq!(words(&fixture, "pod/side", "cat /layer /srv/data/seed; grep -c ' /srv ' /proc/mounts"), "kept seed 1");
    wait_until("its log continues", || log(&fixture, "pod/side") == "up bye up");

    migd(&fixture, "stop pod/side", &[]);
    let next = image::build(&fixture, "next", "echo next >own", json!({}));
    migd(&fixture, "upgrade pod --time 0 --image", &[&next]);
    migd(&fixture, "start pod/side", &[]);
    migd(&fixture, "move pod A", &[]);
    assert_eq!([words(&fixture, "pod", "cat /own"), words(&fixture, "pod/side", "cat /own")], ["next", "side"]);
    expect(&fixture, "B", &["rm", "-f", "pod"], 0);
    wait_until("the layers are deleted", || volumes(&fixture) == ["srv"]);
}

#[test]
#[ignore = "slow: waits for a node to be forgotten"]
fn a_lost_job_restarts_with_all_of_them() {
    let mut fixture = Fixture::with_nodes(3);
    run(&fixture, "pod", "--restart=always --standby C --standby-interval 1s", IDLE);
    run(&fixture, "side", "-e WHO=side -v data:/data", IDLE);
    migd(&fixture, "move pod B", &[]);
    exec(&fixture, "pod/side", "echo kept >/data/file");
    let written_ms = api::unix_ms();
    let copied_ms = || json(&fixture, "A", "ps pod")[0]["standby"]["since_ms"].as_u64();
    wait_until("the standby copy has it", || copied_ms() > Some(written_ms));
    migd(&fixture, "update --allow-stale 1h pod", &[]);
    fixture.lab.cut_power("B").unwrap();
    wait_until("the node is forgotten", || fixture.try_migd("A", &["node", "forget", "B"]).status.success());
    assert_eq!(words(&fixture, "pod/side", "cat /own /data/file; echo $WHO"), "side kept side");
}

#[test]
#[ignore = "slow: 30 migrations"]
fn exits_and_commands_during_migrations_are_not_lost() {
    let fixture = Fixture::new();
    // The exits fall into all phases of a migration.
    let brief = "echo up; usleep $((RANDOM * 45)); exit 5";
    run(&fixture, "pod", "--restart=always", &format!("until [ -e /dev/shm/go ]; do usleep 10000; done; {brief}"));
    run(&fixture, "steady", "", IDLE);
    run(&fixture, "side", "", brief);
    exec(&fixture, "pod/steady", "touch /dev/shm/go");
    for (round, node) in (1..).zip(["B", "A"].repeat(15)) {
        assert_eq!(migd(&fixture, "wait pod/side", &[]), "5\n");
        assert_eq!(log(&fixture, "pod/side").split(' ').count(), round);
        migd(&fixture, "restart -t 0 pod/pod", &[]);
        migd(&fixture, "start pod/side", &[]);
        std::thread::scope(|scope| {
            let mover = scope.spawn(|| migd(&fixture, "move pod", &[node]));
            wait_until("it migrates", || json(&fixture, "A", "ps pod")[0]["state"] == "moving" || mover.is_finished());
            migd(&fixture, "kill -s CONT pod/steady", &[]);
        });
    }
    assert_eq!(log(&fixture, "pod/steady"), "up");
}
