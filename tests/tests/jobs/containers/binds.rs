//! Files and read-only directories, which stay on their node.

use serde_json::json;
use tests::cli::{assert_says, expect};
use tests::wait::wait_until;
use tests::{Fixture, Setup};

use super::{REFUSED, RUN_FAILED, exec, image, migd, refused, volumes};

/// Starts a container on node A, whose main process is a shell script.
fn run(fixture: &Fixture, name: &str, options: &str, script: &str) {
    let image = image::build(fixture, name, "touch new", json!({ "Volumes": { "/srv/data": {} } }));
    migd(fixture, &format!("run -d --name {name} --stop-timeout 0 --image {image} {options} sh -ec"), &[script]);
}

/// Runs a script in a job, and returns the words of its output.
fn words(fixture: &Fixture, job: &str, script: &str) -> String {
    Vec::from_iter(exec(fixture, job, script).split_whitespace()).join(" ")
}

fn copies(fixture: &Fixture, node: &str) -> usize {
    let volumes = std::fs::read_dir(fixture.file_on(node, fixture.lab.control(node).with_file_name("volumes")));
    volumes.into_iter().flatten().flatten().filter(|it| it.path().extension().is_some_and(|it| it == "scratch")).count()
}

#[test]
fn a_migration_copies_them_and_the_copies_follow_their_origins() {
    let fixture = Fixture::with_nodes(3);
    fixture.sh("A", "cd /srv; mkdir -p site/old certs; echo 1 | tee site/page site/old/x certs/key app.conf");
    let mounts = "-v /srv/site:/www:ro -v /srv/certs:/www/tls:ro -v /srv/app.conf:/srv/data/app.conf:ro";
    run(&fixture, "box", mounts, "cd /www; exec 3<page 4</srv/data/app.conf; echo open; exec sleep 1000");
    run(&fixture, "other", "-v /srv/certs:/certs:ro", "sleep 1000");
    fixture.wait_for_log("A", "box", "open");
    let seen = || words(&fixture, "box", "cat /proc/1/cwd/page /www/tls/key /srv/data/app.conf /proc/1/fd/3; ls /www");
    let restart = || {
        migd(&fixture, "restart box", &[]);
        exec(&fixture, "box", "until [ -e /proc/1/fd/4 ]; do usleep 10000; done");
    };
    fixture.sh("A", "cd /srv; echo 2 | tee site/page certs/key app.conf");
    assert_eq!(seen(), "2 2 2 2 old page tls");
    // As in Docker, a file that is replaced stays mounted.
    fixture.sh("A", "sed -i s/2/3/ /srv/app.conf");
    migd(&fixture, "move box B", &[]);
    fixture.sh("A", "cd /srv; rm -r site/old; echo 3 | tee site/page site/new certs/key");
    migd(&fixture, "move box C", &[]);
    // Open files keep their content.
    wait_until("the copies follow", || seen() == "3 3 3 2 new page tls");
    assert_eq!(words(&fixture, "other", "cat /certs/key; touch /certs/x 2>&- || echo read-only"), "3 read-only");
    assert_says(&migd(&fixture, "inspect box", &[]), &["/srv/site:/www:ro, a copy from node A"]);
    assert_says(&migd(&fixture, "inspect --run-command box", &[]), &["/srv/app.conf:/srv/data/app.conf:ro"]);

    migd(&fixture, "refresh box", &[]);
    assert_eq!(seen(), "3 3 3 2 new page tls");
    restart();
    fixture.sh("A", "echo 4 >/srv/app.conf");
    assert_says(&refused(&fixture, "refresh box", 1), &["/srv/data/app.conf", "in use", "migd restart box"]);
    assert_eq!(seen(), "3 3 3 3 new page tls");
    restart();
    // An origin that is unchanged is mounted again. For one that has changed, the job keeps a copy until it restarts.
    fixture.sh("A", "echo 4 >/srv/site/page");
    migd(&fixture, "move box A", &[]);
    fixture.sh("A", "echo 4 >/srv/certs/key");
    wait_until("the copy follows", || seen() == "4 4 4 3 new page tls");
    restart();
    fixture.sh("A", "echo 5 >/srv/site/page");
    assert_eq!(seen(), "5 4 4 5 new page tls");

    migd(&fixture, "move box B", &[]);
    migd(&fixture, "rm -f box other", &[]);
    wait_until("the copies are deleted", || ["A", "B", "C"].map(|node| copies(&fixture, node)) == [0; 3]);
    assert_eq!(volumes(&fixture), ["anonymous"; 2]);
    assert_eq!(fixture.sh("A", "cat /srv/site/page"), "5\n");
    assert_eq!(fixture.sh("B", "ls /srv"), "");
}

