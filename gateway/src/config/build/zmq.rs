//! ZeroMQ sockets: `[[listen]]` binds them, `[[broker]]` connects them. `[zmq 11, 17.2, 17.5]`

mod security;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use weida_core::MAX_SOCKET_PATH_BYTES;
use weida_zmq::Keepalive;
use weida_zmq::bridge::config::check_endpoint;

use super::super::report::{Report, nearest};
use super::super::valid::{
    Bind, Limits, ListenKind, SocketOptions, SocketPattern, ZmqListen, ZmqSocket,
};
use super::view::{Text, View};
use super::{Folder, broker, memory, useless};

/// Most peers of a listener that says nothing, whatever the memory.
const MAX_PEERS: usize = 4096;
/// Fewest, so that a small machine still serves somebody.
const MIN_PEERS: usize = 16;
/// Octets queued per peer and direction; the library's own default is made for few peers.
const QUEUE_BYTES: usize = 1024 * 1024;

/// One `[[listen]]` with `protocol = "zmq"`.
pub(super) fn listener(
    view: &View<'_>,
    folder: &Folder<'_>,
    inline_secrets: bool,
    limits: &Limits,
    report: &mut Report,
) -> Option<ListenKind> {
    let pattern = pattern(view, report);
    let own = view.table_or_empty("zmq");
    let places: Vec<(String, Bind)> = view
        .texts("bind")
        .into_iter()
        .filter_map(|text| bound(text, &view.key_path("bind"), folder, report))
        .collect();
    if view.has("bind") && view.texts("bind").is_empty() {
        let help = "`bind = \"tcp://127.0.0.1:5555\"`";
        let path = view.key_path("bind");
        report.error("E020", view.at("bind"), &path, "`bind` is empty", help);
    }
    let connect = dialled(&own, "connect", folder, report);
    let (endpoints, at): (Vec<String>, Vec<Bind>) = places.into_iter().unzip();
    let auth = security::listener(view, &at, folder, inline_secrets, report);
    let pattern = pattern?;
    let mut options = options(&own, pattern, report);
    options.refuse_hold_down = own.duration("refuse_hold_down");
    options.handshake_ivl = view
        .duration("handshake_timeout")
        .unwrap_or(options.handshake_ivl);
    let max_message_bytes = view
        .bytes("max_message_bytes")
        .unwrap_or(limits.max_message_bytes);
    let mut socket = ZmqSocket {
        pattern,
        bind: endpoints,
        connect,
        options,
        max_message_bytes,
    };
    socket.options.max_peers = view
        .int("max_sessions")
        .unwrap_or_else(|| usual_peers(&socket, limits));
    let (auth, at) = (auth?, Some(at).filter(|at| !at.is_empty())?);
    Some(ListenKind::Zmq(Box::new(ZmqListen { socket, at, auth })))
}

/// What an eighth of the memory can bear.
fn usual_peers(socket: &ZmqSocket, limits: &Limits) -> usize {
    let share = memory::machine_memory().map_or(u64::MAX, |memory| memory / 8);
    let peers = usize::try_from(share / memory::peer_bytes(socket)).unwrap_or(usize::MAX);
    peers.clamp(MIN_PEERS, MAX_PEERS).min(limits.max_sessions)
}

/// One `[[broker]]` with `protocol = "zmq"`.
pub(super) fn broker(
    view: &View<'_>,
    context: &broker::Context<'_>,
    report: &mut Report,
) -> Option<ZmqSocket> {
    let pattern = pattern(view, report);
    let own = view.table_or_empty("zmq");
    if !view.has("url") {
        let help = "the address: `url = \"tcp://127.0.0.1:5555\"`";
        view.need("url", help, report);
    }
    let connect = dialled(view, "url", context.folder, report);
    if view.has("url") && view.texts("url").is_empty() {
        let help = "`url = \"tcp://127.0.0.1:5555\"`";
        let path = view.key_path("url");
        let message = "`url` names no address";
        report.error("E044", view.at("url"), &path, message, help);
    }
    let bind = own
        .texts("bind")
        .into_iter()
        .filter_map(|text| bound(text, &own.key_path("bind"), context.folder, report))
        .map(|(endpoint, _)| endpoint)
        .collect();
    let security = security::broker(view, &connect, context, report);
    let reconnect = view.table_or_empty("reconnect");
    if reconnect.has("jitter") {
        useless(&reconnect, "jitter", "a ZeroMQ socket", report);
    }
    let pattern = pattern?;
    let mut options = options(&own, pattern, report);
    options.security = security?;
    let min = reconnect
        .duration("min")
        .unwrap_or(Duration::from_millis(200));
    let max = reconnect.duration("max").unwrap_or(Duration::from_secs(30));
    options.reconnect_ivl = Some(min);
    options.reconnect_ivl_max = max.max(min);
    options.connect_timeout = view
        .duration("connect_timeout")
        .unwrap_or(Duration::from_secs(10));
    if let Some(id) = own.text("routing_id") {
        if id.text.is_empty() || id.text.len() > 255 || id.text.starts_with('\0') {
            let message = "a routing id has 1 to 255 bytes, the first of which is not 0";
            let path = own.key_path("routing_id");
            report.error("E011", id.at, &path, message, "choose another one");
        }
        options.routing_id = Some(id.text.to_owned().into());
    }
    options.probe_router = own.bool("probe_router").unwrap_or(false);
    Some(ZmqSocket {
        pattern,
        bind,
        connect: Some(connect).filter(|it| !it.is_empty())?,
        options,
        max_message_bytes: context.limits.max_message_bytes,
    })
}

