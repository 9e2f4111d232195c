//! Tests of the client side of a connection, with a scripted broker. [AMQP10 2.4.1] [AMQP10 2.5.1]

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;
use weida_amqp::amqp10::codec::{
    Attach, Begin, Condition, Decoded, DeliveryState, Detach, Disposition, ErrorBody, Flow, Frame,
    FrameKind, Open, Performative, ProtocolHeader, Role, SaslCode, SaslFrame, Source, Target,
    Transfer, decode_frame,
};
use weida_amqp::amqp10::state::{
    ClientLogin, Connection, ConnectionLimits, Event, ProtocolViolation,
};
use zeroize::Zeroizing;

/// The broker's channel number, which differs from the client's, as does its handle.
const CHANNEL: u16 = 7;
const HANDLE: u32 = 42;

struct Broker {
    machine: Connection,
    now: Instant,
    input: BytesMut,
}

impl Broker {
    fn dialed() -> Self {
        let now = Instant::now();
        let login = ClientLogin {
            mechanism: "PLAIN".into(),
            response: Zeroizing::new(b"\0gw\0pw".to_vec()),
            hostname: Some("hub".into()),
        };
        Self {
            machine: Connection::dial(ConnectionLimits::default(), login, now),
            now,
            input: BytesMut::new(),
        }
    }

    fn feed(&mut self, bytes: &[u8]) -> Result<Vec<Event>, ProtocolViolation> {
        self.input.extend_from_slice(bytes);
        let mut events = Vec::new();
        while let Some(event) = self.machine.receive(&mut self.input, self.now)? {
            events.push(event);
        }
        Ok(events)
    }

    fn sasl(&mut self, frame: &SaslFrame) -> Result<Vec<Event>, ProtocolViolation> {
        let mut bytes = BytesMut::new();
        frame.encode(&mut bytes);
        self.feed(&bytes)
    }

    fn send(&mut self, performative: Performative) -> Vec<Event> {
        self.send_with(performative, &[])
    }

    fn send_with(&mut self, performative: Performative, payload: &[u8]) -> Vec<Event> {
        let mut frame = BytesMut::new();
        performative.encode(CHANNEL, payload, &mut frame);
        self.feed(&frame).unwrap()
    }

    fn frames(&mut self) -> Vec<Frame> {
        let mut out = self.machine.output().split();
        let mut frames = Vec::new();
        while let Decoded::Frame(frame) = decode_frame(&mut out, usize::MAX).unwrap() {
            frames.push(frame);
        }
        frames
    }

    /// Returns the client's performatives since the last call, with their channels.
    fn received(&mut self) -> Vec<(u16, Performative)> {
        let frames = self.frames().into_iter();
        let frames = frames.filter(|frame| !frame.body.is_empty());
        frames
            .map(|frame| (frame.channel, Performative::decode(&frame.body).unwrap().0))
            .collect()
    }

    /// Completes the handshake.
    fn open() -> Self {
        Self::open_with(u16::MAX)
    }

    /// Completes the handshake with the given `channel-max`.
    fn open_with(channel_max: u16) -> Self {
        let mut broker = Self::dialed();
        assert_eq!(
            &broker.machine.output().split()[..],
            ProtocolHeader::Sasl.as_bytes()
        );
        broker.feed(ProtocolHeader::Sasl.as_bytes()).unwrap();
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
            ProtocolHeader::Amqp.as_bytes()
        );
        broker.feed(ProtocolHeader::Amqp.as_bytes()).unwrap();
        let received = broker.received();
        let [(0, Performative::Open(open))] = &*received else {
            panic!("{received:?}")
        };
        assert_eq!(open.hostname.as_deref(), Some("hub"));
        let mut open = BytesMut::new();
        let broker_open = Open {
            channel_max,
            ..Open::new("broker")
        };
        Performative::Open(broker_open).encode(0, &[], &mut open);
        let opened = broker.feed(&open).unwrap();
        assert!(matches!(&*opened, [Event::Opened(_)]));
        broker
    }

    /// Returns a connection with a session and a pending attach.
    fn attaching(role: Role) -> (Self, u16) {
        let mut broker = Self::open();
        let channel = broker.machine.begin_session().unwrap();
        let attach = Attach {
            source: Some(Source::default()),
            target: Some(Target::node(Some("q"))),
            ..Attach::new("link", 0, role)
        };
        broker.machine.attach(channel, attach, 5).unwrap();
        let received = broker.received();
        assert!(matches!(
            &*received,
            [(0, Performative::Begin(_)), (0, Performative::Attach(_))]
        ));
        let events = broker.send(Performative::Begin(Begin {
            remote_channel: Some(channel),
            next_outgoing_id: 1000,
            incoming_window: 100,
            outgoing_window: 100,
            handle_max: 1000,
        }));
        assert!(events.is_empty());
        (broker, channel)
    }

    fn respond(&mut self, role: Role) -> Vec<Event> {
        self.send(Performative::Attach(Box::new(Attach {
            source: Some(Source::default()),
            target: Some(Target::node(Some("q"))),
            ..Attach::new("link", HANDLE, role)
        })))
    }
}

