//! The checks of the contract. `docs/guides/delivery.md` specifies the behaviour.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use rustls_pki_types::PrivatePkcs8KeyDer;
use socket2::Socket;
use tokio::task::JoinSet;
use tokio::time::Instant;
use weida_engine::metrics::RouteState;
use weida_gateway::monitor::ReloadResult;
use weida_testkit::{TestCa, TestCert, eventually, free_address};

use crate::common::contract::gateway::{InProcessGateway, write_private};
use crate::common::contract::peers::Peer;
use crate::common::contract::script::{Answer, Login, Script};

/// Three messages each of the topics `a` and `b`.
const MESSAGES: [&str; 6] = ["a1", "b1", "a2", "b2", "a3", "b3"];
/// More than the route's `dead_letter.max_attempts`.
const MANY: usize = 5;
/// How long a route with default settings may need to replace a dead connection.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(75);

/// A scripted peer that is running.
struct Server {
    script: Script,
    address: SocketAddr,
    _task: JoinSet<()>,
}

impl Server {
    async fn start(peer: &dyn Peer) -> Self {
        Self::start_at(peer, free_address(), Script::default()).await
    }

    async fn start_at(peer: &dyn Peer, address: SocketAddr, script: Script) -> Self {
        Self {
            _task: peer.start(address, script.clone()).await,
            script,
            address,
        }
    }

    fn accepted(&self) -> Vec<String> {
        self.script.received(Answer::Accept)
    }

    /// Waits until each of `payloads` is accepted, and the last copies of each topic's messages
    /// have arrived in order. The route must have given up `dead_letters` messages.
    async fn expect(&self, gateway: &InProcessGateway, payloads: &[&str], dead_letters: u64) {
        let has_arrived = || {
            let mut accepted = self.accepted();
            accepted.reverse();
            let mut last_copies = Vec::new();
            for payload in &accepted {
                if payloads.contains(&&**payload) && !last_copies.contains(&payload) {
                    last_copies.insert(0, payload);
                }
            }
            last_copies.sort_by_key(|payload| payload.as_bytes()[0]);
            let counters = gateway.counters();
            last_copies.len() == payloads.len()
                && last_copies.is_sorted()
                && counters.delivered + counters.dead_lettered.total() == counters.received
        };
        gateway.wait_for("all messages in order", has_arrived).await;
        assert_eq!(gateway.counters().dead_lettered.total(), dead_letters);
    }
}

async fn start(peer: &dyn Peer) -> (Server, InProcessGateway) {
    let server = Server::start(peer).await;
    let gateway = InProcessGateway::start(peer, &[server.address.to_string()]).await;
    (server, gateway)
}

/// Returns a rule that gives `answer` to the first `times` copies of `payload`.
fn fail(payload: &'static str, answer: Answer, mut times: usize) -> impl FnMut(&str) -> Answer {
    move |received| {
        if received == payload && times > 0 {
            times -= 1;
            answer
        } else {
            Answer::Accept
        }
    }
}

async fn expect_waiting(gateway: &InProcessGateway) {
    let is_waiting = || {
        let (state, reason) = gateway.status();
        !matches!(state, RouteState::Idle | RouteState::Flowing) && !reason.is_empty()
    };
    gateway.wait_for("a status with a reason", is_waiting).await;
}

/// Messages wait for a peer that starts late.
pub(crate) async fn outage(peer: &dyn Peer) {
    let address = free_address();
    let mut gateway = InProcessGateway::start(peer, &[address.to_string()]).await;
    gateway.send(&MESSAGES);
    expect_waiting(&gateway).await;
    let server = Server::start_at(peer, address, Script::default()).await;
    server.expect(&gateway, &MESSAGES, 0).await;
    assert_eq!(server.accepted().len(), MESSAGES.len());
    assert_eq!(gateway.status(), (RouteState::Flowing, String::new()));
}

