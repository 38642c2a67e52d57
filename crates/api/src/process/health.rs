//! Health checks, and the readiness of a job that has none.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// How a job's health is checked. The job's shim runs the checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    /// What is checked.
    pub probe: Probe,
    /// The time from the end of one probe to the start of the next. Probes are more frequent until the first success.
    pub interval_ms: u64,
    /// A probe fails if it takes longer.
    pub timeout_ms: u64,
    /// The number of consecutive failures that make the job unhealthy.
    pub retries: u32,
    /// The time after the job's start in which failures aren't counted, unless a probe has succeeded.
    pub start_period_ms: u64,
    /// Whether an unhealthy job is terminated, so that its restart policy restarts it.
    pub restart: bool,
}

impl HealthCheck {
    /// A check with Docker's defaults.
    pub fn new(probe: Probe) -> HealthCheck {
        HealthCheck { probe, interval_ms: 30_000, timeout_ms: 30_000, retries: 3, start_period_ms: 0, restart: false }
    }
}

/// A user's settings of a [`HealthCheck`]. The missing ones come from the job's image, or are the defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HealthOptions {
    /// Whether the job has no check, although its image has one.
    pub is_disabled: bool,
    /// See [`HealthCheck::probe`].
    pub probe: Option<Probe>,
    /// See [`HealthCheck::interval_ms`].
    pub interval_ms: Option<u64>,
    /// See [`HealthCheck::timeout_ms`].
    pub timeout_ms: Option<u64>,
    /// See [`HealthCheck::retries`].
    pub retries: Option<u32>,
    /// See [`HealthCheck::start_period_ms`].
    pub start_period_ms: Option<u64>,
    /// See [`HealthCheck::restart`].
    pub restart: bool,
}

impl HealthOptions {
    /// The check that results from these settings and the image's check, if either has a probe.
    pub fn apply_to(&self, of_image: Option<HealthCheck>) -> Option<HealthCheck> {
        let base = of_image.or_else(|| self.probe.clone().map(HealthCheck::new)).filter(|_| !self.is_disabled)?;
        Some(HealthCheck {
            probe: self.probe.clone().unwrap_or(base.probe),
            interval_ms: self.interval_ms.unwrap_or(base.interval_ms),
            timeout_ms: self.timeout_ms.unwrap_or(base.timeout_ms),
            retries: self.retries.unwrap_or(base.retries),
            start_period_ms: self.start_period_ms.unwrap_or(base.start_period_ms),
            restart: self.restart,
        })
    }
}

/// The test of a [`HealthCheck`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Probe {
    /// A shell command that runs in the job, and must exit with status 0.
    Command(String),
    /// Like [`Probe::Command`], for a program with its arguments. It needs no shell.
    Exec(Vec<String>),
    /// A TCP port of the job, which must accept a connection.
    Tcp(u16),
    /// A GET request, which must get a status from 200 to 399.
    Http(HttpTarget),
}

/// The target of an HTTP probe. Its text form is `PORT[/PATH]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HttpTarget {
    /// A TCP port of the job.
    pub port: u16,
    /// The path and query. It starts with a slash, and has only printable ASCII characters.
    pub path: String,
}

impl FromStr for HttpTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<HttpTarget, String> {
        let (port, path) = text.find('/').map_or((text, "/"), |at| text.split_at(at));
        let port = port.parse().ok().filter(|port| *port != 0);
        let port = port.ok_or("expected a port from 1 to 65535 and an optional path, such as 8080/healthz")?;
        if !path.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err("percent-encode the spaces and non-ASCII characters in the path".into());
        }
        Ok(HttpTarget { port, path: path.to_owned() })
    }
}

impl fmt::Display for HttpTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.port, self.path)
    }
}

impl TryFrom<String> for HttpTarget {
    type Error = String;

    fn try_from(text: String) -> Result<HttpTarget, String> {
        text.parse()
    }
}

impl From<HttpTarget> for String {
    fn from(target: HttpTarget) -> String {
        target.to_string()
    }
}

/// The verdict of a job's health check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthState {
    /// No probe has succeeded yet.
    #[default]
    Starting,
    /// A probe has succeeded, and fewer than [`HealthCheck::retries`] have failed since.
    Healthy,
    /// At least [`HealthCheck::retries`] consecutive probes have failed.
    Unhealthy,
}

impl fmt::Display for HealthState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            HealthState::Starting => "starting",
            HealthState::Healthy => "healthy",
            HealthState::Unhealthy => "unhealthy",
        })
    }
}

/// The health of a job that has a check.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HealthReport {
    /// The verdict.
    pub state: HealthState,
    /// The number of consecutive failures that were counted.
    pub failures: u32,
    /// The beginning of the last probe's output, or the reason for its failure.
    pub output: String,
    /// When the last probe ended, in milliseconds since the Unix epoch.
    pub checked_ms: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_targets_cannot_break_the_request_line() {
        for (text, parsed) in [("80", "80/"), ("8080/a/b?c=d", "8080/a/b?c=d")] {
            assert_eq!(text.parse::<HttpTarget>().map(String::from).as_deref(), Ok(parsed));
        }
        for invalid in ["", "0", "65536", "/healthz", "http://localhost/", "80/a b", "80/\r\nHost: x", "80/é"] {
            assert!(invalid.parse::<HttpTarget>().is_err(), "{invalid}");
            assert!(serde_json::from_value::<HttpTarget>(invalid.into()).is_err(), "{invalid}");
        }
    }
}
