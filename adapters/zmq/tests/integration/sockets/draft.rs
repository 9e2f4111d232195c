//! Tests of the draft socket types.

use weida_testkit::wait_until;
use weida_zmq::{
    ChannelSocket, ClientSocket, Context, DishSocket, Error, GatherSocket, PeerSocket, RadioSocket,
    ScatterSocket, ServerSocket,
};

use crate::sockets::support::{RawPeer, with_timeout};

const TRANSPORTS: [&str; 3] = ["tcp://127.0.0.1:*", "ipc://*", "inproc://draft"];

#[tokio::test]
async fn server_addresses_clients_by_numeric_id() {
    for transport in TRANSPORTS {
        let context = Context::new();
        let server = ServerSocket::new(&context).unwrap();
        let endpoint = server.bind(transport).unwrap();
        let clients: Vec<_> = ["ann", "bob"]
            .into_iter()
            .map(|name| {
                let client = ClientSocket::new(&context).unwrap();
                client.connect(&endpoint).unwrap();
                client.try_send(name).unwrap();
                client
            })
            .collect();
        let mut numbers = Vec::new();
        for _ in 0..2 {
            let (number, message) = with_timeout(server.recv()).await.unwrap();
            server.send_to(number, message.first().clone()).unwrap();
            numbers.push(number);
        }
        assert!(numbers[0] != numbers[1] && !numbers.contains(&0));
        for (client, name) in clients.iter().zip(["ann", "bob"]) {
            assert_eq!(
                with_timeout(client.recv()).await.unwrap().frames(),
                [name],
                "{transport}"
            );
        }
        assert_eq!(server.send_to(u32::MAX, "x"), Err(Error::HostUnreachable));
    }
}

#[tokio::test]
async fn radio_and_dish_match_groups_exactly() {
    for transport in TRANSPORTS {
        let context = Context::new();
        let radio = RadioSocket::new(&context).unwrap();
        let endpoint = radio.bind(transport).unwrap();
        let dish = DishSocket::new(&context).unwrap();
        dish.join("early").unwrap();
        dish.connect(&endpoint).unwrap();
        with_timeout(radio.wait_for_members(b"early", 1))
            .await
            .unwrap();
        dish.join("late").unwrap();
        with_timeout(radio.wait_for_members(b"late", 1))
            .await
            .unwrap();
        for group in ["earl", "early bird", "early", "late"] {
            radio.send(group, format!("to {group}")).await.unwrap();
        }
        for group in ["early", "late"] {
            let message = with_timeout(dish.recv()).await.unwrap();
            assert_eq!(
                message.frames(),
                [group, &format!("to {group}")],
                "{transport}"
            );
        }
        assert_eq!(dish.leave("early"), Ok(true));
        assert_eq!(dish.leave("early"), Ok(false));
        wait_until(|| radio.peers().len() == 1).await;
        assert_eq!(dish.join([0]), Err(Error::InvalidGroup));
        assert_eq!(
            radio.send(vec![b'x'; 256], "x").await,
            Err(Error::InvalidGroup)
        );
    }
}

#[tokio::test]
async fn groups_match_the_wire_format() {
    let context = Context::new();
    let radio = RadioSocket::new(&context).unwrap();
    let endpoint = radio.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "DISH").await;
    raw.send(b"\x04\x06\x04JOINA").await;
    with_timeout(radio.wait_for_members(b"A", 1)).await.unwrap();
    radio.send("A", "body").await.unwrap();
    assert_eq!(raw.read_frame().await, (1, b"A".to_vec()));
    assert_eq!(raw.read_frame().await, (0, b"body".to_vec()));
    raw.send(b"\x04\x07\x05LEAVEA\x04\x0a\x09SUBSCRIBE").await;
    assert!(
        raw.read_to_end().await.is_empty(),
        "RADIO must close the connection on SUBSCRIBE"
    );

    let dish = DishSocket::new(&context).unwrap();
    dish.join("B").unwrap();
    let endpoint = dish.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "RADIO").await;
    assert_eq!(raw.read_frame().await, (4, b"\x04JOINB".to_vec()));
    raw.send(b"\x00\x01B\x01\x01C\x00\x01c\x01\x01B\x00\x01b")
        .await;
    assert_eq!(
        with_timeout(dish.recv()).await.unwrap().frames(),
        ["B", "b"]
    );
    let counters = dish.counters();
    assert_eq!(
        (counters.dropped_malformed, counters.dropped_unwanted),
        (1, 1)
    );
}

#[tokio::test]
async fn scatter_distributes_round_robin() {
    let context = Context::new();
    let scatter = ScatterSocket::new(&context).unwrap();
    let gathers: Vec<_> = (0..2)
        .map(|number| {
            let gather = GatherSocket::new(&context).unwrap();
            let endpoint = gather.bind(format!("inproc://gather{number}")).unwrap();
            scatter.connect(endpoint).unwrap();
            gather
        })
        .collect();
    for number in 0..4 {
        scatter.send(number.to_string()).await.unwrap();
    }
    for number in 0..4 {
        let message = with_timeout(gathers[number % 2].recv()).await.unwrap();
        assert_eq!(message.frames(), [number.to_string()]);
    }
}

#[tokio::test]
async fn connect_peer_returns_a_usable_id_immediately() {
    for transport in TRANSPORTS {
        let context = Context::new();
        let a = PeerSocket::new(&context).unwrap();
        let endpoint = a.bind(transport).unwrap();
        let b = PeerSocket::new(&context).unwrap();
        let number = b.connect_peer(&endpoint).unwrap();
        b.send_to(number, "hello").unwrap();
        let (back, message) = with_timeout(a.recv()).await.unwrap();
        assert_eq!(message.first(), "hello");
        a.send_to(back, "hello yourself").unwrap();
        let (from, message) = with_timeout(b.recv()).await.unwrap();
        assert_eq!(
            (from, &message.first()[..]),
            (number, &b"hello yourself"[..])
        );
        drop(b);
        wait_until(|| a.send_to(back, "x") == Err(Error::HostUnreachable)).await;
    }
}

#[tokio::test]
async fn channel_drops_multipart_messages() {
    let context = Context::new();
    let a = ChannelSocket::new(&context).unwrap();
    let endpoint = a.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "CHANNEL").await;
    raw.send(b"\x01\x01x\x00\x01y\x00\x01z").await;
    assert_eq!(with_timeout(a.recv()).await.unwrap().first(), "z");
    assert_eq!(a.counters().dropped_malformed, 1);
    a.send("back").await.unwrap();
    assert_eq!(raw.read_frame().await, (0, b"back".to_vec()));
}
