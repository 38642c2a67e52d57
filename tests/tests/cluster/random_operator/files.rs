//! Changes to the files of volumes that don't come from their jobs, and the checks of the files beside the ledger.

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsFd;
use std::process::{Command, Stdio};
use std::time::Duration;

use sys::fs::flags;
use tests::fixture::text;

use super::cluster::Cluster;
use super::jobs::Job;

/// An upload has two files of this size.
const UPLOAD_BYTES: usize = 8 << 10;
const UPLOAD_PIECE_BYTES: usize = 2 << 10;
/// `FS_NODUMP_FL` and `FS_APPEND_FL`.
const NODUMP: u32 = 0x40;
const APPEND: u32 = 0x20;

/// Statements in Python, in a copy's directory.
const ALTERATIONS: [&str; 6] = [
    "os.remove('numbers')",
    "os.truncate('numbers', 8)",
    "open('numbers', 'r+').write('garbage!')",
    "os.rename('numbers', 'foreign')",
    "open('foreign', 'w').write('notes')",
    "os.chmod('numbers', 0o666)",
];

fn upload_names(number: u64) -> [String; 2] {
    ["first", "second"].map(|part| format!("upload-{number}-{part}"))
}

fn upload_content(number: u64) -> Vec<u8> {
    number.to_ne_bytes().repeat(UPLOAD_BYTES / 8)
}

/// Pipes an archive into `migd cp` for up to 8 seconds.
pub fn upload_slowly(cluster: &Cluster, via: &str, job: &Job, number: u64) -> Result<(), String> {
    let (directory, names) = (tempfile::tempdir().expect("a directory"), upload_names(number));
    names.iter().for_each(|name| fs::write(directory.path().join(name), upload_content(number)).expect("a file"));
    let archive = Command::new("tar").args(["-c", "-b1", "-C"]).arg(directory.path()).args(names).output();
    let (archive, line) = (archive.expect("tar is installed").stdout, format!("cp - {}:/mnt", job.name));
    let result = cluster.logged(via, &line, || {
        let mut copy =
            cluster.command(via, &line).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("migd starts");
        let mut input = copy.stdin.take().expect("a pipe");
        // The command may have failed.
        let _ = archive.chunks(UPLOAD_PIECE_BYTES).try_for_each(|piece| {
            std::thread::sleep(Duration::from_millis(number % 9 * 100));
            input.write_all(piece)
        });
        drop(input);
        let output = copy.wait_with_output().expect("migd has started");
        assert!(output.status.code().is_some(), "`{line}` hangs or crashes");
        output.status.success().ok_or_else(|| text(&output.stderr))
    });
    job.known().uploads.push((number, result.is_ok()));
    result
}

/// Changes an old copy of the job's volume, as a program on its node might.
pub fn alter_standby(cluster: &Cluster, via: &str, job: &Job, number: u64) -> Result<(), String> {
    let volume = cluster.list(via, "volume ls")?.into_iter().find(|it| it["name"] == job.volume).ok_or("it is gone")?;
    let copies = volume["copies"].as_array().cloned().unwrap_or_default();
    let copy =
        copies.iter().filter(|it| it["state"] == "stale").max_by_key(|it| it["standby"] == true).ok_or("no copy")?;
    let [id, node, path] = [&volume["id"], &copy["node"], &copy["path"]].map(|it| it.as_str().expect("a text"));
    let alteration = ALTERATIONS[usize::try_from(number).expect("it is small") % ALTERATIONS.len()];
    // The copy may have become the current one since it was listed.
    let program = format!(
        "import os; mark = os.getxattr('.', 'trusted.migd.copy').decode()\n\
         assert mark.startswith('{id}') and 'seal=' in mark, mark; {alteration}"
    );
    let enter = match job.volume.starts_with('/') {
        true => format!("cd {path}"),
        // The daemon has the image of a standby copy mounted.
        false => format!("mount -t ext4 \"$(losetup -nO NAME -j {path})\" /mnt; cd /mnt"),
    };
    let script = format!("unshare -m sh -e <<'END'\n{enter}; python3 -Sc \"{program}\"\nEND");
    cluster.logged(node, &format!("{alteration} in {path}"), || cluster.sh(node, &script))
}

/// Checks the volume of a job that runs. With `has_lost_writes`, its last uploads may be missing or incomplete.
pub fn check(job: &Job, has_lost_writes: bool) -> Result<(), String> {
    let volume = job.mounted_volume()?;
    let failed = |error: std::io::Error| format!("{}: {error}", volume.display());
    for entry in fs::read_dir(&volume).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
        if name.starts_with(".migd-") || name == "foreign" {
            return Err(format!("job {} has the file {name}", job.name));
        }
    }
    for (number, has_succeeded) in job.known().uploads.iter().filter(|_| !has_lost_writes) {
        let found = upload_names(*number).map(|name| fs::read(volume.join(name)).ok());
        if found != [(); 2].map(|()| Some(upload_content(*number))) && (*has_succeeded || found != [None, None]) {
            let lengths = found.map(|content| content.map(|it| it.len()));
            return Err(format!("job {} has {lengths:?} bytes of upload {number}; success: {has_succeeded}", job.name));
        }
    }
    // The file gets its flags before its content. A conversion copies no flags.
    let audit = File::open(volume.join("audit")).ok().filter(|it| it.metadata().is_ok_and(|it| it.len() > 0));
    if let Some(audit) = audit.filter(|_| job.known().converted.is_none()) {
        let expected = if job.image().is_empty() { NODUMP | APPEND } else { NODUMP };
        if flags::get(audit.as_fd()).map_err(failed)? & expected != expected {
            return Err(format!("the append-only file of job {} has lost its flags", job.name));
        }
    }
    Ok(())
}
