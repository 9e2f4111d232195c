//! What goes out on the links of one client. [amqp 5.3]

mod durable;
mod streams;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesOrdered, StreamExt};
use tokio::time::{Instant, timeout};
use weida_bridge::roster::Load;
use weida_bridge::{BoxFuture, Outcome, Refusal};

use self::streams::{Steps, Streams};
use super::host::Host;
use super::kept::{Earlier, Kept, Ready, Unsettled, Written};
use super::opening::Opened;
use crate::amqp10::config::HELD_BYTES;
use crate::amqp10::state::{Connection, LinkId};
use crate::bridge::{Budget, Copies, Outflow, Owed, Said};

/// Answers that wait for credit on one link.
const MAX_REPLIES: usize = 1024;

/// What becomes of a message whose route asks for no outcome.
const SENT: Outcome = Outcome::Fanned {
    copies: 1,
    dropped: 0,
};

/// What may go out now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sends {
    /// Too much waits for the socket.
    Nothing,
    /// We stop: the rest of messages that are begun.
    Begun,
    Anything,
}

/// Where the messages of a link come from.
enum Feed {
    /// Each message of the route goes to one client.
    Move(Arc<Outflow>),
    /// The same, and what the client has not settled waits for it.
    Keep(Box<Kept>),
    /// Each goes to all who want messages of its subject.
    Copy(Arc<Outflow>, Copies),
    /// Answers to this address of the same client.
    Replies(Box<str>),
}

/// Unsettled messages by link and delivery ID.
type InFlight = BTreeMap<(LinkId, u32), (Arc<Outflow>, Owed)>;

/// The links of one client that take messages.
pub(super) struct Outs {
    /// By this routes know the client.
    client: u64,
    links: BTreeMap<LinkId, Out>,
    /// Addresses of answers.
    replies: HashMap<Box<str>, LinkId>,
    /// Messages without an outcome.
    owed: InFlight,
    /// Bytes of messages that are in the store or being written to it. The others count toward
    /// their route's buffer.
    owed_bytes: usize,
    /// The link that got the last message. The links take turns.
    last: Option<LinkId>,
    /// Copies and answers that wait for credit.
    budget: Arc<Budget>,
    /// In their order, which is the order of the route.
    writes: FuturesOrdered<BoxFuture<'static, Written>>,
    /// Links that are gone while messages of theirs are written; whether their clients ended them.
    leaving: Vec<(Box<Kept>, bool)>,
    /// Number of the next link that is kept.
    next: u64,
    streams: Streams,
}

struct Out {
    feed: Feed,
    /// It takes a message now.
    open: bool,
    /// Its route may give it another one.
    pulls: bool,
    credit: u32,
    waiting: VecDeque<Bytes>,
}

impl Out {
    fn look(&mut self, link: LinkId, connection: &Connection, owed: &InFlight, owed_bytes: usize) {
        // A link that holds no stored message is not held up by those that do.
        let has_room = owed_bytes < HELD_BYTES || !self.holds_stored(link, owed);
        let credit = connection.credit(link);
        self.credit = credit;
        // A message that cannot go now need not wait in one piece for each link.
        let takes = credit > 0 && connection.is_open(link);
        (self.open, self.pulls) = match &self.feed {
            Feed::Keep(kept) => (
                takes && !kept.ready.is_empty(),
                has_room && kept.wants(credit),
            ),
            _ => (has_room && takes, has_room && takes),
        };
    }

    fn poll_next(
        &mut self,
        link: LinkId,
        client: u64,
        budget: &Budget,
        cx: &mut Context<'_>,
    ) -> Poll<Next> {
        if !(self.open || self.pulls) {
            return Poll::Pending;
        }
        let outlet = match &mut self.feed {
            Feed::Move(outlet) => outlet,
            Feed::Keep(_) if self.open => return Poll::Ready(Next::Kept(link)),
            Feed::Keep(kept) => &mut kept.outlet,
            Feed::Copy(_, copies) => {
                let copy = ready!(copies.poll_next(cx));
                return copy.map_or(Poll::Pending, |copy| Poll::Ready(Next::Copied(link, copy)));
            }
            Feed::Replies(_) => {
                let Some(message) = self.waiting.pop_front() else {
                    return Poll::Pending;
                };
                budget.free(message.len());
                return Poll::Ready(Next::Reply(link, message));
            }
        };
        let owed = ready!(outlet.poll_next(client, self.credit, cx));
        Poll::Ready(Next::Moved(link, Arc::clone(outlet), owed))
    }

