//! What a producer numbers, and where its numbers begin.

use std::time::Duration;

use weida::{
    Admission, ClientTls, ClientTrust, Error, GuaranteeSet, Identity, Incoming, PeerIdentity,
    Runtime, ServerTls, TransferMeta, Trust,
};
use weida_protocol::{DataHeader, FrameKind, SubscriptionHeader};

use crate::common::raw::{RawServer, send_bi, send_uni};
use crate::common::{Server, eventually, loopback, soon};
use crate::world::{DETECT, REASSEMBLE, accept, config, frame, limited, raw_client};

/// One frame on the next one-way stream.
async fn heard(connection: &quinn::Connection) -> Vec<u8> {
    let mut stream = soon(connection.accept_uni()).await.unwrap();
    soon(stream.read_to_end(1 << 16)).await.unwrap()
}

/// Two bytes for a small number, and without ordering not one; the producer is
/// the connection's peer and is not named.
#[tokio::test]
async fn s8_20_s8_17_gs_7_a_number_costs_its_key_and_core_costs_nothing() {
    let cases: [(GuaranteeSet, &[u8]); 3] = [
        (GuaranteeSet::CORE, b"\x57\x01\x06\xA1\x00\x63/inx"),
        (DETECT, b"\x57\x01\x08\xA2\x00\x63/in\x06\x00x"),
        (REASSEMBLE, b"\x57\x01\x08\xA2\x00\x63/in\x06\x00x"),
    ];
    for (set, expected) in cases {
        let server = RawServer::start("/in");
        let runtime = Runtime::new(config(set)).unwrap();
        let pusher = runtime.pusher(Trust::by_address());
        let (connected, connection) =
            tokio::join!(soon(pusher.connect(&server.url)), accept(&server, set));
        connected.unwrap();
        soon(pusher.send(b"x")).await.unwrap();
        assert_eq!(heard(&connection).await, expected);
    }
}

/// Two pushers of one runtime share a path and so its numbers; `open` and
/// `send` count alike, and metadata stays what it was.
#[tokio::test]
async fn s8_14_a_path_is_numbered_whoever_pushes() {
    let server = RawServer::start("/in");
    let runtime = Runtime::new(config(DETECT)).unwrap();
    let (one, two) = (
        runtime.pusher(Trust::by_address()),
        runtime.pusher(Trust::by_address()),
    );
    let (connected, connection) =
        tokio::join!(soon(one.connect(&server.url)), accept(&server, DETECT));
    connected.unwrap();
    soon(two.connect(&server.url)).await.unwrap();
    soon(one.send(b"a")).await.unwrap();
    let meta = TransferMeta::default()
        .with_content_type("c")
        .with_topic("t")
        .with_content_len(1)
        .with_extension(
            64,
            &weida::ExtensionValue::Item(weida::ExtensionItem::Uint(9)),
        )
        .unwrap();
    let mut transfer = soon(two.open(meta)).await.unwrap();
    transfer.write_all(b"b").await.unwrap();
    drop(transfer.finish().unwrap());
    soon(two.send(&vec![b'c'; 40_000])).await.unwrap();
    for (number, topic) in [(0, None), (1, Some("t")), (2, None)] {
        let bytes = heard(&connection).await;
        let (preamble, rest) = bytes.split_at(3);
        let header = DataHeader::decode(&rest[..usize::from(preamble[2])]).unwrap();
        assert_eq!(header.sequence, Some(number));
        assert_eq!((header.topic, header.producer), (topic, None));
        assert_eq!(header.content_type, topic.map(|_| "c"));
        assert_eq!(header.extensions.get(64).is_some(), topic.is_some());
    }
}

/// Each proved peer has numbers of its own; so has each connection of somebody
/// who proved nothing.
#[tokio::test]
async fn s8_14_two_peers_count_apart() {
    let identity = Identity::generate().unwrap();
    let fingerprint = identity.fingerprint().unwrap();
    let runtime = Runtime::new(config(DETECT)).unwrap();
    let listener = runtime.listener();
    let puller = listener.puller("/in").unwrap();
    let tls = ServerTls::new(identity.clone()).require_client(ClientTrust::AnyKey);
    let known = listener.bind_quic(loopback(), tls).await.unwrap();
    let anyone = listener.bind_quic(loopback(), identity).await.unwrap();
    let mut producers = Vec::new();
    for named in [true, true, false, false] {
        let runtime = Runtime::new(config(DETECT)).unwrap();
        let own = named.then(|| Identity::generate().unwrap());
        let mut tls = ClientTls::new(Trust::by_address());
        if let Some(own) = &own {
            tls = tls.with_identity(own.clone());
        }
        producers.push((runtime, own.map(|own| own.fingerprint().unwrap()), tls));
    }
    let mut pushers = Vec::new();
    for (runtime, own, tls) in &producers {
        let binding = if own.is_some() { &known } else { &anyone };
        let pusher = runtime.pusher(tls.clone());
        let url = format!("weida://{fingerprint}@{}/in", binding.local_addr());
        soon(pusher.connect(&url)).await.unwrap();
        pushers.push(pusher);
    }
    for number in 0..3 {
        for (pusher, (_, own, _)) in pushers.iter().zip(&producers) {
            soon(pusher.send(b"x")).await.unwrap();
            let transfer = soon(puller.recv()).await.unwrap();
            let meta = transfer.meta();
            assert_eq!((meta.sequence, meta.gap), (Some(number), None));
            assert_eq!(meta.peer.as_ref().and_then(PeerIdentity::key), *own);
        }
    }
}

