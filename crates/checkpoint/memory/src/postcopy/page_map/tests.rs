use proptest::prelude::*;

use super::*;

const PAGES: u64 = 48;

fn pages(start: u64, count: u64) -> Span {
    Span { start: start * PAGE, end: (start + count) * PAGE }
}

/// A map of these areas, with all their pages missing.
fn lacking(areas: &[Span]) -> PageMap {
    PageMap::new(areas, &areas.iter().copied().collect())
}

fn origin(map: &PageMap, page: u64) -> Option<u64> {
    map.origins_at(page * PAGE).map(|origins| origins.start / PAGE)
}

/// The kernel's view of a page.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Page {
    Unmapped,
    Present,
    Missing(u64),
}

#[derive(Debug, Clone)]
enum Change {
    Unmap,
    Discard,
    /// `MREMAP_FIXED` to this page.
    Move(u64),
    /// A fork in which the range has `MADV_DONTFORK`; the test continues with the child.
    Fork,
    /// The pages with these origins arrive.
    Supply,
}

fn change() -> impl Strategy<Value = Change> {
    let simple = prop::sample::select(vec![Change::Unmap, Change::Discard, Change::Fork, Change::Supply]);
    prop_oneof![simple, (0..PAGES - 8).prop_map(Change::Move)]
}

fn settle(map: &mut PageMap, model: &[Page]) {
    let is_mapped =
        |span: Span| !model[(span.start / PAGE) as usize..(span.end / PAGE) as usize].contains(&Page::Unmapped);
    let Ok(()) = map.settle(|span| Ok::<_, !>(is_mapped(span)));
    assert!(map.is_settled());
}

proptest! {
    #[test]
    fn the_map_agrees_with_a_page_table(
        missing: u64,
        changes in prop::collection::vec((change(), 0..PAGES - 8, 1..8_u64), 0..30),
    ) {
        let is_missing = |page: &u64| missing >> page & 1 == 1;
        let mut model: Vec<Page> =
            (0..PAGES).map(|page| if is_missing(&page) { Page::Missing(page) } else { Page::Present }).collect();
        let missing = (0..PAGES).filter(is_missing).map(|page| pages(page, 1)).collect();
        let mut map = PageMap::new(&[pages(0, 20), pages(20, PAGES - 20)], &missing);
        for (change, start, count) in changes {
            let (span, range) = (pages(start, count), start as usize..(start + count) as usize);
            match change {
                Change::Unmap => {
                    model[range].fill(Page::Unmapped);
                    map.unmap(span);
                }
                Change::Discard => {
                    model[range].iter_mut().filter(|page| **page != Page::Unmapped).for_each(|page| *page = Page::Present);
                    map.remove(span);
                }
                Change::Move(to) if to.abs_diff(start) < count || model[range.clone()].contains(&Page::Unmapped) => {}
                Change::Move(to) => {
                    model.copy_within(range.clone(), to as usize);
                    model[range].fill(Page::Unmapped);
                    map.unmap(pages(to, count));
                    map.remap(span, to * PAGE);
                    map.unmap(span);
                }
                Change::Fork => {
                    model[range].fill(Page::Unmapped);
                    map = map.fork();
                }
                Change::Supply => {
                    while let Some((origins, address)) = map.first_place(span) {
                        for index in 0..origins.length() / PAGE {
                            let page = &mut model[(address / PAGE + index) as usize];
                            prop_assert_eq!(*page, Page::Missing(origins.start / PAGE + index));
                            *page = Page::Present;
                        }
                        map.remove(Span { start: address, end: address + origins.length() });
                    }
                    prop_assert_eq!(map.lacks(span).count(), 0);
                }
            }
            settle(&mut map, &model);
            let expected = |page: &Page| if let Page::Missing(origin) = page { Some(*origin) } else { None };
            let expected: Vec<_> = model.iter().map(expected).collect();
            prop_assert_eq!(&Vec::from_iter((0..PAGES).map(|page| origin(&map, page))), &expected);
            prop_assert_eq!(map.is_complete(), expected.iter().all(Option::is_none));
        }
    }

    /// One thread moves or unmaps a block, which may have grown. A second moves its block into the gap, and then on.
    #[test]
    fn the_order_of_two_threads_events_does_not_matter(
        grown in 0..5_u64,
        gap in 0..7_u64,
        first_moves: bool,
        second_moves_on: bool,
        turns: [bool; 6],
    ) {
        let (first, second, landed) = (pages(0, 4 + grown), pages(10, 2), pages(gap.min(2 + grown), 2));
        let mut map = lacking(&[pages(0, 4), second]);
        let mut events = [vec![(first, None)], vec![(second, Some(landed.start)), (second, None)]];
        if first_moves {
            events[0].insert(0, (first, Some(20 * PAGE)));
        }
        let mut turns = turns.into_iter().map(usize::from).chain([0, 0, 1, 1]);
        while events.iter().any(|own| !own.is_empty()) {
            let own = &mut events[turns.next().unwrap()];
            match (!own.is_empty()).then(|| own.remove(0)) {
                Some((from, Some(to))) => map.remap(from, to),
                Some((span, None)) => map.unmap(span),
                None => {}
            }
        }
        if second_moves_on {
            map.remap(landed, 30 * PAGE);
            map.unmap(landed);
        }
        let at = if second_moves_on { 30 } else { landed.start / PAGE };
        for page in 0..PAGES {
            let expected = match page {
                20..24 if first_moves => Some(page - 20),
                _ => (at..at + 2).contains(&page).then(|| page - at + 10),
            };
            prop_assert_eq!(origin(&map, page), expected, "page {}", page);
        }
    }
}

#[test]
fn a_real_unmapping_across_a_recent_arrival_is_found_when_the_map_settles() {
    let mut map = lacking(&[pages(0, 2), pages(10, 2)]);
    map.remap(pages(10, 2), 2 * PAGE);
    map.unmap(pages(10, 2));
    map.unmap(pages(0, 4));
    settle(&mut map, &[Page::Unmapped; 12]);
    assert!(map.is_complete());
}
