//! Builds or writes the programs that the tests migrate.

use std::path::Path;
use std::process::Command;

use crate::fixture::Fixture;
use crate::pattern::Pattern;

/// Source of the threaded echo server in Rust.
const ECHO_RUST: &str = include_str!("../programs/echo.rs");
/// Source of the echo server in Go.
const ECHO_GO: &str = include_str!("../programs/echo.go");
/// The asyncio echo server.
const ECHO_PYTHON: &str = include_str!("../programs/echo.py");
/// A server that gives each connection a shell.
const SHELLS_PYTHON: &str = include_str!("../programs/shells.py");
/// Source of the echo server for datagrams in Go.
const UDP_GO: &str = include_str!("../programs/udp.go");
/// The servers with TLS.
const HTTPS_PYTHON: &str = include_str!("../programs/https.py");
/// The asyncio echo server for datagrams.
const UDP_PYTHON: &str = include_str!("../programs/udp.py");

/// Builds the threaded Rust echo server without any shared library.
///
/// # Panics
/// When the compiler fails.
#[must_use]
pub fn static_rust_echo(fixture: &Fixture) -> String {
    let (source, program) = (fixture.path("echo.rs"), fixture.path("echo-rust"));
    std::fs::write(&source, ECHO_RUST).expect("the test's directory");
    let compiler = std::env::var("RUSTC").unwrap_or_else(|_| "rustc".to_owned());
    let options = ["--edition=2024", "-O", "-C", "target-feature=+crt-static", "-o", &program, &source];
    build(Command::new(compiler).args(options));
    program
}

/// Builds the program that rewrites 16 MiB of memory at full speed.
///
/// # Panics
/// When the compiler fails.
#[must_use]
pub fn memory_writer(fixture: &Fixture) -> String {
    let (source, program) = (fixture.path("writer.c"), fixture.path("writer"));
    std::fs::write(&source, include_str!("../programs/writer.c")).expect("the test's directory");
    build(Command::new("cc").args(["-O1", "-pthread", "-o", &program, &source]));
    program
}

/// Builds the Go echo server.
///
/// # Panics
/// When Go is not installed or the compiler fails.
#[must_use]
pub fn go_echo(fixture: &Fixture) -> String {
    static_go(fixture, "echo", ECHO_GO)
}

/// Builds the Go HTTP server that responds with its argument.
///
/// # Panics
/// When Go is not installed or the compiler fails.
#[must_use]
pub fn go_version(fixture: &Fixture) -> String {
    static_go(fixture, "version", include_str!("../programs/version.go"))
}

/// Builds the Go UDP echo server.
///
/// # Panics
/// When Go is not installed or the compiler fails.
#[must_use]
pub fn go_udp(fixture: &Fixture) -> String {
    static_go(fixture, "udp", UDP_GO)
}

fn static_go(fixture: &Fixture, name: &str, text: &str) -> String {
    let (source, program) = (fixture.path(&format!("{name}.go")), fixture.path(&format!("{name}-go")));
    std::fs::write(&source, text).expect("the test's directory");
    // The tests share the compiled standard library.
    let cache = crate::fixture::profile_directory().with_file_name("tmp/go-cache");
    let mut command = Command::new("go");
    command.args(["build", "-o", &program, &source]);
    command.env("CGO_ENABLED", "0").env("GO111MODULE", "off").env("GOCACHE", cache);
    build(&mut command);
    program
}

/// Writes the asyncio echo server; returns its path.
///
/// # Panics
/// When the test's directory is gone.
#[must_use]
pub fn python_echo(fixture: &Fixture) -> String {
    let path = fixture.path("echo.py");
    std::fs::write(&path, ECHO_PYTHON).expect("the test's directory");
    path
}

/// Writes the servers with TLS, and their certificate `cert.pem`; returns their path.
///
/// # Panics
/// When the test's directory is gone or openssl fails.
#[must_use]
pub fn python_https(fixture: &Fixture) -> String {
    let path = fixture.path("https.py");
    std::fs::write(&path, HTTPS_PYTHON).expect("the test's directory");
    let (key, certificate) = (fixture.path("key.pem"), fixture.path("cert.pem"));
    let made = ["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj", "/CN=localhost"];
    let names = ["-addext", "subjectAltName=DNS:localhost", "-keyout", &key, "-out", &certificate];
    build(Command::new("openssl").args(made).args(names));
    path
}

/// Writes the server that gives each connection a shell on a pty; returns its path.
///
/// # Panics
/// When the test's directory is gone.
#[must_use]
pub fn shells(fixture: &Fixture) -> String {
    let path = fixture.path("shells.py");
    std::fs::write(&path, SHELLS_PYTHON).expect("the test's directory");
    path
}

/// Writes the asyncio echo server for datagrams; returns its path.
///
/// # Panics
/// When the test's directory is gone.
#[must_use]
pub fn python_udp(fixture: &Fixture) -> String {
    let path = fixture.path("udp.py");
    std::fs::write(&path, UDP_PYTHON).expect("the test's directory");
    path
}

/// Writes a file with the pattern of `seed`.
///
/// # Panics
/// When that fails.
pub fn write_pattern(path: impl AsRef<Path>, seed: u64, size: usize) {
    std::fs::write(path, Pattern::new(seed).take(size)).expect("the test's directory");
}

/// Writes a configuration for an nginx that keeps all its files in the test's directory; returns its path.
///
/// # Panics
/// When that fails.
#[must_use]
pub fn nginx_configuration(fixture: &Fixture, port: u16) -> String {
    let root = fixture.directory.path().display().to_string();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("    {kind}_temp_path {root}/nginx-{kind};\n"))
        .concat();
    let configuration = format!(
        "user root;\npid {root}/nginx.pid;\nerror_log {root}/nginx-error.log;\nevents {{}}\nhttp {{\n    \
         access_log off;\n    sendfile on;\n{temporary}    server {{ listen {port}; root {root}; }}\n}}\n"
    );
    let path = fixture.path("nginx.conf");
    std::fs::write(&path, configuration).expect("the test's directory");
    path
}

fn build(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}
