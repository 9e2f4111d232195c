//! Runs the fuzz targets on their committed corpus and on deterministic mutations of it.

use std::{fs, path::Path};

use weida_protocol::fuzzing;

use crate::vectors::{ACCEPTED, ENCODINGS, NEGOTIATION, REJECTED, all_rows};

/// Number of mutated inputs per target.
const MUTATIONS: usize = 14_500;

/// A SplitMix64 generator, which yields the same inputs on every machine.
struct SplitMix64(u64);

impl SplitMix64 {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound.max(1) as u64) as usize
    }
}

/// Bytes that are significant in CBOR, addresses or filters.
const INTERESTING: &[u8] = &[
    0x00, 0x01, 0x17, 0x18, 0x19, 0x1B, 0x1F, 0x20, 0x40, 0x57, 0x58, 0x5F, 0x60, 0x78, 0x7F, 0x80,
    0x81, 0x98, 0x9F, 0xA0, 0xA1, 0xB8, 0xBF, 0xC0, 0xF4, 0xF6, 0xF9, 0xFA, 0xFB, 0xFF, b'.', b'*',
    b'#', b'/', b'%', b'@', b':',
];

fn mutate(seed: &[u8], other: &[u8], rng: &mut SplitMix64) -> Vec<u8> {
    let mut bytes = seed.to_vec();
    for _ in 0..=rng.below(4) {
        let index = rng.below(bytes.len() + 1);
        let byte = if rng.below(2) == 0 {
            INTERESTING[rng.below(INTERESTING.len())]
        } else {
            rng.next() as u8
        };
        match rng.below(6) {
            0 => bytes.insert(index, byte),
            1 if index < bytes.len() => bytes[index] = byte,
            2 if index < bytes.len() => bytes[index] ^= 1 << rng.below(8),
            3 if index < bytes.len() => drop(bytes.remove(index)),
            4 => bytes.truncate(index),
            _ => {
                let from = rng.below(other.len() + 1);
                let to = from + rng.below(other.len() - from + 1);
                bytes.splice(index..index, other[from..to].iter().copied());
            }
        }
    }
    bytes
}

/// Runs `target` on every seed and mutation, and reports the input if it panics.
fn replay(name: &str, target: fn(&[u8])) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../compat-tests/fuzz/corpus");
    let mut files: Vec<_> = fs::read_dir(corpus.join(name))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    let mut seeds: Vec<Vec<u8>> = files.iter().map(|file| fs::read(file).unwrap()).collect();
    assert!(!seeds.is_empty(), "{name} has a corpus");
    for (_, row) in [ENCODINGS, ACCEPTED, REJECTED, NEGOTIATION]
        .into_iter()
        .flat_map(all_rows)
    {
        seeds.extend(row.bytes);
    }
    let mut rng = SplitMix64(0x7765_6964_6100);
    let mutated: Vec<_> = (0..MUTATIONS)
        .map(|_| {
            let seed = rng.below(seeds.len());
            let other = rng.below(seeds.len());
            mutate(&seeds[seed], &seeds[other], &mut rng)
        })
        .collect();
    for input in seeds.iter().chain(&mutated) {
        let outcome = std::panic::catch_unwind(|| target(input));
        assert!(outcome.is_ok(), "{name} failed on {input:02x?}");
    }
}

#[test]
fn replay_frame_head() {
    replay("frame_head", fuzzing::frame_head);
}

#[test]
fn replay_local_chunks() {
    replay("local_chunks", fuzzing::local_chunks);
}

#[test]
fn replay_header() {
    replay("header", fuzzing::header);
}

#[test]
fn replay_negotiation() {
    replay("negotiation", fuzzing::negotiation);
}

#[test]
fn replay_cursor_records() {
    replay("cursor_records", fuzzing::cursor_records);
}

#[test]
fn replay_report_records() {
    replay("report_records", fuzzing::report_records);
}

#[test]
fn replay_datagrams() {
    replay("datagrams", fuzzing::datagrams);
}

#[test]
fn replay_address() {
    replay("address", fuzzing::address);
}

#[test]
fn replay_topic_filter() {
    replay("topic_filter", fuzzing::topic_filter);
}

#[test]
fn replay_traceparent() {
    replay("traceparent", fuzzing::traceparent);
}
