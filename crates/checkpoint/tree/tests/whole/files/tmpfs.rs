//! The content of a job's tmpfs migrates with it.

use std::fs;
use std::io;

use checkpoint::{Mount, Sandbox, SandboxSpec, Source, Target};
use libtest_mimic::Trial;

use crate::ensure;
use crate::support::node::{ask, expect, migrate, on_own_node, prepare, python, sandbox, shell};
use crate::support::{Job, Moment, Outcome, Precopy, Wire, slow_trial, trial};

pub fn trials() -> Vec<Trial> {
    vec![
        trial("tmpfs::files_mappings_and_sockets_are_preserved", || on_own_node(everything)),
        trial("tmpfs::bulk_content_is_sent_before_the_pause", || on_own_node(bulk)),
        trial("tmpfs::files_change_during_the_migration", || on_own_node(changes)),
        trial("tmpfs::submounts_are_not_copied", || on_own_node(inner_mounts)),
        trial("tmpfs::a_nested_namespace_mounts_parts_of_it", || on_own_node(nested)),
        trial("tmpfs::refusals_come_before_the_pause", || on_own_node(refusals)),
        slow_trial("tmpfs::a_jvm_with_default_options", || on_own_node(jvm)),
        slow_trial("tmpfs::postgresql_with_its_sockets_in_run", || on_own_node(postgresql)),
    ]
}

fn private() -> [Mount; 3] {
    ["/tmp", "/var/tmp", "/run/postgresql"].map(Mount::tmpfs)
}

fn create(spec: SandboxSpec) -> checkpoint::Result<Sandbox> {
    Sandbox::new(spec, &private(), None)
}

fn start(setup: &str) -> Result<Job, Box<dyn std::error::Error>> {
    let mut job = python(&private(), setup)?;
    job.create = create;
    Ok(job)
}

fn everything() -> Outcome {
    let mut job = start(include_str!("tmpfs.py"))?;
    let offer = Source::attach(&job.sandbox)?.offer()?;
    let paths = offer.files.iter().map(|file| String::from_utf8_lossy(&file.path).into_owned());
    let own: Vec<_> = paths.chain(offer.programs.clone()).filter(|path| path.contains("/tmp/")).collect();
    ensure!(own.is_empty() && offer.image_version >= 7, "version {} asks for {own:?}", offer.image_version);
    let scenarios: [fn(&mut Job) -> Outcome; 3] = [
        |job| job.migrate_and_abort(Precopy::Rounds(1)),
        |job| migrate(job, &private(), &[]),
        |job| job.migrate(Precopy::Rounds(2)).map(drop),
    ];
    for (index, scenario) in scenarios.into_iter().enumerate() {
        let before = ask(&mut job, "state()")?;
        ensure!(before.contains("/tmp/dir/server"), "{before}");
        scenario(&mut job)?;
        let after = ask(&mut job, "state()")?;
        let differing = before.split(" | ").zip(after.split(" | ")).find(|(before, after)| before != after);
        ensure!(before == after, "scenario {index}: {differing:?}");
        expect(&mut job, "use()", "[]")?;
    }
    Ok(())
}

fn bulk() -> Outcome {
    let job = start(
        "for name, size in [('large', 6 << 20)] + [(number, 100000) for number in range(30)]:
    with open(f'/tmp/{name}', 'wb') as file: file.write(os.urandom(size))",
    )?;
    let (mut source, mut next) = (Source::attach(&job.sandbox)?, sandbox(&private())?);
    let mut target = Target::create(&mut next, &source.offer()?)?;
    source.copy_round(&mut Wire(&mut target))?;
    source.early_files(&mut |message| target.take_early_files(message).map_err(io::Error::other))?;
    let arrived = shell(&format!("du -sk /proc/{}/root/tmp/ | cut -f1", next.init_pid()))?;
    ensure!(arrived.trim().parse::<u32>()? > 9000, "only {arrived} kB have arrived");
    let memory = source.dump_memory(&mut Wire(&mut target))?;
    let image = source.dump_rest(&job.streams, memory)?;
    let bytes = image.clone().into_bytes(checkpoint_model::image::VERSION)?.len();
    ensure!(bytes < 100_000, "the image has {bytes} bytes");
    Ok(target.restore(image, &mut |key| job.streams.open(key))?)
}

