//! State that a program can observe is kept by a migration, or prevents it.

use std::collections::HashSet;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use tests::Fixture;
use tests::cli::{assert_says, expect};
use tests::python::Python;
use tests::wait::wait_until;

const LONG_WAIT: &str = "
import select, threading, time
waiter = threading.Thread(target=select.epoll().poll, args=[1000])
waiter.start()
def timeout_ms():
    while (call := open(f'/proc/self/task/{waiter.native_id}/syscall').read().split())[0] != '232': time.sleep(0.01)
    return int(call[4], 16) & 0xffffffff
timeout_ms()";

fn the_time_between_migrations_counts_for_a_timeout(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    job.run(LONG_WAIT);
    fixture.move_job("job", "A", "B");
    job.run("before = timeout_ms(); time.sleep(1)");
    fixture.move_job("job", "B", "A");
    assert_eq!(job.run("before - timeout_ms() >= 1000"), "True");
}

fn a_transient_obstacle_is_retried_until_it_is_gone(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    job.run("libc = ctypes.CDLL(None); events = libc.inotify_init(); libc.inotify_add_watch(events, b'/dev/shm', 256)");
    job.run("open('/dev/shm/new', 'w').close()");
    assert_says(&expect(fixture, "A", &["move", "job", "B", "--dry-run"], 3), &["unread events"]);
    std::thread::scope(|scope| {
        scope.spawn(|| expect(fixture, "A", &["move", "job", "B", "--timeout", "2m"], 0));
        wait_until("the first attempt has failed", || fixture.state_logs().contains("retrying the migration"));
        job.run("os.read(events, 4096)");
    });
}

fn a_directory_that_was_read_to_its_end_can_be_rewound(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    job.run("libc, buffer, usr = ctypes.CDLL(None), ctypes.create_string_buffer(9999), os.open('/usr', os.O_RDONLY)");
    let read = "libc.getdents64(usr, buffer, 9999)";
    let bytes = job.run(read);
    assert_eq!(job.run(read), "0");
    fixture.back_and_forth("job", 1, |_| ());
    assert_eq!(job.run(&format!("{read}, os.lseek(usr, 0, 0), {read}")), format!("(0, 0, {bytes})"));
}

/// A child changes four semaphores, three of them with `SEM_UNDO`.
const SEMAPHORES: &str = "
import signal, struct
libc = ctypes.CDLL(None)
semaphores = libc.semget(0, 4, 0o600)
def change(index, by, flags=0): assert libc.semop(semaphores, struct.pack('Hhh', index, by, flags), 1) == 0
def values(): return [libc.semctl(semaphores, index, 12) for index in range(4)]
change(0, 1), change(1, 30000), change(2, 5)
if (child := os.fork()) == 0:
    change(0, -1, 0x1000), change(1, -29999, 0x1000), change(2, 700, 0x1000), change(3, 3)
    signal.pause()
change(3, -1)";

fn semaphore_operations_are_undone_at_an_exit_after_a_migration(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    job.run(SEMAPHORES);
    fixture.back_and_forth("job", 2, |_| assert_eq!(job.run("values()"), "[0, 1, 705, 2]"));
    assert_eq!(job.run("os.kill(child, 9); os.wait(); values()"), "[1, 30000, 5, 2]");
}

/// Has many mappings, and keeps marking pages with `MADV_WIPEONFORK`.
const WIPED_PAGES: &str = "
import mmap, threading, time
others = [mmap.mmap(-1, 4096, mmap.MAP_PRIVATE, index % 2) for index in range(2100)]
memory, marked, stop = mmap.mmap(-1, 1 << 30, mmap.MAP_PRIVATE), 0, threading.Event()
def mark():
    global marked
    while not stop.wait(0.002):
        memory[marked] = 1
        memory.madvise(18, marked, 4096)
        marked += 4096
memory[-1] = 1
marker = threading.Thread(target=mark)
marker.start()
def wrong_in_child():
    if os.fork() == 0: os._exit(any(memory[:marked:4096]) or not memory[-1])
    return os.wait()[1]";

fn pages_that_are_marked_during_a_migration_are_wiped_at_a_fork(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    job.run(WIPED_PAGES);
    fixture.back_and_forth("job", 1, |_| ());
    assert_eq!(job.run("stop.set(); marker.join(); wrong_in_child()"), "0");
}

/// Has many mappings, and keeps locking pages once its writes are tracked.
const LOCKED_PAGES: &str = "
import mmap, threading
others = [mmap.mmap(-1, 4096, mmap.MAP_PRIVATE, index % 2) for index in range(2100)]
memory, locked, stop = mmap.mmap(-1, 1 << 30, mmap.MAP_PRIVATE), 0, threading.Event()
libc, start = ctypes.CDLL(None), ctypes.addressof(ctypes.c_char.from_buffer(memory))
def lock():
    global locked
    while b' uw' not in open('/proc/self/smaps', 'rb').read(4096) and not stop.wait(0.001): pass
    while locked < 1000 and not stop.wait(0.002):
        assert libc.mlock(ctypes.c_void_p(start + locked * 8192), 4096) == 0
        locked += 1
