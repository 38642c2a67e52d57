//! Follows the remedies that migd prints, as an operator who pastes them would.
//!
//! A remedy is only as good as the state for which it was printed. So the command that has printed it is repeated while
//! no other operator works, and one of the alternatives that it prints then must succeed.

use fastrand::Rng;
use serde_json::Value;
use tests::wait::eventually;

use super::cluster::{Cluster, NODES};
use super::commands::{Attempt, DOWN, RUNNING, Turn};
use super::history::{Fact, State};
use super::jobs::Job;

/// The fields of JSON output that have remedies.
const FIELDS: [&str; 4] = ["hint", "remedy", "warning", "note"];
/// A clause with one of these words depends on something that the operator would have to know or do first.
const PREMISES: [&str; 6] = ["if ", "once ", "and then", "afterwards", "until then", "after updating"];
/// The arguments with which a command names the loss of a job's data.
const LOSSES: [&str; 3] = ["--empty-volumes", "volume rm --force", ANY_AGE];
pub const ANY_AGE: &str = "--allow-stale any";

/// One alternative of a remedy.
#[derive(Debug, PartialEq, Eq)]
struct Remedy {
    /// The node on which it must run.
    node: Option<String>,
    /// Each begins with `migd` or `mv`.
    commands: Vec<String>,
}

/// What else may stand in a remedy's way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacles {
    None,
    /// A node is down or was lost. A remedy may fail for another cause than the one that it was printed for.
    LostNode,
}

/// Follows the remedies of the round's failed commands, of `doctor` and of `volume prune`.
pub fn follow_all(cluster: &Cluster, jobs: &[Job], rng: &mut Rng) {
    for job in jobs {
        let attempts = std::mem::take(&mut job.known().failed);
        for attempt in attempts.iter().filter(|_| job.is_ordinary()) {
            follow(cluster, job, attempt, Obstacles::None, rng);
        }
    }
    for (node, line) in NODES.map(|node| (node, "doctor")).into_iter().chain([("A", "volume prune")]) {
        let printed =
            || Vec::from_iter(texts(&cluster.said(node, line)).into_iter().filter(|it| !parse(it).is_empty()));
        for text in printed() {
            let job = jobs.iter().find(|job| text.contains(job.name) || text.contains(job.volume));
            if job.is_some_and(|job| !job.is_ordinary()) {
                continue;
            }
            let turn = Turn::new(cluster, node, job.unwrap_or(&jobs[0]));
            let remedy = rng.choice(parse(&text)).expect("it has a command");
            // The cause may have passed.
            eventually(|| {
                run(&turn, &remedy).or_else(|error| if printed().contains(&text) { Err(error) } else { Ok(()) })
            });
        }
    }
}

/// Repeats a command, and follows one of the remedies that it prints if it fails.
pub fn follow(cluster: &Cluster, job: &Job, attempt: &Attempt, obstacles: Obstacles, rng: &mut Rng) {
    let turn = attempt.turn(cluster, job);
    eventually(|| {
        let Err(cause) = turn.migd(&attempt.template, &attempt.facts) else {
            job.known().is_lost |= attempt.template == "volume rm VOLUME";
            return Ok(());
        };
        let remedies = Vec::from_iter(texts(&cause).iter().flat_map(|text| parse(text)));
        let follow = |remedy| run(&turn, &remedy).inspect_err(|said| clear_divergence(&turn, said));
        match rng.choice(remedies).map(follow) {
            Some(Err(error)) if obstacles == Obstacles::None || subject(&error) == subject(&cause) => {
                Err(format!("the remedy of {cause} fails: {error}"))
            }
            _ => Ok(()),
        }
    });
}

/// Follows the remedy for a diverged copy, if that is why a command has failed. A rescue job or a revert leaves those.
pub fn clear_divergence(turn: &Turn, said: &str) {
    let mut remedies =
        texts(said).into_iter().filter(|text| text.contains("--diverged") || text.contains("set that data aside"));
    // The last alternative sets the whole copy aside.
    if let Some(remedy) = remedies.find_map(|text| parse(&text).pop()) {
        run(turn, &remedy).expect("the remedy for a diverged copy works");
    }
}

/// Runs one of the alternatives that an error offers, as an operator for whom their premises hold.
pub fn paste(cluster: &Cluster, said: &str, rng: &mut Rng) -> Result<(), String> {
    let without_premises = |text: &String| PREMISES.iter().fold(text.clone(), |text, it| text.replace(it, ""));
    let remedies = Vec::from_iter(texts(said).iter().flat_map(|text| parse(&without_premises(text))));
    let Remedy { node, commands } = rng.choice(remedies).ok_or_else(|| format!("there is no command in {said}"))?;
    let via = node.as_deref().unwrap_or("A");
    commands.iter().try_for_each(|command| match command.strip_prefix("migd ") {
        Some(line) => cluster.migd(via, line),
        None => cluster.logged(via, command, || cluster.sh(via, command)),
    })
}

