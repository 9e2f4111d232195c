//! A connection that we open, with a broker that says what the test says. [AMQP10 2.4.1] [AMQP10 2.5.1]

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;
use weida_amqp::amqp10::codec::{
    Attach, Begin, Condition, Decoded, DeliveryState, Detach, Disposition, End, ErrorBody, Flow,
    Frame, FrameKind, Header, Open, Performative, ReceiverSettleMode, Role, SaslCode, SaslFrame,
    Source, Target, Transfer, decode_frame,
};
use weida_amqp::amqp10::state::{Calling, Connection, Event, Terms, Violation};
use zeroize::Zeroizing;

/// The broker numbers its channel and its handles like this, whatever ours are.
const CHANNEL: u16 = 7;
const HANDLE: u32 = 42;

struct Broker {
    machine: Connection,
    now: Instant,
    input: BytesMut,
}

impl Broker {
    fn called() -> Self {
        let now = Instant::now();
        let calling = Calling {
            mechanism: "PLAIN".into(),
            response: Zeroizing::new(b"\0gw\0pw".to_vec()),
            hostname: Some("hub".into()),
        };
        Self {
            machine: Connection::dial(Terms::default(), calling, now),
            now,
            input: BytesMut::new(),
        }
    }

    fn bytes(&mut self, bytes: &[u8]) -> Result<Vec<Event>, Violation> {
        self.input.extend_from_slice(bytes);
        let mut events = Vec::new();
        while let Some(event) = self.machine.receive(&mut self.input, self.now)? {
            events.push(event);
        }
        Ok(events)
    }

    fn sasl(&mut self, frame: &SaslFrame) -> Result<Vec<Event>, Violation> {
        let mut bytes = BytesMut::new();
        frame.encode(&mut bytes);
        self.bytes(&bytes)
    }

    fn say(&mut self, performative: Performative) -> Vec<Event> {
        self.say_with(performative, &[])
    }

    fn say_with(&mut self, performative: Performative, payload: &[u8]) -> Vec<Event> {
        let mut frame = BytesMut::new();
        performative.encode(CHANNEL, payload, &mut frame);
        self.bytes(&frame).unwrap()
    }

    fn frames(&mut self) -> Vec<Frame> {
        let mut out = self.machine.output().split();
        let mut frames = Vec::new();
        while let Decoded::Frame(frame) = decode_frame(&mut out, usize::MAX).unwrap() {
            frames.push(frame);
        }
        frames
    }

    /// What it said on its connection since the last time, with its channels.
    fn heard(&mut self) -> Vec<(u16, Performative)> {
        let frames = self.frames().into_iter();
        let frames = frames.filter(|it| !it.body.is_empty());
        frames
            .map(|it| (it.channel, Performative::decode(&it.body).unwrap().0))
            .collect()
    }

    /// Lets it in as far as an open connection.
    fn open() -> Self {
        Self::open_with(u16::MAX)
    }

    /// The same with a broker that takes no channel above this.
    fn open_with(channel_max: u16) -> Self {
        let mut broker = Self::called();
        assert_eq!(
            &broker.machine.output().split()[..],
            Header::Sasl.as_bytes()
        );
        broker.bytes(Header::Sasl.as_bytes()).unwrap();
        let offered = vec!["EXTERNAL".into(), "PLAIN".into()];
        broker.sasl(&SaslFrame::Mechanisms(offered)).unwrap();
        let login = broker.frames();
        assert_eq!(login[0].kind, FrameKind::Sasl);
        let expected = SaslFrame::Init {
            mechanism: "PLAIN".into(),
            response: Some(Bytes::from_static(b"\0gw\0pw")),
        };
        assert_eq!(SaslFrame::decode(&login[0].body).unwrap(), expected);
        broker.sasl(&SaslFrame::Outcome(SaslCode::Ok)).unwrap();
        assert_eq!(
            &broker.machine.output().split()[..],
            Header::Amqp.as_bytes()
        );
        broker.bytes(Header::Amqp.as_bytes()).unwrap();
        let heard = broker.heard();
        assert!(
            matches!(&*heard, [(0, Performative::Open(open))] if open.hostname.as_deref() == Some("hub"))
        );
        let mut open = BytesMut::new();
        let says = Open {
            channel_max,
            ..Open::new("broker")
        };
        Performative::Open(says).encode(0, &[], &mut open);
        let opened = broker.bytes(&open).unwrap();
        assert!(matches!(&*opened, [Event::Opened(_)]));
        broker
    }

