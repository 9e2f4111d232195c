//! Windows, numbers and links of one session. [AMQP10 2.5]

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use super::link::{Link, Outgoing, Sending, Tag, Then};
use super::terms::Terms;
use crate::amqp10::codec::{Begin, DeliveryState, Disposition, Flow, Performative, Role, Transfer};

/// Bytes of a frame beside the message: head, performative, tag.
const OVERHEAD: usize = 64;

/// One session.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) channel: u16,
    /// We ended it, and what the client sent before it knew is passed over.
    pub(super) ending: bool,
    pub(super) links: BTreeMap<u32, Link>,
    /// Highest handle that the client takes.
    pub(super) peer_handle_max: u32,
    /// Our deliveries without an outcome, and their links.
    pub(super) unsettled: BTreeMap<u32, u32>,
    /// Number of the next delivery of the client.
    pub(super) next_delivery: Option<u32>,
    next_incoming: u32,
    /// Frames that may come until the window is told again.
    incoming_window: u32,
    /// What was told last.
    window: u32,
    max_window: u32,
    ahead_bytes: usize,
    /// The largest frame of a message since then.
    largest: usize,
    /// What a frame of the window is expected to have.
    expected: usize,
    next_outgoing: u32,
    next_own_delivery: u32,
    /// Frames that the client takes.
    remote_window: u32,
    /// Accepted deliveries that the client has not heard of: one run of numbers.
    accepted: Option<(u32, u32)>,
    /// What a link that is not answered was granted: by its handle.
    pub(super) early: BTreeMap<u32, Flow>,
    /// A receiver here settles with its outcome, and does not leave that to the sender.
    pub(super) receiver_first: bool,
}

impl Session {
    pub(super) fn new(channel: u16, begin: &Begin, terms: &Terms) -> Self {
        // Nobody knows yet what comes, so it may be the worst.
        let largest = terms.max_frame_bytes as usize;
        let window = window_of(terms.ahead_bytes, largest, terms.session_window);
        Self {
            channel,
            ending: false,
            links: BTreeMap::new(),
            peer_handle_max: begin.handle_max,
            unsettled: BTreeMap::new(),
            next_delivery: None,
            next_incoming: begin.next_outgoing_id,
            incoming_window: window,
            window,
            max_window: terms.session_window,
            ahead_bytes: terms.ahead_bytes,
            largest: 0,
            expected: largest,
            next_outgoing: 0,
            next_own_delivery: 0,
            remote_window: begin.incoming_window,
            accepted: None,
            early: BTreeMap::new(),
            receiver_first: true,
        }
    }

    /// The other half of a session that we began.
    pub(super) fn answered(&mut self, begin: &Begin) {
        self.next_incoming = begin.next_outgoing_id;
        self.remote_window = begin.incoming_window;
        self.peer_handle_max = begin.handle_max;
    }

    /// Our half of the beginning.
    pub(super) fn begin(&self, handle_max: u32) -> Performative {
        Performative::Begin(Begin {
            remote_channel: Some(self.channel),
            next_outgoing_id: self.next_outgoing,
            incoming_window: self.incoming_window,
            outgoing_window: self.window,
            handle_max,
        })
    }

    /// A frame of a message came; false when there was no room for it.
    pub(super) fn transferred(&mut self, bytes: usize) -> bool {
        let Some(left) = self.incoming_window.checked_sub(1) else {
            return false;
        };
        self.incoming_window = left;
        self.next_incoming = self.next_incoming.wrapping_add(1);
        self.largest = self.largest.max(bytes);
        true
    }

    /// Bytes that may come until the window is told again, if frames are as they were.
    pub(super) const fn ahead_bytes(&self) -> usize {
        self.expected.saturating_mul(self.incoming_window as usize)
    }

    /// Leaves the other sessions what they have. For a session that begins.
    pub(super) fn make_room(&mut self, beside_bytes: usize) {
        let room = self.ahead_bytes.saturating_sub(beside_bytes);
        self.window = window_of(room, self.expected, self.max_window);
        self.incoming_window = self.window;
    }

    /// Opens the window again, before it is used up, so that a steady sender never waits. `beside_bytes` may come on other sessions.
    pub(super) fn renew(&mut self, beside_bytes: usize, out: &mut BytesMut) {
        if self.incoming_window <= self.window / 2 {
            let room = self.ahead_bytes.saturating_sub(beside_bytes);
            self.window = window_of(room, self.largest, self.max_window);
            self.expected = self.largest;
            self.largest = 0;
            // What was granted may be on its way already.
            self.incoming_window = self.incoming_window.max(self.window);
            self.say(&Performative::Flow(self.flow()), out);
        }
    }

    /// What we know of the windows.
    pub(super) fn flow(&self) -> Flow {
        Flow {
            next_incoming_id: Some(self.next_incoming),
            incoming_window: self.incoming_window,
            next_outgoing_id: self.next_outgoing,
            outgoing_window: self.window,
            ..Flow::default()
        }
    }

    /// What we know of the windows and of one link.
    pub(super) fn link_flow(&self, handle: u32) -> Flow {
        let (count, credit, drain) = match self.links.get(&handle) {
            Some(Link::In(link)) => (link.count, link.granted(), false),
            Some(Link::Out(link)) => (link.count, link.credit, link.drain),
            _ => return self.flow(),
        };
        Flow {
            handle: Some(handle),
            delivery_count: Some(count),
            link_credit: Some(credit),
            drain,
            ..self.flow()
        }
    }

