//! Describes ZeroMQ peers to the gateway's `init` and `bridge` commands.

use weida_engine::adapter::setup::{BrokerSetup, EndSetup, Field, JoinSetup, Question, UrlScheme};

pub(crate) const SETUP: BrokerSetup = BrokerSetup {
    name: "zmq",
    product: "ZeroMQ PUB or SUB socket",
    example: "tcp://HOST:PORT",
    schemes: &[UrlScheme {
        name: "tcp",
        written: "tcp",
        port: None,
        tls: false,
    }],
    has_path: false,
    has_login: false,
    greeting: None,
    broker_keys: |reads, _| {
        if reads {
            "pattern = \"sub\"\n"
        } else {
            "pattern = \"pub\"\n"
        }
    },
    source: EndSetup {
        keys: &[(Field::Topic, "topic")],
        required_fields: &[],
        complete: |_| {},
        questions: &[Question::new(
            Field::Topic,
            "Topic prefix to read (empty reads everything)",
        )],
        default: |_| &[],
        client: |_| None,
    },
    sink: EndSetup {
        keys: &[(Field::Topic, "topic")],
        required_fields: &[],
        complete: |_| {},
        questions: &[],
        default: |_| &[],
        client: |_| None,
    },
    join: JoinSetup {
        field: Field::Topic,
        default: Some(""),
        supports_fan_out: true,
        topic_keys: &[],
        source_keys: &[],
        sink_keys: None,
        peer_keys: &[],
    },
    listener: None,
    clients: "",
};
