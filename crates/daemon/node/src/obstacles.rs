//! The migration obstacles that daemons detect, with their messages and remedies. Obstacles inside a job's processes
//! are `checkpoint::Cause`.

use std::path::{Path, PathBuf};

use api::{ApiError, Finding, Obstacle};
use balance::placement::Violation;
use checkpoint::Mismatch;
use host::text::ShellWord;
use volumes::transfer::Conflict;
use volumes::{Side, StorageError, User};

/// The job and the nodes that an obstacle is about.
#[derive(Debug, Clone)]
pub struct Participants {
    /// The job's name.
    pub job: String,
    pub source: String,
    /// The target node.
    pub target: String,
}

/// Why a job can't migrate to a target.
#[derive(Debug)]
pub enum Reason {
    /// The source of the mount at this path is no longer the file or directory that the job sees.
    MountReplaced(PathBuf),
    /// The job has a directory that must not be copied, and the target doesn't see it.
    MountNotShared(PathBuf),
    /// The target can't run the kernel TCP engine.
    NoKernelTcp {
        cause: String,
        /// Whether the job runs, so that its migration could switch the engine.
        can_switch: bool,
    },
    /// The job's sockets hold more data than the target has memory for.
    SocketMemory { bytes: u64, max_bytes: u64 },
    /// The target is drained.
    Drained,
    /// A constraint of the job, or of a job on the target, forbids the migration.
    Constraint(Violation),
    /// The target is still cleaning up after an earlier migration of the job.
    Leftovers,
    /// A fault of the target, as `migd doctor` reports it.
    Fault(Finding),
    /// A request to a node failed.
    Failed(ApiError),
    /// The target's machine doesn't meet the job's needs.
    Mismatch(Mismatch),
    /// The job writes to a file that is not on shared storage.
    NotShared(PathBuf),
    /// The job writes to files in a data directory that is not on shared storage, or `--ship` would copy only part of
    /// it.
    DataDirectory {
        directory: PathBuf,
        /// A file that the job writes to.
        written: PathBuf,
        /// A file that it doesn't have open, if there is one.
        closed: Option<PathBuf>,
    },
    /// The target has another entry at a path that the job has used, or at `count` such paths.
    ListedFile { path: PathBuf, usage: FileUse, conflict: Box<Conflict>, count: usize },
    /// Another program of the source writes to a file that would be copied.
    Contended { path: PathBuf, user: Option<User> },
    /// The job's record of files is incomplete, for this reason.
    FilesUnknown(String),
    /// The job has a restart policy, and the target lacks this file of its command.
    NoRestart(PathBuf),
    /// The target runs release 0.5, which can't take this closed file.
    OutdatedTarget(PathBuf),
    /// The job reads a file that the target lacks.
    FileMissing(PathBuf),
    /// The job reads a file that differs at the target.
    FileDiffers(PathBuf),
    /// As [`Reason::ListedFile`] for a file that the job needs, in a restore.
    FileNeeded(PathBuf),
    /// The job uses a directory whose entry `path` is missing or differs at the target.
    DirectoryDiffers {
        directory: PathBuf,
        /// The entry.
        path: PathBuf,
    },
    /// The job is in the middle of reading a directory whose order differs at the target.
    HalfReadDirectory(PathBuf),
    /// The job writes to a deleted file whose other name is unknown, in this directory.
    NameNotFound(PathBuf),
    /// The target has a file of its own at a path of the job's.
    PathTaken {
        path: PathBuf,
        /// Whether it is in a directory for temporary files.
        is_temporary: bool,
    },
    /// The target's tree may not be overwritten.
    Conflict {
        /// The volume's name or path, or the file.
        volume: PathBuf,
        conflict: Conflict,
    },
    /// The job writes faster than its files can be copied.
    FilesTooSlow {
        /// How long the latest round took, in seconds.
        round_s: u64,
    },
    /// A file can't be read or written.
    Storage(StorageError),
    /// The job depends on a part of a file's identity that would change.
    FileIdentity {
        /// The file's kind and path.
        file: String,
        part: &'static str,
        loss: IdentityLoss,
    },
}

