//! A cluster continues from the files that the binary of release 0.5.0 stored (see `fixtures/0.5.0/make`), and
//! commands print the JSON that they printed then.

use std::process::Command;

use checkpoint::{IMAGE_VERSION, Offer, PREVIOUS_IMAGE_VERSION, TreeImage};
use handoff::frame::{HEADER_LEN, Header};
use handoff::message::{Message, SectionKind};
use netplane::NetImage;
use serde_json::Value;
use tests::Setup;
use tests::cli::{assert_says, migd, streams};
use tests::stored::Stored;

use crate::formats_0_4::{check_cluster, check_takeover};
use crate::stored_cluster::{self, cluster, items, named, printed, query};

const STORED: Stored = Stored("0.5.0");

#[test]
fn the_cluster_continues_with_all_its_jobs_and_data() {
    let (mut fixture, _clocks) = cluster(STORED);
    check_cluster(STORED, &mut fixture);

    // Node B's copy has a write that the later generation lacks.
    assert_eq!(migd(&fixture, "run --rm -v forked:/mnt -- cat /mnt/history", 0), "shared\non A\n");
    migd(&fixture, "volume prune", 0);
    let forked = named(&query(&fixture, "volume ls"), "forked");
    assert!(items(&forked["copies"]).iter().any(|copy| copy["node"] == "B" && copy["state"] == "diverged"), "{forked}");
}

#[test]
fn the_standby_node_takes_the_store_over_and_applies_its_pending_journal() {
    check_takeover(STORED);
}

#[test]
fn a_backup_is_restored_and_a_lost_job_restarts_from_its_record() {
    stored_cluster::a_backup_is_restored_and_a_lost_job_restarts_from_its_record(STORED);
}

#[test]
fn a_receipt_repeats_its_removal_in_an_older_backup() {
    let (mut fixture, _clocks) = stored_cluster::stopped_cluster(STORED);
    let (backup, state) = (STORED.decompress(&fixture, "early-backup.json"), fixture.lab.names().state("A"));
    fixture.sh(
        "A",
        &format!("{} cluster restore {backup} --state {}", tests::fixture::binary().display(), state.display()),
    );
    tests::stored::start(&mut fixture, "A");
    stored_cluster::wait_for_job(&fixture, "removed", Value::is_null);
    assert_says(&migd(&fixture, "ps --all", 0), &["lost"]);
}

/// The encoded offer, process image and network image of a checkpoint file.
fn checkpoint_parts(stored: Stored, name: &str) -> [Vec<u8>; 3] {
    const FILE_HEADER_BYTES: usize = 32;
    let file = Command::new("gzip").arg("-dc").arg(stored.path(&format!("{name}.job.gz"))).output();
    let file = file.expect("gzip is installed").stdout;
    let (mut rest, [mut offer, mut tree, mut net]) = (&file[FILE_HEADER_BYTES..], <[Vec<u8>; 3]>::default());
    loop {
        let (header, behind) = rest.split_first_chunk::<HEADER_LEN>().expect("a frame");
        let header = Header::decode(header).expect("a header");
        let (payload, behind) = behind.split_at(header.payload_len());
        match header.open(payload).expect("a message") {
            Message::Offer(whole) => offer = whole.process,
            Message::Section { kind: SectionKind::Tree, data } => tree.extend_from_slice(data),
            Message::Section { kind: SectionKind::Net, data } => net.extend_from_slice(data),
            Message::ResidualEnd(_) => return [offer, tree, net],
            _ => {}
        }
        rest = behind;
    }
}

#[test]
fn the_images_of_every_release_convert_to_todays_types_and_back() {
    for (release, name) in
        [("0.2.0", "counter"), ("0.3.0", "saved-box"), ("0.4.0", "archived"), ("0.5.0", "saved"), ("0.5.0", "archived")]
    {
        let [offer, tree, net] = checkpoint_parts(Stored(release), name);
        let offer = Offer::from_bytes(&offer).expect("an offer");
        assert!(!offer.processes.is_empty() && !offer.machine.cpu_features.is_empty(), "{release}: {offer:?}");
        let encoded = rmp_serde::to_vec_named(&offer).expect("it encodes");
        assert_eq!(Offer::from_bytes(&encoded).expect("an offer"), offer, "{release}");

        let tree = TreeImage::from_bytes(&tree).expect("a tree");
        assert!(tree.sysctls.iter().all(|(name, _)| !name.starts_with('@')), "{release}: {:?}", tree.sysctls);
        for readable in [PREVIOUS_IMAGE_VERSION, IMAGE_VERSION] {
            let encoded = tree.clone().into_bytes(readable).expect("it encodes");
            assert!(TreeImage::from_bytes(&encoded).expect("a tree") == tree, "{release} as version {readable}");
        }

        let encode = |bytes: &[u8]| NetImage::from_bytes(bytes).expect("sockets").to_bytes().expect("they encode");
        let encoded = encode(&net);
        assert_eq!(encode(&encoded).len(), encoded.len(), "{release}");
    }
}

/// Where `new` lacks a field of `old`, or has another type. Null stands for any type.
fn difference(new: &Value, old: &Value, path: &str) -> Option<String> {
    match (new, old) {
        (Value::Null, _) | (_, Value::Null) => None,
        (Value::Object(new), Value::Object(old)) => old.iter().find_map(|(key, old)| {
            let path = format!("{path}.{key}");
            new.get(key).map_or_else(|| Some(format!("{path} is missing")), |new| difference(new, old, &path))
        }),
        (Value::Array(new), Value::Array(old)) => old.iter().find_map(|old| {
            let differences: Option<Vec<_>> =
                new.iter().map(|new| difference(new, old, &format!("{path}[]"))).collect();
            differences?.pop()
        }),
        _ if std::mem::discriminant(new) == std::mem::discriminant(old) => None,
        _ => Some(format!("{path} was {old} and is {new}")),
    }
}

#[test]
fn each_command_prints_the_fields_that_it_printed() {
    let fixture = Setup::default().nodes(3).up();
    let directory = fixture.path("commands");
    std::fs::create_dir(&directory).expect("the lab's directory is writable");
    assert!(
        Command::new(STORED.path("prepare-commands")).current_dir(&directory).status().expect("it starts").success()
    );
    let mut differences = Vec::new();
    for recorded in items(&printed(STORED, "commands")) {
        let line = format!("--json {}", recorded["command"].as_str().expect("a line")).replace("DIR", &directory);
        let status = i32::from(recorded["output"][0]["error"].is_object());
        let (output, errors) = streams(&fixture, "A", &Vec::from_iter(line.split(' ')), status);
        let values = serde_json::Deserializer::from_str(if status == 0 { &output } else { &errors }).into_iter();
        let values: Vec<Value> = values.collect::<Result<_, _>>().unwrap_or_else(|error| panic!("{line}: {error}"));
        assert_eq!(values.is_empty(), items(&recorded["output"]).is_empty(), "{line}");
        differences.extend(difference(&values.into(), &recorded["output"], &line));
    }
    assert!(differences.is_empty(), "{differences:#?}");
}
