//! Tests of link credit and dispositions, on sending and receiving links.

use weida_amqp::amqp10::codec::{
    Condition, DeliveryState, Disposition, ErrorBody, Performative, Role, Transfer,
};
use weida_amqp::amqp10::state::Event;

use crate::state::harness::{Client, delivered, dispositions};

/// Credit is replenished by settlement, not by receipt, half a window at a time.
#[tokio::test]
async fn credit_is_given_for_settled_messages_only() {
    let mut client = Client::open();
    let link = client.sender(0, 4);
    let deliveries: Vec<_> = (0..4)
        .map(|id| delivered(client.transfer(0, id, false, b"x")))
        .collect();
    assert!(client.received().is_empty(), "nothing is settled yet");
    client
        .machine
        .settle(link, &deliveries[0], DeliveryState::Accepted);
    client
        .machine
        .settle(link, &deliveries[1], DeliveryState::Accepted);
    let frames = client.received();
    let credit = frames
        .iter()
        .find_map(|(performative, _)| match performative {
            Performative::Flow(flow) => Some((flow.delivery_count, flow.link_credit)),
            _ => None,
        });
    assert_eq!(credit, Some((Some(4), Some(2))));
    assert_eq!(
        dispositions(&frames),
        [(0, Some(1), DeliveryState::Accepted)]
    );
}

#[tokio::test]
async fn transfer_without_credit_closes_only_its_link() {
    let mut client = Client::open();
    let link = client.sender(0, 1);
    client.sender(1, 1);
    delivered(client.transfer(0, 0, false, b"x"));
    let events = client.transfer(0, 1, false, b"x");
    assert_eq!(events, [Event::Detached(link)]);
    let frames = client.received();
    let [(Performative::Detach(detach), _)] = &*frames else {
        panic!("{frames:?}");
    };
    let error = detach.error.as_ref().unwrap();
    assert!(detach.closed && error.is(Condition::TransferLimitExceeded));
    // Transfers in flight are discarded, and the other link continues.
    assert!(client.transfer(0, 2, false, b"x").is_empty());
    delivered(client.transfer(1, 3, false, b"x"));
}

#[tokio::test]
async fn max_message_size_applies_to_all_frames_together() {
    let mut client = Client::open();
    client.sender(0, 2);
    for _ in 0..9 {
        assert!(client.transfer(0, 0, true, &[7; 100]).is_empty());
    }
    let complete = delivered(client.transfer(0, 0, false, &[7; 100]));
    assert_eq!(complete.message.len(), 1000);
    for _ in 0..10 {
        client.transfer(0, 1, true, &[7; 100]);
    }
    client.received();
    let events = client.transfer(0, 1, false, &[7; 1]);
    assert!(matches!(&*events, [Event::Detached(_)]));
    let frames = client.received();
    let [(Performative::Detach(detach), _)] = &*frames else {
        panic!("{frames:?}");
    };
    assert!(
        detach
            .error
            .as_ref()
            .unwrap()
            .is(Condition::MessageSizeExceeded)
    );
}

/// RabbitMQ 3 does not subtract the transfers in transit from new credit.
#[tokio::test]
async fn broker_may_overdraw_its_credit_by_one_window() {
    let mut client = Client::open();
    let link = client.sender(0, 2);
    client.machine.discard_above(link, 1000);
    for id in 0..4 {
        delivered(client.transfer(0, id, false, b"x"));
    }
    assert!(client.received().is_empty());
    assert_eq!(client.transfer(0, 4, false, b"x"), [Event::Detached(link)]);
}

#[tokio::test]
async fn refused_link_gets_null_termini_and_a_detach() {
    let mut client = Client::open();
    for (handle, role) in [(0, Role::Sender), (1, Role::Receiver)] {
        let link = client.attach(handle, role);
        let error = ErrorBody::new(Condition::NotFound, "no such address");
        client.machine.refuse(link, error.clone());
        let frames = client.received();
        let [
            (Performative::Attach(attach), _),
            (Performative::Detach(detach), _),
        ] = &*frames
        else {
            panic!("{frames:?}");
        };
        assert!(attach.source.is_none() && attach.target.is_none());
        assert_ne!(attach.role, role);
        assert_eq!((detach.closed, detach.error.as_ref()), (true, Some(&error)));
    }
    client.sender(2, 1);
    delivered(client.transfer(2, 0, false, b"x"));
}

