//! The files that a job writes and needs outside its volumes follow it without an option.

use std::io::Read;
use std::process::{Command, Stdio};

use lab::Disks;
use tests::cli::{assert_says, expect, migd, migd_on};
use tests::fixture::text;
use tests::processes::kill;
use tests::python::Python;
use tests::terminal::Terminal;
use tests::{Fixture, Setup, cases, repetitions};

const PROGRAM: &str = include_str!("../../programs/own_files.py");
const REFUSED: i32 = 3;
const FAULTY: i32 = 3;

/// `FILES_SEED` chooses the first seed.
fn compare_with_native_runs(disks: Disks) {
    let fixture = Setup::default().disks(disks).up();
    let library = fixture.path("own_files.py");
    std::fs::write(&library, PROGRAM).unwrap();
    let load = format!("exec(open('{library}').read())");
    let first =
        std::env::var("FILES_SEED").map_or(if disks == Disks::Cloned { 500 } else { 0 }, |it| it.parse().unwrap());
    for seed in first..first + repetitions(2, 500) {
        println!("FILES_SEED={seed}");
        let [project, temporary, absolute] = ["/srv/project", "/tmp/", "/var/opt/data"].map(|it| format!("{it}{seed}"));
        let prepare = format!("python3 -c \"{load}; prepare('{project}', ['{temporary}', '{absolute}'])\"");
        fixture.sh("A", &prepare);
        fixture.sh("B", &if disks == Disks::Cloned { prepare } else { format!("mkdir -p {temporary} {absolute}") });
        fixture.sh("B", &format!("echo own >/tmp/own{seed}"));
        let untouched = format!(
            "stat -c '%i %s %y %z' /tmp/own{seed}; test {disks:?} != Cloned || stat -c '%i %z' {project}/untouched"
        );
        let before = fixture.sh("B", &untouched);

        let mut job = Python::start_in(&fixture, "A", "job", &project, &[]);
        job.run(&format!("{load}; run = Run({seed}, ['.', '{temporary}', '{absolute}'])"));
        let mut random = fastrand::Rng::with_seed(seed as u64);
        let counts = [0; 4].map(|_| random.usize(..120));
        for (count, target) in counts.iter().zip(["B", "A", "B"]) {
            job.run(&format!("run.steps({count})"));
            migd(&fixture, &format!("move job {target}"), 0);
        }
        let found = job.run(&format!("run.steps({}); run.result()", counts[3]));
        job.kill(&fixture);

        let native = tempfile::tempdir().unwrap();
        let steps = String::from_iter(counts.map(|count| format!("run.steps({count}); ")));
        let script =
            format!("{load}; prepare('p', 'tx'); run = Run({seed}, 'ptx'); {steps}print(run.result(), end='')");
        let output = Command::new("/usr/bin/python3").args(["-c", &script]).current_dir(&native).output().unwrap();
        let expected = text(&output.stdout);
        let lines = expected.lines().zip(found.lines()).enumerate();
        let differences = Vec::from_iter(lines.filter(|(_, (expected, found))| expected != found).take(10));
        assert_eq!((differences, expected.len()), (vec![], found.len()), "{}", text(&output.stderr));
        assert_eq!(fixture.sh("B", &untouched), before);
        for node in ["A", "B"] {
            fixture.sh(node, &format!("rm -rf {project} {temporary} {absolute}"));
        }
    }
}

#[test]
fn random_operations_give_the_native_result_on_separate_disks() {
    compare_with_native_runs(Disks::Separate);
}

#[test]
fn random_operations_give_the_native_result_on_cloned_disks() {
    compare_with_native_runs(Disks::Cloned);
}

fn the_targets_own_files_are_never_replaced(fixture: &Fixture) {
    fixture.sh("A", "mkdir /srv/shop; cd /srv/shop; echo code >app; echo old >gone");
    fixture.sh("B", "mkdir /srv/shop; cd /srv/shop; echo edit >app; echo own >gone; echo own >orders.log");
    let mut job = Python::start_in(fixture, "A", "job", "/srv/shop", &[]);
    job.run("open('orders.log', 'a').write('order'); os.remove('gone')");
    let said = migd(fixture, "move job B", REFUSED);
    assert_says(&said, &["needs /srv/shop/app,", "has removed /srv/shop/gone,", "has written /srv/shop/orders.log,"]);
    assert_eq!(fixture.sh("B", "cd /srv/shop; cat *"), "edit\nown\nown\n");
    let remedies = said.lines().filter_map(|line| line.split_once("move it aside on node B: "));
    remedies.for_each(|(_, command)| drop(fixture.sh("B", command)));
    fixture.sh("B", "echo code >/srv/shop/app");
    migd(fixture, "move job B", 0);
    assert_eq!(job.run("open('orders.log').read(), os.path.exists('gone')"), "('order', False)");

    // An edit of the code on its origin stays, and one of a result is a conflict.
    fixture.sh("A", "cd /srv/shop; echo edit >>orders.log");
    assert_says(&migd(fixture, "move job A", REFUSED), &["has written /srv/shop/orders.log,"]);
}