/// After a loss the first number is 0 again, and no receiver sees a gap in it.
#[tokio::test]
async fn s8_15_numbers_begin_again_with_every_connection() {
    let raw = RawServer::start("/in");
    let runtime = Runtime::new(config(DETECT)).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    let (connected, connection) =
        tokio::join!(soon(pusher.connect(&raw.url)), accept(&raw, DETECT));
    connected.unwrap();
    for number in 0..2 {
        soon(pusher.send(b"x")).await.unwrap();
        assert_eq!(heard(&connection).await[9..11], [0x06, number]);
    }
    connection.close(0_u32.into(), b"");
    eventually(|| pusher.peer_count() == 0).await;
    let connection = accept(&raw, DETECT).await;
    soon(pusher.send(b"x")).await.unwrap();
    assert_eq!(heard(&connection).await[9..11], [0x06, 0]);

    let server = Server::with(config(DETECT)).await;
    let puller = server.listener.puller("/in").unwrap();
    for round in 0..3 {
        let client = Runtime::new(config(DETECT)).unwrap();
        let fresh = client.pusher(Trust::by_address());
        soon(fresh.connect(&server.url("/in"))).await.unwrap();
        for number in 0..=round {
            soon(fresh.send(b"x")).await.unwrap();
            let transfer = soon(puller.recv()).await.unwrap();
            let meta = transfer.meta();
            assert_eq!((meta.sequence, meta.gap), (Some(number), None));
        }
        soon(client.shutdown()).await;
    }
}

/// The correlation of an exchange is its stream: neither half has a number, and
/// one that a peer writes there means nothing.
#[tokio::test]
async fn gs_8_ordering_numbers_no_exchange() {
    let raw = RawServer::start("/in");
    let runtime = Runtime::new(config(DETECT)).unwrap();
    let requester = runtime.requester(Trust::by_address());
    let (connected, connection) =
        tokio::join!(soon(requester.connect(&raw.url)), accept(&raw, DETECT));
    connected.unwrap();
    let asked = async {
        let (_reply, mut request) = soon(connection.accept_bi()).await.unwrap();
        soon(request.read_to_end(1024)).await.unwrap()
    };
    let (_dropped, request) = tokio::join!(soon(requester.request(b"?")), asked);
    assert_eq!(request, b"\x57\x01\x06\xA1\x00\x63/in?");

    let server = Server::with(config(DETECT)).await;
    let replier = server.listener.replier("/in").unwrap();
    let client = raw_client(server.binding.local_addr(), DETECT).await;
    for number in [5, 9] {
        let asked = crate::world::message("/in", None, number);
        let (_request, mut reply) = send_bi(&client.connection, &asked).await;
        let answer = async {
            let request = soon(replier.accept()).await.unwrap();
            let meta = request.meta();
            assert_eq!((meta.sequence, meta.gap), (None, None));
            let reply = request.reply(TransferMeta::default()).await.unwrap();
            reply.finish().unwrap();
        };
        let (reply, ()) = tokio::join!(soon(reply.read_to_end(64)), answer);
        assert_eq!(reply.unwrap(), b"\x57\x01\x01\xA0");
    }
}

/// A copy is numbered before it is fanned out: one that a subscriber lost is a
/// hole in what that subscriber sees, and in nobody else's.
#[tokio::test]
async fn ps_13_s17_18_a_lost_copy_is_a_gap() {
    let server = Server::with(config(DETECT)).await;
    let publisher = server.listener.publisher("/p").unwrap();
    let (open, narrow) = (
        subscriber(&server, "t").await,
        subscriber(&server, "#").await,
    );
    eventually(|| publisher.filter_count() == 2).await;
    publisher.publish("t", "0").unwrap();
    // From here on nobody gets a copy through "#".
    let publisher = publisher.with_admission(|request| match request.filter {
        "#" => Admission::DeclineCopies,
        _ => Admission::Record,
    });
    assert_eq!(publisher.publish("t", "1").unwrap(), 1);
    assert_eq!(publisher.publish("t", "2").unwrap(), 1);
    assert_eq!(publisher.dropped_on("t").unwrap().declined, 2);
    let publisher = publisher.with_admission(|_| Admission::Record);
    assert_eq!(publisher.publish("t", "3").unwrap(), 2);
    for number in 0..4 {
        let copy = soon(open.1.recv()).await.unwrap();
        assert_eq!(
            (copy.meta().sequence, copy.meta().gap),
            (Some(number), None)
        );
    }
    let copy = soon(narrow.1.recv()).await.unwrap();
    assert_eq!((copy.meta().sequence, copy.meta().gap), (Some(0), None));
    let copy = soon(narrow.1.recv()).await.unwrap();
    let gap = copy.meta().gap.unwrap();
    assert_eq!((gap.expected, gap.seen, gap.missed()), (1, 3, 2));
}

