//! Tests of guarantee set validation and intersection.

use proptest::prelude::*;

use super::*;

const DETECT: GuaranteeSet = GuaranteeSet {
    ordering: OrderingMode::PerProducerDetect,
    ..GuaranteeSet::CORE
};

#[test]
fn default_is_core() {
    assert_eq!(GuaranteeSet::default(), GuaranteeSet::CORE);
    assert!(GuaranteeSet::default().is_core());
    assert!(!DETECT.is_core());
}

#[test]
fn intersection_selects_the_weaker_level() {
    let reassemble = GuaranteeSet {
        ordering: OrderingMode::PerProducerReassemble,
        ..GuaranteeSet::CORE
    };
    let effective = reassemble.intersect(&DETECT).unwrap();
    assert_eq!(effective, DETECT);
    assert!(effective.reaches(&DETECT));
    assert!(effective.reaches(&GuaranteeSet::CORE));
    assert!(!effective.reaches(&reassemble));
    assert!(
        !GuaranteeSet::CORE
            .intersect(&DETECT)
            .unwrap()
            .reaches(&DETECT)
    );
}

#[test]
fn intersection_selects_the_shorter_dedup_window() {
    let bounded = |ms| GuaranteeSet {
        deduplication: Deduplication::Bounded,
        dedup_window_ms: Some(ms),
        ..GuaranteeSet::CORE
    };
    let durable = GuaranteeSet {
        deduplication: Deduplication::Durable,
        ..GuaranteeSet::CORE
    };
    assert_eq!(bounded(5).intersect(&bounded(9)).unwrap(), bounded(5));
    assert_eq!(durable.intersect(&bounded(9)).unwrap(), bounded(9));
    assert!(GuaranteeSet::CORE.intersect(&bounded(9)).unwrap().is_core());
    assert!(bounded(9).reaches(&bounded(5)));
    assert!(!bounded(5).reaches(&bounded(9)));
    assert!(
        !durable.reaches(&bounded(1)),
        "an unset window never satisfies a required one"
    );
}

#[test]
fn backpressure_and_producer_naming_must_be_equal() {
    let all = (0..5).map(|value| Backpressure::from_wire(value).unwrap());
    for (ours, theirs) in all.clone().flat_map(|a| all.clone().map(move |b| (a, b))) {
        let set = |backpressure| GuaranteeSet {
            backpressure,
            ..GuaranteeSet::CORE
        };
        let result = set(ours).intersect(&set(theirs));
        let expected = if ours == theirs {
            Ok(set(ours))
        } else {
            Err(GuaranteeError::Incomparable {
                dimension: "backpressure",
            })
        };
        assert_eq!(result, expected);
        assert_eq!(set(ours).reaches(&set(theirs)), ours == theirs);
    }
    let stable = GuaranteeSet {
        producer_naming: ProducerNaming::Stable,
        ..GuaranteeSet::CORE
    };
    let differs = Err(GuaranteeError::Incomparable {
        dimension: "producer_naming",
    });
    assert_eq!(stable.intersect(&GuaranteeSet::CORE), differs);
    assert_eq!(stable.intersect(&stable), Ok(stable));
}

#[test]
fn levels_below_core_are_not_configurable() {
    assert_eq!(GuaranteeSet::CORE.validate(), Ok(()));
    let unacknowledged = GuaranteeSet {
        acknowledgement: Acknowledgement::None,
        ..GuaranteeSet::CORE
    };
    let below = Err(GuaranteeError::BelowCore {
        dimension: "acknowledgement",
    });
    assert_eq!(unacknowledged.validate(), below);
    assert_eq!(
        unacknowledged.check_wire(),
        Ok(()),
        "the set is still valid on the wire"
    );
}

#[test]
fn unimplemented_levels_are_rejected() {
    for supported in [GuaranteeSet::CORE, DETECT] {
        assert_eq!(supported.check_implemented(), Ok(()));
    }
    let core = GuaranteeSet::CORE;
    let cases = [
        GuaranteeSet {
            delivery: DeliveryLevel::AtMostOnce,
            ..core
        },
        GuaranteeSet {
            delivery: DeliveryLevel::AtLeastOnce,
            ..core
        },
        GuaranteeSet {
            acknowledgement: Acknowledgement::Accepted,
            ..core
        },
        GuaranteeSet {
            acknowledgement: Acknowledgement::Stored,
            ..core
        },
        GuaranteeSet {
            acknowledgement: Acknowledgement::Replicated,
            ..core
        },
        GuaranteeSet {
            acknowledgement: Acknowledgement::Processed,
            ..core
        },
        GuaranteeSet {
            ordering: OrderingMode::PerKey,
            ..core
        },
        GuaranteeSet {
            ordering: OrderingMode::Total,
            ..core
        },
        GuaranteeSet {
            deduplication: Deduplication::Durable,
            ..core
        },
        GuaranteeSet {
            backpressure: Backpressure::Reject,
            ..core
        },
        GuaranteeSet {
            backpressure: Backpressure::Drop,
            ..core
        },
        GuaranteeSet {
            backpressure: Backpressure::Spill,
            ..core
        },
        GuaranteeSet {
            backpressure: Backpressure::Coalesce,
            ..core
        },
        GuaranteeSet {
            producer_naming: ProducerNaming::Stable,
            ..core
        },
        GuaranteeSet {
            control_isolated: true,
            ..core
        },
    ];
    for set in cases {
        let result = set.check_implemented();
        assert!(
            matches!(result, Err(GuaranteeError::NotImplemented { .. })),
            "{set:?}"
        );
    }
}

