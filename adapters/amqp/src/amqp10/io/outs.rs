//! What goes out on the links of one client. [amqp 5.3]

mod durable;
mod streams;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesOrdered, StreamExt};
use tokio::time::{Instant, timeout};
use weida_bridge::roster::Load;
use weida_bridge::{BoxFuture, Envelope, Outcome, Refusal};

use self::streams::{Steps, Streams};
use super::host::Host;
use super::kept::{Earlier, Kept, Ready, Unsettled, Written};
use super::opening::Opened;
use crate::amqp10::config::HELD_BYTES;
use crate::amqp10::state::{Connection, LinkId};
use crate::bridge::{Budget, Copies, Outflow, Owed, Questions, Said};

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
    Copy(Arc<Outflow>, Copies, Option<Box<str>>),
    /// Answers to this address of the same client.
    Replies(Box<str>),
}

/// The links of one client that take messages.
pub(super) struct Outs {
    /// By this routes know the client.
    client: u64,
    links: BTreeMap<LinkId, Out>,
    /// Addresses of answers.
    replies: HashMap<Box<str>, LinkId>,
    /// Messages without an outcome.
    owed: HashMap<(LinkId, u32), (Arc<Outflow>, Owed)>,
    /// Theirs, and those of messages on their way to the disk and back.
    owed_bytes: usize,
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
    waiting: VecDeque<Bytes>,
}

impl Out {
    fn look(&mut self, link: LinkId, connection: &Connection, has_room: bool) {
        let credit = connection.credit(link);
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

    fn is_writing(&self) -> bool {
        matches!(&self.feed, Feed::Keep(kept) if kept.writing > 0)
    }
}

/// What goes out next.
pub(super) enum Next {
    Moved(LinkId, Arc<Outflow>, Box<Owed>),
    /// One that is written down already.
    Kept(LinkId),
    Copied(LinkId, Arc<Outflow>, Arc<Envelope>),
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
            owed: HashMap::new(),
            owed_bytes: 0,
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
        let copies = outlet.attach(&self.budget);
        let Opened { attachment, kept } = opened;
        let Some((lease, found)) = kept else {
            let feed = match copies {
                None => Feed::Move(outlet),
                Some(copies) => Feed::Copy(outlet, copies, topics),
            };
            self.insert(link, feed);
            return Unsettled::default();
        };
        self.next += 1;
        let (client, kept_by) = (self.client, (lease, attachment));
        let settled = |owed, said| outlet.settled(owed, said, client, &host.metrics);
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
    pub(super) fn detach(&mut self, link: LinkId, ended: bool, host: &Host) {
        let Some(out) = self.links.remove(&link) else {
            return;
        };
        self.streams.detach(link);
        let waits = matches!(out.feed, Feed::Keep(_)) && !ended;
        let gone: Vec<_> = self
            .owed
            .keys()
            .filter(|(it, _)| *it == link)
            .copied()
            .collect();
        for key in gone {
            let taken = self.take_owed(key);
            if let Some((outlet, owed)) = taken.filter(|_| !waits) {
                outlet.settled(owed, Said::Failed, self.client, &host.metrics);
            }
        }
        match out.feed {
            Feed::Move(outlet) | Feed::Copy(outlet, ..) => outlet.detach(),
            Feed::Keep(mut kept) => {
                kept.outlet.detach();
                for ready in std::mem::take(&mut kept.ready) {
                    self.owed_bytes -= ready.bytes();
                    if let Ready::Message(owed, _) = ready
                        && ended
                    {
                        let outlet = &kept.outlet;
                        outlet.settled(*owed, Said::Unsent, self.client, &host.metrics);
                    }
                }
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
                host.metrics.reply_undeliverable.add(lost);
            }
        }
    }

