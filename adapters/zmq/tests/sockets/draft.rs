//! The draft types. [zmq 5]

use weida_zmq::{
    ChannelSocket, ClientSocket, Context, DishSocket, Error, GatherSocket, PeerSocket, RadioSocket,
    ScatterSocket, ServerSocket,
};

use crate::support::{Raw, eventually, soon};

const TRANSPORTS: [&str; 3] = ["tcp://127.0.0.1:*", "ipc://*", "inproc://draft"];

#[tokio::test]
async fn zmq_20_client_server_talk_by_number() {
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
            let (number, message) = soon(server.recv()).await.unwrap();
            server.send_to(number, message.first().clone()).unwrap();
            numbers.push(number);
        }
        assert!(numbers[0] != numbers[1] && !numbers.contains(&0));
        for (client, name) in clients.iter().zip(["ann", "bob"]) {
            assert_eq!(
                soon(client.recv()).await.unwrap().frames(),
                [name],
                "{transport}"
            );
        }
        assert_eq!(server.send_to(u32::MAX, "x"), Err(Error::HostUnreachable));
    }
}

#[tokio::test]
async fn zmq_20_radio_dish_match_whole_groups() {
    for transport in TRANSPORTS {
        let context = Context::new();
        let radio = RadioSocket::new(&context).unwrap();
        let endpoint = radio.bind(transport).unwrap();
        let dish = DishSocket::new(&context).unwrap();
        dish.join("early").unwrap();
        dish.connect(&endpoint).unwrap();
        soon(radio.wait_for_members(b"early", 1)).await.unwrap();
        dish.join("late").unwrap();
        soon(radio.wait_for_members(b"late", 1)).await.unwrap();
        for group in ["earl", "early bird", "early", "late"] {
            radio.send(group, format!("to {group}")).await.unwrap();
        }
        for group in ["early", "late"] {
            let message = soon(dish.recv()).await.unwrap();
            assert_eq!(
                message.frames(),
                [group, &format!("to {group}")],
                "{transport}"
            );
        }
        assert_eq!(dish.leave("early"), Ok(true));
        assert_eq!(dish.leave("early"), Ok(false));
        eventually(|| radio.peers().len() == 1).await;
        assert_eq!(dish.join([0]), Err(Error::InvalidGroup));
        assert_eq!(
            radio.send(vec![b'x'; 256], "x").await,
            Err(Error::InvalidGroup)
        );
    }
}

/// JOIN and LEAVE, and a message of two frames. [zmq 5]
#[tokio::test]
async fn zmq_2_3_groups_on_the_wire() {
    let context = Context::new();
    let radio = RadioSocket::new(&context).unwrap();
    let endpoint = radio.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "DISH").await;
    raw.send(b"\x04\x06\x04JOINA").await;
    soon(radio.wait_for_members(b"A", 1)).await.unwrap();
    radio.send("A", "body").await.unwrap();
    assert_eq!(raw.frame().await, (1, b"A".to_vec()));
    assert_eq!(raw.frame().await, (0, b"body".to_vec()));
    raw.send(b"\x04\x07\x05LEAVEA\x04\x0a\x09SUBSCRIBE").await;
    assert!(
        raw.rest().await.is_empty(),
        "RADIO must close the connection on SUBSCRIBE"
    );

    let dish = DishSocket::new(&context).unwrap();
    dish.join("B").unwrap();
    let endpoint = dish.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "RADIO").await;
    assert_eq!(raw.frame().await, (4, b"\x04JOINB".to_vec()));
    raw.send(b"\x00\x01B\x01\x01C\x00\x01c\x01\x01B\x00\x01b")
        .await;
    assert_eq!(soon(dish.recv()).await.unwrap().frames(), ["B", "b"]);
    let counters = dish.counters();
    assert_eq!(
        (counters.dropped_malformed, counters.dropped_unwanted),
        (1, 1)
    );
}

#[tokio::test]
async fn zmq_20_scatter_gather_go_round() {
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
        let message = soon(gathers[number % 2].recv()).await.unwrap();
        assert_eq!(message.frames(), [number.to_string()]);
    }
}

#[tokio::test]
async fn zmq_20_peer_knows_the_number_before_the_connection() {
    for transport in TRANSPORTS {
        let context = Context::new();
        let a = PeerSocket::new(&context).unwrap();
        let endpoint = a.bind(transport).unwrap();
        let b = PeerSocket::new(&context).unwrap();
        let number = b.connect_peer(&endpoint).unwrap();
        b.send_to(number, "hello").unwrap();
        let (back, message) = soon(a.recv()).await.unwrap();
        assert_eq!(message.first(), "hello");
        a.send_to(back, "hello yourself").unwrap();
        let (from, message) = soon(b.recv()).await.unwrap();
        assert_eq!(
            (from, &message.first()[..]),
            (number, &b"hello yourself"[..])
        );
        drop(b);
        eventually(|| a.send_to(back, "x") == Err(Error::HostUnreachable)).await;
    }
}

/// One frame a message is a rule for the peer as well.
#[tokio::test]
async fn zmq_20_channel_takes_single_frames_only() {
    let context = Context::new();
    let a = ChannelSocket::new(&context).unwrap();
    let endpoint = a.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "CHANNEL").await;
    raw.send(b"\x01\x01x\x00\x01y\x00\x01z").await;
    assert_eq!(soon(a.recv()).await.unwrap().first(), "z");
    assert_eq!(a.counters().dropped_malformed, 1);
    a.send("back").await.unwrap();
    assert_eq!(raw.frame().await, (0, b"back".to_vec()));
}
