//! Jobs whose files are copied by the caller, and therefore change on the target until the restore.

use std::fs;

use checkpoint::{HeldFile, Usage};
use libtest_mimic::Trial;

use crate::ensure;
use crate::support::disks::Disks;
use crate::support::{Outcome, trial};

pub fn trials() -> Vec<Trial> {
    vec![
        trial("copied_files::mappings_refer_to_the_files_of_the_last_round", mappings),
        trial("copied_files::private_pages_of_a_truncated_file_are_dropped", truncated),
        trial("copied_files::a_forked_child_keeps_its_private_pages", forked),
        trial("copied_files::a_file_that_is_first_mapped_during_pre_copy_may_be_copied_last", late),
        trial("copied_files::a_program_and_its_library_live_in_the_copied_directory", program),
        trial("copied_files::a_job_that_creates_maps_renames_and_unlinks_never_aborts", churn),
        trial("copied_files::a_bind_mount_shows_the_file_of_the_last_round", bind_mount),
        trial("copied_files::an_unlinked_file_is_restored_by_its_remaining_name", remaining_name),
        trial("copied_files::a_mapped_file_that_differs_keeps_its_content", differing),
        trial("copied_files::a_checkpoint_uses_its_copy_of_a_shared_mapping_only_if_the_file_is_gone", recorded),
        trial("copied_files::a_late_shared_mapping_of_a_large_process_can_still_become_writable", late_writable),
        trial("copied_files::a_directory_stays_at_its_end_on_another_file_system", directory_end),
    ]
}

fn mappings() -> Outcome {
    let mut disks = Disks::start(
        "
shared = mapped(write('shared', b'a' * 8192), RW, SHARED)
private = mapped(write('private', b'a' * 12288), RW, PRIVATE)
private[0], private[4096] = b'p', b'q'
watcher = libc.inotify_init1(os.O_NONBLOCK)
",
    )?;
    disks.copy()?;
    let mut migration = disks.begin_copying()?;
    disks.execute("new = mapped(write('new', b'n' * 4096), RW, PRIVATE)\nnew[1] = b'p'")?;
    disks.execute("os.truncate('shared', 1 << 20)\ngrown = mapped('shared', RW, SHARED)\ngrown[-1] = b'g'")?;
    migration.round()?;
    disks.execute("shared[0] = b's'\nlibc.madvise(ctypes.byref(private, 4096), 4096, mmap.MADV_DONTNEED)")?;
    migration.round()?;
    disks.execute("private[8192] = b'r'\nlibc.inotify_add_watch(watcher, b'.', 0xfff)")?;
    disks.finish(migration, Disks::copy)?;
    disks.expect("libc.read(watcher, ctypes.create_string_buffer(999), 999)\n", "-1")?;
    disks.execute("os.close(watcher)")?;
    for _ in 0..2 {
        disks.expect("private[::4096], new[:2], shared[0], grown[-1]", "(b'par', b'np', b's', b'g')")?;
        disks.execute("shared[1] = os.urandom(1)")?;
        disks.expect("read('shared')[:2] == shared[:2] == grown[:2]", "True")?;
        disks.expect("b'(deleted)' in read('/proc/self/maps')", "False")?;
        disks.migrate()?;
    }
    Ok(())
}

/// Truncation drops the private pages too, and leaves write-protection markers beyond the end of the file.
fn truncated() -> Outcome {
    let mut disks = Disks::start(
        "private = mapped(write('private', b'a' * 16384), RW, PRIVATE)\nctypes.memset(private, 112, 16384)",
    )?;
    disks.copy()?;
    let mut migration = disks.begin_copying()?;
    migration.round()?;
    disks.execute("os.truncate('private', 4096)\nwith open('private', 'ab') as file: file.write(b'b' * 4096)")?;
    disks.finish(migration, Disks::copy)?;
    disks.execute("with open('private', 'r+b') as file: file.seek(4096); file.write(b'c' * 12288)")?;
    disks.expect("private[::4096]", "b'pccc'")
}

const FORKED: &str = "
private = mapped(write('private', b'a' * (4 << 20)), RW, PRIVATE)
ctypes.memset(private, ord('p'), len(private))
(asked, ask), (response, responses) = os.pipe(), os.pipe()
if os.fork() == 0:
    private[0] = b'c'
    while os.write(responses, private[0] + private[4096] + private[-1]):
        os.read(asked, 1)
os.read(response, 3)
private[4096] = b'm'
";

fn forked() -> Outcome {
    let mut disks = Disks::start(FORKED)?;
    disks.migrate()?;
    disks.expect("os.write(ask, b'?') and os.read(response, 3), private[0:4097:4096]", "(b'cpp', b'pm')")
}

