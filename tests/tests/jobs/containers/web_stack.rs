//! nginx, php-fpm and a log shipper from three images, which share a Unix socket and a volume.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use serde_json::json;
use tests::Fixture;
use tests::wait::wait_until;

use super::{exec, image, json, migd, server};

const NGINX: &str = r#"
    cat >nginx.conf <<'END'
daemon off; user app; worker_processes 2; error_log stderr; pid /tmp/nginx.pid;
events {}
http {
    log_format number '$arg_n'; access_log /shared/access.log number; keepalive_requests 10000000;
    client_body_temp_path /tmp/1; proxy_temp_path /tmp/2; fastcgi_temp_path /tmp/3; uwsgi_temp_path /tmp/4;
    scgi_temp_path /tmp/5;
    server {
        listen 80;
        location / {
            fastcgi_pass unix:/shared/php.sock; fastcgi_param SCRIPT_FILENAME /index.php;
            fastcgi_param REQUEST_METHOD GET; fastcgi_param QUERY_STRING $args;
        }
    }
}
END
    copy /usr/sbin/nginx"#;
const PHP: &str = r#"
    printf '[global]\nerror_log=/proc/self/fd/2\n[www]\nuser=app\nlisten=/shared/php.sock\nlisten.owner=app\n' >php.conf
    printf 'pm=static\npm.max_children=2\n' >>php.conf
    echo '<?php echo "number $_GET[n]\n";' >index.php
    copy /usr/sbin/php-fpm*"#;
/// Copies a program with its libraries.
const COPY: &str = "copy() { mkdir -p bin; cp $1 bin/$(basename $1 | tr -d 0-9.); \
                    ldd $1 | grep -o '/[^ ]*' | xargs cp -L --parents -t .; }";
/// Each container's name, the script that fills its layer, and its command. The shipper goes on where it has stopped.
const CONTAINERS: [(&str, &str, &str); 3] = [
    ("web", NGINX, "exec nginx -c /nginx.conf"),
    ("php", PHP, "exec php-fpm -nF -y /php.conf"),
    (
        "shipper",
        "touch own",
        "touch /shared/access.log /shipped; tail -n +$(($(wc -l </shipped) + 1)) -f /shared/access.log | tee -a /shipped",
    ),
];

/// Starts the job `web` with three containers, and the job `one` with the same programs in one.
fn start(fixture: &Fixture) {
    let image = |name: &str, fill: &str| image::build(fixture, name, &format!("{COPY}\n{fill}"), json!({}));
    for (name, fill, command) in CONTAINERS {
        let (job, image) = (if name == "web" { "" } else { " --job web" }, image(name, fill));
        let line = format!("run -d{job} --name {name} --restart=always -v shared:/shared --image {image} sh -c");
        migd(fixture, &line, &[command]);
    }
    let all = image("one", &CONTAINERS.map(|(_, fill, _)| fill).join("\n"));
    let [web, php, shipper] = CONTAINERS.map(|(.., command)| command);
    let line = format!("run -d --name one -v one:/shared --image {all} sh -c");
    migd(fixture, &line, &[&format!("({php}) & ({shipper}) & {web}")]);
}

/// Migrates a job while a client sends numbered requests on one connection. Returns the downtime in milliseconds.
fn move_under_load(fixture: &Fixture, job: &str, to: &str, next: &AtomicU64) -> f64 {
    wait_until("php listens", || exec(fixture, job, "grep -c php.sock /proc/net/unix || :") != "0\n");
    let (address, is_over): (SocketAddr, _) = (server(fixture, job, 80), AtomicBool::new(false));
    let stream = fixture.connect(address).expect("nginx accepts");
    let make_progress = || {
        let before = next.load(Ordering::Relaxed);
        wait_until("the client gets responses", || next.load(Ordering::Relaxed) > before + 20);
    };
    std::thread::scope(|scope| {
        let _ends_the_client = scopeguard::guard((), |()| is_over.store(true, Ordering::Relaxed));
        scope.spawn(|| {
            let mut lines = BufReader::new(&stream).lines().map(|line| line.expect("the connection survives"));
            while !is_over.load(Ordering::Relaxed) {
                let number = next.load(Ordering::Relaxed);
                (&stream).write_all(format!("GET /?n={number} HTTP/1.1\r\nHost: web\r\n\r\n").as_bytes()).unwrap();
                assert_eq!(lines.find(|line| line.starts_with("HTTP/")).unwrap(), "HTTP/1.1 200 OK");
                assert_eq!(lines.find(|line| line.starts_with("number")).unwrap(), format!("number {number}"));
                lines.find(|line| line == "0").expect("the last chunk");
                next.fetch_add(1, Ordering::Relaxed);
            }
        });
        make_progress();
        let moved = json(fixture, "A", &format!("move {job} {to}"));
        make_progress();
        moved["moved"]["downtime_us"].as_f64().expect("it has moved") / 1e3
    })
}

#[test]
#[ignore = "slow: 40 migrations"]
fn no_request_or_log_line_is_lost() {
    let fixture = Fixture::new();
    start(&fixture);
    let (requests, mut downtimes_ms) = ([0, 0].map(AtomicU64::new), [Vec::new(), Vec::new()]);
    for (to, (name, ..)) in ["B", "A"].repeat(10).into_iter().zip(CONTAINERS.iter().cycle()) {
        for ((job, next), downtimes_ms) in ["web", "one"].iter().zip(&requests).zip(&mut downtimes_ms) {
            downtimes_ms.push(move_under_load(&fixture, job, to, next));
        }
        let expected = String::from_iter((0..requests[0].load(Ordering::Relaxed)).map(|number| format!("{number}\n")));
        wait_until("all lines are shipped", || migd(&fixture, "logs web/shipper", &[]).len() >= expected.len());
        assert!(migd(&fixture, "logs web/shipper", &[]) == expected, "the lines differ after the move to {to}");
        wait_until("the shipper has noted them", || exec(&fixture, "web/shipper", "cat /shipped") == expected);
        let container = format!("web/{name}");
        migd(&fixture, "kill -s KILL", &[&container]);
        assert_eq!(migd(&fixture, "wait", &[&container]), "137\n");
        migd(&fixture, "start", &[&container]);
    }
    let [three, one] = downtimes_ms.map(|mut all| {
        // The first migration also copies the images.
        all.remove(0);
        all.sort_by(f64::total_cmp);
        format!("{:.1} ms ({:.1} to {:.1})", all[all.len() / 2], all[0], all[all.len() - 1])
    });
    println!("{requests:?} requests; median downtime: {three} in three containers, {one} in one");
}
