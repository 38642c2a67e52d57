//! Runs each server of `tests/servers/matrix.toml` in a lab with separate disks. `MOVES` replaces the ten migrations.

use std::process::Command;

use tests::Fixture;
use tests::fixture::binary;

fn run(case: &str) {
    let (fixture, migd) = (Fixture::new(), binary().display().to_string());
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/servers/run"));
    command.arg(format!("--shell={migd} lab exec --lab {} NODE -- sh -c", fixture.lab.names().lab()));
    command.arg(format!("--migd={migd} --socket {}", fixture.lab.control("NODE").display()));
    command.args(["--nodes", "A", "B", case]).args(std::env::var("MOVES").map(|moves| format!("--moves={moves}")));
    // The clients would use a proxy that the environment names.
    command.env_clear().env("PATH", "/usr/sbin:/usr/bin");
    assert!(fixture.client().run(|| command.status()).expect("Python starts").success(), "{}", fixture.state_logs());
}

macro_rules! servers {
    ($($case:ident)*) => {
        $(
            #[test]
            #[ignore = "slow: ten migrations, and a server that `make test` doesn't install"]
            fn $case() {
                run(stringify!($case));
            }
        )*

        #[test]
        fn each_server_of_the_manual_has_a_test() {
            let lines = include_str!("../../servers/matrix.toml").lines();
            let listed = Vec::from_iter(lines.filter_map(|line| line.strip_prefix('[')?.strip_suffix(']')));
            assert_eq!(listed, [$(stringify!($case)),*]);
        }
    };
}

servers!(sqlite_wal sqlite_journal lucene dovecot jupyter minetest apache mariadb celery);
