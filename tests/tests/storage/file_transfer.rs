//! Migration with `--ship`, between nodes that have different files at the same paths.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Output;

use tests::counter::Counter;
use tests::fixture::{REDIS_PORT, binary, text};
use tests::{Fixture, Setup};

/// Exit status of a migration that was refused before the pause.
const REFUSED: i32 = 3;

/// Two nodes that see different directories at one path.
struct Scenario {
    fixture: Fixture,
    /// The path that jobs use. The test sees node A's files there.
    data: PathBuf,
    /// The path under which the test sees node B's files.
    other: PathBuf,
}

impl Scenario {
    fn new() -> Scenario {
        // Node B's daemon and its descendants get another directory bind-mounted at that path.
        let script = format!(
            "migd={}\ntop=$(dirname \"$0\")\nmkdir -p \"$top/data\" \"$top/other\"\ncase \"$*\" in\n\
             daemon*/B\\ *|daemon*/B) exec unshare -m --propagation private sh -c \
             'mount --bind \"$0/other\" \"$0/data\" && exec \"$@\"' \"$top\" \"$migd\" \"$@\";;\nesac\nexec \"$migd\" \"$@\"",
            binary().display()
        );
        let fixture = Setup::default().script(&script).up();
        let (data, other) = (fixture.directory.path().join("data"), fixture.directory.path().join("other"));
        Scenario { fixture, data, other }
    }

    fn redis(&self) -> SocketAddr {
        let data = self.data.to_str().expect("a UTF-8 path");
        let redis = ["redis-server", "--protected-mode", "no", "--appendonly", "yes", "--save", "", "--dir", data];
        self.fixture.serve("redis", &redis, REDIS_PORT)
    }

    fn ship(&self, to: &str, options: &[&str]) -> Output {
        let arguments = [&["move", "redis", to], options].concat();
        self.fixture.try_migd("A", &arguments)
    }

    fn ship_all(&self, to: &str) {
        let data = self.data.to_str().expect("a UTF-8 path");
        let output = self.ship(to, &["--ship", "--volume", data]);
        assert!(output.status.success(), "{}\n{}", text(&output.stderr), self.fixture.state_logs());
    }
}

/// The content of redis's append-only files.
fn writes(directory: &Path) -> Vec<u8> {
    let folder = fs::read_dir(directory.join("appendonlydir")).expect("redis makes it").flatten();
    let mut files: Vec<_> =
        folder.map(|entry| entry.path()).filter(|path| path.to_string_lossy().contains("incr")).collect();
    files.sort();
    files.iter().flat_map(|file| fs::read(file).expect("it is there")).collect()
}

#[test]
fn a_servers_data_is_copied_in_both_directions() {
    let scenario = Scenario::new();
    let server = scenario.redis();
    let mut client = Counter::new(&scenario.fixture, server);
    client.steps(100);
    for _ in 0..2 {
        scenario.ship_all("B");
        let left = writes(&scenario.data);
        assert_eq!(writes(&scenario.other), left);
        client.steps(100);
        assert_eq!(writes(&scenario.data), left, "the job still writes on the source");
        assert!(writes(&scenario.other).len() > left.len(), "the job doesn't write on the target");
        scenario.ship_all("A");
        assert_eq!(writes(&scenario.data), writes(&scenario.other));
        client.steps(100);
    }
    // Manual changes to the stale copy are not overwritten.
    fs::write(scenario.other.join("notes"), "by hand").expect("the test's directory");
    let refused = scenario.ship("B", &["--ship", "--volume", scenario.data.to_str().expect("a UTF-8 path")]);
    assert_eq!(refused.status.code(), Some(REFUSED), "{}", text(&refused.stderr));
    assert!(text(&refused.stderr).contains("was modified after the"), "{}", text(&refused.stderr));
    assert_eq!(fs::read(scenario.other.join("notes")).expect("it is there"), b"by hand");
    client.steps(10);
}
