//! Dumps the fds of real processes, and restores them in other processes.

mod support;

use std::os::fd::AsFd;
use std::time::Duration;

use checkpoint::{External, ExternalKey, FdKind};
use checkpoint_model::image::descriptors::Kind;
use support::{Directory, Program, Tree};

#[test]
fn every_kind_of_fd_is_restored_in_another_process() {
    let directory = Directory::new("everything");
    let source = Program::start("everything.py", &["open", directory.path()]);
    let target = Program::start_in_netns("everything.py", &["stub", directory.path()]);

    let mut frozen = Tree::stop(&[&source]);
    let image = frozen.dump(&NoExternals).expect("dump");
    // A dump changes nothing, so a second one must be equal.
    support::assert_alike(&image, &frozen.dump(&NoExternals).expect("again"));

    let mut stubs = Tree::stop(&[&target]);
    let mut restorer = stubs.restore(image.clone(), &mut |key| panic!("no {key:?} here"));
    // The source holds its locks and its socket's name until it is gone.
    frozen.kill();
    stubs.finish(&mut restorer);
    drop(restorer);

    let again = stubs.dump(&NoExternals).expect("dump of the restored process");
    support::assert_alike(&image, &again);
    stubs.release();
    target.signal(sys::libc::SIGUSR1);
    assert_eq!(directory.await_file("verdict", Duration::from_secs(20)), "fine");
    assert!(directory.names().iter().all(|name| !name.starts_with(".migd")), "{:?}", directory.names());
}

#[test]
fn an_aborted_dump_and_restore_leave_the_source_as_it_was() {
    let directory = Directory::new("abort");
    let source = Program::start("everything.py", &["open", directory.path()]);
    let target = Program::start_in_netns("everything.py", &["stub", directory.path()]);
    let mut frozen = Tree::stop(&[&source]);
    let image = frozen.dump(&NoExternals).expect("dump");
    let mut stubs = Tree::stop(&[&target]);
    let restorer = stubs.restore(image, &mut |key| panic!("no {key:?} here"));
    drop(restorer);
    stubs.kill();
    frozen.release();
    source.signal(sys::libc::SIGUSR1);
    assert_eq!(directory.await_file("verdict", Duration::from_secs(20)), "fine");
    assert!(directory.names().iter().all(|name| !name.starts_with(".migd")), "{:?}", directory.names());
}

/// Queued datagrams reach the same sockets after a restore, with their ancillary data.
#[test]
fn queued_datagrams_are_restored() {
    let directory = Directory::new("datagrams");
    let source = Program::start_in_netns("datagrams.py", &["open", directory.path()]);
    let target = Program::start_in_netns("datagrams.py", &["stub", directory.path()]);
    let mut frozen = Tree::stop(&[&source]);
    let image = frozen.dump(&NoExternals).expect("dump");
    support::assert_alike(&image, &frozen.dump(&NoExternals).expect("again"));
    let mut stubs = Tree::stop(&[&target]);
    let mut restorer = stubs.restore(image.clone(), &mut |key| panic!("no {key:?} here"));
    stubs.finish(&mut restorer);
    drop(restorer);
    support::assert_alike(&image, &stubs.dump(&NoExternals).expect("dump of the restored process"));
    // Both the source and the restored copy must pass the program's checks.
    for (mut tree, program) in [(frozen, &source), (stubs, &target)] {
        tree.release();
        program.signal(sys::libc::SIGUSR1);
        assert_eq!(directory.await_file("verdict", Duration::from_secs(30)), "fine");
        std::fs::remove_file(std::path::Path::new(directory.path()).join("verdict")).expect("it was read");
    }
    let shares = |role| directory.await_file(role, Duration::from_secs(30));
    assert_eq!(shares("shares-open"), shares("shares-stub"));
}

