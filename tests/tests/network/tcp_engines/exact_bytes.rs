//! Every byte arrives once, in order, while a job migrates under bulk transfers, connection churn and packet loss.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::LazyLock;
use std::time::Duration;

use fastrand::Rng;
use lab::{DuplexFaults, Faults, Spec, unique_name};
use tests::load::{self, Shared};
use tests::pattern::Pattern;
use tests::{Load, Setup};

use super::{KERNEL, USER, addresses, migd};

const SERVER: &str = include_str!("../../../programs/transfers.py");
const ECHO_PORT: u16 = 7000;
const DOWNLOAD_PORT: u16 = 7001;
/// More than a client's initial receive window.
const DOWNLOAD_BYTES_MAX: u32 = 400_000;
static CONTENT: LazyLock<Vec<u8>> = LazyLock::new(|| Pattern::new(1).take(2 * DOWNLOAD_BYTES_MAX as usize));

type Client = fn(SocketAddr, u64, &Shared) -> io::Result<()>;

#[test]
fn through_each_pair_of_engines() {
    migrate(1, [KERNEL, KERNEL, USER, USER, KERNEL]);
}

#[test]
#[ignore = "slow: migrates MIGRATIONS (1000) times"]
fn through_random_switches() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let seed = number("SEED", 1);
    let mut rng = Rng::with_seed(seed);
    migrate(seed, (0..number("MIGRATIONS", 1000)).map(|_| if rng.bool() { KERNEL } else { USER }));
}

/// Starts a server with the kernel engine, and migrates it once for each of `engines`.
fn migrate(seed: u64, engines: impl IntoIterator<Item = &'static str>) {
    let fixture = Setup::of(Spec { clients: 2, ..Spec::new(unique_name("engines")).unwrap() }).up();
    // The link of client1 keeps its offloads.
    let faults = Faults { loss: 0.01, delay: Duration::from_millis(1), ..Faults::default() };
    let _link = fixture.lab.degrade("client2", DuplexFaults::symmetric(faults), seed).unwrap();
    let (program, file) = (fixture.path("transfers.py"), fixture.path("content"));
    std::fs::write(&program, SERVER).and_then(|()| std::fs::write(&file, &*CONTENT)).unwrap();
    migd(&fixture, &format!("run -d --name job --tcp kernel python3 {program} {file}"));
    let [echo, download] = [ECHO_PORT, DOWNLOAD_PORT].map(|port| addresses(&fixture, "job", port));
    echo.into_iter().for_each(|server| fixture.wait_until_it_serves("job", server));

    let clients: [(&str, Client, _); 3] =
        [("bulk echo", load::echo, echo), ("short echo", short_echoes, echo), ("download", downloads, download)];
    let start = |host: &'static str, seed: u64| {
        Load::start(
            || fixture.lab.namespace(host).unwrap(),
            6,
            move |number, shared| {
                let index = usize::try_from(number).unwrap();
                let (kind, client, servers) = clients[index / 2];
                let server = servers[index % 2];
                client(server, seed ^ number, shared)
                    .map_err(|error| io::Error::other(format!("{kind}, {host} to {server}: {error}")))
            },
        )
    };
    let load = start("client1", seed).and(start("client2", !seed));
    // The clients' errors explain a failure, and they are known only after they have stopped.
    let migrated = catch_unwind(AssertUnwindSafe(|| {
        load.must_progress();
        for (index, engine) in engines.into_iter().enumerate() {
            let summary = migd(&fixture, &format!("move job {} --tcp {engine} --no-throttle", ["B", "A"][index % 2]));
            eprintln!("{}, --tcp {engine}: {}", index + 1, summary.trim_end());
            load.must_progress();
        }
    }));
    let (stopped, server_errors) = (load.stop(), fixture.logs("A", "job"));
    let is_exact = migrated.is_ok() && stopped.is_ok() && server_errors.is_empty();
    assert!(is_exact, "SEED={seed}\n{}\n{server_errors}\n{}", stopped.err().unwrap_or_default(), fixture.state_logs());
}

/// Opens connections on which the client sends the first FIN.
fn short_echoes(server: SocketAddr, seed: u64, shared: &Shared) -> io::Result<()> {
    churn(server, seed, shared, |mut stream, rng| {
        let data = &CONTENT[rng.usize(..100_000)..][..rng.usize(..20_000)];
        stream.write_all(data)?;
        stream.shutdown(Shutdown::Write)?;
        std::thread::sleep(Duration::from_millis(rng.u64(..20)));
        Ok(data)
    })
}

/// Opens connections that the server closes before the client reads.
fn downloads(server: SocketAddr, seed: u64, shared: &Shared) -> io::Result<()> {
    churn(server, seed, shared, |mut stream, rng| {
        let request @ [offset, length] = [(); 2].map(|()| rng.u32(..DOWNLOAD_BYTES_MAX));
        stream.write_all(request.map(u32::to_be_bytes).as_flattened())?;
        std::thread::sleep(Duration::from_millis(rng.u64(..200)));
        Ok(&CONTENT[offset as usize..][..length as usize])
    })
}

/// Sends one request per connection. `request` returns the bytes that must precede the server's FIN.
fn churn(
    server: SocketAddr,
    seed: u64,
    shared: &Shared,
    request: impl Fn(&TcpStream, &mut Rng) -> io::Result<&'static [u8]>,
) -> io::Result<()> {
    let mut rng = Rng::with_seed(seed);
    while !shared.stopped() {
        let (mut stream, mut received) = (load::connect(server)?, Vec::new());
        let (port, expected) = (stream.local_addr()?.port(), request(&stream, &mut rng)?);
        let end = stream.read_to_end(&mut received);
        if end.is_err() || received != expected {
            let right = received.iter().zip(expected).take_while(|(got, wanted)| got == wanted).count();
            let (got, wanted) = (received.len(), expected.len());
            return Err(io::Error::other(format!(
                "port {port} got {got} of {wanted} bytes, {right} right, then {end:?}"
            )));
        }
        shared.step();
    }
    Ok(())
}
