//! Refuses a failover to a node that lacks the job's program, script or working directory.
//!
//! The replacement would fail only after it has taken the lost job's place and volumes. A refusal may keep a job down,
//! so a path counts as missing only if that is certain.

use std::io;
use std::path::{Path, PathBuf};

use api::{ApiError, ErrorKind, JobDefinition};

/// The directories that execvp(3) searches if there is no `PATH`.
const DEFAULT_PATH: &str = "/bin:/usr/bin";

/// # Errors
/// [`ErrorKind::Conflict`] if node `node`, which is this one, lacks a file.
pub(crate) async fn check(node: &str, definition: &JobDefinition) -> Result<(), ApiError> {
    if definition.storage.has_images() {
        return Ok(());
    }
    let definition = definition.clone();
    let missing = tokio::task::spawn_blocking(move || find_missing(&definition)).await.map_err(ApiError::internal)?;
    missing.map_or(Ok(()), |what| {
        Err(ApiError::new(ErrorKind::Conflict, format!("node {node} lacks the job's {what}"))
            .hint(format!("install it on node {node}")))
    })
}

fn find_missing(definition: &JobDefinition) -> Option<String> {
    let (request, cwd) = (&definition.request, Path::new(&definition.request.cwd));
    let mounts = Vec::from_iter(definition.storage.mounts.iter().map(|mount| Path::new(&mount.target)));
    let search = request.env.iter().rfind(|(name, _)| name == "PATH").map_or(DEFAULT_PATH, |(_, path)| path.as_str());
    let lacks = |file: &&str| {
        let places = std::env::split_paths(search).filter(|_| !file.contains('/')).chain([PathBuf::new()]);
        places.map(|place| cwd.join(place).join(file)).all(|path| is_missing(&path, &mounts))
    };
    if is_missing(cwd, &mounts) {
        return Some(format!("working directory {}", request.cwd));
    }
    let program = request.argv.first().map(String::as_str).filter(lacks).map(|it| format!("program {it}"));
    program.or_else(|| script(&request.argv).filter(lacks).map(|it| format!("script {it}")))
}

/// Whether a path exists neither on this node nor, possibly, through one of the job's mounts.
fn is_missing(path: &Path, mounts: &[&Path]) -> bool {
    let is_absent = |path: &Path| path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    let Some(present) = path.ancestors().find(|it| !is_absent(it)).filter(|it| *it != path) else { return false };
    // A dangling link may lead into a mount.
    let (Ok(resolved), Ok(rest)) = (present.canonicalize(), path.strip_prefix(present)) else { return false };
    let path = resolved.join(rest);
    !mounts.iter().any(|mount| path.starts_with(mount) || mount.starts_with(&path))
}

/// The file that a well-known interpreter is to run, unless an option could give that argument another meaning.
fn script(argv: &[String]) -> Option<&str> {
    let (program, arguments) = argv.split_first()?;
    let name = Path::new(program).file_name()?.to_str()?.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    let flags = match name {
        "java" => return arguments.get(1).filter(|_| arguments[0] == "-jar").map(String::as_str),
        "sh" | "bash" | "dash" => "euvx",
        "python" => "BEIOSsu",
        "node" | "perl" | "php" | "ruby" => "",
        _ => return None,
    };
    let is_flag =
        |it: &str| it.strip_prefix('-').is_some_and(|it| !it.is_empty() && it.chars().all(|c| flags.contains(c)));
    let operand = arguments.iter().map(String::as_str).find(|it| !is_flag(it))?;
    // Node.js has subcommands, and adds a missing extension.
    (!operand.starts_with(['-', '+']) && (name != "node" || operand.ends_with("js") && operand.contains('.')))
        .then_some(operand)
}
