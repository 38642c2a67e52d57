//! The servers of the downtime benchmark, their conditions, and the named scenarios.

use std::fmt;

use lab::Shaping;

use crate::resident::Size;

/// Requests per second of the client in scenarios that need the CPUs for other work.
const PACED: u32 = 1000;

/// A synthetic server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Point {
    pub(super) size: Size,
    pub(super) connections: u32,
}

pub(super) const fn point(resident_mb: u32, dirty_mb_s: u32, connections: u32) -> Point {
    let size = Size {
        resident_mb,
        dirty_mb_s,
        threads: 0,
        mappings: 0,
        processes: 0,
        active_percent: 0,
        random: false,
        full_speed: false,
    };
    Point { size, connections }
}

const fn sized(size: Size) -> Point {
    Point { size, connections: 1 }
}

pub(super) const SMALLEST: Point = point(1, 0, 1);
const THREADS: Point = sized(Size { threads: 2000, ..SMALLEST.size });
const PROCESSES: Point = sized(Size { processes: 50, ..SMALLEST.size });

/// The points of a full run.
pub(super) const FULL: [Point; 15] = [
    SMALLEST,
    point(64, 0, 1),
    point(256, 0, 1),
    point(1024, 0, 1),
    point(4096, 0, 1),
    point(1024, 100, 1),
    point(1024, 500, 1),
    point(64, 100, 1),
    point(64, 500, 1),
    point(1, 0, 100),
    point(1, 0, 1000),
    point(1, 0, 10_000),
    THREADS,
    sized(Size { mappings: 60_000, ..SMALLEST.size }),
    PROCESSES,
];
pub(super) const QUICK: [Point; 4] = [SMALLEST, point(256, 0, 1), point(256, 100, 1), point(1, 0, 1000)];

pub(super) fn parse_point(text: &str) -> Result<Point, String> {
    let wanted = || "expected three numbers: memory in MB, dirty rate in MB/s, connections (at least one)".to_owned();
    let words: Vec<&str> = text.split(',').map(str::trim).collect();
    let ([memory, rate, connections], rest) = words.split_first_chunk().ok_or_else(wanted)?;
    let number = |word: &str| word.parse::<u32>().map_err(|_| wanted());
    let full_speed = *rate == "max";
    let mut point = point(number(memory)?, if full_speed { 0 } else { number(rate)? }, number(connections)?);
    point.size.full_speed = full_speed;
    if point.connections == 0 {
        return Err(wanted());
    }
    for word in rest {
        let (name, count) = word.split_once('=').unwrap_or((word, ""));
        let count = || count.parse().map_err(|_| format!("expected NAME=N, such as threads=2000, instead of {word:?}"));
        match name {
            "random" if name == *word => point.size.random = true,
            "threads" => point.size.threads = count()?,
            "mappings" => point.size.mappings = count()?,
            "processes" => point.size.processes = count()?,
            "active" => point.size.active_percent = count()?.min(100),
            _ => {
                return Err(format!(
                    "expected random, threads=N, mappings=N, processes=N or active=PERCENT instead of {word:?}"
                ));
            }
        }
    }
    Ok(point)
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Size { resident_mb, dirty_mb_s, threads, mappings, processes, active_percent, random, full_speed } =
            self.size;
        write!(f, "{resident_mb} MB")?;
        let order = if random { "at random" } else { "sequentially" };
        if full_speed {
            write!(f, " rewritten {order} at full speed")?;
        } else if dirty_mb_s > 0 {
            write!(f, " dirtied {order} at {dirty_mb_s} MB/s")?;
        }
        let connections = if self.connections > 1 { self.connections } else { 0 };
        let further =
            [(connections, "connections"), (threads, "threads"), (mappings, "mappings"), (processes, "processes")];
        further.iter().filter(|(count, _)| *count > 0).try_for_each(|(count, name)| write!(f, ", {count} {name}"))?;
        if active_percent > 0 { write!(f, ", {active_percent}% active") } else { Ok(()) }
    }
}

/// The program that migrates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Application {
    Synthetic(Point),
    Redis { data_mb: u32 },
    Jvm { heap_mb: u32 },
    Mariadb { pool_mb: u32 },
    Postgresql { buffers_mb: u32, volume_mb: u32 },
    Volume { volume_mb: u32 },
    PacedRedis { data_mb: u32 },
    Downloads { clients: u32 },
    Uploads { clients: u32 },
}

/// A server and the conditions under which it migrates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Workload {
    pub(super) application: Application,
    pub(super) link: Shaping,
    /// Requests per second of the client that measures the stall; 0 for back to back.
    pub(super) client_rate: u32,
    pub(super) post_copy: bool,
}

impl Workload {
    /// A point on a fast link, with a client that never pauses.
    pub(super) fn of(point: Point) -> Workload {
        let application = Application::Synthetic(point);
        Workload { application, link: Shaping::default(), client_rate: 0, post_copy: false }
    }

