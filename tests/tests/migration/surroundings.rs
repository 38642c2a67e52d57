//! A job observes the same surroundings as a plain process, also after a migration.

use tests::Fixture;
use tests::python::Python;
use tests::wait::eventually;

fn ss_shows_listeners_until_they_are_closed(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "server", &[]);
    let expect_listed = |job: &mut Python, expected: &str| {
        eventually(|| {
            let found = job.run("' '.join(sorted(line.split()[3] for line in os.popen('ss -Hltn')))");
            if found == expected { Ok(()) } else { Err(found) }
        });
    };
    job.run(
        "import select
own = socket.gethostbyname(socket.gethostname())
def serve(listener, host):
    with socket.create_connection((host, listener.getsockname()[1])):
        assert select.select([listener], [], [], 60)[0]
        listener.accept()
local, public = socket.create_server(('127.0.0.1', 81)), socket.create_server((own, 82))
dual = socket.create_server(('::', 83), family=socket.AF_INET6, dualstack_ipv6=True)
six = socket.create_server(('::', 84), family=socket.AF_INET6)",
    );
    let all = format!("*:83 0.0.0.0:7200 {}:82 127.0.0.1:81 [::]:84", job.run("own"));
    expect_listed(&mut job, &all);
    job.run("serve(local, '127.0.0.1')");
    expect_listed(&mut job, &all);
    fixture.back_and_forth("server", 1, |_| expect_listed(&mut job, &all));
    job.run("serve(public, own); serve(dual, own)");
    expect_listed(&mut job, &all);
    job.run("for listener in local, public, dual, six: listener.close()");
    expect_listed(&mut job, "0.0.0.0:7200");
}

fn standard_streams_keep_their_owner_mode_and_capacity(fixture: &Fixture) {
    const ATTRIBUTES: &str = "[(s.st_uid, s.st_gid, s.st_mode, os.isatty(n) or fcntl.fcntl(n, fcntl.F_GETPIPE_SZ)) \
                              for n in range(3) for s in [os.fstat(n)]]";
    for (name, options) in [("pipes", &[][..]), ("terminal", &["-t"])] {
        let mut job = Python::start(fixture, "A", name, options);
        job.run(
            "import stat
for n in range(3):
    assert os.isatty(n) or stat.S_ISFIFO(os.fstat(n).st_mode)
    os.fchown(n, 1000 + n, 2000 + n)
    os.fchmod(n, 0o660 + n)
    os.isatty(n) or fcntl.fcntl(n, fcntl.F_SETPIPE_SZ, 8192 << n)",
        );
        let before = job.run(ATTRIBUTES);
        fixture.back_and_forth(name, 1, |_| assert_eq!(job.run(ATTRIBUTES), before, "{name}"));
    }
}

#[test]
fn surroundings_are_kept() {
    tests::cases!(
        &Fixture::new();
        ss_shows_listeners_until_they_are_closed,
        standard_streams_keep_their_owner_mode_and_capacity,
    );
}
