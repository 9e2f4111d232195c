//! The table of bad input, row by row: what it ends, and what goes on. [amqp 17]

use weida_amqp::amqp10::codec::{Attach, Begin, Condition, Detach, Open, Performative, Role};
use weida_amqp::amqp10::state::{Event, Violation};

use crate::kit::{Client, delivered};

/// What ends the session over something said on it.
fn ended(client: &mut Client, said: Performative) -> Condition {
    client.say(0, said).unwrap();
    let heard = client.heard();
    let end = heard
        .iter()
        .find_map(|(performative, _)| match performative {
            Performative::End(end) => end.error.clone(),
            _ => None,
        });
    let error = end.unwrap_or_else(|| panic!("{heard:?}"));
    let all = Condition::ALL.iter();
    *all.clone().find(|it| error.is(**it)).unwrap()
}

#[tokio::test]
async fn amqp_17_errors_of_a_session_end_it_and_no_other() {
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
    for (said, expected) in [
        (transfer(9), Condition::UnattachedHandle),
        (detach, Condition::UnattachedHandle),
        (attach, Condition::HandleInUse),
    ] {
        let mut client = Client::open();
        client.sender(0, 5);
        client.begin(1);
        client.heard();
        assert_eq!(ended(&mut client, said), expected);
        // What was on its way is passed over, and the neighbour is there.
        assert!(client.transfer(0, 0, false, b"x").is_empty());
        let end = Performative::End(Default::default());
        client.say(0, end).unwrap();
        client.begin(0);
        client.sender(0, 1);
        delivered(client.transfer(0, 0, false, b"x"));
    }
}

#[tokio::test]
async fn amqp_17_delivery_numbers_have_no_gaps() {
    let mut client = Client::open();
    client.sender(0, 5);
    delivered(client.transfer(0, 7, false, b"x"));
    let events = client.transfer(0, 9, false, b"x");
    assert!(matches!(&*events, [Event::Detached(_)]));
}

#[tokio::test]
async fn amqp_17_errors_of_a_connection_end_it_with_a_reason() {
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
    for (channel, said, expected) in [
        (32, begin(None), Condition::FramingError),
        (0, begin(None), Condition::NotAllowed),
        (0, high, Condition::FramingError),
        (
            5,
            Performative::End(Default::default()),
            Condition::NotAllowed,
        ),
        (
            0,
            Performative::Open(Open::new("again")),
            Condition::IllegalState,
        ),
    ] {
        let mut client = Client::open();
        let violation: Violation = client.say(channel, said).unwrap_err();
        assert_eq!(violation.condition, expected);
        let heard = client.heard();
        let Some((Performative::Close(close), _)) = heard.last() else {
            panic!("{heard:?}");
        };
        assert!(close.error.as_ref().unwrap().is(expected));
        assert!(client.machine.is_over());
        assert!(client.bytes(b"anything").unwrap().is_empty());
    }
}

/// What cannot be lived with is refused at once, and said on an open connection. [amqp 10]
#[tokio::test]
async fn amqp_10_an_open_beyond_measure_is_refused() {
    let small = Open {
        max_frame_size: 511,
        ..Open::new("c")
    };
    let hasty = Open {
        idle_timeout_millis: Some(99),
        ..Open::new("c")
    };
    for open in [Open::new(&"c".repeat(1025)), small, hasty] {
        let mut client = Client::new(crate::kit::terms());
        let header = weida_amqp::amqp10::codec::Header::Amqp;
        client.bytes(header.as_bytes()).unwrap();
        let violation = client.say(0, Performative::Open(open)).unwrap_err();
        assert_eq!(violation.condition, Condition::InvalidField);
        let heard = client.heard();
        let [(Performative::Open(_), _), (Performative::Close(close), _)] = &*heard else {
            panic!("{heard:?}");
        };
        assert!(close.error.is_some());
    }
}

#[tokio::test]
async fn amqp_17_bytes_that_are_no_frame_end_the_connection() {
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
        assert_eq!(client.bytes(bytes).unwrap_err().condition, expected);
    }
}

/// Messages that never end are bounded over all links together. [amqp 17]
#[tokio::test]
async fn amqp_17_more_for_ever_is_bounded() {
    let mut client = Client::open_with(weida_amqp::amqp10::state::Terms {
        max_partial_bytes: 1500,
        ..crate::kit::terms()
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
async fn amqp_17_tags_have_32_bytes_and_are_there() {
    let tagged = |bytes: Option<usize>| {
        let mut client = Client::open();
        client.sender(0, 5);
        let transfer = weida_amqp::amqp10::codec::Transfer {
            delivery_id: Some(0),
            delivery_tag: bytes.map(|bytes| vec![0; bytes].into()),
            ..Default::default()
        };
        client.say_with(0, Performative::Transfer(transfer), b"x")
    };
    delivered(tagged(Some(32)).unwrap());
    assert_eq!(
        tagged(Some(33)).unwrap_err().condition,
        Condition::InvalidField
    );
    assert!(matches!(&*tagged(None).unwrap(), [Event::Detached(_)]));
}
