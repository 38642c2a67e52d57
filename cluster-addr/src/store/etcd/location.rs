//! The URL of an etcd store: its endpoints, key prefix and TLS files.

use std::{fmt, net::SocketAddr, path::PathBuf, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::store::StoreError;

const DEFAULT_KEY_PREFIX: &str = "migd";
const SCHEME: &str = "etcd:";
/// The scheme of endpoints whose members the cluster's own nodes run.
const NODE: &str = "node://";

/// The location of a store in etcd, written as `etcd:http://HOST:PORT[,http://HOST:PORT...][/PREFIX]`.
///
/// It lists the members' client endpoints. The key prefix (`migd` by default) lets several clusters, or other
/// applications, share an etcd.
///
/// With `https://` endpoints, `?ca=FILE` names etcd's CA certificate, and `&cert=FILE&key=FILE` the node's client
/// certificate and key. Each node reads its own files at these paths.
///
/// A `node://ADDRESS:PORT` endpoint is a member that a node of the cluster runs, reached through that node's daemon.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct EtcdLocation {
    endpoints: Vec<String>,
    keys: String,
    tls: Option<TlsFiles>,
}

/// The PEM files for connecting to etcd over TLS.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TlsFiles {
    /// The certificate of the CA that signed the etcd members' certificates.
    pub ca: PathBuf,
    /// The client certificate and its key, if etcd requires client authentication.
    pub client: Option<(PathBuf, PathBuf)>,
}

impl TlsFiles {
    /// Parses `ca=FILE` and `cert=FILE&key=FILE`.
    fn parse(text: &str) -> Result<Self, &'static str> {
        let (mut ca, mut cert, mut key) = (None, None, None);
        for pair in text.split('&') {
            let (name, file) = pair.split_once('=').ok_or("TLS files must be given as NAME=FILE")?;
            let slot = match name {
                "ca" => &mut ca,
                "cert" => &mut cert,
                "key" => &mut key,
                _ => return Err("the only parameters are ca, cert and key"),
            };
            if !file.starts_with('/') || slot.replace(PathBuf::from(file)).is_some() {
                return Err("each TLS file must be given once, as an absolute path");
            }
        }
        match (ca, cert, key) {
            (Some(ca), None, None) => Ok(Self { ca, client: None }),
            (Some(ca), Some(cert), Some(key)) => Ok(Self { ca, client: Some((cert, key)) }),
            _ => Err("https requires ?ca=FILE, and cert=FILE and key=FILE must be given together"),
        }
    }
}

impl fmt::Display for TlsFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "?ca={}", self.ca.display())?;
        match &self.client {
            Some((cert, key)) => write!(f, "&cert={}&key={}", cert.display(), key.display()),
            None => Ok(()),
        }
    }
}

impl EtcdLocation {
    /// The members' endpoints, at least one.
    #[must_use]
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// The location of an etcd whose members run on the nodes with these daemon addresses.
    #[must_use]
    pub fn of_nodes(nodes: impl IntoIterator<Item = SocketAddr>) -> Self {
        let endpoints = nodes.into_iter().map(|node| format!("{NODE}{node}")).collect();
        Self { endpoints, keys: DEFAULT_KEY_PREFIX.to_owned(), tls: None }
    }

    /// The daemon addresses of the nodes that run the members; `None` for an external etcd.
    #[must_use]
    pub fn nodes(&self) -> Option<Vec<SocketAddr>> {
        self.endpoints.iter().map(|endpoint| endpoint.strip_prefix(NODE)?.parse().ok()).collect()
    }

    /// The TLS files, if the endpoints use https.
    #[must_use]
    pub fn tls(&self) -> Option<&TlsFiles> {
        self.tls.as_ref()
    }

    pub(super) fn key(&self, key: &str) -> Vec<u8> {
        format!("{}/{key}", self.keys).into_bytes()
    }

    pub(super) fn strip(&self, key: &[u8]) -> Result<String, StoreError> {
        let foreign = || StoreError::Storage(format!("{} is not a key of this cluster", String::from_utf8_lossy(key)));
        let rest =
            key.strip_prefix(self.keys.as_bytes()).and_then(|rest| rest.strip_prefix(b"/")).ok_or_else(foreign)?;
        String::from_utf8(rest.to_vec()).map_err(|_| foreign())
    }
}

/// The exclusive end of the range of keys that start with `prefix`.
pub(super) fn end_of_prefix(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    // To etcd, a range end of a single zero byte means no upper bound.
    vec![0]
}

