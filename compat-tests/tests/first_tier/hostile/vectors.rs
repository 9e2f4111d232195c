//! Sends the test vectors in `weida/protocol/tests/vectors` to live runtimes.

use weida_core::codes;
use weida_protocol::{CreditHeader, CursorHeader, DataHeader, Hello, SubscriptionHeader};

use crate::common::hostile::fixture::{Case, Fixture, ReplyFixture};
use crate::common::hostile::implementation::{Implementation, Tuning};
use crate::common::hostile::raw::{Raw, assert_stopped, data, frame};
use crate::common::hostile::{test_both_runtimes, test_both_runtimes_and_roles};

test_both_runtimes_and_roles! {
    rejected_vectors_close_the_connection
    negotiation_vectors_fail_negotiation
    accepted_vectors_are_accepted
}

test_both_runtimes! {
    rejected_vectors_in_a_reply_fail_only_the_request
    accepted_vectors_are_accepted_as_replies
}

const REJECTED: &str = include_str!("../../../../weida/protocol/tests/vectors/rejected.txt");

const ACCEPTED: &str = include_str!("../../../../weida/protocol/tests/vectors/accepted.txt");

/// Returns the decoder name and bytes of each vector in `accepted.txt`.
fn accepted() -> impl Iterator<Item = (&'static str, Vec<u8>)> {
    let lines = ACCEPTED.lines();
    let lines = lines.filter(|line| !line.starts_with('#') && !line.is_empty());
    lines.map(|line| match line.split(" ; ").collect::<Vec<_>>()[..] {
        [_, decoder, header] => (decoder, hex(header)),
        _ => panic!("{line}"),
    })
}

/// One line of `rejected.txt`: ID, decoder name, invalid bytes and their valid counterpart.
struct Vector {
    id: &'static str,
    decoder: &'static str,
    bad: Vec<u8>,
    good: Vec<u8>,
}

fn vectors() -> Vec<Vector> {
    let lines = REJECTED.lines();
    let vectors: Vec<_> = lines
        .filter(|line| !line.starts_with('#') && !line.is_empty())
        .map(|line| {
            let columns: Vec<_> = line.split(" ; ").collect();
            let [id, decoder, bad, good] = columns[..] else {
                panic!("{line}");
            };
            let bad = hex(bad);
            let good = hex(good);
            Vector {
                id,
                decoder,
                bad,
                good,
            }
        })
        .collect();
    for number in 1..=70 {
        let id = format!("R{number}");
        assert!(vectors.iter().any(|vector| vector.id == id), "{id}");
    }
    vectors
}

/// Parses space-separated hex bytes. `XX*n` repeats a byte: `57 00*3` is `57 00 00 00`.
fn hex(text: &str) -> Vec<u8> {
    text.split_whitespace()
        .flat_map(|word| {
            let (byte, times) = word.split_once('*').unwrap_or((word, "1"));
            let byte = u8::from_str_radix(byte, 16).unwrap();
            std::iter::repeat_n(byte, times.parse().unwrap())
        })
        .collect()
}

/// Asserts a close with PROTOCOL_VIOLATION, and that this workspace's runtime sends the codec's
/// error as the reason.
async fn assert_violation(case: Case, raw: &Raw, vector: &Vector, expected_reason: Option<String>) {
    let (code, reason) = raw.wait_for_close().await;
    let id = vector.id;
    assert_eq!(code, codes::PROTOCOL_VIOLATION, "{id}: {reason}");
    if let (Implementation::Ours, Some(expected_reason)) = (case.implementation, expected_reason) {
        assert_eq!(reason, expected_reason, "{id}");
    }
}

