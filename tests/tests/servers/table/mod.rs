//! The table of servers that migrate under load. None may lose a connection, a byte or an acknowledged write.
//!
//! A row is a test: it says how its servers start, which clients they have, and what is checked at the end. A section
//! is a module, and the function of [`driver`] with its name says how often its rows migrate.

mod checks;
mod clients;
mod driver;
mod ledger;
mod server;
mod sessions;
mod webdav;

use lab::Disks::{Cloned, Separate};
use tests::programs::{go_echo, nginx_configuration, python_echo, shells, static_rust_echo, write_pattern};
use tests::{Fixture, load};

use crate::job::PORT;
use clients::{Postgres, Redis, Store};
use server::{Server, Worker};
use webdav::WebDav;

const POSTGRESQL: &str = include_str!("../../../programs/postgresql.sh");
const FILE_SEED: u64 = 9;
const FILE_BYTES: usize = 3 << 20;
const ECHOES: [Worker; 4] = [load::echo, load::echo, load::echo, load::slow_echo];
const DOWNLOAD: Worker = |server, _, shared| load::http(server, "/file", FILE_SEED, FILE_BYTES, shared);
const DOWNLOADS: [Worker; 3] =
    [DOWNLOAD, DOWNLOAD, |server, _, shared| load::slow_http(server, "/file", FILE_SEED, FILE_BYTES, shared)];