#[test]
fn invalid_combinations_are_rejected() {
    let core = GuaranteeSet::CORE;
    let stored = GuaranteeSet {
        acknowledgement: Acknowledgement::Stored,
        ..core
    };
    let replicated = GuaranteeSet {
        acknowledgement: Acknowledgement::Replicated,
        ..core
    };
    let flushed = Some(Durability::Flushed);
    assert_eq!(
        GuaranteeSet {
            durability: flushed,
            ..stored
        }
        .validate(),
        Ok(())
    );
    assert_eq!(
        GuaranteeSet {
            durability: flushed,
            replicas: Some(2),
            ..replicated
        }
        .validate(),
        Ok(())
    );
    let cases = [
        (
            GuaranteeSet {
                durability: flushed,
                ..core
            },
            GuaranteeError::DurabilityWithoutStore,
        ),
        (
            GuaranteeSet {
                replicas: Some(3),
                ..stored
            },
            GuaranteeError::ReplicasWithoutReplication,
        ),
        (
            GuaranteeSet {
                replicas: Some(1),
                ..replicated
            },
            GuaranteeError::TooFewReplicas { replicas: 1 },
        ),
        (
            GuaranteeSet {
                deduplication: Deduplication::Bounded,
                ..core
            },
            GuaranteeError::WindowMissing,
        ),
        (
            GuaranteeSet {
                dedup_window_ms: Some(1),
                ..core
            },
            GuaranteeError::WindowWithoutBound,
        ),
        (
            GuaranteeSet {
                backpressure: Backpressure::Coalesce,
                ordering: OrderingMode::PerProducerReassemble,
                ..core
            },
            GuaranteeError::CoalesceWithReassemble,
        ),
    ];
    for (set, error) in cases {
        assert_eq!(set.validate(), Err(error));
    }
}

fn any_set() -> impl Strategy<Value = GuaranteeSet> {
    (
        0u64..3,
        0u64..6,
        any::<Option<bool>>(),
        2u64..9,
        0u64..5,
        0u64..3,
        1u64..99,
        0u64..3,
        any::<bool>(),
    )
        .prop_map(
            |(
                delivery,
                ack,
                flushed,
                replicas,
                ordering,
                dedup,
                window,
                backpressure,
                isolated,
            )| {
                let acknowledgement = Acknowledgement::from_wire(ack).unwrap();
                let deduplication = Deduplication::from_wire(dedup).unwrap();
                GuaranteeSet {
                    delivery: DeliveryLevel::from_wire(delivery).unwrap(),
                    acknowledgement,
                    durability: flushed.filter(|_| matches!(ack, 3 | 4)).map(|flushed| {
                        if flushed {
                            Durability::Flushed
                        } else {
                            Durability::Written
                        }
                    }),
                    replicas: (ack == 4).then_some(replicas),
                    ordering: OrderingMode::from_wire(ordering).unwrap(),
                    deduplication,
                    dedup_window_ms: (dedup == 1).then_some(window),
                    backpressure: Backpressure::from_wire(backpressure).unwrap(),
                    producer_naming: ProducerNaming::Fingerprint,
                    control_isolated: isolated,
                }
            },
        )
}

proptest! {
    /// Each peer computes the intersection independently, so both must get the same result.
    #[test]
    fn intersection_is_commutative(a in any_set(), b in any_set()) {
        prop_assert_eq!(a.intersect(&b), b.intersect(&a));
    }

    #[test]
    fn intersection_with_itself_changes_nothing(a in any_set()) {
        prop_assert_eq!(a.intersect(&a), Ok(a));
        prop_assert!(a.reaches(&a));
    }

    #[test]
    fn intersection_is_valid_and_never_stronger(a in any_set(), b in any_set()) {
        if let Ok(weaker) = a.intersect(&b) {
            prop_assert_eq!(weaker.check_wire(), Ok(()));
            for offer in [&a, &b] {
                prop_assert!(weaker.delivery <= offer.delivery);
                prop_assert!(weaker.acknowledgement <= offer.acknowledgement);
                prop_assert!(weaker.ordering <= offer.ordering);
                prop_assert!(weaker.deduplication <= offer.deduplication);
                prop_assert!(weaker.control_isolated <= offer.control_isolated);
            }
        }
    }
}