async fn rejected_vectors_close_the_connection(case: Case) {
    for vector in vectors() {
        let Vector { decoder, bad, .. } = &vector;
        if *decoder == "HELLO" {
            let fixture = Fixture::without_hello(case, &Tuning::default()).await;
            fixture.raw.write_stream(&frame(0, bad)).await;
            assert_violation(case, &fixture.raw, &vector, None).await;
            continue;
        }
        if *decoder == "ERROR" {
            // ERROR is valid only on a reply stream; see the next test.
            continue;
        }
        let mut fixture = Fixture::connect(case).await;
        let raw = &fixture.raw;
        let expected_reason = match *decoder {
            "preamble" => {
                let _open = raw.open_uni(bad).await;
                assert_violation(case, raw, &vector, None).await;
                continue;
            }
            "uni stream" => {
                raw.write_stream(bad).await;
                None
            }
            "bidi stream" => {
                let _open = raw.open_bi(bad).await;
                assert_violation(case, raw, &vector, None).await;
                continue;
            }
            "DATA" => {
                raw.write_stream(&frame(1, bad)).await;
                DataHeader::decode(bad).err()
            }
            "SUBSCRIBE" => {
                raw.write_stream(&frame(3, &vector.good)).await;
                fixture.assert_alive().await;
                fixture.raw.write_stream(&frame(3, bad)).await;
                SubscriptionHeader::decode(bad).err()
            }
            "CREDIT" => {
                raw.write_stream(&frame(5, &vector.good)).await;
                fixture.assert_alive().await;
                fixture.raw.write_stream(&frame(5, bad)).await;
                CreditHeader::decode(bad).err()
            }
            "CURSOR" => {
                raw.write_stream(&frame(6, &vector.good)).await;
                fixture.assert_alive().await;
                fixture.raw.write_stream(&frame(6, bad)).await;
                CursorHeader::decode(bad).err()
            }
            "FLOW" => {
                raw.write_stream(&frame(7, bad)).await;
                None
            }
            "cursor records" => {
                // No report was requested, so the stream is stopped regardless of its records.
                let bytes = [frame(6, &[0xA1, 0x00, 0x01]), bad.clone()].concat();
                let cursor = raw.open_uni(&bytes).await;
                assert_stopped(&cursor, 3).await;
                fixture.assert_alive().await;
                continue;
            }
            "report records" => {
                raw.write_stream(&[frame(8, &[0xA0]), bad.clone()].concat())
                    .await;
                None
            }
            other => panic!("unknown decoder {other:?}"),
        };
        let expected_reason = expected_reason.map(|error| error.to_string());
        assert_violation(case, &fixture.raw, &vector, expected_reason).await;
    }
}

async fn rejected_vectors_in_a_reply_fail_only_the_request(implementation: Implementation) {
    let fixture = ReplyFixture::new(implementation).await;
    for vector in vectors() {
        let kind = match vector.decoder {
            "DATA" => 1,
            "ERROR" => 2,
            _ => continue,
        };
        let good = fixture.reply_with(&frame(kind, &vector.good)).await;
        assert_ne!(good, Err("Protocol".into()), "{}", vector.id);
        let bad = fixture.reply_with(&frame(kind, &vector.bad)).await;
        assert_eq!(bad, Err("Protocol".into()), "{}", vector.id);
    }
    fixture.assert_alive().await;
}

/// Test vectors N1 to N3.
async fn negotiation_vectors_fail_negotiation(case: Case) {
    for hello in [
        "57 00 0E A5 00 81 01 01 19 40 00 02 01 03 80 04 80",
        "57 00 0F A5 00 81 00 01 19 40 00 02 01 03 80 04 81 07",
        "57 00 16 A7 00 81 00 01 19 40 00 02 01 03 80 04 80 05 A1 04 01 06 A1 04 01",
    ] {
        let mut fixture = Fixture::connect(case).await;
        fixture.assert_alive().await;
        let fixture = Fixture::without_hello(case, &Tuning::default()).await;
        fixture.raw.write_stream(&data("/absent")).await;
        fixture.raw.write_stream(&hex(hello)).await;
        fixture
            .raw
            .assert_closed_with(codes::NEGOTIATION_FAILED)
            .await;
    }
}

async fn accepted_vectors_are_accepted(case: Case) {
    let mut fixture = Fixture::connect(case).await;
    let mut count = 0;
    for (decoder, header) in accepted() {
        match decoder {
            "DATA" if DataHeader::decode(&header).unwrap().endpoint.is_some() => {
                let stream = fixture.raw.open_uni(&frame(1, &header)).await;
                assert_stopped(&stream, 8).await;
            }
            "HELLO" => {
                let mut fixture = Fixture::without_hello(case, &Tuning::default()).await;
                fixture.raw.write_stream(&frame(0, &header)).await;
                if Hello::decode(&header).unwrap().versions.is_empty() {
                    // An empty version list is well-formed but fails negotiation.
                    fixture
                        .raw
                        .assert_closed_with(codes::NEGOTIATION_FAILED)
                        .await;
                    continue;
                }
                fixture.raw.expect_hello().await;
                if let Some(outcome) = fixture.connect_result().await {
                    assert_eq!(outcome, Ok(()));
                }
                fixture.assert_alive().await;
            }
            _ => continue,
        }
        count += 1;
    }
    assert!(count > 5, "{count}");
    fixture.assert_alive().await;
}

async fn accepted_vectors_are_accepted_as_replies(implementation: Implementation) {
    let fixture = ReplyFixture::new(implementation).await;
    for (_, header) in accepted().filter(|(decoder, _)| *decoder == "DATA") {
        let reply = [frame(1, &header), b"odd".to_vec()].concat();
        assert_eq!(fixture.reply_with(&reply).await, Ok(b"odd".to_vec()));
    }
    fixture.assert_alive().await;
}
