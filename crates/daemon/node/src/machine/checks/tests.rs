//! Each test case injects one fault into the files of a healthy fake machine.

use std::fs;
use std::path::Path;

use super::*;

/// (file below the root, content)
const HEALTHY_FILES: &[(&str, &str)] = &[
    ("proc/self/status", "Name:\tmigd\nCapEff:\t000001ffffffffff\nSeccomp:\t0\nSeccomp_filters:\t0\n"),
    (
        "proc/self/limits",
        "Limit  Soft Limit  Hard Limit  Units\nMax open files            1024                 524288               files\n",
    ),
    ("proc/self/smaps", "VmFlags: rd wr mr mw me ac\n"),
    ("proc/self/mounts", "/dev/sda1 / ext4 rw 0 0\ntmpfs /run tmpfs rw 0 0\n"),
    ("proc/self/net/ipv6_route", ""),
    ("proc/loadavg", "0.10 0.20 0.30 1/400 12345\n"),
    ("proc/meminfo", "MemTotal:       16000000 kB\nMemFree:         100000 kB\nMemAvailable:    9000000 kB\n"),
    ("proc/self/ns/mnt", ""),
    ("proc/self/ns/net", ""),
    ("proc/self/ns/uts", ""),
    ("proc/self/ns/ipc", ""),
    ("proc/self/ns/pid", ""),
    ("proc/sys/user/max_net_namespaces", "96356\n"),
    ("proc/sys/kernel/ostype", "Linux\n"),
    ("proc/sys/kernel/seccomp/actions_avail", "kill_process kill_thread trap errno user_notif trace log allow\n"),
    ("proc/sys/kernel/yama/ptrace_scope", "1\n"),
    ("proc/sys/kernel/pid_max", "32768\n"),
    ("proc/sys/fs/file-nr", "2000\t0\t9223372036854775807\n"),
    ("proc/sys/fs/nr_open", "1048576\n"),
    ("proc/self/net/dev", "Inter-|\n face |bytes\n    lo: 0 0\n  eth0: 7 7\n  mig0: 7 7\n"),
    ("dev/net/tun", ""),
    ("dev/fuse", ""),
    ("state/control.sock", ""),
];

struct Fake {
    root: tempfile::TempDir,
    machine: Machine,
}

impl Fake {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        let abilities = Abilities { release: "6.12.0".into(), tracks_writes: true, bpf: Ok(()) };
        let properties = "LoadState=loaded\nKillMode=process\nOOMPolicy=continue\n".to_owned();
        let unit = Some(Unit { name: "migd.service".into(), properties });
        let (proc, dev, state) = (at("proc"), at("dev"), Some(at("state")));
        let fake = Self { machine: Machine { proc, dev, state, abilities, unit }, root };
        HEALTHY_FILES.iter().for_each(|(path, content)| fake.write(path, content));
        fake.open_state(0o700);
        fake
    }

    fn write(&self, path: &str, content: &str) {
        let path = self.root.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    fn open_state(&self, mode: u32) {
        let state = self.machine.state.as_ref().unwrap();
        fs::create_dir_all(state).unwrap();
        fs::set_permissions(state, std::os::unix::fs::PermissionsExt::from_mode(mode)).unwrap();
    }

    fn remove(&self, path: &str) {
        fs::remove_file(self.root.path().join(path)).unwrap();
    }
}

type Plant = fn(&mut Fake);