    fn holds_stored(&self, link: LinkId, owed: &InFlight) -> bool {
        let mut unsettled = owed.range((link, 0)..=(link, u32::MAX));
        matches!(&self.feed, Feed::Keep(kept) if kept.writing + kept.ready.len() > 0)
            || unsettled.any(|(_, (_, owed))| owed.is_kept())
    }

    fn is_writing(&self) -> bool {
        matches!(&self.feed, Feed::Keep(kept) if kept.writing > 0)
    }
}

/// What goes out next.
pub(super) enum Next {
    Moved(LinkId, Arc<Outflow>, Owed),
    /// One that is written down already.
    Kept(LinkId),
    Copied(LinkId, Arc<Owed>),
    Reply(LinkId, Bytes),
    /// More of messages that are begun.
    Steps(Steps),
    /// Nothing yet: a message came from the disk.
    Written(Box<Written>),
}

impl Outs {
    pub(super) fn new() -> Self {
        // 0 is nobody.
        static NEXT: AtomicU64 = AtomicU64::new(1);
        Self {
            client: NEXT.fetch_add(1, Relaxed),
            links: BTreeMap::new(),
            replies: HashMap::new(),
            owed: BTreeMap::new(),
            owed_bytes: 0,
            last: None,
            budget: Arc::default(),
            writes: FuturesOrdered::new(),
            leaving: Vec::new(),
            next: 0,
            streams: Streams::default(),
        }
    }

    fn insert(&mut self, link: LinkId, feed: Feed) {
        let out = Out {
            feed,
            open: false,
            pulls: false,
            credit: 0,
            waiting: VecDeque::new(),
        };
        self.links.insert(link, out);
    }

    /// A link for answers to this address.
    pub(super) fn attach_replies(&mut self, link: LinkId, address: Box<str>) {
        self.replies.insert(address.clone(), link);
        self.insert(link, Feed::Replies(address));
    }

    /// A link that reads an address. `earlier` is what its client says of an earlier life; the answer is our half.
    pub(super) fn attach(
        &mut self,
        link: LinkId,
        (outlet, topics): (Arc<Outflow>, Option<Box<str>>),
        opened: Opened,
        earlier: Earlier<'_>,
        host: &Host,
    ) -> Unsettled {
        let copies = outlet.attach(self.client, topics, &self.budget);
        let Opened { attachment, kept } = opened;
        let Some((lease, found)) = kept else {
            let feed = match copies {
                None => Feed::Move(outlet),
                Some(copies) => Feed::Copy(outlet, copies),
            };
            self.insert(link, feed);
            return Unsettled::default();
        };
        self.next += 1;
        let (client, kept_by) = (self.client, (lease, attachment));
        let settled = |owed, said: &Said| outlet.settled(owed, said, client, &host.metrics);
        let (kept, unsettled) = Kept::new(
            Arc::clone(&outlet),
            kept_by,
            found,
            earlier,
            self.next,
            settled,
        );
        self.owed_bytes += kept.ready.iter().map(Ready::bytes).sum::<usize>();
        self.insert(link, Feed::Keep(Box::new(kept)));
        unsettled
    }

    /// Whether this is a link that takes messages.
    pub(super) fn has(&self, link: LinkId) -> bool {
        self.links.contains_key(&link)
    }