/// While every message gets `answer`, the route waits and gives up none.
async fn waits_out(peer: &dyn Peer, answer: Answer) {
    let (server, mut gateway) = start(peer).await;
    server.script.answer_with(move |_| answer);
    gateway.send(&MESSAGES);
    let has_retried = || {
        let refused = server.script.received(answer);
        refused.iter().filter(|payload| *payload == "a1").count() >= MANY
    };
    gateway.wait_for("retries", has_retried).await;
    expect_waiting(&gateway).await;
    server.script.answer_with(|_| Answer::Accept);
    server.expect(&gateway, &MESSAGES, 0).await;
}

pub(crate) async fn throttling(peer: &dyn Peer) {
    waits_out(peer, Answer::Throttle).await;
}

pub(crate) async fn missing_destination(peer: &dyn Peer) {
    waits_out(peer, Answer::Missing).await;
}

pub(crate) async fn unknown_error_for_all(peer: &dyn Peer) {
    waits_out(peer, Answer::Unknown(7001)).await;
}

/// A route that is paused while it retries sends nothing until it is resumed.
pub(crate) async fn pause(peer: &dyn Peer) {
    for answer in [Answer::Unknown(7001), Answer::Throttle] {
        let (server, mut gateway) = start(peer).await;
        server.script.answer_with(move |_| answer);
        gateway.send(&MESSAGES);
        let has_retried = || server.script.received(answer).len() > MESSAGES.len();
        gateway.wait_for("retries", has_retried).await;

        gateway.set_paused(true);
        let is_at_rest = || gateway.counters().in_flight == 0;
        gateway.wait_for("the last outcomes", is_at_rest).await;
        server.script.answer_with(|_| Answer::Accept);
        // This is ten times the route's longest backoff.
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert_eq!(gateway.counters().delivered, 0, "{answer:?}");
        assert_eq!(gateway.counters().in_flight, 0, "{answer:?}");

        gateway.set_paused(false);
        server.expect(&gateway, &MESSAGES, 0).await;
    }
}

/// A rejected message becomes a dead letter at once, and costs no other message.
pub(crate) async fn bad_message(peer: &dyn Peer) {
    let (server, mut gateway) = start(peer).await;
    let rule = fail("a2", Answer::Reject, usize::MAX);
    server.script.answer_with(rule);
    gateway.send(&MESSAGES);
    let others = ["a1", "a3", "b1", "b2", "b3"];
    server.expect(&gateway, &others, 1).await;
}

/// A message that always fails with an unknown error stops no other topic. It is not given up while
/// no later message of its topic has succeeded.
pub(crate) async fn unknown_error_for_one(peer: &dyn Peer) {
    const ERROR: Answer = Answer::Unknown(7001);
    let (server, mut gateway) = start(peer).await;
    server.script.answer_with(fail("c1", ERROR, usize::MAX));
    gateway.send(&["c1"]);
    let failures = || server.script.received(ERROR).len();
    gateway.wait_for("a failure", || failures() > 0).await;
    gateway.send(&MESSAGES);
    let others_arrived = || gateway.counters().delivered == MESSAGES.len() as u64;
    gateway.wait_for("the other topics", others_arrived).await;
    let before = failures();
    gateway
        .wait_for("retries", || failures() > before + 1)
        .await;
    server.script.answer_with(|_| Answer::Accept);
    server.expect(&gateway, &["c1"], 0).await;
}

/// Messages in flight on a lost connection are sent again, in order.
pub(crate) async fn lost_connection(peer: &dyn Peer) {
    let (server, mut gateway) = start(peer).await;
    server.script.answer_with(fail("a2", Answer::HangUp, 1));
    gateway.send(&MESSAGES);
    server.expect(&gateway, &MESSAGES, 0).await;
    assert_eq!(server.script.received(Answer::HangUp), ["a2"]);
}

/// A message that always ends the connection becomes a dead letter, and costs no other message.
pub(crate) async fn poison_message(peer: &dyn Peer) {
    let (server, mut gateway) = start(peer).await;
    let rule = fail("a2", Answer::HangUp, usize::MAX);
    server.script.answer_with(rule);
    gateway.send(&MESSAGES);
    let others = ["a1", "a3", "b1", "b2", "b3"];
    server.expect(&gateway, &others, 1).await;
}

