//! Answers on their way to those who asked through a node: a link to each address that somebody wants an answer at. [amqp 7]
//!
//! Each has a session of its own, because some brokers end the whole session over an address that is not there: whoever makes one up
//! takes nobody else's answer. And whoever takes no answers is in nobody's way for longer than [`PATIENCE`]: then its requests are
//! settled, its link goes to the next requester, and its answers wait as long as there is room for them.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::amqp10::client::Wire;
use crate::amqp10::codec::{Attach, DeliveryState, Role, Source, Target};
use crate::amqp10::state::{Event, LinkId};

/// Requesters with a link. One more takes the place of whoever was answered longest ago, or waits for one. Brokers have about 64
/// sessions for a connection.
const MAX_LINKS: usize = 32;
/// Answers on their way, and their bytes. At either the next request waits, until the oldest answer can be given up.
const MAX_ANSWERS: usize = 1024;
const MAX_BYTES: usize = 8 << 20;
/// How long others wait for a requester.
const PATIENCE: Duration = Duration::from_secs(1);

/// The answers of one route.
#[derive(Debug)]
pub(super) struct Replies {
    /// What the names of the links begin with.
    name: Box<str>,
    /// How long an answer is of use.
    within: Duration,
    /// Counts links and answers.
    named: u64,
    links: BTreeMap<LinkId, Linked>,
    /// Those that wait for a link.
    unlinked: VecDeque<Requester>,
    /// On their way, oldest first.
    answers: BTreeMap<u64, Answer>,
    bytes: usize,
    /// For some of those, the request that waits for it.
    requests: BTreeMap<u64, u64>,
    done: VecDeque<u64>,
    undeliverable: u64,
}

#[derive(Debug)]
struct Requester {
    address: Box<str>,
    /// Its answers that were not sent, oldest first.
    waiting: VecDeque<u64>,
}

#[derive(Debug)]
struct Linked {
    requester: Requester,
    session: u16,
    /// Answers without an outcome, by their delivery.
    sent: HashMap<u32, u64>,
    /// When it last took something or had nothing to take. `None` until the broker has the link.
    moved: Option<Instant>,
}

impl Linked {
    fn is_idle(&self) -> bool {
        self.sent.is_empty() && self.requester.waiting.is_empty()
    }

    fn has_stalled(&self, now: Instant) -> bool {
        self.moved.is_some_and(|at| at + PATIENCE <= now)
    }
}

#[derive(Debug)]
struct Answer {
    message: Bytes,
    since: Instant,
}

impl Replies {
    pub(super) fn new(name: &str, within: Duration) -> Self {
        Self {
            name: name.into(),
            within,
            named: 0,
            links: BTreeMap::new(),
            unlinked: VecDeque::new(),
            answers: BTreeMap::new(),
            bytes: 0,
            requests: BTreeMap::new(),
            done: VecDeque::new(),
            undeliverable: 0,
        }
    }

    /// An answer for this address.
    pub(super) fn push(&mut self, request: u64, address: Box<str>, message: Bytes, now: Instant) {
        self.named += 1;
        let answer = self.named;
        self.bytes += message.len();
        let since = now;
        self.answers.insert(answer, Answer { message, since });
        self.requests.insert(answer, request);
        let mut links = self.links.values_mut();
        if let Some(linked) = links.find(|it| it.requester.address == address) {
            if linked.is_idle() {
                linked.moved = linked.moved.and(Some(now));
            } else if linked.has_stalled(now) {
                self.done.extend(self.requests.remove(&answer));
            }
            linked.requester.waiting.push_back(answer);
        } else if let Some(known) = self.unlinked.iter_mut().find(|it| it.address == address) {
            known.waiting.push_back(answer);
        } else {
            let waiting = VecDeque::from([answer]);
            self.unlinked.push_back(Requester { address, waiting });
        }
    }

    /// The next request that does not wait for its answer any more.
    pub(super) fn next_done(&mut self) -> Option<u64> {
        self.done.pop_front()
    }

    /// How many answers nobody took, since the last time.
    pub(super) fn take_undeliverable(&mut self) -> u64 {
        std::mem::take(&mut self.undeliverable)
    }

    /// How many answers are on their way.
    pub(super) fn len(&self) -> usize {
        self.answers.len()
    }

