//! One peer's queues.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;

use super::short::Outlet;
use crate::error::Error;
use crate::message::PeerInfo;
use crate::zmtp::{Command, Frames};

/// Most PONGs waiting to be written for one peer.
pub(crate) const MAX_PONGS: usize = 16;

/// What a frame is charged beside its octets, so that `queue_bytes` bounds empty ones too.
const FRAME_COST: usize = 64;

/// What a message takes of `queue_bytes`.
#[inline]
fn cost(frames: &Frames) -> usize {
    frames.bytes() + FRAME_COST * frames.len()
}

/// Something received and not taken.
#[derive(Debug)]
pub(crate) enum Inbound {
    Message(Frames),
    Subscribe(Bytes),
    /// A subscription that an earlier `Subscribe` covers, so it has no `Unsubscribe` of its own.
    Resubscribe(Bytes),
    Unsubscribe(Bytes),
}

impl Inbound {
    fn cost(&self) -> usize {
        match self {
            Self::Message(frames) => cost(frames),
            Self::Subscribe(prefix) | Self::Resubscribe(prefix) | Self::Unsubscribe(prefix) => {
                prefix.len() + FRAME_COST
            }
        }
    }
}

/// Something that overtakes queued messages, at a message border.
#[derive(Debug)]
pub(crate) enum Control {
    Command(Command),
    /// A message outside the queue's count: welcome, probe.
    Message(Frames),
    /// What is left of a message whose beginning was written already.
    Rest(Bytes),
}

/// Why a connection is to be ended by its driver.
#[derive(Debug, Clone)]
pub(crate) enum Ending {
    /// Say ERROR with this reason, after this delay.
    Refuse { reason: String, delay: Duration },
    /// Close at once.
    Close,
}

/// The established connection of a pipe.
#[derive(Debug, Clone)]
pub(crate) struct Link {
    pub(crate) info: Arc<PeerInfo>,
    /// The short way out, where there is one.
    pub(crate) outlet: Option<Weak<dyn Outlet>>,
}

impl Link {
    pub(crate) fn connection(&self) -> u64 {
        self.info.connection
    }
}

#[derive(Debug)]
pub(crate) struct Pipe {
    pub(crate) out: VecDeque<Frames>,
    pub(crate) out_bytes: usize,
    /// Octets of their frames alone.
    pub(crate) out_octets: usize,
    pub(crate) out_full: bool,
    pub(crate) control: VecDeque<Control>,
    pub(crate) pongs: usize,
    pub(crate) inbox: VecDeque<Inbound>,
    pub(crate) in_bytes: usize,
    /// Messages in the application's hand; they and their octets count as waiting until they are settled.
    pub(crate) drawn: usize,
    pub(crate) drawn_bytes: usize,
    pub(crate) in_full: bool,
    /// The connection whose messages wait until the application has room for more of this peer.
    pub(crate) held: Option<u64>,
    /// Stands in the fair queue.
    pub(crate) queued: bool,
    pub(crate) link: Option<Link>,
    /// The last peer, also when it is gone.
    pub(crate) info: Option<Arc<PeerInfo>>,
    /// Belongs to a connect endpoint and survives its connections.
    pub(crate) dialed: bool,
    /// Takes nothing any more; only its inbox is left.
    pub(crate) gone: bool,
    /// The driver waits for something to send.
    pub(crate) parked: bool,
    /// Somebody else writes to the connection at this moment, and whether the driver waits for that.
    pub(crate) lent: bool,
    pub(crate) awaited: bool,
    pub(crate) writer: Arc<Notify>,
    pub(crate) reader: Arc<Notify>,
    /// Fires when `ending` is set, also while the driver writes.
    pub(crate) ended: Arc<Notify>,
    /// What the peer is subscribed to here.
    pub(crate) prefixes: BTreeSet<Bytes>,
    /// What it asked a manual publisher for and did not take back.
    pub(crate) asked: BTreeSet<Bytes>,
    pub(crate) ending: Option<Ending>,
    /// The id under which we address whoever answers at the endpoint.
    pub(crate) given_id: Option<Bytes>,
    /// Largest message that the peer takes, where that is known: it is in this process.
    pub(crate) most_bytes: usize,
    /// What is sent here answers a connection, and no other one may read it.
    pub(crate) answers: bool,
    pub(crate) traffic: Traffic,
}

/// What passed between us and one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Traffic {
    /// Messages handed to the connection.
    pub sent: u64,
    /// Octets of their frames.
    pub sent_bytes: u64,
    /// Messages received and kept.
    pub received: u64,
    /// Octets of their frames.
    pub received_bytes: u64,
    /// Messages dropped because the queue to this peer was full.
    pub dropped_hwm: u64,
}

