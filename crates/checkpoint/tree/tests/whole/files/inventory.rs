//! The inventory of a job's files, and the target's checks of files that the caller hasn't settled.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use checkpoint::{HeldFile, Mismatch, Offer, Usage};
use checkpoint_sandbox::files::requirements::Role;
use libtest_mimic::Trial;

use crate::ensure;
use crate::support::disks::Disks;
use crate::support::{Outcome, trial};

pub fn trials() -> Vec<Trial> {
    vec![
        trial("inventory::the_running_job_and_its_image_list_the_same_files", everything),
        trial("inventory::paths_are_translated_from_a_chroot_and_a_mount_namespace", translated),
        trial("inventory::files_that_differ_at_the_target_are_refused_unless_settled", mismatches),
        trial("inventory::an_offer_reads_the_clocks_last", clocks),
        trial("inventory::an_offer_breaks_no_lease", lease),
        trial("inventory::a_watch_on_a_file_system_without_handles_is_refused", proc_watch),
        trial("inventory::a_checkpoint_notices_a_file_that_was_changed_since", checkpointed),
        trial("inventory::a_written_file_whose_name_is_not_found_needs_shared_storage", name_not_found),
    ]
}

const EVERYTHING: &str = "
for name in 'watched half whole untouched deleted removed thread fifo'.split():
    os.mkdir(name)
keep = [os.open(write(b'read \\xff', b'x'), os.O_RDONLY), os.open(write('path', b'x'), os.O_PATH)]
keep += [os.open(write('both', b'x'), mode) for mode in (os.O_RDWR, os.O_RDONLY, os.O_WRONLY)]
keep += [open(write('log', b''), 'a'), open('/dev/null'), open('/proc/self/stat'), open('/dev/shm/own', 'w')]
os.dup2(os.open(write('errors', b''), os.O_WRONLY | os.O_APPEND), 2)
keep += [mapped(write('private', b'x'), RW, PRIVATE), mapped(write('shared', b'x'), R, SHARED, os.O_RDONLY)]
keep += [mapped(write('may write', b'x'), R, SHARED), os.memfd_create('memory'), mmap.mmap(-1, 4096)]
os.truncate(write('large', b''), 65 << 20)
keep += [mapped('large', R, PRIVATE)]
for number in range(9):
    write(f'half/{number}', b'')
keep += [os.open(name, os.O_RDONLY) for name in ('half', 'whole', 'untouched')]
buffer = ctypes.create_string_buffer(100)
libc.syscall(217, keep[-3], buffer, 100)
while libc.syscall(217, keep[-2], buffer, 100) > 0:
    pass
libc.inotify_add_watch(libc.inotify_init(), b'watched', 0x100)
os.mkfifo('fifo/pipe')
keep += [os.open('fifo/pipe', os.O_RDWR), open('deleted/file', 'w'), socket.socket(socket.AF_UNIX)]
os.unlink('deleted/file')
keep[-1].bind('socket')
os.mkdir('removed/directory')
keep += [os.open('removed/directory', os.O_RDONLY)]
os.rmdir('removed/directory')
keep += socket.socketpair()
with open(write('in flight', b''), 'r+') as file:
    socket.send_fds(keep[-1], [b'x'], [file.fileno()])
moved = threading.Event()
def elsewhere():
    libc.unshare(0x200)
    os.chdir('thread')
    moved.set()
    time.sleep(1000)
threading.Thread(target=elsewhere, daemon=True).start()
moved.wait()
";

/// Compares the entries below the data directory.
fn expect_entries(disks: &Disks, files: &[HeldFile], expected: &[(&[u8], Usage)]) -> Outcome {
    let below = files.iter().filter_map(|file| Some((file.path.strip_prefix(&disks.data).ok()?, file.usage)));
    let found = Vec::from_iter(below);
    let expected = Vec::from_iter(expected.iter().map(|(path, usage)| (Path::new(OsStr::from_bytes(path)), *usage)));
    ensure!(found == expected, "found {found:?}\nexpected {expected:?}");
    Ok(())
}