    /// The link is gone. What it had without an outcome goes to another client, unless it waits for this one to come back. `ended`:
    /// its client does not.
    pub(super) fn detach(&mut self, link: LinkId, ended: bool, said: &Said, host: &Host) {
        let Some(out) = self.links.remove(&link) else {
            return;
        };
        self.streams.detach(link);
        let waits = matches!(out.feed, Feed::Keep(_)) && !ended;
        let gone = self.owed.range((link, 0)..=(link, u32::MAX));
        let gone = Vec::from_iter(gone.map(|(key, _)| *key));
        for key in gone {
            let taken = self.take_owed(key);
            if let Some((outlet, owed)) = taken.filter(|_| !waits) {
                outlet.settled(owed, said, self.client, &host.metrics);
            }
        }
        match out.feed {
            Feed::Move(outlet) | Feed::Copy(outlet, ..) => outlet.detach(self.client),
            Feed::Keep(mut kept) => {
                for ready in std::mem::take(&mut kept.ready) {
                    self.owed_bytes -= ready.bytes();
                    if let Ready::Message(owed, _) = ready
                        && ended
                    {
                        let outlet = &kept.outlet;
                        outlet.settled(*owed, &Said::Unsent, self.client, &host.metrics);
                    }
                }
                kept.outlet.detach(self.client);
                match (kept.writing, ended) {
                    (0, true) => kept.end(),
                    (0, false) => {}
                    _ => self.leaving.push((kept, ended)),
                }
            }
            Feed::Replies(address) => {
                self.replies.remove(&address);
                let bytes = out.waiting.iter().map(Bytes::len);
                self.budget.free(bytes.sum());
                let lost = out.waiting.len() as u64;
                host.metrics.reply_undeliverable.inc_by(lost);
            }
        }
    }

    /// Every link is gone.
    pub(super) fn end(&mut self, said: &Said, host: &Host) {
        let links: Vec<LinkId> = self.links.keys().copied().collect();
        for link in links {
            self.detach(link, false, said, host);
        }
    }

    /// Waits for the disk after the [end](Self::end).
    pub(super) async fn finish(&mut self, within: Duration, host: &Host) {
        let written = async {
            while let Some(written) = self.writes.next().await {
                self.written(written, host);
            }
        };
        // What is not safe by then is its source's again.
        let _: Result<(), tokio::time::error::Elapsed> = timeout(within, written).await;
    }

    /// Asks the connection which links take a message now.
    pub(super) fn refresh(&mut self, connection: &Connection) {
        self.streams.refresh(connection);
        self.look(connection);
    }

    fn look(&mut self, connection: &Connection) {
        for (link, out) in &mut self.links {
            out.look(*link, connection, &self.owed, self.owed_bytes);
        }
    }

    /// An answer for an address of this client; false when there is none, or no room.
    pub(super) fn reply(&mut self, address: &str, message: Bytes) -> bool {
        let link = self.replies.get(address);
        let out = link.and_then(|link| self.links.get_mut(link));
        let Some(out) = out.filter(|out| out.waiting.len() < MAX_REPLIES) else {
            return false;
        };
        if !self.budget.take(message.len()) {
            return false;
        }
        out.waiting.push_back(message);
        true
    }

    /// The next message, or part of one, for a link that takes it. `Pending` also when there is no such link.
    pub(super) fn poll_next(&mut self, sends: Sends, cx: &mut Context<'_>) -> Poll<Next> {
        if let Poll::Ready(Some(written)) = self.writes.poll_next_unpin(cx) {
            return Poll::Ready(Next::Written(Box::new(written)));
        }
        // Before new messages, whose stream may never end. One step of each leaves them their turn.
        if sends != Sends::Nothing
            && let Some(steps) = self.streams.poll(cx)
        {
            return Poll::Ready(Next::Steps(steps));
        }
        if sends != Sends::Anything {
            return Poll::Pending;
        }
        let after = self.last.map_or(Bound::Unbounded, Bound::Excluded);
        let before = self
            .last
            .map(|last| (Bound::Unbounded, Bound::Included(last)));
        for range in std::iter::once((after, Bound::Unbounded)).chain(before) {
            for (link, out) in self.links.range_mut(range) {
                if let Poll::Ready(next) = out.poll_next(*link, self.client, &self.budget, cx) {
                    self.last = Some(*link);
                    return Poll::Ready(next);
                }
            }
        }
        Poll::Pending
    }