/// A message without an answer is sent again after the broker's timeout, or else on the next
/// connection. The newest message of its topic still arrives last.
pub(crate) async fn unanswered_message(peer: &dyn Peer) {
    let (server, mut gateway) = start(peer).await;
    if let Some(key) = peer.answer_timeout_key() {
        gateway.set_config(&format!("{}\n{key} = '200ms'", gateway.config()));
        let result = gateway.reload().await;
        assert!(matches!(result, ReloadResult::Applied { .. }), "{result:?}");
    }
    // A sink may pipeline only after its first success.
    gateway.send(&["c1"]);
    server.expect(&gateway, &["c1"], 0).await;
    server.script.answer_with(fail("a2", Answer::Ignore, 1));
    gateway.send(&MESSAGES);
    let is_ignored = || server.script.received(Answer::Ignore) == ["a2"];
    gateway.wait_for("the message", is_ignored).await;
    if peer.answer_timeout_key().is_none() {
        // This is ten times the route's longest backoff.
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!(!server.accepted().iter().any(|payload| payload == "a2"));
        server.script.greet_with(Login::Accept);
    }
    server.expect(&gateway, &MESSAGES, 0).await;
}

/// Starts a route that calls the peer, and waits `timeout` for each reply.
async fn start_calling(peer: &dyn Peer, timeout: &str) -> (Server, InProcessGateway) {
    let (server, mut gateway) = start(peer).await;
    let url = peer.url(&server.address.to_string(), false);
    let (route_keys, broker_keys) = peer.call_keys(&url, timeout);
    let config = gateway
        .config()
        .replace(&peer.route_keys(&url), &route_keys);
    gateway.set_config(&format!("{config}\n{broker_keys}"));
    let result = gateway.reload().await;
    assert!(matches!(result, ReloadResult::Applied { .. }), "{result:?}");
    (server, gateway)
}

/// A reply is forwarded although its message has expired in the meantime, because the call has run.
pub(crate) async fn late_reply(peer: &dyn Peer) {
    let (server, mut gateway) = start_calling(peer, "5m").await;
    // On a busy machine, a message can expire before it is sent. The next one then lives longer.
    let mut lifetime = Duration::from_millis(100);
    for sent in 1.. {
        server.script.set_time_per_call(3 * lifetime).await;
        let calls_before = server.script.calls();
        gateway.send_expiring(&["a1"], Some(Instant::now() + lifetime));
        let has_ended = || {
            let counters = gateway.counters();
            counters.delivered + counters.expired == sent
        };
        gateway.wait_for("the end of the call", has_ended).await;
        if server.script.calls() > calls_before {
            break;
        }
        lifetime *= 2;
    }
    assert_eq!(gateway.counters().delivered, 1);
}

/// A server with one worker gets through a backlog. It can answer ten calls within the timeout, and
/// also runs those that have timed out.
pub(crate) async fn one_slow_worker(peer: &dyn Peer) {
    let (server, mut gateway) = start_calling(peer, "200ms").await;
    let time_per_call = Duration::from_millis(20);
    server.script.set_time_per_call(time_per_call).await;

    let backlog = Vec::from_iter(('a'..='z').chain('A'..='Z').map(String::from));
    gateway.send(&Vec::from_iter(backlog.iter().map(String::as_str)));
    let is_delivered = || gateway.counters().delivered == backlog.len() as u64;
    gateway.wait_for("the backlog", is_delivered).await;
}

/// Makes the kernel drop or accept the packets for `socket`. None has the highest time to live.
#[cfg(target_os = "linux")]
fn set_dropping(socket: &Socket, is_dropping: bool) {
    let min_ttl = if is_dropping { 255 } else { 0 };
    socket.set_min_ttl_v4(min_ttl).unwrap();
}

#[cfg(not(target_os = "linux"))]
fn set_dropping(_: &Socket, _: bool) {
    panic!("this check needs Linux");
}

