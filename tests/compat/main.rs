//! Programs written against the first release (commit 4a4840d), one for each library crate, as somebody outside would
//! write them. They stay as they are: what they use keeps working under its old path and name, deprecated or not.

#![allow(deprecated)]

mod checkpoint_program;
mod cluster_addr_program;
mod codec_program;
mod handoff_program;
mod migd_program;
mod names;
mod names_0_2;
mod netstack_program;
mod sys_program;

use std::process::ExitCode;

use libtest_mimic::{Arguments, Trial};

/// How a program ends.
type Outcome = Result<(), Box<dyn std::error::Error>>;
type Program = fn() -> Outcome;

fn main() -> ExitCode {
    // The sandboxes of `checkpoint` have this program as their init.
    if std::env::args().nth(1).as_deref() == Some("init") {
        return checkpoint::init::main();
    }
    let programs: [(&str, Program); 7] = [
        ("codec", codec_program::main),
        ("netstack", netstack_program::main),
        ("cluster_addr", cluster_addr_program::main),
        ("sys", sys_program::main),
        ("checkpoint", checkpoint_program::main),
        ("handoff", handoff_program::main),
        ("migd", migd_program::main),
    ];
    let trials =
        programs.map(|(name, program)| Trial::test(name, move || program().map_err(|error| format!("{error}").into())));
    libtest_mimic::run(&Arguments::from_args(), trials.into()).exit_code()
}