impl Pipe {
    pub(crate) fn new(dialed: bool) -> Self {
        Self {
            out: VecDeque::new(),
            out_bytes: 0,
            out_octets: 0,
            out_full: false,
            control: VecDeque::new(),
            pongs: 0,
            inbox: VecDeque::new(),
            in_bytes: 0,
            drawn: 0,
            drawn_bytes: 0,
            in_full: false,
            held: None,
            queued: false,
            link: None,
            info: None,
            dialed,
            gone: false,
            parked: false,
            lent: false,
            awaited: false,
            writer: Arc::new(Notify::new()),
            reader: Arc::new(Notify::new()),
            ended: Arc::new(Notify::new()),
            prefixes: BTreeSet::new(),
            asked: BTreeSet::new(),
            ending: None,
            given_id: None,
            most_bytes: usize::MAX,
            answers: false,
            traffic: Traffic::default(),
        }
    }

    /// Whether what it brought is not to be taken now.
    pub(crate) fn is_held(&self) -> bool {
        let connection = self.info.as_ref().map(|info| info.connection);
        self.held.is_some() && self.held == connection
    }

    /// Whether the last peer said what it is called; a name of our making ends with its connection.
    pub(crate) fn has_own_name(&self) -> bool {
        let name = self.info.as_ref().map(|info| &info.routing_id);
        name.is_some_and(|name| name.first().is_some_and(|first| *first != 0))
    }

    /// Why a message of that size is not to be queued: its peer would not take it.
    #[inline]
    pub(crate) fn refuses(&self, octets: impl FnOnce() -> usize) -> Option<Error> {
        if self.most_bytes == usize::MAX {
            return None;
        }
        let octets = octets();
        (octets > self.most_bytes).then_some(Error::MessageTooLarge {
            got_bytes: octets as u64,
            max_bytes: self.most_bytes as u64,
        })
    }

    /// Whether new messages may be queued at all.
    pub(crate) fn takes(&self, immediate: bool) -> bool {
        !self.gone && self.ending.is_none() && (self.link.is_some() || (self.dialed && !immediate))
    }

    #[inline]
    pub(crate) fn push_out(
        &mut self,
        frames: Frames,
        hwm: usize,
        max_bytes: usize,
        conflate: bool,
    ) {
        self.queue_out(frames, hwm, max_bytes, conflate);
        self.wake_writer();
    }

    /// As `push_out`, and the driver is not told.
    #[inline]
    pub(crate) fn queue_out(
        &mut self,
        frames: Frames,
        hwm: usize,
        max_bytes: usize,
        conflate: bool,
    ) {
        if conflate {
            self.out.clear();
            (self.out_bytes, self.out_octets) = (0, 0);
        }
        let octets = frames.bytes();
        self.out_octets += octets;
        self.out_bytes += octets + FRAME_COST * frames.len();
        self.out.push_back(frames);
        if !conflate && ((hwm > 0 && self.out.len() >= hwm) || self.out_bytes >= max_bytes) {
            self.out_full = true;
        }
    }

    pub(crate) fn pop_out(&mut self) -> Option<Frames> {
        let frames = self.out.pop_front()?;
        self.out_bytes -= cost(&frames);
        self.out_octets -= frames.bytes();
        Some(frames)
    }

    /// Puts the message back that was taken last.
    pub(crate) fn return_out(&mut self, frames: Frames) {
        self.out_bytes += cost(&frames);
        self.out_octets += frames.bytes();
        self.out.push_front(frames);
    }

    /// Moves messages into an empty batch until it has so many messages or octets; says how many octets. When all of them go,
    /// nothing is moved one by one.
    pub(crate) fn move_out(
        &mut self,
        batch: &mut VecDeque<Frames>,
        most: usize,
        octets: usize,
    ) -> usize {
        if self.out.len() <= most && self.out_octets <= octets {
            std::mem::swap(&mut self.out, batch);
            self.out_bytes = 0;
            return std::mem::take(&mut self.out_octets);
        }
        let before = self.out_octets;
        while batch.len() < most
            && before - self.out_octets < octets
            && let Some(frames) = self.pop_out()
        {
            batch.push_back(frames);
        }
        before - self.out_octets
    }

    /// Ends the full state below the low-water mark; says whether it just ended.
    pub(crate) fn drained(&mut self, hwm: usize, max_bytes: usize) -> bool {
        let low = hwm.div_ceil(2);
        let ended =
            self.out_full && (hwm == 0 || self.out.len() <= low) && self.out_bytes <= max_bytes / 2;
        if ended {
            self.out_full = false;
        }
        ended
    }

    pub(crate) fn push_control(&mut self, control: Control) {
        self.control.push_back(control);
        self.wake_writer();
    }

    pub(crate) fn wake_writer(&mut self) {
        if self.parked {
            self.parked = false;
            self.writer.notify_one();
        } else if self.lent {
            self.awaited = true;
        }
    }

