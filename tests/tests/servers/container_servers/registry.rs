//! A docker-registry with TLS and a password, in the namespace of a lab's client.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::Command;

use serde_json::json;
use tests::Fixture;
use tests::fixture::{Process, text};
use tests::wait::eventually;

const PORT: u16 = 5000;
/// The user `tester` with the password `secret`: hashed with bcrypt for the server, and in Base64 for its clients.
const HTPASSWD: &str = "tester:$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW";
const LOGIN: &str = "dGVzdGVyOnNlY3JldA==";

/// A registry that runs until it is stopped or dropped.
pub struct Registry {
    address: SocketAddr,
    certificate: String,
    logins: String,
    server: Option<Process>,
}

impl Registry {
    /// Starts an empty registry, and waits until it listens.
    pub fn start(fixture: &Fixture) -> Registry {
        let address = SocketAddr::new(fixture.client_address().into(), PORT);
        let [certificate, key, passwords, logins, configuration, log] =
            ["crt", "key", "htpasswd", "auth", "yml", "log"].map(|suffix| fixture.path(&format!("registry.{suffix}")));

        let mut openssl = Command::new("openssl");
        openssl.args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "2"]);
        openssl.args(["-subj", "/CN=registry", "-addext", &format!("subjectAltName=IP:{}", address.ip())]);
        let output = openssl.args(["-keyout", &key, "-out", &certificate]).output().expect("openssl starts");
        assert!(output.status.success(), "openssl: {}", text(&output.stderr));

        let settings = json!({
            "version": "0.1",
            "log": { "level": "error", "accesslog": { "disabled": true } },
            "storage": { "filesystem": { "rootdirectory": fixture.path("registry") } },
            "http": { "addr": address, "tls": { "certificate": certificate, "key": key } },
            "auth": { "htpasswd": { "realm": "lab", "path": passwords } },
        });
        let auths = json!({ "auths": { address.to_string(): { "auth": LOGIN } } });
        fs::write(&configuration, settings.to_string()).expect("the test's directory");
        fs::write(&passwords, HTPASSWD).expect("the test's directory");
        fs::write(&logins, auths.to_string()).expect("the test's directory");

        let mut command = Command::new("docker-registry");
        command.args(["serve", &configuration]).stderr(File::create(&log).expect("the test's directory"));
        let server = fixture.client().run(|| command.spawn()).expect("docker-registry starts").into();
        eventually(|| {
            let said = || fs::read_to_string(&log).unwrap_or_default();
            fixture.connect(address).map_err(|error| format!("the registry doesn't listen: {error}\n{}", said()))
        });
        Registry { address, certificate, logins, server: Some(server) }
    }

    /// Copies an image to this registry.
    pub fn push(&self, fixture: &Fixture, source: &str, tag: &str) {
        let mut skopeo = Command::new("skopeo");
        self.authorize(&mut skopeo).args([
            "copy",
            "--preserve-digests",
            source,
            &format!("docker://{}", self.name(tag)),
        ]);
        let output = fixture.client().run(|| skopeo.output()).expect("skopeo starts");
        assert!(output.status.success(), "{skopeo:?}: {}", text(&output.stderr));
    }

    /// The full name of an image in this registry.
    pub fn name(&self, tag: &str) -> String {
        format!("{}/tests/{tag}:latest", self.address)
    }

    /// Gives a command the registry's certificate and the login.
    pub fn authorize<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.env("SSL_CERT_FILE", &self.certificate).env("REGISTRY_AUTH_FILE", &self.logins)
    }

    /// Kills the server.
    pub fn stop(&mut self) {
        self.server = None;
    }
}
