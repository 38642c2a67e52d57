//! Cases that harm no node share one lab.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use crate::Fixture;

/// Runs functions that take a `&Fixture`, as [`run`] does: `cases!(&fixture; first, second)`.
#[macro_export]
macro_rules! cases {
    ($fixture:expr; $($case:ident),+ $(,)?) => {
        $crate::cases::run($fixture, &[$((stringify!($case), $case)),+])
    };
}

/// A name and a function.
pub type Case = (&'static str, fn(&Fixture));

/// Runs the cases one after the other, and removes the jobs of each.
///
/// # Panics
/// After the last case, if any has failed.
pub fn run(fixture: &Fixture, cases: &[Case]) {
    let mut failed = Vec::new();
    for (name, case) in cases {
        eprintln!("case {name}");
        let began = Instant::now();
        if catch_unwind(AssertUnwindSafe(|| case(fixture))).is_err() {
            failed.push(name);
        }
        for job in fixture.lab.jobs("A").unwrap_or_else(|error| panic!("{error:#}")) {
            let _ = fixture.migd_output("A", &["rm", "-f", &job.id.to_string()]);
        }
        fixture.lab.layout().nodes.iter().for_each(|node| fixture.wait_until_empty(&node.name));
        eprintln!("case {name} took {:.1?}", began.elapsed());
    }
    assert!(failed.is_empty(), "these cases have failed: {failed:?}");
}