    /// Sends a message, or says what becomes of it at once.
    pub(super) fn send(&mut self, next: Next, connection: &mut Connection, host: &Host) {
        let now = Instant::now();
        let link = match next {
            Next::Steps(steps) => return self.step(steps, connection, host),
            Next::Written(written) => {
                let link = written.link;
                if let Some(error) = self.written(*written, host) {
                    connection.detach(link, Some(error));
                }
                link
            }
            Next::Reply(link, message) => {
                if connection.send(link, message, true).is_none() {
                    host.metrics.reply_undeliverable.inc();
                }
                link
            }
            Next::Copied(link, copy) => {
                let message = Outflow::encode(&copy, now);
                let sent = message.and_then(|it| connection.send(link, it, true));
                let counter = match sent {
                    Some(_) => &host.metrics.sent,
                    None => &host.metrics.copies_dropped,
                };
                counter.inc();
                link
            }
            Next::Kept(link) => {
                self.send_kept(link, connection, host);
                link
            }
            Next::Moved(link, outlet, owed) => {
                match self.links.get_mut(&link).map(|out| &mut out.feed) {
                    // What is not whole can't be written down.
                    Some(Feed::Keep(_)) if owed.envelope.body.is_some() => {
                        let what = "a durable link cannot take a streamed body";
                        outlet.fail(owed, Outcome::Refused(Refusal::TooLarge), what);
                    }
                    Some(Feed::Keep(kept)) => {
                        self.owed_bytes += owed.bytes();
                        self.writes.push_back(kept.write(link, owed));
                    }
                    _ => self.send_moved(link, outlet, owed, connection, host, now),
                }
                link
            }
        };
        if !connection.is_open(link) {
            // The other links of the session must not take messages that cannot be sent.
            self.look(connection);
        } else if let Some(out) = self.links.get_mut(&link) {
            out.look(link, connection, &self.owed, self.owed_bytes);
        }
    }

    fn send_moved(
        &mut self,
        link: LinkId,
        outlet: Arc<Outflow>,
        mut owed: Owed,
        connection: &mut Connection,
        host: &Host,
        now: Instant,
    ) {
        if let Some(body) = owed.envelope.body.clone() {
            return self.begin_stream(link, (outlet, owed, &body), connection, host);
        }
        let requests = (&host.questions, host.config.max_message_bytes());
        let encoded = match outlet.asks() {
            true => outlet.encode_request(&mut owed, requests, now),
            false => Outflow::encode(&owed, now),
        };
        let Some(message) = encoded else {
            return outlet.finish(owed, Outcome::Expired);
        };
        if !connection.fits(link, message.len()) {
            return outlet.too_large(owed, message.len());
        }
        let Some(id) = connection.send(link, message, outlet.on_sent()) else {
            return outlet.settled(owed, &Said::Unsent, self.client, &host.metrics);
        };
        host.metrics.sent.inc();
        if outlet.on_sent() {
            return outlet.finish(owed, SENT);
        }
        self.owed_bytes += owed.kept_bytes();
        self.owed.insert((link, id), (outlet, owed));
    }

    /// A client says what became of a message.
    pub(super) fn settled(&mut self, link: LinkId, id: u32, said: &Said, host: &Host) {
        self.streams.settled(link, id, said);
        if let Some((outlet, owed)) = self.take_owed((link, id)) {
            outlet.settled(owed, said, self.client, &host.metrics);
        }
    }

    fn take_owed(&mut self, key: (LinkId, u32)) -> Option<(Arc<Outflow>, Owed)> {
        let taken = self.owed.remove(&key)?;
        self.owed_bytes -= taken.1.kept_bytes();
        Some(taken)
    }

    /// How many messages wait for their outcome, or for the disk; those that are there can wait.
    pub(super) fn unsettled(&self) -> usize {
        let owed = self.owed.values().filter(|(_, owed)| !owed.is_kept());
        owed.count() + self.writes.len() + self.streams.len()
    }

    /// What operators are shown. Nothing waits for one client: it waits at its address.
    pub(super) fn load(&self) -> Load {
        let unsettled = self.unsettled();
        let from_routes = self.owed.values().filter(|(_, owed)| !owed.is_kept());
        Load {
            filters: self.links.len(),
            in_flight: unsettled,
            queued: unsettled,
            queued_bytes: self.owed_bytes
                + from_routes.map(|(_, owed)| owed.bytes()).sum::<usize>(),
        }
    }

    /// Whether a client wants to know when there is nothing more. What is being written goes first.
    pub(super) fn is_drained(&self, connection: &Connection) -> bool {
        let mut links = self.links.iter();
        links.any(|(link, out)| !out.is_writing() && connection.drains(*link))
    }

    /// Tells clients that want to know that there is nothing more.
    pub(super) fn drain(&mut self, connection: &mut Connection) {
        for (link, out) in &self.links {
            if !out.is_writing() && connection.drains(*link) {
                connection.drained(*link);
            }
        }
        self.refresh(connection);
    }
}