/// What a job has done with a file outside its volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileUse {
    Needed,
    Written,
    Removed,
}

/// Why a file's identity would change.
#[derive(Debug, PartialEq, Eq)]
pub enum IdentityLoss {
    /// It isn't in a managed volume, which this directory could become.
    Unmanaged(Option<PathBuf>),
    /// The source still has the device number on the kernel that both nodes share.
    OneKernel {
        /// Whether the target could restore a checkpoint of the job.
        can_restore: bool,
    },
    /// The target can't provide this device number.
    DeviceTaken(u64),
    /// The job doesn't have the device number that is reserved for its volume.
    Unreserved,
    /// It was created after the target had set the birth times.
    CreatedLate,
}

/// The code of [`Reason::HalfReadDirectory`], for which a migration waits.
pub const HALF_READ: &str = "half_read_directory";

impl Participants {
    /// Builds the obstacle, with its message and remedy.
    pub fn obstacle(&self, reason: Reason) -> Obstacle {
        let Participants { job, source, target } = self;
        let migrate = |option: &str| format!("migd move {job} {target} {option}");
        let volume = |directory: &Path| migrate(&format!("--volume {}", ShellWord(directory)));
        let lasting = |code, message: String, remedy: String| Obstacle::new(code, message).remedy(remedy);
        let obstacle = match reason {
            Reason::MountReplaced(path) => lasting(
                "mount_replaced",
                format!("the source of the job's mount at {} was replaced on node {source}", path.display()),
                format!("mount the new one: migd stop {job} && migd start {job}"),
            ),
            Reason::MountNotShared(path) => lasting(
                "mount_not_shared",
                format!("node {target} doesn't have the same file system as node {source} at {}", path.display()),
                "put these files on shared storage, or in a volume".to_owned(),
            ),
            Reason::NoKernelTcp { cause, can_switch: false } => no_kernel_tcp(target, &cause),
            Reason::NoKernelTcp { cause, can_switch: true } => {
                no_kernel_tcp(target, &cause).remedy(self.use_user_tcp())
            }
            Reason::SocketMemory { bytes, max_bytes } => lasting(
                "no_memory",
                format!(
                    "the job's sockets hold {} MB, but node {target} has memory for only {} MB of socket data",
                    bytes.div_ceil(1_000_000),
                    max_bytes / 1_000_000
                ),
                format!("free memory on node {target}, or use another node"),
            ),
            Reason::Drained => lasting(
                "target_drained",
                format!("node {target} is drained and takes no jobs"),
                format!("use another node, or let node {target} take jobs again: migd undrain {target}"),
            ),
            Reason::Constraint(Violation::Pinned) => return of_violation(job, source, &Violation::Pinned, true),
            Reason::Constraint(violation) => of_violation(job, target, &violation, true),
            Reason::Leftovers => {
                let message = format!("node {target} still has processes or files of job {job}; see `migd ps`");
                Obstacle::new("leftovers", message).transient(true)
            }
            Reason::Fault(finding) => {
                lasting("node_fault", format!("node {target}: {}", finding.sentence()), finding.remedy)
            }
            Reason::Failed(error) => of_error(&error),
            Reason::Mismatch(mismatch) => {
                Obstacle::new(mismatch.code(), format!("node {target}: {mismatch}")).remedy(mismatch.remedy())
            }
            Reason::NotShared(path) => lasting(
                "file_not_shared",
                format!("the job writes to {}, which node {target} doesn't share with node {source}", path.display()),
                format!("copy the job's open files: {}", migrate("--ship")),
            ),
            Reason::DataDirectory { directory, written, closed } => {
                let message = format!(
                    "the job writes to {}, which node {target} doesn't share with node {source}",
                    written.display()
                );
                let remedy = format!("make the directory a volume of the job: {}", volume(&directory));
                match closed {
                    None => lasting(
                        "file_not_shared",
                        message,
                        format!("{remedy}; or copy only its open files: {}", migrate("--ship")),
                    ),
                    Some(closed) => {
                        let part = format!(
                            "--ship would copy only part of {}, without {}",
                            directory.display(),
                            closed.display()
                        );
                        lasting("data_directory", format!("{message}; {part}"), remedy)
                    }
                }
            }
            Reason::ListedFile { path, usage, conflict, count } => match *conflict {
                Conflict::ForeignData(_) => self.own_file(&path, usage, count),
                conflict => self.conflict(&path, conflict),
            },
            Reason::Contended { path, user } => {
                let writer = user.map_or_else(
                    || format!("another program on node {source} has also written to it within the last hour"),
                    |user| format!("process {} ({}) on node {source} also writes to it", user.pid, user.command),
                );
                lasting(
                    "file_contended",
                    format!(
                        "the job uses {}, and {writer}, so a copy on node {target} would miss those changes",
                        path.display()
                    ),
                    format!(
                        "put the file on shared storage; or, if the job can do without them: {}",
                        migrate("--ship")
                    ),
                )
            }
            Reason::FilesUnknown(cause) => lasting(
                "files_unknown",
                format!("the files that the job has written outside its volumes are unknown, because {cause}"),
                format!("if it needs none that it has closed: {}", migrate("--ship")),
            ),
            Reason::NoRestart(path) => lasting(
                "no_restart",
                format!("the job could not restart on node {target}, which has no {}", path.display()),
                format!("install it on node {target}, or use another node"),
            ),
            Reason::OutdatedTarget(path) => lasting(
                "old_release",
                format!(
                    "the job has written {}, and node {target} runs a release of migd that takes only open files",
                    path.display()
                ),
                format!("upgrade node {target}; or, to leave the closed files on node {source}: {}", migrate("--ship")),
            ),
            Reason::FileMissing(path) => lasting(
                "file_missing",
                format!("node {target} has no {}, which the job has open", path.display()),
                format!("install it on node {target}, or copy the job's open files: {}", migrate("--ship")),
            ),
            Reason::FileDiffers(path) => lasting(
                "file_differs",
                format!("{}, which the job has open, differs on node {target}", path.display()),
                format!(
                    "use a node that has the same file, or start the job again there: migd stop {job} && migd start {job} --on {target}"
                ),
            ),
            Reason::FileNeeded(path) => lasting(
                "file_differs",
                format!("the job needs {}, and node {target} has another file of its own there", path.display()),
                format!("give node {target} the file of node {source}, or use another node"),
            ),
            Reason::DirectoryDiffers { directory, path } => lasting(
                "directory_differs",
                format!(
                    "the job uses the directory {}, and {} is not the same on node {target}",
                    directory.display(),
                    path.display()
                ),
                format!(
                    "use a node that has the same files, or start the job again there: migd stop {job} && migd start {job} --on {target}"
                ),
            ),
            Reason::HalfReadDirectory(path) => {
                let message = format!(
                    "the job is reading the directory {}, whose order differs on node {target}",
                    path.display()
                );
                Obstacle::new(HALF_READ, message).transient(true)
            }
            Reason::NameNotFound(directory) => lasting(
                "hard_link",
                format!(
                    "the job writes to a file that was deleted from {} and has another, unknown name",
                    directory.display()
                ),
                "have the program reopen the file by its current name".to_owned(),
            ),
            Reason::PathTaken { path, is_temporary } => lasting(
                "path_taken",
                format!("{} on node {target} belongs to another program", path.display()),
                format!(
                    "if it is not needed, move it aside on node {target}: {}{}",
                    move_away(&path),
                    if is_temporary { "; or start the job with --private-tmp or --tmpfs DIR" } else { "" }
                ),
            ),
            Reason::Conflict { volume, conflict } => self.conflict(&volume, conflict),
            Reason::FilesTooSlow { round_s } => lasting(
                "files_too_slow",
                format!("the job changes its files so fast that the last changes would pause it for {round_s} s"),
                "migrate the job when it writes less".to_owned(),
            ),
            Reason::FileIdentity { file, part, loss } => self.identity(&file, part, loss),
            Reason::Storage(error) => {
                let node = if matches!(error, StorageError::File { side: Side::Local, .. }) { source } else { target };
                Obstacle::new("files_not_copied", format!("node {node}: {error}")).transient(error.is_transient())
            }
        };
        obstacle.at(target)
    }

