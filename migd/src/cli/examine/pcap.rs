//! `migd pcap`: writes a job's packets to a pcapng file, following the job across migrations.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;

use crate::cli::Target;
use crate::cli::shared::output::inform;
use crate::cli::shared::streams::{open_with_retry, random_id};
use api::{CaptureEvent, ClientError, request};
use netplane::captured_packets;

/// Arguments of `migd pcap`.
#[derive(Debug, clap::Args)]
pub struct PcapArgs {
    /// Write the packets to this file, or to standard output with `-`
    #[arg(short, long, value_name = "FILE")]
    pub write: PathBuf,
    /// Maximum number of bytes to capture per packet
    #[arg(short, long, value_name = "BYTES", default_value_t = 262_144, value_parser = clap::value_parser!(u32).range(20..))]
    pub snap_length: u32,
    /// Stop after N packets [default: when the job exits, or on Ctrl-C]
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
    /// Job name, ID or unique ID prefix
    #[arg(value_name = "JOB")]
    pub job: String,
}

/// `migd pcap`.
pub async fn capture(target: &Target, args: PcapArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let PcapArgs { write, snap_length, count, job } = args;
    let number = random_id()?;
    let request = |job| request::Capture::new(job, number, snap_length);
    let (job, mut connection) = client.stream(&request(job)).await?;
    let mut output = Output::create(&write, count)?;
    inform(&format!("capturing the packets of job {} on node {}; press Ctrl-C to stop", job.name, job.node));
    let mut interrupt = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt())?;
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    loop {
        let event = tokio::select! {
            event = connection.receive::<CaptureEvent>() => event,
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
        };
        match event {
            Ok(Some(CaptureEvent::Packets { blocks })) => {
                if output.write(&blocks).with_context(|| format!("can't write {}", write.display()))? {
                    break;
                }
            }
            Ok(Some(CaptureEvent::Moved { node })) => inform(&format!("job {} migrated to node {node}", job.name)),
            Ok(Some(CaptureEvent::Ended)) => break,
            Ok(Some(CaptureEvent::Failed(error))) => return Err(ClientError::from(error).into()),
            Ok(None) | Err(_) => {
                inform("lost the connection to the daemon; reconnecting");
                connection = open_with_retry(&client, &request(job.id.to_string())).await?;
            }
        }
    }
    inform(&format!("{} packets captured, {} dropped", output.packets, output.dropped));
    Ok(ExitCode::SUCCESS)
}

/// The output file, with a count of the packets in it.
struct Output {
    file: Box<dyn Write>,
    /// Packets written.
    packets: u64,
    /// Packets that the job's node dropped because this command read too slowly.
    dropped: u64,
    limit: Option<u64>,
}

impl Output {
    fn create(path: &Path, limit: Option<u64>) -> anyhow::Result<Output> {
        let file: Box<dyn Write> = if path == Path::new("-") {
            Box::new(io::stdout())
        } else {
            Box::new(File::create(path).with_context(|| format!("can't create {}", path.display()))?)
        };
        Ok(Output { file, packets: 0, dropped: 0, limit })
    }

    /// Writes whole pcapng blocks. Returns `true` when the capture is complete.
    fn write(&mut self, blocks: &[u8]) -> io::Result<bool> {
        let mut end = blocks.len();
        for (packet_end, dropped) in captured_packets(blocks) {
            self.packets += 1;
            self.dropped += dropped;
            if self.limit == Some(self.packets) {
                end = packet_end;
                break;
            }
        }
        match self.file.write_all(&blocks[..end]).and_then(|()| self.file.flush()) {
            // The reader of standard output has closed it.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(true),
            Err(error) => Err(error),
            Ok(()) => Ok(self.limit == Some(self.packets)),
        }
    }
}
