//! Tests of the runtime's lifecycle: creation, shutdown and draining.

use std::time::Duration;

use weida::{
    Discovery, Drained, Error, Identity, Limits, LossCause, OutboxFull, ReconnectPolicy, Runtime,
    RuntimeConfig, TransferMeta, Trust,
};
use weida_testkit::{SteppedClock, wait_until};

use crate::common::{
    Server, TEST_TIMEOUT, client, stays_pending, test_config, with_timeout, write_until_error,
};

#[test]
fn runtime_requires_tokio_context_and_workers() {
    let error = Runtime::new(test_config()).map(drop).unwrap_err();
    assert!(matches!(error, Error::Runtime(_)), "{error}");
    let config = RuntimeConfig {
        worker_threads: 0,
        ..test_config()
    };
    let error = Runtime::owned(config).map(drop).unwrap_err();
    assert!(matches!(error, Error::Runtime(_)), "{error}");
}

#[test]
fn owned_runtime_can_be_dropped_on_its_own_worker() {
    let runtime = Runtime::owned(test_config()).unwrap();
    let handle = runtime.exec().handle().clone();
    let (done, wait) = std::sync::mpsc::channel();
    handle.spawn(async move {
        drop(runtime);
        done.send(()).unwrap();
    });
    wait.recv_timeout(TEST_TIMEOUT).unwrap();
}

/// Spawning and timers must go through `Exec`, so that the API works outside a tokio context.
#[test]
fn only_the_exec_module_spawns_and_sleeps() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut dirs = vec![root.clone()];
    let mut files_scanned = 0;
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                if !path.ends_with("bin") && path != root.join("exec") {
                    dirs.push(path);
                }
                continue;
            }
            let is_example = path.extension().is_some_and(|ending| ending == "md");
            if is_example || path == root.join("exec.rs") || path.ends_with("tests.rs") {
                continue;
            }
            files_scanned += 1;
            let text = std::fs::read_to_string(&path).unwrap();
            let lines = text.split("#[cfg(test)]").next().unwrap().lines();
            let code = String::from_iter(lines.filter(|line| !line.trim().starts_with("//")));
            for banned in [
                "tokio::spawn",
                "task::spawn",
                "spawn_blocking",
                "time::sleep",
                "time::timeout",
                "time::interval",
                "JoinSet",
                "lookup_host",
            ] {
                assert!(!code.contains(banned), "{banned} in {}", path.display());
            }
        }
    }
    assert!(files_scanned > 20, "the scan found the sources");
}

#[tokio::test]
async fn shutdown_is_bounded_with_an_unresponsive_peer() {
    let _clock = SteppedClock::start();
    let server = Server::start().await;
    let relay = crate::common::relay::Relay::start(server.binding.local_addr()).await;
    let config = RuntimeConfig {
        shutdown_timeout: Duration::from_millis(300),
        ..test_config()
    };
    let runtime = Runtime::new(config).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    let url = server.url_via(relay.addr(), "/x");
    with_timeout(pusher.connect(&url)).await.unwrap();
    relay.partition();
    let started = tokio::time::Instant::now();
    runtime.clone().close_now().await;
    assert!(started.elapsed() < Duration::from_secs(2));
    let error = pusher
        .open(TransferMeta::default())
        .await
        .map(drop)
        .unwrap_err();
    assert!(
        matches!(error, Error::ConnectionLost(LossCause::LocallyClosed)),
        "{error}"
    );
}