#[test]
fn a_start_reads_the_origin_or_else_the_latest_copy() {
    let mut fixture = Fixture::with_nodes(3);
    fixture.sh("B", "cd /srv; mkdir one two; echo 1 | tee one/x file; echo 2 >two/x; ln -s one current; sync");
    let image = image::build(&fixture, "app", "touch new", json!({ "Cmd": ["sleep", "1000"] }));
    let line =
        format!("run -d --name box --stop-timeout 0 --image {image} -v /srv/current:/app:ro -v /srv/file:/file:ro");
    expect(&fixture, "B", &Vec::from_iter(line.split(' ')), 0);
    let seen = |fixture: &Fixture| words(fixture, "box", "cat /app/x /file");
    migd(&fixture, "stop box", &[]);
    fixture.sh("B", "cd /srv; ln -sfn two current; echo 2 >file; sync");
    migd(&fixture, "start box --on C", &[]);
    assert_eq!(seen(&fixture), "2 2");

    // A checkpoint keeps the copy that the job had.
    migd(&fixture, "checkpoint box -o", &[&fixture.path("saved")]);
    fixture.lab.kill_daemon("B").unwrap();
    fixture.sh("B", "echo 3 >/srv/file; sync");
    fixture.lab.cut_power("B").unwrap();
    migd(&fixture, "restore --node A", &[&fixture.path("saved")]);
    assert_eq!(seen(&fixture), "2 2");

    migd(&fixture, "stop box", &[]);
    migd(&fixture, "cp box:/file", &[&fixture.path("copied")]);
    assert_eq!(fixture.sh("A", &format!("cat {}", fixture.path("copied"))), "2\n");
    assert_says(&expect(&fixture, "A", &["start", "box"], 0), &["an earlier copy of /srv/file on node B"]);
    assert_eq!(seen(&fixture), "2 2");
    assert_says(&refused(&fixture, "refresh box", 1), &["can't refresh", "on node B"]);
    fixture.reboot("B");
    wait_until("the origin is read", || seen(&fixture) == "2 3");
    assert!(!migd(&fixture, "inspect box", &[]).contains("earlier copy"));
}

#[test]
fn a_container_with_a_file_restarts_after_the_loss_of_its_only_node() {
    let mut fixture = Fixture::new();
    fixture.sh("B", "echo 1 >/srv/file");
    let image = image::build(&fixture, "app", "touch new", json!({ "Cmd": ["sleep", "1000"] }));
    migd(&fixture, &format!("run --rm --image {image} true"), &[]);
    let line = format!("run -d --name box --restart --image {image} -v /srv/file:/file:ro");
    expect(&fixture, "B", &Vec::from_iter(line.split(' ')), 0);
    fixture.lab.cut_power("B").unwrap();
    wait_until("the node is forgotten", || fixture.try_migd("A", &["node", "forget", "B"]).status.success());
    assert_eq!(words(&fixture, "box", "cat /file"), "1");
}

