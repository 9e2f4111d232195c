//! Tests of messages that are received or sent frame by frame. [AMQP10 2.6.14]

use bytes::Bytes;
use weida_amqp::amqp10::codec::{DeliveryState, Performative, Transfer};
use weida_amqp::amqp10::state::{Continuation, Delivery, Event, LinkId, MessagePart};

use crate::harness::{Client, delivered, dispositions};

/// Returns a link with one credit in the middle of a streamed message.
fn mid_stream() -> (Client, LinkId, Delivery) {
    let mut client = Client::open();
    let link = client.sender(0, 1);
    client.machine.stream_above(link, 3);
    assert!(client.transfer(0, 0, true, b"abc").is_empty());
    assert_eq!(
        client.transfer(0, 0, true, b"d"),
        [Event::LargeMessage(link)]
    );
    let delivery = client.machine.start_receiving_stream(link).unwrap();
    assert_eq!(delivery.message, "abcd");
    (client, link, delivery)
}

#[tokio::test]
async fn an_early_outcome_waits_for_the_last_frame() {
    let (mut client, link, delivery) = mid_stream();
    client
        .machine
        .settle(link, &delivery, DeliveryState::Released);
    assert!(client.received().is_empty());
    let last = MessagePart {
        bytes: "e".into(),
        continuation: Continuation::End,
    };
    assert_eq!(
        client.transfer(0, 0, false, b"e"),
        [Event::Part(link, last)]
    );
    assert_eq!(
        dispositions(&client.received()),
        [(0, None, DeliveryState::Released)]
    );
}

#[tokio::test]
async fn aborted_message_has_no_outcome_and_restores_credit() {
    let (mut client, link, delivery) = mid_stream();
    let abort = Transfer {
        aborted: true,
        ..Transfer::default()
    };
    let events = client.send(0, Performative::Transfer(abort)).unwrap();
    assert_eq!(
        events,
        [Event::Part(link, MessagePart::empty(Continuation::Abort))]
    );
    client
        .machine
        .settle(link, &delivery, DeliveryState::Released);
    assert!(dispositions(&client.received()).is_empty());
    assert_eq!(delivered(client.transfer(0, 1, false, b"x")).id, 1);
}

#[tokio::test]
async fn large_message_is_buffered_unless_it_is_streamed() {
    let mut client = Client::open();
    let link = client.sender(0, 1);
    client.machine.stream_above(link, 1);
    assert_eq!(
        client.transfer(0, 0, true, b"ab"),
        [Event::LargeMessage(link)]
    );
    assert!(client.transfer(0, 0, true, b"c").is_empty());
    assert_eq!(
        delivered(client.transfer(0, 0, false, b"d")).message,
        "abcd"
    );
}

#[tokio::test]
async fn streamed_message_blocks_only_its_own_link() {
    let mut client = Client::open();
    let (link, other) = (client.receiver(0, 5), client.receiver(1, 5));
    assert_eq!(
        client.machine.start_sending_stream(link, "a".into(), false),
        Some(0)
    );
    assert_eq!(client.machine.send(link, Bytes::new(), false), None);
    assert_eq!(client.machine.send(other, "b".into(), false), Some(1));
    assert!(client.machine.needs_part(link));
    client
        .machine
        .send_part(link, MessagePart::empty(Continuation::Abort));
    let frames = client.received().into_iter().map(|(frame, _)| match frame {
        Performative::Transfer(transfer) => (transfer.handle, transfer.more, transfer.aborted),
        other => panic!("{other:?}"),
    });
    assert_eq!(
        frames.collect::<Vec<_>>(),
        [(0, true, false), (1, false, false), (0, false, true)]
    );
    assert_eq!(client.machine.credit(link), 4);
}
