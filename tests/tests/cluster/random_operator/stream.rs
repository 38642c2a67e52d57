//! A foreground job whose output a slow reader compares byte for byte.

use std::io::Read;
use std::process::Stdio;
use std::sync::Weak;
use std::time::Duration;

use fastrand::Rng;
use tests::Fixture;
use tests::fixture::text;

use super::cluster::Cluster;

pub const NAME: &str = "stream";
/// More than a job's log keeps.
const BYTES: usize = 64 << 20;
/// The reader takes 1 MB/s during a round.
const PIECE: (usize, Duration) = (32 << 10, Duration::from_millis(32));

/// The file that the job prints.
pub struct Stream {
    path: String,
    content: Vec<u8>,
}

impl Stream {
    pub fn create(fixture: &Fixture) -> Stream {
        let (path, mut content) = (fixture.path("stream"), vec![0; BYTES]);
        Rng::with_seed(0).fill(&mut content);
        std::fs::write(&path, &content).expect("the test's directory");
        Stream { path, content }
    }

    /// Runs the job on a node, and reads slowly for as long as the `round` lasts. The command may fail, but neither
    /// succeeds without all bytes nor delivers a wrong one.
    pub fn read(&self, cluster: &Cluster, node: &str, round: &Weak<()>) {
        let line = format!("run --name {NAME} -- cat {}", self.path);
        let mut run =
            cluster.command(node, &line).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("migd starts");
        let (mut output, mut piece, mut at) = (run.stdout.take().expect("a pipe"), vec![0; PIECE.0], 0);
        while let count @ 1.. = output.read(&mut piece).expect("a pipe") {
            assert!(self.content[at..].starts_with(&piece[..count]), "the stream is wrong after {at} bytes");
            at += count;
            if round.strong_count() > 0 {
                std::thread::sleep(PIECE.1);
            }
        }
        let ended = run.wait_with_output().expect("migd has started");
        let (status, said) = (ended.status, text(&ended.stderr));
        cluster.log(&format!("{node}: the stream has ended after {at} bytes, with {status}: {}", said.trim()));
        assert!(status.code().is_some(), "`{line}` hangs or crashes");
        assert!(at == BYTES || !status.success(), "the stream was cut after {at} bytes, and looks complete");
    }
}
