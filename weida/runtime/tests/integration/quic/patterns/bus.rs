//! Tests of the bus pattern: wire format, and slow or disconnected members.

use weida::{BusDrops, BusMember, Runtime, TransferMeta, Trust};
use weida_testkit::wait_until;

use super::{config_with_limits, data_frame, detect_config};
use crate::common::raw::{RawClient, RawServer, next_frame};
use crate::common::{Server, raw, test_config, with_timeout};
use crate::quic::ordering::fixture::{DETECT, exchange_hello};

/// Creates a bus member on its own runtime, with an unbound listener.
fn new_member(config: weida::RuntimeConfig) -> (Runtime, BusMember) {
    let runtime = Runtime::new(config).unwrap();
    let listener = runtime.listener();
    let member = listener.bus("/self", Trust::by_address()).unwrap();
    (runtime, member)
}

#[tokio::test]
async fn each_copy_uses_the_path_of_its_recipient() {
    let first = RawServer::start("/b");
    let second = RawServer::start("/other");
    let (_runtime, member) = new_member(test_config());
    let mut connections = Vec::new();
    for server in [&first, &second] {
        let (joined, connection) = tokio::join!(
            with_timeout(member.connect(&server.url)),
            server.accept_with_hello()
        );
        joined.unwrap();
        connections.push(connection);
    }
    let large = vec![5; 100_000];
    for body in [&b"x"[..], b"", &large] {
        assert_eq!(with_timeout(member.send(body)).await.unwrap(), 2);
        assert!(next_frame(&connections[0]).await == data_frame("/b", body));
        assert!(next_frame(&connections[1]).await == data_frame("/other", body));
    }
    let meta = TransferMeta::default().with_topic("t");
    assert_eq!(with_timeout(member.send_with(meta, b"m")).await.unwrap(), 2);
    assert_eq!(
        next_frame(&connections[0]).await,
        b"\x57\x01\x08\xA2\x00\x62\x2Fb\x05\x61tm"
    );
    assert_eq!(member.drops(), BusDrops::default());
}

#[tokio::test]
async fn member_accepts_only_one_way_transfers() {
    let server = Server::start().await;
    let member = server.listener.bus("/b", Trust::by_address()).unwrap();
    let raw = RawClient::handshake(server.binding.local_addr()).await;
    raw::send_uni(&raw.connection, &data_frame("/b", b"in")).await;
    let transfer = with_timeout(member.recv()).await.unwrap();
    assert_eq!(with_timeout(transfer.collect(8)).await.unwrap(), b"in");
    let (_send, mut recv) = raw::send_bi(&raw.connection, &data_frame("/b", b"?")).await;
    assert_eq!(
        with_timeout(recv.read_to_end(64)).await.unwrap(),
        b"\x57\x02\x03\xA1\x00\x03"
    );
}

/// Large messages use the same sequence as small ones.
#[tokio::test]
async fn each_connection_has_its_own_sequence() {
    let first = RawServer::start("/b");
    let second = RawServer::start("/b");
    let (_runtime, member) = new_member(detect_config());
    let mut connections = Vec::new();
    for (server, expected) in [(&first, 1), (&second, 2)] {
        let accepting = async {
            let connection = server.accept().await;
            exchange_hello(&connection, DETECT).await;
            connection
        };
        let (joined, connection) =
            tokio::join!(with_timeout(member.connect(&server.url)), accepting);
        joined.unwrap();
        connections.push(connection);
        assert_eq!(with_timeout(member.send(b"x")).await.unwrap(), expected);
    }
    let numbered =
        |number: u8| [b"\x57\x01\x07\xA2\x00\x62\x2Fb\x06", &[number][..], b"x"].concat();
    for (connection, numbers) in connections.iter().zip([&[0, 1][..], &[0]]) {
        for number in numbers {
            assert_eq!(next_frame(connection).await, numbered(*number));
        }
    }
    let large = vec![7; 100_000];
    assert_eq!(with_timeout(member.send(&large)).await.unwrap(), 2);
    let received = next_frame(&connections[1]).await;
    assert_eq!(&received[..10], &numbered(1)[..10]);
    assert!(received[10..] == large);
}