/// (function that injects the fault, expected text of the finding, expected text of its remedy, what it prevents)
const FAULTS: &[(Plant, &str, &str, Option<Prevented>)] = &[
    (
        |fake| fake.machine.abilities.tracks_writes = false,
        "the kernel (6.12.0) can't track dirty pages",
        "boot Linux 6.7",
        None,
    ),
    (
        |fake| fake.write("proc/sys/kernel/seccomp/actions_avail", "kill trap errno trace allow"),
        "no seccomp notifications",
        "CONFIG_SECCOMP_FILTER",
        Some(Prevented::Daemon),
    ),
    (|fake| fake.machine.abilities.bpf = Err("Operation not permitted".into()), "eBPF", "CAP_BPF", None),
    (|fake| fake.remove("dev/net/tun"), "net/tun can't be opened", "modprobe tun", Some(Prevented::Daemon)),
    (|fake| fake.remove("dev/fuse"), "fuse can't be opened", "modprobe fuse", None),
    (|fake| fake.remove("proc/self/ns/pid"), "no pid namespaces", "CONFIG_PID_NS", Some(Prevented::Daemon)),
    (
        |fake| fake.write("proc/sys/user/max_net_namespaces", "0"),
        "only 0 net namespaces",
        "sysctl -w user.max_net_namespaces=",
        Some(Prevented::Run),
    ),
    (
        |fake| fake.write("proc/self/status", "CapEff:\t00000000a80425fb\nSeccomp:\t0\n"),
        "migd lacks CAP_NET_ADMIN, CAP_SYS_PTRACE, CAP_SYS_ADMIN",
        "run it as root",
        Some(Prevented::Daemon),
    ),
    (
        |fake| fake.write("proc/self/status", "CapEff:\t000001ffffffffff\nSeccomp:\t2\n"),
        "under a seccomp filter",
        "SystemCallFilter=",
        Some(Prevented::Move),
    ),
    (|fake| fake.write("proc/sys/fs/nr_open", "4096"), "open only 4096 files", "fs.nr_open=1048576", None),
    (
        |fake| fake.machine.unit.as_mut().unwrap().properties = "KillMode=control-group\nOOMPolicy=continue".into(),
        "migd.service has KillMode=control-group",
        "KillMode=process",
        None,
    ),
    (
        |fake| fake.machine.unit.as_mut().unwrap().properties = "KillMode=process\nOOMPolicy=stop".into(),
        "OOMPolicy=stop",
        "OOMPolicy=continue",
        None,
    ),
    (
        |fake| fake.write("proc/sys/kernel/yama/ptrace_scope", "3"),
        "ptrace_scope is 3",
        "grep -r ptrace_scope",
        Some(Prevented::Move),
    ),
    (|fake| fake.write("proc/loadavg", "9 9 9 1/32000 4"), "32000 of 32768 PIDs", "sysctl -w kernel.pid_max=", None),
    (|fake| fake.write("proc/sys/fs/file-nr", "99000\t0\t100000"), "99000 of 100000 files", "fs.file-max=", None),
    (
        |fake| fake.machine.state = Some("/proc/self/nothing".into()),
        "can't be written",
        "another --state",
        Some(Prevented::Daemon),
    ),
    (|fake| fake.open_state(0o770), "users other than root can write to", "chmod 700", Some(Prevented::Daemon)),
    (|fake| fake.open_state(0o755), "users other than root can read", "chmod 700", None),
    (
        |fake| {
            let place = fake.root.path().display().to_string();
            fake.write("proc/self/mounts", &format!("/dev/sda1 / ext4 rw 0 0\ntmpfs {place} tmpfs rw 0 0\n"));
        },
        "is in memory",
        "/var/lib/migd",
        None,
    ),
    (
        |fake| fake.write("proc/meminfo", "MemTotal: 16000000 kB\nMemAvailable: 90000 kB\n"),
        "of memory are free",
        "migd move JOB NODE",
        None,
    ),
];

#[test]
fn a_healthy_machine_has_no_findings() {
    assert_eq!(examine(&Fake::new().machine), []);
}

#[test]
fn each_injected_fault_yields_one_finding_with_its_remedy() {
    for (plant, what, remedy, prevents) in FAULTS {
        let mut fake = Fake::new();
        plant(&mut fake);
        let findings = examine(&fake.machine);
        let [finding] = &findings[..] else { panic!("{what}: {findings:#?}") };
        assert!(finding.what.contains(what) && finding.remedy.contains(remedy), "{what}: {finding:#?}");
        assert_eq!(finding.prevents, *prevents, "{what}");
        let error = refusal(finding);
        assert!(error.message.starts_with(&finding.what) && error.hint.unwrap().contains(remedy));
    }
}

#[test]
fn findings_are_sorted_by_severity_and_unreadable_files_are_ignored() {
    let fake = Fake::new();
    fake.write("proc/sys/fs/nr_open", "4096");
    fake.write("proc/self/status", "CapEff:\t000001ffffffffff\nSeccomp:\t2\n");
    fake.remove("dev/net/tun");
    let prevents: Vec<_> = examine(&fake.machine).iter().map(|finding| finding.prevents).collect();
    assert_eq!(prevents, [Some(Prevented::Daemon), Some(Prevented::Move), None]);

    let mut bare = Fake::new();
    bare.machine.proc = Path::new("/nowhere").into();
    assert_eq!(examine(&bare.machine), []);
}