#[tokio::test]
async fn drain_waits_for_finished_transfers() {
    let server = Server::start().await;
    let puller = server.listener.puller("/x").unwrap();
    let relay = crate::common::relay::Relay::start(server.binding.local_addr()).await;
    let runtime = client();
    let pusher = runtime.pusher(Trust::by_address());
    let url = server.url_via(relay.addr(), "/x");
    with_timeout(pusher.connect(&url)).await.unwrap();
    let mut unfinished = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    unfinished.write_all(b"open").await.unwrap();
    let _open = with_timeout(puller.recv()).await.unwrap();
    relay.partition();
    for _ in 0..3 {
        pusher.send(b"finished").await.unwrap();
    }
    let mut drain = Box::pin(runtime.clone().drain(TEST_TIMEOUT));
    assert!(stays_pending(&mut drain).await, "nothing gets through yet");
    relay.heal();
    let drained = with_timeout(drain).await;
    // The unfinished transfer is not counted.
    assert_eq!(
        drained,
        Drained {
            delivered: 3,
            outstanding: 0
        }
    );
    for _ in 0..3 {
        let incoming = with_timeout(puller.recv()).await.unwrap();
        assert_eq!(
            with_timeout(incoming.collect(16)).await.unwrap(),
            b"finished"
        );
    }
}

#[tokio::test]
async fn expired_drain_counts_outstanding_transfers() {
    let _clock = SteppedClock::start();
    let server = Server::start().await;
    let _never_read = server.listener.puller("/x").unwrap();
    let relay = crate::common::relay::Relay::start(server.binding.local_addr()).await;
    let runtime = client();
    let pusher = runtime.pusher(Trust::by_address());
    let url = server.url_via(relay.addr(), "/x");
    with_timeout(pusher.connect(&url)).await.unwrap();
    relay.partition();
    for _ in 0..3 {
        pusher.send(b"never acknowledged").await.unwrap();
    }
    let started = tokio::time::Instant::now();
    let drained = with_timeout(runtime.clone().drain(Duration::from_millis(300))).await;
    assert_eq!(
        drained,
        Drained {
            delivered: 0,
            outstanding: 3
        }
    );
    assert!(started.elapsed() < Duration::from_secs(3));
}

#[tokio::test]
async fn draining_runtime_rejects_new_streams_and_connections() {
    let _clock = SteppedClock::start();
    let server = Server::start().await;
    let _replier = server.listener.replier("/rep").unwrap();
    let _puller = server.listener.puller("/pull").unwrap();
    let runtime = client();
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&server.url("/rep")))
        .await
        .unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&server.url("/pull")))
        .await
        .unwrap();
    // An unacknowledged push from the server keeps the drain in progress.
    let sink = Server::start().await;
    let _sink = sink.listener.puller("/sink").unwrap();
    let relay = crate::common::relay::Relay::start(sink.binding.local_addr()).await;
    let server_pusher = server.runtime.pusher(Trust::by_address());
    with_timeout(server_pusher.connect(&sink.url_via(relay.addr(), "/sink")))
        .await
        .unwrap();
    relay.partition();
    server_pusher.send(b"stuck").await.unwrap();
    let draining = server.runtime.clone().drain(Duration::from_secs(1));
    let url = server.url("/rep");
    let late = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let error = with_timeout(requester.request(b"late"))
            .await
            .map(drop)
            .unwrap_err();
        assert!(
            matches!(error, Error::Rejected | Error::Canceled),
            "{error}"
        );
        let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
            .await
            .unwrap();
        let error = write_until_error(&mut transfer).await;
        assert!(matches!(error, Error::Rejected), "{error}");
        let fresh = client();
        let new_client = fresh.requester(Trust::by_address());
        let error = with_timeout(new_client.connect(&url)).await.unwrap_err();
        assert!(matches!(error, Error::ConnectionLost(_)), "{error}");
    };
    let (drained, ()) = tokio::join!(with_timeout(draining), late);
    assert_eq!(drained.outstanding, 1);
}

