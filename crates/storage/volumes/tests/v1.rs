//! Tests of the release 0.2 protocol, between two directories on one machine.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use volumes::{Error, Sender, Shipped};

const JOB: &str = "0123456789abcdef01234567";

/// The sender uses real paths; the receiver's files are beneath `top`.
struct Fixture {
    _folder: tempfile::TempDir,
    source: PathBuf,
    top: PathBuf,
    target: PathBuf,
}

impl Fixture {
    fn new() -> Fixture {
        let folder = tempfile::tempdir().expect("a directory");
        let (source, top) = (folder.path().join("data"), folder.path().join("other"));
        fs::create_dir(&source).expect("a directory");
        fs::create_dir(&top).expect("a directory");
        let target = top.join(source.strip_prefix("/").expect("an absolute path"));
        Fixture { _folder: folder, source, top, target }
    }

    /// Copies these paths. `between` changes files between the rounds; the job leaves after the last.
    fn ship(&self, paths: &[&Path], between: &[&dyn Fn()]) -> Result<Vec<Shipped>, Error> {
        ship(&self.top, paths, between)
    }
}

fn ship(top: &Path, paths: &[&Path], between: &[&dyn Fn()]) -> Result<Vec<Shipped>, Error> {
    let (ours, theirs) = UnixStream::pair().expect("a pair");
    let top = top.to_owned();
    let other = std::thread::spawn(move || volumes::receive(theirs, &top));
    let paths: Vec<_> = paths.iter().map(|path| path.to_path_buf()).collect();
    let shipped = (|| {
        let mut sender = Sender::new(ours, JOB, &paths, &[])?;
        let mut shipped = vec![sender.round(false)?];
        for (round, change) in between.iter().enumerate() {
            change();
            shipped.push(sender.round(round + 1 == between.len())?);
        }
        sender.leave();
        Ok(shipped)
    })();
    other.join().expect("no panic").expect("the connection lives");
    shipped
}

/// Lists a tree's metadata and checksums, by relative path.
fn describe(top: &Path) -> String {
    let script = "cd \"$0\" && find . -printf '%P %y %m %U %G %s %n %TY-%Tm-%TdT%TT %l\\n' | sort && find . -type f -exec sha256sum {} + | sort";
    let found = Command::new("sh").args(["-c", script]).arg(top).output().expect("a shell");
    assert!(found.status.success(), "{found:?}");
    String::from_utf8(found.stdout).expect("plain names")
}

fn write(path: &Path, at: u64, content: &[u8]) {
    let file = OpenOptions::new().write(true).create(true).truncate(false).open(path).expect("a file");
    file.write_all_at(content, at).expect("write");
}

#[test]
fn first_round_copies_the_tree_and_later_rounds_only_changes() {
    let fixture = Fixture::new();
    let source = |name: &str| fixture.source.join(name);
    fs::create_dir_all(source("deep/deeper")).expect("directories");
    for number in 0..40_u8 {
        write(&source(&format!("deep/file{number}")), 0, &vec![number; 100_000]);
    }
    write(&source("empty"), 0, b"");
    let sparse = File::create(source("sparse")).expect("a file");
    sparse.set_len(50 << 20).expect("a hole");
    sparse.write_all_at(b"in the middle", 20 << 20).expect("write");
    fs::hard_link(source("deep/file1"), source("another name")).expect("a link");
    symlink("/etc/passwd", source("link")).expect("a link");
    symlink("nowhere", source("deep/broken")).expect("a link");
    fs::set_permissions(source("deep/file2"), fs::Permissions::from_mode(0o4751)).expect("chmod");
    std::os::unix::fs::chown(source("deep/file2"), Some(33), Some(44)).expect("chown");
    std::os::unix::fs::lchown(source("link"), Some(33), Some(44)).expect("chown");
    std::os::unix::fs::chown(source("deep"), Some(33), Some(33)).expect("chown");
    fs::set_permissions(source("deep"), fs::Permissions::from_mode(0o2570)).expect("chmod");
    rustix::fs::lsetxattr(source("deep/file3"), "user.colour", b"red", rustix::fs::XattrFlags::empty())
        .expect("ext4 has them");
    let made = Command::new("mkfifo").arg(source("pipe")).status().expect("it starts");
    assert!(made.success());

    let change = || {
        write(&source("deep/file7"), 70_000, b"changed");
        write(&source("sparse"), 40 << 20, b"at the end");
        fs::remove_file(source("deep/file8")).expect("the file exists");
        fs::rename(source("deep/file9"), source("renamed")).expect("the file exists");
        fs::remove_file(source("deep/broken")).expect("the file exists");
        fs::create_dir(source("deep/broken")).expect("its name is free");
        File::options().write(true).open(source("deep/file4")).expect("a file").set_len(10).expect("it can be cut");
    };
    let shipped = fixture.ship(&[&fixture.source], &[&change, &|| {}]).expect("the transfer succeeds");
    assert_eq!(describe(&fixture.source), describe(&fixture.target));
    let size = fs::metadata(fixture.target.join("sparse")).expect("the file exists").blocks() * 512;
    assert!(size < 1 << 20, "the holes are gone: {size} bytes");
    assert!(shipped[0].bytes > 3_900_000 && shipped[1].bytes < 1_000_000, "{shipped:?}");
    assert_eq!(shipped[2].bytes, 0, "{shipped:?}");

    let mut colour = [0; 8];
    let length = rustix::fs::lgetxattr(fixture.target.join("deep/file3"), "user.colour", &mut colour[..]);
    assert_eq!(length.map(|length| &colour[..length]), Ok(&b"red"[..]));
}