    /// The remedy for a job that can't have the kernel TCP engine on the target.
    pub fn use_user_tcp(&self) -> String {
        format!("use the user-space engine: migd move {} {} --tcp user", self.job, self.target)
    }

    /// The obstacle of the target's own file at a path that the job has used.
    fn own_file(&self, path: &Path, usage: FileUse, count: usize) -> Obstacle {
        let Participants { job, target, .. } = self;
        let (code, done) = match usage {
            FileUse::Needed => ("file_differs", "needs"),
            FileUse::Written => ("path_taken", "has written"),
            FileUse::Removed => ("path_taken", "has removed"),
        };
        let others = if count > 1 { format!(" ({count} paths conflict)") } else { String::new() };
        let message =
            format!("the job {done} {}, and node {target} has another file of its own there{others}", path.display());
        Obstacle::new(code, message).remedy(match usage {
            FileUse::Needed => format!(
                "use another node; or, if the job can use the files of node {target}: migd move {job} {target} --ship"
            ),
            _ => format!("if it is not needed, move it aside on node {target}: {}", move_away(path)),
        })
    }

    fn identity(&self, file: &str, part: &str, loss: IdentityLoss) -> Obstacle {
        let Participants { job, source, target } = self;
        let restart = format!("restart the job on the target: migd stop {job} && migd start {job} --on {target}");
        let (cause, remedy) = match loss {
            IdentityLoss::Unmanaged(directory) => {
                let remedy = match directory.as_deref().map(ShellWord) {
                    Some(directory) => format!(
                        "make the directory a managed volume, which restarts the job: migd volume convert {job} {directory}"
                    ),
                    None => "keep the file in a managed volume: migd run -v NAME:DIR ...".to_owned(),
                };
                ("only a managed volume keeps it".to_owned(), remedy)
            }
            IdentityLoss::OneKernel { can_restore } => {
                let through_file = format!(
                    "move the job through a file: migd checkpoint {job} -o {job}.checkpoint && migd restore \
                     {job}.checkpoint --node {target} && rm {job}.checkpoint"
                );
                (
                    format!("node {source} holds that number on the same kernel"),
                    if can_restore { through_file } else { restart },
                )
            }
            IdentityLoss::DeviceTaken(device) => {
                (format!("its device {}:{} is in use", rustix::fs::major(device), rustix::fs::minor(device)), restart)
            }
            IdentityLoss::Unreserved => (format!("the job didn't get its reserved number on node {source}"), restart),
            IdentityLoss::CreatedLate => ("the file was created during the migration".to_owned(), restart),
        };
        let message = format!("the job depends on the {part} of {file}, which would change on node {target}: {cause}");
        Obstacle::new("file_identity", message)
            .remedy(format!("{remedy}; or accept the risk: migd move {job} {target} --ignore-file-identity"))
    }

