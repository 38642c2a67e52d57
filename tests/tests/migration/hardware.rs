//! A job sees no sign of a steady time stamp counter, and stays on the CPUs that were possible at its start.

use serde_json::json;
use tests::cli::words;
use tests::python::Python;
use tests::{Fixture, Setup, image};

const CPU: &str = "/sys/devices/system/cpu";
/// Prints the signs of the counter, and the CPUs that are possible, online, described and allowed.
const DESCRIBE: &str = "cd /sys/devices/system
echo signs=$(cat /proc/cpuinfo clocksource/clocksource0/[ac]*_clocksource | grep -c -e '^flags.*_tsc\\b' -e '^tsc')
cat cpu/possible cpu/online; grep -c ^processor /proc/cpuinfo; sed -n 's/Cpus_allowed_list:.//p' /proc/self/status";
const ON_ONE_CPU: &str = "signs=0\n0\n0\n1\n0\n";

fn exec(fixture: &Fixture, job: &str, script: &str) -> String {
    fixture.migd_output("A", &["exec", job, "--", "sh", "-ec", script])
}

fn open_covers_and_sandboxes_migrate(fixture: &Fixture) {
    const SANDBOX: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups unshare -Urmpnf --mount-proc \
                           sh -c 'mount -t sysfs sysfs /sys && echo $$ $(ls /sys/class/net/lo/mtu)'";
    let mut job = Python::start(fixture, "A", "plain", &["--possible-cpus", "4096"]);
    job.run(&format!(
        "import subprocess
files = [open(path, 'rb', 0) for path in ('/proc/cpuinfo', '{CPU}/possible')]
files[0].read(3)
clone = subprocess.Popen(['unshare', '-Urm', 'sh', '-c', 'exec 3</proc/cpuinfo; echo; exec sleep 1000'], stdout=-1)
clone.stdout.readline()"
    ));
    let own = "import os; print(os.sched_getaffinity(0))";
    let allowed = fixture.sh("A", &format!("python3 -c '{own}'"));
    let check = |job: &mut Python| {
        let seen = exec(fixture, "plain", DESCRIBE);
        assert!(seen.starts_with("signs=0\n0-4095\n"), "{seen}");
        assert_eq!(job.run("os.sched_getaffinity(0)"), allowed.trim());
        assert_eq!(job.run("files[0].tell(), os.pread(files[1].fileno(), 9, 0)"), "(3, b'0-4095\\n')");
        let in_clone = "open(f'/proc/{clone.pid}/root/proc/cpuinfo').read() == open('/proc/cpuinfo').read()";
        assert_eq!(job.run(in_clone), "True");
        assert_eq!(exec(fixture, "plain", SANDBOX), "1 /sys/class/net/lo/mtu\n");
    };
    check(&mut job);
    fixture.back_and_forth("plain", 1, |_| check(&mut job));
}

fn containers_have_covers_and_no_spare_mounts(fixture: &Fixture) {
    let image = image::build(fixture, "app", "touch new", json!({}));
    let migd = |line: &str, more: &[&str]| fixture.migd_output("A", &words(line, more));
    let main = ["exec 3</proc/cpuinfo 4</sys/devices/system/cpu/possible; echo ready; exec sleep 1000"];
    migd(&format!("run -d --name box --possible-cpus 1 --image {image} sh -c"), &main);
    fixture.wait_for_log("A", "box", "ready");
    let check = |container| {
        assert_eq!(exec(fixture, container, DESCRIBE), ON_ONE_CPU);
        let whole = "awk '$4 == \"/\" && / - (proc|sysfs) / { print $5 }' /proc/self/mountinfo | sort";
        assert_eq!(exec(fixture, container, whole), "/proc\n/sys\n");
    };
    check("box");
    fixture.back_and_forth("box", 1, |_| check("box"));
    migd(&format!("run -d --job box --name side --image {image} sh -c"), &main);
    fixture.back_and_forth("box", 1, |_| ["box", "box/side"].into_iter().for_each(check));
}

#[test]
fn the_counter_is_hidden() {
    tests::cases!(&Fixture::new(); open_covers_and_sandboxes_migrate, containers_have_covers_and_no_spare_mounts);
}

#[test]
fn a_job_stays_on_its_possible_cpus_on_larger_nodes() {
    let fixture = Setup::default().nodes(3).unkind().up();
    let list = fixture.path("possible");
    fixture.sh("A", &format!("echo 0 >{list}; mount --bind {list} {CPU}/possible"));
    let mut job = Python::start(&fixture, "A", "small", &[]);
    job.run("import subprocess; child = subprocess.Popen(['sleep', '1000'])");
    for (from, to) in [("A", "B"), ("B", "C")] {
        fixture.move_job("small", from, to);
        assert_eq!(job.run("os.sched_getaffinity(0), os.sched_getaffinity(child.pid)"), "({0}, {0})");
        job.run("for process in 0, child.pid: os.sched_setaffinity(process, range(1024))");
        assert_eq!(job.run("os.sched_getaffinity(0), os.sched_getaffinity(child.pid)"), "({0}, {0})");
        assert_eq!(job.run("subprocess.getstatusoutput('taskset -c 1 true')[0]"), "1");
        assert_eq!(job.run(&format!("subprocess.getoutput('cat {CPU}/possible; nproc').split()")), "['0', '1']");
        assert_eq!(exec(&fixture, "small", DESCRIBE), ON_ONE_CPU);
    }
}
