//! Messages that are handed on, or sent, before their last frame. [AMQP10 2.6.14]

use bytes::Bytes;
use weida_amqp::amqp10::codec::{DeliveryState, Performative, Transfer};
use weida_amqp::amqp10::state::{Delivery, Event, LinkId, Part, Then};

use crate::kit::{Client, delivered, disposed};

/// A link with one credit, in the middle of a message.
fn begun() -> (Client, LinkId, Delivery) {
    let mut client = Client::open();
    let link = client.sender(0, 1);
    client.machine.watch_above(link, 3);
    assert!(client.transfer(0, 0, true, b"abc").is_empty());
    assert_eq!(client.transfer(0, 0, true, b"d"), [Event::Grown(link)]);
    let delivery = client.machine.take_beginning(link).unwrap();
    assert_eq!(delivery.message, "abcd");
    (client, link, delivery)
}

#[tokio::test]
async fn an_early_outcome_waits_for_the_last_frame() {
    let (mut client, link, delivery) = begun();
    client
        .machine
        .settle(link, &delivery, DeliveryState::Released);
    assert!(client.heard().is_empty());
    let last = Part {
        bytes: "e".into(),
        then: Then::End,
    };
    assert_eq!(
        client.transfer(0, 0, false, b"e"),
        [Event::Part(link, last)]
    );
    assert_eq!(
        disposed(&client.heard()),
        [(0, None, DeliveryState::Released)]
    );
}

#[tokio::test]
async fn an_aborted_message_has_no_outcome_and_gives_its_credit_back() {
    let (mut client, link, delivery) = begun();
    let abort = Transfer {
        aborted: true,
        ..Transfer::default()
    };
    let events = client.say(0, Performative::Transfer(abort)).unwrap();
    assert_eq!(events, [Event::Part(link, Part::empty(Then::Abort))]);
    client
        .machine
        .settle(link, &delivery, DeliveryState::Released);
    assert!(disposed(&client.heard()).is_empty());
    assert_eq!(delivered(client.transfer(0, 1, false, b"x")).id, 1);
}

#[tokio::test]
async fn a_message_whose_beginning_nobody_takes_comes_whole() {
    let mut client = Client::open();
    let link = client.sender(0, 1);
    client.machine.watch_above(link, 1);
    assert_eq!(client.transfer(0, 0, true, b"ab"), [Event::Grown(link)]);
    assert!(client.transfer(0, 0, true, b"c").is_empty());
    assert_eq!(
        delivered(client.transfer(0, 0, false, b"d")).message,
        "abcd"
    );
}

#[tokio::test]
async fn a_message_that_is_begun_has_its_own_link_and_no_other() {
    let mut client = Client::open();
    let (link, other) = (client.receiver(0, 5), client.receiver(1, 5));
    assert_eq!(
        client.machine.send_beginning(link, "a".into(), false),
        Some(0)
    );
    assert_eq!(client.machine.send(link, Bytes::new(), false), None);
    assert_eq!(client.machine.send(other, "b".into(), false), Some(1));
    assert!(client.machine.wants_part(link));
    client.machine.send_part(link, Part::empty(Then::Abort));
    let frames = client.heard().into_iter().map(|(frame, _)| match frame {
        Performative::Transfer(it) => (it.handle, it.more, it.aborted),
        other => panic!("{other:?}"),
    });
    assert_eq!(
        frames.collect::<Vec<_>>(),
        [(0, true, false), (1, false, false), (0, false, true)]
    );
    assert_eq!(client.machine.credit(link), 4);
}