    /// Whether the client takes a frame now.
    pub(super) const fn is_open(&self) -> bool {
        self.remote_window > 0
    }

    /// The client says how many frames it takes.
    pub(super) fn window(&mut self, flow: &Flow) {
        // What is on its way to it is in its window already. [AMQP10 2.5.6]
        let known = flow.next_incoming_id.unwrap_or(0);
        let on_its_way = self.next_outgoing.wrapping_sub(known);
        self.remote_window = flow.incoming_window.saturating_sub(on_its_way);
    }

    pub(super) fn say(&self, what: &Performative, out: &mut BytesMut) {
        what.encode(self.channel, &[], out);
    }

    /// A delivery of the client has its outcome. Accepted ones wait for their neighbours.
    pub(super) fn settle(&mut self, id: u32, state: DeliveryState, out: &mut BytesMut) {
        if state == DeliveryState::Accepted {
            match &mut self.accepted {
                Some((_, last)) if last.wrapping_add(1) == id => *last = id,
                _ => {
                    self.flush(out);
                    self.accepted = Some((id, id));
                }
            }
            return;
        }
        self.flush(out);
        self.dispose(Role::Receiver, id, id, state, out);
    }

    /// Says what waited for neighbours.
    pub(super) fn flush(&mut self, out: &mut BytesMut) {
        if let Some((first, last)) = self.accepted.take() {
            self.dispose(Role::Receiver, first, last, DeliveryState::Accepted, out);
        }
    }

    pub(super) fn dispose(
        &self,
        role: Role,
        first: u32,
        last: u32,
        state: DeliveryState,
        out: &mut BytesMut,
    ) {
        let disposition = Disposition {
            role,
            first,
            last: (last != first).then_some(last),
            settled: role == Role::Sender || self.receiver_first,
            state: Some(state),
        };
        self.say(&Performative::Disposition(disposition), out);
    }

    /// Begins a delivery on a link with credit, and gives its number.
    pub(super) fn send(
        &mut self,
        handle: u32,
        message: Bytes,
        settled: bool,
        tag: Option<Tag>,
    ) -> Option<u32> {
        let Some(Link::Out(link)) = self.links.get_mut(&handle) else {
            return None;
        };
        link.credit = link.credit.checked_sub(1)?;
        link.count = link.count.wrapping_add(1);
        let id = self.next_own_delivery;
        // One number per message, however many frames it takes. [amqp 20 B-21]
        self.next_own_delivery = id.wrapping_add(1);
        if !settled {
            link.unsettled += 1;
            self.unsettled.insert(id, handle);
        }
        link.sending.push_back(Sending {
            id,
            settled,
            begun: false,
            rest: message,
            then: Then::End,
            tag,
        });
        Some(id)
    }

    /// Writes as many frames as the client takes.
    pub(super) fn pump(&mut self, max_frame_bytes: usize, out: &mut BytesMut) {
        let room = max_frame_bytes.saturating_sub(OVERHEAD).max(1);
        for (handle, link) in &mut self.links {
            let Link::Out(Outgoing { sending, .. }) = link else {
                continue;
            };
            while let Some(message) = sending.front_mut()
                && self.remote_window > 0
                && !(message.rest.is_empty() && message.then == Then::More)
            {
                let part = message.rest.split_to(room.min(message.rest.len()));
                let first = !std::mem::replace(&mut message.begun, true);
                let tag = message.tag.as_ref();
                let transfer = Transfer {
                    handle: *handle,
                    delivery_id: first.then_some(message.id),
                    delivery_tag: first.then(|| {
                        let named = tag.map(|it| it.name.clone());
                        named.unwrap_or_else(|| Bytes::copy_from_slice(&message.id.to_be_bytes()))
                    }),
                    message_format: first.then_some(0),
                    settled: Some(message.settled),
                    more: !message.rest.is_empty() || message.then == Then::More,
                    resume: first && tag.is_some_and(|it| it.resumed),
                    aborted: message.then == Then::Abort,
                };
                let done = !transfer.more;
                Performative::Transfer(transfer).encode(self.channel, &part, out);
                self.remote_window -= 1;
                self.next_outgoing = self.next_outgoing.wrapping_add(1);
                if done {
                    sending.pop_front();
                }
            }
        }
    }

    /// Our deliveries between two numbers, as far as there are any. Never more work than deliveries. [amqp 17]
    pub(super) fn unsettled_between(&self, first: u32, last: u32) -> Vec<(u32, u32)> {
        let pair = |(id, handle): (&u32, &u32)| (*id, *handle);
        if first <= last {
            self.unsettled.range(first..=last).map(pair).collect()
        } else {
            // Numbers go on at 0 after the highest one.
            let high = self.unsettled.range(first..).map(pair);
            high.chain(self.unsettled.range(..=last).map(pair))
                .collect()
        }
    }
}

/// How many frames of this size are so many bytes.
fn window_of(bytes: usize, frame: usize, most: u32) -> u32 {
    let frames = u32::try_from(bytes / frame.max(1)).unwrap_or(u32::MAX);
    frames.clamp(1, most.max(1))
}
