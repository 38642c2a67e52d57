//! The benchmark of `make bench-writes`: writes to a managed volume, as a ratio to release 0.5 on the lab's other node.
//!
//! In a virtual machine, the first use of a page can cost several times as much as a write to it, and chance decides how
//! many such pages a run gets. So each run begins by touching memory, and both nodes use the host's disk: a lab's own
//! disk is a sparse file, which would add new pages as it grows.

use lab::Disks;
use tests::cli::{expect, output_on};

use super::mixed::{FIFTH, Mixed};

/// Each prints a rate.
const LOADS: [(&str, &str); 2] = [
    (
        "sequential writes, MB/s",
        "python3 -c 'bytearray(1) * (2000 << 20)'
        start=$(date +%s%N); dd if=/dev/zero of=file bs=1M count=1000 conv=fsync 2> /dev/null
        echo $((1049000000000 / ($(date +%s%N) - start)))",
    ),
    (
        "pgbench, transactions/s",
        r#"chown postgres .; PATH=$(echo /usr/lib/postgresql/*/bin):$PATH setpriv --reuid postgres --regid postgres \
        --clear-groups sh -ec 'initdb -N db; pg_ctl -D db -o "-k /mnt -h localhost" -l log start
            pgbench -h /mnt -qis 10 postgres; pgbench -h /mnt -c 4 -T 8 postgres; pg_ctl -D db stop -m immediate
        ' 2>&1 | sed -n 's/^tps = \([0-9.]*\) .*/\1/p'"#,
    ),
];

#[test]
#[ignore = "benchmark: make bench-writes"]
fn bench_writes_to_a_managed_volume() {
    let rounds = std::env::var("ROUNDS").map_or(21, |rounds| rounds.parse().expect("ROUNDS is a number"));
    let mut lab = Mixed::new(FIFTH, 2, Disks::Shared);
    lab.upgrade(&["A"]);
    for (title, script) in LOADS {
        let measure = |node| -> f64 {
            let run = ["run", "--rm", "-v", "data:/mnt", "-w", "/mnt", "--", "sh", "-ec", script];
            let rate = expect(&lab.fixture, node, &run, 0).trim().parse().expect("a rate");
            output_on(&lab.fixture, node, "volume rm data");
            rate
        };
        let mut ratios = Vec::from_iter((0..rounds).map(|round| {
            let mut rates = if round % 2 == 0 { ["A", "B"] } else { ["B", "A"] }.map(measure);
            rates.rotate_left(round % 2);
            println!("{title}: {:.0}; release 0.5: {:.0}", rates[0], rates[1]);
            rates[0] / rates[1]
        }));
        ratios.sort_by(f64::total_cmp);
        println!("{title}: median ratio {:.2}", ratios[rounds / 2]);
    }
}
