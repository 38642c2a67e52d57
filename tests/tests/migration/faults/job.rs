//! The jobs that migrate, and their clients.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use tests::Fixture;
use tests::counter::Counter;
use tests::fixture::{REDIS, REDIS_PORT, binary};

pub const NAME: &str = "job";
const WRITER_PORT: u16 = 5301;
const WRITER_MB: u64 = 16;
const DIRTY_MB_S: u64 = 40;
/// A bandwidth in bytes per second at which the writer's migration does not converge.
pub const SLOW_BANDWIDTH: u64 = (DIRTY_MB_S << 20) / 4;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    Redis,
    /// `migd bench resident`, which dirties its memory at a steady rate and can verify it.
    Writer,
}

/// A running job.
pub struct Job {
    program: Program,
    server: SocketAddr,
    pub id: String,
}

impl Job {
    pub fn start(fixture: &Fixture, node: &str, program: Program) -> Job {
        let migd = binary().display().to_string();
        let options =
            format!("bench resident --port {WRITER_PORT} --resident-mb {WRITER_MB} --dirty-mb-s {DIRTY_MB_S}");
        let (argv, port) = match program {
            Program::Redis => (REDIS.to_vec(), REDIS_PORT),
            Program::Writer => ([migd.as_str()].into_iter().chain(options.split(' ')).collect(), WRITER_PORT),
        };
        let view = fixture.run(node, NAME, &argv);
        let server = SocketAddr::new(view.address.into(), port);
        fixture.wait_until_it_serves(NAME, server);
        Job { program, server, id: view.id.to_string() }
    }

    /// Starts a client that checks every response.
    pub fn client(&self, fixture: &Fixture) -> Result<Client> {
        let socket = self.connect(fixture)?;
        let mut own = socket.try_clone()?;
        let mut exchange: Box<dyn FnMut() -> Result<()> + Send> = match self.program {
            Program::Redis => {
                let mut counter = Counter::over(own);
                Box::new(move || Ok(counter.step().and_then(|()| counter.echo(8000))?))
            }
            Program::Writer => {
                let mut latest = 0;
                Box::new(move || {
                    std::thread::sleep(Duration::from_millis(2));
                    let written = query(&mut own, b'W')?;
                    ensure!(written >= std::mem::replace(&mut latest, written), "the count of writes went back");
                    Ok(())
                })
            }
        };
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                exchange()?;
            }
            exchange()
        });
        Ok(Client { socket, stop, thread: Some(thread) })
    }

    /// Checks the writer's memory.
    pub fn verify(&self, fixture: &Fixture) -> Result<()> {
        if self.program == Program::Writer {
            let errors = query(&mut self.connect(fixture)?, b'V')?;
            ensure!(errors == 0, "the job's memory has {errors} errors");
        }
        Ok(())
    }

    /// Runs `check`, and fails if the job is the writer and has not written meanwhile.
    pub fn while_writing(&self, fixture: &Fixture, check: impl FnOnce() -> Result<()>) -> Result<()> {
        if self.program != Program::Writer {
            return check();
        }
        let mut socket = self.connect(fixture)?;
        let before = query(&mut socket, b'W')?;
        check()?;
        ensure!(query(&mut socket, b'W')? > before, "the job has stopped writing");
        Ok(())
    }

    fn connect(&self, fixture: &Fixture) -> Result<TcpStream> {
        let socket = fixture.connect(self.server)?;
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(socket)
    }
}

/// Asks the writer for the pages that it has written (`W`) or for the errors in its memory (`V`).
fn query(socket: &mut TcpStream, request: u8) -> Result<u64> {
    socket.write_all(&[request])?;
    let mut response = [0; 8];
    socket.read_exact(&mut response)?;
    Ok(u64::from_be_bytes(response))
}

/// A running client. Dropping it closes its connection.
pub struct Client {
    socket: TcpStream,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl Client {
    /// Waits for one more response.
    pub fn finish(mut self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().expect("only this takes it").join().map_err(|_| anyhow!("a wrong response"))?
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // It fails if the connection is broken.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}
