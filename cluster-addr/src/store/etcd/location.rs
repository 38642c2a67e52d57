//! Where an etcd is, and which of its keys are the cluster's.

use std::{fmt, net::SocketAddr, path::PathBuf, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::store::StoreError;

/// What every key of the cluster begins with, by default.
const KEYS: &str = "migd";
/// What the text form of a place begins with.
const SCHEME: &str = "etcd:";
/// What the endpoints begin with of members that the cluster's own nodes run.
const NODE: &str = "node://";

/// `etcd:http://HOST:PORT[,http://HOST:PORT...][/KEYS]`: the members' client endpoints, and what the cluster's keys begin
/// with, so that several clusters, or other users, can share an etcd.
///
/// `node://HOST:PORT` is the member that a node of the cluster runs, which its daemon at this address lets others reach.
///
/// For endpoints with https, `?ca=FILE` names the certificate of the etcd's authority, and `&cert=FILE&key=FILE` this
/// node's certificate for the etcd with its key. Each node has files of its own under these paths.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct EtcdLocation {
    endpoints: Vec<String>,
    keys: String,
    tls: Option<TlsFiles>,
}

/// The files, in PEM, with which an etcd is asked over https.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TlsFiles {
    /// The certificate of the authority of the etcd's members.
    pub ca: PathBuf,
    /// This node's certificate and its key, for an etcd that asks for one.
    pub client: Option<(PathBuf, PathBuf)>,
}

impl TlsFiles {
    /// Reads `ca=FILE` and `cert=FILE&key=FILE`.
    fn parse(text: &str) -> Result<Self, &'static str> {
        let (mut ca, mut cert, mut key) = (None, None, None);
        for pair in text.split('&') {
            let (name, file) = pair.split_once('=').ok_or("a file is named as in ca=FILE")?;
            let place = match name {
                "ca" => &mut ca,
                "cert" => &mut cert,
                "key" => &mut key,
                _ => return Err("the files are called ca, cert and key"),
            };
            if !file.starts_with('/') || place.replace(PathBuf::from(file)).is_some() {
                return Err("each file is named once, by its whole path");
            }
        }
        match (ca, cert, key) {
            (Some(ca), None, None) => Ok(Self { ca, client: None }),
            (Some(ca), Some(cert), Some(key)) => Ok(Self { ca, client: Some((cert, key)) }),
            _ => Err("https needs ?ca=FILE, and cert=FILE together with key=FILE"),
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

    /// The members that the nodes with these daemons run.
    #[must_use]
    pub fn of_nodes(nodes: impl IntoIterator<Item = SocketAddr>) -> Self {
        let endpoints = nodes.into_iter().map(|node| format!("{NODE}{node}")).collect();
        Self { endpoints, keys: KEYS.to_owned(), tls: None }
    }

    /// The daemons of the nodes that run the members, if nodes of the cluster do.
    #[must_use]
    pub fn nodes(&self) -> Option<Vec<SocketAddr>> {
        self.endpoints.iter().map(|endpoint| endpoint.strip_prefix(NODE)?.parse().ok()).collect()
    }

    /// The files for https.
    #[must_use]
    pub fn tls(&self) -> Option<&TlsFiles> {
        self.tls.as_ref()
    }

    pub(super) fn key(&self, key: &str) -> Vec<u8> {
        format!("{}/{key}", self.keys).into_bytes()
    }

    pub(super) fn strip(&self, key: &[u8]) -> Result<String, StoreError> {
        let foreign = || StoreError::Storage(format!("{} is no key of the cluster", String::from_utf8_lossy(key)));
        let rest =
            key.strip_prefix(self.keys.as_bytes()).and_then(|rest| rest.strip_prefix(b"/")).ok_or_else(foreign)?;
        String::from_utf8(rest.to_vec()).map_err(|_| foreign())
    }
}

/// The first key after all that begin with a prefix.
pub(super) fn end_of_prefix(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    // etcd takes a single zero byte for the end of all keys.
    vec![0]
}

impl fmt::Display for EtcdLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}", self.endpoints.join(","))?;
        if self.keys != KEYS {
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
                "{text:?} is not valid: {why}; expected etcd:http://HOST:PORT,http://HOST:PORT[/KEYS], or with https \
                 etcd:https://HOST:PORT[/KEYS]?ca=FILE&cert=FILE&key=FILE"
            ))
        };
        let Some(rest) = text.strip_prefix(SCHEME) else { return wrong("it does not begin with etcd:") };
        let (rest, files) = rest.split_once('?').map_or((rest, None), |(rest, files)| (rest, Some(files)));
        let scheme = ["https://", NODE].into_iter().find(|scheme| rest.starts_with(scheme)).unwrap_or("http://");
        let tls = match (scheme, files) {
            ("http://" | NODE, None) => None,
            ("http://" | NODE, Some(_)) => return wrong("files are only for https"),
            (_, files) => match TlsFiles::parse(files.unwrap_or_default()) {
                Ok(files) => Some(files),
                Err(why) => return wrong(why),
            },
        };
        let mut endpoints: Vec<String> = rest.split(',').map(str::to_owned).collect();
        let mut keys = KEYS.to_owned();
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
                return wrong("every endpoint begins with http://, or every one with https://");
            };
            let port = authority
                .rsplit_once(':')
                .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0));
            if !port || authority.contains('/') {
                return wrong("an endpoint is a host and a port");
            }
            if scheme == NODE && authority.parse::<SocketAddr>().is_err() {
                return wrong("a node's daemon is named by its IP address and port");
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
    fn from(place: EtcdLocation) -> Self {
        place.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_read_as_they_are_written() {
        for text in [
            "etcd:http://a:2379",
            "etcd:http://10.0.0.1:1,http://[fd99::1]:2/some/keys",
            "etcd:https://a:1?ca=/etc/ca.pem",
            "etcd:node://10.0.0.1:7070,node://[fd99::1]:7070",
            "etcd:https://a:1,https://b:2/keys?ca=/ca&cert=/cert&key=/key",
        ] {
            assert_eq!(text.parse::<EtcdLocation>().expect("a place").to_string(), text);
        }
        let place: EtcdLocation = "etcd:http://a:1,http://b:2/x/".parse().expect("a place");
        assert_eq!(place.endpoints(), ["http://a:1", "http://b:2"]);
        assert_eq!(place.key("job/1"), b"x/job/1");
        assert_eq!(place.strip(b"x/job/1"), Ok("job/1".into()));
        assert!(place.strip(b"xy/job/1").is_err());
        assert_eq!(place.nodes(), None);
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
    fn a_prefix_ends_where_the_next_begins() {
        assert_eq!(end_of_prefix(b"a/"), b"a0");
        assert_eq!(end_of_prefix(&[1, 255]), [2]);
        assert_eq!(end_of_prefix(&[255]), [0]);
    }
}
