//! A node's wall clock jumps by an hour while its jobs serve and migrate.

use std::time::Duration;

use api::unix_ms;
use lab::{Spec, unique_name};
use tests::Setup;
use tests::counter::Counter;
use tests::fixture::binary;
use tests::repetitions;

/// From Debian's package `libfaketime`. It offsets a program's clock by a value that it reads from a file.
const LIBRARY: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn a_clock_jump_disturbs_no_job_and_no_migration() {
    let spec = Spec { nodes: 3, ..Spec::new(unique_name("clock")).expect("this program has a path") };
    let migd = binary();
    let migd = migd.display();
    // Only the wall clock jumps, not the monotonic clocks.
    let script = format!(
        "export LD_PRELOAD={LIBRARY} FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_NO_CACHE=1 FAKETIME_TIMESTAMP_FILE=\"$(dirname \"$0\")/time-$3\"\n\
         [ -e \"$FAKETIME_TIMESTAMP_FILE\" ] || echo +0 > \"$FAKETIME_TIMESTAMP_FILE\"\n\
         exec {migd} \"$@\""
    );
    let fixture = Setup::of(spec).script(&script).up();
    let mut counter = Counter::new(&fixture, fixture.serve_redis());
    counter.steps(50);
    for (number, (node, time)) in
        [("B", "+3600"), ("A", "-3600"), ("B", "+0"), ("C", "-3600")].into_iter().take(repetitions(2, 4)).enumerate()
    {
        let name = format!("at{number}");
        std::fs::write(fixture.path(&format!("time-{node}")), format!("{time}\n")).expect("the directory is writable");
        fixture.back_and_forth("redis", 1, |_| counter.steps(50));
        fixture.move_job("redis", "A", "C");
        counter.steps(50);
        fixture.move_job("redis", "C", "A");
        // A heartbeat or two.
        std::thread::sleep(Duration::from_secs(3));
        counter.steps(50);
        assert_eq!(fixture.migd_output(node, &["run", "--name", &name, "--", "echo", "here"]), "here\n");
        let jobs = fixture.lab.jobs(node).expect("the daemon responds");
        let there = jobs.into_iter().find(|job| job.name == name).expect("it has just ended").created_ms;
        let ahead = (i128::from(there) - i128::from(unix_ms())) / 1000;
        assert!((ahead - time.parse::<i128>().expect("a number")).abs() < 10, "the clock of {node} is {ahead} s ahead");
    }
}
