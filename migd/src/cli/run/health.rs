//! The options of `migd run` that define a health check.

use api::{ApiError, ErrorKind, HealthOptions, HttpTarget, JobDefinition, Probe};
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, value_parser};

use crate::cli::shared::duration::parse_ms;

const HEADING: &str = "Health check";
/// The shortest interval and timeout, in milliseconds.
const PERIOD_MIN: u64 = 10;

/// A health check.
#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("probe").args(["health_cmd", "health_tcp", "health_http"])))]
#[command(group(ArgGroup::new("checked").args(["health_cmd", "health_tcp", "health_http", "image"]).multiple(true)))]
pub struct HealthArgs {
    /// Shell command that runs in the job and must exit with status 0
    #[arg(long, value_name = "COMMAND", value_parser = NonEmptyStringValueParser::new(), help_heading = HEADING)]
    health_cmd: Option<String>,
    /// TCP port of the job that must accept a connection
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..), help_heading = HEADING)]
    health_tcp: Option<u16>,
    /// Port and path of the job where an HTTP GET must return a status from 200 to 399, such as 8080/healthz
    #[arg(long, value_name = "PORT[/PATH]", help_heading = HEADING)]
    health_http: Option<HttpTarget>,
    /// Time between checks. They are more frequent until the first success [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_period, requires = "checked", help_heading = HEADING)]
    health_interval: Option<u64>,
    /// Time after which a check fails [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_period, requires = "checked", help_heading = HEADING)]
    health_timeout: Option<u64>,
    /// Number of consecutive failures that make the job unhealthy [default: 3]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..), requires = "checked", help_heading = HEADING)]
    health_retries: Option<u32>,
    /// Time after the start in which failures don't count, until the first success [default: 0s]
    #[arg(long, value_name = "DURATION", value_parser = parse_ms, requires = "checked", help_heading = HEADING)]
    health_start_period: Option<u64>,
    /// Terminate the job when it becomes unhealthy, so that its --restart policy restarts it
    #[arg(long, requires = "checked", help_heading = HEADING)]
    health_restart: bool,
    /// Disable the image's health check
    #[arg(long, requires = "image", conflicts_with = "probe", help_heading = HEADING)]
    no_healthcheck: bool,
}

impl HealthArgs {
    /// Adds the check to a definition that already has its restart policy.
    ///
    /// # Errors
    /// If an unhealthy job would be terminated and never restarted.
    pub fn apply(self, definition: &mut JobDefinition) -> Result<(), ApiError> {
        if self.health_restart && !definition.restart_policy().is_local() {
            let error = ApiError::new(ErrorKind::Invalid, "--health-restart needs a policy that restarts failed jobs");
            return Err(error.hint("add --restart=on-failure, --restart=unless-stopped or --restart=always"));
        }
        definition.health = self.to_options().apply_to(None);
        Ok(())
    }

    /// The settings that were given.
    pub fn to_options(&self) -> HealthOptions {
        let probe = self.health_cmd.clone().map(Probe::Command).or(self.health_tcp.map(Probe::Tcp));
        HealthOptions {
            probe: probe.or(self.health_http.clone().map(Probe::Http)),
            is_disabled: self.no_healthcheck,
            interval_ms: self.health_interval,
            timeout_ms: self.health_timeout,
            retries: self.health_retries,
            start_period_ms: self.health_start_period,
            restart: self.health_restart,
        }
    }
}

fn parse_period(text: &str) -> Result<u64, String> {
    let period = parse_ms(text).ok().filter(|period| *period >= PERIOD_MIN);
    period.ok_or_else(|| format!("expected a duration of at least {PERIOD_MIN}ms, such as 500ms, 10s or 1m30s"))
}
