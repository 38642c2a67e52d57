//! The flags of chattr(1) are copied, and stand in the way of no transfer or deletion.

use volumes::Selection;

use super::links::{refresh, standby};
use super::snapshot::assert_same;
use super::support::{Link, OWNER, directory, isolated, migrate, pair};

const FLAGGED: &str = "mkdir logs fixed; echo one >logs/audit; echo key >fixed/key; echo cache >cache
    chattr +a logs logs/audit; chattr +i fixed/key fixed; chattr +dAS cache; chattr +a .";
const CHANGES: [&str; 5] = [
    "echo two >>logs/audit; echo new >logs/next",
    "chattr -a logs logs/audit; mv logs/audit logs/audit.1; chattr +i logs/audit.1; chattr +a logs",
    "chattr -i fixed fixed/key; ln fixed/key fixed/link; echo other >fixed/key; chattr +i fixed/key fixed",
    "chattr -d +i cache",
    "chattr -a .; chattr -R -i fixed; rm -r fixed; chattr +i .",
];

#[test]
fn flags_follow_refreshes() {
    isolated(|| {
        let (a, b) = pair(FLAGGED);
        let (mut transfer, _target) = standby(&a, &b, &directory());
        for script in ["true"].into_iter().chain(CHANGES) {
            a.sh(script);
            refresh(&mut transfer).unwrap_or_else(|error| panic!("{script}: {error}"));
            assert_same(&a.snapshot(), &b.snapshot(), script);
        }
    });
}

#[test]
fn flags_follow_migrations_and_keep_no_copy_from_being_deleted() {
    isolated(|| {
        let (mut from, mut to) = pair(FLAGGED);
        let mut link = Link::planned(&from, &to);
        link.transfer.round().unwrap();
        link.abort();
        assert!(!to.data().exists());
        for script in CHANGES {
            migrate(&from, &to);
            to.sh(script);
            (from, to) = (to, from);
        }
        to.storage.delete(&directory(), &Selection::all()).unwrap();
        std::fs::remove_dir(to.data()).unwrap();
    });
}

#[test]
fn a_target_of_release_0_5_gets_no_flags() {
    isolated(|| {
        let (a, b) = pair("echo one >audit; chattr +a audit");
        let mut link = Link::new(&a, &b);
        link.transfer.assume_target_of_0_5();
        link.transfer.plan_tree(&[OWNER], &directory(), &directory()).unwrap();
        assert!(link.transfer.flagged_file().is_some());
        link.transfer.last_round().unwrap();
        link.commit();
        b.sh("rm audit");
    });
}