/// One thread changes files at random and checks them against a model; `settle()` stops it between two steps.
const CHURN: &str = "import mmap, random, threading
os.chdir('/tmp')
model, maps, lock, random = {}, {}, threading.Lock(), random.Random(7)
def step():
    name, other = (str(random.randrange(12)) for _ in range(2))
    kind, data = random.randrange(7), random.randbytes(random.randrange(1, 20000))
    if name not in model or kind == 0 and name not in maps:
        with open(name, 'wb') as file: file.write(data)
        model[name] = data
    elif kind == 1:
        os.unlink(name); del model[name]; maps.pop(name, None)
    elif kind == 2 and other not in model:
        os.rename(name, other); model[other] = model.pop(name)
        if name in maps: maps[other] = maps.pop(name)
    elif kind == 3:
        with open(name, 'r+b') as file: maps[name] = mmap.mmap(file.fileno(), 0)
    elif kind == 4 and name in maps:
        maps[name][0] = data[0]; model[name] = data[:1] + model[name][1:]
    elif kind == 5:
        maps.pop(name, None)
    else:
        os.makedirs('a/b'); os.removedirs('a/b')
def same():
    return {name: open(name, 'rb').read() for name in os.listdir()} == model
failed = []
def run():
    while not failed:
        with lock:
            try: step()
            except OSError as error: failed.append(error)
            if any(open(name, 'rb').read() != data for name, data in model.items()): failed.append('content')
        select.select([], [], [], 0.0005)
threading.Thread(target=run, daemon=True).start()
def settle():
    with lock: return same(), failed";

fn changes() -> Outcome {
    let mut job = start(CHURN)?;
    for _ in 0..4 {
        job.migrate(Precopy::Rounds(3))?;
        expect(&mut job, "settle()", "(True, [])")?;
    }
    // A file created after the offer keeps its inode number too.
    let mut job = start("")?;
    let mut inodes = Vec::new();
    job.migrate_while(Precopy::Rounds(1), |moment, sandbox| {
        let name = if moment == Moment::Round { "z" } else { "a" };
        let script =
            format!("cd /proc/{}/root/tmp; mkdir {name}.d; echo x > {name}; stat -c %i {name}", sandbox.init_pid());
        inodes.push(shell(&script)?.trim().to_owned());
        Ok(())
    })?;
    expect(&mut job, "[os.stat('/tmp/' + name).st_ino for name in 'za']", &format!("[{}]", inodes.join(", ")))
}

fn inner_mounts() -> Outcome {
    shell("mkdir -p /srv/a /srv/b /srv/more /run/systemd/journal; touch /srv/a/a /srv/b/b /srv/more/m")?;
    let on = |node: &str| vec![Mount::tmpfs("/run"), Mount::tmpfs("/run/in"), Mount::bind(node, "/run/data/volume")];
    let mut job = python(&on("/srv/a"), "for path in '/run/data/own', '/run/in/own': open(path, 'w').write('x')")?;
    let inode = ask(&mut job, "os.stat('/run/data/own').st_ino")?;
    migrate(&mut job, &[on("/srv/b"), vec![Mount::bind("/srv/more", "/run/more/deep")]].concat(), &[])?;
    let files = "os.popen('echo $(find /run -type f | sort)').read().strip()";
    expect(&mut job, files, "/run/data/own /run/data/volume/b /run/in/own /run/more/deep/m")?;
    expect(&mut job, "os.stat('/run/data/own').st_ino", &inode)?;
    ensure!(fs::read_dir("/srv/b")?.count() == 1, "the content of a bind was copied");
    Ok(())
}