#[test]
fn a_former_copy_is_updated_and_anything_else_is_not_overwritten() {
    let fixture = Fixture::new();
    let (source, target) = (fixture.source.join("data"), fixture.target.join("data"));
    write(&source, 0, b"first");
    fixture.ship(&[&fixture.source], &[]).expect("the target is empty");
    write(&source, 0, b"other");
    fixture.ship(&[&fixture.source], &[]).expect("the target has the job's copy");
    assert_eq!(fs::read(&target).expect("a copy"), b"other");

    // A file that isn't marked as a copy.
    let foreign = Fixture::new();
    write(&foreign.source.join("data"), 0, b"ours");
    fs::create_dir_all(&foreign.target).expect("a directory");
    write(&foreign.target.join("data"), 0, b"them");
    let refused = foreign.ship(&[&foreign.source], &[]).expect_err("it differs").to_string();
    assert!(refused.contains("data") && refused.contains("mv "), "{refused}");
    assert_eq!(fs::read(foreign.target.join("data")).expect("the file exists"), b"them");
    // Identical content is accepted.
    write(&foreign.target.join("data"), 0, b"ours");
    foreign.ship(&[&foreign.source], &[]).expect("it is the same");
    let further = Fixture::new();
    fs::create_dir_all(&further.target).expect("a directory");
    write(&further.target.join("only there"), 0, b"them");
    let refused = further.ship(&[&further.source], &[]).expect_err("it differs").to_string();
    assert!(refused.contains("only there"), "{refused}");
}

#[test]
fn changes_to_a_stale_copy_are_not_overwritten() {
    let fixture = Fixture::new();
    write(&fixture.source.join("data"), 0, b"first");
    fixture.ship(&[&fixture.source], &[]).expect("the target is empty");
    // The job migrates back, so the former receiver's files are the newer ones.
    let top = tempfile::tempdir().expect("a directory");
    let back = top.path().join(fixture.target.strip_prefix("/").expect("an absolute path"));
    fs::create_dir_all(back.parent().expect("a parent")).expect("directories");
    fs::rename(&fixture.source, &back).expect("one file system");
    write(&fixture.target.join("data"), 0, b"newer");
    ship(top.path(), &[&fixture.target], &[]).expect("the stale copy is unmodified");
    assert_eq!(fs::read(back.join("data")).expect("the file exists"), b"newer");
    // The job leaves again, and its stale copy is edited by hand.
    ship(&fixture.top, &[&back], &[]).expect("a new place");
    write(&back.join("data"), 0, b"by hand");
    let refused = ship(top.path(), &[&fixture.target], &[]).expect_err("it was changed").to_string();
    assert!(refused.contains("was modified after"), "{refused}");
    assert_eq!(fs::read(back.join("data")).expect("the file exists"), b"by hand");
}

#[test]
fn symbolic_links_on_the_target_are_not_followed() {
    let fixture = Fixture::new();
    fs::create_dir(fixture.source.join("inner")).expect("a directory");
    write(&fixture.source.join("inner/data"), 0, b"ours");
    fixture.ship(&[&fixture.source], &[]).expect("the target is empty");
    let outside = fixture.top.join("outside");
    fs::create_dir(&outside).expect("a directory");
    write(&outside.join("data"), 0, b"them");
    fs::remove_dir_all(fixture.target.join("inner")).expect("the file exists");
    symlink(&outside, fixture.target.join("inner")).expect("a link");
    write(&fixture.source.join("inner/data"), 0, b"new!");
    fixture.ship(&[&fixture.source], &[]).expect("the link is replaced");
    assert_eq!(fs::read(outside.join("data")).expect("the file exists"), b"them");
    assert!(fs::symlink_metadata(fixture.target.join("inner")).expect("the file exists").is_dir());

    let entry_path = Fixture::new();
    let parent = entry_path.target.parent().expect("a parent");
    fs::create_dir_all(parent.parent().expect("a parent")).expect("directories");
    symlink(&outside, parent).expect("a link");
    let refused = entry_path.ship(&[&entry_path.source], &[]).expect_err("it leads elsewhere").to_string();
    assert!(refused.contains("symbolic link"), "{refused}");
}

#[test]
fn a_single_file_is_copied_and_a_shared_directory_is_skipped() {
    let fixture = Fixture::new();
    let file = fixture.source.join("database");
    write(&file, 0, &vec![7; 1_000_000]);
    write(&fixture.source.join("neighbour"), 0, b"stays");
    let shipped = fixture.ship(&[&file], &[&|| write(&file, 500_000, b"new")]).expect("the transfer succeeds");
    assert!(shipped[1].bytes <= 2 * 65_536, "{shipped:?}");
    assert_eq!(fs::read(fixture.target.join("database")).expect("a copy"), fs::read(&file).expect("the file exists"));
    assert!(!fixture.target.join("neighbour").exists());
    let shared = ship(Path::new("/"), &[&fixture.source], &[]).expect("the directory is shared");
    assert_eq!(shared, [Shipped::default()]);
}
