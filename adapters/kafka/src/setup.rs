//! Kafka-specific defaults, prompts and example commands for the `init` and `bridge` commands.

use weida_engine::adapter::setup::{
    BrokerSetup, ClientTarget, EndSetup, Field, Greeting, JoinSetup, Question, UrlScheme,
    shell_word, toml_string,
};

pub(crate) const SETUP: BrokerSetup = BrokerSetup {
    name: "kafka",
    product: "Kafka broker",
    example: "kafka://HOST",
    schemes: &[
        UrlScheme::plain("kafka", 9092),
        UrlScheme::tls("kafkas", 9093),
    ],
    has_path: false,
    has_login: true,
    // An `ApiVersions` request. The response starts with its length, which is below 64 KiB.
    greeting: Some(Greeting {
        request: b"\0\0\0\x0a\0\x12\0\0\0\0\0\x01\0\0",
        response: b"\0\0",
    }),
    broker_keys: |_, _| "",
    source: EndSetup {
        keys: &[(Field::Topic, "topic")],
        required_fields: &[Field::Topic],
        complete: |_| {},
        questions: &[Question::new(Field::Topic, "Topic to read, such as orders")],
        default: |_| &[],
        client: |target| {
            let payload = ClientTarget::PAYLOAD;
            Some(format!("echo {payload} | {}", command(target, "-P")?))
        },
    },
    sink: EndSetup {
        keys: &[(Field::Topic, "topic")],
        required_fields: &[Field::Topic],
        complete: |_| {},
        questions: &[Question::new(
            Field::Topic,
            "Topic to write to, such as readings (it must exist)",
        )],
        default: |_| &[],
        client: |target| command(target, "-C"),
    },
    join: JoinSetup {
        field: Field::Topic,
        default: None,
        supports_fan_out: true,
        topic_keys: &["restore_topic = true"],
        source_keys: &[],
        sink_keys: Some(|topic| vec![format!("topic = {}", toml_string(topic))]),
        peer_keys: &[],
    },
    listener: None,
    clients: "https://github.com/edenhill/kcat",
};

/// Returns a `kcat` command, except for a login, whose mechanism is not known yet.
fn command(target: &ClientTarget<'_>, mode: &str) -> Option<String> {
    if target.login.is_some() || target.topic.is_empty() {
        return None;
    }
    let address = target.url.split_once("://")?.1;
    let address = if address.ends_with(&format!(":{}", target.port)) {
        shell_word(address)
    } else {
        shell_word(&format!("{address}:{}", target.port))
    };
    let tls = if target.tls {
        " -X security.protocol=ssl"
    } else {
        ""
    };
    let topic = shell_word(target.topic);
    Some(format!("kcat {mode} -b {address}{tls} -t {topic}"))
}