locker = threading.Thread(target=lock)
locker.start()
def has_all_locks(): return int(open('/proc/self/status').read().split('VmLck:')[1].split()[0]) == locked * 4";

fn an_mlock_during_a_migration_is_kept(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    job.run(LOCKED_PAGES);
    fixture.back_and_forth("job", 1, |_| ());
    assert_eq!(job.run("stop.set(); locker.join(); has_all_locks()"), "True");
}

/// Each member of two groups replies with its number.
const UDP_WORKERS: &str = "
import select, threading
def worker(family):
    it = socket.socket(family, socket.SOCK_DGRAM)
    it.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1), it.bind(('', 4400 + family))
    return it
workers = [worker(family) for family in [socket.AF_INET, socket.AF_INET6] * 4]
def serve():
    while True:
        for it in select.select(workers, [], [])[0]: it.sendto(bytes([workers.index(it)]), it.recvfrom(9000)[1])
threading.Thread(target=serve, daemon=True).start()";

fn the_peers_of_a_reuseport_group_keep_their_sockets(fixture: &Fixture) {
    for (name, engine) in [("job", "user"), ("other", "kernel")] {
        let mut job = Python::start(fixture, "A", name, &["--tcp", engine]);
        job.run(UDP_WORKERS);
        let view = fixture.job(name);
        let (v4, v6) = (IpAddr::from(view.address), IpAddr::from(view.address6.expect("labs have IPv6")));
        let connect = |server: (IpAddr, u16)| {
            let any = if server.0.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
            let peer = fixture.client().run(|| UdpSocket::bind(any)).unwrap();
            peer.connect(server).and_then(|()| peer.set_read_timeout(Some(Duration::from_secs(30)))).unwrap();
            peer
        };
        let ask = |peer: &UdpSocket, bytes| {
            let mut reply = [0];
            peer.send(&vec![0; bytes]).and_then(|_| peer.recv(&mut reply)).unwrap();
            reply[0]
        };
        let mut sessions = Vec::new();
        for target in ["B", "A", "B"] {
            let new = [(v4, 4402), (v4, 4410), (v6, 4410)].repeat(12).into_iter().map(connect);
            let new = Vec::from_iter(new.map(|peer| (ask(&peer, 1), peer)));
            assert!(new.iter().map(|(worker, _)| worker).collect::<HashSet<_>>().len() > 4, "new peers are spread");
            sessions.extend(new);
            let said = expect(fixture, "A", &["move", name, target], 0);
            assert!(!said.contains("UDP"), "{said}");
            // The larger datagram is fragmented.
            for bytes in [1, 4000] {
                assert!(sessions.iter().all(|(worker, peer)| ask(peer, bytes) == *worker), "{engine}, {bytes} bytes");
            }
        }
        job.kill(fixture);
    }
}

const CGROUP_TIME: &str = "
def cgroup_time():
    mounts = [line.split()[1] for line in open('/proc/mounts') if line.split()[2] == 'cgroup2']
    return int(open(mounts[0] + open('/proc/self/cgroup').read().split('0::')[1].strip() + '/cpu.stat').read().split()[1])
while cgroup_time() < 500_000: pass";

fn the_cpu_time_of_the_cgroup_continues(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    job.run(CGROUP_TIME);
    let mut before = 500_000;
    fixture.back_and_forth("job", 2, |_| {
        let now: u64 = job.run("cgroup_time()").parse().unwrap();
        assert!(now > std::mem::replace(&mut before, now), "{now}");
    });
}

const KEPT_STATE: &str = "
fcntl.fcntl(os.open('/usr', os.O_RDONLY), fcntl.F_NOTIFY, fcntl.DN_RENAME)
udp6, raw = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM), socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_ICMP)
udp6.setsockopt(socket.IPPROTO_IPV6, 24, 1280)";

const QUEUED_REQUEST: &str = "
server, waiting = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
server.bind(b'\\0backend'), server.listen(), waiting.connect(b'\\0backend'), waiting.send(b'request')";

fn kept_state_causes_no_warning(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    job.run(KEPT_STATE);
    for target in ["B", "A"] {
        let said = expect(fixture, "A", &["move", "job", target], 0);
        assert!(["F_NOTIFY", "IPV6_MTU", "raw"].iter().all(|warning| !said.contains(warning)), "{said}");
    }
}

/// Counts how often a sleeping thread has been stopped.
const BYSTANDER: &str = "
import threading
bystander = threading.Thread(target=threading.Event().wait, daemon=True)
bystander.start()
def switches(): return int(open(f'/proc/self/task/{bystander.native_id}/status').read().split('voluntary_ctxt_switches:')[1].split()[0])";

