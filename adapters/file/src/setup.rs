//! The description of a folder for `bridge --to`.

use weida_engine::adapter::setup::{BrokerSetup, EndSetup, Field, JoinSetup, UrlScheme};

const NO_END: EndSetup = EndSetup {
    keys: &[],
    required_fields: &[],
    complete: |_| {},
    questions: &[],
    default: |_| &[],
    client: |_| None,
};

pub(crate) const SETUP: BrokerSetup = BrokerSetup {
    name: "files",
    product: "archive folder",
    example: "file:///FOLDER",
    schemes: &[UrlScheme {
        name: "file",
        written: "file",
        port: None,
        tls: false,
    }],
    has_path: true,
    has_login: false,
    greeting: None,
    broker_keys: |_, _| "",
    source: NO_END,
    sink: EndSetup {
        keys: &[(Field::Topic, "path")],
        ..NO_END
    },
    join: JoinSetup {
        field: Field::Topic,
        default: None,
        supports_fan_out: false,
        topic_keys: &[],
        source_keys: &[],
        sink_keys: None,
        peer_keys: &[],
    },
    listener: None,
    clients: "",
};