    /// With a session, and a link that was asked for.
    fn asked(role: Role) -> (Self, u16) {
        let mut broker = Self::open();
        let channel = broker.machine.begin().unwrap();
        let attach = Attach {
            source: Some(Source::default()),
            target: Some(Target::node(Some("q"))),
            rcv_settle_mode: ReceiverSettleMode::Second,
            ..Attach::new("link", 0, role)
        };
        broker.machine.attach(channel, attach, 5).unwrap();
        let heard = broker.heard();
        assert!(matches!(
            &*heard,
            [(0, Performative::Begin(_)), (0, Performative::Attach(_))]
        ));
        let began = broker.say(Performative::Begin(Begin {
            remote_channel: Some(channel),
            next_outgoing_id: 1000,
            incoming_window: 100,
            outgoing_window: 100,
            handle_max: 1000,
        }));
        assert!(began.is_empty());
        (broker, channel)
    }

    fn answer(&mut self, role: Role) -> Vec<Event> {
        self.say(Performative::Attach(Box::new(Attach {
            source: Some(Source::default()),
            target: Some(Target::node(Some("q"))),
            ..Attach::new("link", HANDLE, role)
        })))
    }
}

/// What the broker says with its numbers happens to our links, and what we say has ours.
#[tokio::test(start_paused = true)]
async fn amqp10_2_5_each_side_has_numbers_of_its_own() {
    let (mut broker, _) = Broker::asked(Role::Receiver);
    let attached = broker.answer(Role::Sender);
    let [Event::Attached(link, _)] = &*attached else {
        panic!("{attached:?}");
    };
    let granted = broker.heard();
    let [(0, Performative::Flow(flow))] = &*granted else {
        panic!("{granted:?}");
    };
    assert_eq!((flow.handle, flow.link_credit), (Some(0), Some(5)));
    assert_eq!(flow.next_incoming_id, Some(1000));
    let transfer = Transfer {
        handle: HANDLE,
        delivery_id: Some(3),
        delivery_tag: Some(Bytes::from_static(b"t")),
        message_format: Some(0),
        settled: Some(false),
        more: false,
        resume: false,
        aborted: false,
    };
    let delivered = broker.say_with(Performative::Transfer(transfer), b"message");
    let [Event::Delivered(at, delivery)] = &*delivered else {
        panic!("{delivered:?}");
    };
    assert_eq!((at, &delivery.message[..]), (link, &b"message"[..]));
    broker
        .machine
        .settle(*link, delivery, DeliveryState::Accepted);
    let settled = broker.heard();
    // The broker is the one that settles, as the link asked for.
    let expected = Disposition {
        role: Role::Receiver,
        first: 3,
        last: None,
        settled: false,
        state: Some(DeliveryState::Accepted),
    };
    assert_eq!(settled, [(0, Performative::Disposition(expected))]);
    let error = Some(ErrorBody::new(Condition::DetachForced, "idle"));
    let detached = broker.say(Performative::Detach(Detach {
        handle: HANDLE,
        closed: true,
        error: error.clone(),
    }));
    assert_eq!(detached, [Event::Detached(*link)]);
    assert_eq!(broker.machine.reason(), error);
}

/// Credit that the broker grants under its handle is ours to send with.
#[tokio::test(start_paused = true)]
async fn amqp10_2_6_7_we_send_when_the_broker_grants_it() {
    let (mut broker, _) = Broker::asked(Role::Sender);
    let attached = broker.answer(Role::Receiver);
    let [Event::Attached(link, _)] = &*attached else {
        panic!("{attached:?}");
    };
    let message = Bytes::from_static(b"message");
    assert_eq!(broker.machine.send(*link, message.clone(), false), None);
    let granted = broker.say(Performative::Flow(Flow {
        next_incoming_id: Some(0),
        incoming_window: 100,
        next_outgoing_id: 1000,
        outgoing_window: 100,
        handle: Some(HANDLE),
        delivery_count: Some(0),
        link_credit: Some(1),
        ..Flow::default()
    }));
    assert_eq!(granted, [Event::Credit(*link)]);
    let id = broker.machine.send(*link, message, false).unwrap();
    let sent = broker.heard();
    assert!(matches!(&*sent, [(0, Performative::Transfer(it))] if it.handle == 0));
    let settled = broker.say(Performative::Disposition(Disposition {
        role: Role::Receiver,
        first: id,
        last: None,
        settled: true,
        state: Some(DeliveryState::Released),
    }));
    let released = Some(DeliveryState::Released);
    assert_eq!(settled, [Event::Settled(*link, id, released)]);
}

