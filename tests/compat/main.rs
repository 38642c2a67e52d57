//! Programs written against the libraries of earlier releases, as an outside user would write them: one for each
//! library of 0.1.0 (commit 4a4840d), and one for each release from 0.3.0. They stay as they are: the items that they
//! use keep working under their old paths and names, deprecated or not.

#![allow(deprecated)]

/// Imports the names of one module, in a scope of their own.
macro_rules! names {
    ($($import:tt)*) => {
        const _: () = {
            #[allow(unused_imports)]
            use $($import)*;
        };
    };
}

mod checkpoint_program;
mod cluster_addr_program;
mod codec_program;
mod handoff_program;
mod libraries_0_3_program;
mod libraries_0_4_program;
mod migd_program;
mod names;
mod names_0_2;
mod names_0_3;
mod names_0_4;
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
    let programs: [(&str, Program); 9] = [
        ("codec", codec_program::main),
        ("netstack", netstack_program::main),
        ("cluster_addr", cluster_addr_program::main),
        ("sys", sys_program::main),
        ("checkpoint", checkpoint_program::main),
        ("handoff", handoff_program::main),
        ("migd", migd_program::main),
        ("libraries_0_3", libraries_0_3_program::main),
        ("libraries_0_4", libraries_0_4_program::main),
    ];
    let trials =
        programs.map(|(name, program)| Trial::test(name, move || program().map_err(|error| format!("{error}").into())));
    libtest_mimic::run(&Arguments::from_args(), trials.into()).exit_code()
}