/// The port is free when `close` returns, even if handles are still alive.
#[tokio::test]
async fn closed_binding_frees_its_port() {
    // A child process that another test is starting would hold the closed socket open.
    if !weida_testkit::in_own_process() {
        return;
    }
    let server = Server::restartable().await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/x").await;
    let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    transfer.write_all(b"x").await.unwrap();
    let incoming = with_timeout(puller.recv()).await.unwrap();
    let addr = server.binding.local_addr();
    with_timeout(server.binding.close()).await;
    let rebound = server
        .listener
        .bind_quic(addr, server.identity.clone())
        .await
        .unwrap();
    assert_eq!(rebound.local_addr(), addr);
    with_timeout(server.runtime.clone().close_now()).await;
    std::net::UdpSocket::bind(addr).unwrap();
    drop(incoming);
}

#[tokio::test]
async fn dropped_runtime_closes_everything() {
    let _clock = SteppedClock::start();
    let server = Server::start().await;
    let runtime = client();
    let peer = runtime.peer(Trust::by_address());
    with_timeout(peer.connect(&server.url("/x"))).await.unwrap();
    let Server {
        runtime: serving,
        listener,
        binding,
        ..
    } = server;
    drop((serving, listener, binding));
    let dropped = tokio::time::Instant::now();
    wait_until(|| peer.peer_count() == 0).await;
    // The idle timeout would close the connection later.
    assert!(dropped.elapsed() < Duration::from_secs(20));
}

#[tokio::test]
async fn shutdown_wakes_pending_receivers() {
    let server = Server::start().await;
    let puller = server.listener.puller("/x").unwrap();
    let mut waiting = Box::pin(puller.recv());
    assert!(stays_pending(&mut waiting).await);
    with_timeout(server.runtime.close_now()).await;
    let error = with_timeout(waiting).await.map(drop).unwrap_err();
    assert!(
        matches!(error, Error::ConnectionLost(LossCause::LocallyClosed)),
        "{error}"
    );
}

#[test]
fn config_defaults_match_the_documented_values() {
    let config = RuntimeConfig::default();
    assert_eq!(config.limits, Limits::default());
    assert_eq!(config.max_connections, 1024);
    assert_eq!(config.max_connections_per_peer, 64);
    assert_eq!(config.max_handshakes, 256);
    assert_eq!(config.retry_above_handshakes, 64);
    assert_eq!(config.endpoint_queue, 256);
    assert_eq!(config.worker_threads, 1);
    assert_eq!(config.linger, Duration::from_secs(5));
    assert_eq!(config.shutdown_timeout, Duration::from_secs(1));
    assert!(config.guarantees.is_core());
    assert_eq!(config.connect_attempt_timeout, Duration::from_millis(250));
    assert_eq!(config.max_resolved_addresses, 8);
    assert_eq!(config.discovery, Discovery::Aware);
    assert_eq!(config.send_timeout, None);
    assert_eq!(
        (config.outbox_messages, config.outbox_bytes),
        (1000, 8 << 20)
    );
    assert_eq!(config.outbox_full, OutboxFull::Block);
    let policy = ReconnectPolicy {
        initial: Duration::from_millis(100),
        max: Duration::from_secs(30),
        jitter: true,
        max_attempts: None,
        stop_on_peer_closed: false,
    };
    assert_eq!(config.reconnect, policy);
}

#[tokio::test]
async fn unanswered_connect_does_not_delay_shutdown() {
    let _clock = SteppedClock::start();
    let silent = tokio::net::UdpSocket::bind(crate::common::loopback())
        .await
        .unwrap();
    let fingerprint = Identity::generate().unwrap().fingerprint().unwrap();
    let url = format!("weida://{fingerprint}@{}/x", silent.local_addr().unwrap());
    for drains in [true, false] {
        let runtime = Runtime::new(test_config()).unwrap();
        let pusher = runtime.pusher(Trust::by_address());
        stays_pending(pusher.connect(&url)).await;
        let stopping = async {
            if drains {
                runtime.drain(Duration::from_secs(5)).await;
            } else {
                runtime.close_now().await;
            }
        };
        // Shutdown should take about 100 ms, not QUIC's draining period of about 3 s.
        tokio::time::timeout(Duration::from_millis(900), stopping)
            .await
            .expect("shutdown completes promptly");
    }
}