/// A link may be refused by a detach or by the end of its session; either way it is known why. [amqp 4] [amqp 20 B-24]
#[tokio::test(start_paused = true)]
async fn amqp_20_20_a_refusal_has_a_reason() {
    let error = || Some(ErrorBody::new(Condition::NotFound, "no queue"));
    let (mut broker, _) = Broker::asked(Role::Receiver);
    // Attached to nothing, and detached with the reason.
    let refused = broker.say(Performative::Attach(Box::new(Attach::new(
        "link",
        HANDLE,
        Role::Sender,
    ))));
    assert!(refused.is_empty());
    let detached = broker.say(Performative::Detach(Detach {
        handle: HANDLE,
        closed: true,
        error: error(),
    }));
    assert!(matches!(&*detached, [Event::Detached(_)]));
    assert_eq!(broker.machine.reason(), error());

    let (mut broker, _) = Broker::asked(Role::Receiver);
    let ended = broker.say(Performative::End(End { error: error() }));
    assert!(matches!(&*ended, [Event::Detached(_)]), "{ended:?}");
    assert_eq!(broker.machine.reason(), error());
    assert!(broker.machine.has_left());
}

/// A broker closes the connection over a channel above its own bound, so none is used, and one that we left only when it is free.
#[tokio::test(start_paused = true)]
async fn amqp10_2_7_1_there_are_so_many_sessions_and_no_more() {
    for (theirs, sessions) in [(1, 2), (u16::MAX, Terms::default().channel_max + 1)] {
        let mut broker = Broker::open_with(theirs);
        for channel in 0..sessions {
            assert_eq!(broker.machine.begin(), Some(channel));
        }
        assert!(!broker.machine.can_begin() && broker.machine.begin().is_none());
        let began = broker.say(Performative::Begin(Begin {
            remote_channel: Some(1),
            next_outgoing_id: 0,
            incoming_window: 100,
            outgoing_window: 100,
            handle_max: 1000,
        }));
        assert!(began.is_empty());
        broker.machine.leave_session(1);
        assert_eq!(broker.machine.begin(), None, "the broker still has it");
        let ended = broker.say(Performative::End(End { error: None }));
        assert_eq!(ended, [Event::Left]);
        assert_eq!(broker.machine.begin(), Some(1));
    }
}

/// Sessions that only bring answers to the broker take nothing of what it may send ahead. [amqp 9]
#[tokio::test(start_paused = true)]
async fn amqp_9_sessions_without_a_reader_take_no_room() {
    let (mut broker, _) = Broker::asked(Role::Receiver);
    broker.answer(Role::Sender);
    let ahead = broker.machine.ahead_bytes(None);
    assert!(ahead > 0);
    for _ in 0..20 {
        broker.machine.begin().unwrap();
    }
    assert_eq!(broker.machine.ahead_bytes(None), ahead);
}

/// No other way in is taken than the one that is configured. [amqp 11]
#[tokio::test(start_paused = true)]
async fn amqp_11_a_login_is_never_negotiated_down() {
    for refusal in [
        vec![SaslFrame::Mechanisms(vec!["ANONYMOUS".into()])],
        vec![
            SaslFrame::Mechanisms(vec!["PLAIN".into()]),
            SaslFrame::Outcome(SaslCode::Auth),
        ],
    ] {
        let mut broker = Broker::called();
        broker.bytes(Header::Sasl.as_bytes()).unwrap();
        let mut events = Vec::new();
        for frame in &refusal {
            events.extend(broker.sasl(frame).unwrap());
        }
        let [Event::Closed(Some(error))] = &*events else {
            panic!("{refusal:?}: {events:?}");
        };
        assert!(error.is(Condition::UnauthorizedAccess));
        assert!(broker.machine.is_over());
    }
    // A challenge is no answer to anything that we say.
    let mut broker = Broker::called();
    broker.bytes(Header::Sasl.as_bytes()).unwrap();
    let early = broker.sasl(&SaslFrame::Outcome(SaslCode::Ok));
    assert!(early.is_err() && broker.machine.is_over());
}
