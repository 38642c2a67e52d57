//! Lifecycle hooks in the form that the shim recognizes.
//!
//! A migration starts and stops pods, but no container, so their hooks must not run. To the shim, an `exec` hook looks
//! like any command, and an `httpGet` hook bypasses it. So admission rewrites both as a command that begins with
//! [`PROGRAM`], which no image has.

/// The first word of a rewritten hook.
pub const PROGRAM: &str = "/.migd/hook";

/// When a hook runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// After its container has started.
    PostStart,
    /// Before its container is stopped.
    PreStop,
}

/// What a hook does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Runs a command in the container.
    Exec(Vec<String>),
    /// Sends an unencrypted GET request to a port of the pod.
    HttpGet {
        /// The port.
        port: u16,
        /// The path and query.
        path: String,
        /// Headers, each as `NAME: VALUE`.
        headers: Vec<String>,
    },
}

/// The command of a rewritten hook.
pub fn encode(moment: Moment, action: Action) -> Vec<String> {
    let moment = if moment == Moment::PostStart { "postStart" } else { "preStop" };
    let (kind, words) = match action {
        Action::Exec(argv) => ("exec", argv),
        Action::HttpGet { port, path, headers } => ("httpGet", [vec![port.to_string(), path], headers].concat()),
    };
    [PROGRAM, moment, kind].map(str::to_owned).into_iter().chain(words).collect()
}

/// The inverse of [`encode`]; `None` for any other command.
pub fn decode(argv: &[String]) -> Option<(Moment, Action)> {
    let [program, moment, kind, words @ ..] = argv else { return None };
    let moment = match (program.as_str(), moment.as_str()) {
        (PROGRAM, "postStart") => Moment::PostStart,
        (PROGRAM, "preStop") => Moment::PreStop,
        _ => return None,
    };
    let action = match (kind.as_str(), words) {
        ("exec", argv) => Action::Exec(argv.to_vec()),
        ("httpGet", [port, path, headers @ ..]) => {
            Action::HttpGet { port: port.parse().ok()?, path: path.clone(), headers: headers.to_vec() }
        }
        _ => return None,
    };
    Some((moment, action))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rewritten_hooks_are_recognized() {
        let command = ["sh", "preStop", "exec", "true"].map(String::from).to_vec();
        let request = Action::HttpGet { port: 80, path: "/quit".into(), headers: vec!["A: b".into()] };
        for (moment, action) in [(Moment::PostStart, Action::Exec(command.clone())), (Moment::PreStop, request)] {
            assert_eq!(decode(&encode(moment, action.clone())), Some((moment, action)));
        }
        assert_eq!(decode(&command), None);
    }
}
