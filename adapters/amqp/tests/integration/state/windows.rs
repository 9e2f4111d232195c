//! Tests of session windows and heartbeats. [AMQP10 2.5.6] [AMQP10 2.4.5]

use std::time::Duration;

use weida_amqp::amqp10::codec::{Flow, Open, Performative, ProtocolHeader};
use weida_amqp::amqp10::state::{ConnectionLimits, Event};

use crate::state::harness::{Client, default_limits, delivered};

#[tokio::test]
async fn session_window_is_reopened_before_it_is_exhausted() {
    let mut client = Client::open_with(ConnectionLimits {
        session_window: 10,
        ..default_limits()
    });
    let link = client.sender(0, 1000);
    for id in 0..500 {
        let delivery = delivered(client.transfer(0, id, false, b"x"));
        let accepted = weida_amqp::amqp10::codec::DeliveryState::Accepted;
        client.machine.settle(link, &delivery, accepted);
    }
    let frames = client.received();
    let windows = frames
        .iter()
        .filter(|(frame, _)| matches!(frame, Performative::Flow(flow) if flow.handle.is_none()));
    assert_eq!(windows.count(), 100);
}

#[tokio::test]
async fn closed_window_blocks_only_transfers() {
    let mut client = Client::open_with(ConnectionLimits {
        session_window: 10,
        ..default_limits()
    });
    client.sender(0, 1000);
    let out = client.receiver(1, 5);
    client.machine.set_full(true);
    for id in 0..10 {
        delivered(client.transfer(0, id, false, b"x"));
    }
    assert!(client.received().is_empty(), "the window was reopened");
    client.grant_credit(1, 0, 7, false);
    assert_eq!(client.machine.credit(out), 7);
    client.machine.set_full(false);
    let frames = client.received();
    assert!(matches!(&*frames, [(Performative::Flow(flow), _)] if flow.incoming_window == 10));
}

#[tokio::test]
async fn transfer_waits_for_the_clients_window() {
    let mut client = Client::open();
    let link = client.receiver(0, 5);
    let window = |incoming_window| {
        Performative::Flow(Flow {
            next_incoming_id: Some(0),
            incoming_window,
            ..Flow::default()
        })
    };
    client.send(0, window(0)).unwrap();
    client.machine.send(link, "x".into(), false).unwrap();
    assert!(client.received().is_empty());
    client.send(0, window(1)).unwrap();
    assert_eq!(client.received().len(), 1);
}

#[tokio::test]
async fn echo_gets_one_response_without_echo() {
    let mut client = Client::open();
    client.sender(0, 5);
    let echo = Flow {
        next_incoming_id: Some(0),
        incoming_window: 100,
        handle: Some(0),
        echo: true,
        ..Flow::default()
    };
    for _ in 0..10 {
        client.send(0, Performative::Flow(echo.clone())).unwrap();
    }
    let frames = client.received();
    assert_eq!(frames.len(), 10);
    assert!(
        frames
            .iter()
            .all(|(frame, _)| matches!(frame, Performative::Flow(flow) if !flow.echo))
    );
}

#[tokio::test]
async fn heartbeats_are_sent_and_idle_timeout_is_enforced() {
    let mut client = Client::new(default_limits());
    client.feed(ProtocolHeader::Amqp.as_bytes()).unwrap();
    let open = Open {
        idle_timeout_millis: Some(4000),
        ..Open::new("c")
    };
    client.send(0, Performative::Open(open)).unwrap();
    client.received();
    client.machine.wrote(client.now);
    let deadline = client.machine.next_deadline().unwrap();
    assert_eq!(deadline, client.now + Duration::from_secs(2));
    client.advance(Duration::from_secs(2));
    client.machine.check_time(client.now).unwrap();
    assert_eq!(client.machine.output().len(), 8, "an empty frame");
    client.received();
    client.machine.wrote(client.now);
    client.advance(Duration::from_secs(28));
    assert!(client.machine.check_time(client.now).is_err());
    let frames = client.received();
    assert!(matches!(&*frames, [(Performative::Close(Some(_)), _)]));
    assert!(client.machine.is_closed());
}

#[tokio::test]
async fn pipelined_handshake_is_accepted() {
    let mut client = Client::new(default_limits());
    let mut pipelined = bytes::BytesMut::from(&ProtocolHeader::Amqp.as_bytes()[..]);
    Performative::Open(Open::new("c")).encode(0, &[], &mut pipelined);
    let begin = weida_amqp::amqp10::codec::Begin {
        remote_channel: None,
        next_outgoing_id: 0,
        incoming_window: 10,
        outgoing_window: 10,
        handle_max: 10,
    };
    Performative::Begin(begin).encode(0, &[], &mut pipelined);
    let role = weida_amqp::amqp10::codec::Role::Receiver;
    let attach = weida_amqp::amqp10::codec::Attach::new("l", 0, role);
    Performative::Attach(Box::new(attach)).encode(0, &[], &mut pipelined);
    let flow = Flow {
        incoming_window: 10,
        handle: Some(0),
        link_credit: Some(7),
        ..Flow::default()
    };
    Performative::Flow(flow).encode(0, &[], &mut pipelined);
    // Respond to each event as it occurs, like the driver.
    let mut input = pipelined;
    let mut link = None;
    while let Some(event) = client.machine.receive(&mut input, client.now).unwrap() {
        if let Event::Attached(id, _) = event {
            client
                .machine
                .accept(id, crate::state::harness::link_params(0));
            link = Some(id);
        }
    }
    assert_eq!(client.machine.credit(link.unwrap()), 7);
}

#[tokio::test]
async fn idle_timer_can_be_reset_during_backpressure() {
    let mut client = Client::open();
    client.advance(Duration::from_secs(29));
    client.machine.reset_idle_timer(client.now);
    client.advance(Duration::from_secs(29));
    assert!(client.machine.check_time(client.now).is_ok());
    client.advance(Duration::from_secs(1));
    assert!(client.machine.check_time(client.now).is_err());
}

#[tokio::test]
async fn sessions_share_the_window_budget() {
    const WINDOW_BYTES: usize = 16 * FRAME;
    const FRAME: usize = 1024;
    let mut client = Client::open_with(ConnectionLimits {
        max_frame_bytes: 1024,
        window_bytes: WINDOW_BYTES,
        ..default_limits()
    });
    for channel in 1..8 {
        client.begin(channel);
    }
    let window_bytes = client.machine.window_bytes(None);
    // The first session gets the whole budget. Each other one gets one frame, so that it can make
    // progress.
    assert_eq!(window_bytes, WINDOW_BYTES + 7 * FRAME);
    client.sender(0, 1000);
    for id in 0..50 {
        delivered(client.transfer(0, id, false, &[7; 900]));
        assert!(client.machine.window_bytes(None) <= WINDOW_BYTES + 7 * FRAME);
    }
}