/// Returns whether the kernel still has the client's end of a server's `socket`.
fn has_other_end(socket: &Socket) -> bool {
    let port = |address: socket2::SockAddr| address.as_socket().unwrap().port();
    let client = port(socket.peer_addr().unwrap());
    let server = port(socket.local_addr().unwrap());
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    table.contains(&format!("0100007F:{client:04X} 0100007F:{server:04X}"))
}

/// A firewall forgets the open connections while a message is on its way. The route resumes on a
/// new one. It has reset the old one, so that message does not arrive after a newer one.
pub(crate) async fn dead_connection(peer: &dyn Peer) {
    let (server, mut gateway) = start(peer).await;
    gateway.send(&["c1"]);
    server.expect(&gateway, &["c1"], 0).await;
    let forgotten = server.script.sockets();
    for socket in &forgotten {
        set_dropping(socket, true);
    }
    gateway.send(&["a1"]);
    let has_reconnected = || {
        let is_new = |socket| !forgotten.iter().any(|old| Arc::ptr_eq(old, socket));
        let sockets = server.script.sockets();
        sockets.iter().any(is_new)
    };
    let has_reconnected = eventually(has_reconnected, DEAD_PEER_TIMEOUT).await;
    assert!(has_reconnected, "{:?}", gateway.status());
    gateway.send(&["a2"]);
    server.expect(&gateway, &["a2"], 0).await;
    if !peer.is_reset_when_given_up() {
        return;
    }

    // The reset is dropped too. After an orderly close, the kernel would keep the socket and go on
    // sending.
    let is_reset = || !forgotten.iter().all(|socket| has_other_end(socket));
    gateway.wait_for("a reset", is_reset).await;
    for socket in &forgotten {
        set_dropping(socket, false);
    }
    assert_eq!(server.accepted().last().unwrap(), "a2");
}

/// A shutdown resets no connection whose messages have arrived.
pub(crate) async fn orderly_close(peer: &dyn Peer) {
    let (server, mut gateway) = start(peer).await;
    gateway.send(&MESSAGES);
    server.expect(&gateway, &MESSAGES, 0).await;
    let resets = server.script.resets();
    gateway.shut_down().await;
    let are_closed = || server.script.sockets().is_empty();
    assert!(eventually(are_closed, crate::CONTRACT_TIMEOUT).await);
    assert_eq!(server.script.resets(), resets);
}

/// A topic's newest message arrives last, even if it has overtaken a refused one. A throttled
/// message is not at fault, however many others succeed.
pub(crate) async fn order_after_refusal(peer: &dyn Peer) {
    let (server, mut gateway) = start(peer).await;
    server.script.answer_with(fail("a2", Answer::Throttle, 3));
    // A sink may pipeline only after its first success.
    gateway.send(&["c1"]);
    server.expect(&gateway, &["c1"], 0).await;
    gateway.send(&MESSAGES);
    server.expect(&gateway, &MESSAGES, 0).await;
    assert_eq!(server.script.received(Answer::Throttle), ["a2"; 3]);
}

/// The route's status quotes the peer's newest refusal.
pub(crate) async fn newest_reason_for_messages(peer: &dyn Peer) {
    let (server, mut gateway) = start(peer).await;
    server.script.answer_with(|_| Answer::Throttle);
    gateway.send(&MESSAGES);
    let is_throttled = || !server.script.received(Answer::Throttle).is_empty();
    gateway.wait_for("a refusal", is_throttled).await;
    for number in [61_001, 61_002] {
        server.script.answer_with(move |_| Answer::Unknown(number));
        let is_quoted = || gateway.status().1.contains(&format!(" {number}"));
        gateway.wait_for("the peer's words", is_quoted).await;
    }
}

/// The status of the route and of the broker quote the peer's newest refusal of a connection.
pub(crate) async fn newest_reason_for_connections(peer: &dyn Peer) {
    let (server, gateway) = start(peer).await;
    for number in [61_001, 61_002] {
        server.script.greet_with(Login::Unavailable(number));
        if peer.retries_refusals_slowly() {
            assert!(gateway.state.reconnect("peer"));
        }
        let is_quoted = || {
            let of_broker = gateway.state.brokers().remove(0).reason.unwrap_or_default();
            let words = format!(" {number}");
            gateway.status().1.contains(&words) && of_broker.contains(&words)
        };
        gateway.wait_for("the peer's words", is_quoted).await;
    }
}