fn a_queued_unix_request_does_not_repeat_the_freeze(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    job.run(BYSTANDER);
    let [without, with] = [("plain", "pass"), ("queued", QUEUED_REQUEST)].map(|(name, preparation)| {
        job.run(preparation);
        job.run("before = switches()");
        expect(fixture, "A", &["checkpoint", "job", "-o", &fixture.path(name), "--leave-running"], 0);
        job.run("switches() - before").parse::<u32>().expect("a count")
    });
    assert!(with < without + 10, "{with} context switches with the request, {without} without");
    for target in ["B", "A"] {
        expect(fixture, "A", &["move", "job", target], 0);
    }
    assert_eq!(job.run("server.accept()[0].recv(9)"), "b'request'");
}

/// A thread counts in a sysctl that the pause doesn't normally read, and fails if that falls behind.
const CHANGING_SYSCTL: &str = "
import threading
path, stop, lost = '/proc/sys/net/ipv4/conf/lo/tag', threading.Event(), []
def count():
    for number in range(1, 1 << 30):
        with open(path, 'w') as file: file.write(str(number))
        is_last = stop.wait(0.005)
        with open(path) as file: lost.extend([number] * (int(file.read()) != number))
        if is_last: return
counter = threading.Thread(target=count)
counter.start()";

fn a_sysctl_that_changes_during_a_migration_is_kept(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    job.run(CHANGING_SYSCTL);
    for target in ["B", "A", "B"] {
        let said = expect(fixture, "A", &["move", "job", target], 0);
        assert!(!said.contains("was lost"), "{said}");
    }
    assert_eq!(job.run("stop.set(); counter.join(); lost"), "[]");
}

fn tc_rules_prevent_a_migration_until_the_remedy_is_applied(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    for (qdisc, target) in [("lo root pfifo", "B"), ("eth0 clsact", "A")] {
        assert_eq!(job.run(&format!("os.system('/usr/sbin/tc qdisc add dev {qdisc}')")), "0");
        let refusal = expect(fixture, "A", &["move", "job", target], 3);
        let remedy = refusal.lines().find_map(|line| line.split_once("run on the job's node: "));
        fixture.sh("A", remedy.unwrap_or_else(|| panic!("{refusal}")).1);
        expect(fixture, "A", &["move", "job", target], 0);
    }
}

fn the_keys_that_a_job_uses_prevent_its_migration(fixture: &Fixture) {
    let [mut job, mut other] = ["job", "other"].map(|name| Python::start(fixture, "A", name, &[]));
    // Keys are machine-wide, so the jobs have a user of their own. They also join new session keyrings.
    for one in [&mut job, &mut other] {
        one.run("libc = ctypes.CDLL(None); os.setuid(54321); libc.syscall(250, 1, None)");
    }
    job.run("for keyring in -2, -3: assert libc.syscall(248, b'user', b'name', b'x', 1, keyring) > 0");
    assert_says(&expect(fixture, "A", &["move", "job", "B"], 3), &["process or thread keyring"]);
    job.run("libc.syscall(250, 7, -2)  # KEYCTL_CLEAR");
    assert_says(&expect(fixture, "A", &["move", "job", "B"], 3), &["session keyring"]);
    job.run("libc.syscall(250, 7, -3); key = libc.syscall(248, b'user', b'name', b'x', 1, -4)");
    job.run("libc.syscall(250, 15, key, 60)  # KEYCTL_SET_TIMEOUT");
    assert_says(&expect(fixture, "A", &["move", "job", "B"], 3), &["keyrings of user 54321"]);
    let said = expect(fixture, "A", &["move", "other", "B"], 0);
    assert!(!said.contains("key"), "{said}");
    job.run("libc.syscall(250, 7, -4)");
    wait_until("the kernel has removed the key", || job.run("'user  ' in open('/proc/keys').read()") == "False");
    fixture.move_job("job", "A", "B");
}

/// Defines `tracked`, which waits until pre-copy has begun. That takes long until `ballast` is cleared.
const PRE_COPY: &str = "
import threading, time
ballast = [os.urandom(128 << 20)]
def tracked():
    while b' uw' not in open('/proc/self/smaps', 'rb').read(): time.sleep(0.01)";

fn a_first_key_that_is_added_during_pre_copy_prevents_the_migration(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    job.run(PRE_COPY);
    job.run("libc = ctypes.CDLL(None); os.setresuid(54322, 54322, 0); libc.prctl(4, 1); libc.syscall(250, 1, None)");
    job.run("def add(): tracked(), libc.syscall(248, b'user', b'late', b'x', 1, -3), ballast.clear()");
    job.run("threading.Thread(target=add).start()");
    assert_says(&expect(fixture, "A", &["move", "job", "B", "--bandwidth", "10MB"], 4), &["session keyring"]);
    assert_eq!(job.run("libc.syscall(250, 10, -3, b'user', b'late', 0) > 0  # KEYCTL_SEARCH"), "True");
}

