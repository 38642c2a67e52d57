//! A job's directories in /run follow it, and the node's changes to files around it don't keep it from migrating.

use tests::Fixture;
use tests::cli::expect;
use tests::python::Python;

#[test]
fn directories_that_a_job_made_in_run_follow_it() {
    let fixture = Fixture::new();
    fixture.sh("A", "mkdir /run/older");
    let mut job = Python::start(&fixture, "A", "web", &[]);
    job.run(
        "os.makedirs('/run/web/socks'); os.chown('/run/web/socks', 33, 34); os.makedirs('/run/lock/web', 0o710)
os.symlink('/etc/passwd', '/run/web/config'); open('/run/web/web.pid', 'w').write(str(os.getpid()))",
    );
    fixture.sh("A", "mkdir /run/other; echo secret >/run/other/key");
    let list = "cd /run; stat -c '%N %a %u %g' web web/* lock/web; cat web/web.pid web/state";
    for (from, to) in [("A", "B"), ("B", "A")] {
        job.run(&format!("open('/run/web/state', 'w').write('{from}')"));
        let before = fixture.sh(from, list);
        expect(&fixture, "A", &["drain", from], 0);
        assert_eq!(fixture.sh(to, list), before);
        expect(&fixture, "A", &["undrain", from], 0);
    }
    fixture.sh("B", "test ! -e /run/older -a ! -e /run/other");
}

#[test]
fn hidden_stale_copies_may_be_removed_or_renamed() {
    let fixture = Fixture::new();
    // A mount keeps a stale directory at its path.
    fixture.sh("A", "for name in one two; do mkdir -p /srv/$name/inner; mount -t tmpfs inner /srv/$name/inner; done");
    expect(&fixture, "A", &["run", "-d", "--name", "db", "-v", "/srv/one", "-v", "/srv/two", "sleep", "600"], 0);
    expect(&fixture, "A", &["move", "db", "B"], 0);
    expect(&fixture, "A", &["run", "-d", "--name", "other", "sleep", "600"], 0);
    assert_eq!(expect(&fixture, "A", &["exec", "other", "ls", "/srv/one"], 0), "STALE-COPY-HIDDEN-BY-MIGD\n");
    fixture.sh("A", "umount /srv/one/inner; rm -r /srv/one; mv /srv/two /srv/two.old");
    for node in ["B", "A"] {
        expect(&fixture, "A", &["move", "other", node], 0);
    }
}

#[test]
fn replaced_files_of_a_read_only_volume_stay_open() {
    let fixture = Fixture::new();
    fixture.sh("A", "mkdir -p /srv/config/old; cd /srv/config; echo open >old/file; echo mapped >table");
    let mut job = Python::start(&fixture, "A", "app", &["-v", "/srv/config:/srv/view:ro"]);
    job.run(
        "directory, file, table = [os.open(f'/srv/view/{name}', os.O_RDONLY) for name in ('old', 'old/file', 'table')]
memory = mmap.mmap(table, 0, prot=mmap.PROT_READ)",
    );
    fixture.sh("A", "cd /srv/config; rm -r old; echo new >next; mv next table");
    for node in ["B", "A"] {
        expect(&fixture, "A", &["move", "app", node], 0);
        let seen = job.run("os.pread(file, 4, 0), memory[:6], os.listdir(directory), os.access('/srv/view', os.W_OK)");
        assert_eq!(seen, "(b'open', b'mapped', [], False)");
    }
}