/// `make test` runs the rows before a section's `#[ignore]`.
macro_rules! table {
    ($($section:ident { $($quick:ident: $sample:expr;)* #[$ignore:meta] $($slow:ident: $row:expr;)* })*) => {$(
        mod $section {
            use super::*;
            $(
                #[test]
                fn $quick() {
                    driver::$section($sample);
                }
            )*
            $(
                #[test]
                #[$ignore]
                fn $slow() {
                    driver::$section($row);
                }
            )*
        }
    )*};
}

table! {
    programs {
        redis_nginx_and_go: &[
            Server::script("redis", 6379, "exec redis-server --bind 0.0.0.0 :: --protected-mode no --save ''")
                .load([load::redis; 4]),
            Server::program("nginx", |lab| nginx_with(lab, "daemon on;"))
                .load(DOWNLOADS)
                .then(checks::exits_on_sigterm),
            Server::program("go", |lab| format!("exec {} {PORT}", go_echo(lab))).load(ECHOES),
        ];

        #[ignore = "slow: one more server"]
        memcached_with_its_threads: &[
            Server::script("memcached", 11211, "exec memcached -u root -l 0.0.0.0 -U 0").load([load::memcached; 4]),
        ];
        nginx_in_a_single_process: &[
            Server::program("nginx", |lab| nginx_with(lab, "daemon off; master_process off;")).load(DOWNLOADS),
        ];
        python_http_server: &[
            Server::program("http", |lab| format!("exec python3 -m http.server {PORT} -d {}", web_root(lab)))
                .load(DOWNLOADS),
        ];
        python_asyncio_echo: &[
            Server::program("asyncio", |lab| format!("exec python3 {} {PORT}", python_echo(lab))).load(ECHOES),
        ];
        static_threaded_rust_echo: &[
            Server::program("rust", |lab| format!("exec {} {PORT}", static_rust_echo(lab))).load(ECHOES),
        ];
        background_server_of_a_shell_that_exits_during_migrations: &[
            Server::program("echo", shell_with_a_background_server)
                .load(ECHOES)
                .session(sessions::end_the_shell)
                .then(checks::outlives_its_shell),
        ];
        shell_on_a_terminal_with_its_jobs: &[
            Server::program("shells", |lab| format!("exec python3 {} {PORT}", shells(lab))).session(sessions::terminal),
        ];
        iperf3_that_receives: &[iperf3().session(|_, _| sessions::iperf3(false))];
        iperf3_that_sends: &[iperf3().session(|_, _| sessions::iperf3(true))];
    }

    debian {
        #[ignore = "slow: more servers"]
        one_drain_migrates_nginx_a_jvm_gunicorn_and_postfix: &[
            Server::script("nginx", 80, "exec nginx -g 'daemon off;'")
                .session(|lab, job| sessions::logged_requests(lab, job, "GET", "/var/log/nginx/access.log")),
            Server::script("gunicorn", 8000, "exec gunicorn --bind 0.0.0.0:8000 --workers 2 --log-syslog \
                    --log-syslog-to unix:///dev/log#dgram wsgiref.simple_server:demo_app")
                .session(|lab, job| sessions::logged_requests(lab, job, "gunicorn", "/var/log/syslog")),
            Server::program("jvm", |lab| crate::jvm::install(lab, "jvm")).session(crate::jvm::session),
            Server::script("postfix", 25, "/usr/lib/postfix/configure-instance.sh; exec postfix start-fg")
                .options("-v /var/spool/postfix -v /var/lib/postfix -v /var/mail")
                .session(sessions::mail),
        ];
        a_tmpfs_keeps_the_pid_file_and_the_socket_of_postgresql_from_the_nodes: &[
            Server::script("db", 5432, POSTGRESQL)
                .options("-v /var/lib/postgresql --tmpfs /run/postgresql")
                .session(sessions::private_run_directory),
        ];
    }

    databases {
        redis_on_cloned_disks: (Cloned, durable_redis());

        #[ignore = "slow: one of ten combinations"]
        postgresql_on_cloned_disks: (Cloned, postgresql());
        postgresql_on_separate_disks: (Separate, postgresql());
        redis_on_separate_disks: (Separate, durable_redis());
        sqlite_with_a_rollback_journal_on_cloned_disks: (Cloned, sqlite("delete"));
        sqlite_with_a_rollback_journal_on_separate_disks: (Separate, sqlite("delete"));
        sqlite_with_a_wal_on_cloned_disks: (Cloned, sqlite("wal"));
        sqlite_with_a_wal_on_separate_disks: (Separate, sqlite("wal"));
        lmdb_on_cloned_disks: (Cloned, store("lmdb").options("-v /srv/store"));
        lmdb_on_separate_disks: (Separate, store("lmdb").options("-v /srv/store"));
    }

    container_servers {
        #[ignore = "slow: needs images of Debian's servers"]
        redis: Server::image("redis", 6379).writer(Redis::open).readers().then(checks::append_only_file_loads);
        postgresql:
            Server::image("postgresql", 5432).writer(Postgres::open).readers().then(checks::recovers_from_a_crash);
        nginx: Server::image("nginx", 80).writer(WebDav::open).readers().then(|lab, job, ledger| {
            checks::has_a_line_per_write(&job.exec(lab, &["grep", "\"PUT /", "/var/log/nginx/access.log"]), ledger)
        });
        jvm: Server::image("jvm", PORT).writer(Store::open).readers().then(|lab, job, ledger| {
            checks::has_a_line_per_write(&job.exec(lab, &["cat", "log"]), ledger)
        });
        static_binary: Server::image("static", PORT).writer(Store::open).readers().then(|lab, job, ledger| {
            checks::has_a_line_per_write(&job.exec(lab, &["/store", "cat", "/log"]), ledger)
        });
    }

    stock_servers {
        #[ignore = "slow: ten migrations, and a server that `make test` doesn't install"]
        sqlite_wal: "sqlite_wal";
        sqlite_journal: "sqlite_journal";
        lucene: "lucene";
        dovecot: "dovecot";
        jupyter: "jupyter";
        minetest: "minetest";
        apache: "apache";
        mariadb: "mariadb";
        celery: "celery";
        samba: "samba";
        trafficserver: "trafficserver";
        python: "python";
        python_plain: "python_plain";
        java: "java";
        postgresql: "postgresql";
        patroni: "patroni";
        node: "node";
        java_children: "java_children";
    }
}

#[test]
fn each_server_of_the_manual_has_a_row() {
    let lines = include_str!("../../../servers/matrix.toml").lines();
    for entry in lines.filter_map(|line| line.strip_prefix('[')?.strip_suffix(']')) {
        assert!(include_str!("mod.rs").contains(&format!(" {entry}: {entry:?};")), "{entry} has no row");
    }
}

/// Writes the file of [`DOWNLOADS`], and returns its directory.
fn web_root(fixture: &Fixture) -> String {
    write_pattern(fixture.path("file"), FILE_SEED, FILE_BYTES);
    fixture.path("")
}

fn nginx_with(fixture: &Fixture, directives: &str) -> String {
    web_root(fixture);
    format!("exec nginx -c {} -g '{directives}'", nginx_configuration(fixture, PORT))
}

fn shell_with_a_background_server(fixture: &Fixture) -> String {
    let fifo = fixture.path("end");
    format!("mkfifo {fifo}; python3 {} {PORT} & read line <{fifo}; exit 7", python_echo(fixture))
}

fn iperf3() -> Server {
    Server::script("iperf", 5201, "exec iperf3 -s --forceflush")
}

fn postgresql() -> Server {
    Server::script("db", 5432, POSTGRESQL).options("-v /var/lib/postgresql").writer(Postgres::open)
}

fn durable_redis() -> Server {
    let script =
        "exec redis-server --protected-mode no --dir /srv/redis --save '' --appendonly yes --appendfsync always";
    Server::script("db", 6379, script).options("-v /srv/redis").writer(Redis::open)
}

fn sqlite(journal_mode: &str) -> Server {
    store(journal_mode).options("-v store:/srv/store")
}

fn store(kind: &str) -> Server {
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/programs/store.py");
    Server::script("db", PORT, &format!("exec /usr/bin/python3 '{program}' {kind} /srv/store {PORT}"))
        .writer(Store::open)
}
