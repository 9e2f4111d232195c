//! How the `init` and `bridge` commands describe an AMQP broker.

use weida_engine::adapter::setup::{
    BrokerSetup, ClientTarget, EndSetup, Field, Greeting, JoinSetup, Question, UrlScheme,
    shell_word, toml_string,
};

/// The topic exchange that every AMQP 0-9-1 broker has.
const TOPIC_EXCHANGE: &str = "amq.topic";

const KEYS: &[(Field, &str)] = &[
    (Field::Queue, "queue"),
    (Field::Exchange, "exchange"),
    (Field::Topic, "topic"),
];

pub(crate) const AMQP091: BrokerSetup = BrokerSetup {
    name: "amqp",
    product: "RabbitMQ broker",
    example: "amqp://HOST[/VHOST]",
    schemes: &[
        UrlScheme::plain("amqp", 5672),
        UrlScheme::tls("amqps", 5671),
    ],
    has_path: true,
    has_login: true,
    // The protocol header, and a method frame on channel 0.
    greeting: Some(Greeting {
        request: b"AMQP\x00\x00\x09\x01",
        response: b"\x01\x00\x00",
    }),
    broker_keys: |_, _| "",
    source: EndSetup {
        keys: KEYS,
        required_fields: &[Field::Topic, Field::Queue, Field::Exchange],
        complete: |selection| {
            if selection.get(Field::Topic).is_some() {
                selection.set_default(Field::Exchange, TOPIC_EXCHANGE);
            } else if selection.get(Field::Exchange).is_some() {
                selection.set_default(Field::Topic, "#");
            }
        },
        questions: &[
            Question {
                field: Field::Queue,
                text: "Queue to read (empty to subscribe to an exchange)",
                is_final: true,
            },
            Question::new(Field::Exchange, "Exchange (empty for amq.topic)"),
            Question::new(
                Field::Topic,
                "Routing key pattern, such as plant.# (# reads everything)",
            ),
        ],
        default: |_| &[(Field::Topic, "#")],
        client: |target| {
            let destination = match target.selection.get(Field::Exchange) {
                Some(exchange) => exchange_options(exchange, target),
                None => format!("-r {}", shell_word(target.selection.get(Field::Queue)?)),
            };
            let server = server_options(target)?;
            let payload = ClientTarget::PAYLOAD;
            Some(format!("amqp-publish {server} {destination} -b {payload}"))
        },
    },
    sink: EndSetup {
        keys: KEYS,
        required_fields: &[],
        complete: |selection| {
            if selection.get(Field::Queue).is_none() {
                selection.set_default(Field::Exchange, TOPIC_EXCHANGE);
            }
        },
        questions: &[
            Question {
                field: Field::Exchange,
                text: "Exchange to publish to, such as amq.topic (empty to fill a queue)",
                is_final: true,
            },
            Question::new(Field::Queue, "Queue to fill, created if it is missing"),
        ],
        // An exchange discards messages until a queue is bound to it.
        default: |_| &[(Field::Queue, "readings")],
        client: |target| {
            let destination = match target.selection.get(Field::Queue) {
                Some(queue) => format!("-q {}", shell_word(queue)),
                None => exchange_options(target.selection.get(Field::Exchange)?, target),
            };
            let server = server_options(target)?;
            Some(format!("amqp-consume {server} {destination} -c 1 cat"))
        },
    },
    join: JoinSetup {
        field: Field::Exchange,
        default: Some(TOPIC_EXCHANGE),
        supports_fan_out: true,
        // Used only for routes to the gateway's subscribers. A durable queue would fill up while
        // there are none.
        topic_keys: &[],
        source_keys: &["declare = { exclusive = true }"],
        sink_keys: Some(|exchange| {
            let exchange = format!("exchange = {}", toml_string(exchange));
            vec![exchange, "mandatory = false".to_owned()]
        }),
        // The default exchange delivers to the queue that the topic names.
        peer_keys: &["exchange = \"\""],
    },
    listener: None,
    clients: "the package amqp-tools",
};

pub(crate) const AMQP10: BrokerSetup = BrokerSetup {
    name: "amqp10",
    product: "AMQP 1.0 broker",
    example: "amqp10://HOST",
    schemes: &[
        UrlScheme {
            written: "amqp",
            ..UrlScheme::plain("amqp10", 5672)
        },
        UrlScheme {
            written: "amqps",
            ..UrlScheme::tls("amqp10s", 5671)
        },
    ],
    has_path: true,
    has_login: true,
    greeting: None,
    broker_keys: |_, _| "protocol = \"amqp10\"\n",
    source: NODE,
    sink: NODE,
    join: JoinSetup {
        field: Field::Queue,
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

const NODE: EndSetup = EndSetup {
    keys: &[(Field::Queue, "address")],
    required_fields: &[Field::Queue],
    complete: |_| {},
    questions: &[Question::new(
        Field::Queue,
        "Existing queue, or an address that starts with /",
    )],
    default: |_| &[],
    client: |_| None,
};

/// Returns `None` for a login other than `guest`, which is the default of amqp-tools. They take a
/// password only as an argument.
fn server_options(target: &ClientTarget<'_>) -> Option<String> {
    if target.login.is_some_and(|(user, _)| user != "guest") {
        return None;
    }
    let tls = if target.tls { " --ssl" } else { "" };
    let vhost = target.url.splitn(4, '/').nth(3);
    let vhost = vhost.map(|vhost| format!(" --vhost {}", shell_word(&vhost.replace("%2F", "/"))));
    let host = target.host;
    let port = target.port;
    let vhost = vhost.unwrap_or_default();
    Some(format!("--server {host} --port {port}{tls}{vhost}"))
}

fn exchange_options(exchange: &str, target: &ClientTarget<'_>) -> String {
    format!(
        "-e {} -r {}",
        shell_word(exchange),
        shell_word(target.topic)
    )
}
