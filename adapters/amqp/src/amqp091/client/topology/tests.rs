use super::*;

#[test]
fn queue_type_and_dead_letter_exchange_become_arguments() {
    let queue = Queue {
        kind: Some(QueueKind::Quorum),
        dead_letter_exchange: Some("dlx".into()),
        ..Queue::new("orders")
    };
    let expected: Table = vec![
        ("x-queue-type".into(), "quorum".into()),
        ("x-dead-letter-exchange".into(), "dlx".into()),
    ];
    assert_eq!(queue.arguments(), expected);
    assert_eq!(Queue::new("orders").arguments(), Table::new());
}

#[test]
fn topic_binding_matches_by_words() {
    for (pattern, key, expected) in [
        ("#", "", true),
        ("a.#", "a", true),
        ("a.*.#", "a.b.c.d", true),
        ("a.*", "a", false),
        ("a.*", "a.b.c", false),
        ("a.b", "a.c", false),
        ("#.b", "a.c", false),
    ] {
        assert_eq!(matches_topic(pattern, key), expected, "{pattern} {key}");
    }
}

#[test]
fn streams_and_temporary_queues_are_not_durable() {
    let stream = Queue {
        kind: Some(QueueKind::Stream),
        ..Queue::new("log")
    };
    let transient = Queue {
        durable: false,
        ..Queue::new("fast")
    };
    assert!(Queue::new("orders").is_durable());
    assert!(!stream.is_durable() && !transient.is_durable() && !Queue::temporary().is_durable());
}

#[test]
fn binding_is_known_to_match_only_at_an_exchange_of_a_known_type() {
    let topology = |mode, kind: &str, key: &str| {
        let exchange = Exchange {
            kind: Some(kind.into()),
            ..Exchange::new("x")
        };
        let declared = Declarations {
            exchanges: vec![exchange],
            queues: Vec::new(),
            bindings: vec![Binding::new("x", "q", key)],
        };
        Topology::new(mode, declared)
    };
    for (mode, kind, key, expected) in [
        (TopologyMode::Declare, "topic", "a.*", Some(true)),
        (TopologyMode::Declare, "topic", "b.*", Some(false)),
        (TopologyMode::Declare, "topic", "#.b", None),
        (TopologyMode::Declare, "headers", "#", None),
        (TopologyMode::IfMissing, "topic", "a.b", Some(true)),
        (TopologyMode::IfMissing, "topic", "#", None),
        (TopologyMode::Passive, "topic", "#", Some(false)),
    ] {
        assert_eq!(
            topology(mode, kind, key).binds("x", "a.b"),
            expected,
            "{kind} {key}"
        );
    }
}

#[test]
fn only_a_default_queue_that_is_no_stream_gets_a_single_active_consumer() {
    use weida_engine::config::Diagnostics;
    use weida_engine::config::testing::section;

    use crate::amqp091::config::SourceConfig;

    for (is_default, keys, expected) in [
        (true, "", Some(true)),
        (true, "declare.type = 'quorum'", Some(true)),
        (
            true,
            "declare.arguments.x-single-active-consumer = false",
            Some(false),
        ),
        (true, "declare.type = 'stream'", None),
        (true, "declare.arguments.x-queue-type = 'stream'", None),
        (true, "start = 'first'", None),
        (false, "", None),
    ] {
        let table = section(&format!("queue = 'q'\nexchange = 'x'\n{keys}"));
        let mut source: SourceConfig = table.parse(&mut Diagnostics::default()).unwrap();
        source.has_default_queue = is_default;
        let topology = source.topology();
        let argument = topology
            .queue("q")
            .unwrap()
            .arguments
            .get(SINGLE_ACTIVE_CONSUMER);
        assert_eq!(argument, expected.map(Argument::Bool).as_ref(), "{keys}");
    }
}
