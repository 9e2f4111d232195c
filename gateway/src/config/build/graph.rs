//! Cycles of the route graph that a message could run around in. `[gateway.md 8.2, rule 1]`
//!
//! Nodes are listener groups, brokers and paths bound here; a route is an edge. An edge can follow another when what the first one
//! writes may be what the second one reads.

use weida_amqp::AMQP;
use weida_amqp::amqp091::{Bound, Topology};
use weida_bridge::names::{Space, WEIDA};
use weida_mqtt::client::VersionChoice;

use super::super::report::Report;
use super::super::valid::{
    Bind, Broker, BrokerEnd, End, ForeignEnd, ListenKind, Location, NatsEnd, WeidaEnd, ZmqListen,
};
use super::broker::named;
use super::listen::Built;
use super::route::BuiltRoute;

/// One level of a pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Level {
    Is(String),
    Any,
    Rest,
}

struct Edge<'a> {
    route: &'a BuiltRoute,
    from: Location,
    reads: Vec<Level>,
    to: Location,
    writes: Vec<Level>,
}

pub(super) fn cycles(
    listen: &[Built],
    brokers: &[Broker],
    routes: &[BuiltRoute],
    report: &mut Report,
) {
    let edges = routes
        .iter()
        .map(|route| edge(route, routes, listen, brokers));
    let edges: Vec<Edge<'_>> = edges.collect();
    let mut told: Vec<Vec<usize>> = Vec::new();
    for start in 0..edges.len() {
        let mut path = vec![start];
        walk(&edges, &mut path, &mut told);
    }
    echoes(&edges, brokers, report);
    for cycle in told {
        // What a broker does with a message is its own affair, unless the configuration says it.
        let is_open = |(one, next): (&usize, &usize)| {
            matches!(edges[*one].to, Location::Broker(_)) && !feeds(&edges[*one], &edges[*next])
        };
        if cycle.iter().any(|index| edges[*index].route.allow_cycle)
            || cycle.iter().zip(cycle.iter().cycle().skip(1)).any(is_open)
        {
            continue;
        }
        let names: Vec<&str> = cycle
            .iter()
            .map(|index| edges[*index].route.config.route.id.as_str())
            .collect();
        let last = edges[*cycle.iter().max().unwrap_or(&0)].route;
        let message = format!(
            "messages would run in a circle: {} -> {}",
            names.join(" -> "),
            names[0]
        );
        let help = "make the names disjoint, or say `allow_cycle = true` on one of them (`max_hops` then ends it)";
        report.error("E039", &last.at, &last.path, message, help.to_owned());
    }
}

/// Whether one route is known to write into the AMQP queue that another reads at the same broker. `[amqp 15]`
fn feeds(writer: &Edge<'_>, reader: &Edge<'_>) -> bool {
    let (to, from) = (&writer.route.config.to, &reader.route.config.from);
    let (to, from) = match (to.foreign(), from.foreign()) {
        (Some(ForeignEnd::Node(to)), Some(ForeignEnd::Node(from))) => {
            return to.address == from.address;
        }
        (Some(ForeignEnd::Exchange(to)), Some(ForeignEnd::Queue(from))) => (to, from),
        _ => return false,
    };
    if to.exchange.is_empty() {
        return *writer.route.template == *from.queue;
    }
    let topologies = [&*to.topology, &*from.topology].into_iter();
    let mut bindings = topologies.flat_map(|it| match it {
        Topology::Declare(declared) => &declared.bindings[..],
        Topology::Passive | Topology::Off => &[],
    });
    bindings.any(|it| {
        *it.exchange == *to.exchange
            && matches!(&it.to, Bound::Queue(queue) if **queue == *from.queue)
            && meet(&writer.writes, &levels(&it.routing_key, &AMQP))
    })
}

