//! Answers on their way to those who asked through a node: a link to each address that somebody wants an answer at. [amqp 7]
//!
//! Each has a session of its own, because some brokers end the whole session over an address that is not there: whoever makes one up
//! takes nobody else's answer.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use bytes::Bytes;
use tokio::time::Instant;

use crate::amqp10::client::Wire;
use crate::amqp10::codec::{Attach, DeliveryState, Role, Source, Target};
use crate::amqp10::state::{Event, LinkId};

/// Requesters with a link. One more takes the place of whoever was answered longest ago, or waits for one. Brokers have about 64
/// sessions for a connection.
const MAX_LINKS: usize = 32;

/// The answers of one route.
#[derive(Debug)]
pub(super) struct Replies {
    /// What the names of the links begin with.
    name: Box<str>,
    /// How many links there were.
    named: u64,
    links: BTreeMap<LinkId, Requester>,
    waiting: VecDeque<Answer>,
    /// Sent, and not settled: the request that each answers.
    sent: HashMap<(LinkId, u32), u64>,
    /// Requests whose answer is on its way.
    open: HashSet<u64>,
    /// When each is given up, in the order in which they came.
    due: VecDeque<(Instant, u64)>,
    ended: VecDeque<(u64, bool)>,
}

#[derive(Debug)]
struct Requester {
    address: Box<str>,
    session: u16,
    /// The broker has it.
    attached: bool,
    /// When the last answer went, by the count of links and answers.
    used: u64,
}

#[derive(Debug)]
struct Answer {
    request: u64,
    address: Box<str>,
    message: Bytes,
}

impl Replies {
    pub(super) fn new(name: &str) -> Self {
        Self {
            name: name.into(),
            named: 0,
            links: BTreeMap::new(),
            waiting: VecDeque::new(),
            sent: HashMap::new(),
            open: HashSet::new(),
            due: VecDeque::new(),
            ended: VecDeque::new(),
        }
    }

    /// An answer for this address, of use until then.
    pub(super) fn push(&mut self, request: u64, address: Box<str>, message: Bytes, until: Instant) {
        self.open.insert(request);
        self.due.push_back((until, request));
        self.waiting.push_back(Answer {
            request,
            address,
            message,
        });
    }

    /// The next request whose answer came to its end, and whether somebody has it.
    pub(super) fn ended(&mut self) -> Option<(u64, bool)> {
        self.ended.pop_front()
    }

    /// How many answers are on their way.
    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    fn end(&mut self, request: u64, heard: bool) {
        if self.open.remove(&request) {
            self.ended.push_back((request, heard));
        }
    }

    /// Sends what can go, and asks for the links that are missing.
    pub(super) fn advance(&mut self, wire: &mut Wire) {
        let mut has_place = true;
        for _ in 0..self.waiting.len() {
            let Some(answer) = self.waiting.pop_front() else {
                return;
            };
            let known = self.links.iter_mut();
            let known = known.map(|(link, it)| (*link, it));
            let mut known = known.filter(|(_, it)| it.address == answer.address);
            let Some((link, requester)) = known.next() else {
                has_place = has_place && self.attach(&answer.address, wire);
                self.waiting.push_back(answer);
                continue;
            };
            let machine = wire.machine();
            if requester.attached && !machine.fits(link, answer.message.len()) {
                self.end(answer.request, false);
                continue;
            }
            match machine.send(link, answer.message.clone(), false) {
                Some(id) => {
                    self.named += 1;
                    requester.used = self.named;
                    self.sent.insert((link, id), answer.request);
                }
                None => self.waiting.push_back(answer),
            }
        }
    }

    /// Asks for a link to this address; false when there is no place for one now.
    fn attach(&mut self, address: &str, wire: &mut Wire) -> bool {
        let machine = wire.machine();
        // A channel is about to be free: nobody else loses a link over it.
        if !machine.can_begin() && machine.is_leaving() {
            return false;
        }
        if self.links.len() >= MAX_LINKS || !machine.can_begin() {
            let is_idle = |link: &LinkId, requester: &Requester| {
                let waits = |answer: &Answer| answer.address == requester.address;
                let sends = self.sent.keys().any(|(it, _)| it == link);
                !sends && !self.waiting.iter().any(waits)
            };
            let idle = self.links.iter().filter(|(link, it)| is_idle(link, it));
            let oldest = idle.min_by_key(|(_, it)| it.used).map(|(link, _)| *link);
            // Somebody's answer goes first, or is given up.
            let Some(requester) = oldest.and_then(|it| self.links.remove(&it)) else {
                return false;
            };
            machine.leave_session(requester.session);
        }
        let Some(session) = machine.begin() else {
            return false;
        };
        self.named += 1;
        let name = format!("{}.answers.{}", self.name, self.named);
        let attach = Attach {
            source: Some(Source::default()),
            target: Some(Target::node(Some(address))),
            ..Attach::new(&name, 0, Role::Sender)
        };
        if let Some(link) = machine.attach(session, attach, 0) {
            let requester = Requester {
                address: address.into(),
                session,
                attached: false,
                used: self.named,
            };
            self.links.insert(link, requester);
        }
        true
    }

    /// The broker said something about one of these links.
    pub(super) fn on_event(&mut self, event: &Event, wire: &mut Wire) {
        match event {
            Event::Attached(link, _) => {
                if let Some(requester) = self.links.get_mut(link) {
                    requester.attached = true;
                }
            }
            Event::Settled(link, id, state) => {
                if let Some(request) = self.sent.remove(&(*link, *id)) {
                    self.end(request, *state == Some(DeliveryState::Accepted));
                }
            }
            Event::Detached(link) => {
                let Some(requester) = self.links.remove(link) else {
                    return;
                };
                wire.machine().leave_session(requester.session);
                // The address is gone, and whoever waited there with it.
                let mut gone = Vec::new();
                self.waiting.retain(|answer| {
                    let stays = answer.address != requester.address;
                    gone.extend((!stays).then_some(answer.request));
                    stays
                });
                let sent = self.sent.extract_if(|(it, _), _| it == link);
                gone.extend(sent.map(|(_, request)| request));
                for request in gone {
                    self.end(request, false);
                }
            }
            _ => {}
        }
    }

    /// When [`check_time`](Self::check_time) is due.
    pub(super) fn next_deadline(&mut self) -> Option<Instant> {
        while let Some((until, request)) = self.due.front() {
            if self.open.contains(request) {
                return Some(*until);
            }
            self.due.pop_front();
        }
        None
    }

    /// Gives up answers that are of no use any more.
    pub(super) fn check_time(&mut self, now: Instant) {
        while self.next_deadline().is_some_and(|until| until <= now)
            && let Some((_, late)) = self.due.pop_front()
        {
            self.waiting.retain(|answer| answer.request != late);
            self.sent.retain(|_, request| *request != late);
            self.end(late, false);
        }
    }
}
