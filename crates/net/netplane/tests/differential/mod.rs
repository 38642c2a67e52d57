//! Sends the same raw packets to the kernel's TCP and to ours, and compares the responses.
//!
//! Each case uses its own connection, so that rate limits on challenge ACKs don't carry over. The kernel runs first,
//! and its responses determine how many to expect from ours. A difference fails the test unless netstack/specs/linux.md
//! lists it with a reason, and our stack must still respond as listed.
//!
//! Both stacks run on the real clock. If the test loses the CPU, a delayed ACK or a probe can fall into another step.
//! So a case that differs is repeated, and passes only if all its steps match in one attempt.

mod case;
mod cases;
mod packet;
mod rig;

use std::collections::BTreeMap;

use case::{Case, Step};
use cases::Script;
use rig::{Family, Rig, Stack};

/// The table of known differences: case, step, the kernel's responses, ours.
const RECORDED: &str = include_str!("../../../../../netstack/specs/linux.md");

fn run(rig: &mut Rig, scripts: &[Script], expected: Option<&[Vec<Step>]>) -> Vec<Vec<Step>> {
    let mut transcripts = Vec::new();
    let recorded = recorded();
    for (index, (name, script)) in scripts.iter().enumerate() {
        let number = u16::try_from(index).expect("few cases");
        let expected = expected.map(|all| all[index].iter().map(|step| expectation(name, step, &recorded)).collect());
        rig.choose_client(number);
        let mut case = Case::new(rig, (20_000 + number, 7000 + number), expected);
        script(&mut case);
        transcripts.push(case.end());
    }
    transcripts
}

/// The recorded differences as (case and step, kernel, ours).
fn recorded() -> Vec<[String; 3]> {
    let rows = RECORDED.lines().filter_map(|line| line.strip_prefix('|')?.strip_suffix('|'));
    let cells = rows.map(|row| row.split('|').map(|cell| cell.trim().replace('`', "")).collect::<Vec<_>>());
    cells
        .filter(|cells| cells.len() == 5 && cells[0] != "case" && !cells[0].starts_with('-'))
        .map(|cells| [format!("{}: {}", cells[0], cells[1]), cells[2].clone(), cells[3].clone()])
        .collect()
}

/// The number of responses to expect from our stack: as many as from the kernel, unless a difference is recorded.
fn expectation(name: &str, kernel: &Step, recorded: &[[String; 3]]) -> usize {
    let (step, summarize) = summarize(kernel);
    let row = recorded.iter().find(|row| row[0] == format!("{name}: {step}") && row[1] == summarize);
    match row {
        None => kernel.responses.len(),
        Some([_, _, ours]) => {
            let packets = ours.split_once("; ").map_or(ours.as_str(), |(_, packets)| packets);
            if packets == "nothing" { 0 } else { packets.split(", ").count() }
        }
    }
}

/// Splits a step into its name and its result (the program's reply and the packets).
fn summarize(step: &Step) -> (String, String) {
    let packets = if step.responses.is_empty() { "nothing".to_owned() } else { step.responses.join(", ") };
    match step.what.split_once(": ") {
        None => (step.what.clone(), packets),
        Some((command, response)) => (command.to_owned(), format!("{response}; {packets}")),
    }
}

/// Returns the unrecorded differences, and the recorded ones that no longer occur, by the name of their case.
fn differences(family: Family, scripts: &[Script]) -> BTreeMap<&'static str, Vec<String>> {
    let kernel = run(&mut Rig::new(Stack::Kernel, family), scripts, None);
    let ours = run(&mut Rig::new(Stack::Ours, family), scripts, Some(&kernel));
    let known = recorded();
    let mut unseen = known.clone();
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for ((name, _), (kernel, ours)) in scripts.iter().zip(kernel.iter().zip(&ours)) {
        assert_eq!(kernel.len(), ours.len(), "{name}: as many steps");
        for (kernel, ours) in kernel.iter().zip(ours) {
            let ((step, kernel), (_, ours)) = (summarize(kernel), summarize(ours));
            let row = [format!("{name}: {step}"), kernel, ours];
            let [step, kernel, ours] = &row;
            // A row pins our response. Another version of Linux may give the same one.
            unseen.retain(|[listed_step, _, listed]| (listed_step, listed) != (step, ours));
            if kernel != ours && !known.contains(&row) {
                found.entry(*name).or_default().push(format!("{step}\n    kernel: {kernel}\n    ours:   {ours}"));
            }
        }
    }
    for [step, ..] in unseen {
        if let Some(name) = case_of(&step, scripts) {
            found.entry(name).or_default().push(format!("{step}: not as recorded in netstack/specs/linux.md"));
        }
    }
    found
}

fn case_of(step: &str, scripts: &[Script]) -> Option<&'static str> {
    scripts.iter().map(|(name, _)| *name).find(|name| step.starts_with(&format!("{name}: ")))
}

fn compare(family: Family) {
    const ATTEMPTS: usize = 5;
    let mut scripts = cases::all();
    for [step, ..] in recorded() {
        assert!(case_of(&step, &scripts).is_some(), "{step}: netstack/specs/linux.md lists an unknown case");
    }
    for attempt in 1..=ATTEMPTS {
        let found = differences(family, &scripts);
        if found.is_empty() {
            return;
        }
        found.values().flatten().for_each(|difference| println!("attempt {attempt}: {difference}"));
        scripts.retain(|(name, _)| found.contains_key(name));
    }
    let names: Vec<_> = scripts.iter().map(|(name, _)| name).collect();
    panic!("{family:?}: these cases differ in every attempt: {names:?}");
}

#[test]
fn responses_match_linux_over_ipv4() {
    compare(Family::V4);
}

#[test]
fn responses_match_linux_over_ipv6() {
    compare(Family::V6);
}