/// Reports routes whose messages come back from an MQTT 3.1.1 broker without their loop marks. A
/// connection restores the marks only of the messages that it published itself.
fn echoes(edges: &[Edge<'_>], brokers: &[Broker], report: &mut Report) {
    for writer in edges {
        let Location::Broker(name) = &writer.to else {
            continue;
        };
        let client = named(brokers, name).and_then(Broker::mqtt);
        let marks = client
            .is_none_or(|client| client.version == VersionChoice::V5 || client.connections == 1);
        let reader = edges.iter().find(|reader| {
            follows(writer, reader) && !reader.route.allow_cycle && !writer.route.allow_cycle
        });
        let Some(reader) = reader.filter(|_| !marks) else {
            continue;
        };
        let message = format!(
            "what this route writes to `{name}` would come back through route `{}`: MQTT 3.1.1 can't mark it",
            reader.route.config.route.id
        );
        let help = "say `mqtt = { version = \"5\" }` in the broker, make the names disjoint, or remove `mqtt.connections`";
        report.error("E039", &writer.route.at, &writer.route.path, message, help);
    }
}

/// Depth first; every circle is told once, from its first route in file order.
fn walk(edges: &[Edge<'_>], path: &mut Vec<usize>, told: &mut Vec<Vec<usize>>) {
    // Longer circles than this need as many routes between the same two sides; the bound keeps the check quick.
    const LONGEST: usize = 6;
    let (Some(&first), Some(&last)) = (path.first(), path.last()) else {
        return;
    };
    for next in first..edges.len() {
        if !follows(&edges[last], &edges[next]) {
            continue;
        }
        if next == first {
            told.push(path.clone());
        } else if !path.contains(&next) && path.len() < LONGEST && told.len() < 64 {
            path.push(next);
            walk(edges, path, told);
            path.pop();
        }
    }
}

fn follows(one: &Edge<'_>, other: &Edge<'_>) -> bool {
    one.to.is(&other.from) && overlap(&one.writes, &other.reads)
}

fn edge<'a>(
    route: &'a BuiltRoute,
    routes: &[BuiltRoute],
    listen: &[Built],
    brokers: &[Broker],
) -> Edge<'a> {
    let config = &route.config;
    // Dead letters come from where their route reads.
    let read = match config.from.foreign() {
        Some(ForeignEnd::Letters(of)) => {
            let mut routes = routes.iter().map(|it| &it.config);
            let of = routes.find(|it| it.route.id.as_str() == &**of);
            of.map_or(&config.from, |it| &it.from)
        }
        _ => &config.from,
    };
    // Beginnings that are subscribed to are not looked at: a circle is told too often rather than too seldom.
    let reads = match read {
        End::Foreign(end) => match end.filter() {
            Some(filter) => levels(filter, end.space()),
            None => vec![Level::Rest],
        },
        End::Weida(WeidaEnd::Dial { filter, .. }) => levels(filter.as_str(), &WEIDA),
        End::Weida(WeidaEnd::Bind { .. }) => vec![Level::Rest],
    };
    let space = config.to.foreign().map_or(&WEIDA, ForeignEnd::space);
    Edge {
        route,
        from: location(read, listen, brokers),
        to: location(&config.to, listen, brokers),
        writes: written(&route.template, &reads, space),
        reads,
    }
}

pub(super) fn location(end: &End, listen: &[Built], brokers: &[Broker]) -> Location {
    match end {
        End::Foreign(ForeignEnd::Mqtt(mqtt)) => listen
            .iter()
            .find_map(|it| match &it.listen.kind {
                ListenKind::Mqtt(kind) if it.listen.name == mqtt.listen => {
                    // Two tenants never meet, whatever their groups are called.
                    let tenant = it.listen.tenant.as_deref().unwrap_or_default();
                    Some(format!("{tenant}/{}", kind.group))
                }
                ListenKind::Mqtt(_)
                | ListenKind::Weida(_)
                | ListenKind::Zmq(_)
                | ListenKind::Amqp(_) => None,
            })
            .map_or(Location::Elsewhere, Location::Group),
        End::Foreign(
            ForeignEnd::Broker(BrokerEnd { broker, .. }) | ForeignEnd::Nats(NatsEnd { broker, .. }),
        ) => Location::Broker(broker.to_string()),
        End::Foreign(ForeignEnd::Letters(_)) => Location::Elsewhere,
        End::Foreign(ForeignEnd::Queue(end)) => Location::Broker(end.broker.to_string()),
        End::Foreign(ForeignEnd::Exchange(end)) => Location::Broker(end.broker.to_string()),
        End::Foreign(ForeignEnd::Node(end)) => Location::Broker(end.broker.to_string()),
        // What clients read at an address does not come back from one that they send to.
        End::Foreign(ForeignEnd::Address(_)) => Location::Elsewhere,
        End::Foreign(ForeignEnd::Zmq(end)) => {
            Location::Socket(meeting(&end.socket, listen, brokers))
        }
        End::Weida(WeidaEnd::Bind { path }) => Location::Path(path.as_str().to_owned()),
        End::Weida(WeidaEnd::Dial { address, .. })
            if is_own(&address.host, address.port, listen) =>
        {
            Location::Path(address.path.clone())
        }
        End::Weida(WeidaEnd::Dial { .. }) => Location::Elsewhere,
    }
}

/// What a ZeroMQ socket is called where messages meet: a socket that dials a listener of ours is on the other side of it.
fn meeting(socket: &str, listen: &[Built], brokers: &[Broker]) -> String {
    let listeners = || {
        listen.iter().filter_map(|it| match &it.listen.kind {
            ListenKind::Zmq(zmq) => Some((&it.listen.name, &**zmq)),
            ListenKind::Weida(_) | ListenKind::Mqtt(_) | ListenKind::Amqp(_) => None,
        })
    };
    let is_at = |zmq: &ZmqListen, endpoint: &str| {
        zmq.at.iter().any(|at| match at {
            Bind::Ip(at) => {
                let dialled = endpoint.strip_prefix("tcp://");
                let dialled = dialled.and_then(|it| it.rsplit_once(':'));
                dialled.is_some_and(|(host, port)| {
                    let ip = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
                    let local = host == "localhost" || ip.as_ref().is_ok_and(|ip| ip.is_loopback());
                    port == at.port().to_string() && (local || ip.is_ok_and(|ip| ip == at.ip()))
                })
            }
            Bind::Unix(path) => endpoint.strip_prefix("ipc://") == path.to_str(),
        })
    };
    let dialled = named(brokers, socket).and_then(Broker::zmq);
    let own = dialled.and_then(|dialled| {
        let mut listeners = listeners();
        listeners.find(|(_, zmq)| dialled.connect.iter().any(|it| is_at(zmq, it)))
    });
    own.map_or(socket, |(name, _)| name).to_owned()
}

