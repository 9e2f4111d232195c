//! The description of an HTTP server for `bridge --to`.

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
    name: "http",
    product: "HTTP server",
    example: "http://HOST/PATH",
    schemes: &[UrlScheme::plain("http", 80), UrlScheme::tls("https", 443)],
    has_path: true,
    has_login: true,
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
