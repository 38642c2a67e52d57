//! Replays corrupted captures of a transfer to each side, which must not panic.

use std::io::{self, Cursor, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};

use volumes::StorageError;
use volumes::transfer::{Transfer, serve};

use super::random::Random;
use super::support::{Node, OWNER, directory, isolated};

/// Captures the bytes read and written.
struct Recorder(UnixStream, Arc<Mutex<[Vec<u8>; 2]>>);

impl Read for Recorder {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|count| self.1.lock().unwrap()[0].extend(&buffer[..*count]))
    }
}

impl Write for Recorder {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0.write(data).inspect(|count| self.1.lock().unwrap()[1].extend(&data[..*count]))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A peer that sends these bytes and ignores what it gets.
struct Player(Cursor<Vec<u8>>);

impl Read for Player {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for Player {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn copy(stream: impl Read + Write + Send + 'static, from: &Node) -> Result<(), StorageError> {
    let mut transfer = Transfer::new(stream, &from.storage);
    transfer.plan_tree(&[OWNER], &directory(), &directory())?;
    transfer.shortages();
    transfer.last_round().map(drop)
}

fn damage(capture: &[u8], random: &mut Random) -> Player {
    let mut bytes = capture.to_vec();
    let at = random.below(bytes.len() as u64) as usize;
    bytes[at] = random.below(256) as u8;
    Player(Cursor::new(bytes))
}

#[test]
fn garbage_from_the_peer_is_an_error_and_no_panic() {
    isolated(|| {
        let (a, b) = (Node::on_tmpfs("a"), Node::on_tmpfs("b"));
        a.sh("mkdir d; echo text > d/file; ln d/file link; ln -s d symlink");
        b.sh("mkdir old");
        let ((ours, theirs), recorded) = (UnixStream::pair().unwrap(), Arc::default());
        std::thread::scope(|scope| {
            scope.spawn(|| serve(theirs, &b.storage));
            copy(Recorder(ours, Arc::clone(&recorded)), &a).unwrap();
        });
        let [responses, requests] = recorded.lock().unwrap().clone();
        for garbage in [&b"\xff\xff\xff\xffgarbage"[..], b"\0\0\0\x03abc", &requests, &responses[..responses.len() - 1]]
        {
            copy(Player(Cursor::new(garbage.to_vec())), &a).unwrap_err();
        }
        assert!(serve(Player(Cursor::new(responses.clone())), &b.storage).is_none());
        let mut random = Random(1);
        for _ in 0..60 {
            let _ = copy(damage(&responses, &mut random), &a);
        }
        for number in 0..300 {
            let target = Node::on_tmpfs(&format!("target{number}"));
            std::fs::create_dir_all(target.data().join("old")).unwrap();
            serve(damage(&requests, &mut random), &target.storage);
        }
    });
}