/// The caller learns of a file that is first mapped during pre-copy from the image, and only then copies it.
fn late() -> Outcome {
    let mut disks = Disks::start("pass")?;
    fs::write(disks.target.join("outdated"), "old")?;
    let mut migration = disks.begin(|source| source.settle_files(|_| false))?;
    disks.execute("one, other = [mapped(write(name, b'new'), RW, SHARED) for name in ('missing', 'outdated')]")?;
    migration.round()?;
    disks.finish(migration, Disks::copy)?;
    disks.execute("one[0] = other[0] = b'N'")?;
    disks.expect("read('missing'), read('outdated')", "(b'New', b'New')")
}

const PROGRAM: &str = "
import shutil, subprocess
library = next(line.split()[-1] for line in open('/proc/self/maps') if '/libc.so' in line)
shutil.copy(library, '.')
shutil.copy('/bin/cat', '.')
cat = subprocess.Popen('./cat', stdin=-1, stdout=-1, bufsize=0, env={'LD_LIBRARY_PATH': os.getcwd()})
def echo(text):
    cat.stdin.write(text)
    return cat.stdout.read(len(text))
echo(b'started')
";

fn program() -> Outcome {
    let mut disks = Disks::start(PROGRAM)?;
    // The first target has neither file during pre-copy, and the second has copies that the last round opens for
    // writing.
    for _ in 0..2 {
        disks.migrate()?;
        disks.expect("echo(b'alive'), os.path.samefile(f'/proc/{cat.pid}/exe', 'cat')", "(b'alive', True)")?;
        disks.expect("str(os.stat('libc.so.6').st_ino).encode() in read(f'/proc/{cat.pid}/maps').split()", "True")?;
    }
    Ok(())
}

/// Each segment is written through a shared mapping, renamed, checked against its file, and unlinked while it is still
/// mapped.
const CHURN: &str = "
count, failure = 0, None
def churn():
    global count, failure
    segments = []
    try:
        while True:
            count += 1
            name, stamp = f'segment{count}', b'%8d' % count
            shared = mapped(write('new', bytes(8192)), RW, SHARED)
            private = mapped('new', RW, PRIVATE)
            private[4096:4104] = stamp
            os.rename('new', name)
            segments.append((name, stamp, shared, private))
            for name, stamp, shared, private in segments[-4:]:
                shared[:8] = b'%8d' % count
                assert read(name)[:8] == shared[:8] and private[4096:4104] == stamp, name
            if len(segments) > 4:
                os.unlink(segments[-5][0])
            if len(segments) > 8:
                name, stamp, shared, private = segments.pop(0)
                assert int(shared[:8]) == int(stamp) + 3 and private[4096:4104] == stamp, name
                unmap(shared), unmap(private)
    except BaseException as error:
        failure = error
threading.Thread(target=churn, daemon=True).start()
def goes_on():
    until = count + 10
    while count < until and not failure:
        time.sleep(0.001)
    return failure or True
";

fn churn() -> Outcome {
    let mut disks = Disks::start(CHURN)?;
    for _ in 0..6 {
        let mut migration = disks.begin_copying()?;
        (0..3).try_for_each(|_| migration.round())?;
        disks.finish(migration, Disks::copy)?;
        disks.expect("goes_on()", "True")?;
    }
    Ok(())
}

const BIND_MOUNT: &str = "
write('source', b'old'), write('place', b'')
assert libc.unshare(0x20000) == 0 and libc.mount(None, b'/', None, 0x44000, None) == 0
assert libc.mount(b'source', b'place', None, 0x1000, None) == 0
memory = mapped('place', RW, SHARED)
";

fn bind_mount() -> Outcome {
    let mut disks = Disks::start(BIND_MOUNT)?;
    for (byte, expected) in [("b'1'", "(b'1ld', b'1ld')"), ("b'2'", "(b'2ld', b'2ld')")] {
        disks.migrate()?;
        disks.execute(&format!("memory[0] = {byte}"))?;
        disks.expect("read('source'), read('place')", expected)?;
    }
    Ok(())
}

const DELIVER: &str = "
def deliver(name):
    file = os.open(write('tmp/' + name, b'mail'), os.O_RDWR)
    memory = mapped('tmp/' + name, RW, SHARED)
    os.link('tmp/' + name, 'new/' + name)
    os.unlink('tmp/' + name)
    return file, memory
os.mkdir('tmp'), os.mkdir('new')
early = deliver('early')
nameless = os.open('tmp', os.O_TMPFILE | os.O_RDWR)
os.write(nameless, b'mail')
named = nameless, mapped(f'/proc/self/fd/{nameless}', RW, SHARED)
";

