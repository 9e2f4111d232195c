//! Credit, outcomes and their order, on links of both kinds. [amqp 9]

use weida_amqp::amqp10::codec::{
    Condition, DeliveryState, Disposition, ErrorBody, Performative, Role,
};
use weida_amqp::amqp10::state::Event;

use crate::kit::{Client, delivered, disposed};

/// Credit comes back with outcomes and not with messages, half a window at a time.
#[tokio::test]
async fn amqp_9_credit_is_given_for_settled_messages_only() {
    let mut client = Client::open();
    let link = client.sender(0, 4);
    let deliveries: Vec<_> = (0..4)
        .map(|id| delivered(client.transfer(0, id, false, b"x")))
        .collect();
    assert!(client.heard().is_empty(), "nothing is settled yet");
    client
        .machine
        .settle(link, &deliveries[0], DeliveryState::Accepted);
    client
        .machine
        .settle(link, &deliveries[1], DeliveryState::Accepted);
    let heard = client.heard();
    let credit = heard
        .iter()
        .find_map(|(performative, _)| match performative {
            Performative::Flow(flow) => Some((flow.delivery_count, flow.link_credit)),
            _ => None,
        });
    assert_eq!(credit, Some((Some(4), Some(2))));
    assert_eq!(disposed(&heard), [(0, Some(1), DeliveryState::Accepted)]);
}

/// [amqp 17]
#[tokio::test]
async fn amqp_17_a_message_without_credit_ends_its_link_and_no_other() {
    let mut client = Client::open();
    let link = client.sender(0, 1);
    client.sender(1, 1);
    delivered(client.transfer(0, 0, false, b"x"));
    let events = client.transfer(0, 1, false, b"x");
    assert_eq!(events, [Event::Detached(link)]);
    let heard = client.heard();
    let [(Performative::Detach(detach), _)] = &*heard else {
        panic!("{heard:?}");
    };
    let error = detach.error.as_ref().unwrap();
    assert!(detach.closed && error.is(Condition::TransferLimitExceeded));
    // What it sent before it knew is passed over; the neighbour goes on.
    assert!(client.transfer(0, 2, false, b"x").is_empty());
    delivered(client.transfer(1, 3, false, b"x"));
}

