//! Sends replies to requesters at an AMQP 1.0 broker, over one link per reply address.
//!
//! Each link has its own session, because some brokers end the whole session if an address does not
//! exist. An invalid `reply-to` therefore cannot affect other replies.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use bytes::Bytes;
use tokio::time::Instant;

use crate::amqp10::client::{BrokerConnection, LinkRequest};
use crate::amqp10::codec::DeliveryState;
use crate::amqp10::state::{Event, LinkId};

/// The maximum number of reply links. A new one evicts the least recently used idle link, or waits.
/// Brokers allow about 64 sessions per connection.
const MAX_LINKS: usize = 32;

/// The outgoing replies of one route.
#[derive(Debug)]
pub(super) struct ReplySender {
    /// The prefix of the link names.
    link_prefix: Box<str>,
    /// A counter for link names and for least-recently-used order.
    sequence: u64,
    links: BTreeMap<LinkId, ReplyLink>,
    queued: VecDeque<QueuedReply>,
    /// The tag of the request for each reply that is sent but not settled, by link and delivery ID.
    sent: HashMap<(LinkId, u32), u64>,
    /// The tags of the requests whose reply is pending.
    pending: HashSet<u64>,
    /// The deadline of each reply, in arrival order.
    deadlines: VecDeque<(Instant, u64)>,
    finished: VecDeque<(u64, bool)>,
}

#[derive(Debug)]
struct ReplyLink {
    address: Box<str>,
    session: u16,
    /// Whether the broker has responded to the `attach`.
    attached: bool,
    /// The value of `sequence` when the link was last used.
    last_used: u64,
}

#[derive(Debug)]
struct QueuedReply {
    request_tag: u64,
    address: Box<str>,
    /// The JMS code for the kind of node, if the requester stated it.
    jms_kind: Option<u8>,
    message: Bytes,
}

impl ReplySender {
    pub(super) fn new(name: &str) -> Self {
        Self {
            link_prefix: name.into(),
            sequence: 0,
            links: BTreeMap::new(),
            queued: VecDeque::new(),
            sent: HashMap::new(),
            pending: HashSet::new(),
            deadlines: VecDeque::new(),
            finished: VecDeque::new(),
        }
    }

    /// Queues a reply for `address`, which is dropped at `deadline`.
    pub(super) fn push(
        &mut self,
        request: u64,
        (address, jms_kind): (Box<str>, Option<u8>),
        message: Bytes,
        deadline: Instant,
    ) {
        self.pending.insert(request);
        self.deadlines.push_back((deadline, request));
        self.queued.push_back(QueuedReply {
            request_tag: request,
            address,
            jms_kind,
            message,
        });
    }

    /// Returns the next request whose reply has finished, and whether it was delivered.
    pub(super) fn next_finished(&mut self) -> Option<(u64, bool)> {
        self.finished.pop_front()
    }

    /// Returns the number of pending replies.
    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    fn finish(&mut self, request: u64, is_delivered: bool) {
        if self.pending.remove(&request) {
            self.finished.push_back((request, is_delivered));
        }
    }

    /// Sends the queued replies that have credit, and attaches missing links.
    pub(super) fn advance(&mut self, connection: &mut BrokerConnection) {
        let mut can_attach = true;
        for _ in 0..self.queued.len() {
            let Some(reply) = self.queued.pop_front() else {
                return;
            };
            let links = self.links.iter_mut();
            let links = links.map(|(link, entry)| (*link, entry));
            let mut links = links.filter(|(_, entry)| entry.address == reply.address);
            let Some((link, reply_link)) = links.next() else {
                can_attach = can_attach && self.attach(&reply, connection);
                self.queued.push_back(reply);
                continue;
            };
            let machine = connection.machine();
            if reply_link.attached && !machine.fits(link, reply.message.len()) {
                self.finish(reply.request_tag, false);
                continue;
            }
            match machine.send(link, reply.message.clone(), false) {
                Some(id) => {
                    self.sequence += 1;
                    reply_link.last_used = self.sequence;
                    self.sent.insert((link, id), reply.request_tag);
                }
                None => self.queued.push_back(reply),
            }
        }
    }

