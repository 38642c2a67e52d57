//! Connections from a job to services of its node.

use std::fs;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::time::Duration;

use checkpoint::Mount;
use libtest_mimic::Trial;
use sys::socket;

use crate::ensure;
use crate::support::node::{Fallible, ask, expect, migrate, on_own_node, prepare, python, shell};
use crate::support::{Outcome, trial};

pub fn trials() -> Vec<Trial> {
    vec![
        trial("node_sockets::syslog_goes_to_the_logger_of_the_jobs_node", || on_own_node(datagrams)),
        trial("node_sockets::a_journal_stream_has_its_header_and_sender", || on_own_node(stream)),
        trial("node_sockets::without_such_a_logger_syslog_reconnects", || on_own_node(no_logger)),
        trial("node_sockets::a_logger_is_known_by_its_file_and_in_a_chroot", || on_own_node(other_paths)),
        trial("node_sockets::another_service_is_closed_on_request", || on_own_node(closed)),
        trial("node_sockets::a_connection_that_is_not_accepted_yet_counts", || on_own_node(unaccepted)),
    ]
}

const JOURNAL: &str = "/run/systemd/journal";

/// Binds a socket in [`JOURNAL`], and moves it to the directory that this node's jobs see there.
fn bind_on<T>(node: &str, name: &str, bind: fn(String) -> std::io::Result<T>) -> Fallible<T> {
    fs::create_dir_all(JOURNAL)?;
    fs::create_dir_all(format!("/run/{node}"))?;
    let socket = bind(format!("{JOURNAL}/{name}"))?;
    fs::set_permissions(format!("{JOURNAL}/{name}"), fs::Permissions::from_mode(0o666))?;
    fs::rename(format!("{JOURNAL}/{name}"), format!("/run/{node}/{name}"))?;
    Ok(socket)
}

fn on(node: &str) -> [Mount; 1] {
    [Mount::bind(format!("/run/{node}"), JOURNAL)]
}

/// The last word of each waiting message.
fn messages(logger: &UnixDatagram) -> Fallible<Vec<String>> {
    logger.set_nonblocking(true)?;
    let mut buffer = [0; 200];
    let next = || logger.recv(&mut buffer).ok().map(|length| String::from_utf8_lossy(&buffer[..length]).into_owned());
    Ok(std::iter::from_fn(next)
        .map(|text| text.trim_end_matches('\0').rsplit(' ').next().unwrap_or_default().to_owned())
        .collect())
}

fn accept(listener: &UnixListener) -> Fallible<UnixStream> {
    listener.set_nonblocking(true)?;
    let (stream, _) = listener.accept()?;
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    Ok(stream)
}

fn received(mut stream: &UnixStream) -> Fallible<String> {
    let mut text = vec![0; sys::fd::bytes_waiting(stream.as_fd())?];
    stream.read_exact(&mut text)?;
    Ok(String::from_utf8(text)?)
}

fn datagrams() -> Outcome {
    shell("ln -s /run/systemd/journal/dev-log /dev/log")?;
    let (a, b) = (bind_on("a", "dev-log", UnixDatagram::bind)?, bind_on("b", "dev-log", UnixDatagram::bind)?);
    let setup = "import fcntl
log = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
log.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 50000)
log.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
log.connect('/dev/log')
twin = os.dup(log.fileno())
poll = select.epoll()
poll.register(log, select.EPOLLOUT)
state = lambda: (log.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF), fcntl.fcntl(log, fcntl.F_GETFL), poll.poll(0),
    log.getsockname(), log.getpeername(), os.fstat(twin).st_ino == os.fstat(log.fileno()).st_ino)";
    let mut job = python(&on("a"), setup)?;
    let before = ask(&mut job, "state()")?;
    expect(&mut job, "log.send(b'one')", "3")?;
    let version = prepare(&job, &on("b"), &[])?.offered_version;
    ensure!(version >= 7, "an earlier release would accept version {version}, and close the socket");
    expect(&mut job, "log.send(b'two')", "3")?;
    migrate(&mut job, &on("b"), &[])?;
    expect(&mut job, "state()", &before)?;
    expect(&mut job, "os.write(twin, b'three')", "5")?;
    migrate(&mut job, &on("a"), &[])?;
    expect(&mut job, "log.send(b'four')", "4")?;
    let logged = [messages(&a)?, messages(&b)?];
    ensure!(logged == [vec!["one", "two", "four"], vec!["three"]], "{logged:?}");
    Ok(())
}