    /// Whether a request waits for one of them.
    pub(super) fn are_awaited(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Whether the next request has to wait.
    pub(super) fn is_full(&self) -> bool {
        self.answers.len() >= MAX_ANSWERS || self.bytes >= MAX_BYTES
    }

    fn end(&mut self, answer: u64, heard: bool) {
        if let Some(ended) = self.answers.remove(&answer) {
            self.bytes -= ended.message.len();
            self.undeliverable += u64::from(!heard);
            self.done.extend(self.requests.remove(&answer));
        }
    }

    /// Sends what can go, and asks for the links that are missing.
    pub(super) fn advance(&mut self, wire: &mut Wire, now: Instant) {
        let machine = wire.machine();
        let mut too_large = Vec::new();
        for (link, linked) in self.links.iter_mut().filter(|(_, it)| it.moved.is_some()) {
            while let Some(&answer) = linked.requester.waiting.front()
                && let Some(Answer { message, .. }) = self.answers.get(&answer)
            {
                if !machine.fits(*link, message.len()) {
                    too_large.push(answer);
                } else if let Some(id) = machine.send(*link, message.clone(), false) {
                    linked.sent.insert(id, answer);
                } else {
                    break;
                }
                linked.requester.waiting.pop_front();
            }
        }
        for answer in too_large {
            self.end(answer, false);
        }
        // Who loses its link here asks for none in the same round.
        for _ in 0..self.unlinked.len() {
            if self.attach_next(wire, now).is_none() {
                break;
            }
        }
    }

    /// Asks for a link to whoever waits longest for one; `None` when there is no place now.
    fn attach_next(&mut self, wire: &mut Wire, now: Instant) -> Option<()> {
        let machine = wire.machine();
        // Before anybody loses a link over it.
        if !machine.can_begin() {
            return None;
        }
        if self.links.len() >= MAX_LINKS {
            let spare = self
                .links
                .iter()
                .filter(|(_, it)| it.is_idle() || it.has_stalled(now));
            let (&link, _) = spare.min_by_key(|(_, it)| (!it.is_idle(), it.moved))?;
            let linked = self.links.remove(&link)?;
            machine.leave_session(linked.session);
            for answer in linked.sent.into_values() {
                self.end(answer, false);
            }
            if !linked.requester.waiting.is_empty() {
                self.unlinked.push_back(linked.requester);
            }
        }
        self.named += 1;
        let name = format!("{}.answers.{}", self.name, self.named);
        let attach = Attach {
            source: Some(Source::default()),
            target: Some(Target::node(Some(&self.unlinked.front()?.address))),
            ..Attach::new(&name, 0, Role::Sender)
        };
        let session = machine.begin()?;
        let link = machine.attach(session, attach, 0, false)?;
        let linked = Linked {
            requester: self.unlinked.pop_front()?,
            session,
            sent: HashMap::new(),
            moved: None,
        };
        self.links.insert(link, linked);
        Some(())
    }

    /// The broker said something about one of these links.
    pub(super) fn on_event(&mut self, event: &Event, wire: &mut Wire, now: Instant) {
        match event {
            Event::Attached(link, _) => {
                if let Some(linked) = self.links.get_mut(link) {
                    linked.moved = Some(now);
                }
            }
            Event::Settled(link, id, state) => {
                if let Some(linked) = self.links.get_mut(link)
                    && let Some(answer) = linked.sent.remove(id)
                {
                    linked.moved = Some(now);
                    self.end(answer, *state == Some(DeliveryState::Accepted));
                }
            }
            Event::Detached(link) => {
                let Some(linked) = self.links.remove(link) else {
                    return;
                };
                wire.machine().leave_session(linked.session);
                // The address is gone, and whoever waited there with it.
                for answer in linked.sent.into_values().chain(linked.requester.waiting) {
                    self.end(answer, false);
                }
            }
            _ => {}
        }
    }

    /// When [`check_time`](Self::check_time) and [`advance`](Self::advance) are due.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let wanted = self.links.values().filter(|_| !self.unlinked.is_empty());
        let stalls = wanted.filter_map(|it| Some(it.moved? + PATIENCE));
        let answers = [self.oldest(), self.oldest_awaited()].into_iter().flatten();
        stalls
            .filter(|at| now < *at)
            .chain(answers.map(|(_, due)| due))
            .min()
    }

    /// The answer that is given up next, and when.
    fn oldest(&self) -> Option<(u64, Instant)> {
        let (answer, Answer { since, .. }) = self.answers.first_key_value()?;
        let within = match self.is_full() {
            true => self.within.min(PATIENCE),
            false => self.within,
        };
        Some((*answer, *since + within))
    }

    /// The answer whose request is settled without it next, and when.
    fn oldest_awaited(&self) -> Option<(u64, Instant)> {
        let (answer, _) = self.requests.first_key_value()?;
        Some((*answer, self.answers.get(answer)?.since + PATIENCE))
    }

    /// Lets go of requests that have waited for long enough, and gives up answers that are of no use any more, or in the way.
    pub(super) fn check_time(&mut self, now: Instant) {
        while let Some((answer, _)) = self.oldest_awaited().filter(|(_, due)| *due <= now) {
            self.done.extend(self.requests.remove(&answer));
        }
        let mut last = None;
        while let Some((answer, _)) = self.oldest().filter(|(_, due)| *due <= now) {
            self.end(answer, false);
            last = Some(answer);
        }
        let Some(last) = last else { return };
        for linked in self.links.values_mut() {
            linked.sent.retain(|_, answer| *answer > last);
            linked.requester.waiting.retain(|answer| *answer > last);
        }
        self.unlinked.retain_mut(|requester| {
            requester.waiting.retain(|answer| *answer > last);
            !requester.waiting.is_empty()
        });
    }
}