fn pattern(view: &View<'_>, report: &mut Report) -> Option<SocketPattern> {
    let what = "what the socket here is: `pattern = \"pull\"`";
    let word = view.need("pattern", what, report)?;
    SocketPattern::parse(word.text)
}

/// Reads `tcp://HOST:PORT` or `ipc://PATH` to accept peers at: the endpoint as the socket takes it, and its address.
fn bound(
    text: Text<'_>,
    path: &str,
    folder: &Folder<'_>,
    report: &mut Report,
) -> Option<(String, Bind)> {
    let place = if let Some(address) = text.text.strip_prefix("tcp://") {
        tcp(address)
    } else {
        let file = text.text.strip_prefix("ipc://");
        file.and_then(|file| ipc(file, folder))
            .map(|file| (format!("ipc://{file}"), Bind::Unix(file.into())))
    };
    if place.is_none() {
        let message = format!("{:?} is no endpoint to bind", text.text);
        let help = "`tcp://127.0.0.1:5555`, `tcp://*:5555`, `ipc:///run/weida/jobs.sock`; host names are not looked up here";
        report.error("E020", text.at, path, message, help);
    }
    place
}

fn tcp(address: &str) -> Option<(String, Bind)> {
    let (host, port) = address.rsplit_once(':')?;
    let port: u16 = if port == "*" { 0 } else { port.parse().ok()? };
    if host == "*" {
        let any = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port);
        return Some((format!("tcp://*:{port}"), Bind::Ip(any)));
    }
    let at: SocketAddr = match host {
        "localhost" => SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port),
        host => format!("{host}:{port}").parse().ok()?,
    };
    Some((format!("tcp://{at}"), Bind::Ip(at)))
}

/// The path of a socket file from the folder of the configuration; an abstract name (`@NAME`) stays.
fn ipc(file: &str, folder: &Folder<'_>) -> Option<String> {
    if file.is_empty() || file == "*" || file.len() > MAX_SOCKET_PATH_BYTES {
        return None;
    }
    if file.starts_with('@') {
        return Some(file.to_owned());
    }
    let whole = folder.path(file).to_str()?.to_owned();
    (whole.len() <= MAX_SOCKET_PATH_BYTES).then_some(whole)
}

/// Endpoints to connect to.
fn dialled(view: &View<'_>, key: &str, folder: &Folder<'_>, report: &mut Report) -> Vec<String> {
    let mut endpoints = Vec::new();
    for text in view.texts(key) {
        let endpoint = match text.text.strip_prefix("ipc://") {
            Some(file) => ipc(file, folder).map(|file| format!("ipc://{file}")),
            None => Some(text.text.to_owned()),
        };
        let good = endpoint.filter(|it| check_endpoint(it).is_ok());
        if good.is_none() {
            let message = format!("{:?} is no endpoint to connect to", text.text);
            let help = "`tcp://HOST:PORT` or `ipc://PATH`";
            report.error("E044", text.at, &view.key_path(key), message, help);
        }
        endpoints.extend(good);
    }
    endpoints
}