fn stream() -> Outcome {
    let (a, b) = (bind_on("a", "stdout", UnixListener::bind)?, bind_on("b", "stdout", UnixListener::bind)?);
    let setup = "os.setgid(77); os.setuid(66)
log = socket.socket(socket.AF_UNIX)
log.connect('/run/systemd/journal/stdout')
log.shutdown(socket.SHUT_RD)
log.send(b'app\\n\\n3\\n0\\n0\\n0\\n0\\none\\n')";
    let mut job = python(&on("a"), setup)?;
    fs::create_dir(format!("{JOURNAL}/streams"))?;
    let refused = prepare(&job, &on("b"), &[]).err().ok_or("its header is unknown")?;
    ensure!(refused.downcast_ref().is_some_and(checkpoint::Error::is_transient), "{refused}");
    let first = accept(&a)?;
    let status = sys::fd::status(first.as_fd())?;
    let saved = "PRIORITY=3\nLEVEL_PREFIX=0\nIDENTIFIER=app\n";
    fs::write(format!("{JOURNAL}/streams/{}:{}", status.device, status.inode), saved)?;
    migrate(&mut job, &on("b"), &[])?;
    expect(&mut job, "log.send(b'two\\n'), log.recv(1), log.getblocking()", "(4, b'', True)")?;
    let second = accept(&b)?;
    let texts = [received(&first)?, received(&second)?];
    ensure!(texts == ["one", "two"].map(|line| format!("app\n\n3\n0\n0\n0\n0\n{line}\n")), "{texts:?}");
    let (pid, uid, gid) = socket::peer_credentials(second.as_fd())?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm"))?;
    ensure!((name.trim(), uid, gid) == ("python3", 66, 77), "the sender is {name} as {uid}:{gid}");
    Ok(())
}

fn no_logger() -> Outcome {
    shell("ln -s /run/systemd/journal/dev-log /dev/log; mkdir /run/none")?;
    let (a, b) = (bind_on("a", "dev-log", UnixDatagram::bind)?, bind_on("b", "dev-log", UnixListener::bind)?);
    let mut job = python(&on("a"), "from syslog import syslog; syslog('one')")?;
    for node in ["none", "none", "a"] {
        migrate(&mut job, &on(node), &[])?;
    }
    expect(&mut job, "syslog('two')", "None")?;
    migrate(&mut job, &on("b"), &[])?;
    expect(&mut job, "syslog('three')", "None")?;
    let stream = accept(&b)?;
    migrate(&mut job, &on("a"), &[])?;
    expect(&mut job, "syslog('four')", "None")?;
    let logged = (messages(&a)?, received(&stream)?);
    ensure!(logged.0 == ["one", "two", "four"] && logged.1.contains(" three"), "{logged:?}");
    Ok(())
}

fn other_paths() -> Outcome {
    shell("mkdir -p /run/a /run/b /srv/a/dev /srv/b/dev /srv/jail; ln -s /run/systemd/journal/any /dev/log")?;
    // None of them is bound to a path that the job uses.
    let loggers = ["/run/a/any", "/run/b/any", "/srv/a/dev/log", "/srv/b/dev/log"].map(UnixDatagram::bind);
    let mounts = |node: &str| [on(node)[0].clone(), Mount::bind(format!("/srv/{node}"), "/srv/jail")];
    let setup = "logs = [socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) for _ in range(2)]
logs[0].connect('/dev/log')
os.chroot('/srv/jail')
logs[1].connect('/dev/log')";
    let mut job = python(&mounts("a"), setup)?;
    // The source's paths don't exist at the target.
    shell("mv /srv/a /srv/gone; mv /run/a /run/gone")?;
    migrate(&mut job, &mounts("b"), &[])?;
    expect(&mut job, "logs[0].send(b'node'), logs[1].send(b'jail')", "(4, 4)")?;
    let logged = loggers.into_iter().map(|logger| Ok(messages(&logger?)?.concat())).collect::<Fallible<Vec<_>>>()?;
    ensure!(logged == ["", "node", "", "jail"], "{logged:?}");
    Ok(())
}

const CLIENT: &str = "client = socket.socket(socket.AF_UNIX); client.connect('/run/nscd')";

fn closed() -> Outcome {
    let listener = UnixListener::bind("/run/nscd")?;
    for option in ["/run/nscd", "/var/run/nscd", "all"] {
        let mut job = python(&[], CLIENT)?;
        let mut server = accept(&listener)?;
        server.write_all(b"queued")?;
        let refused = prepare(&job, &[], &["/run/other", "@/run/nscd"]).err().ok_or("it wasn't refused")?;
        ensure!(refused.to_string().contains("--close-socket /run/nscd"), "{refused}");
        drop(prepare(&job, &[], &[option])?);
        expect(&mut job, "client.send(b'intact'), client.recv(1)", "(6, b'q')")?;
        ensure!(received(&server)? == "intact", "the abort has closed it");
        migrate(&mut job, &[], &[option])?;
        migrate(&mut job, &[], &[])?;
        expect(&mut job, "client.recv(9), client.recv(9)", "(b'ueued', b'')")?;
        expect(&mut job, "client.send(b'x')", "EPIPE")?;
    }
    Ok(())
}

fn unaccepted() -> Outcome {
    let _listener = UnixListener::bind("/run/nscd")?;
    let mut job = python(&[], CLIENT)?;
    let refused = prepare(&job, &[], &[]).err().ok_or("it was closed silently")?;
    ensure!(refused.to_string().contains("--close-socket /run/nscd"), "{refused}");
    migrate(&mut job, &[], &["/run/nscd"])?;
    expect(&mut job, "client.recv(1)", "b''")
}