#[test]
fn an_inherited_socket_can_migrate_once_its_peer_is_closed() {
    let (inner, outer) = sys::socket::socket_pair(sys::libc::SOCK_STREAM).expect("a pair");
    let source = Program::sleeper_in_netns(inner);
    let reasons = Tree::without_stopping(&[source.pid()]).obstacles(&NoExternals);
    assert!(reasons.iter().any(|reason| reason.what == "fd 0"), "its peer is ours: {reasons:?}");
    sys::fd::write(outer.as_fd(), b"last words").expect("it takes them");
    drop(outer);
    let mut frozen = Tree::stop(&[&source]);
    let image = frozen.dump(&NoExternals).expect("dump");
    let target = Program::sleeper();
    let mut stubs = Tree::stop(&[&target]);
    drop(stubs.restore(image.clone(), &mut |key| panic!("no {key:?} here")));
    support::assert_alike(&image, &stubs.dump(&NoExternals).expect("dump of the restored process"));
    assert_eq!(image.sockets[0].queue[0].data.as_slice(), b"last words");
}

/// Treats no fd as external.
struct NoExternals;

impl External for NoExternals {
    fn key(&self, _: FdKind, _: u64) -> Option<ExternalKey> {
        None
    }
}

/// Treats every socket as external.
struct AllSockets;

impl External for AllSockets {
    fn key(&self, kind: FdKind, inode: u64) -> Option<ExternalKey> {
        (kind == FdKind::Socket).then_some(ExternalKey::Socket(inode))
    }
}

#[test]
fn files_shared_by_processes_stay_shared() {
    let directory = Directory::new("shared");
    let (parent, child) = Program::start_with_child("forks.py", directory.path());
    let (first, second) = (Program::sleeper(), Program::sleeper());
    let mut frozen = Tree::stop_pids(&[parent.pid(), child]);
    let image = frozen.dump(&AllSockets).expect("dump");
    assert_eq!(image.tables.len(), 2);
    let file = |table: usize, number: i32| {
        image.tables[table].slots.iter().find(|slot| slot.number == number).map(|slot| slot.file)
    };
    assert_eq!(file(0, 30), file(1, 31), "one open file, two numbers");
    let mut stubs = Tree::stop(&[&first, &second]);
    let restorer =
        stubs.restore(image.clone(), &mut |_| Ok(sys::socket::socket_pair(sys::libc::SOCK_STREAM).expect("a pair").0));
    drop(restorer);
    support::assert_alike(&image, &stubs.dump(&AllSockets).expect("dump of the restored process"));
}

#[test]
fn unsupported_fds_are_reported_as_obstacles() {
    let source = Program::start("obstacles.py", &[]);
    let tree = Tree::without_stopping(&[source.pid()]);
    let reasons = tree.obstacles(&NoExternals);
    for (number, words) in [
        (20, "unix socket connected to"),
        (21, "whose reading end is outside the job"),
        (22, "io_uring"),
        (23, "userfaultfd"),
        (24, "terminal"),
        (25, "outside the job"),
        (26, "descriptor"),
    ] {
        let what = format!("fd {number}");
        let found = reasons.iter().find(|reason| reason.what == what);
        if number == 26 {
            // Fds in flight are only found once the job is frozen.
            assert!(found.is_none(), "{found:?}");
            continue;
        }
        let found = found.unwrap_or_else(|| panic!("nothing about {what}: {reasons:#?}"));
        assert!(found.with_remedy().contains(words), "{found}");
    }
}

#[test]
#[ignore = "slow: 10,000 sockets"]
fn ten_thousand_sockets_are_restored() {
    let source = Program::start("many.py", &["10000"]);
    let target = Program::sleeper();
    let mut frozen = Tree::stop(&[&source]);
    let begin = std::time::Instant::now();
    let image = frozen.dump(&AllSockets).expect("dump");
    let dumped = begin.elapsed();
    assert!(image.files.iter().filter(|file| matches!(file.kind, Kind::External(_))).count() >= 10_000);
    let mut stubs = Tree::stop(&[&target]);
    let begin = std::time::Instant::now();
    let restorer = stubs.restore(image.clone(), &mut |_| sys::fd::events::eventfd(0, false));
    let restored = begin.elapsed();
    drop(restorer);
    // `--nocapture` shows the figures.
    println!("10,000 sockets and an epoll of them: dump {dumped:?}, restore {restored:?}");
    let again = stubs.dump(&AllSockets).expect("dump of the restored process");
    assert_eq!(again.tables[0].slots.len(), image.tables[0].slots.len());
}
