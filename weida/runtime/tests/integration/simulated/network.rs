//! Tests of the simulated network itself.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use weida::{
    ClientTls, ClientTrust, Error, Identity, Network, Runtime, RuntimeConfig, ServerTls, SimLink,
    TransferMeta, Trust,
};

use super::fixture::{Fixture, unreliable_link, with_timeout};

/// Returns the duration of twenty requests on an unreliable link.
async fn time_requests(seed: u64) -> Duration {
    let fixture = Fixture::start(seed).await;
    let replier = fixture.listener().replier("/x").unwrap();
    let (runtime, _) = fixture.client();
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&fixture.url("/x")))
        .await
        .unwrap();
    fixture.net.set_link(unreliable_link());
    let started = Instant::now();
    for _ in 0..20 {
        let serve = async {
            let request = replier.accept().await.unwrap();
            let reply = request.reply(TransferMeta::default()).await.unwrap();
            drop(reply.finish().unwrap());
        };
        let (reply, ()) =
            with_timeout(async { tokio::join!(requester.request(b"?"), serve) }).await;
        with_timeout(reply.unwrap().collect(1)).await.unwrap();
    }
    started.elapsed()
}

#[tokio::test(start_paused = true)]
async fn simulation_is_deterministic_per_seed() {
    let first = time_requests(7).await;
    assert_eq!(first, time_requests(7).await);
    assert_ne!(first, time_requests(8).await);
}

/// Returns the time to connect over `link` with 50 ms latency, with or without client
/// authentication.
async fn time_connect(link: SimLink, requires_client_key: bool) -> Duration {
    let fixture = Fixture::start(1).await;
    let tls = ServerTls::new(fixture.identity.clone());
    let tls = if requires_client_key {
        tls.require_client(ClientTrust::AnyKey)
    } else {
        tls
    };
    let addr = SocketAddr::new(fixture.ip(), 7444);
    let bound = fixture.listener().bind_quic(addr, tls).await.unwrap();
    let key = fixture.identity.fingerprint().unwrap();
    let url = format!("weida://{key}@{}/x", bound.local_addr());
    fixture
        .net
        .set_link(link.with_latency(Duration::from_millis(50)));
    let (runtime, _) = fixture.client();
    let client_tls =
        ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
    let peer = runtime.peer(client_tls);
    let started = Instant::now();
    with_timeout(peer.connect(&url)).await.unwrap();
    started.elapsed()
}

/// With client authentication, the server sends its HELLO only after it has verified the client.
#[tokio::test(start_paused = true)]
async fn connect_takes_one_round_trip_or_two_with_client_auth() {
    let rounding = Duration::from_millis(10);
    let anonymous = time_connect(SimLink::default(), false).await;
    assert!(anonymous >= Duration::from_millis(100), "{anonymous:?}");
    assert!(
        anonymous <= Duration::from_millis(100) + rounding,
        "{anonymous:?}"
    );
    let authenticated = time_connect(SimLink::default(), true).await;
    assert!(
        authenticated >= Duration::from_millis(200),
        "{authenticated:?}"
    );
    assert!(
        authenticated <= Duration::from_millis(200) + rounding,
        "{authenticated:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn connect_takes_one_round_trip_if_the_packets_of_the_client_hello_arrive_apart() {
    // Each packet takes 5 ms to send.
    let link = SimLink::default().with_bytes_per_second(240_000);
    let time = time_connect(link, false).await;
    assert!(time < Duration::from_millis(200), "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn port_is_in_use_until_its_binding_closes() {
    let fixture = Fixture::start(2).await;
    let network = Network::sim_at(&fixture.net, fixture.ip());
    let config = RuntimeConfig {
        network,
        ..RuntimeConfig::default()
    };
    let runtime = Runtime::new(config).unwrap();
    let addr = fixture.binding().local_addr();
    let listener = runtime.listener();
    let result = listener.bind_quic(addr, fixture.identity.clone()).await;
    let Err(Error::Io(error)) = result else {
        panic!("binding the same address twice succeeded");
    };
    assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse);
    fixture.binding().close().await;
    listener
        .bind_quic(addr, fixture.identity.clone())
        .await
        .unwrap();
    // Port 0 selects a free port.
    let any = SocketAddr::from(([0, 0, 0, 0], 0));
    let one = listener
        .bind_quic(any, fixture.identity.clone())
        .await
        .unwrap();
    let two = listener
        .bind_quic(any, fixture.identity.clone())
        .await
        .unwrap();
    assert_ne!(one.local_addr(), two.local_addr());
}

/// A socket opened anywhere else would bypass the simulated network.
#[test]
fn only_the_socket_module_opens_udp() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut dirs = vec![root.clone()];
    let mut files = 0;
    let mut binds = 0;
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
                continue;
            }
            if path.ends_with("tests.rs") {
                continue;
            }
            files += 1;
            let text = std::fs::read_to_string(&path).unwrap();
            let code = text.split("#[cfg(test)]").next().unwrap();
            let relative_path = path.strip_prefix(&root).unwrap();
            let opens = |pattern: &str| code.contains(pattern);
            let banned = [
                " UdpSocket::bind",
                "::UdpSocket::bind",
                "Type::DGRAM",
                "Endpoint::client(",
                "Endpoint::server(",
                "Endpoint::new(",
                "Socket::bind(",
            ];
            for pattern in banned {
                let socket = "socket.rs";
                let network = "network.rs";
                let allowed = match pattern {
                    "Type::DGRAM" => relative_path.ends_with(socket),
                    "Socket::bind(" => relative_path.ends_with(network),
                    _ => false,
                };
                assert!(
                    allowed || !opens(pattern),
                    "{pattern} in {}",
                    relative_path.display()
                );
                binds += usize::from(allowed && opens(pattern));
            }
        }
    }
    assert!(
        files > 50 && binds == 2,
        "the scan reads the sources: {files}, {binds}"
    );
}
