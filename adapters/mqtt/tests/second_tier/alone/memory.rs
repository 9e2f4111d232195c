//! Measures the memory that the listener allocates for an idle client.

use std::alloc::System;
use std::time::Duration;

use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use weida_mqtt::codec::{Packet, QoS, Version};

use crate::common::{Client, ConnectOptions, TestServer, advance_clock};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// These clients need about 3,200 bytes.
const MAX_BYTES_PER_CLIENT: usize = 3250;
/// Both ends fit into the usual limit of 1,024 open files.
const CLIENTS: usize = 400;

fn allocated() -> usize {
    let stats = ALLOCATOR.stats();
    stats.bytes_allocated - stats.bytes_deallocated
}

/// Connects a subscriber that receives and publishes `messages` messages. Returns only its socket,
/// so that the client's side holds no memory.
async fn device(server: &TestServer, number: usize, messages: usize) -> std::net::TcpStream {
    let version = [Version::V311, Version::V5][number % 2];
    let id = format!("device-{number}");
    let topic = format!("cmd/device-{number}");
    let mut client = Client::connect(server.addr, ConnectOptions::new(version, &id)).await;
    client.subscribe(&topic, QoS::AtLeastOnce).await;
    for _ in 0..messages {
        client.publish(&topic, &[7; 500], QoS::AtLeastOnce).await;
        for _ in 0..2 {
            if let Some(Packet::Publish(message)) = client.next().await {
                client.acknowledge(&message).await;
            }
        }
    }
    client.ping().await;
    client.stream.into_std().unwrap()
}

/// Returns the bytes per client after each has exchanged `messages` messages and `pause` has
/// passed.
async fn bytes_per_client(messages: usize, pause: Duration) -> usize {
    let server = TestServer::local().await;
    let mut sockets = Vec::with_capacity(CLIENTS + 1);
    sockets.push(device(&server, CLIENTS, 1).await);
    let before = allocated();
    for number in 0..CLIENTS {
        sockets.push(device(&server, number, messages).await);
    }
    advance_clock(pause).await;
    // The runtime has one thread, so every task that was woken runs before this client is done.
    device(&server, CLIENTS + 1, 1).await;
    assert!(server.metrics.sessions.get() > CLIENTS as u64);
    (allocated() - before) / CLIENTS
}

#[tokio::test]
async fn idle_client_keeps_no_buffers() {
    if weida_testkit::in_own_process() {
        let bytes = bytes_per_client(1, Duration::ZERO).await;
        assert!(bytes <= MAX_BYTES_PER_CLIENT, "{bytes} bytes");
    }
}

#[tokio::test]
async fn busy_client_frees_its_buffers_after_a_pause() {
    if weida_testkit::in_own_process() {
        let bytes = bytes_per_client(16, Duration::from_secs(6)).await;
        assert!(bytes <= MAX_BYTES_PER_CLIENT, "{bytes} bytes");
    }
}
