//! What `init` says to try: a subscriber at the gateway, and a message for it.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use super::broker::{Broker, Kind};
use super::container::{Container, NAME};
use super::file::{CLIENTS, Plan, TOKEN_FILE};

/// The commands for the first that the gateway joins. `weida` is how peers dial it, without a path.
pub(super) fn commands(plan: &Plan, weida: &str) -> String {
    let (name, publish) = match (plan.brokers.first(), plan.serve_mqtt.map(dialled)) {
        (Some(broker), _) => (broker.name.as_str(), publish(broker)),
        (None, Some(at)) => {
            let (host, port) = (at.ip().to_string(), at.port().to_string());
            (CLIENTS, Some(mosquitto_pub(&host, &port, "", "#")))
        }
        (None, None) => return String::new(),
    };
    let subscribe = format!("  weida sub --identity me.pem '{weida}/{name}'");
    match publish {
        Some(publish) => format!("{subscribe}\n  {publish}"),
        None => subscribe,
    }
}

/// All that is left to do for somebody who has a container engine and nothing else.
pub(super) fn with_an_engine(plan: &Plan, container: &Container, file: &Path) -> String {
    format!(
        "start the gateway from this directory:\n\n  {}\n\n{}{}\n\
         `docker exec {NAME} weida-gateway status` shows its status; `identity show` instead of `status` prints the addresses for weida peers",
        container.start(plan, file),
        crossing(plan, container).unwrap_or_default(),
        page(plan, file),
    )
}

/// Where the page is, and what opens it.
pub(super) fn page(plan: &Plan, file: &Path) -> String {
    let page = format!("the dashboard is at http://{}/", dialled(plan.admin));
    let token = file.with_file_name(TOKEN_FILE);
    match plan.has_token() {
        true => format!("{page} (log in with the token in {})", token.display()),
        false => page,
    }
}

/// What each command for this configuration begins with.
pub(super) fn gateway(file: &Path) -> String {
    format!("weida-gateway --config {}", word(&file.to_string_lossy()))
}

/// One word of a shell, whatever stands in it.
pub(super) fn word(text: &str) -> String {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "./-_".contains(it);
    match text.chars().all(is_plain) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// Where this machine reaches what is bound there.
pub(super) fn dialled(bind: SocketAddr) -> SocketAddr {
    match bind {
        _ if !bind.ip().is_unspecified() => bind,
        SocketAddr::V4(_) => (Ipv4Addr::LOCALHOST, bind.port()).into(),
        SocketAddr::V6(_) => (Ipv6Addr::LOCALHOST, bind.port()).into(),
    }
}

/// A reader at the gateway's MQTT listener, and a message for it: at a broker, where the same image has a client for one.
fn crossing(plan: &Plan, container: &Container) -> Option<String> {
    let at = dialled(plan.serve_mqtt?);
    let host = match container.is_apart() {
        true => NAME.to_owned(),
        false => at.ip().to_string(),
    };
    let (port, run) = (at.port().to_string(), container.clients());
    let at_broker = plan
        .brokers
        .iter()
        .find_map(publish)
        .filter(|_| !plan.weida_only);
    let publish = at_broker.unwrap_or_else(|| mosquitto_pub(&host, &port, "", "#"));
    Some(format!(
        "then subscribe on the gateway's MQTT listener (port {port}, no login) and publish from another terminal:\n\n  \
         {run} mosquitto_sub -h {host} -p {port} -t '#' -v\n  {run} {publish}\n\n"
    ))
}

/// Only MQTT has a client that everybody has.
fn publish(broker: &Broker) -> Option<String> {
    if broker.kind != Kind::Mqtt {
        return None;
    }
    let (host, port) = broker.host.rsplit_once(':')?;
    let mut more = String::new();
    if broker.url.starts_with("mqtts:") {
        more += " --tls-use-os-certs";
    }
    if let Some(user) = &broker.user {
        more += &format!(" -u {} -P PASSWORD", word(user));
    }
    let host = host.trim_matches(['[', ']']);
    Some(mosquitto_pub(host, port, &more, &broker.reads))
}

fn mosquitto_pub(host: &str, port: &str, more: &str, filter: &str) -> String {
    let topic = example(filter);
    format!("mosquitto_pub -h {host} -p {port}{more} -t '{topic}' -m 21.5 -q 1")
}

/// A topic that an MQTT filter selects.
fn example(filter: &str) -> String {
    let levels = filter.split('/').map(|level| match level {
        "#" if filter == "#" => "plant/7/temp",
        "#" => "temp",
        "+" => "7",
        level => level,
    });
    levels.collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_published_is_what_is_read() {
        for (filter, topic) in [
            ("#", "plant/7/temp"),
            ("plant/#", "plant/temp"),
            ("plant/+/set", "plant/7/set"),
            ("plant/7", "plant/7"),
        ] {
            assert_eq!(example(filter), topic);
        }
    }

    #[test]
    fn the_commands_reach_what_was_joined() {
        let said = |broker: &str| {
            let plan = Plan {
                brokers: vec![Broker::parse(broker).unwrap()],
                password_file: None,
                serve_mqtt: None,
                weida_only: false,
                weida: ([127, 0, 0, 1], 1).into(),
                admin: ([127, 0, 0, 1], 2).into(),
                data_dir: "data".into(),
                container: None,
            };
            commands(&plan, "weida://KEY@h:1")
        };
        assert_eq!(
            said("mqtts://gw@[::1]#a/#"),
            "  weida sub --identity me.pem 'weida://KEY@h:1/mqtt'\n  \
             mosquitto_pub -h ::1 -p 8883 --tls-use-os-certs -u gw -P PASSWORD -t 'a/temp' -m 21.5 -q 1"
        );
        assert_eq!(
            said("nats://h"),
            "  weida sub --identity me.pem 'weida://KEY@h:1/nats'"
        );
    }
}