    /// Every link is gone.
    pub(super) fn end(&mut self, host: &Host) {
        let links: Vec<LinkId> = self.links.keys().copied().collect();
        for link in links {
            self.detach(link, false, host);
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
        let has_room = self.owed_bytes < HELD_BYTES;
        for (link, out) in &mut self.links {
            out.look(*link, connection, has_room);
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
        for (link, out) in &mut self.links {
            if !(out.open || out.pulls) {
                continue;
            }
            match &mut out.feed {
                Feed::Move(outlet) => {
                    if let Poll::Ready(owed) = outlet.poll_next(self.client, cx) {
                        let owed = Box::new(owed);
                        return Poll::Ready(Next::Moved(*link, Arc::clone(outlet), owed));
                    }
                }
                Feed::Keep(_) if out.open => return Poll::Ready(Next::Kept(*link)),
                Feed::Keep(kept) => {
                    if let Poll::Ready(owed) = kept.outlet.poll_next(self.client, cx) {
                        let (outlet, owed) = (Arc::clone(&kept.outlet), Box::new(owed));
                        return Poll::Ready(Next::Moved(*link, outlet, owed));
                    }
                }
                Feed::Copy(outlet, copies, topics) => {
                    while let Poll::Ready(Some(envelope)) = copies.poll_next(cx) {
                        if outlet.is_about(&envelope, topics.as_deref()) {
                            return Poll::Ready(Next::Copied(*link, Arc::clone(outlet), envelope));
                        }
                    }
                }
                Feed::Replies(_) => {
                    if let Some(message) = out.waiting.pop_front() {
                        self.budget.free(message.len());
                        return Poll::Ready(Next::Reply(*link, message));
                    }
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
                    host.metrics.reply_undeliverable.add(1);
                }
                link
            }
            Next::Copied(link, outlet, envelope) => {
                let message = outlet.spell(&envelope, 0, now);
                let sent = message.ok().and_then(|it| connection.send(link, it, true));
                let counter = match sent {
                    Some(_) => &host.metrics.sent,
                    None => &host.metrics.copies_dropped,
                };
                counter.add(1);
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
                        outlet.end(*owed, Outcome::Refused(Refusal::TooLarge));
                    }
                    Some(Feed::Keep(kept)) => {
                        self.owed_bytes += owed.bytes();
                        self.writes.push_back(kept.write(link, *owed));
                    }
                    _ => self.send_moved(link, outlet, *owed, connection, host),
                }
                link
            }
        };
        let has_room = self.owed_bytes < HELD_BYTES;
        if let Some(out) = self.links.get_mut(&link) {
            out.look(link, connection, has_room);
        }
    }

    fn send_moved(
        &mut self,
        link: LinkId,
        outlet: Arc<Outflow>,
        owed: Owed,
        connection: &mut Connection,
        host: &Host,
    ) {
        if let Some(body) = owed.envelope.body.clone() {
            return self.begin_stream(link, (outlet, owed, &body), connection, host);
        }
        let on_sent = outlet.on_sent();
        let mut owed = owed;
        let name = owed.asks().then(Questions::name);
        let encoded = match &name {
            None => outlet.encode(&owed, Instant::now()),
            Some(name) => {
                let answers = (host.questions.address(), &**name);
                outlet.encode_request(&owed, answers, Instant::now())
            }
        };
        match encoded {
            Err(outcome) => outlet.end(owed, outcome),
            Ok(message) if !connection.fits(link, message.len()) => {
                outlet.end(owed, Outcome::Refused(Refusal::TooLarge));
            }
            Ok(message) => match connection.send(link, message, on_sent) {
                Some(id) => {
                    host.metrics.sent.add(1);
                    if on_sent {
                        outlet.end(owed, SENT);
                    } else {
                        if let Some(name) = name {
                            let most = host.config.max_message_bytes;
                            owed.ask(&host.questions, name, most);
                        }
                        self.owed_bytes += owed.bytes();
                        self.owed.insert((link, id), (outlet, owed));
                    }
                }
                // Its credit is gone meanwhile: another client has it.
                None => outlet.settled(owed, Said::Unsent, self.client, &host.metrics),
            },
        }
    }

    /// A client says what became of a message.
    pub(super) fn settled(&mut self, link: LinkId, id: u32, said: Said, host: &Host) {
        self.streams.settled(link, id, said);
        if let Some((outlet, owed)) = self.take_owed((link, id)) {
            outlet.settled(owed, said, self.client, &host.metrics);
        }
    }

    fn take_owed(&mut self, key: (LinkId, u32)) -> Option<(Arc<Outflow>, Owed)> {
        let taken = self.owed.remove(&key)?;
        self.owed_bytes -= taken.1.bytes();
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
        Load {
            filters: self.links.len(),
            in_flight: unsettled,
            queued: unsettled,
            queued_bytes: self.owed_bytes,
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
