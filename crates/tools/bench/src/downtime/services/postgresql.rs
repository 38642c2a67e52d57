//! PostgreSQL under pgbench. Its tables fill the shared buffers, and files that it never opens fill the rest of the
//! data directory, which is a volume if the nodes have separate disks.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lab::Disks;
use lab_servers::memory::PAGE;
use ring::rand::{SecureRandom, SystemRandom};

use super::{Load, Request, Service, run};
use crate::stream::connect;
use crate::testbed::{Server, Testbed};

const PORT: u16 = 5432;
const USER: &str = "postgres";
/// Size of pgbench's tables and indexes per unit of its scale factor.
const MB_PER_SCALE: u32 = 15;
const TRANSACTIONS_PER_S: &str = "300";
/// Size of PostgreSQL's own segment files.
const FILE_MB: u64 = 1024;
/// The filler repeats a random block of this size.
const BLOCK_MB: u64 = 16;
const TIMEOUT: Duration = Duration::from_secs(120);
/// pgbench adds each transaction's amount to one row of each of these tables.
const BALANCED: &str = "select (select sum(abalance) from pgbench_accounts) = all (values \
    ((select sum(tbalance) from pgbench_tellers)), ((select sum(bbalance) from pgbench_branches)), \
    ((select coalesce(sum(delta), 0) from pgbench_history)))";

struct Postgresql<'testbed> {
    testbed: &'testbed Testbed,
    address: SocketAddr,
    control: Connection,
    load: Load,
}

pub(super) fn start<'testbed>(
    testbed: &'testbed Testbed,
    name: &str,
    buffers_mb: u32,
    volume_mb: u32,
) -> anyhow::Result<(Server<'testbed>, Box<dyn Service + 'testbed>)> {
    let programs =
        programs().context("PostgreSQL is not installed; install it (Debian: apt-get install postgresql)")?;
    let top = testbed.files().join(name);
    let (lab, node) = (testbed.lab(), testbed.first_node());
    let script = r#"mkdir -p "$1"; chmod 755 "$1" "$1/.."; chown "$3" "$1"
        runuser -u "$3" -- "$2/initdb" --no-sync -A trust -D "$1/data"
        echo 'host all all all trust' >> "$1/data/pg_hba.conf""#;
    lab.inside(node, || run(Command::new("sh").args(["-ec", script, "sh"]).args([&top, &programs]).arg(USER)))?;

    let (volume, server) = (top.display().to_string(), programs.join("postgres").display().to_string());
    let (data, buffers) = (format!("{volume}/data"), format!("--shared-buffers={buffers_mb}MB"));
    let argv = [&server, "-D", &data, &buffers, "--listen-addresses=*", "--unix-socket-directories="];
    let has_volume = lab.disks() != Disks::Shared;
    let options = ["--user", USER, "--volume", &volume];
    let server = testbed.start_command(name, &options[..if has_volume { 4 } else { 2 }], &argv, PORT)?;
    let address = server.address();
    let began = Instant::now();
    let mut control = loop {
        match Connection::open(testbed, address) {
            // The server refuses clients while it starts.
            Err(error) if error.kind() == io::ErrorKind::Other && began.elapsed() < TIMEOUT => {
                testbed.sleep(Duration::from_millis(20))?;
            }
            opened => break opened.context("PostgreSQL does not start")?,
        }
    };

    let pgbench = || {
        let mut command = Command::new(programs.join("pgbench"));
        command.args(["-h", &address.ip().to_string(), "-p", &PORT.to_string(), "-U", USER]).env("PGDATABASE", USER);
        command
    };
    let scale = (buffers_mb / MB_PER_SCALE).max(1).to_string();
    testbed.client()?.run(|| run(pgbench().args(["--initialize", "--quiet", "--scale", &scale])))?;
    for statement in [
        "set max_parallel_workers_per_gather = 0",
        "create table counter as select 0::bigint as value",
        "create extension pg_prewarm",
        "select pg_prewarm('pgbench_accounts'), pg_prewarm('pgbench_accounts_pkey')",
        "checkpoint",
    ] {
        control.query(statement).context(statement)?;
    }
    // Nothing reads the files on shared disks.
    if has_volume {
        lab.inside(node, || fill(&top, volume_mb.into())).context("can't fill the volume")?;
    }
    let arguments = ["--no-vacuum", "--client", "4", "--rate", TRANSACTIONS_PER_S, "--time", "1000000"];
    let load = Load::start(testbed, pgbench().args(arguments))?;
    Ok((server, Box::new(Postgresql { testbed, address, control, load })))
}