fn a_project_is_copied_and_its_origin_may_be_edited(fixture: &Fixture) {
    fixture.sh(
        "A",
        "mkdir -p /srv/blog/pages; cd /srv/blog; echo one >pages/1; ln -s pages current; echo x >/srv/unrelated",
    );
    let mut job = Python::start_in(fixture, "A", "job", "/srv/blog", &[]);
    migd(fixture, "move job B", 0);
    assert_eq!(job.run("open('current/1').read(), os.path.exists('/srv/unrelated')"), r"('one\n', False)");
    fixture.sh("A", "echo edited >/srv/blog/pages/1");
    for target in ["A", "B"] {
        migd(fixture, &format!("move job {target}"), 0);
        assert_eq!(job.run("open('current/1').read()"), "edited\n");
    }
}

fn a_file_with_another_writer_is_refused(fixture: &Fixture) {
    let (mut job, mut other) = (Python::start(fixture, "A", "job", &[]), Python::start(fixture, "A", "other", &[]));
    for python in [&mut job, &mut other] {
        python.run("held = open('/srv/held', 'a')");
    }
    assert_says(&migd(fixture, "move job B", REFUSED), &["/srv/held", "(python3) on node A also writes to it"]);
    other.run("held.close()");
    job.run("held.close(); os.remove('/srv/held'); open('/srv/closed', 'a').write('job')");
    fixture.sh("A", "echo node >>/srv/closed");
    assert_says(&migd(fixture, "move job B", REFUSED), &["within the last hour", "migd move job B --ship"]);
    migd(fixture, "move job B --ship", 0);
    assert_eq!(job.run("open('/srv/closed').read()"), "jobnode\n");
}

fn an_abort_restores_the_targets_files(fixture: &Fixture) {
    for node in ["A", "B"] {
        fixture.sh(
            node,
            "mkdir -p /srv/twin/d; cd /srv/twin; echo a >a; echo b >d/b; touch -d 2020-01-01T00:00:00.5 a d/b",
        );
    }
    let mut job = Python::start_in(fixture, "A", "job", "/srv/twin", &[]);
    job.run("import shutil; open('a', 'w').write('new'); shutil.rmtree('d'); open('e', 'w').close(); memory = os.urandom(50 << 20)");
    let list = "cd /srv; ls -A; find twin -type f | sort | xargs stat -c '%n %s %y'";
    let before = fixture.sh("B", list);
    assert!(!fixture.try_migd("A", &["move", "job", "B", "--bandwidth", "1MB", "--timeout", "3s"]).status.success());
    fixture.wait_until("the rollback", || fixture.sh("B", list) == before);
}

fn files_follow_a_stopped_job_and_a_checkpoint(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    job.run("os.mkdir('/srv/state'); open('/srv/state/count', 'w').write('1')");
    let copied = fixture.path("copied");
    std::fs::write(&copied, "2").unwrap();
    migd(fixture, &format!("cp {copied} job:/srv/state/"), 0);
    migd(fixture, "stop job", 0);
    migd(fixture, "start job --on B", 0);
    assert_eq!(fixture.sh("B", "cat /srv/state/count /srv/state/copied"), "12");

    Python::connect(fixture, "B", "job")
        .run("open('/srv/state/count', 'w').write('3'); os.remove('/srv/state/copied')");
    let file = fixture.path("job.migd");
    migd(fixture, &format!("checkpoint job -o {file}"), 0);
    migd(fixture, &format!("restore {file} --node A"), 0);
    assert_eq!(fixture.sh("A", "cat /srv/state/*"), "3");
    Python::connect(fixture, "A", "job").run("open('/srv/state/count', 'w').write('4')");
    migd(fixture, "move job B", 0);
    assert_eq!(fixture.sh("B", "cat /srv/state/*"), "4");
}