fn everything() -> Outcome {
    let mut disks = Disks::start(EVERYTHING)?;
    let held = disks.attach()?.held_files()?;
    let directory = |is_half_read| Usage::Directory { is_half_read };
    let expected: &[(&[u8], Usage)] = &[
        (b"", Usage::WorkingDirectory),
        (b"both", Usage::Read),
        (b"both", Usage::Write),
        (b"deleted", Usage::Parent),
        (b"errors", Usage::Append { is_stdio: true }),
        (b"fifo/pipe", Usage::Fifo),
        (b"half", directory(true)),
        (b"in flight", Usage::Write),
        (b"large", Usage::Mapped { is_identified: false }),
        (b"log", Usage::Append { is_stdio: false }),
        (b"may write", Usage::Write),
        (b"path", Usage::Read),
        (b"private", Usage::Mapped { is_identified: true }),
        (b"read \xff", Usage::Read),
        (b"removed", Usage::Parent),
        (b"shared", Usage::MappedShared),
        (b"socket", Usage::Socket),
        (b"thread", Usage::WorkingDirectory),
        (b"untouched", directory(false)),
        (b"watched", Usage::Watched),
        (b"whole", directory(false)),
    ];
    expect_entries(&disks, &held, expected)?;
    let is_foreign = |file: &&HeldFile| ["/dev", "/proc", "/sys"].iter().any(|top| file.path.starts_with(top));
    ensure!(!held.iter().any(|file| is_foreign(&file)), "{held:?}");
    let dumped = disks.migrate()?;
    ensure!(dumped == held, "dumped {dumped:?}\nheld {held:?}");
    Ok(())
}

/// A child binds a directory in a mount namespace of its own; then the parent changes its root directory.
const TRANSLATED: &str = "
for name in 'source place jail'.split():
    os.mkdir(name)
ready, done = os.pipe()
if os.fork() == 0:
    assert libc.unshare(0x20000) == 0 and libc.mount(None, b'/', None, 0x44000, None) == 0
    assert libc.mount(b'source', b'place', None, 0x1000, None) == 0
    keep = [open('place/open', 'w'), mapped(write('place/mapped', b'x'), RW, SHARED)]
    os.chdir('place')
    os.write(done, b'x')
    time.sleep(1000)
os.read(ready, 1)
os.chroot('jail')
os.chdir('/')
memory = mapped(write('/jailed', b'x'), RW, SHARED)
";

fn translated() -> Outcome {
    let mut disks = Disks::start(TRANSLATED)?;
    let held = disks.attach()?.held_files()?;
    let directory = Usage::Directory { is_half_read: false };
    let expected: &[(&[u8], Usage)] = &[
        (b"jail", Usage::WorkingDirectory),
        (b"jail/jailed", Usage::Write),
        (b"place", directory),
        (b"source", Usage::WorkingDirectory),
        (b"source", directory),
        (b"source/mapped", Usage::Write),
        (b"source/open", Usage::Write),
    ];
    expect_entries(&disks, &held, expected)?;
    let dumped = disks.migrate()?;
    ensure!(dumped == held, "dumped {dumped:?}\nheld {held:?}");
    disks.execute("memory[0] = b'y'")?;
    disks.expect("read('/jailed')", "b'y'")
}

const CHECKED: &str = "
keep = [open(write('read', b'same size')), open(write('written', b'data'), 'r+'), open(write('log', b''), 'a')]
keep += [mapped(write('mapped', b'data'), RW, SHARED), open(write(b'\\xff', b'data'), 'r+')]
os.truncate(write('large', b''), 65 << 20)
keep += [open('large')]
";

fn codes(disks: &Disks, offer: &Offer) -> Result<Vec<&'static str>, Box<dyn std::error::Error>> {
    // Serialize and parse the offer, as the transport does.
    let offer = Offer::from_bytes(&rmp_serde::to_vec_named(offer)?)?;
    Ok(offer.mismatches_in(&disks.target_sandbox(&offer)?).iter().map(Mismatch::code).collect())
}

fn mismatches() -> Outcome {
    let disks = Disks::start(CHECKED)?;
    let offer = disks.attach()?.offer()?;
    let found = codes(&disks, &offer)?;
    ensure!(found == ["missing_file"; 6], "{found:?}");
    // Outside a sandbox, the mount point is empty.
    ensure!(offer.mismatches().len() == 6, "{:?}", offer.mismatches());

    disks.copy()?;
    fs::write(disks.target.join("read"), "SAME SIZE")?;
    fs::File::options().write(true).open(disks.target.join("large"))?.write_all_at(b"x", (65 << 20) - 1)?;
    // A copy with the same size and time doesn't get the job's later writes either.
    let modified = fs::metadata(disks.source.join("written"))?.modified()?;
    fs::File::open(disks.target.join("written"))?.set_modified(modified)?;
    let found = codes(&disks, &offer)?;
    ensure!(found == ["file_content", "file_content", "other_file", "other_file", "other_file"], "{found:?}");
    let refused = disks.begin(|_| ()).err().ok_or("the offer was accepted")?.to_string();
    ensure!(refused.contains("/large differs in content"), "{refused}");

    let (mut source, data) = (disks.attach()?, disks.data.clone());
    source.settle_files(move |path| path.starts_with(&data));
    let offer = source.offer()?;
    let has_written = offer.files.iter().any(|file| matches!(file.role, Role::Written | Role::Log));
    ensure!(!has_written && codes(&disks, &offer)?.is_empty(), "{offer:?}");
    Ok(())
}

