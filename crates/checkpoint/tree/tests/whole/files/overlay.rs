//! inotify watches on overlayfs, whose file handles can't be opened with open_by_handle_at(2).

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use libtest_mimic::Trial;

use crate::ensure;
use crate::support::{Job, Outcome, Precopy, trial};

pub fn trials() -> Vec<Trial> {
    vec![trial("overlay::inotify_watches_move", watches)]
}

/// Watches a directory of the upper layer and a file of the lower one.
const WATCHER: &str = r#"
import ctypes, os, struct, sys
libc, top = ctypes.CDLL(None), sys.argv[1]
CREATE, ATTRIBUTES = 0x100, 4
os.makedirs(f"{top}/new/deep")
inotify = libc.inotify_init1(os.O_NONBLOCK)
libc.inotify_add_watch(inotify, f"{top}/new/deep".encode(), CREATE)
libc.inotify_add_watch(inotify, f"{top}/old".encode(), ATTRIBUTES)
print("ready", flush=True)
for line in sys.stdin:
    os.mkdir(f"{top}/new/deep/{line.strip()}")
    first = os.read(inotify, 999)
    os.chmod(f"{top}/old", 0o600)
    print(*(struct.unpack_from("i", events)[0] for events in (first, os.read(inotify, 999))), flush=True)
"#;

struct Mounted(PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

fn watches() -> Outcome {
    let directory = tempfile::tempdir()?;
    // An overlay can't have its upper layer on another overlay, which /tmp may be.
    let script = "mount -t tmpfs tmpfs $0 && cd $0 && mkdir lower upper work top && touch lower/old && \
                  mount -t overlay -o lowerdir=$0/lower,upperdir=$0/upper,workdir=$0/work overlay top";
    let _mounted = Mounted(directory.path().to_owned());
    ensure!(
        Command::new("sh").args(["-c", script]).arg(directory.path()).status()?.success(),
        "failed to mount an overlay"
    );
    let top = fs::canonicalize(directory.path().join("top"))?;
    let mut job = Job::start(&["python3", "-S", "-c", WATCHER, &top.to_string_lossy()])?;
    ensure!(job.line()? == "ready", "it didn't start");
    for name in ["first", "second"] {
        job.migrate(Precopy::Rounds(1))?;
        job.say(name)?;
        let watches = job.line()?;
        ensure!(watches == "1 2", "the events came from the watches {watches}");
    }
    Ok(())
}
