//! Tests of the release 0.2 protocol, between two directories on one machine.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use volumes::{Error, Sender, Shipped};

const JOB: &str = "0123456789abcdef01234567";

/// The sender uses real paths; the receiver's files are beneath `top`.
struct Scene {
    _folder: tempfile::TempDir,
    here: PathBuf,
    top: PathBuf,
    there: PathBuf,
}

impl Scene {
    fn new() -> Scene {
        let folder = tempfile::tempdir().expect("a directory");
        let (here, top) = (folder.path().join("data"), folder.path().join("other"));
        fs::create_dir(&here).expect("a directory");
        fs::create_dir(&top).expect("a directory");
        let there = top.join(here.strip_prefix("/").expect("an absolute path"));
        Scene { _folder: folder, here, top, there }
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
    file.write_all_at(content, at).expect("there is room");
}

#[test]
fn everything_of_a_tree_arrives_and_later_only_changes() {
    let scene = Scene::new();
    let here = |name: &str| scene.here.join(name);
    fs::create_dir_all(here("deep/deeper")).expect("directories");
    for number in 0..40_u8 {
        write(&here(&format!("deep/file{number}")), 0, &vec![number; 100_000]);
    }
    write(&here("empty"), 0, b"");
    let sparse = File::create(here("sparse")).expect("a file");
    sparse.set_len(50 << 20).expect("a hole");
    sparse.write_all_at(b"in the middle", 20 << 20).expect("there is room");
    fs::hard_link(here("deep/file1"), here("another name")).expect("a link");
    symlink("/etc/passwd", here("link")).expect("a link");
    symlink("nowhere", here("deep/broken")).expect("a link");
    fs::set_permissions(here("deep/file2"), fs::Permissions::from_mode(0o4751)).expect("ours");
    std::os::unix::fs::chown(here("deep/file2"), Some(33), Some(44)).expect("root may");
    std::os::unix::fs::lchown(here("link"), Some(33), Some(44)).expect("root may");
    std::os::unix::fs::chown(here("deep"), Some(33), Some(33)).expect("root may");
    fs::set_permissions(here("deep"), fs::Permissions::from_mode(0o2570)).expect("ours");
    rustix::fs::lsetxattr(here("deep/file3"), "user.colour", b"red", rustix::fs::XattrFlags::empty())
        .expect("ext4 has them");
    let made = Command::new("mkfifo").arg(here("pipe")).status().expect("it starts");
    assert!(made.success());

    let change = || {
        write(&here("deep/file7"), 70_000, b"changed");
        write(&here("sparse"), 40 << 20, b"at the end");
        fs::remove_file(here("deep/file8")).expect("it is there");
        fs::rename(here("deep/file9"), here("renamed")).expect("it is there");
        fs::remove_file(here("deep/broken")).expect("it is there");
        fs::create_dir(here("deep/broken")).expect("its name is free");
        File::options().write(true).open(here("deep/file4")).expect("a file").set_len(10).expect("it can be cut");
    };
    let shipped = scene.ship(&[&scene.here], &[&change, &|| {}]).expect("it arrives");
    assert_eq!(describe(&scene.here), describe(&scene.there));
    let size = fs::metadata(scene.there.join("sparse")).expect("it is there").blocks() * 512;
    assert!(size < 1 << 20, "the holes are gone: {size} bytes");
    assert!(shipped[0].bytes > 3_900_000 && shipped[1].bytes < 1_000_000, "{shipped:?}");
    assert_eq!(shipped[2].bytes, 0, "{shipped:?}");

    let mut colour = [0; 8];
    let length = rustix::fs::lgetxattr(scene.there.join("deep/file3"), "user.colour", &mut colour[..]);
    assert_eq!(length.map(|length| &colour[..length]), Ok(&b"red"[..]));
}

#[test]
fn a_former_copy_is_updated_and_anything_else_is_not_overwritten() {
    let scene = Scene::new();
    let (here, there) = (scene.here.join("data"), scene.there.join("data"));
    write(&here, 0, b"first");
    scene.ship(&[&scene.here], &[]).expect("there is nothing yet");
    write(&here, 0, b"other");
    scene.ship(&[&scene.here], &[]).expect("it is a copy of the job's");
    assert_eq!(fs::read(&there).expect("a copy"), b"other");

    // A file that isn't marked as a copy.
    let foreign = Scene::new();
    write(&foreign.here.join("data"), 0, b"ours");
    fs::create_dir_all(&foreign.there).expect("a directory");
    write(&foreign.there.join("data"), 0, b"them");
    let refused = foreign.ship(&[&foreign.here], &[]).expect_err("it differs").to_string();
    assert!(refused.contains("data") && refused.contains("mv "), "{refused}");
    assert_eq!(fs::read(foreign.there.join("data")).expect("it is there"), b"them");
    // Identical content is accepted.
    write(&foreign.there.join("data"), 0, b"ours");
    foreign.ship(&[&foreign.here], &[]).expect("it is the same");
    let further = Scene::new();
    fs::create_dir_all(&further.there).expect("a directory");
    write(&further.there.join("only there"), 0, b"them");
    let refused = further.ship(&[&further.here], &[]).expect_err("it differs").to_string();
    assert!(refused.contains("only there"), "{refused}");
}

#[test]
fn what_was_changed_after_the_job_had_left_is_kept() {
    let scene = Scene::new();
    write(&scene.here.join("data"), 0, b"first");
    scene.ship(&[&scene.here], &[]).expect("there is nothing yet");
    // The job migrates back, so the former receiver's files are the newer ones.
    let top = tempfile::tempdir().expect("a directory");
    let back = top.path().join(scene.there.strip_prefix("/").expect("an absolute path"));
    fs::create_dir_all(back.parent().expect("it has one")).expect("directories");
    fs::rename(&scene.here, &back).expect("one file system");
    write(&scene.there.join("data"), 0, b"newer");
    ship(top.path(), &[&scene.there], &[]).expect("nobody has changed what was left");
    assert_eq!(fs::read(back.join("data")).expect("it is there"), b"newer");
    // The job leaves again, and its stale copy is edited by hand.
    ship(&scene.top, &[&back], &[]).expect("a new place");
    write(&back.join("data"), 0, b"by hand");
    let refused = ship(top.path(), &[&scene.there], &[]).expect_err("it was changed").to_string();
    assert!(refused.contains("changed there since"), "{refused}");
    assert_eq!(fs::read(back.join("data")).expect("it is there"), b"by hand");
}

#[test]
fn symbolic_links_lead_nowhere() {
    let scene = Scene::new();
    fs::create_dir(scene.here.join("inner")).expect("a directory");
    write(&scene.here.join("inner/data"), 0, b"ours");
    scene.ship(&[&scene.here], &[]).expect("there is nothing yet");
    let outside = scene.top.join("outside");
    fs::create_dir(&outside).expect("a directory");
    write(&outside.join("data"), 0, b"them");
    fs::remove_dir_all(scene.there.join("inner")).expect("it is there");
    symlink(&outside, scene.there.join("inner")).expect("a link");
    write(&scene.here.join("inner/data"), 0, b"new!");
    scene.ship(&[&scene.here], &[]).expect("the link is replaced");
    assert_eq!(fs::read(outside.join("data")).expect("it is there"), b"them");
    assert!(fs::symlink_metadata(scene.there.join("inner")).expect("it is there").is_dir());

    let through = Scene::new();
    let parent = through.there.parent().expect("it has one");
    fs::create_dir_all(parent.parent().expect("it has one")).expect("directories");
    symlink(&outside, parent).expect("a link");
    let refused = through.ship(&[&through.here], &[]).expect_err("it leads elsewhere").to_string();
    assert!(refused.contains("symbolic link"), "{refused}");
}

#[test]
fn a_single_file_and_a_shared_one() {
    let scene = Scene::new();
    let file = scene.here.join("database");
    write(&file, 0, &vec![7; 1_000_000]);
    write(&scene.here.join("neighbour"), 0, b"stays");
    let shipped = scene.ship(&[&file], &[&|| write(&file, 500_000, b"new")]).expect("it arrives");
    assert!(shipped[1].bytes <= 2 * 65_536, "{shipped:?}");
    assert_eq!(fs::read(scene.there.join("database")).expect("a copy"), fs::read(&file).expect("it is there"));
    assert!(!scene.there.join("neighbour").exists());
    let shared = ship(Path::new("/"), &[&scene.here], &[]).expect("it is the very same");
    assert_eq!(shared, [Shipped::default()]);
}