/// The target continues the job's clocks from the offer, so an early reading would set them back.
fn clocks() -> Outcome {
    let disks = Disks::start(CHECKED)?;
    let now_ns = || sys::process::clock_ns(sys::libc::CLOCK_REALTIME);
    let (mut source, settled_ns) = (disks.attach()?, Arc::new(AtomicI64::new(0)));
    let last_ns = Arc::clone(&settled_ns);
    source.settle_files(move |_| {
        last_ns.store(now_ns(), Ordering::Relaxed);
        true
    });
    let offered_ns = source.offer()?.clocks.realtime_ns;
    ensure!(offered_ns >= settled_ns.load(Ordering::Relaxed), "the clocks were read before the files");
    Ok(())
}

fn lease() -> Outcome {
    let mut disks = Disks::start(
        "import fcntl\nfile = open(write('leased', b'x'))\nfcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)",
    )?;
    disks.attach()?.offer()?;
    disks.expect("fcntl.fcntl(file, fcntl.F_GETLEASE) == fcntl.F_WRLCK", "True")
}

fn proc_watch() -> Outcome {
    let disks = Disks::start("assert libc.inotify_add_watch(libc.inotify_init(), b'/proc/uptime', 0x2) == 1")?;
    let blockers = disks.attach()?.blockers(&disks.job.streams)?;
    ensure!(blockers.iter().any(|blocker| blocker.cause.code() == "inotify_watch_unresolvable"), "{blockers:?}");
    Ok(())
}

fn checkpointed() -> Outcome {
    let mut disks = Disks::start(CHECKED)?;
    disks.target = disks.source.clone();
    let mut offer = disks.attach()?.offer()?;
    disks.execute("os.write(keep[1].fileno(), b'written before the freeze')")?;
    offer.stopped_ns = Some(offer.clocks.realtime_ns);
    let found = codes(&disks, &offer)?;
    ensure!(found.is_empty(), "{found:?}");
    fs::write(disks.source.join("read"), "SAME SIZE")?;
    let later = std::time::SystemTime::now() + std::time::Duration::from_secs(1);
    fs::File::open(disks.source.join("read"))?.set_modified(later)?;
    let found = codes(&disks, &offer)?;
    ensure!(found == ["file_content"], "{found:?}");
    Ok(())
}

fn name_not_found() -> Outcome {
    // The search stays on one file system, of which the job sees only the data directory.
    let memory = tempfile::tempdir_in("/dev/shm")?;
    let mut disks = Disks::start_on(memory.path(), "file = os.open(write('file', b'old'), os.O_RDWR)")?;
    let hidden = memory.path().join("hidden");
    fs::rename(disks.source.join("file"), disks.source.join("renamed"))?;
    fs::hard_link(disks.source.join("renamed"), &hidden)?;
    fs::remove_file(disks.source.join("renamed"))?;
    let held = disks.attach()?.held_files()?;
    expect_entries(&disks, &held, &[(b"", Usage::WorkingDirectory), (b"", Usage::HardLink)])?;
    let refused = disks.begin_copying().err().ok_or("a copy was accepted")?.to_string();
    ensure!(refused.contains("remaining hard link wasn't found"), "{refused}");
    let found = codes(&disks, &disks.attach()?.offer()?)?;
    ensure!(found == ["hard_link"], "{found:?}");

    disks.target = disks.source.clone();
    let migration = disks.begin(|_| ())?;
    let dumped = disks.finish(migration, |_| Ok(()))?;
    ensure!(dumped == held, "dumped {dumped:?}\nheld {held:?}");
    disks.expect("os.write(file, b'new'), os.listdir()", "(3, [])")?;
    ensure!(fs::read(&hidden)? == b"new", "the write is lost");

    disks.execute("memory = mapped(f'/proc/self/fd/{file}', RW, SHARED)")?;
    let obstacles = disks.job.obstacles()?;
    ensure!(obstacles.len() == 1 && obstacles[0].with_remedy().contains("wasn't found"), "{obstacles:?}");

    // A file that is open read-only is transferred by content, regardless of its size.
    disks.execute("unmap(memory)\nreader = os.open(f'/proc/self/fd/{file}', os.O_RDONLY)\nos.close(file)")?;
    fs::File::options().write(true).open(&hidden)?.write_all_at(&vec![1; 5 << 20], 3)?;
    disks.target = memory.path().join("other");
    fs::create_dir(&disks.target)?;
    disks.migrate()?;
    disks.expect("os.read(reader, 3), os.pread(reader, 9, (5 << 20) + 2)", r"(b'new', b'\x01')")
}
