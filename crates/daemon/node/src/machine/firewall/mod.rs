//! Finds the rules of this machine's firewall that drop a job's packets.
//!
//! The rules come from `nft -j list ruleset`, which includes those that iptables-nft created. They are evaluated for
//! the typical packets of a job's connections. A rule that matches on something unknown, such as a port, is skipped. A
//! finding therefore means that packets are dropped unless such a rule accepts them.

use std::cell::Cell;
use std::io;
use std::net::IpAddr;
use std::process::Command;

use api::Finding;
use node_net::node_settings::Firewall;
use serde_json::Value;

/// Maximum depth of jumps between chains, as in the kernel.
const DEPTH_MAX: usize = 16;

/// A rule that drops packets of jobs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    /// The rule, its effect, and the remedy.
    pub finding: Finding,
    /// Whether all client connections are certain to fail, because no earlier rule could accept any of them.
    pub breaks_connections: bool,
}

/// The rules that drop packets of the job with this address, whose clients arrive on `uplinks`. Empty if nftables isn't
/// installed.
///
/// # Errors
/// If `nft` fails or its output can't be parsed.
pub(crate) fn obstacles(address: IpAddr, uplinks: &[String], firewall: Firewall) -> io::Result<Vec<Obstacle>> {
    let output = match Command::new("nft").args(["-j", "list", "ruleset"]).output() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        output => output?,
    };
    if !output.status.success() {
        return Err(io::Error::other(format!("nft: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }
    Ok(obstacles_in(&serde_json::from_slice(&output.stdout)?, address, uplinks, firewall))
}

/// [`obstacles`] in a ruleset as `nft -j` writes it.
fn obstacles_in(ruleset: &Value, address: IpAddr, uplinks: &[String], firewall: Firewall) -> Vec<Obstacle> {
    let objects = ruleset["nftables"].as_array().map_or(&[][..], Vec::as_slice);
    let mut obstacles: Vec<Obstacle> = Vec::new();
    for packet in packets(address, uplinks, firewall) {
        let ruleset = Ruleset { objects, is_uncertain: Cell::new(false) };
        for chain in ruleset.chains_at(packet.hook, address) {
            let Some(cause) = ruleset.drops(chain, &packet) else { continue };
            let what = format!("{cause} drops packets of jobs");
            // Report each rule once, even if it drops several kinds of packets.
            if !obstacles.iter().any(|known| known.finding.what == what) {
                let finding = Finding::new(what, packet.what.clone(), ruleset.remedy(chain, &packet));
                let breaks_connections = packet.is_of_clients && !ruleset.is_uncertain.get();
                obstacles.push(Obstacle { finding, breaks_connections });
            }
        }
    }
    obstacles
}

/// The known properties of a packet of a job's connection.
#[derive(Debug)]
struct Packet {
    /// The effect of dropping the packet, for messages.
    what: String,
    hook: &'static str,
    received_by: Option<String>,
    sent_by: Option<String>,
    source: Option<IpAddr>,
    destination: Option<IpAddr>,
    /// The packet's conntrack state.
    state: &'static str,
    /// Whether every connection from a remote client depends on such packets.
    is_of_clients: bool,
}

/// The kinds of job packets that traverse this machine's firewall.
fn packets(address: IpAddr, uplinks: &[String], firewall: Firewall) -> Vec<Packet> {
    let tun = || Some("mig0".to_owned());
    let to_job = |what: &str, hook, received_by, sent_by, state| Packet {
        what: format!("{what} {address}"),
        hook,
        received_by,
        sent_by,
        source: None,
        destination: Some(address),
        state,
        is_of_clients: ["prerouting", "forward"].contains(&hook) && state != "invalid",
    };
    let from_job = |what: &str, hook, received_by, sent_by| Packet {
        source: Some(address),
        destination: None,
        ..to_job(what, hook, received_by, sent_by, "established")
    };
    let mut packets = Vec::new();
    if firewall == Firewall::Respect {
        for uplink in uplinks {
            let uplink = || Some(uplink.clone());
            packets.extend([
                to_job("clients can't reach", "prerouting", uplink(), None, "new"),
                to_job("clients can't reach", "forward", uplink(), tun(), "new"),
                from_job("clients get no replies from", "prerouting", tun(), None),
                from_job("clients get no replies from", "forward", tun(), uplink()),
                to_job(
                    "connections may hang if their replies bypass this node, to",
                    "forward",
                    uplink(),
                    tun(),
                    "invalid",
                ),
            ]);
        }
    }
    packets.extend([
        to_job("programs on this node can't reach", "output", None, tun(), "new"),
        from_job("programs on this node get no replies from", "input", tun(), None),
    ]);
    packets
}

/// The result of evaluating a rule's condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Truth {
    Yes,
    No,
    Unknown,
}

impl Truth {
    fn of(truth: bool) -> Truth {
        if truth { Truth::Yes } else { Truth::No }
    }

    fn not(self) -> Truth {
        match self {
            Truth::Yes => Truth::No,
            Truth::No => Truth::Yes,
            Truth::Unknown => Truth::Unknown,
        }
    }

    /// Whether one of them holds.
    fn any(truths: impl Iterator<Item = Truth>) -> Truth {
        truths.fold(Truth::No, |all, one| match (all, one) {
            (Truth::Yes, _) | (_, Truth::Yes) => Truth::Yes,
            (Truth::Unknown, _) | (_, Truth::Unknown) => Truth::Unknown,
            _ => Truth::No,
        })
    }
}

/// The result of evaluating a chain for a packet.
enum End {
    Accepted,
    /// Dropped by the described rule.
    Dropped(String),
    /// The chain returned without a verdict.
    Returned,
}

struct Ruleset<'a> {
    objects: &'a [Value],
    /// Whether a rule that might accept the packet could not be evaluated.
    is_uncertain: Cell<bool>,
}

impl<'a> Ruleset<'a> {
    fn all(&self, kind: &'static str) -> impl Iterator<Item = &'a Value> + use<'a> {
        self.objects.iter().filter_map(move |object| object.get(kind))
    }

    /// The chains that see the packets of an address at a hook.
    fn chains_at(&self, hook: &'static str, address: IpAddr) -> impl Iterator<Item = &'a Value> + use<'a> {
        let family = if address.is_ipv4() { "ip" } else { "ip6" };
        self.all("chain").filter(move |chain| {
            chain["hook"] == hook
                && chain["type"] == "filter"
                && (chain["family"] == family || chain["family"] == "inet")
        })
    }

    /// The rule or policy of a base chain that drops the packet, if any.
    fn drops(&self, chain: &Value, packet: &Packet) -> Option<String> {
        match self.walk(chain, packet, 0) {
            End::Accepted => None,
            End::Dropped(cause) => Some(cause),
            // A drop policy is reported for the valid packets, so don't report it again for invalid ones.
            End::Returned if chain["policy"] == "drop" && packet.state != "invalid" => {
                Some(format!("the policy of {}", name(chain)))
            }
            End::Returned => None,
        }
    }

    fn walk(&self, chain: &Value, packet: &Packet, depth: usize) -> End {
        let of_chain = |rule: &&Value| {
            (&rule["family"], &rule["table"], &rule["chain"]) == (&chain["family"], &chain["table"], &chain["name"])
        };
        for rule in self.all("rule").filter(of_chain) {
            for statement in rule["expr"].as_array().into_iter().flatten() {
                let Some((kind, content)) = statement.as_object().and_then(|statement| statement.iter().next()) else {
                    break;
                };
                let verdict = match kind.as_str() {
                    "match" => match self.matches(content, packet, rule) {
                        Truth::Yes => continue,
                        Truth::No => break,
                        Truth::Unknown => {
                            self.is_uncertain.set(true);
                            break;
                        }
                    },
                    "vmap" => match self.choose(content, packet, rule) {
                        Some(verdict) => verdict,
                        None => {
                            self.is_uncertain.set(true);
                            break;
                        }
                    },
                    // These statements don't affect the verdict.
                    "counter" | "log" | "comment" | "mangle" | "notrack" => continue,
                    "accept" | "drop" | "reject" | "jump" | "goto" | "return" => statement,
                    // An unsupported statement, such as a limit or an iptables match.
                    _ => {
                        self.is_uncertain.set(true);
                        break;
                    }
                };
                match self.follow(verdict, chain, rule, packet, depth) {
                    None => {}
                    Some(end) => return end,
                }
            }
        }
        End::Returned
    }

    /// Applies a verdict. Returns `None` if evaluation continues with the next rule.
    fn follow(&self, verdict: &Value, chain: &Value, rule: &Value, packet: &Packet, depth: usize) -> Option<End> {
        let (kind, content) = verdict.as_object()?.iter().next()?;
        let target = || {
            let is_target = |other: &&Value| {
                (&other["family"], &other["table"], &other["name"])
                    == (&chain["family"], &chain["table"], &content["target"])
            };
            let target = self.all("chain").find(is_target).filter(|_| depth < DEPTH_MAX);
            target.map_or(End::Returned, |target| self.walk(target, packet, depth + 1))
        };
        match kind.as_str() {
            "accept" => Some(End::Accepted),
            "drop" | "reject" => Some(End::Dropped(format!("rule {} of {}", rule["handle"], name(chain)))),
            "return" => Some(End::Returned),
            "goto" => Some(target()),
            "jump" => Some(target()).filter(|end| !matches!(end, End::Returned)),
            _ => None,
        }
    }

    fn matches(&self, content: &Value, packet: &Packet, rule: &Value) -> Truth {
        let Some(value) = look_up(&content["left"], packet) else { return Truth::Unknown };
        let truth = self.contains(&content["right"], &value, rule);
        match content["op"].as_str() {
            Some("==" | "in") => truth,
            Some("!=") => truth.not(),
            _ => Truth::Unknown,
        }
    }

    /// The verdict that a map has for the packet.
    fn choose<'v>(&self, content: &'v Value, packet: &Packet, rule: &Value) -> Option<&'v Value> {
        let value = look_up(&content["key"], packet)?;
        let pairs = content["data"]["set"].as_array()?.iter();
        pairs
            .filter_map(|pair| Some((pair.get(0)?, pair.get(1)?)))
            .find_map(|(key, verdict)| (self.contains(key, &value, rule) == Truth::Yes).then_some(verdict))
    }

    /// Whether `value` matches a rule's operand: a value, a list, a set, a prefix or a range.
    fn contains(&self, named: &Value, value: &str, rule: &Value) -> Truth {
        match named {
            Value::String(text) => match text.strip_prefix('@') {
                Some(set) => {
                    let is_meant = |other: &&Value| {
                        (&other["family"], &other["table"]) == (&rule["family"], &rule["table"]) && other["name"] == set
                    };
                    match self.all("set").find(is_meant) {
                        Some(set) => self.contains(&set["elem"], value, rule),
                        None => Truth::Unknown,
                    }
                }
                None => Truth::of(text.strip_suffix('*').map_or(text == value, |start| value.starts_with(start))),
            },
            Value::Array(all) => Truth::any(all.iter().map(|one| self.contains(one, value, rule))),
            // A set without elements.
            Value::Null => Truth::No,
            Value::Object(object) => match object.iter().next().map(|(kind, content)| (kind.as_str(), content)) {
                Some(("set", content)) => self.contains(content, value, rule),
                Some(("elem", content)) => self.contains(&content["val"], value, rule),
                Some(("prefix", content)) => {
                    let net = format!("{}/{}", content["addr"].as_str().unwrap_or_default(), content["len"]);
                    match (net.parse::<ipnet::IpNet>(), value.parse::<IpAddr>()) {
                        (Ok(net), Ok(address)) => Truth::of(net.contains(&address)),
                        _ => Truth::Unknown,
                    }
                }
                Some(("range", content)) => {
                    let end = |at: usize| content.get(at)?.as_str()?.parse::<IpAddr>().ok();
                    match (end(0), end(1), value.parse::<IpAddr>()) {
                        (Some(first), Some(last), Ok(address)) => Truth::of((first..=last).contains(&address)),
                        _ => Truth::Unknown,
                    }
                }
                _ => Truth::Unknown,
            },
            Value::Bool(_) | Value::Number(_) => Truth::Unknown,
        }
    }

    /// Commands that accept job traffic, in the chain where the firewall's manager expects custom rules.
    fn remedy(&self, chain: &Value, packet: &Packet) -> String {
        let has_chain =
            |name: &str| self.all("chain").any(|other| other["table"] == chain["table"] && other["name"] == name);
        let text = |field: &str| chain[field].as_str().unwrap_or_default();
        let rules = if packet.hook == "forward" && has_chain("DOCKER-USER") {
            let tool = if text("family") == "ip6" { "ip6tables" } else { "iptables" };
            format!("{tool} -I DOCKER-USER -i mig+ -j ACCEPT; {tool} -I DOCKER-USER -o mig+ -j ACCEPT")
        } else {
            let place = format!("insert rule {} {} {}", text("family"), text("table"), text("name"));
            let rule = |match_on| format!("nft '{place} {match_on} \"mig*\" accept'");
            match packet.hook {
                "forward" => format!("{}; {}", rule("iifname"), rule("oifname")),
                "output" => rule("oifname"),
                _ => rule("iifname"),
            }
        };
        let bypass = if ["forward", "prerouting"].contains(&packet.hook) {
            ", or start this node's daemon with --firewall bypass"
        } else {
            ""
        };
        format!("{rules} (and add this to the firewall's own configuration){bypass}")
    }
}

/// A chain's name for the user.
fn name(chain: &Value) -> String {
    let text = |field: &str| chain[field].as_str().unwrap_or_default();
    format!("chain {} in table {} {}", text("name"), text("family"), text("table"))
}

/// The packet's value for the left side of a match; `None` if it is unknown.
fn look_up(left: &Value, packet: &Packet) -> Option<String> {
    let (kind, content) = left.as_object()?.iter().next()?;
    let key = content["key"].as_str().or_else(|| content["field"].as_str())?;
    match (kind.as_str(), key) {
        ("meta", "iifname" | "iif") => Some(packet.received_by.clone().unwrap_or_default()),
        ("meta", "oifname" | "oif") => Some(packet.sent_by.clone().unwrap_or_default()),
        ("meta", "l4proto") | ("payload", "protocol" | "nexthdr") => Some("tcp".to_owned()),
        ("ct", "state") => Some(packet.state.to_owned()),
        // An address of the other version matches nothing.
        ("payload", "saddr") => packet.source.map(|address| address.to_string()),
        ("payload", "daddr") => packet.destination.map(|address| address.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
