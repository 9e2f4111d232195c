//! MQTT defaults, prompts and example commands for the gateway's `init` and `bridge` commands.

use weida_engine::adapter::setup::{
    BrokerSetup, ClientTarget, EndSetup, Field, Greeting, JoinSetup, ListenerSetup, Question,
    UrlScheme, shell_word,
};

pub(crate) const SETUP: BrokerSetup = BrokerSetup {
    name: "mqtt",
    product: "MQTT broker",
    example: "mqtt://HOST",
    schemes: &[
        UrlScheme::plain("mqtt", 1883),
        UrlScheme::tls("mqtts", 8883),
    ],
    has_path: false,
    has_login: true,
    // An MQTT 3.1.1 CONNECT for a clean session without a client ID, and any CONNACK.
    greeting: Some(Greeting {
        request: b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x05\x00\x00",
        response: b"\x20",
    }),
    // Loop detection needs the user properties of MQTT 5.
    broker_keys: |reads, writes| {
        if reads && writes {
            "mqtt = { version = \"5\" }\n"
        } else {
            ""
        }
    },
    source: EndSetup {
        keys: &[(Field::Topic, "topic")],
        required_fields: &[Field::Topic],
        complete: |_| {},
        questions: &[Question::new(
            Field::Topic,
            "Topic filter to read, such as plant/# (# reads everything)",
        )],
        default: |is_one_broker| {
            if is_one_broker {
                &[(Field::Topic, "plant/#")]
            } else {
                &[(Field::Topic, "#")]
            }
        },
        client: |target| {
            let options = mosquitto_options(target);
            let payload = ClientTarget::PAYLOAD;
            Some(format!("mosquitto_pub {options} -m {payload} -q 1"))
        },
    },
    sink: EndSetup {
        keys: &[(Field::Topic, "topic")],
        required_fields: &[],
        complete: |_| {},
        questions: &[Question::new(
            Field::Topic,
            "Topic to publish to, such as site/{topic} ({topic} is each message's own)",
        )],
        default: |is_one_broker| {
            if is_one_broker {
                &[(Field::Topic, "copy/{topic}")]
            } else {
                &[]
            }
        },
        client: |target| Some(format!("mosquitto_sub {} -v", mosquitto_options(target))),
    },
    join: JoinSetup {
        field: Field::Topic,
        default: Some("#"),
        supports_fan_out: true,
        topic_keys: &[],
        source_keys: &[],
        sink_keys: Some(|_| Vec::new()),
        peer_keys: &[],
    },
    listener: Some(ListenerSetup {
        flag: "serve-mqtt",
        port: 1884,
        client_image: "eclipse-mosquitto:2",
    }),
    clients: "the package mosquitto-clients",
};

fn mosquitto_options(target: &ClientTarget<'_>) -> String {
    let ClientTarget { host, port, .. } = target;
    let tls = if target.tls {
        " --tls-use-os-certs"
    } else {
        ""
    };
    let login = target.login_flags("-u", "-P");
    let topic = shell_word(target.topic);
    format!("-h {host} -p {port}{tls}{login} -t {topic}")
}