    /// Replaces the memory and the volume of the servers that have a significant amount of them.
    pub(super) fn resize(&mut self, memory_mb: Option<u32>, new_volume_mb: Option<u32>) {
        let memory = match &mut self.application {
            Application::Synthetic(point) if point.size.resident_mb == SMALLEST.size.resident_mb => return,
            Application::Synthetic(point) => &mut point.size.resident_mb,
            Application::Redis { data_mb } | Application::PacedRedis { data_mb } => data_mb,
            Application::Downloads { .. } | Application::Uploads { .. } => return,
            Application::Volume { volume_mb } => {
                *volume_mb = new_volume_mb.unwrap_or(*volume_mb);
                return;
            }
            Application::Jvm { heap_mb } => heap_mb,
            Application::Mariadb { pool_mb } => pool_mb,
            Application::Postgresql { buffers_mb, volume_mb } => {
                *volume_mb = new_volume_mb.unwrap_or(*volume_mb);
                buffers_mb
            }
        };
        *memory = memory_mb.unwrap_or(*memory);
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.application {
            Application::Synthetic(point) => write!(f, "{point}"),
            Application::Redis { data_mb } => write!(f, "redis with {data_mb} MB under redis-benchmark"),
            Application::Jvm { heap_mb } => write!(f, "JVM with a {heap_mb} MB heap, allocating 200 MB/s"),
            Application::Mariadb { pool_mb } => {
                write!(f, "MariaDB with O_DIRECT under sysbench, {pool_mb} MB of buffers")
            }
            Application::Postgresql { buffers_mb, volume_mb } => {
                write!(f, "PostgreSQL under pgbench, {buffers_mb} MB of buffers, {volume_mb} MB of files")
            }
            Application::Volume { volume_mb } => write!(f, "a volume of {volume_mb} MB"),
            Application::PacedRedis { data_mb } => write!(f, "redis with {data_mb} MB, overwritten at random"),
            Application::Downloads { clients } => write!(f, "nginx with {clients} downloads at 10 KB/s"),
            Application::Uploads { clients } => write!(f, "nginx with {clients} uploads at 10 KB/s"),
        }?;
        if !self.link.is_none() {
            write!(f, "; {}", self.link)?;
        }
        if self.client_rate > 0 {
            write!(f, "; {} requests/s", self.client_rate)?;
        }
        if self.post_copy { f.write_str("; post-copy") } else { Ok(()) }
    }
}

/// The scenarios with their names, in the order in which they are shown.
pub(super) fn scenarios() -> Vec<(&'static str, Workload)> {
    let paced = |application| Workload { application, client_rate: PACED, ..Workload::of(SMALLEST) };
    let gigabit = |workload| Workload { link: Shaping { link_mbit_s: Some(1000), ..Shaping::default() }, ..workload };
    let synthetic = |size| paced(Application::Synthetic(sized(size)));
    let idle = point(1024, 0, 1).size;
    let steady = |random| synthetic(Size { dirty_mb_s: 500, random, ..idle });
    let full_speed = |random| synthetic(Size { full_speed: true, random, ..idle });
    let rewritten = synthetic(Size { resident_mb: 2048, full_speed: true, ..idle });
    let local = vec![
        ("smallest", Workload::of(SMALLEST)),
        (
            "smallest-rtt",
            Workload { link: Shaping { rtt_ms: Some(20), ..Shaping::default() }, ..Workload::of(SMALLEST) },
        ),
        ("connections", Workload::of(point(1, 0, 10_000))),
        ("threads", Workload::of(THREADS)),
        ("processes", Workload::of(PROCESSES)),
        ("copy", synthetic(idle)),
        ("copy-1g", gigabit(synthetic(idle))),
        ("write", steady(false)),
        ("write-random", steady(true)),
        ("rewrite", full_speed(false)),
        ("rewrite-random", full_speed(true)),
        ("write-1g", gigabit(steady(false))),
        ("write-random-1g", gigabit(steady(true))),
        ("rewrite-1g", gigabit(full_speed(false))),
        ("rewrite-random-1g", gigabit(full_speed(true))),
        ("post-copy", Workload { post_copy: true, ..rewritten }),
        ("redis", paced(Application::Redis { data_mb: 1024 })),
        ("jvm-1g", gigabit(paced(Application::Jvm { heap_mb: 1024 }))),
        ("postgresql", paced(Application::Postgresql { buffers_mb: 1024, volume_mb: 5120 })),
        ("mariadb", paced(Application::Mariadb { pool_mb: 1024 })),
    ];
    [local, link_scenarios()].concat()
}

/// The scenarios that are measured beside plain TCP, and with both TCP engines.
pub(super) fn link_scenarios() -> Vec<(&'static str, Workload)> {
    const DATA_CENTER: Shaping = Shaping::new(1000, 1);
    const REGION: Shaping = Shaping::new(200, 30);
    const CONTINENT: Shaping = Shaping::new(100, 80);
    const LOSSY: Shaping = CONTINENT.losing(1000);
    let on = |link, application| Workload { application, link, client_rate: 500, post_copy: false };
    let memory = |resident_mb| Application::Synthetic(point(resident_mb, 0, 1));
    let volume = |volume_mb| Application::Volume { volume_mb };
    vec![
        ("memory-data-center", on(DATA_CENTER, memory(512))),
        ("memory-region", on(REGION, memory(160))),
        ("memory-continent", on(CONTINENT, memory(96))),
        ("memory-lossy", on(LOSSY, memory(96))),
        ("volume-data-center", on(DATA_CENTER, volume(512))),
        ("volume-region", on(REGION, volume(160))),
        ("volume-continent", on(CONTINENT, volume(96))),
        ("volume-lossy", on(LOSSY, volume(96))),
        ("redis-distant", on(Shaping::new(200, 80), Application::PacedRedis { data_mb: 40 })),
        ("slow-downloads", on(DATA_CENTER, Application::Downloads { clients: 500 })),
        ("slow-uploads", on(DATA_CENTER, Application::Uploads { clients: 200 })),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_are_parsed() {
        let described = |text| parse_point(text).map(|point| point.to_string());
        assert_eq!(parse_point("1,0,1,threads=2000"), Ok(THREADS));
        assert_eq!(
            described("64,max,2,random").as_deref(),
            Ok("64 MB rewritten at random at full speed, 2 connections")
        );
        for wrong in ["", "1,0", "1,0,0", "max,0,1", "1,0,1,threads", "1,0,1,random=1", "1,0,1,fibers=2"] {
            assert!(parse_point(wrong).is_err(), "{wrong}");
        }
    }
}
