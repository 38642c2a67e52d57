//! Pulls from a docker-registry on the loopback interface, with TLS and a password.

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use images::{ErrorKind, Source, SourceOptions};
use serde_json::json;

use crate::builder::{Compression, Draft, Layer, docker_image};
use crate::fixture::{Fixture, sh};

/// The user `user` with the password `secret`.
const HTPASSWD: &str = "user:$2a$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW\n";
const CONFIGURATION: &str = "
version: 0.1
storage: { filesystem: { rootdirectory: data } }
auth: { htpasswd: { realm: test, path: htpasswd } }
http: { addr: '127.0.0.1:0', tls: { certificate: certs/ca.crt, key: key.pem } }
";

struct Registry(Child);

impl Registry {
    /// Returns the registry and its address.
    fn start(fixture: &Fixture) -> (Registry, String) {
        sh(
            &fixture.path(""),
            "mkdir certs; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test \
                -addext subjectAltName=IP:127.0.0.1 -keyout key.pem -out certs/ca.crt",
        );
        fs::write(fixture.path("htpasswd"), HTPASSWD).unwrap();
        fs::write(fixture.path("registry.yml"), CONFIGURATION).unwrap();
        let registry = Registry(
            Command::new("setpriv")
                .args(["--pdeathsig", "KILL", "docker-registry", "serve", "registry.yml"])
                .current_dir(fixture.path(""))
                .stdout(Stdio::null())
                .stderr(File::create(fixture.path("log")).unwrap())
                .spawn()
                .unwrap(),
        );
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            let log = fs::read_to_string(fixture.path("log")).unwrap();
            if let Some((address, _)) = log.split_once("listening on ").and_then(|(_, rest)| rest.split_once(',')) {
                return (registry, address.into());
            }
            assert!(Instant::now() < deadline, "the registry didn't start: {log}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Relays to `server`, and cuts the first `cuts` connections that carry more than `bytes` from it. Returns its address,
/// and the number of cuts that are left.
fn faulty_relay(server: String, bytes: u64, cuts: usize) -> (String, Arc<AtomicUsize>) {
    let (listener, left) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::new(AtomicUsize::new(cuts)));
    let result = (listener.local_addr().unwrap().to_string(), Arc::clone(&left));
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let (server, left) = (TcpStream::connect(&server).unwrap(), Arc::clone(&left));
            let (mut requests, mut to_server) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            std::thread::spawn(move || io::copy(&mut requests, &mut to_server));
            std::thread::spawn(move || {
                let is_long = io::copy(&mut (&server).take(bytes), &mut &client).is_ok_and(|copied| copied == bytes);
                if is_long && left.try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1)).is_err() {
                    let _ = io::copy(&mut &server, &mut &client);
                }
                client.shutdown(Shutdown::Both)
            });
        }
    });
    result
}

#[test]
fn a_pull_continues_after_dropped_connections() {
    let fixture = Fixture::new();
    let (_registry, address) = Registry::start(&fixture);
    sh(&fixture.path(""), "head -c 3M /dev/urandom > noise");
    let draft = Draft::new(&[Layer::new().file("noise", fs::read(fixture.path("noise")).unwrap())]);
    draft.write(&fixture.path("layout"));
    let push = "skopeo copy --quiet --dest-cert-dir certs --dest-creds user:secret oci:layout";
    sh(&fixture.path(""), &format!("{push} docker://{address}/app:1"));

    let (relay, cuts_left) = faulty_relay(address, 1 << 20, 2);
    let logins = json!({ "auths": { &relay: { "auth": "dXNlcjpzZWNyZXQ=" } } });
    fs::write(fixture.path("auth.json"), logins.to_string()).unwrap();
    let mut options = SourceOptions::default();
    options.environment.push(("REGISTRY_AUTH_FILE".into(), fixture.path("auth.json").into()));
    options.tls_verify = false;
    let source = Source::open(&format!("{relay}/app:1").parse().unwrap(), &options).unwrap();
    let (image, bytes) = fixture.copy(source).unwrap();
    assert_eq!((image.id(), bytes), (&draft.id(), draft.blobs[0].1.len() as u64));
    assert_eq!(cuts_left.load(Ordering::SeqCst), 0);
}

#[test]
fn pulls_with_dockers_login() {
    let fixture = Fixture::new();
    let (_registry, address) = Registry::start(&fixture);
    let directory = fixture.path("");
    let push = |from: &str, tag: &str| {
        let options = "--quiet --dest-cert-dir certs --dest-creds user:secret --digestfile digest";
        sh(&directory, &format!("skopeo copy {options} {from} docker://{address}/app:{tag}; cat digest"))
    };
    let docker = docker_image();
    docker.save(&fixture.path("saved.tar"), &[]);
    let manifest_digest = push("docker-archive:saved.tar", "1");

    let mut options = SourceOptions::default();
    for variable in ["HOME", "XDG_RUNTIME_DIR", "XDG_CONFIG_HOME"] {
        options.environment.push((variable.into(), directory.clone().into()));
    }
    let pull = |reference: &str, options: &SourceOptions| {
        fixture.copy(Source::open(&format!("{address}/app{reference}").parse().unwrap(), options)?)
    };
    let log_in = |base64: &str| {
        fs::create_dir_all(fixture.path(".docker")).unwrap();
        let logins = json!({ "auths": { &address: { "auth": base64 } } });
        fs::write(fixture.path(".docker/config.json"), logins.to_string()).unwrap();
    };
    let mut insecure = options.clone();
    insecure.tls_verify = false;

    let error = pull(":1", &options).unwrap_err();
    assert!(error.hint().is_some_and(|hint| hint.contains("certs.d")), "{error}");
    log_in("dXNlcjp3cm9uZw=="); // user:wrong
    let error = pull(":1", &insecure).unwrap_err();
    assert!(error.hint().is_some_and(|hint| hint.contains("skopeo login")), "{error}");
    log_in("dXNlcjpzZWNyZXQ="); // user:secret
    sh(&directory, &format!("mkdir -p .config/containers/certs.d; cp -r certs .config/containers/certs.d/{address}"));
    assert_eq!(pull(":missing", &options).unwrap_err().kind(), ErrorKind::NotFound);

    // A Docker schema 2 image keeps its original config.
    let (first, _) = pull(":1", &options).unwrap();
    assert_eq!(*first.id(), docker.id());
    assert!(first.config().healthcheck.is_some());
    assert_eq!(first.info().names, [format!("{address}/app:1")]);
    let pinned = format!("{address}/app@{manifest_digest}");
    assert_eq!(fixture.store.find(&pinned).unwrap().unwrap().id(), first.id());

    // The tag moves to an OCI image with the same base, which isn't downloaded again.
    let newer = Draft::compressed(&[Layer::new().file("base", "1"), Layer::new().file("top", "3")], Compression::Zstd);
    newer.write(&fixture.path("layout"));
    push("oci:layout", "1");
    let (second, bytes) = pull(":1", &options).unwrap();
    assert_eq!((second.id(), bytes), (&newer.id(), newer.blobs[1].1.len() as u64));
    assert!(first.info().names.is_empty());

    let (again, bytes) = pull(&format!("@{manifest_digest}"), &options).unwrap();
    assert_eq!((again.id(), bytes, again.info().names), (first.id(), 0, vec![pinned]));
}
