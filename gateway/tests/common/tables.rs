//! Parts of configurations.

use crate::common::routes::ANY_PEER;

pub(crate) const ACL_QUERY: &str = r##"
[[listener]]
name = "asked"
protocol = "weida"
bind = "127.0.0.1:0"
acl_query_path = "/may-i"
[[route]]
name = "events"
from = { listener = "mqtt", topic = "events/#" }
to = { weida = "/events", pattern = "publish" }
delivery = "at-most-once"
[[route]]
name = "secrets"
from = { listener = "mqtt", topic = "secrets/#" }
to = { weida = "/secrets", pattern = "publish" }
delivery = "at-most-once"
[[acl]]
principals = ["peer:*"]
listener = "asked"
subscribe = ["/events", "/not-there"]
"##;

pub(crate) fn receipt_route(url: &str, rest: &str) -> String {
    format!(
        r##"
[[route]]
name = "up"
from = {{ listener = "mqtt", topic = "plant/#" }}
to = {{ weida = "{url}", pattern = "push" }}
ack_on = "receipt"
{rest}
"##
    )
}

pub(crate) fn pull_route(rest: &str) -> String {
    format!(
        r#"
[[route]]
name = "down"
from = {{ weida = "/to-mqtt", pattern = "pull" }}
to = {{ listener = "mqtt", topic = "{{topic}}", qos = 1 }}
{rest}
{ANY_PEER}
"#
    )
}

pub(crate) fn reply_route(rest: &str) -> String {
    format!(
        r#"
[[route]]
name = "down"
from = {{ weida = "/devices", pattern = "reply" }}
to = {{ listener = "mqtt", topic = "rpc/{{topic}}", reply = "response-topic" }}
delivery = "at-most-once"
{rest}
{ANY_PEER}
"#
    )
}

pub(crate) fn remote_route(pattern: &str, url: &str, rest: &str) -> String {
    format!(
        r##"
[[route]]
name = "up"
from = {{ listener = "mqtt", topic = "plant/#" }}
to = {{ weida = "{url}", pattern = "{pattern}" }}
{rest}
"##
    )
}

pub(crate) fn socket(name: &str, pattern: &str, url: impl std::fmt::Display) -> String {
    format!("[[broker]]\nname = '{name}'\nprotocol = 'zmq'\npattern = '{pattern}'\nurl = '{url}'\n")
}

pub(crate) fn between_sockets(name: &str, from: &str, to: &str) -> String {
    let ends = format!("from = {{ socket = '{from}' }}\nto = {{ socket = '{to}' }}");
    format!("[[route]]\nname = '{name}'\nid = '{from}'\n{ends}\n")
}

pub(crate) const ENDS: &str = r##"
[gateway]
data_dir = "data"
[identity]
trust = ["sha256:abababababababababababababababababababababababababababababababab"]
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:7443"
[[listener]]
name = "amqp"
protocol = "amqp10"
bind = "127.0.0.1:5672"
auth = ["anonymous"]
[[listener]]
name = "clients"
protocol = "mqtt"
bind = "127.0.0.1:1883"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
listener = "clients"
publish = ["#"]
subscribe = ["#"]
[[listener]]
name = "web"
protocol = "http"
bind = "127.0.0.1:8080"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
listener = "web"
publish = ["#"]
[[broker]]
name = "hook"
url = "http://localhost"
[[broker]]
name = "mosquitto"
protocol = "mqtt"
url = "mqtt://localhost"
mqtt = { version = "5" }
[[broker]]
name = "rabbit"
protocol = "amqp091"
url = "amqp://localhost"
[[broker]]
name = "nats"
protocol = "nats"
url = "nats://localhost"
[[broker]]
name = "kafka"
url = "kafka://localhost"
[[broker]]
name = "pull"
protocol = "zmq"
url = "tcp://localhost:6000"
pattern = "pull"
[[broker]]
name = "push"
protocol = "zmq"
url = "tcp://localhost:6001"
pattern = "push"
[[acl]]
principals = ["anonymous"]
listener = "amqp"
publish = ["/in"]
subscribe = ["/out"]
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/in"]
[[route]]
name = "r"
"##;
