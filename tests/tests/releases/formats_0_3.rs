//! A cluster continues from the files that the binary of release 0.3.0 stored (see `fixtures/0.3.0/make`).

use tests::stored::Stored;

use crate::stored_cluster::{self, check_common_cases, cluster};

const STORED: Stored = Stored("0.3.0");

#[test]
fn the_cluster_continues_with_all_its_jobs_and_data() {
    let (mut fixture, _clocks) = cluster(STORED);
    check_common_cases(STORED, &mut fixture);
}

#[test]
fn a_backup_is_restored_and_a_lost_job_restarts_from_its_record() {
    stored_cluster::a_backup_is_restored_and_a_lost_job_restarts_from_its_record(STORED);
}
