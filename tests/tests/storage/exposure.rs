//! A migration lets no further user at a job's data.

use tests::Fixture;
use tests::cli::{assert_says, expect, migd};

const PYTHON: &str = "/usr/bin/python3";

/// Gives a node the users `db` and `web`.
fn add_users(fixture: &Fixture, node: &str, db: u32, web: u32) {
    let file = fixture.path(&format!("passwd-{node}-{db}"));
    let lines = format!("db:x:{db}:65534::/:/bin/sh\nweb:x:{web}:65534::/:/bin/sh\n");
    std::fs::write(&file, std::fs::read_to_string("/etc/passwd").expect("it exists") + &lines).expect("it is writable");
    fixture.sh(node, &format!("mount --bind {file} /etc/passwd"));
}

#[test]
fn an_id_of_another_account_is_refused() {
    let fixture = Fixture::new();
    add_users(&fixture, "A", 61_101, 61_102);
    add_users(&fixture, "B", 61_102, 61_101);
    fixture.sh(
        "A",
        "mkdir /srv/data; echo rows > /srv/data/table; chmod 600 /srv/data/table; setfacl -m u:db:r /srv/data/table",
    );
    migd(&fixture, "run -d --name process --user db -w / -- sleep infinity", 0);
    migd(&fixture, "run -d --name files -v /srv/data -w / -- sleep infinity", 0);
    for (job, words) in [("process", "runs with UID 61101"), ("files", "/srv/data/table")] {
        assert_says(&migd(&fixture, &format!("move {job} B"), 3), &[words, "db on node A", "web on node B"]);
    }
    fixture.sh("B", "test ! -e /srv/data; umount /etc/passwd");
    add_users(&fixture, "B", 61_101, 61_103);
    for command in ["move process B", "move files B", "move process A", "move files A"] {
        migd(&fixture, command, 0);
    }
}

#[test]
fn a_directory_that_protects_less_is_refused_until_its_remedy_is_applied() {
    let fixture = Fixture::new();
    let server = "import socket, time; s = socket.socket(socket.AF_UNIX); s.bind('/srv/private/socket'); s.listen(); \
                  import os; os.chmod('/srv/private/socket', 0o777); print('ready', flush=True); time.sleep(999)";
    fixture.sh("A", "mkdir -m 700 /srv/private; mkdir -m 755 /srv/private/data; mkdir -m 700 /srv/private/own");
    fixture.sh("B", "mkdir -m 755 /srv/private");
    migd(&fixture, "run -d --name own -v /srv/private/own -w / -- sleep infinity", 0);
    migd(&fixture, "move own B", 0);
    migd(&fixture, "run -d --name files -v /srv/private/data -w / -- sleep infinity", 0);
    expect(&fixture, "A", &["run", "-d", "--name", "socket", "-w", "/", "--", PYTHON, "-c", server], 0);
    fixture.wait_for_log("A", "socket", "ready");
    let remedy = "chown 0:0 /srv/private && chmod 0700 /srv/private";
    for job in ["files", "socket"] {
        assert_says(&migd(&fixture, &format!("move {job} B"), 3), &["other users", remedy]);
    }
    fixture.sh("B", remedy);
    for command in ["move files B", "move socket B", "move files A", "move socket A"] {
        migd(&fixture, command, 0);
    }
}

#[test]
fn sockets_and_shared_memory_keep_their_acls() {
    let fixture = Fixture::new();
    let server = "import socket, time; both = [socket.socket(socket.AF_UNIX) for _ in 'ab']; \
                  [s.bind('/srv/run/' + name) for s, name in zip(both, 'ab')]; print('ready', flush=True); time.sleep(999)";
    fixture.sh("A", "mkdir /srv/run");
    fixture.sh("B", "mkdir /srv/run; setfacl -dm u:4321:rwx /srv/run");
    expect(&fixture, "A", &["run", "-d", "--name", "job", "-w", "/", "--", PYTHON, "-c", server], 0);
    fixture.wait_for_log("A", "job", "ready");
    let sh = |script| expect(&fixture, "A", &["exec", "job", "sh", "-ec", script], 0);
    sh("echo secret > /dev/shm/c; chmod 600 /srv/run/a /dev/shm/c; setfacl -m u:nobody:rw /srv/run/a /dev/shm/c");
    let list = "getfacl -p /srv/run/a /srv/run/b /dev/shm/c";
    let before = sh(list);
    fixture.back_and_forth("job", 2, |_| assert_eq!(sh(list), before));
}

#[test]
fn an_encrypted_directory_is_copied_only_to_an_encrypted_one() {
    // FS_IOC_ADD_ENCRYPTION_KEY, and FS_IOC_SET_ENCRYPTION_POLICY with AES-256.
    let encrypt = "import fcntl, os, struct; directory = os.open('/srv/disk/secret', 0); \
        key = bytearray(struct.pack('I36xI36x', 2, 64) + os.urandom(64)); fcntl.ioctl(directory, 0xc0506617, key); \
        fcntl.ioctl(directory, 0x800c6613, bytes([2, 1, 4, 0, 0, 0, 0, 0]) + key[8:24])";
    let fixture = Fixture::new();
    let prepare = "truncate -s 256M /srv/image; mkfs.ext4 -q -O encrypt /srv/image; mkdir /srv/disk
        mount -o loop /srv/image /srv/disk; mkdir /srv/disk/secret";
    let encrypt = format!("{PYTHON} -c \"{encrypt}\"");
    fixture.sh(
        "A",
        &format!("{prepare}; {encrypt}; mkdir /srv/disk/secret/data; echo rows > /srv/disk/secret/data/table"),
    );
    fixture.sh("B", prepare);
    migd(&fixture, "run -d --name db -v /srv/disk/secret/data -w / -- sleep infinity", 0);
    assert_says(&migd(&fixture, "move db B", 3), &["/srv/disk/secret/data is encrypted", "node B"]);
    fixture.sh("B", &encrypt);
    fixture.back_and_forth("db", 2, |_| {
        assert_eq!(migd(&fixture, "exec db cat /srv/disk/secret/data/table", 0), "rows\n")
    });
}
