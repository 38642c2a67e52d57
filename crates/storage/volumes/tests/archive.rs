//! Archives as common programs make them, and faulty ones. The tests need root.

use std::assert_matches;
use std::fs;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;
use volumes::archive::{ArchiveError, Destination, pack_volumes, unpack_volume};
use volumes::tree::DirHandle;
use volumes::{Location, Root, Selection, Storage};

const COMPRESSORS: [&str; 3] = ["gzip", "zstd", "xz"];
/// Prints the names, types, modes, owners and content in the current directory.
const LISTING: &str =
    "{ find . -mindepth 1 -printf '%p %y %m %U %n %l\\n'; find . -type f -exec md5sum {} +; } | LC_ALL=C sort";

/// A directory with a small tree in `in`, and an empty `out`.
struct Scene(TempDir);

impl Scene {
    fn new() -> Scene {
        let scene = Scene(tempfile::tempdir().unwrap());
        scene.sh("mkdir -p out in/sub; cd in; seq 300 >sub/rows; ln sub/rows twin; ln -s twin link; chown 7 twin");
        scene
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    #[track_caller]
    fn sh(&self, script: &str) -> Vec<u8> {
        let output = Command::new("bash").args(["-ec", script]).current_dir(&self.0).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }

    #[track_caller]
    fn print(&self, directory: &str, script: &str) -> String {
        String::from_utf8(self.sh(&format!("cd {directory}; {script}"))).unwrap()
    }

    fn root(&self, name: &str) -> Root {
        let storage = Storage::new("a", Path::new("/"), &self.path("state"));
        storage.open_or_create(&Location::directory(&self.path(name))).unwrap()
    }

    /// Unpacks a volume in a new `out`.
    fn import(&self, mut archive: &[u8]) -> Result<(), ArchiveError> {
        fs::remove_dir_all(self.path("out")).unwrap();
        unpack_volume(&self.root("out"), &mut archive, ("data", false), &[])
    }

    /// Extracts in `out`. The pieces are shorter than any magic number.
    fn extract(&self, archive: impl Read, preserves: bool) -> Result<(), ArchiveError> {
        let destination = Destination::find(Path::new("/"), &self.path("out")).unwrap();
        destination.extract(&mut BufReader::with_capacity(3, archive), preserves)
    }

    /// Asserts that each command's archive gives a tree for which `listing` prints the same as for `in`.
    #[track_caller]
    fn assert_imported(&self, listing: &str, commands: &[&str]) {
        let expected = self.print("in", listing);
        for command in commands {
            self.import(&self.sh(&format!("cd in; {command}"))).unwrap_or_else(|error| panic!("{command}: {error}"));
            assert_eq!(self.print("out", listing), expected, "{command}");
        }
    }

    #[track_caller]
    fn assert_refused(&self, command: &str, phrase: &str) {
        let error = self.import(&self.sh(command)).expect_err(command);
        assert_matches!(&error, ArchiveError::Invalid(text) if text.contains(phrase), "{command}: {error:?}");
    }
}

#[test]
fn compressed_archives_may_have_several_members_and_padding() {
    let scene = Scene::new();
    scene.sh("tar -cf plain -C in .");
    for program in COMPRESSORS {
        let split =
            format!("head -c 700 ../plain | {program}; {program} </dev/null; tail -c +701 ../plain | {program}");
        scene.assert_imported(
            LISTING,
            &[&format!("{program} <../plain"), &split, &format!("bsdtar --{program} -cf - .")],
        );
    }
    scene.assert_imported(LISTING, &["pzstd -p 1 -c ../plain", "zstd --long <../plain", "xz -C sha256 <../plain"]);
    scene.assert_refused("zstd --long=28 <plain", "zstd -dc --long=31");
    scene.assert_refused("xz --lzma2=preset=0,dict=192MiB <plain", "window of over 128 MiB");
    scene.assert_refused("printf 'PK\\3\\4'", "zip is not supported");
}

#[test]
fn no_damage_of_a_compressed_archive_changes_a_file() {
    let scene = Scene::new();
    scene.sh("echo old >out/twin");
    // Each with the length of its trailer. Other bytes may change without changing the content.
    for (program, trailer_bytes) in COMPRESSORS.into_iter().zip([8, 4, 32]) {
        let good = scene.sh(&format!("tar -c -b 1 -C in . | {program}"));
        let flipped = |at: usize| [&good[..at], &[good[at] ^ 0x55][..], &good[at + 1..]].concat();
        let cut = (0..good.len()).step_by(7).chain(good.len() - 12..good.len()).map(|length| good[..length].to_vec());
        let damaged = (good.len() - trailer_bytes..good.len()).map(flipped);
        let extended = [&b"x"[..], b"\0\0\0\0x"].map(|tail| [&good[..], tail].concat());
        for (number, bad) in cut.chain(damaged).chain(extended).enumerate() {
            assert!(scene.extract(&bad[..], true).is_err(), "{program} {number}");
        }
        assert_eq!(scene.print("out", "ls -A; cat twin"), "twin\nold\n", "{program}");

        let broken = scene.extract(good[..40].chain(Broken), true).unwrap_err();
        assert_matches!(&broken, ArchiveError::Stream(error) if error.to_string() == "broken");
    }
    scene.extract(&scene.sh("tar -cJ -C in . ./twin")[..], true).unwrap();
    assert_eq!(scene.print("out", LISTING), scene.print("in", LISTING));
}

struct Broken;

impl Read for Broken {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::other("broken"))
    }
}

