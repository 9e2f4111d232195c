//! NATS-specific defaults, prompts and example commands for the `init` and `bridge` commands.

use weida_engine::adapter::setup::{
    BrokerSetup, ClientTarget, EndSetup, Field, Greeting, JoinSetup, Question, UrlScheme,
    shell_word,
};

pub(crate) const SETUP: BrokerSetup = BrokerSetup {
    name: "nats",
    product: "NATS server",
    example: "nats://HOST",
    schemes: &[UrlScheme::plain("nats", 4222), UrlScheme::tls("tls", 4222)],
    has_path: false,
    has_login: true,
    greeting: Some(Greeting {
        request: b"",
        response: b"INFO ",
    }),
    broker_keys: |_, _| "",
    source: EndSetup {
        keys: &[(Field::Stream, "stream"), (Field::Topic, "subject")],
        required_fields: &[Field::Topic, Field::Stream],
        complete: |_| {},
        questions: &[
            Question::new(Field::Topic, "Subject to read (> reads a whole stream)"),
            Question::new(
                Field::Stream,
                "JetStream stream that stores it (empty for core NATS, which can lose messages)",
            ),
        ],
        default: |_| &[(Field::Topic, "plant.>")],
        client: |target| {
            // The subjects of a stream are unknown.
            target.selection.get(Field::Topic)?;
            Some(command(target, "pub") + " " + ClientTarget::PAYLOAD)
        },
    },
    sink: EndSetup {
        keys: &[(Field::Stream, "expect_stream"), (Field::Topic, "subject")],
        required_fields: &[],
        complete: |_| {},
        questions: &[Question::new(
            Field::Stream,
            "JetStream stream that stores the messages (empty for core NATS, which can lose them)",
        )],
        default: |is_one_broker| {
            if is_one_broker {
                &[(Field::Topic, "copy.{topic}")]
            } else {
                &[]
            }
        },
        client: |target| Some(command(target, "sub")),
    },
    join: JoinSetup {
        field: Field::Topic,
        // `>` would include the replies to all requests.
        default: Some("weida.>"),
        supports_fan_out: true,
        topic_keys: &[],
        source_keys: &[],
        sink_keys: Some(|_| Vec::new()),
        peer_keys: &[],
    },
    listener: None,
    clients: "https://github.com/nats-io/natscli",
};

fn command(target: &ClientTarget<'_>, verb: &str) -> String {
    let url = shell_word(target.url);
    let subject = shell_word(target.topic);
    match target.login {
        Some((user, password)) => {
            format!("NATS_PASSWORD={password} nats -s {url} --user {user} {verb} {subject}")
        }
        None => format!("nats -s {url} {verb} {subject}"),
    }
}