    fn conflict(&self, volume: &Path, conflict: Conflict) -> Obstacle {
        let target = &self.target;
        let on_target = |code, path: &Path, what: &str, remedy: String| {
            Obstacle::new(code, format!("{} on node {target} {what}", path.display())).remedy(remedy)
        };
        // A mount point can't be renamed. The target is likely to be laid out as the source is.
        let is_mounted = volume.symlink_metadata().is_ok_and(|found| is_mount_point(volume, &found));
        let discard = |path: &Path| match (volume.is_absolute(), is_mounted) {
            (false, _) => format!("to discard that copy: migd volume prune --diverged {}", ShellWord(volume)),
            (true, true) => format!("move {} out of {} on node {target}", ShellWord(path), ShellWord(volume)),
            (true, false) => format!("to set that data aside, run on node {target}: {}", move_away(volume)),
        };
        let more_space = format!("free space on node {target}; migd volume prune deletes stale copies");
        match conflict {
            Conflict::ForeignData(path) => {
                on_target("foreign_data", &path, "differs from the job's files, and is not overwritten", discard(&path))
            }
            Conflict::Changed(path) => {
                let what = "was modified after the volume left that node, and is not overwritten";
                let mut remedy = discard(&path);
                if let Some(name) = path.file_name().filter(|_| volume.is_absolute() && !is_mounted) {
                    let beside = format!("{}.{}.old", ShellWord(volume), ShellWord(Path::new(name)));
                    let command = format!("mv {} {beside} {KEEPING}", ShellWord(&path));
                    remedy = format!("to set only that file aside, run on node {target}: {command}; or {remedy}");
                }
                on_target("copy_changed", &path, what, remedy)
            }
            Conflict::OtherVolume(path) => {
                let remedy = format!(
                    "use another node; or, if `migd volume ls` shows it as stale: migd volume prune --force {}",
                    ShellWord(&path)
                );
                on_target("other_volume", &path, "is a copy of another volume", remedy)
            }
            Conflict::InUse(path, user) => {
                let user = user
                    .map_or("another program".to_owned(), |user| format!("process {} ({})", user.pid, user.command));
                on_target(
                    "path_in_use",
                    &path,
                    &format!("is in use by {user}"),
                    format!("stop that program on node {target}"),
                )
            }
            Conflict::MountPoint(path) => {
                let what = "is a mount point that is not part of the volume";
                on_target("mount_point", &path, what, format!("run on node {target}: umount {}", ShellWord(&path)))
            }
            Conflict::ReadOnly(path) => on_target(
                "read_only",
                &path,
                "is on a read-only file system",
                format!("mount it read-write on node {target}"),
            ),
            Conflict::NoMarks(path) => {
                let what = "is on a file system without trusted extended attributes, which migd needs to mark copies";
                on_target("no_attributes", &path, what, "use a managed volume: migd run -v NAME:DIR".to_owned())
            }
            Conflict::Diverted(path) => {
                let remedy = format!("give the path the same directories on node {target} as on node {}", self.source);
                on_target("path_diverted", &path, "leads through a symbolic link or a file of another type", remedy)
            }
            Conflict::OtherAccount { account, ours, theirs, path } => {
                let (source, name) = (&self.source, ours.as_deref().unwrap_or("no account"));
                let subject = match &path {
                    Some(path) => format!("{} is accessible to", path.display()),
                    None => "the job runs with".to_owned(),
                };
                let message = format!(
                    "{subject} {account}, which is {name} on node {source} but {theirs} on node {target}, \
                     so that account would get the job's data"
                );
                let remedy = format!(
                    "use a node on which {account} is the same account or none, or give the job and its files an ID \
                     that is free on all nodes"
                );
                Obstacle::new("other_account", message).remedy(remedy)
            }
            Conflict::Exposed { path, barrier, wanted } => {
                let (word, source) = (ShellWord(&barrier), &self.source);
                let message = format!(
                    "other users could use {} on node {target}, where {} has other permissions than on node {source}",
                    path.display(),
                    barrier.display()
                );
                let commands = match wanted.acl.is_empty() {
                    true => format!("chown {}:{} {word} && chmod {:04o} {word}", wanted.uid, wanted.gid, wanted.mode),
                    false => format!("setfacl --restore=FILE, with the output of `getfacl -p {word}` on node {source}"),
                };
                let remedy = format!("unless programs on node {target} need that access, run there: {commands}");
                Obstacle::new("exposed", message).remedy(remedy)
            }
            Conflict::Unencrypted(path) => {
                let message =
                    format!("{} is encrypted with fscrypt, and its copy on node {target} wouldn't be", path.display());
                let remedy =
                    format!("make it a directory volume, and encrypt and unlock that directory on node {target} too");
                Obstacle::new("unencrypted", message).remedy(remedy)
            }
            Conflict::NoSpace { path, needed, free } => {
                let what = format!(
                    "needs {} MB of disk space, and {} MB are free",
                    needed.div_ceil(1_000_000),
                    free / 1_000_000
                );
                on_target("no_space", &path, &what, more_space)
            }
            Conflict::NoInodes { path, needed, free } => {
                on_target("no_space", &path, &format!("needs {needed} inodes, and {free} are free"), more_space)
            }
        }
    }
}