impl fmt::Display for EtcdLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}", self.endpoints.join(","))?;
        if self.keys != DEFAULT_KEY_PREFIX {
            write!(f, "/{}", self.keys)?;
        }
        self.tls.as_ref().map_or(Ok(()), |files| write!(f, "{files}"))
    }
}

impl FromStr for EtcdLocation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = |why: &str| {
            Err(format!(
                "{text:?} is not valid: {why}; expected etcd:http://HOST:PORT,http://HOST:PORT[/PREFIX], or with https \
                 etcd:https://HOST:PORT[/PREFIX]?ca=FILE&cert=FILE&key=FILE"
            ))
        };
        let Some(rest) = text.strip_prefix(SCHEME) else { return wrong("it does not begin with etcd:") };
        let (rest, files) = rest.split_once('?').map_or((rest, None), |(rest, files)| (rest, Some(files)));
        let scheme = ["https://", NODE].into_iter().find(|scheme| rest.starts_with(scheme)).unwrap_or("http://");
        let tls = match (scheme, files) {
            ("http://" | NODE, None) => None,
            ("http://" | NODE, Some(_)) => return wrong("TLS files require https endpoints"),
            (_, files) => match TlsFiles::parse(files.unwrap_or_default()) {
                Ok(files) => Some(files),
                Err(why) => return wrong(why),
            },
        };
        let mut endpoints: Vec<String> = rest.split(',').map(str::to_owned).collect();
        let mut keys = DEFAULT_KEY_PREFIX.to_owned();
        if let Some(last) = endpoints.last_mut()
            && let Some(host) = last.strip_prefix(scheme)
            && let Some((host, path)) = host.split_once('/')
        {
            let (endpoint, path) = (format!("{scheme}{host}"), path.trim_matches('/').to_owned());
            if !path.is_empty() {
                keys = path;
            }
            *last = endpoint;
        }
        for endpoint in &endpoints {
            let Some(authority) = endpoint.strip_prefix(scheme) else {
                return wrong("the endpoints must all use http:// or all use https://");
            };
            let port = authority
                .rsplit_once(':')
                .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0));
            if !port || authority.contains('/') {
                return wrong("each endpoint must have a host and a port");
            }
            if scheme == NODE && authority.parse::<SocketAddr>().is_err() {
                return wrong("a node:// endpoint must have an IP address and a port");
            }
        }
        Ok(Self { endpoints, keys, tls })
    }
}

impl TryFrom<String> for EtcdLocation {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<EtcdLocation> for String {
    fn from(location: EtcdLocation) -> Self {
        location.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_round_trip_and_invalid_ones_are_rejected() {
        for text in [
            "etcd:http://a:2379",
            "etcd:http://10.0.0.1:1,http://[fd99::1]:2/some/keys",
            "etcd:https://a:1?ca=/etc/ca.pem",
            "etcd:node://10.0.0.1:7070,node://[fd99::1]:7070",
            "etcd:https://a:1,https://b:2/keys?ca=/ca&cert=/cert&key=/key",
        ] {
            assert_eq!(text.parse::<EtcdLocation>().expect("a location").to_string(), text);
        }
        let location: EtcdLocation = "etcd:http://a:1,http://b:2/x/".parse().expect("a location");
        assert_eq!(location.endpoints(), ["http://a:1", "http://b:2"]);
        assert_eq!(location.key("job/1"), b"x/job/1");
        assert_eq!(location.strip(b"x/job/1"), Ok("job/1".into()));
        assert!(location.strip(b"xy/job/1").is_err());
        assert_eq!(location.nodes(), None);
        let nodes = ["10.0.0.1:7070", "[fd99::1]:7070"].map(|node| node.parse().expect("an address"));
        assert_eq!(EtcdLocation::of_nodes(nodes).nodes(), Some(nodes.to_vec()));
        for wrong in [
            "http://a:1",
            "etcd:",
            "etcd:a:1",
            "etcd:https://a:1",
            "etcd:https://a:1,http://b:1?ca=/ca",
            "etcd:https://a:1?ca=/ca&key=/key",
            "etcd:https://a:1?ca=ca",
            "etcd:https://a:1?ca=/ca&ca=/ca",
            "etcd:http://a:1?ca=/ca",
            "etcd:http://a",
            "etcd:http://a:0",
            "etcd:http://a/x,http://b:1",
            "etcd:node://a:7070",
            "etcd:node://10.0.0.1:7070,http://b:1",
        ] {
            assert!(wrong.parse::<EtcdLocation>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn prefix_end_is_the_next_prefix() {
        assert_eq!(end_of_prefix(b"a/"), b"a0");
        assert_eq!(end_of_prefix(&[1, 255]), [2]);
        assert_eq!(end_of_prefix(&[255]), [0]);
    }
}
