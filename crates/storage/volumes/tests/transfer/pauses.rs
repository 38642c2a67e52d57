//! The pause of a refresh doesn't grow with the content of a renamed directory.

use super::links::{change, content, image, open, refresh, standby};
use super::snapshot::assert_same;
use super::support::{Node, directory, isolated};

const TREES: &str = "mkdir -p one/sub two; touch $(seq -f one/sub/%g 300) $(seq -f two/%g 300)";

#[test]
fn a_renamed_directory_is_not_walked() {
    isolated(|| {
        let [a, b] = ["a", "b"].map(Node::on_ext4);
        a.sh("true");
        for location in [directory(), image()] {
            let tree = open(&a, &location);
            change(&tree, TREES);
            let (mut transfer, target) = standby(&a, &b, &location);
            refresh(&mut transfer).unwrap();
            refresh(&mut transfer).unwrap();
            for script in [
                "mv one three; echo rows >three/sub/7; mv three/sub/8 three/8",
                "mv three four; mv four one",
                "mv one spare; mv two one; mv spare two",
                "mv two/sub sub; mv two sub/two; mv one sub/two/one",
                "touch file; rm file; mv sub file",
            ] {
                change(&tree, script);
                transfer.prepare_point().unwrap();
                let round = transfer.capture().unwrap();
                transfer.commit_point().unwrap_or_else(|error| panic!("{script}: {error}"));
                assert!(round.scanned < 20, "{script}: {round:?}");
                assert_same(&content(&a, &location), &content(&b, &location), script);
            }
            drop(transfer);
            target.join().unwrap();
        }
    });
}
