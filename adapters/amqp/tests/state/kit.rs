//! A client that says what the test says, and the machine it talks to.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;
use weida_amqp::amqp10::codec::{
    Attach, Begin, Decoded, DeliveryState, Flow, Header, Open, Performative, Role,
    SenderSettleMode, Source, Target, Transfer, decode_frame,
};
use weida_amqp::amqp10::state::{Accepted, Connection, Delivery, Event, LinkId, Terms, Violation};

pub(crate) struct Client {
    pub(crate) machine: Connection,
    pub(crate) now: Instant,
    input: BytesMut,
}

pub(crate) fn terms() -> Terms {
    Terms {
        anonymous: true,
        ..Terms::default()
    }
}

pub(crate) fn accepted(credit: u32) -> Accepted {
    Accepted {
        source: Some(Source::default()),
        target: Some(Target::node(Some("q"))),
        max_message_bytes: 1000,
        credit,
        snd_settle_mode: SenderSettleMode::Mixed,
    }
}

impl Client {
    pub(crate) fn new(terms: Terms) -> Self {
        let now = Instant::now();
        Self {
            machine: Connection::new(terms, now),
            now,
            input: BytesMut::new(),
        }
    }

    /// Open, with one session on channel 0.
    pub(crate) fn open() -> Self {
        Self::open_with(terms())
    }

    pub(crate) fn open_with(terms: Terms) -> Self {
        let mut client = Self::new(terms);
        client.bytes(Header::Amqp.as_bytes()).unwrap();
        let opened = client.say(0, Performative::Open(Open::new("c"))).unwrap();
        assert!(matches!(&*opened, [Event::Opened(_)]));
        client.begin(0);
        client.heard();
        client
    }

    pub(crate) fn begin(&mut self, channel: u16) {
        let begin = Begin {
            remote_channel: None,
            next_outgoing_id: 0,
            incoming_window: 100,
            outgoing_window: 100,
            handle_max: 1000,
        };
        self.say(channel, Performative::Begin(begin)).unwrap();
    }

    /// Sends bytes, and gives what the machine makes of them.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> Result<Vec<Event>, Violation> {
        self.input.extend_from_slice(bytes);
        let mut events = Vec::new();
        while let Some(event) = self.machine.receive(&mut self.input, self.now)? {
            events.push(event);
        }
        Ok(events)
    }

    pub(crate) fn say(
        &mut self,
        channel: u16,
        performative: Performative,
    ) -> Result<Vec<Event>, Violation> {
        self.say_with(channel, performative, &[])
    }

    pub(crate) fn say_with(
        &mut self,
        channel: u16,
        performative: Performative,
        payload: &[u8],
    ) -> Result<Vec<Event>, Violation> {
        let mut frame = BytesMut::new();
        performative.encode(channel, payload, &mut frame);
        self.bytes(&frame)
    }

    /// Everything that came back since the last time, without protocol headers and signs of life.
    pub(crate) fn heard(&mut self) -> Vec<(Performative, Bytes)> {
        let mut out = std::mem::take(self.machine.output());
        let mut heard = Vec::new();
        while out.starts_with(b"AMQP") {
            let _: BytesMut = out.split_to(8);
        }
        while let Decoded::Frame(frame) = decode_frame(&mut out, usize::MAX).unwrap() {
            if !frame.body.is_empty() {
                heard.push(Performative::decode(&frame.body).unwrap());
            }
        }
        assert!(out.is_empty());
        heard
    }

    /// Asks for a link and gives its id; it is not answered yet.
    pub(crate) fn attach(&mut self, handle: u32, role: Role) -> LinkId {
        let attach = Attach {
            source: Some(Source::default()),
            target: Some(Target::node(Some("q"))),
            ..Attach::new(&format!("link-{handle}"), handle, role)
        };
        let events = self.say(0, Performative::Attach(Box::new(attach))).unwrap();
        match events.last() {
            Some(Event::Attached(link, _)) => *link,
            other => panic!("{other:?}"),
        }
    }

    /// A link that may send so many messages.
    pub(crate) fn sender(&mut self, handle: u32, credit: u32) -> LinkId {
        let link = self.attach(handle, Role::Sender);
        self.machine.accept(link, accepted(credit));
        self.heard();
        link
    }

    /// A link that takes so many.
    pub(crate) fn receiver(&mut self, handle: u32, credit: u32) -> LinkId {
        let link = self.attach(handle, Role::Receiver);
        self.machine.accept(link, accepted(0));
        self.heard();
        self.grant(handle, 0, credit, false);
        link
    }

    pub(crate) fn grant(&mut self, handle: u32, count: u32, credit: u32, drain: bool) {
        let flow = Flow {
            next_incoming_id: Some(0),
            incoming_window: 100,
            next_outgoing_id: 0,
            outgoing_window: 100,
            handle: Some(handle),
            delivery_count: Some(count),
            link_credit: Some(credit),
            drain,
            ..Flow::default()
        };
        self.say(0, Performative::Flow(flow)).unwrap();
    }

    /// One frame of a message.
    pub(crate) fn transfer(
        &mut self,
        handle: u32,
        id: u32,
        more: bool,
        payload: &[u8],
    ) -> Vec<Event> {
        let transfer = Transfer {
            delivery_id: Some(id),
            delivery_tag: Some(Bytes::copy_from_slice(&id.to_be_bytes())),
            more,
            ..Transfer {
                handle,
                ..Transfer::default()
            }
        };
        self.say_with(0, Performative::Transfer(transfer), payload)
            .unwrap()
    }

    pub(crate) fn advance(&mut self, by: Duration) {
        self.now += by;
    }
}

/// The delivery of the only event.
pub(crate) fn delivered(events: Vec<Event>) -> Delivery {
    match <[Event; 1]>::try_from(events) {
        Ok([Event::Delivered(_, delivery)]) => delivery,
        other => panic!("{other:?}"),
    }
}

/// What stands in the only disposition.
pub(crate) fn disposed(heard: &[(Performative, Bytes)]) -> Vec<(u32, Option<u32>, DeliveryState)> {
    heard
        .iter()
        .filter_map(|(performative, _)| match performative {
            Performative::Disposition(it) => Some((it.first, it.last, it.state.clone().unwrap())),
            _ => None,
        })
        .collect()
}