#[tokio::test]
async fn sender_respects_credit_and_drain() {
    let mut client = Client::open();
    let link = client.receiver(0, 2);
    assert!(client.machine.send(link, "a".into(), false).is_some());
    assert!(client.machine.send(link, "b".into(), false).is_some());
    assert!(client.machine.send(link, "c".into(), false).is_none());
    let frames = client.received();
    let payloads: Vec<_> = frames.iter().map(|(_, payload)| &**payload).collect();
    assert_eq!(payloads, [b"a", b"b"]);
    // The client grants three more after seeing one of the two, which leaves two.
    client.grant_credit(0, 1, 3, true);
    assert_eq!(client.machine.credit(link), 2);
    assert!(client.machine.drain_requested(link));
    client.machine.complete_drain(link);
    let frames = client.received();
    let [(Performative::Flow(flow), _)] = &*frames else {
        panic!("{frames:?}");
    };
    assert_eq!((flow.delivery_count, flow.link_credit), (Some(4), Some(0)));
}

/// A range over all IDs costs no more than the deliveries in it.
#[tokio::test]
async fn disposition_can_cover_the_whole_id_range() {
    let mut client = Client::open();
    let link = client.receiver(0, 3);
    for _ in 0..3 {
        client.machine.send(link, "x".into(), false).unwrap();
    }
    client.received();
    let disposition = Disposition {
        role: Role::Receiver,
        first: 0,
        last: Some(u32::MAX),
        settled: false,
        state: Some(DeliveryState::Released),
    };
    let events = client
        .send(0, Performative::Disposition(disposition.clone()))
        .unwrap();
    let settled = |id| Event::Settled(link, id, Some(DeliveryState::Released));
    assert_eq!(events, [settled(0), settled(1), settled(2)]);
    assert_eq!(
        dispositions(&client.received()).len(),
        3,
        "the client settles second"
    );
    assert!(
        client
            .send(0, Performative::Disposition(disposition))
            .unwrap()
            .is_empty()
    );
}

#[tokio::test]
async fn multi_frame_message_has_one_delivery_id() {
    let mut client = Client::new(crate::state::harness::default_limits());
    client
        .feed(weida_amqp::amqp10::codec::ProtocolHeader::Amqp.as_bytes())
        .unwrap();
    let open = weida_amqp::amqp10::codec::Open {
        max_frame_size: 512,
        ..weida_amqp::amqp10::codec::Open::new("c")
    };
    client.send(0, Performative::Open(open)).unwrap();
    client.begin(0);
    client.received();
    let link = client.receiver(0, 2);
    client
        .machine
        .send(link, vec![1; 1000].into(), false)
        .unwrap();
    client.machine.send(link, vec![2; 10].into(), false);
    let frames = client.received();
    let transfers: Vec<_> = frames
        .iter()
        .filter_map(|(performative, payload)| match performative {
            Performative::Transfer(transfer) => {
                Some((transfer.delivery_id, transfer.more, payload.len()))
            }
            _ => None,
        })
        .collect();
    assert_eq!(transfers[0].0, Some(0));
    assert_eq!(transfers.last().unwrap(), &(Some(1), false, 10));
    let first: usize = transfers[..transfers.len() - 1]
        .iter()
        .map(|frame| frame.2)
        .sum();
    assert_eq!(first, 1000);
}

#[tokio::test]
async fn aborted_message_has_no_outcome_and_restores_credit() {
    let mut client = Client::open();
    client.sender(0, 1);
    assert!(client.transfer(0, 0, true, b"abc").is_empty());
    let abort = Transfer {
        aborted: true,
        ..Transfer::default()
    };
    let events = client.send(0, Performative::Transfer(abort)).unwrap();
    assert!(events.is_empty());
    assert!(dispositions(&client.received()).is_empty());

    assert!(client.transfer(0, 1, true, b"x").is_empty());
    let next = delivered(client.transfer(0, 1, false, b"y"));
    assert_eq!(next.id, 1);
    assert_eq!(next.message, "xy");
}