/// The obstacle of a constraint that keeps a job from `node` or, if it is pinned, on it. A job that `exists` can be
/// updated.
pub fn of_violation(job: &str, node: &str, violation: &Violation, exists: bool) -> Obstacle {
    let or_update = |option: String| if exists { format!("; or: migd update {option} {job}") } else { String::new() };
    let (code, message, remedy) = match violation {
        Violation::MissingLabel(label) => (
            "missing_label",
            format!("node {node} lacks the label {label}, which the job requires"),
            format!(
                "use another node, or label this one: migd node label {node} {}{}",
                ShellWord(label.to_string()),
                or_update(format!("--require-rm {}", ShellWord(label.key())))
            ),
        ),
        Violation::Avoids(other) => (
            "anti_affinity",
            format!("node {node} has job {other}, to which the job has an anti-affinity"),
            format!(
                "use another node, or move that job: migd move {other} best{}",
                or_update(format!("--anti-affinity-rm {other}"))
            ),
        ),
        Violation::AvoidedBy(other) => (
            "anti_affinity",
            format!("node {node} has job {other}, which has an anti-affinity to job {job}"),
            format!("use another node, or remove that constraint: migd update --anti-affinity-rm {job} {other}"),
        ),
        _ => {
            let obstacle = Obstacle::new("pinned", format!("the job is pinned to node {node}"));
            return obstacle.remedy(format!("unpin it: migd update --unpin {job}"));
        }
    };
    Obstacle::new(code, message).remedy(remedy).at(node)
}

