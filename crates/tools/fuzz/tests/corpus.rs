//! Runs every fuzz target on its stored corpus, and on a few thousand deterministic mutations of it.

use std::path::PathBuf;

/// Mutations of each input.
const MUTATIONS: u64 = 9;

fn corpus(target: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target);
    let mut paths: Vec<PathBuf> = std::fs::read_dir(&directory)
        .unwrap_or_else(|error| panic!("{}: {error}", directory.display()))
        .map(|entry| entry.expect("reading succeeds").path())
        .collect();
    paths.sort();
    paths.into_iter().map(|path| (path.clone(), std::fs::read(&path).expect("reading succeeds"))).collect()
}

struct Random(fastrand::Rng);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0.usize(..bound.max(1))
    }
}

fn mutate(random: &mut Random, input: &[u8], other: &[u8]) -> Vec<u8> {
    let mut bytes = input.to_vec();
    for _ in 0..1 + random.below(6) {
        let at = random.below(bytes.len());
        match random.below(6) {
            _ if bytes.is_empty() => bytes.push(random.below(256) as u8),
            0 => bytes[at] = random.below(256) as u8,
            1 => bytes[at] ^= 1 << random.below(8),
            2 => bytes.truncate(at),
            3 => bytes.insert(at, random.below(256) as u8),
            4 => {
                bytes.remove(at);
            }
            _ => {
                let from = random.below(other.len());
                let len = random.below(40).min(other.len() - from);
                bytes.splice(at..at, other[from..from + len].iter().copied());
            }
        }
    }
    bytes
}

#[test]
fn the_corpus_and_its_mutations_cause_no_panic() {
    for (name, target) in fuzz::TARGETS {
        let corpus = corpus(name);
        assert!(!corpus.is_empty(), "{name} has no corpus");
        for (index, (path, input)) in corpus.iter().enumerate() {
            println!("{}", path.display());
            target(input);
            let mut random = Random(fastrand::Rng::with_seed(index as u64));
            for mutation in 0..MUTATIONS {
                let other = &corpus[random.below(corpus.len())].1;
                let bytes = mutate(&mut random, input, other);
                let outcome = std::panic::catch_unwind(|| target(&bytes));
                assert!(outcome.is_ok(), "{name}: mutation {mutation} of {}: {bytes:02x?}", path.display());
            }
        }
    }
}

/// Writes the corpus's seed inputs, which a fuzzer would take long to discover. Run it with
/// `make fuzz-seeds`.
#[test]
#[ignore = "generator: make fuzz-seeds"]
fn generate_seeds() {
    let images = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../../netstack/tests/images");
    for (name, _) in fuzz::TARGETS {
        let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("corpus").join(name);
        std::fs::create_dir_all(&directory).expect("it can be made");
        let mut random = Random(fastrand::Rng::with_seed(0x1234_5678));
        for index in 0..8u8 {
            let len = 40 + 40 * usize::from(index);
            let mut bytes: Vec<u8> = (0..len).map(|_| random.below(256) as u8).collect();
            bytes[0] = index;
            std::fs::write(directory.join(format!("seed-{index}")), bytes).expect("writing succeeds");
        }
        if name == "options" {
            std::fs::write(directory.join("offers"), offers()).expect("writing succeeds");
        }
        if name == "dns" {
            for (file, query) in queries() {
                std::fs::write(directory.join(file), query).expect("writing succeeds");
            }
        }
        if name == "stack_image" {
            for family in ["ipv4", "ipv6"] {
                let image = std::fs::read(images.join(format!("v1-{family}.image"))).expect("it is there");
                std::fs::write(directory.join(format!("zoo-{family}")), [&[0], &image[..]].concat()).expect("written");
            }
        }
    }
}

/// DNS queries of each kind that the zone distinguishes, with and without EDNS.
fn queries() -> Vec<(String, Vec<u8>)> {
    let questions = [
        ("db.migd.internal", 1),
        ("db", 28),
        ("many.migd.internal", 255),
        ("migd.internal", 6),
        ("missing.migd.internal", 15),
        ("2.0.77.10.in-addr.arpa", 12),
        ("example.test", 16),
    ];
    let mut queries = Vec::new();
    for (name, kind) in questions {
        let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        name.split('.').for_each(|label| query.extend([&[label.len() as u8], label.as_bytes()].concat()));
        query.extend([0, 0, kind, 0, 1]);
        queries.push((format!("query-{kind}"), query.clone()));
        query[11] = 1;
        query.extend([0, 0, 41, 4, 208, 0, 0, 0, 0, 0, 12, 0, 10, 0, 8, 1, 2, 3, 4, 5, 6, 7, 8]);
        queries.push((format!("query-{kind}-edns"), query));
    }
    queries
}

/// TCP options for a SYN, followed by options with timestamps and an increasing number of SACK blocks.
fn offers() -> Vec<u8> {
    const OPTIONS_LEN: usize = 40;
    let mut segments = vec![vec![2, 4, 5, 180, 4, 2, 8, 10, 0, 0, 0, 9, 0, 0, 0, 0, 1, 3, 3, 7]];
    for blocks in 0..4 {
        let mut options = vec![8, 10, 0, 0, 0, 10 + blocks, 0, 0, 0, 0];
        if blocks > 0 {
            options.extend([5, 2 + 8 * blocks]);
            options.extend(0..8 * blocks);
        }
        segments.push(options);
    }
    let padded = segments.into_iter().flat_map(|mut options| {
        options.resize(OPTIONS_LEN, 1);
        options
    });
    std::iter::once(0x30).chain(padded).collect()
}
