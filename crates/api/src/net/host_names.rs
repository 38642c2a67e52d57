//! The values of `--hostname` and `--add-host`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::wire::text_form::stored_as_text;

/// The limit of sethostname(2).
const HOST_NAME_MAX: usize = 64;
/// The longest domain name (RFC 1035, section 2.3.4).
const DOMAIN_NAME_MAX: usize = 253;

/// A name that fits sethostname(2) and one field of hosts(5).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostName(String);

/// A line of a container's `/etc/hosts`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ExtraHost {
    pub name: String,
    /// The address that it resolves to.
    pub address: IpAddr,
}

impl HostName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for HostName {
    type Err = String;

    fn from_str(text: &str) -> Result<HostName, String> {
        checked(text, HOST_NAME_MAX).map(HostName)
    }
}

impl FromStr for ExtraHost {
    type Err = String;

    fn from_str(text: &str) -> Result<ExtraHost, String> {
        let (name, address) = text.split_once([':', '=']).ok_or("expected NAME:IP")?;
        if address == "host-gateway" {
            return Err("a job's node changes when it migrates; give the address of one node".to_owned());
        }
        let bare = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(address);
        let address = bare.parse().map_err(|_| format!("{address:?} is not an IP address"))?;
        Ok(ExtraHost { name: checked(name, DOMAIN_NAME_MAX)?, address })
    }
}

stored_as_text!(HostName, ExtraHost);

impl fmt::Display for HostName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for ExtraHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.name, self.address)
    }
}

fn checked(name: &str, length_max: usize) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    match (1..=length_max).contains(&name.len()) && name.bytes().all(is_allowed) {
        true => Ok(name.to_owned()),
        false => Err(format!("a host name has 1 to {length_max} letters, digits, dots, hyphens and underscores")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dockers_forms_are_accepted() {
        for (text, shown) in [("db:10.0.0.1", "db:10.0.0.1"), ("db=[fd00::1]", "db:fd00::1"), ("db:::1", "db:::1")] {
            let host: ExtraHost = text.parse().unwrap();
            assert_eq!(host.to_string(), shown);
            assert_eq!(serde_json::from_value::<ExtraHost>(serde_json::json!(host)).unwrap(), host);
        }
        for bad in ["db", ":10.0.0.1", "db:", "db:host-gateway", "a b:10.0.0.1"] {
            assert!(bad.parse::<ExtraHost>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_request_cannot_carry_an_invalid_name() {
        for bad in ["", "two\nlines", &"x".repeat(65)] {
            assert!(serde_json::from_value::<HostName>(bad.into()).is_err(), "{bad}");
        }
    }
}