#[tokio::test(start_paused = true)]
async fn broker_channel_and_handle_numbers_are_translated() {
    let (mut broker, _) = Broker::attaching(Role::Receiver);
    let attached = broker.respond(Role::Sender);
    let [Event::Attached(link, _)] = &*attached else {
        panic!("{attached:?}");
    };
    let granted = broker.received();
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
    let delivered = broker.send_with(Performative::Transfer(transfer), b"message");
    let [Event::Delivered(delivered_on, delivery)] = &*delivered else {
        panic!("{delivered:?}");
    };
    assert_eq!(
        (delivered_on, &delivery.message[..]),
        (link, &b"message"[..])
    );
    broker
        .machine
        .settle(*link, delivery, DeliveryState::Accepted);
    let settled = broker.received();
    let expected = Disposition {
        role: Role::Receiver,
        first: 3,
        last: None,
        settled: true,
        state: Some(DeliveryState::Accepted),
    };
    assert_eq!(settled, [(0, Performative::Disposition(expected))]);
    let error = Some(ErrorBody::new(Condition::DetachForced, "idle"));
    let detached = broker.send(Performative::Detach(Detach {
        handle: HANDLE,
        closed: true,
        error: error.clone(),
    }));
    assert_eq!(detached, [Event::Detached(*link)]);
    assert_eq!(broker.machine.take_error(), error);
}