fn remaining_name() -> Outcome {
    let mut disks = Disks::start(DELIVER)?;
    let mut migration = disks.begin_copying()?;
    migration.round()?;
    disks.execute("late = deliver('late')\nos.rename('new/early', 'new/renamed')")?;
    disks.expect("libc.linkat(-100, b'/proc/self/fd/%d' % nameless, -100, b'new/named', 0x400)", "0")?;
    let files = disks.finish(migration, Disks::copy)?;
    let written = files.iter().filter(|file| file.usage == Usage::Write).map(|file| file.path.clone());
    ensure!(written.eq(["new/late", "new/named", "new/renamed"].map(|name| disks.data.join(name))), "{files:?}");
    disks.execute("for file, memory in early, late, named:\n os.pwrite(file, b'M', 0)\n memory[3] = b'L'")?;
    disks.expect(
        "[read('new/' + name) for name in os.listdir('new')], os.listdir('tmp')",
        "([b'MaiL', b'MaiL', b'MaiL'], [])",
    )
}

const DIFFERING: &str = "
cache = mapped(write('cache', b'old'), R, SHARED, os.O_RDONLY)
os.truncate(write(b'large \\xff', b'old'), 65 << 20)
large = mapped(b'large \\xff', R, PRIVATE)
";

fn differing() -> Outcome {
    let mut disks = Disks::start(DIFFERING)?;
    let held = disks.attach()?.held_files()?;
    let large = held.iter().find(|file| file.usage == Usage::Mapped { is_identified: false }).ok_or("no large file")?;
    // The target requests the cache file because its own differs.
    fs::write(disks.target.join("cache"), "new")?;
    let settled = large.path.clone();
    let mut migration = disks.begin(|source| {
        source.send_paths([settled.clone()]);
        source.settle_files(move |path| path == settled);
    })?;
    migration.round()?;
    let files = disks.finish(migration, |_| Ok(()))?;
    let is_left = files.iter().any(|file| file.path.starts_with(&disks.data) && file.usage != Usage::WorkingDirectory);
    ensure!(!is_left, "{files:?}");
    disks.expect("cache[:], large[:3], read('cache')", "(b'old', b'old', b'new')")
}

fn recorded() -> Outcome {
    let mut disks = Disks::start(
        "stays, goes = [mapped(write(name, b'old'), R, SHARED, os.O_RDONLY) for name in ('stays', 'goes')]",
    )?;
    let mut source = disks.attach()?;
    let mut offer = source.offer()?;
    source.send_files(offer.files_to_record());
    offer.stopped_ns = Some(offer.clocks.realtime_ns);
    fs::hard_link(disks.source.join("stays"), disks.target.join("stays"))?;
    fs::write(disks.target.join("goes"), "upgraded")?;
    let migration = disks.accept(source, &offer)?;
    disks.finish(migration, |_| Ok(()))?;
    fs::write(disks.source.join("stays"), "new")?;
    disks.expect("stays[:], goes[:]", "(b'new', b'old')")
}

/// For a process of this size, smaps isn't read during the pause.
fn late_writable() -> Outcome {
    let mut disks = Disks::start("ballast = mmap.mmap(-1, 130 << 20, PRIVATE | mmap.MAP_POPULATE)")?;
    let mut migration = disks.begin_copying()?;
    migration.round()?;
    disks.execute("memory = mapped(write('late', b'x'), R, SHARED)")?;
    let files = disks.finish(migration, Disks::copy)?;
    ensure!(files.contains(&HeldFile::new(disks.data.join("late"), Usage::Write)), "{files:?}");
    disks.expect("libc.mprotect(memory, 4096, RW)", "0")
}

const DIRECTORY: &str = "
os.mkdir('directory')
for number in range(50):
    write(f'directory/{number}', b'')
directory = os.open('directory', os.O_RDONLY)
def entries():
    return libc.syscall(217, directory, ctypes.create_string_buffer(9999), 9999)
def read_all():
    os.lseek(directory, 0, 0)
    while entries() > 0:
        pass
";

fn directory_end() -> Outcome {
    let memory = tempfile::tempdir_in("/dev/shm")?;
    let mut disks = Disks::start(DIRECTORY)?;
    disks.target = memory.path().to_owned();
    for _ in 0..2 {
        disks.execute("read_all()")?;
        let files = disks.migrate()?;
        ensure!(!files.iter().any(|file| file.usage == Usage::Directory { is_half_read: true }), "{files:?}");
        disks.expect("entries()", "0")?;
        disks.expect("os.lseek(directory, 0, 0) or entries() > 0", "True")?;
    }
    Ok(())
}
