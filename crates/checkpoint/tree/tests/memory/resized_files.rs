//! Private pages in mappings of a copied file whose size changes during pre-copy.

use sys::libc::MAP_PRIVATE;

use super::puppet::{Migration, PAGE};
use super::support::Scratch;

#[test]
fn a_private_page_beyond_the_announced_size_is_sent_later() {
    let scratch = Scratch::new();
    for is_truncated_again in [false, true] {
        let (puppet, mut migration) = Migration::start(&scratch);
        puppet.truncate(1);
        let address = puppet.map(4, MAP_PRIVATE);
        migration.round_with(|| {
            puppet.truncate(4);
            puppet.fill(address, 4, 1);
        });
        if is_truncated_again {
            puppet.truncate(2);
        }
        migration.round();
        migration.finish();
    }
}

#[test]
fn a_private_page_that_the_target_truncates_is_sent_again() {
    let scratch = Scratch::new();
    let (puppet, mut migration) = Migration::start(&scratch);
    puppet.truncate(4);
    let address = puppet.map(4, MAP_PRIVATE);
    puppet.fill(address, 4, 1);
    migration.round();
    puppet.truncate(1);
    migration.round_with(|| {
        puppet.truncate(4);
        puppet.fill(address + 2 * PAGE, 1, 2);
    });
    migration.finish();
}