/// Starts a server whose member never reads and allows two streams.
async fn stalled_member() -> (Server, BusMember) {
    let server = Server::with_config(config_with_limits(|limits| {
        limits.max_concurrent_uni_streams = 2
    }))
    .await;
    let member = server.listener.bus("/b", Trust::by_address()).unwrap();
    (server, member)
}

/// Small messages hit the limit on metadata, and large ones that on payloads.
#[tokio::test]
async fn slow_member_loses_only_its_own_copies() {
    let budget = 64 << 10;
    for (size, messages, hits_byte_budget) in [(1, 2000, false), (1 << 10, 200, true)] {
        let (slow_server, _slow) = stalled_member().await;
        let fast_server = Server::start().await;
        let fast = fast_server.listener.bus("/b", Trust::by_address()).unwrap();
        let (_runtime, member) = new_member(config_with_limits(|limits| {
            limits.subscriber_buffer_bytes = budget
        }));
        for server in [&slow_server, &fast_server] {
            with_timeout(member.connect(&server.url("/b")))
                .await
                .unwrap();
        }
        let body = vec![7; size];
        let mut queued_copies = 0;
        for _ in 0..messages {
            queued_copies += with_timeout(member.send(&body)).await.unwrap();
            let copy = with_timeout(fast.recv()).await.unwrap();
            assert_eq!(with_timeout(copy.collect(size)).await.unwrap().len(), size);
        }
        let drops = member.drops();
        assert_eq!(queued_copies as u64 + drops.total(), 2 * messages);
        assert_eq!(drops.total(), member.dropped());
        let (dropped, expected, slack) = if hits_byte_budget {
            (drops.member_budget, (budget / size) as u64, 3)
        } else {
            // 256 KiB, at 160 bytes and a short head for each.
            (drops.member_queue, 1400, 240)
        };
        assert_eq!(dropped, drops.total(), "{drops:?}");
        // The queue, plus one copy being written and two in the open streams.
        let accepted = messages - dropped;
        assert!(
            (expected..=expected + slack).contains(&accepted),
            "{accepted}"
        );
        // When the connection closes, the queued copies are counted as lost.
        with_timeout(slow_server.runtime.clone().close_now()).await;
        wait_until(|| member.drops().lost >= expected - 1).await;
        assert!(member.drops().lost <= accepted);
        assert_eq!(with_timeout(member.send(&body)).await.unwrap(), 1);
        with_timeout(fast.recv()).await.unwrap();
    }
}

#[tokio::test]
async fn header_above_a_members_limit_is_a_counted_drop() {
    let narrow =
        Server::with_config(config_with_limits(|limits| limits.max_header_bytes = 256)).await;
    let wide = Server::start().await;
    let narrow_member = narrow.listener.bus("/b", Trust::by_address()).unwrap();
    let wide_member = wide.listener.bus("/b", Trust::by_address()).unwrap();
    let (_runtime, member) = new_member(test_config());
    for server in [&narrow, &wide] {
        with_timeout(member.connect(&server.url("/b")))
            .await
            .unwrap();
    }
    let meta = TransferMeta::default().with_topic("t".repeat(256));
    assert_eq!(with_timeout(member.send_with(meta, b"1")).await.unwrap(), 1);
    assert_eq!(with_timeout(member.send(b"2")).await.unwrap(), 2);
    let drops = member.drops();
    assert_eq!((drops.too_large, drops.total()), (1, 1));
    for (member, expected) in [(&narrow_member, 1), (&wide_member, 2)] {
        for _ in 0..expected {
            with_timeout(member.recv()).await.unwrap();
        }
    }
    let meta = TransferMeta::default().with_topic("t".repeat(257));
    let error = with_timeout(member.send_with(meta, b"3"))
        .await
        .unwrap_err();
    assert!(
        matches!(error, weida::Error::LimitExceeded(None)),
        "{error}"
    );
    assert_eq!(
        member.dropped(),
        1,
        "an invalid message is not counted as a drop"
    );
}
