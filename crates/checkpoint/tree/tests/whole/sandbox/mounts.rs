//! The mounts that a job is configured with.

use std::fs::{self, Permissions};
use std::os::fd::AsFd;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use checkpoint::{Mount, Sandbox, SandboxSpec, Source};
use libtest_mimic::Trial;

use crate::ensure;
use crate::support::node::{expect, on_own_node, python, shell};
use crate::support::{Outcome, command, read_all, trial};

pub fn trials() -> Vec<Trial> {
    vec![
        trial("mounts::sources_are_the_nodes_and_inner_targets_come_last", || on_own_node(order)),
        trial("mounts::a_tmpfs_has_the_owner_and_mode_of_the_covered_directory", || on_own_node(owner_and_mode)),
        trial("mounts::a_bind_is_recursive_and_shows_nothing_hidden", || on_own_node(binds)),
        trial("mounts::ext4_shares_its_superblock", || on_own_node(ext4)),
        trial("mounts::dns_and_syslog_work_with_a_tmpfs_on_run", || on_own_node(services)),
        trial("mounts::the_error_names_the_mount_that_failed", || on_own_node(refusals)),
        trial("mounts::only_changes_by_the_job_are_obstacles", || on_own_node(obstacles)),
    ]
}

/// The output of a script in a new sandbox.
fn in_job(hidden: &[&str], mounts: &[Mount], script: &str) -> Result<String, Box<dyn std::error::Error>> {
    let spec = SandboxSpec { hidden: hidden.iter().map(PathBuf::from).collect(), ..SandboxSpec::default() };
    let mut sandbox = Sandbox::new(spec, mounts, None)?;
    let (launch, output) = command(&["sh", "-c", script])?;
    sandbox.spawn(launch)?;
    Ok(read_all(output)?)
}

fn order() -> Outcome {
    shell("mount --make-rshared /; mkdir -p /srv/t/x /srv/state/v; echo x > /srv/t/x/f; echo v > /srv/state/v/f")?;
    fs::write("/srv/t/covered", "")?;
    symlink("/srv/t", "/srv/link")?;
    // Elsewhere the table has copies of other tests' mounts, which vanish with their mount points.
    let node_mounts = || shell("grep -E '^([^ ]+ ){4}/(srv|proc|sys|dev|etc)?[ /]' /proc/self/mountinfo");
    let before = node_mounts()?;
    let mounts = [
        Mount::bind("/srv/state/v", "/srv/t/x/new/deep"),
        Mount::bind("/srv/t/x", "/srv/link/x").read_only(),
        Mount::bind("/srv/t/x/f", "/srv/t/file"),
        Mount::tmpfs("/srv/t"),
        Mount::tmpfs("/srv/link"),
    ];
    let script = "cd /srv/t; ls -A . /srv/state; cat x/f file x/new/deep/f; touch x/no 2>&-; touch x/new/deep/yes own";
    let seen = in_job(&["/srv/state"], &mounts, script)?;
    ensure!(seen == ".:\nfile\nx\n\n/srv/state:\nx\nx\nv\n", "{seen}");
    let exists = ["/srv/t/x/no", "/srv/state/v/yes", "/srv/t/own"].map(|path| Path::new(path).exists());
    ensure!(exists == [false, true, false], "{exists:?}");
    let _sandbox = Sandbox::new(SandboxSpec::default(), &mounts, None)?;
    ensure!(node_mounts()? == before, "a mount has reached the node");
    Ok(())
}

fn owner_and_mode() -> Outcome {
    fs::create_dir("/run/db")?;
    chown("/run/db", Some(105), Some(107))?;
    fs::set_permissions("/run/db", Permissions::from_mode(0o2775))?;
    let mounts = ["/var/run/db", "/run", "/srv/none"].map(Mount::tmpfs);
    // The second job finds the mount point that the first has created.
    for _ in 0..2 {
        let seen = in_job(&[], &mounts, "stat -c '%u:%g %a' /run /run/db /srv/none")?;
        ensure!(seen == "0:0 755\n105:107 2775\n0:0 1777\n", "{seen}");
    }
    Ok(())
}

