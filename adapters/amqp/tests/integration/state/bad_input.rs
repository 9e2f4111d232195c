//! Tests of which protocol errors end a link, a session or the connection.

use weida_amqp::amqp10::codec::{Attach, Begin, Condition, Detach, Open, Performative, Role};
use weida_amqp::amqp10::state::{Event, ProtocolViolation};

use crate::state::harness::{Client, delivered, link_params};

/// Sends a performative, and returns the condition with which the session ends.
fn session_error(client: &mut Client, performative: Performative) -> Condition {
    client.send(0, performative).unwrap();
    let frames = client.received();
    let end = frames
        .iter()
        .find_map(|(performative, _)| match performative {
            Performative::End(error) => error.clone(),
            _ => None,
        });
    let error = end.unwrap_or_else(|| panic!("{frames:?}"));
    let conditions = Condition::ALL.iter();
    *conditions
        .clone()
        .find(|condition| error.is(**condition))
        .unwrap()
}

#[tokio::test]
async fn session_error_ends_only_that_session() {
    let transfer = |handle| {
        Performative::Transfer(weida_amqp::amqp10::codec::Transfer {
            handle,
            ..Default::default()
        })
    };
    let detach = Performative::Detach(Detach {
        handle: 9,
        closed: true,
        error: None,
    });
    let attach = Performative::Attach(Box::new(Attach::new("other", 0, Role::Sender)));
    for (performative, expected) in [
        (transfer(9), Condition::UnattachedHandle),
        (detach, Condition::UnattachedHandle),
        (attach, Condition::HandleInUse),
    ] {
        let mut client = Client::open();
        client.sender(0, 5);
        client.begin(1);
        client.received();
        assert_eq!(session_error(&mut client, performative), expected);
        // Frames in flight are discarded, and the channel can be reused.
        assert!(client.transfer(0, 0, false, b"x").is_empty());
        let end = Performative::End(None);
        client.send(0, end).unwrap();
        client.begin(0);
        client.sender(0, 1);
        delivered(client.transfer(0, 0, false, b"x"));
    }
}

#[tokio::test]
async fn delivery_ids_must_be_consecutive() {
    let mut client = Client::open();
    client.sender(0, 5);
    delivered(client.transfer(0, 7, false, b"x"));
    let events = client.transfer(0, 9, false, b"x");
    assert!(matches!(&*events, [Event::Detached(_)]));
}

#[tokio::test]
async fn transfer_before_the_attach_response_detaches_the_link() {
    let mut client = Client::open();
    let link = client.attach(0, Role::Sender);
    assert_eq!(client.transfer(0, 0, false, b"x"), [Event::Detached(link)]);
    client.received();

    // A late response is ignored, and the client's `detach` does not end the session.
    client.machine.accept(link, link_params(5));
    let detach = Detach {
        handle: 0,
        closed: true,
        error: None,
    };
    assert_eq!(client.send(0, Performative::Detach(detach)).unwrap(), []);
    assert_eq!(client.received(), []);
}

#[tokio::test]
async fn connection_error_closes_with_a_condition() {
    let begin = |remote_channel| {
        Performative::Begin(Begin {
            remote_channel,
            next_outgoing_id: 0,
            incoming_window: 1,
            outgoing_window: 1,
            handle_max: 1,
        })
    };
    let high = Performative::Attach(Box::new(Attach::new("l", 64, Role::Sender)));
    for (channel, performative, expected) in [
        (32, begin(None), Condition::FramingError),
        (0, begin(None), Condition::NotAllowed),
        (0, high, Condition::FramingError),
        (5, Performative::End(None), Condition::NotAllowed),
        (
            0,
            Performative::Open(Open::new("again")),
            Condition::IllegalState,
        ),
    ] {
        let mut client = Client::open();
        let violation: ProtocolViolation = client.send(channel, performative).unwrap_err();
        assert_eq!(violation.condition, expected);
        let frames = client.received();
        let Some((Performative::Close(Some(error)), _)) = frames.last() else {
            panic!("{frames:?}");
        };
        assert!(error.is(expected));
        assert!(client.machine.is_closed());
        assert!(client.feed(b"anything").unwrap().is_empty());
    }
}

/// The error is sent after the listener's own `open`.
#[tokio::test]
async fn open_with_invalid_limits_is_rejected() {
    let small = Open {
        max_frame_size: 511,
        ..Open::new("c")
    };
    let short_idle = Open {
        idle_timeout_millis: Some(99),
        ..Open::new("c")
    };
    for open in [Open::new(&"c".repeat(1025)), small, short_idle] {
        let mut client = Client::new(crate::state::harness::default_limits());
        let header = weida_amqp::amqp10::codec::ProtocolHeader::Amqp;
        client.feed(header.as_bytes()).unwrap();
        let violation = client.send(0, Performative::Open(open)).unwrap_err();
        assert_eq!(violation.condition, Condition::InvalidField);
        let frames = client.received();
        let [(Performative::Open(_), _), (Performative::Close(error), _)] = &*frames else {
            panic!("{frames:?}");
        };
        assert!(error.is_some());
    }
}

#[tokio::test]
async fn invalid_frame_closes_the_connection() {
    for (bytes, expected) in [
        (&b"\0\0\0\x07\x02\0\0\0"[..], Condition::FramingError),
        (b"\0\0\0\x08\x01\0\0\0", Condition::FramingError),
        (b"\0\0\0\x08\x02\x09\0\0", Condition::FramingError),
        (b"\x7f\xff\xff\xff\x02\0\0\0", Condition::FramingError),
        (b"\0\0\0\x0a\x02\0\0\0\xff\xff", Condition::DecodeError),
        (
            b"\0\0\0\x0c\x02\0\0\0\0\x53\x10\x45",
            Condition::InvalidField,
        ),
    ] {
        let mut client = Client::open();
        assert_eq!(client.feed(bytes).unwrap_err().condition, expected);
    }
}

#[tokio::test]
async fn incomplete_messages_are_bounded_across_links() {
    let mut client = Client::open_with(weida_amqp::amqp10::state::ConnectionLimits {
        max_partial_bytes: 1500,
        ..crate::state::harness::default_limits()
    });
    client.sender(0, 5);
    client.sender(1, 5);
    for _ in 0..9 {
        assert!(client.transfer(0, 0, true, &[0; 100]).is_empty());
    }
    let mut ended = false;
    for _ in 0..9 {
        ended |= !client.transfer(1, 1, true, &[0; 100]).is_empty();
    }
    assert!(ended);
}

#[tokio::test]
async fn delivery_tag_is_required_and_at_most_32_bytes() {
    let tagged = |bytes: Option<usize>| {
        let mut client = Client::open();
        client.sender(0, 5);
        let transfer = weida_amqp::amqp10::codec::Transfer {
            delivery_id: Some(0),
            delivery_tag: bytes.map(|bytes| vec![0; bytes].into()),
            ..Default::default()
        };
        client.send_with(0, Performative::Transfer(transfer), b"x")
    };
    delivered(tagged(Some(32)).unwrap());
    assert_eq!(
        tagged(Some(33)).unwrap_err().condition,
        Condition::InvalidField
    );
    assert!(matches!(&*tagged(None).unwrap(), [Event::Detached(_)]));
}
