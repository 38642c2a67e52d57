//! The external load generators: `redis-benchmark` and `wrk`, run in the client's namespace.

use std::io;
use std::net::SocketAddr;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use lab::{require, sysctl};
use sys::namespaces::netns::NetNamespace;

/// Connections of redis-benchmark (its own default).
pub(crate) const REDIS_CLIENTS: u32 = 50;
/// Number of concurrent connections of wrk.
pub(crate) const WRK_CONNECTIONS: u32 = 16;
/// How long a tool may run beyond its configured duration before it is killed.
pub(crate) const TOOL_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether a connection carries more than one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeepAlive {
    Yes,
    No,
}

/// `redis-benchmark` with 50 connections and no pipelining: SETs, then GETs, `requests` of each. Returns requests per
/// second over both.
pub(crate) fn redis_benchmark(
    client: &NetNamespace,
    server: SocketAddr,
    requests: u32,
    keep_alive: KeepAlive,
) -> anyhow::Result<f64> {
    require("redis-benchmark", "redis-tools")?;
    let mut command = Command::new("redis-benchmark");
    command.args(["-h", &server.ip().to_string(), "-p", &server.port().to_string(), "-t", "set,get", "--csv"]);
    command.args(["-c", &REDIS_CLIENTS.to_string(), "-n", &requests.to_string()]);
    if keep_alive == KeepAlive::No {
        // The client closes first. Its ports would run out in TIME-WAIT, sooner for a stack whose address is reused.
        client.run(|| sysctl::set_all(&[("ipv4/tcp_max_tw_buckets", "0")]))?;
        command.args(["-k", "0"]);
    }
    let text = output(client, command, TOOL_TIMEOUT)?;
    per_second(&text).with_context(|| format!("redis-benchmark printed: {text}"))
}

/// The combined rate of SET and GET, which have equal counts: the harmonic mean of their rates.
fn per_second(csv: &str) -> anyhow::Result<f64> {
    let mut seconds = 0.0;
    let mut commands = 0_u32;
    for line in csv.lines() {
        let mut fields = line.split(',').map(|field| field.trim_matches('"'));
        if !matches!(fields.next(), Some("SET" | "GET")) {
            continue;
        }
        let rate: f64 = fields.next().context("a line without a rate")?.parse().context("the rate is not a number")?;
        anyhow::ensure!(rate > 0.0, "a rate of zero");
        seconds += 1.0 / rate;
        commands += 1;
    }
    anyhow::ensure!(commands == 2, "{commands} of two results");
    Ok(f64::from(commands) / seconds)
}

/// The results of wrk.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Requests {
    /// Requests per second.
    pub(crate) per_s: f64,
    /// Connections that failed.
    pub(crate) errors: u64,
}

/// `wrk` with one thread.
pub(crate) fn wrk(
    client: &NetNamespace,
    server: SocketAddr,
    seconds: u64,
    keep_alive: KeepAlive,
) -> anyhow::Result<Requests> {
    require("wrk", "wrk")?;
    let mut command = Command::new("wrk");
    command.args(["-t", "1", "-c", &WRK_CONNECTIONS.to_string(), "-d", &format!("{seconds}s")]);
    if keep_alive == KeepAlive::No {
        command.args(["-H", "Connection: close"]);
    }
    command.arg(format!("http://{server}/"));
    let text = output(client, command, TOOL_TIMEOUT + Duration::from_secs(seconds))?;
    requests(&text).with_context(|| format!("wrk printed: {text}"))
}

fn requests(text: &str) -> anyhow::Result<Requests> {
    let mut per_s = None;
    let mut errors = 0;
    for line in text.lines().map(str::trim) {
        if let Some(rate) = line.strip_prefix("Requests/sec:") {
            per_s = Some(rate.trim().parse().context("the rate is not a number")?);
        } else if line.starts_with("Socket errors:") || line.starts_with("Non-2xx") {
            let numbers = line.split(|letter: char| !letter.is_ascii_digit());
            // "Non-2xx or 3xx responses" has the numbers 2 and 3 in it, so only the last number is the count.
            let mut counts = numbers.filter_map(|number| number.parse::<u64>().ok());
            errors += if line.starts_with("Non-2xx") { counts.next_back().unwrap_or(1) } else { counts.sum::<u64>() };
        }
    }
    Ok(Requests { per_s: per_s.context("no rate")?, errors })
}

/// Runs a command inside a namespace and returns what it printed.
///
/// # Errors
/// When it fails or exceeds `timeout`.
pub(crate) fn output(namespace: &NetNamespace, command: Command, timeout: Duration) -> anyhow::Result<String> {
    let name = command.get_program().display().to_string();
    let output = finish(namespace, command, timeout)?;
    if !output.status.success() {
        bail!("{name} failed ({}): {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// As [`output`], whatever the exit status.
pub(crate) fn finish(namespace: &NetNamespace, mut command: Command, timeout: Duration) -> anyhow::Result<Output> {
    let name = command.get_program().display().to_string();
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = namespace.run(|| command.spawn()).with_context(|| format!("can't start {name}"))?;
    let pid = child.id();
    let (sender, ended) = std::sync::mpsc::channel();
    let waiting = std::thread::spawn(move || {
        let output = child.wait_with_output();
        // The receiver is gone after a timeout.
        let _ = sender.send(());
        output
    });
    let began = Instant::now();
    let in_time = ended.recv_timeout(timeout).is_ok();
    if !in_time {
        kill(pid);
    }
    let output = waiting.join().map_err(|_| io::Error::other("the waiting thread panicked"))??;
    if !in_time {
        bail!("{name} did not exit within {:.0} s", began.elapsed().as_secs_f64());
    }
    Ok(output)
}

/// Kills a child that has not been reaped, so that its PID can't have been reused.
fn kill(pid: u32) {
    if let Ok(pid) = i32::try_from(pid) {
        // Fails only if the child has just exited.
        let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redis_benchmark_rates_are_combined_by_harmonic_mean() {
        let csv = "\"test\",\"rps\",\"avg_latency_ms\"\n\"SET\",\"50000.00\",\"0.5\"\n\"GET\",\"100000.00\",\"0.5\"\n";
        let rate = per_second(csv).expect("both are there");
        assert!((rate - 66_666.67).abs() < 0.1, "{rate}");
        assert!(per_second("\"SET\",\"50000.00\"\n").is_err());
    }

    #[test]
    fn errors_of_wrk_are_counted() {
        let text = "Running 1s test @ http://10.0.0.1/\n  1 threads and 16 connections\n  12000 requests in 1.00s\n  \
                    Socket errors: connect 1, read 20, write 0, timeout 3\n  Non-2xx or 3xx responses: 5\n\
                    Requests/sec:  11990.50\nTransfer/sec:      1.10MB\n";
        assert_eq!(requests(text).expect("a rate"), Requests { per_s: 11990.5, errors: 29 });
        assert!(requests("Requests/min: 1").is_err());
    }
}
