//! Two versions run side by side only if the job writes no data, or on request.

use tests::Fixture;
use tests::cli::{expect, streams};
use tests::python::Python;

#[test]
fn a_job_that_writes_data_is_stopped_before_its_new_version_starts() {
    let fixture = Fixture::new();
    let (data, log) = (fixture.path("data"), fixture.path("access.log"));
    let upgrade = |name: &str, options: &[&str]| {
        let arguments = [&["upgrade", "--json", "--grace", "0", "--min-uptime", "0", name], options].concat();
        let report: serde_json::Value = serde_json::from_str(&streams(&fixture, "A", &arguments, 0).0).unwrap();
        !report["held_ms"].is_null()
    };
    drop(Python::start(&fixture, "A", "db", &[]));
    for (statement, options, is_held) in [
        (format!("file = open('{log}', 'a')"), &[][..], false),
        (format!("file = open('{data}', 'a')"), &[], true),
        (format!("file = open('{data}', 'w')"), &["--side-by-side"], false),
        (format!("file = open('{data}'); fcntl.flock(file, fcntl.LOCK_EX)"), &[], true),
    ] {
        Python::connect(&fixture, "A", "db").run(&statement);
        assert_eq!(upgrade("db", options), is_held, "{statement}");
    }
    expect(&fixture, "A", &["rm", "-f", "db"], 0);
    drop(Python::start(&fixture, "A", "db", &["-v", "data:/mnt"]));
    assert!(upgrade("db", &[]), "a job may open the files of its volume at any time");
}