/// A body in many frames is one message; one byte more than the link takes ends the link. [amqp 21 B-12]
#[tokio::test]
async fn amqp_b12_a_message_in_frames_is_bounded_as_a_whole() {
    let mut client = Client::open();
    client.sender(0, 2);
    for _ in 0..9 {
        assert!(client.transfer(0, 0, true, &[7; 100]).is_empty());
    }
    let whole = delivered(client.transfer(0, 0, false, &[7; 100]));
    assert_eq!(whole.message.len(), 1000);
    for _ in 0..10 {
        client.transfer(0, 1, true, &[7; 100]);
    }
    client.heard();
    let events = client.transfer(0, 1, false, &[7; 1]);
    assert!(matches!(&*events, [Event::Detached(_)]));
    let heard = client.heard();
    let [(Performative::Detach(detach), _)] = &*heard else {
        panic!("{heard:?}");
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
    client.machine.pass_over_above(link, 1000);
    for id in 0..4 {
        delivered(client.transfer(0, id, false, b"x"));
    }
    assert!(client.heard().is_empty());
    assert_eq!(client.transfer(0, 4, false, b"x"), [Event::Detached(link)]);
}

/// Refused: attached to nothing, detached with the reason, and the session goes on. [amqp 20 B-19] [amqp 21 B-7]
#[tokio::test]
async fn amqp_b07_a_refused_link_is_attached_to_nothing_and_detached() {
    let mut client = Client::open();
    for (handle, role) in [(0, Role::Sender), (1, Role::Receiver)] {
        let link = client.attach(handle, role);
        let error = ErrorBody::new(Condition::NotFound, "no such address");
        client.machine.refuse(link, error.clone());
        let heard = client.heard();
        let [
            (Performative::Attach(attach), _),
            (Performative::Detach(detach), _),
        ] = &*heard
        else {
            panic!("{heard:?}");
        };
        assert!(attach.source.is_none() && attach.target.is_none());
        assert_ne!(attach.role, role);
        assert_eq!((detach.closed, detach.error.as_ref()), (true, Some(&error)));
    }
    client.sender(2, 1);
    delivered(client.transfer(2, 0, false, b"x"));
}

/// Exactly as many messages as were asked for, and a drained link hears that there are no more. [amqp 21 B-6]
#[tokio::test]
async fn amqp_b06_a_receiver_gets_what_it_asked_for() {
    let mut client = Client::open();
    let link = client.receiver(0, 2);
    assert!(client.machine.send(link, "a".into(), false).is_some());
    assert!(client.machine.send(link, "b".into(), false).is_some());
    assert!(client.machine.send(link, "c".into(), false).is_none());
    let heard = client.heard();
    let payloads: Vec<_> = heard.iter().map(|(_, payload)| &**payload).collect();
    assert_eq!(payloads, [b"a", b"b"]);
    // It asks for three more, knowing of one of the two: two may still come.
    client.grant(0, 1, 3, true);
    assert_eq!(client.machine.credit(link), 2);
    assert!(client.machine.drains(link));
    client.machine.drained(link);
    let heard = client.heard();
    let [(Performative::Flow(flow), _)] = &*heard else {
        panic!("{heard:?}");
    };
    assert_eq!((flow.delivery_count, flow.link_credit), (Some(4), Some(0)));
}

/// A range over every number there is costs no more than the deliveries in it. [amqp 17]
#[tokio::test]
async fn amqp_17_outcomes_of_everything_at_once() {
    let mut client = Client::open();
    let link = client.receiver(0, 3);
    for _ in 0..3 {
        client.machine.send(link, "x".into(), false).unwrap();
    }
    client.heard();
    let all = Disposition {
        role: Role::Receiver,
        first: 0,
        last: Some(u32::MAX),
        settled: false,
        state: Some(DeliveryState::Released),
    };
    let events = client
        .say(0, Performative::Disposition(all.clone()))
        .unwrap();
    let settled = |id| Event::Settled(link, id, Some(DeliveryState::Released));
    assert_eq!(events, [settled(0), settled(1), settled(2)]);
    assert_eq!(
        disposed(&client.heard()).len(),
        3,
        "the client settles second"
    );
    assert!(
        client
            .say(0, Performative::Disposition(all))
            .unwrap()
            .is_empty()
    );
}

/// Complaint B-21: frames have their own numbers, and a long message does not use up those of deliveries.
#[tokio::test]
async fn amqp_20_21_a_long_message_has_one_delivery_number() {
    let mut client = Client::new(crate::kit::terms());
    client
        .bytes(weida_amqp::amqp10::codec::Header::Amqp.as_bytes())
        .unwrap();
    let open = weida_amqp::amqp10::codec::Open {
        max_frame_size: 512,
        ..weida_amqp::amqp10::codec::Open::new("c")
    };
    client.say(0, Performative::Open(open)).unwrap();
    client.begin(0);
    client.heard();
    let link = client.receiver(0, 2);
    client
        .machine
        .send(link, vec![1; 1000].into(), false)
        .unwrap();
    client.machine.send(link, vec![2; 10].into(), false);
    let heard = client.heard();
    let numbers: Vec<_> = heard
        .iter()
        .filter_map(|(performative, payload)| match performative {
            Performative::Transfer(it) => Some((it.delivery_id, it.more, payload.len())),
            _ => None,
        })
        .collect();
    assert_eq!(numbers[0].0, Some(0));
    assert_eq!(numbers.last().unwrap(), &(Some(1), false, 10));
    let first: usize = numbers[..numbers.len() - 1].iter().map(|it| it.2).sum();
    assert_eq!(first, 1000);
}