fn results_come_back(fixture: &Fixture) {
    fixture.sh("A", "mkdir /srv/calc");
    let script = "echo 1 >rows; echo ready; until [ -e go ]; do sleep 0.1; done; echo 2 >>rows";
    let arguments = ["run", "--name", "job", "-w", "/srv/calc", "--", "sh", "-c", script];
    let mut run = fixture.migd("A", &arguments).stdout(Stdio::piped()).spawn().unwrap();
    run.stdout.as_mut().unwrap().read_exact(&mut [0; "ready\n".len()]).unwrap();
    migd(fixture, "move job B", 0);
    expect(fixture, "A", &["exec", "job", "sh", "-c", "echo 0 >early"], 0);
    assert_says(&migd_on(fixture, "A", "fetch job", 0), &["of job job from node B"]);
    fixture.sh("B", "touch /srv/calc/go");
    assert!(run.wait().unwrap().success());
    assert_eq!(fixture.sh("A", "cd /srv/calc; cat early rows"), "0\n1\n2\n");
}

fn a_target_must_be_able_to_restart_the_job(fixture: &Fixture) {
    fixture.sh("A", "mkdir /var/cache/tool; printf '#!/bin/sh\\nexec sleep 999\\n' >/var/cache/tool/run; chmod +x /var/cache/tool/run");
    migd(fixture, "run -d --name job --restart=always -w / -- /var/cache/tool/run", 0);
    assert_says(&migd(fixture, "move job B", REFUSED), &["could not restart on node B", "/var/cache/tool/run"]);
}

fn a_job_that_cannot_leave_is_reported_early(fixture: &Fixture) {
    fixture.sh("A", "mkdir /srv/site; echo new >/srv/site/page");
    fixture.sh("B", "mkdir /srv/site; echo old >/srv/site/page");
    let cause = ["job job can't leave node A", "needs /srv/site/page", "migd move job B --ship"];
    let mut run =
        Terminal::start(fixture, "A", &["run", "-d", "--name", "job", "-w", "/srv/site", "--", "sleep", "999"]);
    let said = run.expect("--ship") + "--ship";
    assert!(run.finish().success());
    assert_says(&said, &cause);
    assert_says(&migd(fixture, "doctor", FAULTY), &cause);
    fixture.sh("B", "rm /srv/site/page");
    assert!(!text(&fixture.try_migd("A", &["doctor"]).stdout).contains("can't leave"));
}

fn a_directory_of_two_jobs_does_not_leave_with_one(fixture: &Fixture) {
    fixture.sh("A", "mkdir /srv/stack; echo code >/srv/stack/app");
    for name in ["job", "other"] {
        migd(fixture, &format!("run -d --name {name} --restart=always --stop-timeout 0 -w /srv/stack -- sleep 999"), 0);
    }
    assert_says(&migd(fixture, "move job B --volume /srv/stack", REFUSED), &["job other", "also uses /srv/stack"]);
    migd(fixture, "move job B", 0);
    migd(fixture, "restart job other", 0);
}

#[test]
fn files_follow_their_job_or_it_is_refused() {
    cases!(&Fixture::new();
        the_targets_own_files_are_never_replaced,
        a_project_is_copied_and_its_origin_may_be_edited,
        a_file_with_another_writer_is_refused,
        an_abort_restores_the_targets_files,
        files_follow_a_stopped_job_and_a_checkpoint,
        results_come_back,
        a_target_must_be_able_to_restart_the_job,
        a_job_that_cannot_leave_is_reported_early,
        a_directory_of_two_jobs_does_not_leave_with_one,
    );
}

#[test]
fn the_record_survives_the_daemon_and_a_loss_is_noticed() {
    let mut fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &[]);
    fixture.lab.kill_daemon("A").unwrap();
    job.run("open('/srv/while-down', 'w').write('kept')");
    fixture.lab.restart_daemon("A").unwrap();
    migd(&fixture, "move job B", 0);
    assert_eq!(job.run("open('/srv/while-down').read()"), "kept");

    let watcher = fixture.sh("B", &format!("pgrep -P {} -f '^migd watcher'", fixture.daemon("B")));
    kill(watcher.trim().parse().unwrap());
    assert_says(&migd(&fixture, "move job A", REFUSED), &["weren't recorded", "migd move job A --ship"]);
    migd(&fixture, "move job A --ship", 0);
}
