use proptest::prelude::*;

use super::*;

fn allocator(net: &str) -> Allocator {
    let mut allocator = Allocator::default();
    allocator.add_block(net.parse().expect("a net"), 1, &BTreeMap::new(), Duration::ZERO);
    allocator
}

fn address(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

#[test]
fn released_address_is_quarantined() {
    for (net, family) in [("10.77.0.0/31", Family::V4), ("fd77::/127", Family::V6)] {
        let mut allocator = allocator(net);
        let first = allocator.allocate(family, Duration::ZERO).expect("one of two");
        let second = allocator.allocate(family, Duration::ZERO).expect("two of two");
        assert_ne!(first.address, second.address);
        assert_eq!(allocator.allocate(family, Duration::ZERO), None);
        allocator.confirm(&first, 5);
        allocator.quarantine(first.address, 6, Duration::from_secs(10));
        assert_eq!(allocator.allocate(family, Duration::from_secs(10) + QUARANTINE - Duration::from_nanos(1)), None);
        let again =
            allocator.allocate(family, Duration::from_secs(10) + QUARANTINE).expect("the quarantine has expired");
        assert_eq!((again.address, again.leftover, again.lease), (first.address, Some(6), Some(1)));
    }
}

#[test]
fn recorded_addresses_are_not_allocated() {
    let mut allocator = Allocator::default();
    let here = |last: u8| address(&format!("10.77.0.{last}"));
    let net = "10.77.0.0/30".parse().expect("a net");
    allocator.set_special([here(0)]);
    let recorded = BTreeMap::from([(here(1), RecordedState::Held(3)), (here(2), RecordedState::Resting(4))]);
    allocator.add_block(net, 7, &recorded, Duration::ZERO);
    assert_eq!(allocator.allocate(Family::V4, Duration::ZERO).map(|pick| pick.address), Some(here(3)));
    assert_eq!(allocator.allocate(Family::V4, Duration::ZERO), None);
    assert_eq!(allocator.state(here(0), QUARANTINE), AddressState::Special);
    assert_eq!(allocator.state(here(1), QUARANTINE), AddressState::Held);
    assert_eq!(allocator.take(here(2), Duration::ZERO), Err(AddressState::Resting(QUARANTINE)));
    assert_eq!(allocator.state(address("10.77.0.4"), QUARANTINE), AddressState::Foreign);
    assert_eq!(allocator.take(here(2), QUARANTINE).map(|pick| pick.leftover), Ok(Some(4)));
}

#[test]
fn late_release_does_not_free_a_reassigned_address() {
    let mut allocator = allocator("10.77.0.0/32");
    let pick = allocator.allocate(Family::V4, Duration::ZERO).expect("the one");
    allocator.quarantine(pick.address, 4, QUARANTINE);
    assert_eq!(allocator.state(pick.address, QUARANTINE), AddressState::Held, "its record is being written");
    allocator.confirm(&pick, 9);
    allocator.quarantine(pick.address, 4, QUARANTINE);
    assert_eq!(allocator.state(pick.address, QUARANTINE), AddressState::Held);
    allocator.quarantine(pick.address, 10, QUARANTINE);
    assert_eq!(allocator.state(pick.address, QUARANTINE), AddressState::Resting(QUARANTINE));
    allocator.quarantine(pick.address, 10, QUARANTINE * 2);
    assert_eq!(
        allocator.state(pick.address, QUARANTINE * 2),
        AddressState::Free,
        "a repeated release does not restart the quarantine"
    );
}

#[test]
fn reconcile_keeps_newer_state() {
    let mut allocator = allocator("10.77.0.0/30");
    let net = "10.77.0.0/30".parse().expect("a net");
    let picks: Vec<_> = (0..3).map(|_| allocator.allocate(Family::V4, Duration::ZERO).expect("one of four")).collect();
    allocator.confirm(&picks[0], 5);
    allocator.confirm(&picks[1], 20);
    // At revision 10, the store has no record of the three picks, and a job has the fourth address.
    let recorded = BTreeMap::from([(address("10.77.0.3"), RecordedState::Held(8))]);
    allocator.reconcile(net, &recorded, 10, Duration::ZERO);
    let states: Vec<_> = addresses(net).map(|address| allocator.state(address, Duration::ZERO)).collect();
    assert_eq!(states, [AddressState::Free, AddressState::Held, AddressState::Held, AddressState::Held]);
}

#[test]
fn removing_a_block_removes_all_its_addresses() {
    let mut allocator = allocator("10.77.0.0/30");
    allocator.add_block("10.77.0.4/30".parse().expect("a net"), 2, &BTreeMap::new(), Duration::ZERO);
    let pick = allocator.allocate(Family::V4, Duration::ZERO).expect("one of eight");
    allocator.remove_block(pick.block);
    allocator.put_back(&pick);
    assert_eq!(allocator.available(Family::V4, Duration::ZERO), 4);
    assert_eq!(allocator.block_of(pick.address), None);
    assert_eq!(allocator.block_of(address("10.77.0.7")).map(|(_, lease)| lease), Some(2));
    assert_eq!(allocator.block_of(address("10.77.0.8")), None);
}

#[test]
fn deleted_record_is_not_expected_by_the_next_pick() {
    let mut allocator = allocator("fd77::/128");
    let pick = allocator.allocate(Family::V6, Duration::ZERO).expect("the one");
    allocator.confirm(&pick, 2);
    allocator.quarantine(pick.address, 3, Duration::ZERO);
    assert_eq!(allocator.quarantine_expired(Duration::ZERO, 9), []);
    assert_eq!(allocator.quarantine_expired(QUARANTINE, 9), [(pick.address, 3)]);
    allocator.note_record_removed(pick.address, 3);
    assert_eq!(allocator.allocate(Family::V6, QUARANTINE).map(|pick| pick.leftover), Some(None));
}

/// Exhausts a /16, and prints the time per allocation.
#[test]
fn every_address_of_a_block_is_allocated() {
    let mut allocator = Allocator::default();
    for net in "10.0.0.0/16".parse::<ipnet::Ipv4Net>().expect("a net").subnets(26).expect("blocks") {
        allocator.add_block(IpNet::V4(net), 1, &BTreeMap::new(), Duration::ZERO);
    }
    let began = std::time::Instant::now();
    let mut count = 0u32;
    while allocator.allocate(Family::V4, Duration::ZERO).is_some() {
        count += 1;
    }
    let each = began.elapsed() / count;
    assert_eq!(count, 65536);
    println!("{each:?} for each allocation");
}

proptest! {
    #[test]
    fn no_address_is_held_twice_or_reused_too_soon(steps in prop::collection::vec((any::<bool>(), 0u64..200), 1..300)) {
        let mut allocator = allocator("10.77.0.0/28");
        let mut held: Vec<IpAddr> = Vec::new();
        let mut freed: BTreeMap<IpAddr, Duration> = BTreeMap::new();
        let mut now = Duration::ZERO;
        for (revision, (allocate, seconds)) in (1..).zip(steps) {
            now += Duration::from_secs(seconds);
            if allocate {
                if let Some(pick) = allocator.allocate(Family::V4, now) {
                    allocator.confirm(&pick, revision);
                    prop_assert!(!held.contains(&pick.address));
                    if let Some(at) = freed.get(&pick.address) {
                        prop_assert!(now - *at >= QUARANTINE);
                    }
                    held.push(pick.address);
                } else {
                    let quarantined = freed.iter().filter(|(a, at)| !held.contains(a) && now - **at < QUARANTINE).count();
                    prop_assert_eq!(held.len() + quarantined, 16);
                }
            } else if let Some(address) = held.pop() {
                allocator.quarantine(address, revision, now);
                freed.insert(address, now);
            }
        }
    }
}
