//! Clients that use each database as a map from numbers to words.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Result, bail, ensure};
use tests::Fixture;
use tests::fixture::text;
use tests::wait::eventually;

/// Begins a session on a new connection.
pub type Open = fn(TcpStream) -> Result<Box<dyn Client>>;

/// A connection to a database.
pub trait Client: Send {
    /// Returns once the database has acknowledged the write as durable.
    fn put(&mut self, key: u64, value: &str) -> Result<()>;
    /// Empty if the key is absent.
    fn get(&mut self, key: u64) -> Result<String>;
    /// The number of keys.
    fn count(&mut self) -> Result<usize>;
    /// Makes the database create, rewrite and delete files, as it does from time to time.
    fn reorganize(&mut self) -> Result<()> {
        Ok(())
    }
    /// Runs the database's own consistency check.
    fn check(&mut self) -> Result<()>;
}

/// Connects as soon as the server responds. Returns the client with its socket.
pub fn connect(fixture: &Fixture, server: SocketAddr, open: Open) -> (Box<dyn Client>, TcpStream) {
    let attempt = || {
        let socket = fixture.connect(server)?;
        anyhow::Ok((open(socket.try_clone()?)?, socket))
    };
    eventually(|| attempt().map_err(|error| format!("{server}: {error:#}")))
}

pub fn line(stream: &mut BufReader<TcpStream>) -> Result<String> {
    let mut line = String::new();
    stream.read_line(&mut line)?;
    ensure!(line.ends_with('\n'), "the connection was closed");
    Ok(line.trim_end().to_owned())
}

/// PostgreSQL's simple query protocol, without authentication.
pub struct Postgres(BufReader<TcpStream>);

impl Postgres {
    pub fn open(stream: TcpStream) -> Result<Box<dyn Client>> {
        let mut client = Postgres(BufReader::new(stream));
        client.request(b"", b"\0\x03\0\0user\0postgres\0\0")?;
        client.query("create table if not exists store (key bigint primary key, value text)")?;
        Ok(Box::new(client))
    }

    fn query(&mut self, statement: &str) -> Result<String> {
        self.request(b"Q", format!("{statement}\0").as_bytes())
    }

    /// Returns the only column of the response's last row.
    fn request(&mut self, tag: &[u8], body: &[u8]) -> Result<String> {
        self.0.get_mut().write_all(&[tag, &u32::try_from(body.len() + 4)?.to_be_bytes(), body].concat())?;
        let mut value = String::new();
        loop {
            let mut header = [0; 5];
            self.0.read_exact(&mut header)?;
            let [tag, length @ ..] = header;
            let mut body = vec![0; usize::try_from(u32::from_be_bytes(length))? - 4];
            self.0.read_exact(&mut body)?;
            match tag {
                b'D' => value = text(&body[6..]),
                b'E' => bail!("{}", text(&body).replace('\0', " ")),
                b'Z' => return Ok(value),
                _ => {}
            }
        }
    }
}

impl Client for Postgres {
    fn put(&mut self, key: u64, value: &str) -> Result<()> {
        let update = "on conflict (key) do update set value = excluded.value";
        self.query(&format!("insert into store values ({key}, '{value}') {update}")).map(drop)
    }

    fn get(&mut self, key: u64) -> Result<String> {
        self.query(&format!("select value from store where key = {key}"))
    }

    fn count(&mut self) -> Result<usize> {
        Ok(self.query("select count(*) from store")?.parse()?)
    }

    fn reorganize(&mut self) -> Result<()> {
        self.query("reindex table store")?;
        self.query("checkpoint").map(drop)
    }

    fn check(&mut self) -> Result<()> {
        self.query("create extension if not exists amcheck")?;
        self.query("select bt_index_parent_check('store_pkey', true)")?;
        let damaged = self.query("select count(*) from verify_heapam('store')")?;
        ensure!(damaged == "0", "{damaged} rows are damaged");
        Ok(())
    }
}

/// Redis's inline commands.
pub struct Redis(BufReader<TcpStream>);

impl Redis {
    pub fn open(stream: TcpStream) -> Result<Box<dyn Client>> {
        let mut client = Redis(BufReader::new(stream));
        // It accepts connections while it loads its files.
        client.count()?;
        Ok(Box::new(client))
    }

    fn command(&mut self, command: &str) -> Result<String> {
        self.0.get_mut().write_all(format!("{command}\r\n").as_bytes())?;
        let first = line(&mut self.0)?;
        match first.split_at(1) {
            ("-", error) if error.contains("already in progress") => Ok(String::new()),
            ("-", error) => bail!("{error}"),
            ("$", "-1") => Ok(String::new()),
            ("$", length) => {
                let mut bulk = vec![0; length.parse::<usize>()? + 2];
                self.0.read_exact(&mut bulk)?;
                Ok(text(&bulk).trim_end().to_owned())
            }
            (_, value) => Ok(value.to_owned()),
        }
    }
}

impl Client for Redis {
    fn put(&mut self, key: u64, value: &str) -> Result<()> {
        self.command(&format!("set {key} {value}")).map(drop)
    }

    fn get(&mut self, key: u64) -> Result<String> {
        self.command(&format!("get {key}"))
    }

    fn count(&mut self) -> Result<usize> {
        Ok(self.command("dbsize")?.parse()?)
    }

    fn reorganize(&mut self) -> Result<()> {
        self.check()?;
        self.command("bgrewriteaof").map(drop)
    }

    fn check(&mut self) -> Result<()> {
        let status = self.command("info persistence")?;
        ensure!(!status.contains("status:err"), "{status}");
        Ok(())
    }
}

/// The protocol of programs/store.py.
pub struct Store(BufReader<TcpStream>);

impl Store {
    pub fn open(stream: TcpStream) -> Result<Box<dyn Client>> {
        let mut client = Store(BufReader::new(stream));
        client.count()?;
        Ok(Box::new(client))
    }

    fn request(&mut self, request: &str) -> Result<String> {
        self.0.get_mut().write_all(format!("{request}\n").as_bytes())?;
        line(&mut self.0)
    }

    fn must_succeed(&mut self, request: &str) -> Result<()> {
        let response = self.request(request)?;
        ensure!(response == "ok", "{response}");
        Ok(())
    }
}

impl Client for Store {
    fn put(&mut self, key: u64, value: &str) -> Result<()> {
        self.must_succeed(&format!("put {key} {value}"))
    }

    fn get(&mut self, key: u64) -> Result<String> {
        self.request(&format!("get {key}"))
    }

    fn count(&mut self) -> Result<usize> {
        Ok(self.request("count")?.parse()?)
    }

    fn check(&mut self) -> Result<()> {
        self.must_succeed("check")
    }
}
