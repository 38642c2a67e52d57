//! The file system paths of a job's Unix sockets on the target.

use std::fs;
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};

use checkpoint::{Mount, Source, Target};
use libtest_mimic::Trial;

use crate::ensure;
use crate::support::node::{Prepared, expect, migrate, on_own_node, prepare, python, sandbox, shell};
use crate::support::{Job, Outcome, Wire, trial};

pub fn trials() -> Vec<Trial> {
    vec![
        trial("socket_names::another_programs_file_or_socket_stays", || on_own_node(taken)),
        trial("socket_names::a_name_that_is_taken_after_the_restore_stays", || on_own_node(taken_late)),
        trial("socket_names::on_shared_storage_an_abort_restores_the_sources_paths", || on_own_node(shared)),
        trial("socket_names::an_image_of_an_earlier_release_replaces_only_its_own", || on_own_node(earlier_release)),
    ]
}

/// The second socket's path contains `..`, which only the kernel can resolve.
const SERVER: &str = "os.makedirs('/run/app/bin', exist_ok=True)
servers = [socket.socket(socket.AF_UNIX) for _ in range(2)]
for server, path in zip(servers, ['/run/app/one', '/run/app/bin/../two']):
    server.bind(path); server.listen(); server.settimeout(20)";

fn on(node: &str) -> [Mount; 1] {
    [Mount::bind(format!("/srv/{node}"), "/run/app")]
}

fn has_only(node: &str, names: &str) -> Outcome {
    let found = shell(&format!("cd /srv/{node}; echo $(ls -A)"))?;
    ensure!(found.trim() == names, "{node} has {found}");
    Ok(())
}

fn serves(job: &mut Job, node: &str) -> Outcome {
    let _clients = [UnixStream::connect(format!("/srv/{node}/one"))?, UnixStream::connect(format!("/srv/{node}/two"))?];
    expect(job, "[server.accept()[0].close() for server in servers]", "[None, None]")
}

fn is_refusal(error: &checkpoint::Error) -> bool {
    error.blockers().iter().any(|blocker| blocker.cause.code() == "socket_path_taken")
}

fn taken() -> Outcome {
    shell("mkdir /srv/a /srv/b")?;
    let mut job = python(&on("a"), SERVER)?;
    let is_refused = |job: &Job| -> Outcome {
        let before = shell("ls -Ai /srv/b")?;
        let error = prepare(job, &on("b"), &[]).err().ok_or("it was replaced")?;
        ensure!(error.downcast_ref().is_some_and(is_refusal), "{error}");
        ensure!(shell("ls -Ai /srv/b")? == before, "something has changed");
        Ok(fs::remove_file("/srv/b/two")?)
    };
    UnixListener::bind("/srv/b/two").map(|_other| is_refused(&job))??;
    UnixDatagram::bind("/srv/b/two").map(|_other| is_refused(&job))??;
    for script in ["touch /srv/b/two", "ln -s nowhere /srv/b/two"] {
        shell(script)?;
        is_refused(&job)?;
    }
    serves(&mut job, "a")?;
    drop(UnixListener::bind("/srv/b/two")?);
    migrate(&mut job, &on("b"), &[])?;
    has_only("b", "one two")?;
    serves(&mut job, "b")
}

fn taken_late() -> Outcome {
    shell("mkdir /srv/a /srv/b")?;
    let mut job = python(&on("a"), SERVER)?;
    let Prepared { target, source, sandbox: _sandbox, .. } = prepare(&job, &on("b"), &[])?;
    let _other = UnixListener::bind("/srv/b/two")?;
    let error = target.complete().err().ok_or("it was replaced")?;
    ensure!(is_refusal(&error), "{error}");
    source.resume()?;
    has_only("b", "two")?;
    UnixStream::connect("/srv/b/two")?;
    serves(&mut job, "a")
}

fn shared() -> Outcome {
    shell("mkdir /srv/a")?;
    let mut job = python(&on("a"), SERVER)?;
    let Prepared { target, source, sandbox: _sandbox, .. } = prepare(&job, &on("a"), &[])?;
    drop(target.complete()?);
    source.resume()?;
    for _ in 0..2 {
        has_only("a", "bin one two")?;
        serves(&mut job, "a")?;
        migrate(&mut job, &on("a"), &[])?;
    }
    serves(&mut job, "a")
}

fn earlier_release() -> Outcome {
    shell("mkdir /srv/a /srv/b")?;
    let job = python(&on("a"), SERVER)?;
    let _other = UnixListener::bind("/srv/b/one")?;
    for (node, is_own) in [("a", true), ("b", false)] {
        let (mut source, mut next) = (Source::attach(&job.sandbox)?, sandbox(&on(node))?);
        let mut target = Target::create(&mut next, &source.offer()?)?;
        let memory = source.dump_memory(&mut Wire(&mut target))?;
        let mut image = source.dump_rest(&job.streams, memory)?;
        image.descriptors.socket_files.clear();
        let restored = target.restore(image, &mut |key| job.streams.open(key));
        ensure!(restored.as_ref().map_or_else(|error| !is_own && is_refusal(error), |()| is_own), "{restored:?}");
    }
    Ok(())
}