/// The directory of the newest installed server's programs.
fn programs() -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").ok()?.flatten().map(|version| version.path().join("bin"));
    versions.filter(|programs| programs.join("initdb").exists()).max()
}

/// Adds files to a directory until it holds `total_mb`, and syncs them.
fn fill(directory: &Path, total_mb: u64) -> io::Result<()> {
    let mut block = vec![0; (BLOCK_MB << 20) as usize];
    SystemRandom::new().fill(&mut block).map_err(|_| io::Error::other("no random numbers"))?;
    for mb in (bytes_below(directory)? >> 20..total_mb).step_by(BLOCK_MB as usize) {
        // No two pages of the files are equal.
        block.as_chunks_mut::<PAGE>().0.iter_mut().for_each(|page| page[..8].copy_from_slice(&mb.to_le_bytes()));
        let path = directory.join(format!("filler.{}", mb / FILE_MB));
        File::options().create(true).append(true).open(path)?.write_all(&block)?;
    }
    Ok(rustix::fs::syncfs(File::open(directory)?)?)
}

fn bytes_below(directory: &Path) -> io::Result<u64> {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_below(&entry.path()),
        // The server may have removed the file.
        metadata => Ok(metadata.map_or(0, |metadata| metadata.len())),
    };
    fs::read_dir(directory)?.map(|entry| size(entry?)).sum()
}

impl Service for Postgresql<'_> {
    fn connect(&self) -> anyhow::Result<Request> {
        let mut connection = Connection::open(self.testbed, self.address)?;
        // The client stall is to show the migration, not the disk.
        connection.query("set synchronous_commit = off")?;
        let mut expected: u64 = connection.query("select value from counter")?.parse()?;
        Ok(Box::new(move || {
            expected += 1;
            match connection.query("update counter set value = value + 1 returning value")? {
                value if value == expected.to_string() => Ok(()),
                value => Err(io::Error::other(format!("the counter is {value} instead of {expected}"))),
            }
        }))
    }

    fn work_done(&mut self) -> anyhow::Result<Option<u64>> {
        Ok(Some(self.control.query("select count(*) from pgbench_history")?.parse()?))
    }

    fn verify(&mut self, _node: &str) -> anyhow::Result<()> {
        ensure!(self.control.query(BALANCED)? == "t", "the balances of pgbench's tables differ");
        self.load.check()
    }
}

/// PostgreSQL's simple query protocol, without authentication.
struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(testbed: &Testbed, server: SocketAddr) -> io::Result<Connection> {
        let socket = testbed.client()?.run(|| connect(server))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let mut connection = Connection(BufReader::new(socket));
        connection.request(b"", format!("\0\x03\0\0user\0{USER}\0\0").as_bytes())?;
        Ok(connection)
    }

    /// Returns the last row, which must have one column.
    fn query(&mut self, statement: &str) -> io::Result<String> {
        self.request(b"Q", format!("{statement}\0").as_bytes())
    }

    fn request(&mut self, tag: &[u8], body: &[u8]) -> io::Result<String> {
        let length = u32::try_from(body.len() + 4).map_err(io::Error::other)?;
        self.0.get_mut().write_all(&[tag, &length.to_be_bytes(), body].concat())?;
        let mut value = String::new();
        loop {
            let mut header = [0; 5];
            self.0.read_exact(&mut header)?;
            let [tag, length @ ..] = header;
            let mut body = Vec::new();
            self.0.by_ref().take(u32::from_be_bytes(length).saturating_sub(4).into()).read_to_end(&mut body)?;
            match tag {
                b'D' => value = String::from_utf8_lossy(body.get(6..).unwrap_or_default()).into_owned(),
                b'E' => return Err(io::Error::other(String::from_utf8_lossy(&body).replace('\0', " "))),
                b'Z' => return Ok(value),
                _ => {}
            }
        }
    }
}