#[tokio::test(start_paused = true)]
async fn client_sends_only_with_credit() {
    let (mut broker, _) = Broker::attaching(Role::Sender);
    let attached = broker.respond(Role::Receiver);
    let [Event::Attached(link, _)] = &*attached else {
        panic!("{attached:?}");
    };
    let message = Bytes::from_static(b"message");
    assert_eq!(broker.machine.send(*link, message.clone(), false), None);
    let granted = broker.send(Performative::Flow(Flow {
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
    let sent = broker.received();
    assert!(matches!(&*sent, [(0, Performative::Transfer(frame))] if frame.handle == 0));
    let settled = broker.send(Performative::Disposition(Disposition {
        role: Role::Receiver,
        first: id,
        last: None,
        settled: true,
        state: Some(DeliveryState::Released),
    }));
    let released = Some(DeliveryState::Released);
    assert_eq!(settled, [Event::Settled(*link, id, released)]);
}

/// A broker may refuse a link with a `detach` or by ending its session.
#[tokio::test(start_paused = true)]
async fn refused_link_reports_the_brokers_error() {
    let error = || Some(ErrorBody::new(Condition::NotFound, "no queue"));
    let (mut broker, _) = Broker::attaching(Role::Receiver);
    // Null termini, followed by a `detach` with the error.
    let refused = broker.send(Performative::Attach(Box::new(Attach::new(
        "link",
        HANDLE,
        Role::Sender,
    ))));
    assert!(refused.is_empty());
    let detached = broker.send(Performative::Detach(Detach {
        handle: HANDLE,
        closed: true,
        error: error(),
    }));
    assert!(matches!(&*detached, [Event::Detached(_)]));
    assert_eq!(broker.machine.take_error(), error());

    let (mut broker, _) = Broker::attaching(Role::Receiver);
    let ended = broker.send(Performative::End(error()));
    assert!(matches!(&*ended, [Event::Detached(_)]), "{ended:?}");
    assert_eq!(broker.machine.take_error(), error());
    assert!(broker.machine.sessions_ended());
}

/// A channel above the broker's `channel-max` is never used, and an ended one is reused only after
/// the broker confirms.
#[tokio::test(start_paused = true)]
async fn sessions_are_limited_by_channel_max() {
    for (channel_max, sessions) in [
        (1, 2),
        (u16::MAX, ConnectionLimits::default().channel_max + 1),
    ] {
        let mut broker = Broker::open_with(channel_max);
        for channel in 0..sessions {
            assert_eq!(broker.machine.begin_session(), Some(channel));
        }
        assert!(!broker.machine.can_begin_session() && broker.machine.begin_session().is_none());
        let events = broker.send(Performative::Begin(Begin {
            remote_channel: Some(1),
            next_outgoing_id: 0,
            incoming_window: 100,
            outgoing_window: 100,
            handle_max: 1000,
        }));
        assert!(events.is_empty());
        broker.machine.close_session(1);
        assert_eq!(
            broker.machine.begin_session(),
            None,
            "the broker has not confirmed the end of the session"
        );
        let ended = broker.send(Performative::End(None));
        assert_eq!(ended, [Event::SessionEnded]);
        assert_eq!(broker.machine.begin_session(), Some(1));
    }
}

#[tokio::test(start_paused = true)]
async fn sessions_without_a_receiver_use_no_window_budget() {
    let (mut broker, _) = Broker::attaching(Role::Receiver);
    broker.respond(Role::Sender);
    let window_bytes = broker.machine.window_bytes(None);
    assert!(window_bytes > 0);
    for _ in 0..20 {
        broker.machine.begin_session().unwrap();
    }
    assert_eq!(broker.machine.window_bytes(None), window_bytes);
}

#[tokio::test(start_paused = true)]
async fn sasl_mechanism_is_never_downgraded() {
    for frames in [
        vec![SaslFrame::Mechanisms(vec!["ANONYMOUS".into()])],
        vec![
            SaslFrame::Mechanisms(vec!["PLAIN".into()]),
            SaslFrame::Outcome(SaslCode::Auth),
        ],
    ] {
        let mut broker = Broker::dialed();
        broker.feed(ProtocolHeader::Sasl.as_bytes()).unwrap();
        let mut events = Vec::new();
        for frame in &frames {
            events.extend(broker.sasl(frame).unwrap());
        }
        let [Event::Closed(Some(error))] = &*events else {
            panic!("{frames:?}: {events:?}");
        };
        assert!(error.is(Condition::UnauthorizedAccess));
        assert!(broker.machine.is_closed());
    }
    // An outcome before `sasl-init` is a protocol error.
    let mut broker = Broker::dialed();
    broker.feed(ProtocolHeader::Sasl.as_bytes()).unwrap();
    let early = broker.sasl(&SaslFrame::Outcome(SaslCode::Ok));
    assert!(early.is_err() && broker.machine.is_closed());
}

#[tokio::test(start_paused = true)]
async fn irregular_transfers_from_a_broker_are_delivered() {
    let (mut broker, _) = Broker::attaching(Role::Receiver);
    broker.respond(Role::Sender);
    for (id, tag_bytes, resume) in [
        (0, None, false),
        (1, Some(33), false),
        (2, Some(1), true),
        (9, Some(1), false),
    ] {
        let transfer = Transfer {
            handle: HANDLE,
            delivery_id: Some(id),
            delivery_tag: tag_bytes.map(|bytes| vec![0; bytes].into()),
            resume,
            ..Transfer::default()
        };
        let events = broker.send_with(Performative::Transfer(transfer), b"message");
        assert!(matches!(&*events, [Event::Delivered(..)]), "{events:?}");
    }
    // Without a delivery ID, the message cannot be settled.
    let transfer = Transfer {
        handle: HANDLE,
        ..Transfer::default()
    };
    let events = broker.send(Performative::Transfer(transfer));
    assert!(matches!(&*events, [Event::Detached(_)]), "{events:?}");
    assert!(broker.machine.is_own_error());
}

/// Closing the link would delete a durable subscription.
#[tokio::test(start_paused = true)]
async fn link_error_detaches_without_closing() {
    let (mut broker, _) = Broker::attaching(Role::Receiver);
    let attached = broker.respond(Role::Sender);
    let [Event::Attached(link, _)] = &*attached else {
        panic!("{attached:?}");
    };
    let error = ErrorBody::new(Condition::NotAllowed, "bad transfer");
    broker.machine.detach(*link, Some(error));
    let sent = broker.received();
    assert!(matches!(&*sent, [.., (0, Performative::Detach(detach))] if !detach.closed));
}

/// RabbitMQ 4.3 does this after a consumer timeout, and waits for the settlement.
#[tokio::test(start_paused = true)]
async fn deliveries_that_the_broker_releases_are_settled() {
    let (mut broker, _) = Broker::attaching(Role::Receiver);
    broker.respond(Role::Sender);
    broker.received();
    let released = |role, settled| {
        Performative::Disposition(Disposition {
            role,
            first: 3,
            last: Some(5),
            settled,
            state: Some(DeliveryState::Released),
        })
    };
    broker.send(released(Role::Sender, true));
    assert!(broker.received().is_empty());
    broker.send(released(Role::Sender, false));
    assert_eq!(broker.received(), [(0, released(Role::Receiver, true))]);
}
