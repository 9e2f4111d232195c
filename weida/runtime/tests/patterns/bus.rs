//! What a bus member writes, and what a slow or absent one costs. `[wire 11, 13]`

use weida::{BusDrops, BusMember, Runtime, TransferMeta, Trust};

use crate::common::raw::{self, RawClient, RawServer};
use crate::common::{Server, eventually, soon};
use crate::{arrival, data, detecting, greet_detecting, limited};

/// A member of its own runtime, on a listener that nothing has to reach.
fn member(config: weida::RuntimeConfig) -> (Runtime, BusMember) {
    let runtime = Runtime::new(config).unwrap();
    let listener = runtime.listener();
    let member = listener.bus("/self", Trust::by_address()).unwrap();
    (runtime, member)
}

#[tokio::test]
async fn wire_11_bus_copies_name_the_path_of_each_member() {
    let (first, second) = (RawServer::start("/b"), RawServer::start("/other"));
    let (_runtime, member) = member(weida::RuntimeConfig::default());
    let mut connections = Vec::new();
    for server in [&first, &second] {
        let (joined, connection) =
            tokio::join!(soon(member.connect(&server.url)), server.greeted());
        joined.unwrap();
        connections.push(connection);
    }
    let large = vec![5; 100_000];
    for body in [&b"x"[..], b"", &large] {
        assert_eq!(soon(member.send(body)).await.unwrap(), 2);
        assert!(arrival(&connections[0]).await == data("/b", body));
        assert!(arrival(&connections[1]).await == data("/other", body));
    }
    let meta = TransferMeta::default().with_topic("t");
    assert_eq!(soon(member.send_with(meta, b"m")).await.unwrap(), 2);
    assert_eq!(
        arrival(&connections[0]).await,
        b"\x57\x01\x08\xA2\x00\x62\x2Fb\x05\x61tm"
    );
    assert_eq!(member.drops(), BusDrops::default());
}

#[tokio::test]
async fn wire_10_bus_member_takes_one_way_transfers_only() {
    let server = Server::start().await;
    let member = server.listener.bus("/b", Trust::by_address()).unwrap();
    let raw = RawClient::greeted(server.binding.local_addr()).await;
    raw::send_uni(&raw.connection, &data("/b", b"in")).await;
    let transfer = soon(member.recv()).await.unwrap();
    assert_eq!(soon(transfer.collect(8)).await.unwrap(), b"in");
    let (_send, mut recv) = raw::send_bi(&raw.connection, &data("/b", b"?")).await;
    assert_eq!(
        soon(recv.read_to_end(64)).await.unwrap(),
        b"\x57\x02\x03\xA1\x00\x03"
    );
}

/// Numbers are each connection's own, and what is sent as something larger is
/// numbered like the rest.
#[tokio::test]
async fn wire_13_bus_numbers_each_member_from_zero() {
    let (first, second) = (RawServer::start("/b"), RawServer::start("/b"));
    let (_runtime, member) = member(detecting());
    let mut connections = Vec::new();
    for (server, expected) in [(&first, 1), (&second, 2)] {
        let greeted = async {
            let connection = server.accept().await;
            greet_detecting(&connection).await;
            connection
        };
        let (joined, connection) = tokio::join!(soon(member.connect(&server.url)), greeted);
        joined.unwrap();
        connections.push(connection);
        assert_eq!(soon(member.send(b"x")).await.unwrap(), expected);
    }
    let numbered =
        |number: u8| [b"\x57\x01\x07\xA2\x00\x62\x2Fb\x06", &[number][..], b"x"].concat();
    for (connection, numbers) in connections.iter().zip([&[0, 1][..], &[0]]) {
        for number in numbers {
            assert_eq!(arrival(connection).await, numbered(*number));
        }
    }
    let large = vec![7; 100_000];
    assert_eq!(soon(member.send(&large)).await.unwrap(), 2);
    let got = arrival(&connections[1]).await;
    assert_eq!(&got[..10], &numbered(1)[..10]);
    assert!(got[10..] == large);
}

/// A server whose member never reads, and grants two streams.
async fn stalled() -> (Server, BusMember) {
    let server = Server::with(limited(|limits| limits.max_concurrent_uni_streams = 2)).await;
    let member = server.listener.bus("/b", Trust::by_address()).unwrap();
    (server, member)
}

/// Small copies end at the queue, large ones at the budget; nobody else notices.
#[tokio::test]
async fn fc_7_inv_5_a_slow_bus_member_costs_its_own_copies() {
    let budget = 64 << 10;
    for (size, messages, by_budget) in [(1, 1500, false), (1 << 10, 200, true)] {
        let (slow_server, _slow) = stalled().await;
        let fast_server = Server::start().await;
        let fast = fast_server.listener.bus("/b", Trust::by_address()).unwrap();
        let (_runtime, member) = member(limited(|limits| limits.subscriber_buffer_bytes = budget));
        for server in [&slow_server, &fast_server] {
            soon(member.connect(&server.url("/b"))).await.unwrap();
        }
        let body = vec![7; size];
        let mut reached = 0;
        for _ in 0..messages {
            reached += soon(member.send(&body)).await.unwrap();
            let copy = soon(fast.recv()).await.unwrap();
            assert_eq!(soon(copy.collect(size)).await.unwrap().len(), size);
        }
        let drops = member.drops();
        assert_eq!(reached as u64 + drops.total(), 2 * messages);
        assert_eq!(drops.total(), member.dropped());
        let (queued, expected) = if by_budget {
            (drops.member_budget, (budget / size) as u64)
        } else {
            (drops.member_queue, 1024)
        };
        assert_eq!(queued, drops.total(), "{drops:?}");
        // What waits, one in the writer's hand, and what its windows took.
        let kept = messages - queued;
        assert!((expected..=expected + 3).contains(&kept), "{kept}");
        // Its connection goes, and what was queued for it is lost and counted.
        soon(slow_server.runtime.clone().shutdown()).await;
        eventually(|| member.drops().lost >= expected - 1).await;
        assert!(member.drops().lost <= kept);
        assert_eq!(soon(member.send(&body)).await.unwrap(), 1);
        soon(fast.recv()).await.unwrap();
    }
}

/// A head that one member does not read costs that member its copy.
#[tokio::test]
async fn weida_12_bus_counts_a_head_a_member_does_not_read() {
    let narrow = Server::with(limited(|limits| limits.max_header_bytes = 256)).await;
    let wide = Server::start().await;
    let (at_narrow, at_wide) = (
        narrow.listener.bus("/b", Trust::by_address()).unwrap(),
        wide.listener.bus("/b", Trust::by_address()).unwrap(),
    );
    let (_runtime, member) = member(weida::RuntimeConfig::default());
    for server in [&narrow, &wide] {
        soon(member.connect(&server.url("/b"))).await.unwrap();
    }
    let meta = TransferMeta::default().with_topic("t".repeat(256));
    assert_eq!(soon(member.send_with(meta, b"1")).await.unwrap(), 1);
    assert_eq!(soon(member.send(b"2")).await.unwrap(), 2);
    let drops = member.drops();
    assert_eq!((drops.too_large, drops.total()), (1, 1));
    for (member, expected) in [(&at_narrow, 1), (&at_wide, 2)] {
        for _ in 0..expected {
            soon(member.recv()).await.unwrap();
        }
    }
    let meta = TransferMeta::default().with_topic("t".repeat(257));
    let error = soon(member.send_with(meta, b"3")).await.unwrap_err();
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
