//! The windows, sequence numbers and links of one session. [AMQP10 2.5]

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use super::limits::ConnectionLimits;
use super::link::{DeliveryTag, Link, PendingTransfer, SenderLink};
use crate::amqp10::codec::{
    Begin, DeliveryState, Detach, Disposition, ErrorBody, Flow, Performative, Role, Transfer,
};

/// The allowance in a transfer frame for the frame header, the performative and the tag.
const TRANSFER_OVERHEAD: usize = 64;

/// The state of one session.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) channel: u16,
    /// Whether we have sent `end`. The peer's frames are discarded until it responds.
    pub(super) ending: bool,
    pub(super) links: BTreeMap<u32, Link>,
    /// The peer's `handle-max`.
    pub(super) peer_handle_max: u32,
    /// The link handle of each unsettled outgoing delivery, by delivery ID.
    pub(super) unsettled: BTreeMap<u32, u32>,
    /// The expected ID of the peer's next delivery.
    pub(super) next_delivery: Option<u32>,
    next_incoming: u32,
    /// The number of transfers that the peer may still send.
    incoming_window: u32,
    /// The size of the incoming window when it was last opened.
    window: u32,
    pub(super) max_window: u32,
    max_window_bytes: usize,
    /// The largest transfer since the window was last opened.
    largest_frame: usize,
    /// The expected size of the transfers in the current window.
    expected_frame: usize,
    next_outgoing: u32,
    next_outgoing_delivery: u32,
    /// The number of transfers that the peer can receive.
    remote_window: u32,
    /// The range of accepted deliveries whose disposition has not been sent.
    accepted: Option<(u32, u32)>,
    /// The `flow` frames for links whose attach is pending, by handle.
    pub(super) early_flows: BTreeMap<u32, Flow>,
}

