//! MariaDB with `O_DIRECT` under sysbench's write load. Its table fills the buffer pool.

use std::io::{self, BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{ChildStdin, ChildStdout, Command, Stdio};

use anyhow::{Context, ensure};
use lab::Disks;

use super::{Load, Request, Service, run};
use crate::stream::connect;
use crate::testbed::{KillOnDrop, Server, Testbed};

const PORT: u16 = 3306;
const USER: &str = "mysql";
/// Rows of sysbench's table, with their index.
const ROWS_PER_MB: u32 = 4200;

struct Mariadb<'testbed> {
    testbed: &'testbed Testbed,
    address: SocketAddr,
    rows: u32,
    control: Connection,
    load: Load,
}

pub(super) fn start<'testbed>(
    testbed: &'testbed Testbed,
    name: &str,
    pool_mb: u32,
) -> anyhow::Result<(Server<'testbed>, Box<dyn Service + 'testbed>)> {
    ["mariadbd", "sysbench"]
        .iter()
        .try_for_each(|program| run(Command::new(program).arg("--version")))
        .context("MariaDB or sysbench is not installed (Debian: apt-get install mariadb-server sysbench)")?;
    let (lab, volume) = (testbed.lab(), testbed.files().join(name).display().to_string());
    let script = r#"mkdir -p "$1"; chmod 755 "$1" "$1/.."; chown "$2" "$1"
        mariadb-install-db --no-defaults --user="$2" --datadir="$1/data"; install -d -o "$2" "$1/data/sbtest""#;
    lab.inside(testbed.first_node(), || run(Command::new("sh").args(["-ec", script, "sh", &volume, USER])))?;

    let argv = [
        "mariadbd",
        "--no-defaults",
        &format!("--datadir={volume}/data"),
        &format!("--socket={volume}/socket"),
        &format!("--innodb-buffer-pool-size={pool_mb}M"),
        "--innodb-flush-method=O_DIRECT",
        "--skip-grant-tables",
        "--skip-name-resolve",
    ];
    let options = ["--user", USER, "--volume", &volume];
    let server =
        testbed.start_command(name, &options[..if lab.disks() == Disks::Shared { 2 } else { 4 }], &argv, PORT)?;
    let (address, rows) = (server.address(), pool_mb.saturating_mul(ROWS_PER_MB));
    // This waits until the server listens.
    testbed.client()?.run(|| connect(address)).context("MariaDB does not start")?;
    let sysbench = || {
        let mut command = Command::new("sysbench");
        command.args(["oltp_write_only", &format!("--mysql-host={}", address.ip()), &format!("--table-size={rows}")]);
        command
    };
    testbed.client()?.run(|| run(sysbench().arg("prepare")))?;
    let mut control = Connection::open(testbed, address)?;
    // The client stall is to show the migration, not the disk.
    control.query("create table counter (value bigint) engine = memory; insert into counter values (0); select 0")?;
    control.query("select max(pad) from sbtest1")?;
    let load = Load::start(testbed, sysbench().args(["--threads=4", "--rate=300", "--time=0", "run"]))?;
    Ok((server, Box::new(Mariadb { testbed, address, rows, control, load })))
}

impl Service for Mariadb<'_> {
    fn connect(&self) -> anyhow::Result<Request> {
        let mut connection = Connection::open(self.testbed, self.address)?;
        let mut expected: u64 = connection.query("select value from counter")?.parse()?;
        Ok(Box::new(move || {
            expected += 1;
            match connection.query("update counter set value = value + 1; select value from counter")? {
                value if value == expected.to_string() => Ok(()),
                value => Err(io::Error::other(format!("the counter is {value} instead of {expected}"))),
            }
        }))
    }

    fn work_done(&mut self) -> anyhow::Result<Option<u64>> {
        let commits = "select variable_value from information_schema.global_status where variable_name = 'com_commit'";
        Ok(Some(self.control.query(commits)?.parse()?))
    }

    fn verify(&mut self, _node: &str) -> anyhow::Result<()> {
        // Each transaction deletes a row and inserts it again.
        let rows = self.control.query("select count(*) from sbtest1")?;
        ensure!(rows == self.rows.to_string(), "the table has {rows} rows instead of {}", self.rows);
        self.load.check()
    }
}

/// MariaDB's command-line client, which exits at the first error.
struct Connection {
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    _process: KillOnDrop,
}

impl Connection {
    fn open(testbed: &Testbed, server: SocketAddr) -> io::Result<Connection> {
        let mut command = Command::new("mariadb");
        command.args(["--no-defaults", "--batch", "--unbuffered", "--skip-column-names", "--skip-reconnect"]);
        command.args(["--host", &server.ip().to_string(), "sbtest"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = testbed.client()?.run(|| command.spawn())?;
        let (input, output) = child.stdin.take().zip(child.stdout.take()).expect("both are piped");
        Ok(Connection { input, output: BufReader::new(output), _process: KillOnDrop(child) })
    }

    /// Runs statements that return one row in all.
    fn query(&mut self, statements: &str) -> io::Result<String> {
        self.input.write_all(format!("{statements};\n").as_bytes())?;
        (&mut self.output).lines().next().ok_or_else(|| io::Error::other(format!("`{statements}` has failed")))?
    }
}
