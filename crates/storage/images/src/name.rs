//! Image names, with the grammar and the defaults of Docker.

use crate::digest::Digest;
use crate::error::{Error, Result};

const DEFAULT_REGISTRY: &str = "docker.io";
const MAX_REPOSITORY_BYTES: usize = 255;
const MAX_TAG_BYTES: usize = 128;

/// Completes a name to `REGISTRY/PATH:TAG` or `REGISTRY/PATH@DIGEST`: `redis` is `docker.io/library/redis:latest`.
/// A digest overrides a tag.
///
/// # Errors
/// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if `name` isn't an image name.
pub fn normalize_name(name: &str) -> Result<String> {
    let invalid = |reason: &str| Error::invalid(format!("invalid image name {name:?}: {reason}"));
    if Digest::from_hex(name).is_some() || name.parse::<Digest>().is_ok() {
        return Err(invalid("it is an image ID"));
    }
    let (tagged, digest) = match name.split_once('@') {
        Some((tagged, digest)) => (tagged, Some(digest.parse::<Digest>()?)),
        None => (name, None),
    };
    let (repository, tag) = split_tag(tagged);
    let (registry, path) = match repository.split_once('/') {
        Some(("index.docker.io", path)) => (DEFAULT_REGISTRY, path),
        Some((first, path)) if first.contains(['.', ':']) || first == "localhost" => (first, path),
        _ => (DEFAULT_REGISTRY, repository),
    };
    if !is_registry(registry) {
        return Err(invalid("the registry must be HOST or HOST:PORT"));
    }
    if !path.split('/').all(is_path_component) {
        return Err(invalid("the repository must consist of lowercase letters and digits, separated by . _ - or /"));
    }
    if !tag.is_none_or(is_tag) {
        return Err(invalid("a tag has 1 to 128 letters, digits and _ . -, and doesn't start with . or -"));
    }
    let library = if registry == DEFAULT_REGISTRY && !path.contains('/') { "library/" } else { "" };
    let repository = format!("{registry}/{library}{path}");
    if repository.len() > MAX_REPOSITORY_BYTES {
        return Err(invalid("the repository is longer than 255 characters"));
    }
    Ok(match digest {
        Some(digest) => format!("{repository}@{digest}"),
        None => format!("{repository}:{}", tag.unwrap_or("latest")),
    })
}

/// A normalized name without its tag or digest.
pub(crate) fn repository(name: &str) -> &str {
    name.split_once('@').map_or_else(|| split_tag(name).0, |(repository, _)| repository)
}

fn split_tag(name: &str) -> (&str, Option<&str>) {
    match name.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => (repository, Some(tag)),
        _ => (name, None),
    }
}

fn is_registry(registry: &str) -> bool {
    let host = match registry.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => registry,
    };
    if let Some(address) = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        return address.parse::<std::net::Ipv6Addr>().is_ok();
    }
    host.split('.').all(|label| {
        !label.is_empty()
            && label.trim_matches('-') == label
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    })
}

fn is_path_component(component: &str) -> bool {
    let is_word = |character: char| character.is_ascii_lowercase() || character.is_ascii_digit();
    let is_separator = |text: &str| matches!(text, "." | "_" | "__") || text.bytes().all(|byte| byte == b'-');
    component.starts_with(is_word) && component.ends_with(is_word) && component.split(is_word).all(is_separator)
}

fn is_tag(tag: &str) -> bool {
    (1..=MAX_TAG_BYTES).contains(&tag.len())
        && !tag.starts_with(['.', '-'])
        && tag.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}