/// The options of the library that a file can set, by their names.
fn options(own: &View<'_>, pattern: SocketPattern, report: &mut Report) -> SocketOptions {
    let asks = matches!(pattern, SocketPattern::Dealer | SocketPattern::Req);
    let publishes = matches!(pattern, SocketPattern::Pub | SocketPattern::XPub);
    for (key, fits) in [
        ("routing_id", asks),
        ("probe_router", asks),
        ("refuse_hold_down", publishes),
    ] {
        if own.has(key) && !fits {
            useless(own, key, &format!("`{}`", pattern.as_str()), report);
        }
    }
    let mut options = SocketOptions::default();
    options.send_hwm = own.int("sndhwm").unwrap_or(options.send_hwm);
    options.recv_hwm = own.int("rcvhwm").unwrap_or(options.recv_hwm);
    options.queue_bytes = own.bytes("queue_bytes").unwrap_or(QUEUE_BYTES);
    options.linger = own.duration("linger").unwrap_or(options.linger);
    // A libzmq peer at its high-water mark stops reading, so it answers no pings although it is
    // alive. Sockets that can fill a peer's queue rely on TCP keepalive instead.
    let fills_peer = matches!(
        pattern,
        SocketPattern::Pub | SocketPattern::XPub | SocketPattern::Push
    );
    let heartbeat = Duration::from_secs(if fills_peer { 0 } else { 10 });
    options.heartbeat_ivl = own.duration("heartbeat_ivl").unwrap_or(heartbeat);
    options.heartbeat_timeout = own.duration("heartbeat_timeout");
    options.heartbeat_ttl = own.duration("heartbeat_ttl").unwrap_or_default();
    options.backlog = own.int("backlog").unwrap_or(options.backlog);
    options.ipv6 = own.bool("ipv6").unwrap_or(options.ipv6);
    options.send_buffer_bytes = own.bytes("sndbuf");
    options.recv_buffer_bytes = own.bytes("rcvbuf");
    options.tos = own.int("tos");
    options.keepalive = Keepalive {
        enabled: own.bool("tcp_keepalive").or(Some(true)),
        idle: own
            .duration("tcp_keepalive_idle")
            .or(Some(Duration::from_secs(10))),
        interval: own
            .duration("tcp_keepalive_intvl")
            .or(Some(Duration::from_secs(5))),
        count: own.int("tcp_keepalive_cnt").or(Some(3)),
    };
    options.tcp_maxrt = own.duration("tcp_maxrt");
    options
}

/// Every `socket` of a route names a ZeroMQ listener or broker, and one of them only.
pub(super) fn references(root: &View<'_>, report: &mut Report) {
    let is_zmq = |view: &View<'_>| view.text("protocol").is_some_and(|it| it.text == "zmq");
    let (listeners, brokers) = (root.tables("listen"), root.tables("broker"));
    let names = |views: &[View<'_>], wanted: bool| -> Vec<String> {
        let views = views.iter().filter(|it| is_zmq(it) == wanted);
        let names = views.filter_map(|it| it.text("name"));
        names.map(|it| it.text.to_owned()).collect()
    };
    let mut known = names(&listeners, true);
    for broker in brokers.iter().filter(|it| is_zmq(it)) {
        let Some(name) = broker.text("name") else {
            continue;
        };
        if known.iter().any(|it| it == name.text) {
            let message = format!("listener `{}` is a ZeroMQ socket too", name.text);
            let help = "a route names a socket, whoever connects: rename one of them";
            let path = broker.key_path("name");
            report.error("E010", name.at, &path, message, help);
        }
    }
    known.extend(names(&brokers, true));
    let others = [names(&listeners, false), names(&brokers, false)].concat();
    let routes = root.tables("route");
    let ends = routes.iter().flat_map(View::ends);
    for view in ends {
        let Some(name) = view
            .text("socket")
            .filter(|it| !known.iter().any(|known| known == it.text))
        else {
            continue;
        };
        let path = view.key_path("socket");
        if others.iter().any(|it| it == name.text) {
            let message = format!("`{}` is no ZeroMQ socket", name.text);
            let help = "name it by `listen` or `broker`";
            report.error("E031", name.at, &path, message, help);
            continue;
        }
        let help = match nearest(name.text, known.iter().map(String::as_str)) {
            Some(near) => format!("did you mean `{near}`?"),
            None if known.is_empty() => {
                "add a `[[listen]]` or `[[broker]]` with `protocol = \"zmq\"`".to_owned()
            }
            None => format!("there are: {}", known.join(", ")),
        };
        let message = format!("there is no ZeroMQ socket `{}`", name.text);
        report.error("E030", name.at, &path, message, help);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zmq_17_5_endpoints_to_bind_are_addresses() {
        let place = |text: &str| tcp(text).map(|(endpoint, at)| (endpoint, at.to_string()));
        let same = |text: &str, endpoint: &str, at: &str| {
            assert_eq!(place(text), Some((endpoint.into(), at.into())), "{text}");
        };
        same("*:5555", "tcp://*:5555", "0.0.0.0:5555");
        same("localhost:*", "tcp://127.0.0.1:0", "127.0.0.1:0");
        same("[::1]:7", "tcp://[::1]:7", "[::1]:7");
        for bad in ["host:1", "127.0.0.1", ":1", "127.0.0.1:70000", "::1:7x"] {
            assert_eq!(place(bad), None, "{bad}");
        }
    }
}