    #[inline]
    pub(crate) fn push_in(&mut self, item: Inbound, hwm: usize, max_bytes: usize, conflate: bool) {
        if conflate {
            self.inbox.clear();
            self.in_bytes = 0;
        }
        self.in_bytes += item.cost();
        self.inbox.push_back(item);
        if !conflate {
            self.fill(hwm, max_bytes);
        }
    }

    /// Takes messages off a batch until it is empty or a mark is reached; says how many, and the octets of their frames.
    pub(crate) fn take_in(
        &mut self,
        batch: &mut VecDeque<Frames>,
        hwm: usize,
        max_bytes: usize,
    ) -> (usize, usize) {
        if self.in_full {
            return (0, 0);
        }
        let room = match hwm {
            0 => batch.len(),
            hwm => hwm.saturating_sub(self.waiting()).max(1),
        };
        let (mut count, mut octets) = (0, 0);
        for frames in batch.iter().take(room) {
            count += 1;
            let bytes = frames.bytes();
            octets += bytes;
            self.in_bytes += bytes + FRAME_COST * frames.len();
            if self.in_bytes >= max_bytes {
                break;
            }
        }
        self.inbox
            .extend(batch.drain(..count).map(Inbound::Message));
        self.fill(hwm, max_bytes);
        (count, octets)
    }

    /// Moves messages from the front of the queue into an empty hand, at most so many and of at most this cost together. They count as
    /// waiting until they are settled.
    pub(crate) fn draw(&mut self, hand: &mut VecDeque<Inbound>, most: usize, max_cost: usize) {
        if self.inbox.len() <= most && self.in_bytes <= max_cost {
            // Nothing is in hand, so all that is counted is here.
            std::mem::swap(&mut self.inbox, hand);
            self.drawn_bytes = self.in_bytes;
        } else {
            let mut left = max_cost;
            while hand.len() < most
                && let Some(item) = self.inbox.pop_front_if(|item| item.cost() <= left)
            {
                left -= item.cost();
                hand.push_back(item);
            }
            self.drawn_bytes = max_cost - left;
        }
        self.drawn = hand.len();
    }

    /// Begins the full state when a mark is reached.
    pub(crate) fn fill(&mut self, hwm: usize, max_bytes: usize) {
        if (hwm > 0 && self.waiting() >= hwm) || self.in_bytes >= max_bytes {
            self.in_full = true;
        }
    }

    /// Received and not taken, as the high-water mark counts.
    pub(crate) fn waiting(&self) -> usize {
        self.inbox.len() + self.drawn
    }

    /// What was drawn is taken, but for what comes back to the front of the queue.
    pub(crate) fn settle(&mut self, left: &mut VecDeque<Inbound>, hwm: usize, max_bytes: usize) {
        self.in_bytes = self.in_bytes.saturating_sub(self.drawn_bytes);
        (self.drawn, self.drawn_bytes) = (0, 0);
        while let Some(item) = left.pop_back() {
            self.in_bytes += item.cost();
            self.inbox.push_front(item);
        }
        self.relieve(hwm, max_bytes);
    }

    /// Throws away what was received and not taken; says how many messages that were.
    pub(crate) fn discard_in(&mut self) -> u64 {
        let is_message = |item: &Inbound| matches!(item, Inbound::Message(_));
        let lost = self.inbox.drain(..).filter(is_message).count();
        self.in_bytes = self.drawn_bytes;
        if std::mem::take(&mut self.in_full) {
            self.reader.notify_one();
        }
        lost as u64
    }

    /// Ends the full state below the low-water mark and lets the connection be read again.
    fn relieve(&mut self, hwm: usize, max_bytes: usize) {
        if self.in_full && (hwm == 0 || self.waiting() <= hwm / 2) && self.in_bytes <= max_bytes / 2
        {
            self.in_full = false;
            self.reader.notify_one();
        }
    }

    pub(crate) fn pop_in(&mut self, hwm: usize, max_bytes: usize) -> Option<Inbound> {
        let item = self.inbox.pop_front()?;
        self.in_bytes -= item.cost();
        self.relieve(hwm, max_bytes);
        Some(item)
    }

    /// Other marks hold for what is queued already; says whether there is room to send again.
    pub(crate) fn remark(&mut self, send_hwm: usize, recv_hwm: usize, max_bytes: usize) -> bool {
        let (out_was, in_was) = (self.out_full, self.in_full);
        self.out_full = (send_hwm > 0 && self.out.len() >= send_hwm) || self.out_bytes >= max_bytes;
        self.in_full = (recv_hwm > 0 && self.waiting() >= recv_hwm) || self.in_bytes >= max_bytes;
        if in_was && !self.in_full {
            self.reader.notify_one();
        }
        out_was && !self.out_full
    }

    /// Throws queued messages away and says how many.
    pub(crate) fn discard_out(&mut self) -> u64 {
        let count = self.out.len() as u64;
        self.out.clear();
        (self.out_bytes, self.out_octets) = (0, 0);
        self.out_full = false;
        count
    }
}
