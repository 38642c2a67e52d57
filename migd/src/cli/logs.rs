//! `migd logs`.

use std::io;
use std::process::ExitCode;

use super::Target;
use super::streams::{Sink, open_with_retry};
use api::{AttachEvent, ClientError, DaemonRequest, JobView};

/// Arguments of `migd logs`.
#[derive(Debug, clap::Args)]
pub struct LogsArgs {
    /// Follow the output until the job exits
    #[arg(short, long)]
    pub follow: bool,
    /// Print only the last N lines
    #[arg(short = 'n', long, value_name = "N")]
    pub tail: Option<u64>,
    /// Job name, ID or unique ID prefix
    #[arg(value_name = "JOB")]
    pub job: String,
}

/// `migd logs`.
pub async fn logs(target: &Target, args: LogsArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let LogsArgs { follow, tail, job } = args;
    let (job, mut connection) = client.open::<JobView>(&DaemonRequest::Logs { job, follow, tail }).await?;
    let mut sink = Sink::default();
    let mut next = 0;
    loop {
        match connection.receive::<AttachEvent>().await {
            Ok(Some(AttachEvent::Output(output))) => {
                next = output.offset + output.bytes.len() as u64;
                if sink.write(&output)? {
                    return Ok(ExitCode::SUCCESS);
                }
            }
            Ok(Some(AttachEvent::Accepted { .. } | AttachEvent::Moved { .. })) => {}
            Ok(Some(AttachEvent::CaughtUp | AttachEvent::Exited(_))) => return Ok(ExitCode::SUCCESS),
            Ok(Some(AttachEvent::Failed(error))) => return Err(ClientError::from(error).into()),
            Ok(None) if follow => {
                eprintln!("migd: lost the connection to the daemon; reconnecting");
                let again = DaemonRequest::Attach { job: job.id.clone(), from_offset: next, input: false };
                connection = open_with_retry(&client, &again).await?;
            }
            Ok(None) => return Err(client.broken(io::ErrorKind::UnexpectedEof.into()).into()),
            Err(error) => return Err(client.broken(error).into()),
        }
    }
}
