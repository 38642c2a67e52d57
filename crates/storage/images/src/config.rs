//! An image's config: the JSON document whose digest is the image's ID (OCI image specification, config.md), with
//! Docker's extensions.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::error::{Error, Result};
use crate::limits::Limits;

/// The defaults that an image sets for its containers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// The program and its first arguments.
    pub entrypoint: Vec<String>,
    /// The arguments of the entry point, or the command if there is no entry point.
    pub cmd: Vec<String>,
    /// Environment variables, in the image's order.
    pub env: Vec<(String, String)>,
    /// The working directory.
    pub working_dir: Option<String>,
    /// `USER` or `USER:GROUP`, as names or numbers.
    pub user: Option<String>,
    /// Directories that are meant to be volumes, sorted.
    pub volumes: Vec<String>,
    /// The signal that stops the container, as a name or a number.
    pub stop_signal: Option<String>,
    /// The shell and its arguments for `CMD-SHELL`; empty for the default.
    pub shell: Vec<String>,
    /// The health check.
    pub healthcheck: Option<Healthcheck>,
}

/// A Dockerfile's `HEALTHCHECK`. `None` stands for Docker's default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Healthcheck {
    /// `["NONE"]`, `["CMD", PROGRAM, ARGUMENT...]` or `["CMD-SHELL", COMMAND]`.
    pub test: Vec<String>,
    /// The time between checks.
    pub interval: Option<Duration>,
    /// The time after which a check has failed.
    pub timeout: Option<Duration>,
    /// The time after the start in which failures don't count.
    pub start_period: Option<Duration>,
    /// The number of consecutive failures that make the container unhealthy.
    pub retries: Option<u32>,
}

/// A config that is valid, within the limits, and for this platform.
#[derive(Debug)]
pub(crate) struct Document {
    pub id: Digest,
    /// The original bytes.
    pub text: String,
    pub config: Config,
    pub created_ms: Option<u64>,
    /// The digests of the uncompressed layers, bottom first.
    pub diff_ids: Vec<Digest>,
}

impl Document {
    pub(crate) fn parse(bytes: Vec<u8>) -> Result<Document> {
        check_size(bytes.len() as u64)?;
        let text = String::from_utf8(bytes).map_err(|_| Error::invalid("the image's config isn't UTF-8"))?;
        let RawDocument { os, architecture, created, config, rootfs } = serde_json::from_str(&text)
            .map_err(|error| Error::invalid(format!("the image's config is invalid: {error}")))?;
        if (os.as_str(), architecture.as_str()) != ("linux", "amd64") {
            return Err(Error::invalid(format!(
                "the image is for {}/{}, and migd runs only linux/amd64",
                os.escape_debug(),
                architecture.escape_debug()
            )));
        }
        let diff_ids = rootfs.diff_ids.unwrap_or_default();
        if diff_ids.len() > Limits::LAYERS {
            let (layers, limit) = (diff_ids.len(), Limits::LAYERS);
            return Err(Error::invalid(format!("the image has {layers} layers, and the limit is {limit}")));
        }
        Ok(Document {
            id: Digest::of(text.as_bytes()),
            text,
            config: config.unwrap_or_default().into(),
            created_ms: created.as_deref().and_then(parse_time_ms),
            diff_ids,
        })
    }

    /// For each layer, the digest that identifies it together with all layers below it.
    pub(crate) fn chain_ids(&self) -> Vec<Digest> {
        let mut chain: Vec<Digest> = Vec::new();
        for diff_id in &self.diff_ids {
            chain.push(match chain.last() {
                Some(parent) => Digest::of(format!("{parent} {diff_id}").as_bytes()),
                None => diff_id.clone(),
            });
        }
        chain
    }
}

pub(crate) fn check_size(bytes: u64) -> Result<()> {
    if bytes > Limits::CONFIG_BYTES as u64 {
        let limit = Limits::CONFIG_BYTES;
        return Err(Error::invalid(format!("the image's config is larger than the limit of {limit} bytes")));
    }
    Ok(())
}

#[derive(Deserialize)]
struct RawDocument {
    os: String,
    architecture: String,
    created: Option<String>,
    config: Option<RawConfig>,
    rootfs: RawRootfs,
}

#[derive(Deserialize)]
struct RawRootfs {
    diff_ids: Option<Vec<Digest>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RawConfig {
    entrypoint: Option<Words>,
    cmd: Option<Words>,
    env: Option<Vec<String>>,
    working_dir: Option<String>,
    user: Option<String>,
    volumes: Option<BTreeMap<String, IgnoredAny>>,
    stop_signal: Option<String>,
    shell: Option<Words>,
    healthcheck: Option<RawHealthcheck>,
}

/// Docker accepts a string in place of a list with one element.
#[derive(Deserialize)]
#[serde(untagged)]
enum Words {
    List(Vec<String>),
    One(String),
}

/// Durations are in nanoseconds, and zero stands for the default.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RawHealthcheck {
    test: Option<Vec<String>>,
    interval: Option<i64>,
    timeout: Option<i64>,
    start_period: Option<i64>,
    retries: Option<i64>,
}

impl From<RawConfig> for Config {
    fn from(raw: RawConfig) -> Config {
        let words = |words| match words {
            Some(Words::List(list)) => list,
            Some(Words::One(word)) => vec![word],
            None => Vec::new(),
        };
        let text = |text: Option<String>| text.filter(|text| !text.is_empty());
        let variables = raw.env.iter().flatten().filter_map(|variable| variable.split_once('='));
        Config {
            entrypoint: words(raw.entrypoint),
            cmd: words(raw.cmd),
            env: variables.map(|(name, value)| (name.into(), value.into())).collect(),
            working_dir: text(raw.working_dir),
            user: text(raw.user),
            volumes: raw.volumes.unwrap_or_default().into_keys().collect(),
            stop_signal: text(raw.stop_signal),
            shell: words(raw.shell),
            healthcheck: raw.healthcheck.map(Healthcheck::from).filter(|check| !check.test.is_empty()),
        }
    }
}

impl From<RawHealthcheck> for Healthcheck {
    fn from(raw: RawHealthcheck) -> Healthcheck {
        let positive = |number: Option<i64>| u64::try_from(number?).ok().filter(|&number| number > 0);
        Healthcheck {
            test: raw.test.unwrap_or_default(),
            interval: positive(raw.interval).map(Duration::from_nanos),
            timeout: positive(raw.timeout).map(Duration::from_nanos),
            start_period: positive(raw.start_period).map(Duration::from_nanos),
            retries: positive(raw.retries).and_then(|retries| retries.try_into().ok()),
        }
    }
}

/// Parses an RFC 3339 time. humantime reads only UTC.
fn parse_time_ms(text: &str) -> Option<u64> {
    let time = if text.ends_with('Z') {
        humantime::parse_rfc3339(text).ok()?
    } else {
        let (local, zone) = text.split_at(text.rfind(['+', '-'])?);
        let (hours, minutes) = zone[1..].split_once(':')?;
        let minutes = u64::from(hours.parse::<u8>().ok()?) * 60 + u64::from(minutes.parse::<u8>().ok()?);
        let (local, offset) = (humantime::parse_rfc3339(&format!("{local}Z")).ok()?, Duration::from_secs(minutes * 60));
        if zone.starts_with('+') { local.checked_sub(offset)? } else { local.checked_add(offset)? }
    };
    time.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok()
}
