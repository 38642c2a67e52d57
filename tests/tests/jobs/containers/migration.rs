//! Containers migrate with their image and their writable layer.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use serde_json::json;
use tests::cli::assert_says;
use tests::fixture::REDIS_PORT;
use tests::python::Python;
use tests::{Fixture, Load, Setup};

use super::{REFUSED, exec, image, image_count, json, migd, refused, server};

/// Prints all that a container can see of the files that the test changes.
const DESCRIBE: &str = "find /etc /srv /tmp -xdev ! -type d -exec stat -c '%n %F %u %a %h %s %Y' {} + | sort
                        find /etc /srv -type d | sort; stat -c %i /tmp/new; cat /etc/hosts /etc/passwd /tmp/mapped";

#[test]
fn a_mount_namespace_of_the_program_keeps_the_writable_layer() {
    let fixture = Fixture::new();
    let image = image::build(&fixture, "app", "touch new", json!({}));
    let script = "echo kept >/file; exec 3</etc/old; echo ready; exec sleep 1000";
    migd(&fixture, &format!("run -d --name box --cap-add SYS_ADMIN --image {image} unshare -m sh -c"), &[script]);
    fixture.wait_for_log("A", "box", "ready");
    for node in ["B", "A"] {
        migd(&fixture, "move box", &[node]);
        assert_eq!(exec(&fixture, "box", "cat /proc/1/root/file /proc/1/fd/3"), "kept\nold\n");
    }
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn redis_moves_under_load_with_every_change_of_its_root() {
    let fixture = Setup::default().nodes(3).unkind().up();
    let command = ["redis-server", "--protected-mode", "no", "--appendonly", "yes", "--logfile", "/dev/stdout"];
    let image = image::build(&fixture, "redis", image::REDIS_LAYER, json!({ "Cmd": command, "WorkingDir": "/data" }));
    migd(&fixture, &format!("run -d --name redis --image {image}"), &[]);
    std::fs::remove_dir_all(fixture.path("redis")).unwrap();
    let address = server(&fixture, "redis", REDIS_PORT);
    let load = Load::start(|| fixture.client(), 2, move |number, shared| tests::load::redis(address, number, shared));
    migd(&fixture, "move --dry-run redis B", &[]);
    assert_eq!(image_count(&fixture, "B"), 0);
    for (change, node) in [
        ("rm /etc/old /bin/vi; echo new >/tmp/new; echo mapped >/tmp/mapped; echo '::2 other' >>/etc/hosts", "B"),
        ("rm -r /etc/conf.d; mkdir /etc/conf.d; touch /etc/conf.d/two; chmod 600 /etc/group; mkfifo /tmp/fifo", "A"),
        ("echo back >/etc/old; ln /etc/passwd /tmp/link; mv /srv/data /srv/moved; echo '#' >>/etc/passwd", "B"),
        ("rm /etc/old /tmp/link; ln -s /nowhere /etc/conf.d/one", "C"),
    ] {
        let before = exec(&fixture, "redis", &format!("{change}; {DESCRIBE}"));
        migd(&fixture, "move redis", &[node]);
        assert_eq!(exec(&fixture, "redis", DESCRIBE), before, "{change}");
        load.must_progress();
    }
    migd(&fixture, "drain C", &[]);
    assert_eq!(
        exec(
            &fixture,
            "redis",
            "cat /proc/1/comm /proc/keys; test ! -e /bin/vi; grep -q ' /proc/sys proc ro' /proc/mounts"
        ),
        "redis-server\n"
    );
    load.stop().unwrap_or_else(|errors| panic!("{errors}"));

    // A restart reads the append-only file in the writable layer.
    let count = || exec(&fixture, "redis", "printf 'GET counter:0\\r\\nQUIT\\r\\n' | nc localhost 6379");
    let before = count();
    assert!(before.starts_with('$') && !before.starts_with("$-1"), "{before}");
    migd(&fixture, "stop redis", &[]);
    migd(&fixture, "start redis", &[]);
    tests::wait::wait_until("redis has loaded its data", || fixture.connect(address).is_ok() && count() == before);
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn a_command_goes_on_and_only_missing_layers_are_sent() {
    let fixture = Fixture::new();
    let [first, second] = ["v1", "v2"].map(|version| image::web(&fixture, version));
    migd(&fixture, &format!("run -d --name first --image {first}"), &[]);
    migd(&fixture, &format!("run -d --name second --image {second}"), &[]);
    let mut shell =
        fixture.migd("A", &["exec", "-i", "first", "sh"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut input, mut output) = (shell.stdin.take().unwrap(), BufReader::new(shell.stdout.take().unwrap()).lines());
    let mut ask = |line: &str| {
        writeln!(input, "{line}").unwrap();
        output.next().unwrap().unwrap()
    };
    let pid = ask("exec 3>>/tmp/log 4</proc/1/stat; echo a >&3; echo $$");
    let file_bytes = |job: &str| {
        let phases = json(&fixture, "A", &format!("move {job} B"))["moved"]["phases"].clone();
        phases.as_array().unwrap().iter().find(|phase| phase["name"] == "copy files").unwrap()["bytes"]
            .as_u64()
            .unwrap()
    };
    let (whole, part) = (file_bytes("first"), file_bytes("second"));
    assert!(whole > 1_000_000 && part < 100_000, "{whole} and {part} bytes");
    assert_eq!(ask("echo b >&3; echo $$ $(cat /tmp/log) $(cut -d' ' -f 1,2 <&4)"), format!("{pid} a b 1 (sh)"));

    // A target that fails after it has created the processes leaves the job running.
    let aborted = fixture.try_migd("A", &["move", "first", "A", "--max-downtime", "1us"]);
    assert!(!aborted.status.success());
    fixture.wait_until_empty("A");
    assert_eq!(ask("echo $$"), pid);
    migd(&fixture, "move first A", &[]);
    writeln!(input, "exit 7").unwrap();
    assert_eq!(shell.wait().unwrap().code(), Some(7));
}

#[test]
fn processes_that_commands_have_left_keep_their_parents_and_sessions() {
    let fixture = Fixture::new();
    migd(&fixture, &format!("run -d --name web --image {}", image::web(&fixture, "v1")), &[]);
    // After these, the commands get lower PIDs in the job than the container's PID 1.
    exec(&fixture, "web", "for count in $(seq 50); do /bin/true; done; /bin/true");
    migd(&fixture, "restart web", &[]);
    migd(&fixture, "move web B", &[]);
    migd(&fixture, "exec -d web sh -c", &["sh -c 'sleep 1001 &'; exec sleep 1002"]);
    migd(&fixture, "exec -d web sh -c", &["sleep 1003 &"]);
    let list = || exec(&fixture, "web", "ps -o pid,ppid,sid,pgid,args | grep -E 'sleep 100[0-9]|http[d]' || true");
    tests::wait::wait_until("the sleepers have started, and their shells have exited", || {
        let list = list();
        let sleepers: Vec<_> = list.lines().filter(|line| line.contains("sleep 100")).collect();
        sleepers.len() == 3 && sleepers.iter().all(|line| !line.contains('&'))
    });
    let before = list();
    for node in ["A", "B"] {
        migd(&fixture, "move web", &[node]);
        assert_eq!(list(), before);
    }
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn threads_exist_before_the_pause_and_keep_their_ids() {
    let fixture = Fixture::new();
    let image = image::build(&fixture, "python", image::PYTHON_LAYER, json!({}));
    let mut job = Python::start(&fixture, "A", "python", &["--image", &image]);
    job.run(
        "import threading
wake, same = threading.Event(), []
def sleep(): wake.wait(); same.append(threading.get_native_id() == threading.current_thread().native_id)
threads = [threading.Thread(target=sleep) for _ in range(100)]
for thread in threads: thread.start()",
    );
    migd(&fixture, "move python B", &[]);
    assert!(fixture.state_logs().contains("100 threads were created before the pause"), "{}", fixture.state_logs());
    migd(&fixture, "move python A", &[]);
    assert_eq!(job.run("wake.set(); [thread.join() for thread in threads]; sum(same)"), "100");
}

#[test]
fn open_and_mapped_files_of_the_root_survive() {
    let fixture = Setup::default().unkind().up();
    let image = image::build(&fixture, "python", image::PYTHON_LAYER, json!({}));
    let mut job = Python::start(&fixture, "A", "python", &["--image", &image]);
    job.run(
        "import ctypes, fcntl, mmap, os, socket, subprocess, threading, time
lower, deleted, replaced = open('/etc/passwd', 'rb', 0), open('/etc/old', 'rb', 0), open('/etc/group', 'rb', 0)
private = mmap.mmap(replaced.fileno(), 0, mmap.MAP_PRIVATE, mmap.PROT_READ)
os.unlink('/etc/old'); open('/etc/new', 'w').close(); os.rename('/etc/new', '/etc/group')
copied = open('/srv/data/seed', 'r+b', 0); fcntl.flock(copied, fcntl.LOCK_EX)
counts = open('/counts', 'w+b'); counts.truncate(1 << 20); shared = mmap.mmap(counts.fileno(), 0)
try: unnamed = os.open('/tmp', os.O_TMPFILE | os.O_RDWR)
except OSError:  # The overlayfs of older kernels lacks O_TMPFILE.
    unnamed = os.open('/tmp/unnamed', os.O_CREAT | os.O_RDWR); os.unlink('/tmp/unnamed')
os.write(unnamed, b'unnamed')
listener = socket.socket(socket.AF_UNIX); listener.bind('/run/socket'); listener.listen()
libc = ctypes.CDLL(None); watcher = libc.inotify_init(); libc.inotify_add_watch(watcher, b'/etc/conf.d', 0x100)
status, child = open('/proc/self/stat', 'rb', 0), subprocess.Popen(['sleep', '1000'])
written = 0
def write():
    global written
    while written >= 0:
        with lock: shared[written * 4099 % len(shared)] += 1; written += 1
        time.sleep(0.001)
lock = threading.Lock(); threading.Thread(target=write).start()",
    );
    let check = "open(f'/etc/conf.d/{written}', 'x').close()
socket.socket(socket.AF_UNIX).connect('/run/socket'); listener.accept()
with lock: assert sum(open('/counts', 'rb').read()) == sum(shared[:]) == written
assert len(os.read(watcher, 100)) == 32 and child.poll() is None
assert libc.flock(os.open('/srv/data/seed', os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB) == -1
[os.pread(file, 4, 0) for file in [lower.fileno(), deleted.fileno(), copied.fileno(), unnamed, status.fileno()]] + [private[:4]]";
    assert_says(&refused(&fixture, "move python B", REFUSED), &["inode number of the image's file /srv/data/seed"]);
    let mut inode = None;
    for arguments in [&["B", "--ignore-file-identity"][..], &["A"], &["B"]] {
        migd(&fixture, "move python", arguments);
        let now = job.run("os.fstat(copied.fileno()).st_ino");
        assert_eq!(*inode.get_or_insert(now.clone()), now, "it changes only once");
        assert_eq!(job.run(check), r"[b'root', b'old\n', b'seed', b'unna', b'1 (p', b'root']");
    }
}

#[test]
fn a_target_without_room_for_the_image_refuses_before_the_pause() {
    let fixture = Fixture::new();
    migd(&fixture, &format!("run -d --name web --image {}", image::web(&fixture, "v1")), &[]);
    let store = fixture.lab.control("B").with_file_name("images").display().to_string();
    fixture.sh("B", &format!("mkdir -p {store}; mount -t tmpfs -o size=1m full {store}"));
    assert_says(&refused(&fixture, "move web B", REFUSED), &["can't send image", "node B"]);
    assert_eq!(fixture.sh("B", &format!("find {store} -type f -size +8; mount -o remount,size=50m {store}")), "");
    migd(&fixture, "move web B", &[]);
    assert_eq!(exec(&fixture, "web", "wget -qO- localhost"), "v1");
}

#[test]
fn a_directory_of_the_root_becomes_a_volume() {
    let fixture = Fixture::new();
    migd(&fixture, &format!("run -d --name web --stop-timeout 0 --image {}", image::web(&fixture, "v1")), &[]);
    let before = exec(&fixture, "web", "echo new >/srv/data/new; cat /srv/data/seed /srv/data/new");
    assert_eq!(migd(&fixture, "volume convert web /srv/data", &[]), "web-data\n");
    for node in ["B", "A"] {
        migd(&fixture, "move web", &[node]);
        assert_eq!(
            exec(&fixture, "web", "grep -q '/srv/data ext4' /proc/mounts; cat /srv/data/seed /srv/data/new"),
            before
        );
    }
}

#[test]
fn the_root_keeps_its_device_number_once_the_source_has_released_it() {
    let fixture = Fixture::new();
    let (image, file) = (image::web(&fixture, "v1"), fixture.path("web.job"));
    // A container of another lab may have the number.
    let job = ["first", "second", "third"].into_iter().find(|job| {
        migd(
            &fixture,
            &format!("run -d --name {job} --image {image} --entrypoint sh -- -c"),
            &["exec sleep 600 3<>/tmp/a.db"],
        );
        exec(&fixture, job, "until test -e /tmp/a.db; do sleep 0.1; done");
        refused(&fixture, &format!("move {job} B"), REFUSED).contains("on the same kernel")
    });
    let job = job.expect("a container with its reserved number");
    let before = exec(&fixture, job, "stat -c '%d %i' /tmp/a.db");
    migd(&fixture, "checkpoint", &[job, "-o", &file]);
    migd(&fixture, "restore", &[&file, "--node", "B"]);
    assert_eq!(exec(&fixture, job, "stat -c '%d %i' /tmp/a.db"), before);
}

#[test]
fn no_file_of_the_image_gets_the_inode_number_of_another() {
    let fixture = Setup::default().nodes(3).used_clones().up();
    let image = image::build(&fixture, "app", "mkdir many; touch $(seq -f many/%g 500)", json!({}));
    migd(&fixture, &format!("run -d --name box --image {image} sleep 1000"), &[]);
    let list = || exec(&fixture, "box", "stat -c '%i %n' /many/*");
    let (first, file) = (list(), fixture.path("box.checkpoint"));
    let mut lists = vec![first.clone()];
    for node in ["B", "C", "A"] {
        migd(&fixture, "move box", &[node]);
        lists.push(list());
    }
    migd(&fixture, "checkpoint box -o", &[&file]);
    migd(&fixture, "restore --node B", &[&file]);
    assert!(lists[3] == first && lists[1] == list(), "a node gives the files their former numbers");
    let mut names = std::collections::HashMap::new();
    for (inode, name) in lists.iter().flat_map(|list| list.lines()).filter_map(|line| line.split_once(' ')) {
        assert_eq!(*names.entry(inode).or_insert(name), name, "inode {inode}");
        assert!(inode.parse::<u64>().unwrap() < 1 << 53, "JavaScript would round {inode}");
    }
}
