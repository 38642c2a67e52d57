//! Names and origins, as pure functions.

use images::{Digest, ErrorKind, Origin, normalize_name};

#[test]
fn names_are_normalized_as_in_docker() {
    let digest = Digest::of(b"");
    for (name, normalized) in [
        ("redis", "docker.io/library/redis:latest"),
        ("redis:7", "docker.io/library/redis:7"),
        ("a/b__c--d", "docker.io/a/b__c--d:latest"),
        ("index.docker.io/redis", "docker.io/library/redis:latest"),
        ("localhost/a", "localhost/a:latest"),
        ("host:5000/a/b", "host:5000/a/b:latest"),
        ("[::1]:5000/a:V_1", "[::1]:5000/a:V_1"),
        (&format!("host:5000/a:1@{digest}"), &format!("host:5000/a@{digest}")),
    ] {
        assert_eq!(normalize_name(name).unwrap(), normalized);
        assert_eq!(normalize_name(normalized).unwrap(), normalized);
        assert_eq!(format!("docker://{name}").parse::<Origin>().unwrap().name().unwrap(), normalized);
    }
    for name in ["", "Redis", "a:", "a:-1", "a//b", "/a", "./a", "-a", "a..b", "a b", "a@sha256:0", digest.hex()] {
        assert_eq!(normalize_name(name).unwrap_err().kind(), ErrorKind::Invalid, "{name}");
    }
}

#[test]
fn explicit_origins_print_as_they_were_written() {
    for text in
        ["oci:d", "oci:d:t", "oci-archive:/f", "docker-archive:f:a:1", "docker-daemon:a", "containers-storage:a"]
    {
        let origin: Origin = text.parse().unwrap();
        assert_eq!((origin.to_string(), origin.name()), (text.into(), None));
    }
    assert_eq!("oci:".parse::<Origin>().unwrap_err().kind(), ErrorKind::Invalid);
}
