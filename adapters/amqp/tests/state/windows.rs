//! Session windows and signs of life. [AMQP10 2.5.6] [AMQP10 2.4.5]

use std::time::Duration;

use weida_amqp::amqp10::codec::{Flow, Header, Open, Performative};
use weida_amqp::amqp10::state::{Event, Terms};

use crate::kit::{Client, delivered, terms};

/// Complaint B-22: a steady sender never runs out of window.
#[tokio::test]
async fn amqp_20_22_the_session_window_is_told_before_it_is_used_up() {
    let mut client = Client::open_with(Terms {
        session_window: 10,
        ..terms()
    });
    let link = client.sender(0, 1000);
    for id in 0..500 {
        let delivery = delivered(client.transfer(0, id, false, b"x"));
        let accepted = weida_amqp::amqp10::codec::DeliveryState::Accepted;
        client.machine.settle(link, &delivery, accepted);
    }
    let told = client.heard();
    let windows = told
        .iter()
        .filter(|(it, _)| matches!(it, Performative::Flow(flow) if flow.handle.is_none()));
    assert_eq!(windows.count(), 100);
}

/// A client whose messages pile up here uses up its window, and is heard in everything else. [BR-10]
#[tokio::test]
async fn br_10_a_closed_window_stops_messages_alone() {
    let mut client = Client::open_with(Terms {
        session_window: 10,
        ..terms()
    });
    client.sender(0, 1000);
    let out = client.receiver(1, 5);
    client.machine.set_full(true);
    for id in 0..10 {
        delivered(client.transfer(0, id, false, b"x"));
    }
    assert!(client.heard().is_empty(), "the window was reopened");
    client.grant(1, 0, 7, false);
    assert_eq!(client.machine.credit(out), 7);
    client.machine.set_full(false);
    let heard = client.heard();
    assert!(matches!(&*heard, [(Performative::Flow(flow), _)] if flow.incoming_window == 10));
}

/// What the client has no window for waits, and goes on where it stopped.
#[tokio::test]
async fn a_message_waits_for_the_window_of_the_client() {
    let mut client = Client::open();
    let link = client.receiver(0, 5);
    let window = |incoming_window| {
        Performative::Flow(Flow {
            next_incoming_id: Some(0),
            incoming_window,
            ..Flow::default()
        })
    };
    client.say(0, window(0)).unwrap();
    client.machine.send(link, "x".into(), false).unwrap();
    assert!(client.heard().is_empty());
    client.say(0, window(1)).unwrap();
    assert_eq!(client.heard().len(), 1);
}

/// A storm of questions gets one answer each, and an answer asks nothing. [amqp 17]
#[tokio::test]
async fn amqp_17_an_echo_is_answered_once() {
    let mut client = Client::open();
    client.sender(0, 5);
    let ask = Flow {
        next_incoming_id: Some(0),
        incoming_window: 100,
        handle: Some(0),
        echo: true,
        ..Flow::default()
    };
    for _ in 0..10 {
        client.say(0, Performative::Flow(ask.clone())).unwrap();
    }
    let heard = client.heard();
    assert_eq!(heard.len(), 10);
    assert!(
        heard
            .iter()
            .all(|(it, _)| matches!(it, Performative::Flow(flow) if !flow.echo))
    );
}

/// A silent client is given up, and hears from us in time. [amqp 21 B-14]
#[tokio::test]
async fn amqp_b14_silence_has_an_end_on_both_sides() {
    let mut client = Client::new(terms());
    client.bytes(Header::Amqp.as_bytes()).unwrap();
    let open = Open {
        idle_timeout_millis: Some(4000),
        ..Open::new("c")
    };
    client.say(0, Performative::Open(open)).unwrap();
    client.heard();
    client.machine.wrote(client.now);
    let due = client.machine.next_deadline().unwrap();
    assert_eq!(due, client.now + Duration::from_secs(2));
    client.advance(Duration::from_secs(2));
    client.machine.check_time(client.now).unwrap();
    assert_eq!(client.machine.output().len(), 8, "an empty frame");
    client.heard();
    client.machine.wrote(client.now);
    client.advance(Duration::from_secs(28));
    assert!(client.machine.check_time(client.now).is_err());
    let heard = client.heard();
    assert!(matches!(&*heard, [(Performative::Close(close), _)] if close.error.is_some()));
    assert!(client.machine.is_over());
}

/// Complaint B-17: everything at once, before any answer, is as good as one after the other.
#[tokio::test]
async fn amqp_20_17_a_pipelining_client_is_served() {
    let mut client = Client::new(terms());
    let mut all = bytes::BytesMut::from(&Header::Amqp.as_bytes()[..]);
    Performative::Open(Open::new("c")).encode(0, &[], &mut all);
    let begin = weida_amqp::amqp10::codec::Begin {
        remote_channel: None,
        next_outgoing_id: 0,
        incoming_window: 10,
        outgoing_window: 10,
        handle_max: 10,
    };
    Performative::Begin(begin).encode(0, &[], &mut all);
    let role = weida_amqp::amqp10::codec::Role::Receiver;
    let attach = weida_amqp::amqp10::codec::Attach::new("l", 0, role);
    Performative::Attach(Box::new(attach)).encode(0, &[], &mut all);
    let flow = Flow {
        incoming_window: 10,
        handle: Some(0),
        link_credit: Some(7),
        ..Flow::default()
    };
    Performative::Flow(flow).encode(0, &[], &mut all);
    // Answered as the events come, as a driver does.
    let mut input = all;
    let mut link = None;
    while let Some(event) = client.machine.receive(&mut input, client.now).unwrap() {
        if let Event::Attached(id, _) = event {
            client.machine.accept(id, crate::kit::accepted(0));
            link = Some(id);
        }
    }
    assert_eq!(client.machine.credit(link.unwrap()), 7);
}

/// While we do not read, a client's silence is ours.
#[tokio::test]
async fn amqp_9_a_client_that_is_not_read_is_not_silent() {
    let mut client = Client::open();
    client.advance(Duration::from_secs(29));
    client.machine.excuse(client.now);
    client.advance(Duration::from_secs(29));
    assert!(client.machine.check_time(client.now).is_ok());
    client.advance(Duration::from_secs(1));
    assert!(client.machine.check_time(client.now).is_err());
}

/// What a client may send ahead is for all its sessions together. [amqp 10]
#[tokio::test]
async fn amqp_10_sessions_share_what_may_be_sent_ahead() {
    const AHEAD: usize = 16 * FRAME;
    const FRAME: usize = 1024;
    let mut client = Client::open_with(Terms {
        max_frame_bytes: 1024,
        ahead_bytes: AHEAD,
        ..terms()
    });
    for channel in 1..8 {
        client.begin(channel);
    }
    let ahead = client.machine.ahead_bytes(None);
    // The first one had all of it; each of the others may send a frame, or nothing would ever come there.
    assert_eq!(ahead, AHEAD + 7 * FRAME);
    client.sender(0, 1000);
    for id in 0..50 {
        delivered(client.transfer(0, id, false, &[7; 900]));
        assert!(client.machine.ahead_bytes(None) <= AHEAD + 7 * FRAME);
    }
}
