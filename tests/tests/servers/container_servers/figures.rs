//! Measures the cost of an image of 1 GB in 50,000 files, and prints each figure beside its target.
//!
//! A figure is the median of rounds in which the contenders alternate. `FIGURE_ROUNDS` sets their number; the short
//! measurements get four times as many.

use std::process::{Command, Stdio};
use std::time::Instant;

use tests::counter::Counter;
use tests::fixture::{REDIS, REDIS_PORT};
use tests::{Load, load};

use super::memory::{self, Peaks};
use super::podman::podman;
use super::site::{Site, setting};

const LARGE: &str = "large";
const JOBS: usize = 10;

fn rounds() -> usize {
    setting("FIGURE_ROUNDS", 5)
}

#[test]
#[ignore = "benchmark: make containers"]
fn bench_downtime() {
    let site = Site::with_images(&[LARGE]);
    site.run("container", LARGE, &REDIS);
    site.fixture.wait_until_it_serves("container", site.server("container", REDIS_PORT));
    let _ = site.fixture.serve_redis();
    let start = Instant::now();
    let first_ms = site.move_job("container", "B");
    println!("first migration, with the image: {:.1} s, downtime {first_ms:.1} ms", start.elapsed().as_secs_f64());
    site.move_job("redis", "B");
    settle();

    let (mut container, mut plain) = (Vec::new(), Vec::new());
    for (seed, to) in (0..).zip(["A", "B"].repeat(2 * rounds())) {
        for (job, downtimes_ms) in [("container", &mut container), ("redis", &mut plain)] {
            let server = site.server(job, REDIS_PORT);
            let load = Load::start(|| site.fixture.client(), 1, move |_, shared| load::redis(server, seed, shared));
            load.must_progress();
            downtimes_ms.push(site.move_job(job, to));
            load.must_progress();
            load.stop().expect("the connection survives");
        }
    }
    let (container, plain) = (median(container), median(plain));
    println!("downtime: {container:.1} ms, plain {plain:.1} ms, difference {:.1} ms", container - plain);
}

#[test]
#[ignore = "benchmark: make containers"]
fn bench_start_and_disk_use() {
    let site = Site::with_images(&[LARGE]);
    let (image, empty_mb) = (site.registry.name(LARGE), used_mb(&site));
    site.migd("A", &["image", "pull", &image]);
    let pulled_mb = used_mb(&site);

    for number in 0..JOBS {
        start_redis(&site, &format!("job{number}"), &["--image", &image]);
    }
    let (image_mb, jobs_mb) = (pulled_mb - empty_mb, used_mb(&site) - pulled_mb);
    println!("disk: the image takes {image_mb:.0} MB, and {JOBS} jobs of it {jobs_mb:.0} MB more");
    assert!(image_mb > 1000.0 && jobs_mb < image_mb / 2.0, "the jobs don't share the image");
    (0..JOBS).for_each(|number| remove(&site, &format!("job{number}")));

    let (mut container, mut plain) = (Vec::new(), Vec::new());
    for _ in 0..4 * rounds() {
        for (options, times_ms) in [(&["--image", &image][..], &mut container), (&[], &mut plain)] {
            times_ms.push(start_redis(&site, "job", options));
            remove(&site, "job");
        }
    }
    println!("start until redis responds: {:.0} ms, plain {:.0} ms", median(container), median(plain));
}

#[test]
#[ignore = "benchmark: make containers"]
fn bench_pull() {
    let site = Site::with_images(&["redis", LARGE]);
    for tag in ["redis", LARGE] {
        let image = site.registry.name(tag);
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for _ in 0..rounds() {
            ours.push(measure(&site, site.command("A", &["image", "pull", &image])));
            site.migd("A", &["image", "rm", &image]);
            assert!(site.images("A").is_empty());
            theirs.push(measure(&site, podman(&site, &["pull", "--quiet", &image])));
            site.succeed("A", &mut podman(&site, &["rmi", &image]));
        }
        let [seconds, reference] = [&ours, &theirs].map(|pulls| median(pulls.iter().map(|pull| pull.0).collect()));
        println!("pull of {tag}: {seconds:.2} s, podman {reference:.2} s, ratio {:.2}", seconds / reference);
        let peak = |part: fn(&Peaks) -> f64| median(ours.iter().map(|pull| part(&pull.1)).collect());
        println!(
            "  peak memory: command {:.0} MB + skopeo {:.0} MB + daemon's growth {:.0} MB = {:.0} MB",
            peak(|peaks| peaks.command_mb),
            peak(|peaks| peaks.descendants_mb),
            peak(|peaks| peaks.daemon_mb),
            peak(|peaks| peaks.command_mb + peaks.descendants_mb + peaks.daemon_mb),
        );
    }
}

/// Starts a redis on node A, and returns the milliseconds until its first response.
fn start_redis(site: &Site, job: &str, options: &[&str]) -> f64 {
    let start = Instant::now();
    site.migd("A", &[&["run", "-d", "--name", job], options, &["--"], &REDIS].concat());
    let server = site.server(job, REDIS_PORT);
    site.fixture.wait_until_it_serves(job, server);
    Counter::new(&site.fixture, server).steps(1);
    start.elapsed().as_secs_f64() * 1e3
}

fn remove(site: &Site, job: &str) {
    site.migd("A", &["rm", "--force", job]);
}

/// Runs a command on node A, and returns its seconds and its memory.
fn measure(site: &Site, mut command: Command) -> (f64, Peaks) {
    command.current_dir("/").stdout(Stdio::null());
    settle();
    let (daemon, start) = (site.fixture.daemon("A"), Instant::now());
    let (status, peaks) =
        memory::watch(daemon, || site.fixture.lab.inside("A", || command.spawn()).expect("it starts"));
    assert!(status.success(), "{command:?}: {status}");
    (start.elapsed().as_secs_f64(), peaks)
}

/// The used space of the disk that holds node A's state.
fn used_mb(site: &Site) -> f64 {
    settle();
    let disk = rustix::fs::statvfs(site.fixture.lab.names().state("A")).expect("the node's disk");
    ((disk.f_blocks - disk.f_bfree) * disk.f_frsize) as f64 / 1e6
}

/// Writes all dirty pages, so that a measurement doesn't pay for the previous one.
fn settle() {
    rustix::fs::sync();
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
}