fn nested() -> Outcome {
    let mut job = start(
        "import ctypes
assert ctypes.CDLL(None).unshare(0x20000) == 0
os.system('cd /tmp; mkdir from to own; echo x > from/f; mount --bind from to; mount -t tmpfs own own; echo y > own/f')
held = open('/tmp/to/f')",
    )?;
    job.migrate(Precopy::Rounds(2))?;
    let check = "held.read() + open('/tmp/own/f').read() == 'x\\ny\\n', os.path.samefile('/tmp/from/f', '/tmp/to/f')";
    expect(&mut job, check, "(True, True)")
}

fn refusals() -> Outcome {
    let mut job =
        start("import fcntl\nfor name in range(3000): open(f'/tmp/{name}', 'w').close()\nnames = os.scandir('/tmp')")?;
    let code = |error: Box<dyn std::error::Error>| match error.downcast_ref::<checkpoint::Error>() {
        Some(error) => error.blockers().iter().map(|blocker| blocker.cause.code()).collect(),
        None => error.to_string(),
    };
    let refused = prepare(&job, &private()[1..], &[]).err().map(code);
    ensure!(refused.as_deref() == Some("tmpfs_missing"), "{refused:?}");
    expect(&mut job, "next(names).is_file()", "True")?;
    let refused = prepare(&job, &private(), &[]).err().map(code);
    ensure!(refused.as_deref() == Some("tmpfs_directory_half_read"), "{refused:?}");
    expect(
        &mut job,
        "names.close(), fcntl.fcntl(os.open('/tmp/0', os.O_RDWR), fcntl.F_SETLEASE, fcntl.F_WRLCK)",
        "(None, 0)",
    )?;
    let refused = prepare(&job, &private(), &[]).err().map(code);
    ensure!(refused.as_deref() == Some("tmpfs_write_lease"), "{refused:?}");
    Ok(())
}

fn require(program: &str) -> Outcome {
    ensure!(shell(&format!("ls {program}")).is_ok(), "this test needs {program}");
    Ok(())
}

fn jvm() -> Outcome {
    require("/usr/bin/javac")?;
    let program = r#"import java.nio.file.*;
public class Main { public static void main(String[] arguments) throws Exception {
    Path counters = Path.of("/tmp/hsperfdata_root/" + ProcessHandle.current().pid());
    var input = new java.util.Scanner(System.in);
    do {
        byte[] before = Files.readAllBytes(counters);
        System.gc();
        System.out.println(java.util.Arrays.equals(before, Files.readAllBytes(counters)) ? "stale" : "counted");
    } while (input.nextLine() != null);
}}"#;
    fs::write("/srv/Main.java", program)?;
    let mut job = Job::start_in(create, &["java", "/srv/Main.java"])?;
    ensure!(job.line()? == "counted", "it didn't start");
    job.migrate(Precopy::Rounds(2))?;
    expect(&mut job, "", "counted")
}

fn postgresql() -> Outcome {
    require("/usr/lib/postgresql/*/bin/postgres")?;
    shell("install -d -o postgres -g postgres -m 2775 /run/postgresql; install -d -o postgres -m 700 /srv/db")?;
    let script = r#"PATH=$PATH:$(ls -d /usr/lib/postgresql/*/bin | tail -n 1)
initdb -A trust -N --no-locale /srv/db > /dev/null && pg_ctl -s -D /srv/db -l /srv/db/log -o "-h ''" start < /dev/null && echo ready
while read query; do psql -XAtc "$query"; done"#;
    let mut job = Job::start_in(
        create,
        &["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", "sh", "-c", script],
    )?;
    let first = job.line()?;
    ensure!(first == "ready", "{first}");
    for precopy in [Precopy::Rounds(2), Precopy::None] {
        job.migrate(precopy)?;
        expect(&mut job, "select pg_read_file('/run/postgresql/.s.PGSQL.5432.lock') like '%/srv/db%'", "t")?;
    }
    ensure!(fs::read_dir("/run/postgresql")?.count() == 0, "the node has its files");
    Ok(())
}
