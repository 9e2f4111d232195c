//! Negotiation tests, including the vectors in `tests/vectors/negotiation.txt`.

use weida_core::{
    Acknowledgement, Backpressure, DeliveryLevel, GuaranteeError, GuaranteeSet, OrderingMode,
    ProducerNaming,
};
use weida_protocol::{
    CAPABILITY_DATAGRAM, CAPABILITY_PATH_REPORT, Decoded, EncodeError, Hello, NegotiateError,
    decode_head, negotiate,
};

use crate::vectors::{MAX_HEADER_BYTES, NEGOTIATION, row};

/// Returns the local HELLO: both capabilities and the core guarantees.
fn local_hello() -> Hello {
    let capabilities = vec![CAPABILITY_DATAGRAM, CAPABILITY_PATH_REPORT];
    Hello {
        capabilities,
        ..Hello::v0(MAX_HEADER_BYTES, 2048)
    }
}

fn assert_vector_fails(id: &str, error: NegotiateError) {
    let [bad, good] = [0, 1].map(|column| {
        let vector = row(NEGOTIATION, id);
        let Ok(Decoded::Value { value, .. }) = decode_head(&vector.bytes[column], MAX_HEADER_BYTES)
        else {
            panic!("a complete frame");
        };
        Hello::decode(value.header).unwrap()
    });
    assert!(
        negotiate(&local_hello(), &good).is_ok(),
        "the valid counterpart negotiates"
    );
    assert_eq!(negotiate(&local_hello(), &bad), Err(error));
}

#[test]
fn no_common_version() {
    assert_vector_fails("N1", NegotiateError::NoCommonVersion);
}

#[test]
fn unsupported_required_capability() {
    assert_vector_fails(
        "N2",
        NegotiateError::UnsupportedRequiredCapability { capability: 7 },
    );
}

#[test]
fn required_guarantee_not_offered() {
    assert_vector_fails(
        "N3",
        NegotiateError::GuaranteeNotOffered {
            peers_requirement: true,
        },
    );
}

#[test]
fn highest_common_version_is_selected_first() {
    let local = Hello {
        versions: vec![0, 3, 5],
        ..local_hello()
    };
    let remote = Hello {
        versions: vec![3, 0, 4],
        ..local_hello()
    };
    assert_eq!(negotiate(&local, &remote).unwrap().version, 3);
    let incompatible = Hello {
        versions: vec![9],
        required_capabilities: vec![7],
        ..Hello::v0(MAX_HEADER_BYTES, 1)
    };
    assert_eq!(
        negotiate(&local, &incompatible),
        Err(NegotiateError::NoCommonVersion)
    );
}

#[test]
fn capability_requires_support_by_both_peers() {
    for (local_has, remote_has) in [(false, false), (false, true), (true, false), (true, true)] {
        let list = |has: bool| if has { vec![1, 2, 99] } else { vec![98] };
        let local = Hello {
            capabilities: list(local_has),
            ..local_hello()
        };
        let remote = Hello {
            capabilities: list(remote_has),
            ..local_hello()
        };
        let agreed = negotiate(&local, &remote).unwrap();
        assert_eq!(
            (agreed.datagrams, agreed.path_report),
            (local_has && remote_has, local_has && remote_has)
        );
    }
}

#[test]
fn sent_headers_are_limited_by_the_peers_hello() {
    let agreed = negotiate(&local_hello(), &Hello::v0(100, 1)).unwrap();
    assert_eq!(agreed.check_header_len(100), Ok(()));
    let over = EncodeError::HeaderTooLarge {
        header_bytes: 101,
        max_bytes: 100,
    };
    assert_eq!(agreed.check_header_len(101), Err(over));
}

#[test]
fn requirement_above_the_weaker_offer_fails() {
    let set = |ordering| GuaranteeSet {
        ordering,
        ..GuaranteeSet::CORE
    };
    let levels = [0, 1, 2].map(|value| OrderingMode::from_wire(value).unwrap());
    for (local, remote) in levels
        .iter()
        .flat_map(|a| levels.iter().map(move |b| (*a, *b)))
    {
        let strict = |ordering| Hello {
            offered: set(ordering),
            required: set(ordering),
            ..local_hello()
        };
        let result = negotiate(&strict(local), &strict(remote));
        if local == remote {
            assert_eq!(result.unwrap().guarantees, set(local));
        } else {
            let peers_requirement = remote > local;
            let expected = NegotiateError::GuaranteeNotOffered { peers_requirement };
            assert_eq!(result, Err(expected));
        }
        let remote_offer = Hello {
            offered: set(remote),
            ..local_hello()
        };
        let local_offer = Hello {
            offered: set(local),
            ..local_hello()
        };
        assert_eq!(
            negotiate(&local_offer, &remote_offer).unwrap().guarantees,
            set(local.min(remote))
        );
    }
}

#[test]
fn unordered_dimensions_must_be_equal() {
    let core = GuaranteeSet::CORE;
    let cases = [
        (
            "backpressure",
            GuaranteeSet {
                backpressure: Backpressure::Drop,
                ..core
            },
        ),
        (
            "producer_naming",
            GuaranteeSet {
                producer_naming: ProducerNaming::Stable,
                ..core
            },
        ),
    ];
    for (dimension, set) in cases {
        let strict = Hello {
            offered: set,
            required: set,
            ..local_hello()
        };
        assert_eq!(negotiate(&strict, &strict).unwrap().guarantees, set);
        let expected = NegotiateError::Incomparable(GuaranteeError::Incomparable { dimension });
        assert_eq!(negotiate(&strict, &local_hello()), Err(expected));
        assert_eq!(negotiate(&local_hello(), &strict), Err(expected));
    }
}

#[test]
fn stronger_offer_without_requirement_succeeds() {
    let offered = GuaranteeSet {
        delivery: DeliveryLevel::AtLeastOnce,
        acknowledgement: Acknowledgement::Processed,
        ..GuaranteeSet::CORE
    };
    let stronger = Hello {
        offered,
        ..local_hello()
    };
    assert_eq!(
        negotiate(&stronger, &local_hello()).unwrap().guarantees,
        GuaranteeSet::CORE
    );
}