#[test]
fn an_extraction_checks_its_entries_against_each_other() {
    let scene = Scene::new();
    for (second, phrase) in [("link/rows", "leads through a symbolic link"), ("link", "can't replace a file or link")] {
        let source = if second == "link" { "sub" } else { "sub/rows" };
        let archive = scene.sh(&format!("tar -c -C in --transform 's,^{source},{second},' link {source}"));
        let error = scene.extract(&archive[..], true).unwrap_err();
        assert!(error.to_string().contains(phrase), "{error}");
        assert_eq!(scene.print("out", "ls -A"), "");
    }
    scene.sh("mkdir dev; cd dev; mknod null c 1 3; ln null again; mkfifo pipe");
    scene.extract(&scene.sh("bsdtar -cf - dev")[..], false).unwrap();
    assert_eq!(scene.print("out", "ls -A dev"), "pipe\n");
}

#[test]
fn the_forms_of_gnu_tar_bsdtar_and_python_are_read() {
    let scene = Scene::new();
    scene.sh(
        "cd in; echo one | dd of=sparse bs=64k seek=1; echo two | dd of=sparse bs=64k seek=3; truncate -s 1M sparse",
    );
    let python = r#"python3 -c 'if True:
        import sys, tarfile
        def mac(entry): entry.pax_headers["SCHILY.xattr.com.apple.provenance"] = "1"; return entry
        with tarfile.open(fileobj=sys.stdout.buffer, mode="w|") as tar: tar.add(".", arcname="", filter=mac)'"#;
    let commands = [
        python,
        "tar -c -H v7 .",
        "tar -cP --transform 's,^\\.,,S' .",
        "tar -c -V monday -g ../gnu.snapshot .",
        "tar -c -V monday -g ../pax.snapshot -H posix .",
        "tar -c -H posix --sparse-version 0.0 .",
        "tar -c -H posix --sparse-version 0.1 .",
    ];
    scene.assert_imported(LISTING, &commands);
    for format in ["gnu", "pax"] {
        let later = format!("tar -c -H {format} -g {format}.snapshot --exclude twin -C in .");
        scene.assert_refused(&later, "incremental archive lacks");
    }
    for empty in ["true", "tar -c missing || true", "tar -cz missing || true", "gzip </dev/null | cat"] {
        scene.assert_refused(empty, if empty.starts_with("gzip") { "truncated" } else { "the archive is empty" });
    }
}

#[test]
fn acls_and_attributes_are_read_in_each_notation() {
    let scene = Scene::new();
    scene.sh("cd in; setfacl -m u:1234:r,u:daemon:rx,g:daemon:rw twin; setfacl -dm g:77:x sub");
    let acls = "stat -c %a twin sub; getfacl -n twin sub";
    scene.assert_imported(acls, &["tar -c --acls .", "tar -c --acls --xattrs .", "bsdtar -cf - ."]);
    scene.assert_refused("tar -c --acls -C in . | sed s/user:daemon/user:nosuch/", "unknown user or group nosuch");

    scene.sh(r#"python3 -c 'import os; os.setxattr("in/twin", b"user.a b=%20\xc3\xa9", b"\n\0\xff.")'"#);
    let xattrs =
        r#"python3 -c 'import os; print({name: os.getxattr("twin", name) for name in sorted(os.listxattr("twin"))})'"#;
    let bsdtar =
        ["ALL", "SCHILY", "LIBARCHIVE"].map(|it| format!("LC_ALL=C.UTF-8 bsdtar --options xattrheader={it} -cf - ."));
    scene.assert_imported(xattrs, &["tar -c --acls --xattrs .", &bsdtar[0], &bsdtar[1], &bsdtar[2]]);
}

#[test]
fn a_bomb_is_refused_at_its_header() {
    let scene = Scene::new();
    let header = "import sys, tarfile; entry = tarfile.TarInfo('zeros'); entry.size = 1 << 60; sys.stdout.buffer.write(entry.tobuf())";
    let error = scene.import(&scene.sh(&format!("python3 -c \"{header}\" | zstd"))).unwrap_err();
    assert!(error.lacks_space() && error.to_string().contains("after decompression"), "{error}");
    scene.assert_refused("{ tar -c in; head -c 257M /dev/zero; } | zstd -1", "follows its end marker");
}

#[test]
fn paths_may_exceed_the_limit_of_one_call() {
    let scene = Scene::new();
    let descend = |script: &str| format!("for _ in $(seq 100); do {script}; cd $(printf %060d 0); done");
    scene.print("in", &format!("{}; echo deep >file", descend("mkdir $(printf %060d 0); echo $PWD | wc -c >later")));
    let mut archive = Vec::new();
    pack_volumes(&[("data", scene.root("in"))]).unwrap().write(&mut archive, &mut || Ok(())).unwrap();
    scene.import(&archive).unwrap();
    assert_eq!(scene.print("out", &format!("{}; cat file", descend("test -s later"))), "deep\n");
    let count = scene.print("out", "find . -printf x").len();
    assert_eq!(scene.root("out").scan(&Selection::all()).unwrap().len(), count);
    DirHandle::open(scene.0.path()).unwrap().remove(b"out").unwrap();
    assert!(!scene.path("out").exists());
}