fn binds() -> Outcome {
    shell("mkdir -p /srv/a/sub /srv/a/state; mount -t tmpfs sub /srv/a/sub; touch /srv/a/sub/f /srv/a/state/key")?;
    let mounts = [Mount::bind("/srv/a", "/srv/a"), Mount::bind("/srv/a", "/srv/b").read_only()];
    let seen = in_job(&["/srv/a/state"], &mounts, "touch /srv/b/sub/no 2>&-; find /srv/a /srv/b -type f")?;
    ensure!(seen == "/srv/a/sub/f\n/srv/b/sub/f\n", "{seen}");
    Ok(())
}

fn ext4() -> Outcome {
    // The kernel creates a loop device when none is free, and only devtmpfs shows the new one.
    shell("mount -t devtmpfs dev /dev")?;
    // The loop device is released with the trial's mount namespace.
    let device = shell(
        "cd /srv; truncate -s 8M image; mkfs.ext4 -q image; mkdir daemon
         mount -o loop,discard,noinit_itable image daemon; echo first > daemon/f; findmnt -no SOURCE daemon",
    )?;
    let mounts = [Mount::ext4(device.trim(), "/srv/rw"), Mount::ext4(device.trim(), "/srv/ro").read_only()];
    let seen = in_job(&[], &mounts, "echo second >> /srv/rw/f; (echo no >> /srv/ro/f) 2>&-; cat /srv/ro/f")?;
    ensure!(seen == "first\nsecond\n" && fs::read_to_string("/srv/daemon/f")? == seen, "{seen}");
    Ok(())
}

fn services() -> Outcome {
    shell(
        "mkdir -p /run/systemd/journal /run/systemd/resolve; echo old > /run/systemd/resolve/stub.conf; touch /run/pid
         ln -s systemd/resolve/stub.conf /run/resolv.conf; rm /etc/resolv.conf; ln -s ../run/resolv.conf /etc/resolv.conf
         ln -s /run/systemd/journal/dev-log /dev/log",
    )?;
    drop(UnixDatagram::bind("/run/systemd/journal/dev-log")?);
    let mut sandbox = Sandbox::new(SandboxSpec::default(), &[Mount::tmpfs("/run")], None)?;
    // The logger restarts after the job has started.
    fs::remove_file("/run/systemd/journal/dev-log")?;
    let logger = UnixDatagram::bind("/run/systemd/journal/dev-log")?;
    let script = "cat /etc/resolv.conf; test -e /run/pid || python3 -Sc 'import syslog; syslog.syslog(\"hello\")'";
    let (launch, output) = command(&["sh", "-c", script])?;
    sandbox.spawn(launch)?;
    let seen = read_all(output)?;
    ensure!(seen == "old\n", "{seen}");
    ensure!(sys::fd::bytes_waiting(logger.as_fd())? > 0, "nothing was logged");
    Ok(())
}

fn obstacles() -> Outcome {
    shell("mount --make-rshared /; mkdir -p /srv/a/late")?;
    let mut job = python(&[Mount::bind("/srv/a", "/run/a"), Mount::tmpfs("/run/t")], "")?;
    shell("mv /srv/a /srv/renamed; mount -t tmpfs late /srv/renamed/late")?;
    ensure!(job.obstacles()?.is_empty(), "{:?}", job.obstacles()?);
    expect(&mut job, "os.system('mount -t tmpfs own /run/a/late && umount /run/t')", "0")?;
    let blockers = Source::attach(&job.sandbox)?.blockers(&job.streams)?;
    let found: Vec<_> = blockers.iter().map(|blocker| (blocker.what.as_str(), blocker.cause.code())).collect();
    ensure!(found == [("mount /run/a/late", "mounted_by_job"), ("mount /run/t", "mount_lost")], "{found:?}");
    Ok(())
}

fn refusals() -> Outcome {
    for (mounts, words) in [
        (vec![Mount::bind("/srv/none", "/srv/x")], "mounting /srv/none on /srv/x: No such file"),
        (vec![Mount::tmpfs("relative")], "isn't an absolute path"),
        (vec![Mount::tmpfs("/")], "would cover the job's own /proc"),
        (vec![Mount::bind("/srv", "/dev")], "would cover the job's own /dev/shm"),
        (vec![Mount::tmpfs("/run"), Mount::bind("/srv", "/var/run")], "another mount on /run"),
    ] {
        let error = Sandbox::new(SandboxSpec::default(), &mounts, None).err().ok_or("the sandbox was created")?;
        ensure!(error.to_string().contains(words), "{error}");
    }
    Ok(())
}