/// The obstacle of a job for which there is no other node.
pub fn no_target() -> Obstacle {
    Obstacle::new("no_target", "no other node can take jobs: each is drained or does not respond").remedy(
        "start `migd daemon` on another node, or let a drained one take jobs again: migd undrain NODE".to_owned(),
    )
}

/// The obstacle of a job that fits on no other node.
pub fn no_memory(bytes: u64) -> Obstacle {
    Obstacle::new("no_memory", format!("no other node has {} MB of memory free", bytes.div_ceil(1_000_000)))
        .remedy("free memory on another node, or add a node".to_owned())
}

/// The obstacle of a lent node whose own load has returned.
pub fn reclaimed(node: &str) -> Obstacle {
    Obstacle::new("target_reclaimed", format!("node {node} is lent, and takes no jobs while it has load of its own"))
        .remedy("wait until that node is idle, or add a node".to_owned())
        .at(node)
}

/// The obstacle of a node that can't run the kernel TCP engine.
pub fn no_kernel_tcp(node: &str, cause: &str) -> Obstacle {
    Obstacle::new("no_kernel_tcp", format!("node {node} can't run jobs with --tcp kernel: {cause}"))
        .remedy("use a node whose kernel has BTF, or run the job with --tcp user".to_owned())
        .at(node)
}

/// Whether an obstacle only says that a node has no place for the job.
pub fn is_placement(obstacle: &Obstacle) -> bool {
    ["no_memory", "missing_label", "anti_affinity", "target_reclaimed"].contains(&obstacle.code.as_str())
}

/// Converts an error into an obstacle, with the error's hint as the remedy.
pub fn of_error(error: &ApiError) -> Obstacle {
    let remedy = error.hint.as_deref().map(|hint| hint.trim_start_matches("remedy: ").to_owned());
    Obstacle::new("node_unavailable", &error.message).remedy(remedy)
}

/// Joins obstacles into one error, for a command that isn't a migration.
pub fn into_error(context: &str, obstacles: &[Obstacle]) -> ApiError {
    let messages: Vec<_> = obstacles.iter().map(|obstacle| obstacle.message.as_str()).collect();
    let error = ApiError::new(api::ErrorKind::Conflict, format!("{context}: {}", messages.join("; ")));
    ApiError { hint: obstacles.iter().find_map(|obstacle| obstacle.remedy.clone()), ..error }
}

/// With these options, mv(1) keeps what an earlier remedy has left at its destination.
const KEEPING: &str = "-T --backup=numbered";

/// The command that sets a file or directory aside.
pub fn move_away(path: &Path) -> String {
    format!("mv {0} {0}.old {KEEPING}", ShellWord(path))
}

fn is_mount_point(path: &Path, found: &std::fs::Metadata) -> bool {
    use std::os::unix::fs::MetadataExt;
    path.parent().and_then(|parent| parent.metadata().ok()).is_some_and(|parent| parent.dev() != found.dev())
}
