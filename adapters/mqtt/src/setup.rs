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
            let command = mosquitto_command("mosquitto_pub", target);
            let payload = ClientTarget::PAYLOAD;
            Some(format!("{command} -m {payload} -q 1"))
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
        client: |target| Some(mosquitto_command("mosquitto_sub", target) + " -v"),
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

fn mosquitto_command(program: &str, target: &ClientTarget<'_>) -> String {
    let ClientTarget { host, port, .. } = target;
    let tls = if target.tls {
        " --tls-use-os-certs"
    } else {
        ""
    };
    let topic = shell_word(target.topic);
    let command = format!("{program} -h {host} -p {port}{tls}");
    let Some((user, password)) = target.login else {
        return format!("{command} -t {topic}");
    };
    // These clients read a password only from their arguments or from a file with their name. The
    // link keeps it off the disk, and `printf` is built into the shell.
    format!(
        "d=$(mktemp -d); ln -s /dev/stdin \"$d/{program}\"; printf \"%s %s\" -P {password} | \
         XDG_CONFIG_HOME=\"$d\" {command} -u {user} -t {topic}"
    )
}