    /// Attaches a link for `reply`. Returns `false` if no session is available now.
    fn attach(&mut self, reply: &QueuedReply, connection: &mut BrokerConnection) -> bool {
        let machine = connection.machine();
        // A channel is about to become free, so do not evict another link.
        if !machine.can_begin_session() && machine.has_ending_sessions() {
            return false;
        }
        if self.links.len() >= MAX_LINKS || !machine.can_begin_session() {
            let is_idle = |link: &LinkId, reply_link: &ReplyLink| {
                let is_queued = |reply: &QueuedReply| reply.address == reply_link.address;
                let is_sending = self.sent.keys().any(|(id, _)| id == link);
                !is_sending && !self.queued.iter().any(is_queued)
            };
            let idle = self
                .links
                .iter()
                .filter(|(link, entry)| is_idle(link, entry));
            let oldest = idle
                .min_by_key(|(_, entry)| entry.last_used)
                .map(|(link, _)| *link);
            // All links are busy, so wait until a reply finishes or times out.
            let Some(reply_link) = oldest.and_then(|id| self.links.remove(&id)) else {
                return false;
            };
            machine.close_session(reply_link.session);
        }
        let Some(session) = machine.begin_session() else {
            return false;
        };
        self.sequence += 1;
        let name = format!("{}.answers.{}", self.link_prefix, self.sequence);
        let request = LinkRequest::reply_writer(&name, &reply.address, reply.jms_kind);
        if let Some(link) = machine.attach(session, request.attach, 0) {
            let reply_link = ReplyLink {
                address: reply.address.clone(),
                session,
                attached: false,
                last_used: self.sequence,
            };
            self.links.insert(link, reply_link);
        }
        true
    }

    /// Handles an event for one of the reply links.
    pub(super) fn on_event(&mut self, event: &Event, connection: &mut BrokerConnection) {
        match event {
            Event::Attached(link, _) => {
                if let Some(reply_link) = self.links.get_mut(link) {
                    reply_link.attached = true;
                }
            }
            Event::Settled(link, id, state) => {
                if let Some(request) = self.sent.remove(&(*link, *id)) {
                    self.finish(request, *state == Some(DeliveryState::Accepted));
                }
            }
            Event::Detached(link) => {
                let Some(reply_link) = self.links.remove(link) else {
                    return;
                };
                connection.machine().close_session(reply_link.session);
                // The address is gone, so its replies cannot be delivered.
                let mut failed = Vec::new();
                self.queued.retain(|reply| {
                    let is_retained = reply.address != reply_link.address;
                    failed.extend((!is_retained).then_some(reply.request_tag));
                    is_retained
                });
                let sent = self.sent.extract_if(|(id, _), _| id == link);
                failed.extend(sent.map(|(_, request)| request));
                for request in failed {
                    self.finish(request, false);
                }
            }
            _ => {}
        }
    }

    /// Returns when to call [`check_time`](Self::check_time) next.
    pub(super) fn next_deadline(&mut self) -> Option<Instant> {
        while let Some((deadline, request)) = self.deadlines.front() {
            if self.pending.contains(request) {
                return Some(*deadline);
            }
            self.deadlines.pop_front();
        }
        None
    }

    /// Drops the replies whose deadline has passed.
    pub(super) fn check_time(&mut self, now: Instant) {
        while self.next_deadline().is_some_and(|deadline| deadline <= now)
            && let Some((_, expired)) = self.deadlines.pop_front()
        {
            self.queued.retain(|reply| reply.request_tag != expired);
            self.sent.retain(|_, request| *request != expired);
            self.finish(expired, false);
        }
    }
}