/// The options that a failed `migd run` recommends.
pub fn options(said: &str) -> Option<String> {
    texts(said).iter().find_map(|text| Some(text.split_once("add: ")?.1.split(';').next()?.to_owned()))
}

fn run(turn: &Turn, Remedy { node, commands }: &Remedy) -> Result<(), String> {
    let via = node.as_deref().unwrap_or(turn.via);
    let holder = turn.job.find(turn.cluster, via)?.unwrap_or_default()["node"].clone();
    let other = NODES.into_iter().rfind(|node| holder != *node).expect("there are three nodes");
    for command in commands {
        turn.cluster.log(&format!("following the remedy `{command}`"));
        let Some(line) = command.strip_prefix("migd ") else {
            turn.cluster.sh(via, command)?;
            continue;
        };
        // The checks need a policy with a number, and this one restarts a lost job too.
        let line = &line.replace("--restart=unless-stopped", "--restart=on-failure:NUMBER");
        let is_about_job = !line.contains('/');
        let facts = match line.split(' ').next() {
            Some("stop" | "kill") if is_about_job => vec![DOWN],
            Some("start" | "restart") if is_about_job => vec![RUNNING],
            Some("restore") => vec![RUNNING],
            Some("rm") if is_about_job => vec![Fact::State(State::Removed)],
            Some("update") if line.contains("NUMBER") => vec![Fact::Limit(turn.number)],
            _ => Vec::new(),
        };
        facts.iter().for_each(|fact| turn.job.known().history.allow(*fact));
        turn.job.known().is_lost |= LOSSES.iter().any(|loss| line.contains(loss));
        Turn { via, node: other, ..*turn }.migd(line, &[])?;
    }
    Ok(())
}

/// An error's message without its numbers, which change with time.
fn subject(said: &str) -> String {
    let error = values(said).find_map(|value| Some(value.pointer("/error/message")?.as_str()?.to_owned()));
    error.unwrap_or_default().replace(|it: char| it.is_ascii_digit(), "")
}

fn values(said: &str) -> impl Iterator<Item = Value> {
    serde_json::Deserializer::from_str(said).into_iter().map_while(Result::ok)
}

/// The remedies in a command's output.
fn texts(said: &str) -> Vec<String> {
    let (mut open, mut found) = (Vec::from_iter(values(said)), Vec::new());
    while let Some(value) = open.pop() {
        match value {
            Value::Array(items) => open.extend(items),
            Value::Object(fields) => fields.into_iter().for_each(|(name, value)| match value {
                Value::String(text) if FIELDS.contains(&name.as_str()) => found.push(text),
                value => open.push(value),
            }),
            _ => {}
        }
    }
    found
}

/// The alternatives in a remedy that can be pasted, once `NODE` and `FILE` are filled in.
fn parse(text: &str) -> Vec<Remedy> {
    let alternatives = text.split("; ").filter_map(|clause| {
        let (lead, line) = clause.rsplit_once(": ").unwrap_or(("", clause));
        let commands = Vec::from_iter(line.split(" && ").map(str::to_owned));
        let is_placeholder = |word: &str| {
            word == "..."
                || word.len() > 1
                    && word.bytes().all(|it| it.is_ascii_uppercase())
                    && !["NODE", "FILE", "KILL"].contains(&word)
        };
        let is_usable = commands.iter().all(|it| it.starts_with("migd ") || it.starts_with("mv "))
            && !line.split([' ', '/', ':']).any(is_placeholder)
            && !PREMISES.iter().any(|premise| lead.contains(premise));
        let node = NODES.into_iter().find(|node| lead.ends_with(&format!("on node {node}")));
        is_usable.then(|| Remedy { node: node.map(str::to_owned), commands })
    });
    alternatives.collect()
}

#[test]
fn remedies_are_found_in_errors() {
    let hint = "repair node B, or if it is permanently down: migd node forget B; or to lose changes: migd stop db && \
        migd start db --on C; run on node C: mv /a /a.old; or grow it: migd volume resize db --size SIZE";
    let said = serde_json::json!({ "error": { "message": "lost", "hint": hint } }).to_string();
    let commands = |lines: &[&str]| Vec::from_iter(lines.iter().map(ToString::to_string));
    let expected = [
        Remedy { node: None, commands: commands(&["migd stop db", "migd start db --on C"]) },
        Remedy { node: Some("C".to_owned()), commands: commands(&["mv /a /a.old"]) },
    ];
    assert_eq!(parse(&texts(&said)[0]), expected);
}
