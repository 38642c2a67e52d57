//! `migd cp`.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use api::archive::ArchiveRequest;
use api::{ApiError, Client, ErrorKind};
use volumes::archive::{Destination, pack_path};

use crate::cli::Target;
use crate::cli::shared::archive::{self, Session, unless_terminal};

pub const CP_HELP: &str = "\
One of SOURCE and DEST is JOB:PATH, where PATH is relative to the job's root. The other is a local path, or - for a tar stream. \
Write a local path with a colon as ./a:b.

As with docker cp, directories are copied recursively. If DEST is a directory, SOURCE is copied into it, or only its content \
if SOURCE ends with /. Otherwise the copy is named DEST. The job is not paused, and gets all files or none.";

/// Arguments of `migd cp`.
#[derive(Debug, clap::Args)]
pub struct CpArgs {
    /// File or directory to copy, or - to extract a tar stream (plain, gzip, zstd or xz) from standard input
    #[arg(value_name = "SOURCE", value_hint = clap::ValueHint::AnyPath)]
    source: OsString,
    /// Destination, or - to write a tar stream to standard output
    #[arg(value_name = "DEST", value_hint = clap::ValueHint::AnyPath)]
    destination: OsString,
    /// Keep owners, set-user-ID bits, extended attributes and devices [default: the files belong to root]
    #[arg(short, long)]
    archive: bool,
    /// If SOURCE is a symbolic link, copy its target
    #[arg(short = 'L', long)]
    follow_link: bool,
}

/// One side of a copy.
enum Side {
    Job(String, PathBuf),
    Local(PathBuf),
    Stream,
}

impl Side {
    fn parse(word: &OsStr) -> anyhow::Result<Side> {
        let bytes = word.as_bytes();
        Ok(match bytes.iter().position(|byte| *byte == b':') {
            _ if bytes == b"-" => Side::Stream,
            _ if bytes.is_empty() => return Err(usage("a path is empty")),
            Some(colon @ 1..) if !b"./".contains(&bytes[0]) => match &bytes[colon + 1..] {
                [] => return Err(usage(&format!("{} has no path after the colon", word.display()))),
                path => Side::Job(String::from_utf8_lossy(&bytes[..colon]).into(), OsStr::from_bytes(path).into()),
            },
            // This keeps a trailing `/.`.
            _ if bytes[0] == b'/' => Side::Local(word.into()),
            _ => Side::Local(std::env::current_dir().context("can't find the working directory")?.join(word)),
        })
    }
}

/// `migd cp`.
pub async fn cp(target: &Target, args: CpArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    match (Side::parse(&args.source)?, Side::parse(&args.destination)?) {
        (Side::Job(..), Side::Job(..)) => {
            let error = ApiError::new(ErrorKind::Invalid, "both the source and the destination are in a job");
            return Err(error.hint("use a pipe: migd cp JOB:PATH - | migd cp - OTHER:DIR").into());
        }
        (Side::Job(job, path), Side::Local(local)) => copy_out(&client, job, path, Some(&local), &args).await?,
        (Side::Job(job, path), Side::Stream) => copy_out(&client, job, path, None, &args).await?,
        (Side::Local(local), Side::Job(job, path)) => copy_in(&client, Some(&local), job, path, &args).await?,
        (Side::Stream, Side::Job(job, path)) => copy_in(&client, None, job, path, &args).await?,
        _ => return Err(usage("neither the source nor the destination is in a job")),
    }
    Ok(ExitCode::SUCCESS)
}

async fn copy_out(client: &Client, job: String, path: PathBuf, to: Option<&Path>, args: &CpArgs) -> anyhow::Result<()> {
    let (activity, failed) = (format!("copying from {job}"), format!("can't copy from job {job}"));
    let request = ArchiveRequest::CopyOut { job, path: path.into(), follow_link: args.follow_link };
    let Some(to) = to else {
        let mut output = unless_terminal(io::stdout(), "standard output", "give a path, or redirect the output")?;
        return Session::open(client, request, &activity).await?.download(&mut output, "standard output").map(drop);
    };
    let destination = Destination::find(Path::new("/"), to).context(failed.clone())?;
    let mut session = Session::open(client, request, &activity).await?;
    let received = destination.receive(&mut session, args.archive);
    session.failure().map_or_else(|| received.context(failed), |error| Err(error.into()))
}

async fn copy_in(
    client: &Client,
    from: Option<&Path>,
    job: String,
    path: PathBuf,
    args: &CpArgs,
) -> anyhow::Result<()> {
    let (activity, failed) = (format!("copying to {job}"), format!("can't copy to job {job}"));
    let request = ArchiveRequest::CopyIn { job, path: path.into(), extract: from.is_none(), preserve: args.archive };
    let Some(from) = from else {
        let input = unless_terminal(io::stdin(), "standard input", "give a path, or redirect the input")?;
        let mut session = Session::open(client, request, &activity).await?;
        return session.upload(None, |output| archive::copy(input, "standard input", output)).map(drop);
    };
    let packer = pack_path(Path::new("/"), from, args.follow_link).context(failed.clone())?;
    let (mut session, total_bytes) = (Session::open(client, request, &activity).await?, packer.estimated_bytes());
    session.upload(Some(total_bytes), |output| packer.write(output, &mut || Ok(())).context(failed)).map(drop)
}

fn usage(message: &str) -> anyhow::Error {
    ApiError::new(ErrorKind::Invalid, message).hint("use migd cp JOB:PATH DEST, or migd cp SOURCE JOB:PATH").into()
}