fn a_sysctl_that_the_node_changes_during_pre_copy_is_kept(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    job.run(PRE_COPY);
    let path = "/proc/sys/net/ipv4/conf/lo/tag";
    let pid = fixture.job("job").pid.expect("a PID");
    std::thread::scope(|scope| {
        scope.spawn(|| expect(fixture, "A", &["move", "job", "B", "--bandwidth", "10MB"], 0));
        job.run("tracked()");
        fixture.sh("A", &format!("nsenter -t {pid} -n sh -c 'echo 7 > {path}'"));
        job.run("ballast.clear()");
    });
    assert_eq!(job.run(&format!("int(open('{path}').read())")), "7");
}

fn legacy_firewall_rules_prevent_a_migration_until_the_remedy_is_applied(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    for change in ["iptables-legacy -A INPUT -p udp -j DROP", "ip6tables-legacy -P FORWARD DROP"] {
        assert_eq!(job.run(&format!("os.system('/usr/sbin/{change}')")), "0");
        let refusal = expect(fixture, "A", &["move", "job", "B"], 3);
        let remedy = refusal.lines().find_map(|line| line.split_once("run on the job's node: "));
        fixture.sh("A", remedy.unwrap_or_else(|| panic!("{refusal}")).1);
    }
    fixture.move_job("job", "A", "B");
}

/// Sets `IP_XFRM_POLICY` to a `struct xfrm_userpolicy_info` for outgoing IPv4 packets.
const SOCKET_POLICY: &str = "
policy, udp = bytearray(168), socket.socket(type=socket.SOCK_DGRAM)
policy[40], policy[160] = socket.AF_INET, 1
udp.setsockopt(socket.IPPROTO_IP, 17, policy)";

fn ipsec_policies_prevent_a_migration(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    let ip = |arguments| format!("assert os.system('ip xfrm policy {arguments}') == 0");
    for (add, remove) in [(&*ip("add dst 10.9.9.9 dir out"), &*ip("flush")), (SOCKET_POLICY, "udp.close()")] {
        job.run(add);
        assert_says(&expect(fixture, "A", &["move", "job", "B"], 3), &["IPsec policy"]);
        job.run(remove);
    }
    fixture.move_job("job", "A", "B");
}

#[test]
fn state_is_kept_refused_or_reported() {
    tests::cases!(
        &Fixture::new();
        the_time_between_migrations_counts_for_a_timeout,
        a_transient_obstacle_is_retried_until_it_is_gone,
        a_directory_that_was_read_to_its_end_can_be_rewound,
        semaphore_operations_are_undone_at_an_exit_after_a_migration,
        pages_that_are_marked_during_a_migration_are_wiped_at_a_fork,
        an_mlock_during_a_migration_is_kept,
        the_peers_of_a_reuseport_group_keep_their_sockets,
        the_cpu_time_of_the_cgroup_continues,
        kept_state_causes_no_warning,
        a_queued_unix_request_does_not_repeat_the_freeze,
        a_sysctl_that_changes_during_a_migration_is_kept,
        tc_rules_prevent_a_migration_until_the_remedy_is_applied,
        the_keys_that_a_job_uses_prevent_its_migration,
        a_first_key_that_is_added_during_pre_copy_prevents_the_migration,
        a_sysctl_that_the_node_changes_during_pre_copy_is_kept,
        legacy_firewall_rules_prevent_a_migration_until_the_remedy_is_applied,
        ipsec_policies_prevent_a_migration,
    );
}

#[test]
fn a_limit_is_kept_or_prevents_the_migration() {
    const CAP_SYS_RESOURCE: u32 = 24;
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &[]);
    fixture.sh("B", &format!("prlimit --msgqueue=5000 --pid {}", fixture.daemon("B")));
    let set = |hard| format!("import resource; resource.setrlimit(resource.RLIMIT_MSGQUEUE, (4000, {hard}))");
    job.run(&set(9000));
    let own = sys::proc::Proc::own().status(sys::proc::Task::Process(std::process::id())).expect("its status");
    let mut expected = "(4000, 9000)";
    if own.effective >> CAP_SYS_RESOURCE & 1 == 0 {
        assert_says(&expect(&fixture, "A", &["move", "job", "B"], 3), &["RLIMIT_MSGQUEUE is 9000", "LimitMSGQUEUE="]);
        job.run(&set(5000));
        expected = "(4000, 5000)";
    }
    fixture.back_and_forth("job", 1, |_| assert_eq!(job.run("resource.getrlimit(resource.RLIMIT_MSGQUEUE)"), expected));
}
