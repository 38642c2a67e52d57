//! Every socket option in every state (`programs/options.py`), on Linux and in a job.

use std::path::Path;

use super::{Lab, outputs, program};

#[test]
fn options_have_the_values_of_linux_and_accept_them() {
    let (lab, script) = (Lab::new("options"), program("options.py"));
    let mut job = lab.job(&["python3", &script]);
    job.env("NETPLANE_SWAP", "1");
    let [native, job] = outputs([lab.command(&lab.client, Path::new("python3"), &[&script]), job]);
    // Linux rejects a few of its own values, such as a TCP_MAXSEG of 32768. A job may accept those.
    let differs =
        |(expected, found): &(&str, &str)| expected != found && expected.replace("rejected", "accepted") != *found;
    let differences = native.lines().zip(job.lines()).filter(differs);
    let differences: String =
        differences.map(|(expected, found)| format!("Linux  {expected}\na job  {found}\n")).collect();
    assert!(differences.is_empty(), "{differences}");
    assert_eq!(native.lines().count(), job.lines().count());
}