/// The peer requires `credential` from now on, and `renew` writes it after a login has failed.
async fn follows_renewal(
    server: Server,
    mut gateway: InProcessGateway,
    credential: &[u8],
    renew: impl FnOnce(&InProcessGateway),
) {
    gateway.send(&["c1"]);
    server.expect(&gateway, &["c1"], 0).await;
    server.script.require(credential);
    // HTTP logs in only when it has a message.
    gateway.send(&["c2"]);
    let is_denied = || server.script.denied_logins() > 0;
    gateway.wait_for("a denied login", is_denied).await;
    expect_waiting(&gateway).await;
    gateway.send(&MESSAGES);
    renew(&gateway);
    server.expect(&gateway, &MESSAGES, 0).await;
}

pub(crate) async fn rotated_secret(peer: &dyn Peer) {
    let (server, gateway) = start(peer).await;
    let renew =
        |gateway: &InProcessGateway| write_private(gateway.folder.path(), "password", "second\n");
    follows_renewal(server, gateway, b"second", renew).await;
}

pub(crate) async fn renewed_certificate(peer: &dyn Peer) {
    let ca = TestCa::new().unwrap();
    let folder = tempfile::tempdir().unwrap();
    let install = |folder: &std::path::Path, client: &TestCert| {
        write_private(folder, "client.crt", &client.cert_pem);
        write_private(folder, "client.key", &client.key_pem);
    };
    let first = ca.client("first").unwrap();
    let second = ca.client("second").unwrap();
    write_private(folder.path(), "ca.pem", ca.pem());
    install(folder.path(), &first);
    let mut script = Script::default();
    script.tls = Some(Arc::new(server_tls(&ca)).into());
    script.require(&first.cert_der);
    let server = Server::start_at(peer, free_address(), script).await;
    let gateway = InProcessGateway::start_in(folder, peer, &[server.address.to_string()]).await;
    let renew = |gateway: &InProcessGateway| install(gateway.folder.path(), &second);
    follows_renewal(server, gateway, &second.cert_der, renew).await;
}

fn server_tls(ca: &TestCa) -> ServerConfig {
    let provider = Arc::new(weida_testkit::crypto_provider());
    let mut roots = RootCertStore::empty();
    roots.add(ca.der().to_vec().into()).unwrap();
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
    let own = ca.server(&["127.0.0.1"]).unwrap();
    let key = PrivatePkcs8KeyDer::from(own.key_der);
    ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(clients.build().unwrap())
        .with_single_cert(vec![own.cert_der.into()], key.into())
        .unwrap()
}

/// All messages arrive at the second address, and the status names it.
async fn fails_over_from(peer: &dyn Peer, first: SocketAddr) {
    let second = Server::start(peer).await;
    let addresses = [first.to_string(), second.address.to_string()];
    let mut gateway = InProcessGateway::start(peer, &addresses).await;
    gateway.send(&MESSAGES);
    second.expect(&gateway, &MESSAGES, 0).await;
    let is_named = || {
        let shown = gateway.state.brokers().remove(0).address;
        shown.is_some_and(|shown| shown.contains(&addresses[1]) && !shown.contains(&addresses[0]))
    };
    gateway.wait_for("the address in use", is_named).await;
}

pub(crate) async fn failover_if_unreachable(peer: &dyn Peer) {
    fails_over_from(peer, free_address()).await;
}

pub(crate) async fn failover_if_unavailable(peer: &dyn Peer) {
    let first = Server::start(peer).await;
    first.script.greet_with(Login::Unavailable(7001));
    fails_over_from(peer, first.address).await;
}

pub(crate) async fn failover_if_connections_end(peer: &dyn Peer) {
    let first = Server::start(peer).await;
    first.script.greet_with(Login::HangUp);
    fails_over_from(peer, first.address).await;
}

