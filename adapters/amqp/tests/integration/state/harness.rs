//! A scripted client and the state machine that it talks to.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;
use weida_amqp::amqp10::codec::{
    Attach, Begin, Decoded, DeliveryState, Flow, Open, Performative, ProtocolHeader, Role,
    SenderSettleMode, Source, Target, Transfer, decode_frame,
};
use weida_amqp::amqp10::state::{
    Connection, ConnectionLimits, Delivery, Event, LinkId, LinkParams, ProtocolViolation,
};

pub(crate) struct Client {
    pub(crate) machine: Connection,
    pub(crate) now: Instant,
    input: BytesMut,
}

pub(crate) fn default_limits() -> ConnectionLimits {
    ConnectionLimits {
        anonymous: true,
        ..ConnectionLimits::default()
    }
}

pub(crate) fn link_params(credit: u32) -> LinkParams {
    LinkParams {
        source: Some(Source::default()),
        target: Some(Target::node(Some("q"))),
        max_message_bytes: 1000,
        credit,
        snd_settle_mode: SenderSettleMode::Mixed,
    }
}

impl Client {
    pub(crate) fn new(limits: ConnectionLimits) -> Self {
        let now = Instant::now();
        Self {
            machine: Connection::new(limits, now),
            now,
            input: BytesMut::new(),
        }
    }

    /// Returns an open connection with one session on channel 0.
    pub(crate) fn open() -> Self {
        Self::open_with(default_limits())
    }

    pub(crate) fn open_with(limits: ConnectionLimits) -> Self {
        let mut client = Self::new(limits);
        client.feed(ProtocolHeader::Amqp.as_bytes()).unwrap();
        let opened = client.send(0, Performative::Open(Open::new("c"))).unwrap();
        assert!(matches!(&*opened, [Event::Opened(_)]));
        client.begin(0);
        client.received();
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
        self.send(channel, Performative::Begin(begin)).unwrap();
    }

    /// Feeds bytes to the state machine, and returns its events.
    pub(crate) fn feed(&mut self, bytes: &[u8]) -> Result<Vec<Event>, ProtocolViolation> {
        self.input.extend_from_slice(bytes);
        let mut events = Vec::new();
        while let Some(event) = self.machine.receive(&mut self.input, self.now)? {
            events.push(event);
        }
        Ok(events)
    }

    pub(crate) fn send(
        &mut self,
        channel: u16,
        performative: Performative,
    ) -> Result<Vec<Event>, ProtocolViolation> {
        self.send_with(channel, performative, &[])
    }

    pub(crate) fn send_with(
        &mut self,
        channel: u16,
        performative: Performative,
        payload: &[u8],
    ) -> Result<Vec<Event>, ProtocolViolation> {
        let mut frame = BytesMut::new();
        performative.encode(channel, payload, &mut frame);
        self.feed(&frame)
    }

    /// Returns the frames sent since the last call, without protocol headers and heartbeats.
    pub(crate) fn received(&mut self) -> Vec<(Performative, Bytes)> {
        let mut out = std::mem::take(self.machine.output());
        let mut frames = Vec::new();
        while out.starts_with(b"AMQP") {
            let _: BytesMut = out.split_to(8);
        }
        while let Decoded::Frame(frame) = decode_frame(&mut out, usize::MAX).unwrap() {
            if !frame.body.is_empty() {
                frames.push(Performative::decode(&frame.body).unwrap());
            }
        }
        assert!(out.is_empty());
        frames
    }

    /// Sends `attach`, and returns the ID of the pending link.
    pub(crate) fn attach(&mut self, handle: u32, role: Role) -> LinkId {
        let attach = Attach {
            source: Some(Source::default()),
            target: Some(Target::node(Some("q"))),
            ..Attach::new(&format!("link-{handle}"), handle, role)
        };
        let events = self
            .send(0, Performative::Attach(Box::new(attach)))
            .unwrap();
        match events.last() {
            Some(Event::Attached(link, _)) => *link,
            other => panic!("{other:?}"),
        }
    }

    /// Attaches a link on which the client may send `credit` messages.
    pub(crate) fn sender(&mut self, handle: u32, credit: u32) -> LinkId {
        let link = self.attach(handle, Role::Sender);
        self.machine.accept(link, link_params(credit));
        self.received();
        link
    }

    /// Attaches a link on which the client grants `credit`.
    pub(crate) fn receiver(&mut self, handle: u32, credit: u32) -> LinkId {
        let link = self.attach(handle, Role::Receiver);
        self.machine.accept(link, link_params(0));
        self.received();
        self.grant_credit(handle, 0, credit, false);
        link
    }

    pub(crate) fn grant_credit(&mut self, handle: u32, count: u32, credit: u32, drain: bool) {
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
        self.send(0, Performative::Flow(flow)).unwrap();
    }

    /// Sends one transfer frame.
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
        self.send_with(0, Performative::Transfer(transfer), payload)
            .unwrap()
    }

    pub(crate) fn advance(&mut self, duration: Duration) {
        self.now += duration;
    }
}

/// Returns the delivery of the only event.
pub(crate) fn delivered(events: Vec<Event>) -> Delivery {
    match <[Event; 1]>::try_from(events) {
        Ok([Event::Delivered(_, delivery)]) => delivery,
        other => panic!("{other:?}"),
    }
}

/// Returns the range and state of each disposition.
pub(crate) fn dispositions(
    frames: &[(Performative, Bytes)],
) -> Vec<(u32, Option<u32>, DeliveryState)> {
    frames
        .iter()
        .filter_map(|(performative, _)| match performative {
            Performative::Disposition(disposition) => Some((
                disposition.first,
                disposition.last,
                disposition.state.clone().unwrap(),
            )),
            _ => None,
        })
        .collect()
}