#[test]
fn a_writable_file_returns_to_its_origin() {
    let fixture = Setup::default().nodes(3).unkind().up();
    fixture.sh("A", "echo 0 >/srv/state");
    run(&fixture, "box", "-v /srv/state:/state", "exec 3>>/state; echo open; exec sleep 1000");
    fixture.wait_for_log("A", "box", "open");
    let origin = || fixture.sh("A", "cat /srv/state* | xargs");
    for (number, step) in (1..).zip(["move box B", "move box C", "move box A", "move box B"]) {
        exec(&fixture, "box", &format!("echo {number} >>/state"));
        migd(&fixture, step, &[]);
    }
    exec(&fixture, "box", "echo 5 >>/state");
    assert_eq!(origin(), "0 1 2 3 4\n");
    let second = format!("run --image oci:{} -v /srv/state:/state true", fixture.path("box"));
    assert_says(&refused(&fixture, &second, RUN_FAILED), &["has not returned it", "--allow-stale"]);
    migd(&fixture, "stop box", &[]);
    wait_until("it is written back", || origin() == "0 1 2 3 4 5\n");

    migd(&fixture, "start box --on C", &[]);
    fixture.sh("A", "echo edited >/srv/state");
    migd(&fixture, "restart box", &[]);
    assert_eq!((words(&fixture, "box", "cat /state"), origin()), ("edited".into(), "edited\n".into()));
    // If both have changed, both are kept.
    exec(&fixture, "box", "echo job >/state");
    fixture.sh("A", "echo user >/srv/state");
    migd(&fixture, "rm -f box", &[]);
    wait_until("it is saved", || origin() == "user job\n");
    wait_until("the copies are deleted", || ["A", "B", "C"].map(|node| copies(&fixture, node)) == [0; 3]);
}

#[test]
fn a_writable_file_is_kept_while_its_origin_is_down() {
    let mut fixture = Fixture::new();
    fixture.sh("B", "echo 0 >/srv/state; sync");
    let image = image::build(&fixture, "app", "touch new", json!({ "Cmd": ["sleep", "1000"] }));
    let line = format!("run -d --name box --stop-timeout 0 --image {image} -v /srv/state:/state");
    expect(&fixture, "B", &Vec::from_iter(line.split(' ')), 0);
    migd(&fixture, "move box A", &[]);
    fixture.lab.cut_power("B").unwrap();
    exec(&fixture, "box", "echo 1 >>/state");
    migd(&fixture, "restart box", &[]);
    exec(&fixture, "box", "echo 2 >>/state");
    migd(&fixture, "rm -f box", &[]);
    fixture.reboot("B");
    let line = format!("run --rm --image {image} -v /srv/state:/state cat /state");
    let read = || fixture.try_migd("B", &Vec::from_iter(line.split(' ')));
    assert_eq!(
        tests::wait::eventually(|| Some(read()).filter(|it| it.status.success()).ok_or("refused".to_owned())).stdout,
        b"0\n1\n2\n"
    );
}

#[test]
fn a_volume_may_be_mounted_twice_or_in_part() {
    let fixture = Fixture::new();
    fixture.sh("A", "mkdir -p /srv/app/conf; echo 0 >/srv/app/ini");
    let mounts = "-v /srv/app:/app -v /srv/app:/again -v /srv/app/conf:/conf:ro -v /srv/app/ini:/etc/ini:ro -v data:/one -v data:/two";
    run(&fixture, "box", mounts, "sleep 1000");
    for (number, step) in (1..).zip(["ps", "move box B", "move box A", "move box B", "stop box;start box --on A"]) {
        step.split(';').for_each(|command| drop(migd(&fixture, command, &[])));
        let script =
            format!("echo {number} | tee /app/conf/x /again/ini /one/x >/dev/null; cat /conf/x /etc/ini /two/x");
        assert_eq!(words(&fixture, "box", &script), format!("{number} {number} {number}"), "after {step}");
    }
    assert_says(&migd(&fixture, "inspect --run-command box", &[]), &["/srv/app/conf:/conf:ro", "data:/two"]);
    exec(&fixture, "box", "mv /app/conf /app/former; ln -s /etc /app/conf");
    assert_says(&refused(&fixture, "move box B", REFUSED), &["mount at /conf was replaced"]);
    migd(&fixture, "stop box", &[]);
    assert_says(&refused(&fixture, "start box", 1), &["symbolic link"]);
}

#[test]
fn a_file_and_a_directory_do_not_cover_each_other() {
    let fixture = Fixture::new();
    let image = image::build(&fixture, "box", "touch new", json!({}));
    fixture.sh("A", "touch /srv/file");
    for (mount, cause) in [("/srv/missing:/new:ro", "or was missing"), ("/srv/file:/etc:ro", "the source is a file")] {
        assert_says(&refused(&fixture, &format!("run --image {image} -v {mount} true"), RUN_FAILED), &[cause]);
    }
}