/// Returns two servers, and a gateway that chose the second one while the first was down.
async fn start_at_second_address(peer: &dyn Peer) -> (Server, Server, InProcessGateway) {
    let first = free_address();
    let second = Server::start(peer).await;
    let mut gateway =
        InProcessGateway::start(peer, &[first.to_string(), second.address.to_string()]).await;
    gateway.send(&["c1"]);
    second.expect(&gateway, &["c1"], 0).await;
    let first = Server::start_at(peer, first, Script::default()).await;
    (first, second, gateway)
}

/// The reload adds a route and changes the broker, so that it opens new connections.
pub(crate) async fn reload_keeps_the_address(peer: &dyn Peer) {
    let (first, second, mut gateway) = start_at_second_address(peer).await;
    let config = gateway.config().replace("max = '50ms'", "max = '60ms'");
    let keys = peer.route_keys(&peer.url(&second.address.to_string(), false));
    gateway.set_config(&format!(
        "{config}
        [[route]]
        name = 'second'
        from = {{ listener = 'devices', topic = 'second' }}
        {keys}"
    ));
    let result = gateway.reload().await;
    assert!(matches!(result, ReloadResult::Applied { .. }), "{result:?}");
    gateway.send(&MESSAGES);
    second.expect(&gateway, &MESSAGES, 0).await;
    let is_only_address = || {
        let shown = gateway.state.brokers().remove(0).address;
        shown.is_some_and(|shown| !shown.contains(&first.address.to_string()))
    };
    gateway.wait_for("one address", is_only_address).await;
    assert_eq!(first.accepted(), [""; 0]);
}

/// Another route is added, changed and removed.
pub(crate) async fn reload_keeps_other_connections(peer: &dyn Peer) {
    let (server, mut gateway) = start(peer).await;
    gateway.send(&["c1"]);
    server.expect(&gateway, &["c1"], 0).await;
    let config = gateway.config();
    let route = Arc::clone(&gateway.state.routes()[0]);
    let connects = |gateway: &InProcessGateway| gateway.state.brokers()[0].connects;
    let mut expected = connects(&gateway);
    let keys = peer.route_keys(&peer.url(&server.address.to_string(), false));
    for topic in ["added", "changed"] {
        gateway.set_config(&format!(
            "{config}
            [[route]]
            name = 'second'
            from = {{ listener = 'devices', topic = '{topic}' }}
            {keys}"
        ));
        gateway.reload().await;
        expected += 1;
        let has_connected = || connects(&gateway) == expected;
        gateway.wait_for("one new connection", has_connected).await;
    }
    gateway.set_config(&config);
    let result = gateway.reload().await;
    assert!(matches!(result, ReloadResult::Applied { .. }), "{result:?}");
    gateway.send(&MESSAGES);
    server.expect(&gateway, &MESSAGES, 0).await;
    assert!(Arc::ptr_eq(&route, &gateway.state.routes()[0]));
    assert_eq!(connects(&gateway), expected);
}

pub(crate) async fn restart_keeps_the_address(peer: &dyn Peer) {
    let (first, second, gateway) = start_at_second_address(peer).await;
    let mut gateway = gateway.restart().await;
    gateway.send(&MESSAGES);
    second.expect(&gateway, &MESSAGES, 0).await;
    assert_eq!(first.accepted(), [""; 0]);
}

/// The host name moves to another server, while the old one still answers that it is unavailable.
pub(crate) async fn dns_change(peer: &dyn Peer) {
    let old = Server::start(peer).await;
    let new = Server::start(peer).await;
    // Proxy variables in the environment do not apply to this domain.
    let host = format!("peer-{}.localhost", old.address.port());
    weida_net::set_host(&host, old.address.port());
    let mut gateway = InProcessGateway::start(peer, &[format!("{host}:1")]).await;
    gateway.send(&["c1"]);
    old.expect(&gateway, &["c1"], 0).await;
    old.script.greet_with(Login::Unavailable(7001));
    gateway.send(&MESSAGES);
    let is_refused = || gateway.status().1.contains(" 7001");
    gateway.wait_for("a refusal", is_refused).await;
    weida_net::set_host(&host, new.address.port());
    new.expect(&gateway, &MESSAGES, 0).await;
}