impl Session {
    pub(super) fn new(channel: u16, begin: &Begin, limits: &ConnectionLimits) -> Self {
        // Without any history, assume the largest frame size.
        let largest_frame = limits.max_frame_bytes as usize;
        let window = window_frames(limits.window_bytes, largest_frame, limits.session_window);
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
            max_window: limits.session_window,
            max_window_bytes: limits.window_bytes,
            largest_frame: 0,
            expected_frame: largest_frame,
            next_outgoing: 0,
            next_outgoing_delivery: 0,
            remote_window: begin.incoming_window,
            accepted: None,
            early_flows: BTreeMap::new(),
        }
    }

    /// Applies the peer's `begin` to a session that we began.
    pub(super) fn on_begin(&mut self, begin: &Begin) {
        self.next_incoming = begin.next_outgoing_id;
        self.remote_window = begin.incoming_window;
        self.peer_handle_max = begin.handle_max;
    }

    /// Sends `begin`. `remote_channel` is set if it responds to the peer's.
    pub(super) fn write_begin(
        &self,
        remote_channel: Option<u16>,
        handle_max: u32,
        out: &mut BytesMut,
    ) {
        let begin = Begin {
            remote_channel,
            next_outgoing_id: self.next_outgoing,
            incoming_window: self.incoming_window,
            outgoing_window: self.window,
            handle_max,
        };
        self.write(&Performative::Begin(begin), out);
    }

    /// Sends `end`, after the batched disposition.
    pub(super) fn end(&mut self, error: Option<ErrorBody>, out: &mut BytesMut) {
        self.flush(out);
        self.write(&Performative::End(error), out);
        self.ending = true;
    }

    /// Sends `detach`, after the batched disposition, and forgets the link's unsettled deliveries.
    pub(super) fn detach(
        &mut self,
        handle: u32,
        closed: bool,
        error: Option<ErrorBody>,
        out: &mut BytesMut,
    ) {
        self.flush(out);
        let detach = Detach {
            handle,
            closed,
            error,
        };
        self.write(&Performative::Detach(detach), out);
        self.unsettled
            .retain(|_, link_handle| *link_handle != handle);
    }

    /// Counts a received transfer. Returns `false` if it exceeds the incoming window.
    pub(super) fn record_transfer(&mut self, bytes: usize) -> bool {
        let Some(remaining) = self.incoming_window.checked_sub(1) else {
            return false;
        };
        self.incoming_window = remaining;
        self.next_incoming = self.next_incoming.wrapping_add(1);
        self.largest_frame = self.largest_frame.max(bytes);
        true
    }

    /// Returns the estimated bytes that the remaining incoming window allows.
    pub(super) const fn window_bytes(&self) -> usize {
        self.expected_frame
            .saturating_mul(self.incoming_window as usize)
    }

    /// Sizes the initial window of a new session, given the bytes that other sessions' windows
    /// allow.
    pub(super) fn init_window(&mut self, other_bytes: usize) {
        let available = self.max_window_bytes.saturating_sub(other_bytes);
        self.window = window_frames(available, self.expected_frame, self.max_window);
        self.incoming_window = self.window;
    }

    /// Reopens the incoming window once half of it is used, so that a steady sender never waits.
    /// `other_bytes` is the amount that other sessions' windows allow.
    pub(super) fn reopen_window(&mut self, other_bytes: usize, out: &mut BytesMut) {
        if self.incoming_window <= self.window / 2 {
            let available = self.max_window_bytes.saturating_sub(other_bytes);
            self.window = window_frames(available, self.largest_frame, self.max_window);
            self.expected_frame = self.largest_frame;
            self.largest_frame = 0;
            // Never shrink the window, because the granted transfers may be in flight.
            self.incoming_window = self.incoming_window.max(self.window);
            self.write(&Performative::Flow(self.flow()), out);
        }
    }

    /// Returns the session's flow state.
    pub(super) fn flow(&self) -> Flow {
        Flow {
            next_incoming_id: Some(self.next_incoming),
            incoming_window: self.incoming_window,
            next_outgoing_id: self.next_outgoing,
            outgoing_window: self.window,
            ..Flow::default()
        }
    }

    /// Sends the flow state of the session and one link.
    pub(super) fn write_link_flow(&self, handle: u32, out: &mut BytesMut) {
        let (count, credit, drain) = match self.links.get(&handle) {
            Some(Link::Receiver(link)) => (link.delivery_count, link.granted(), false),
            Some(Link::Sender(link)) => (link.delivery_count, link.credit, link.drain),
            _ => return self.write(&Performative::Flow(self.flow()), out),
        };
        let flow = Flow {
            handle: Some(handle),
            delivery_count: Some(count),
            link_credit: Some(credit),
            drain,
            ..self.flow()
        };
        self.write(&Performative::Flow(flow), out);
    }

    /// Returns whether the peer's window allows a transfer.
    pub(super) const fn has_remote_window(&self) -> bool {
        self.remote_window > 0
    }

    /// Updates the peer's incoming window from its `flow`.
    pub(super) fn update_remote_window(&mut self, flow: &Flow) {
        // Transfers in flight count against the announced window. [AMQP10 2.5.6]
        let acknowledged = flow.next_incoming_id.unwrap_or(0);
        let in_flight = self.next_outgoing.wrapping_sub(acknowledged);
        self.remote_window = flow.incoming_window.saturating_sub(in_flight);
    }

    pub(super) fn write(&self, performative: &Performative, out: &mut BytesMut) {
        performative.encode(self.channel, &[], out);
    }

    /// Settles an incoming delivery. Consecutive accepted deliveries are batched into one
    /// disposition.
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
        self.write_disposition(Role::Receiver, id, id, state, out);
    }

    /// Sends the batched disposition.
    pub(super) fn flush(&mut self, out: &mut BytesMut) {
        if let Some((first, last)) = self.accepted.take() {
            self.write_disposition(Role::Receiver, first, last, DeliveryState::Accepted, out);
        }
    }

    pub(super) fn write_disposition(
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
            settled: true,
            state: Some(state),
        };
        self.write(&Performative::Disposition(disposition), out);
    }

    /// Queues a message on a link with credit, and returns its delivery ID.
    pub(super) fn send(
        &mut self,
        handle: u32,
        message: Bytes,
        settled: bool,
        tag: Option<DeliveryTag>,
    ) -> Option<u32> {
        let Some(Link::Sender(link)) = self.links.get_mut(&handle) else {
            return None;
        };
        link.credit = link.credit.checked_sub(1)?;
        link.delivery_count = link.delivery_count.wrapping_add(1);
        let id = self.next_outgoing_delivery;
        // A message has one delivery ID, regardless of its number of frames.
        self.next_outgoing_delivery = id.wrapping_add(1);
        if !settled {
            link.unsettled += 1;
            self.unsettled.insert(id, handle);
        }
        link.sending.push_back(PendingTransfer {
            id,
            settled,
            has_started: false,
            remaining: message,
            tag,
        });
        Some(id)
    }

    /// Encodes as many queued transfers as the peer's window allows.
    pub(super) fn write_transfers(&mut self, max_frame_bytes: usize, out: &mut BytesMut) {
        let available = max_frame_bytes.saturating_sub(TRANSFER_OVERHEAD).max(1);
        for (handle, link) in &mut self.links {
            let Link::Sender(SenderLink { sending, .. }) = link else {
                continue;
            };
            while let Some(message) = sending.front_mut()
                && self.remote_window > 0
            {
                let part = message
                    .remaining
                    .split_to(available.min(message.remaining.len()));
                let first = !std::mem::replace(&mut message.has_started, true);
                let tag = message.tag.as_ref();
                let transfer = Transfer {
                    handle: *handle,
                    delivery_id: first.then_some(message.id),
                    delivery_tag: first.then(|| {
                        let explicit = tag.map(|tag| tag.bytes.clone());
                        explicit
                            .unwrap_or_else(|| Bytes::copy_from_slice(&message.id.to_be_bytes()))
                    }),
                    message_format: first.then_some(0),
                    settled: Some(message.settled),
                    more: !message.remaining.is_empty(),
                    resume: first && tag.is_some_and(|tag| tag.resumed),
                    aborted: false,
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

    /// Returns the unsettled deliveries in an ID range, with their handles. The work is bounded by
    /// the number of deliveries, not by the size of the range.
    pub(super) fn unsettled_between(&self, first: u32, last: u32) -> Vec<(u32, u32)> {
        let pair = |(id, handle): (&u32, &u32)| (*id, *handle);
        if first <= last {
            self.unsettled.range(first..=last).map(pair).collect()
        } else {
            // Delivery IDs wrap around.
            let high = self.unsettled.range(first..).map(pair);
            high.chain(self.unsettled.range(..=last).map(pair))
                .collect()
        }
    }
}

/// Returns how many frames of size `frame` fit into `bytes`, between 1 and `max`.
fn window_frames(bytes: usize, frame: usize, max: u32) -> u32 {
    let frames = u32::try_from(bytes / frame.max(1)).unwrap_or(u32::MAX);
    frames.clamp(1, max.max(1))
}