#[test]
fn a_job_without_an_image_has_the_directory_of_the_commands_node() {
    let fixture = Fixture::new();
    fixture.sh("A", "mkdir /srv/conf; echo 1 >/srv/conf/x");
    migd(&fixture, "run -d --name plain --node B -w / -v /srv/conf:ro sleep 1000", &[]);
    assert_eq!(words(&fixture, "plain", "cat /srv/conf/x"), "1");
    migd(&fixture, "move plain A", &[]);
    fixture.sh("A", "echo 2 >/srv/conf/x");
    assert_eq!(words(&fixture, "plain", "cat /srv/conf/x"), "2");
    migd(&fixture, "move plain B", &[]);
    assert_eq!(words(&fixture, "plain", "cat /srv/conf/x"), "2");
    assert_says(&refused(&fixture, "run -v /srv/conf/x:/x:ro true", RUN_FAILED), &["only a container"]);
}

#[test]
fn shared_storage_needs_no_copy() {
    let fixture = Fixture::new();
    let shared = fixture.path("shared");
    fixture.sh("A", &format!("mkdir {shared}; cd {shared}; echo 0 | tee page state"));
    run(&fixture, "box", &format!("-v {shared}:/www:ro -v {shared}/state:/state"), "sleep 1000");
    for (number, step) in (1..).zip(["move box B", "move box A", "move box B", "restart box", "stop box;start box"]) {
        step.split(';').for_each(|command| drop(migd(&fixture, command, &[])));
        fixture.sh("A", &format!("echo {number} >{shared}/page"));
        assert_eq!(words(&fixture, "box", "cat /www/page >/state; cat /www/state"), number.to_string(), "after {step}");
        assert_eq!(copies(&fixture, "B"), 0);
    }
}

#[test]
fn an_aborted_migration_leaves_no_copy() {
    let fixture = Fixture::new();
    fixture.sh("A", "mkdir /srv/site; head -c 8M /dev/urandom >/srv/site/page; echo 0 >/srv/state");
    run(&fixture, "box", "-v /srv/site:/www:ro -v /srv/state:/state", "sleep 1000");
    let mut migration = fixture.migd("A", &["move", "box", "B", "--bandwidth", "500k"]).spawn().unwrap();
    wait_until("the copy begins", || copies(&fixture, "B") > 0);
    migd(&fixture, "move --cancel box", &[]);
    assert!(!migration.wait().unwrap().success());
    wait_until("the copies are deleted", || copies(&fixture, "B") == 0);
    // The origin has not been marked.
    let second = format!("run --rm --image oci:{} -v /srv/state:/state cat /state", fixture.path("box"));
    assert_eq!(migd(&fixture, &second, &[]), "0\n");
}

#[test]
#[ignore = "slow: waits for a lease"]
fn a_failover_has_the_standbys_copy() {
    let mut fixture = Fixture::with_nodes(3);
    fixture.sh("B", "mkdir /srv/conf; echo 1 >/srv/conf/x");
    let line = "run -d --name plain -w / -v /srv/conf:/mnt:ro --failover auto sleep 1000";
    assert_says(&expect(&fixture, "B", &Vec::from_iter(line.split(' ')), RUN_FAILED), &["--standby auto"]);
    expect(&fixture, "B", &Vec::from_iter(line.replace("auto", "auto --standby C").split(' ')), 0);
    let has =
        |field: &str| !crate::containers::json(&fixture, "A", "ps")[0].pointer(field).is_none_or(|it| it.is_null());
    wait_until("it can fail over", || has("/witness") && has("/standby/since_ms"));
    fixture.lab.cut_power("B").unwrap();
    let read = || fixture.try_migd("A", &["exec", "plain", "cat", "/mnt/x"]).stdout;
    tests::wait::eventually(|| (read() == b"1\n").then_some(()).ok_or("it doesn't run".to_owned()));
}
