//! `make monitoring-cost`: the throughput of a job while it is monitored, and while its daemon is stopped.
//!
//! The job is a redis that saturates its node's only CPU, so all that the daemon uses is taken from it. Throughput varies
//! by more than that, so the CPU time is measured too: in a run of its own, because a stopped daemon catches up.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use lab::Resources;
use tests::{Setup, processes};

const PHASE: Duration = Duration::from_secs(1);
/// A request that takes the server far longer than the client.
const REQUEST: &[u8] = b"EVAL \"for i=1,20000 do redis.call('setbit','k',i*9973,i%2) end return 1\" 0\r\n";

/// Requests per second during one phase.
fn throughput(redis: &mut TcpStream) -> f64 {
    let (began, mut count) = (Instant::now(), 0);
    redis.write_all(REQUEST).expect("redis reads");
    while began.elapsed() < PHASE {
        redis.write_all(REQUEST).expect("redis reads");
        redis.read_exact(&mut [0; 4]).expect("redis responds");
        count += 1;
    }
    redis.read_exact(&mut [0; 4]).expect("redis responds");
    f64::from(count + 1) / began.elapsed().as_secs_f64()
}

/// The CPU time of a process, without the thread that carries a job's traffic.
fn cpu_time(pid: u32) -> Duration {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("the process runs").flatten();
    let of_thread = |thread: std::fs::DirEntry| {
        std::fs::read_to_string(thread.path().join("schedstat")).ok()?.split(' ').next()?.parse().ok()
    };
    let is_net = |thread: &std::fs::DirEntry| std::fs::read(thread.path().join("comm")).is_ok_and(|it| it == b"net\n");
    threads.filter(|thread| !is_net(thread)).filter_map(of_thread).map(Duration::from_nanos).sum()
}

#[test]
#[ignore = "benchmark: make monitoring-cost"]
fn bench_cost_of_monitoring() {
    let rounds: usize = std::env::var("ROUNDS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(50);
    let fixture = Setup::default().resources(Resources::new(Some(1), None)).up();
    let mut redis = fixture.connect(fixture.serve_redis()).expect("redis accepts");
    let daemon = fixture.daemon("A");
    let own_time = || [daemon].into_iter().chain(fixture.shims("A")).map(cpu_time).sum::<Duration>();
    throughput(&mut redis);
    let stats = format!("{} --socket {} stats", tests::fixture::binary().display(), fixture.lab.control("B").display());
    let monitored = |redis: &mut TcpStream| {
        std::thread::scope(|scope| {
            scope.spawn(|| fixture.sh("B", &stats));
            throughput(redis)
        })
    };
    let (before, began) = (own_time(), Instant::now());
    for _ in 0..rounds / 2 {
        monitored(&mut redis);
    }
    let share = own_time().saturating_sub(before).div_duration_f64(began.elapsed());
    let mut ratios = Vec::new();
    for _ in 0..rounds {
        processes::stop(daemon);
        let unmonitored = throughput(&mut redis);
        processes::go_on(daemon);
        ratios.push(monitored(&mut redis) / unmonitored);
    }
    ratios.sort_by(f64::total_cmp);
    // The 95% confidence interval of a median is about the square root of the count to either side.
    let (middle, margin) = (rounds / 2, rounds.isqrt().min(rounds.saturating_sub(1) / 2));
    println!(
        "throughput with monitoring and one `migd stats` per second: {:.3} of that without (95%: {:.3} to {:.3}; {rounds} \
         rounds); the daemon and the shim used {:.2}% of the CPU for it",
        ratios[middle],
        ratios[middle - margin],
        ratios[middle + margin],
        share * 100.0
    );
}
