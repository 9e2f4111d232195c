//! Tests of `bridge` with weida peers, which know only what the bridge has printed.

use std::net::UdpSocket;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use weida::{
    ClientTls, EndpointAddr, Identity, Runtime, RuntimeConfig, ServerTls, TransferMeta, Trust,
};
use weida_testkit::{Process, Signal, TIMEOUT, free_address};

use super::{Broker, assert_prints, send, start_bridge, with_key};
use crate::cli::{run_gateway, text};

/// Returns what follows `prefix` in the first line that contains it.
async fn printed_after(bridge: &Process, prefix: &str) -> String {
    assert_prints(bridge, prefix).await;
    let lines = bridge.stdout();
    let (_, rest) = lines
        .iter()
        .find_map(|line| line.split_once(prefix))
        .unwrap();
    rest.to_owned()
}

async fn stop(mut bridge: Process) {
    bridge.signal(Signal::Int).unwrap();
    assert!(bridge.wait(TIMEOUT).await.unwrap().is_some());
}

/// Calls `publish` until `receive` completes, because weida does not acknowledge subscriptions.
async fn repeat_until<T>(mut publish: impl AsyncFnMut(), receive: impl Future<Output = T>) -> T {
    let repeat = async {
        loop {
            publish().await;
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        received = timeout(TIMEOUT, receive) => received.unwrap(),
        never = repeat => never,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn path_is_read_at_the_printed_address_which_changes_only_if_its_port_is_taken() {
    let broker = Broker::start().await;
    let state = tempfile::tempdir().unwrap();
    let arguments = format!("--from mqtt://{} --topic a/# --to /plant", broker.public);
    let mut device = broker.client().await;
    let mut urls: Vec<EndpointAddr> = Vec::new();
    for is_port_taken in [false, false, true] {
        let _other_program =
            is_port_taken.then(|| UdpSocket::bind(("127.0.0.1", urls[0].port.unwrap())).unwrap());
        let bridge = start_bridge(state.path(), &arguments).await;
        let url = printed_after(&bridge, "  weida sub ").await;
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let subscriber = runtime.subscriber(Trust::by_address());
        subscriber.subscribe("").await.unwrap();
        subscriber.connect(&url).await.unwrap();
        let publish = async || send(&mut device, 0x30, b"\x00\x03a/b21.5").await;
        let transfer = repeat_until(publish, subscriber.recv()).await.unwrap();
        assert_eq!(transfer.collect(64).await.unwrap(), &b"21.5"[..]);
        if is_port_taken {
            assert_prints(&bridge, "weida peers need the new address").await;
        }
        urls.push(url.parse().unwrap());
        stop(bridge).await;
    }
    assert_eq!(urls[0].host, "127.0.0.1");
    assert_eq!(urls[0], urls[1]);
    assert_eq!(urls[0].peer, urls[2].peer);
}

#[tokio::test(flavor = "multi_thread")]
async fn path_needs_the_printed_key_if_the_bridge_logs_in() {
    let broker = Broker::start().await;
    let state = tempfile::tempdir().unwrap();
    let arguments = format!("--from mqtt://gw@{} --topic a --to /plant", broker.private);
    let bridge = start_bridge(state.path(), &arguments).await;
    let printed = printed_after(&bridge, "  weida sub --identity ").await;
    let (file, _) = printed.split_once(' ').unwrap();
    let file = std::path::Path::new(file.trim_matches('\''));
    assert_eq!(crate::cli::mode(file), 0o600);
    let key = Identity::load_or_create(file).unwrap();
    stop(bridge).await;

    // The key outlasts a restart.
    let bridge = start_bridge(state.path(), &arguments).await;
    let printed = printed_after(&bridge, "  weida sub --identity ").await;
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let subscribe = async |identity| {
        let tls = ClientTls::new(Trust::by_address()).with_identity(identity);
        let subscriber = runtime.subscriber(tls);
        subscriber.subscribe("").await.unwrap();
        subscriber
            .connect(printed.split_once(' ').unwrap().1)
            .await
            .unwrap();
        subscriber
    };
    let stranger = subscribe(Identity::generate().unwrap()).await;
    let owner = subscribe(key).await;
    let mut device = broker.client().await;
    let publish = async || send(&mut device, 0x30, b"\x00\x01a21.5").await;
    let receive = async {
        for _ in 0..3 {
            tokio::select! {
                biased;
                Ok(_) = stranger.recv() => panic!("another key has read the broker"),
                received = owner.recv() => drop(received.unwrap()),
            }
        }
    };
    repeat_until(publish, receive).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn correcting_the_fingerprint_keeps_the_printed_key_and_the_spool() {
    let broker = Broker::start().await;
    let state = tempfile::tempdir().unwrap();
    let address = free_address();
    let arguments = format!(
        "--from mqtt://{} --topic a --to weida://KEY@{address}/in",
        broker.public
    );
    let bridge = start_bridge(state.path(), &with_key(&arguments)).await;
    let key = printed_after(&bridge, "The bridge's key is ").await;
    assert_prints(&bridge, &format!("principals = [\"peer:{key}\"]")).await;
    assert_prints(&bridge, "publish = [\"/in\"]").await;

    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let puller = listener.puller("/in").unwrap();
    let identity = Identity::generate().unwrap();
    let fingerprint = identity.fingerprint().unwrap().to_string();
    let tls = ServerTls::new(identity).require_client(Trust::pin(key.parse().unwrap()));
    let _binding = listener.bind_quic(address, tls).await.unwrap();
    broker.wait_for_filters(1).await;
    let mut device = broker.client().await;
    send(&mut device, 0x32, b"\x00\x01a\x00\x0121.5").await;
    assert_prints(&bridge, "received 1, delivered 0").await;
    // The status line names the key that the peer has presented.
    assert_prints(&bridge, &fingerprint).await;
    stop(bridge).await;

    let _bridge = start_bridge(state.path(), &arguments.replace("KEY", &fingerprint)).await;
    let message = timeout(TIMEOUT, puller.recv_message(64)).await.unwrap();
    assert_eq!(message.unwrap().payload(), b"21.5");
}

#[tokio::test(flavor = "multi_thread")]
async fn bridge_between_weida_peers_forwards_only_its_topics() {
    let state = tempfile::tempdir().unwrap();
    let publisher = start_bridge(state.path(), "--from /in --to /out").await;
    let inlet = printed_after(&publisher, "weida send --topic plant.7.temp ").await;
    let outlet = printed_after(&publisher, "  weida sub ").await;

    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let puller = listener.puller("/sink").unwrap();
    let identity = Identity::generate().unwrap();
    let key = identity.fingerprint().unwrap();
    let bind = ([127, 0, 0, 1], 0).into();
    let binding = listener
        .bind_quic(bind, ServerTls::new(identity))
        .await
        .unwrap();
    let sink = format!("weida://{key}@{}/sink", binding.local_addr());
    let arguments = format!("--from {outlet} --topic plant.# --to {sink}");
    let bridge = start_bridge(state.path(), &arguments).await;
    assert_prints(&bridge, "subscribe = [\"/out\"]").await;

    let pusher = runtime.pusher(ClientTls::new(Trust::by_address()));
    pusher.connect(&inlet).await.unwrap();
    let publish = async || {
        for topic in ["office.1", "plant.7"] {
            let meta = TransferMeta::default().with_topic(topic);
            pusher.send_with(meta, topic.as_bytes()).await.unwrap();
        }
    };
    let message = repeat_until(publish, puller.recv_message(64)).await;
    assert_eq!(message.unwrap().payload(), b"plant.7");
}

#[test]
fn requested_address_that_is_in_use_is_an_error_that_names_the_flag() {
    let folder = tempfile::tempdir().unwrap();
    let other_program = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = other_program.local_addr().unwrap();
    let command = format!("bridge --from /in --to /out --data-dir state --weida {address}");
    let words: Vec<_> = command.split(' ').collect();
    let output = run_gateway(folder.path(), &words, "");
    assert_eq!(output.status.code(), Some(1));
    let errors = text(&output.stderr);
    assert!(errors.contains("another address with --weida"), "{errors}");
}