async fn subscriber(server: &Server, filter: &str) -> (Runtime, weida::Subscriber) {
    let runtime = Runtime::new(config(server.runtime.config().guarantees)).unwrap();
    let subscriber = runtime.subscriber(Trust::by_address());
    soon(subscriber.subscribe(filter)).await.unwrap();
    soon(subscriber.connect(&server.url("/p"))).await.unwrap();
    (runtime, subscriber)
}

/// From the first subscriber on every message of a topic has a number, wanted
/// or not; one refused before anything of it was queued has none.
#[tokio::test]
async fn ps_13_numbers_are_per_topic_and_go_on_without_a_match() {
    let few = limited(DETECT, |limits| limits.max_sequence_scopes = 2);
    let server = Server::with(few).await;
    let publisher = server.listener.publisher("/p").unwrap();
    publisher.publish("t", "no subscriber yet").unwrap();
    let raw = raw_client(server.binding.local_addr(), DETECT).await;
    let subscribe = SubscriptionHeader::new("/p", "t");
    send_uni(&raw.connection, &frame(FrameKind::Subscribe, &subscribe)).await;
    eventually(|| publisher.filter_count() == 1).await;
    publisher.publish("t", "x").unwrap();
    publisher.publish("u", "unwanted").unwrap();
    let subscribe = SubscriptionHeader::new("/p", "#");
    send_uni(&raw.connection, &frame(FrameKind::Subscribe, &subscribe)).await;
    eventually(|| publisher.filter_count() == 2).await;
    let too_long = TransferMeta::default().with_content_type("c".repeat(257));
    let refused = publisher.publish_with("t", &too_long, "x").unwrap_err();
    assert!(matches!(refused, Error::LimitExceeded(_)), "{refused}");
    publisher.publish("t", "x").unwrap();
    publisher.publish("u", "x").unwrap();
    publisher.publish("past the bound", "x").unwrap();
    let mut streamed = publisher.open("t");
    streamed.write_now("x").unwrap();
    assert_eq!(streamed.finish(), 1);
    let mut seen = Vec::new();
    for _ in 0..5 {
        let bytes = heard(&raw.connection).await;
        let (preamble, rest) = bytes.split_at(3);
        let header = DataHeader::decode(&rest[..usize::from(preamble[2])]).unwrap();
        seen.push((header.topic.unwrap().to_owned(), header.sequence));
    }
    seen.sort();
    let expected = [
        ("past the bound", None),
        ("t", Some(0)),
        ("t", Some(1)),
        ("t", Some(2)),
        ("u", Some(1)),
    ];
    assert_eq!(
        seen,
        expected.map(|(topic, number)| (topic.to_owned(), number))
    );
}

/// Deliveries to a consumer are numbered by the path it subscribed on.
#[tokio::test]
async fn s8_14_deliveries_count_by_their_path() {
    let server = Server::with(config(DETECT)).await;
    let acceptor = server.listener.acceptor("/q").unwrap();
    let raw = raw_client(server.binding.local_addr(), DETECT).await;
    let subscribe = SubscriptionHeader::new("/q", "");
    send_uni(&raw.connection, &frame(FrameKind::Subscribe, &subscribe)).await;
    let Incoming::Subscribed(consumer) = soon(acceptor.accept()).await.unwrap() else {
        panic!("no subscription");
    };
    for number in 0..3 {
        soon(consumer.deliver(TransferMeta::default(), b"x"))
            .await
            .unwrap();
        let expected = [&b"\x57\x01\x07\xA2\x00\x62/q\x06"[..], &[number], b"x"].concat();
        assert_eq!(heard(&raw.connection).await, expected);
    }
}

/// A send that was given up while it waited for stream credit took no number.
#[tokio::test]
async fn a_transfer_that_never_started_leaves_no_hole() {
    let tight = limited(DETECT, |limits| limits.max_concurrent_uni_streams = 4);
    let server = Server::with(tight).await;
    let puller = server.listener.puller("/in").unwrap();
    let runtime = Runtime::new(config(DETECT)).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    soon(pusher.connect(&server.url("/in"))).await.unwrap();
    let mut sent = 0;
    let moment = Duration::from_millis(200);
    while let Ok(done) = tokio::time::timeout(moment, pusher.send(b"x")).await {
        done.unwrap();
        sent += 1;
        assert!(sent < 100, "credit never ran out");
    }
    let too_long = TransferMeta::default().with_content_type("c".repeat(257));
    assert!(soon(pusher.send_with(too_long, b"x")).await.is_err());
    let more = async {
        for _ in 0..3 {
            soon(pusher.send(b"x")).await.unwrap();
        }
    };
    let read = async {
        for number in 0..sent + 3 {
            let transfer = soon(puller.recv()).await.unwrap();
            let meta = transfer.meta();
            assert_eq!((meta.sequence, meta.gap), (Some(number), None));
            transfer.collect(16).await.unwrap();
        }
    };
    tokio::join!(more, read);
}
