//! Health checks, and `migd run --wait`.

use serde_json::Value;
use tests::Fixture;
use tests::cli::{assert_says, expect};
use tests::python::Python;
use tests::wait::eventually;

/// An HTTP server on the job's cluster address only. It responds with `status`, and not at all while that is `None`.
const SERVER: &str = "
import http.server, threading, time
status, hung = 503, 0
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        global hung
        if (code := status) is None:
            hung += 1
            time.sleep(1000)
        self.send_response(code if self.path == '/ok?full' else 404)
        self.end_headers()
server = http.server.ThreadingHTTPServer((socket.gethostbyname(socket.gethostname()), 8000), Handler)
threading.Thread(target=server.serve_forever).start()
";

fn health(fixture: &Fixture, job: &str) -> Value {
    let jobs: Value = serde_json::from_str(&fixture.migd_output("A", &["ps", "--json"])).expect("JSON");
    let mut jobs = jobs.as_array().expect("a list").iter();
    jobs.find(|found| found["name"] == job).map_or(Value::Null, |job| job["health"].clone())
}

#[track_caller]
fn wait_for_health(fixture: &Fixture, job: &str, state: &str, output: &str) {
    eventually(|| match health(fixture, job) {
        found if found["state"] == state && found["output"].as_str().is_some_and(|it| it.contains(output)) => Ok(()),
        found => Err(format!("{job}: {found}\n{}", fixture.logs("A", job))),
    });
}

/// Runs `migd run -d` on node A. `options` are separated by commas.
fn run(fixture: &Fixture, options: &str, script: &str, status: i32) -> String {
    let options: Vec<_> = options.split(',').collect();
    expect(fixture, "A", &[&["run", "-d"], &options[..], &["--", "sh", "-c", script]].concat(), status)
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn migrations_and_checks_do_not_disturb_each_other() {
    let fixture = Fixture::new();
    let strict = "--health-interval=20ms,--health-timeout=1h,--health-retries=1,--health-start-period=1h";
    let options: Vec<_> = strict.split(',').chain(["--health-http=8000/ok?full"]).collect();
    let mut web = Python::start(&fixture, "A", "web", &options);
    wait_for_health(&fixture, "web", "starting", "nothing listens");
    web.run(SERVER);
    wait_for_health(&fixture, "web", "starting", "503");
    web.run("status = 204");
    wait_for_health(&fixture, "web", "healthy", "204");

    // Each migration meets a probe in flight. No later probe ends, so the target can only have the source's state.
    web.run("status = None");
    let mut wait_for_probe = |count: u32| {
        eventually(|| (web.run(&format!("hung >= {count}")) == "True").then_some(()).ok_or("no probe".into()));
        assert_eq!(health(&fixture, "web")["state"], "healthy");
    };
    wait_for_probe(1);
    expect(&fixture, "A", &["checkpoint", "web", "--leave-running", "-o", &fixture.path("web.job")], 0);
    wait_for_probe(2);
    expect(&fixture, "A", &["move", "web", "B"], 0);
    wait_for_probe(3);
    web.run("status = 500");
    // Only the user-space engine has home-routed sockets.
    let is_kernel = std::env::var("MIGD_TEST_TCP").is_ok_and(|engine| engine == "kernel");
    let sockets: &[&str] = if is_kernel { &[] } else { &["--sockets", "home"] };
    expect(&fixture, "A", &[&["move", "web", "A"], sockets].concat(), 0);
    wait_for_health(&fixture, "web", "unhealthy", "500");
    web.run("status = 302");
    wait_for_health(&fixture, "web", "healthy", "302");

    // The second probe hangs with a file open that would prevent a migration.
    let hang = "--health-cmd=if ! mkdir /dev/shm/first; then exec 3>/srv/held; sleep 1000; fi; echo $HOME";
    run(&fixture, &format!("--wait,--name=command,--env=HOME=/mine,{strict},{hang}"), "exec sleep 1000", 0);
    eventually(|| fixture.file_on("A", "/srv/held").metadata().map(drop).map_err(|error| error.to_string()));
    expect(&fixture, "A", &["move", "command", "B"], 0);
    wait_for_health(&fixture, "command", "healthy", "/mine");
}

#[test]
fn a_hung_job_is_unhealthy_and_can_be_restarted() {
    let fixture = Fixture::with_nodes(1);
    let quick = "--health-interval=20ms,--health-retries=2,--health-start-period=1h";
    let options = format!("--name=web,--health-http=8000,--health-timeout=300ms,{quick}");
    run(&fixture, &options, "exec /usr/bin/python3 -m http.server -d /srv", 0);
    wait_for_health(&fixture, "web", "healthy", "200 OK");
    expect(&fixture, "A", &["kill", "-s", "STOP", "web"], 0);
    wait_for_health(&fixture, "web", "unhealthy", "no response within 300ms");
    assert_says(&expect(&fixture, "A", &["ps", "-f", "health=unhealthy"], 0), &["running (unhealthy)"]);
    assert_says(&expect(&fixture, "A", &["status"], 0), &["unhealthy  web"]);
    assert_says(&expect(&fixture, "A", &["inspect", "web"], 0), &["unhealthy", "no response within"]);

    // The job exits with status 0 when it is terminated, and only its first run is unhealthy.
    let script = "test -e /srv/ran && exec sleep 1000; trap 'exit 0' TERM; touch /dev/shm/bad /srv/ran; kill -STOP $$";
    let check = "--health-cmd=until test -e /srv/ran; do sleep 0.05; done; ! test -e /dev/shm/bad && echo again || { echo bad; exit 3; }";
    let options = "--name=sick,--restart=on-failure,--health-restart,--health-interval=300ms,--health-retries=1";
    run(&fixture, &format!("{options},{check}"), script, 0);
    wait_for_health(&fixture, "sick", "healthy", "again");
    assert_says(&fixture.logs("A", "sick"), &["because it is unhealthy: exited (3): bad"]);
}

#[test]
fn run_waits_until_the_job_is_ready_or_has_failed() {
    let fixture = Fixture::with_nodes(1);
    for policy in ["no", "always"] {
        let options = format!("--wait,--name={policy},--restart={policy}");
        let said = run(&fixture, &options, "exec nginx -c /nonexistent", 1);
        assert_says(&said, &["\"/nonexistent\" failed", &format!("job {policy} exited (1)"), "before it was ready"]);
    }
    expect(&fixture, "A", &["stop", "always"], 0);
    assert_says(&expect(&fixture, "A", &["start", "--wait", "no"], 1), &["job no exited (1)"]);
    assert_says(&run(&fixture, "--wait", "echo done; exit 7", 7), &["done", "exited (7)"]);
    run(&fixture, "--wait", "exec redis-server --save ''", 0);
    run(&fixture, "--wait,--health-tcp=6379", "exec redis-server --save '' --bind ::1", 0);
    let said = run(&fixture, "--wait,--wait-timeout=300ms,--health-tcp=80", "exec sleep 1000", 124);
    assert_says(&said, &["is not ready after 300ms"]);
    let said = run(&fixture, "--wait,--health-tcp=80,--health-interval=20ms", "exec sleep 1000", 1);
    assert_says(&said, &["unhealthy", "port 80: nothing listens"]);
    for invalid in
        ["--health-tcp=0", "--health-interval=1s", "--health-tcp=1,--health-http=1", "--health-tcp=1,--health-restart"]
    {
        run(&fixture, invalid, "true", 125);
    }
}