/// Whether an address is one of our own bindings, as far as the text tells.
fn is_own(host: &str, port: Option<u16>, listen: &[Built]) -> bool {
    let port = port.unwrap_or(weida_core::DEFAULT_PORT);
    let ip: Option<std::net::IpAddr> = host.parse().ok();
    let local = host == "localhost" || ip.is_some_and(|ip| ip.is_loopback());
    listen.iter().any(|it| match &it.listen.kind {
        ListenKind::Weida(weida) => {
            weida.bind.port() == port
                && (Some(weida.bind.ip()) == ip
                    || (local
                        && (weida.bind.ip().is_loopback() || weida.bind.ip().is_unspecified())))
        }
        ListenKind::Mqtt(_) | ListenKind::Zmq(_) | ListenKind::Amqp(_) => false,
    })
}

/// A filter as levels; literal levels are decoded, so that both spaces compare.
fn levels(filter: &str, space: &Space) -> Vec<Level> {
    let [one, rest] = space.wildcards();
    space
        .split(filter)
        .map(|level| match level {
            level if Some(level) == rest => Level::Rest,
            level if Some(level) == one => Level::Any,
            level => {
                let mut decoded = String::new();
                space.decode(level, &mut decoded);
                Level::Is(decoded)
            }
        })
        .collect()
}

/// What a template may write, given what its source reads. Unknown parts widen, they never narrow.
fn written(template: &str, reads: &[Level], space: &Space) -> Vec<Level> {
    let mut out = Vec::new();
    for segment in template.split(space.separator()) {
        match segment {
            "{topic}" => out.extend(reads.iter().cloned()),
            "{rest}" => out.push(Level::Rest),
            text if text.contains('{') => out.push(Level::Any),
            text => {
                let mut decoded = String::new();
                space.decode(text, &mut decoded);
                out.push(Level::Is(decoded));
            }
        }
    }
    if let Some(at) = out.iter().position(|level| *level == Level::Rest) {
        out.truncate(at + 1);
    }
    out
}

/// Whether some name matches both patterns. `[MQTT5 4.7.2]`: a wildcard at the start never takes a name that starts with `$`.
fn overlap(a: &[Level], b: &[Level]) -> bool {
    let system =
        |level: Option<&Level>| matches!(level, Some(Level::Is(text)) if text.starts_with('$'));
    let wild = |level: Option<&Level>| matches!(level, Some(Level::Any | Level::Rest));
    if (system(a.first()) && wild(b.first())) || (system(b.first()) && wild(a.first())) {
        return false;
    }
    meet(a, b)
}

fn meet(a: &[Level], b: &[Level]) -> bool {
    match (a, b) {
        ([Level::Rest, ..], _) | (_, [Level::Rest, ..]) => true,
        ([], []) => true,
        ([], _) | (_, []) => false,
        ([Level::Is(x), a @ ..], [Level::Is(y), b @ ..]) => x == y && meet(a, b),
        ([_, a @ ..], [_, b @ ..]) => meet(a, b),
    }
}

#[cfg(test)]
mod tests {
    use weida_mqtt::MQTT;

    use super::*;

    fn mqtt(filter: &str) -> Vec<Level> {
        levels(filter, &MQTT)
    }

    #[test]
    fn overlap_is_symmetric_and_exact() {
        for (a, b, expected) in [
            ("#", "a/b", true),
            ("a/#", "a", true),
            ("a/#", "b/#", false),
            ("+/b", "a/+", true),
            ("a/+", "a", false),
            ("a/+/c", "a/b/d", false),
            ("#", "$SYS/x", false),
            ("+/x", "$SYS/x", false),
            ("$SYS/#", "$SYS/x", true),
        ] {
            assert_eq!(overlap(&mqtt(a), &mqtt(b)), expected, "{a} {b}");
            assert_eq!(overlap(&mqtt(b), &mqtt(a)), expected, "{b} {a}");
        }
    }

    #[test]
    fn names_of_both_spaces_compare_decoded() {
        assert!(overlap(&mqtt("v1.0/x"), &levels("v1%2E0.x", &WEIDA)));
    }

    #[test]
    fn a_template_writes_what_its_source_reads() {
        let reads = levels("plant.*.#", &WEIDA);
        assert_eq!(written("{topic}", &reads, &MQTT), reads);
        assert_eq!(written("out/{1}/{rest}", &reads, &MQTT), mqtt("out/+/#"));
        assert_eq!(written("out/x{1}y", &reads, &MQTT), mqtt("out/+"));
    }
}
