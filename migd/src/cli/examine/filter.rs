//! The filters of `migd ps`.

use std::str::FromStr;

use api::JobView;

/// The states that a filter can name.
const STATES: [&str; 9] =
    ["starting", "running", "moving", "restarting", "stopped", "exited", "lost", "checkpointed", "unreachable"];

/// The states of health. A job without a check, or that doesn't run, has `none`.
const HEALTH: [&str; 4] = ["starting", "healthy", "unhealthy", "none"];

/// A condition on a job: `KEY=VALUE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Filter {
    /// The name contains this text.
    Name(String),
    /// The ID begins with this text.
    Id(String),
    /// The job is on this node.
    Node(String),
    /// The job is in this state.
    State(&'static str),
    /// The job has this health.
    Health(&'static str),
    /// The job has a label with this key, and with this value if there is one.
    Label(String, Option<String>),
}

impl FromStr for Filter {
    type Err = String;

    fn from_str(text: &str) -> Result<Filter, String> {
        match text.split_once('=').filter(|(_, value)| !value.is_empty()) {
            Some(("name", value)) => Ok(Filter::Name(value.into())),
            Some(("id", value)) => Ok(Filter::Id(value.into())),
            Some(("node", value)) => Ok(Filter::Node(value.into())),
            Some(("state" | "status", value)) => one_of(&STATES, value).map(Filter::State),
            Some(("health", value)) => one_of(&HEALTH, value).map(Filter::Health),
            Some(("label", label)) => Ok(match label.split_once('=') {
                Some((key, value)) => Filter::Label(key.into(), Some(value.into())),
                None => Filter::Label(label.into(), None),
            }),
            _ => {
                Err("expected name=TEXT, id=PREFIX, node=NODE, state=STATE, health=HEALTH or label=KEY[=VALUE]".into())
            }
        }
    }
}

fn one_of(states: &[&'static str], value: &str) -> Result<&'static str, String> {
    let found = states.iter().copied().find(|state| *state == value);
    found.ok_or_else(|| format!("unknown state {value:?}; expected one of {}", states.join(", ")))
}

/// Whether a job in this state passes the filters. As in Docker, it must match one filter of each key, and all labels.
pub fn passes(filters: &[Filter], job: &JobView, state: &str) -> bool {
    let matches = |filter: &Filter| match filter {
        Filter::Name(text) => job.name.contains(text),
        Filter::Id(prefix) => job.id.job.as_str().starts_with(prefix),
        Filter::Node(node) => job.node == *node,
        Filter::State(wanted) => state == *wanted,
        Filter::Label(key, wanted) => {
            job.labels.get(key).is_some_and(|value| wanted.as_ref().is_none_or(|wanted| wanted == value))
        }
        Filter::Health(wanted) => job.health.as_ref().map_or("none".into(), |it| it.state.to_string()) == *wanted,
    };
    let key = std::mem::discriminant::<Filter>;
    filters.iter().all(|filter| match filter {
        Filter::Label(..) => matches(filter),
        _ => filters.iter().any(|other| key(other) == key(filter) && matches(other)),
    })
}
