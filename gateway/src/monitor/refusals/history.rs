//! The refusals of one listener over time.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_engine::message::untrusted::escape_name;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{Reason, Rejection};

use super::causes;
use crate::monitor::SessionInfo;
use crate::monitor::alarms::has_elapsed;

/// How long a refusal is shown.
const RECENT: Duration = Duration::from_mins(10);
/// How long a listener must keep refusing, and the shortest pause that ends a [`Streak`].
const MINUTE: Duration = Duration::from_mins(1);
/// The longest pause within a streak. Client libraries back off to two minutes.
const MAX_PAUSE: Duration = Duration::from_secs(150);
/// The number of samples with a refusal that tell retries from two stray connections.
const MIN_SAMPLES: u32 = 3;
/// The time between two reviews of the clients, each of which visits every session.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);
/// A younger connection may not have tried anything yet.
const MIN_CLIENT_SECONDS: u64 = 2;
/// The most causes. Reasons are fixed texts, of which there are fewer.
const MAX_CAUSES: usize = 128;
/// The most marks of refused clients. A client has up to two.
const MAX_MARKS: usize = 1 << 17;
/// The number of marks below which old ones are not worth a review.
const FEW_MARKS: usize = 1024;
/// The most characters of a name in an example.
const MAX_EXAMPLE_CHARS: usize = 80;

/// The refusals of a listener in the last ten minutes that have one cause.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct RecentRefusals {
    /// `connect`, `publish` or `subscribe`.
    op: String,
    /// The `cause` label of `listener_refused_total`.
    cause: String,
    /// Number of refusals.
    count: u64,
    /// The number and the cause as a sentence, with the latest example if there is one.
    pub(crate) message: String,
    /// What to do if the clients are the operator's own. Empty if that is not known.
    remedy: String,
    /// Seconds since the last one.
    pub(crate) last_seen_seconds: u64,
}

/// The counters of a listener at one moment.
#[derive(Debug)]
pub(super) struct Sample {
    pub(super) totals: Vec<(RefusedOp, RefusedCause, u64)>,
    /// A number that changes whenever the listener takes or delivers a message.
    pub(super) served: u64,
    /// The generation of the configuration.
    pub(super) generation: u64,
}

/// The refusals with one operation, cause and reason.
#[derive(Debug)]
struct CauseHistory {
    op: RefusedOp,
    cause: RefusedCause,
    reason: Reason,
    example: Option<String>,
    retry_within: Duration,
    /// The refusals since the last sample.
    unsampled: u64,
    /// The time and number of each recent sample with refusals, the oldest first.
    samples: VecDeque<(Instant, u64)>,
}

impl CauseHistory {
    fn count_within(&self, period: Duration, end: Instant) -> u64 {
        let samples = self.samples.iter().filter(|(at, _)| *at + period >= end);
        samples.map(|(_, count)| count).sum()
    }

    /// Removes up to `count` refusals from the last sample, and returns how many that were.
    fn take_back(&mut self, count: u64) -> u64 {
        let Some((_, sampled)) = self.samples.back_mut() else {
            return 0;
        };
        let taken = count.min(*sampled);
        *sampled -= taken;
        self.samples.pop_back_if(|(_, sampled)| *sampled == 0);
        taken
    }

    fn describe(&self, count: u64) -> String {
        let noun = match self.op {
            RefusedOp::Connect => "connection",
            RefusedOp::Publish => "message",
            RefusedOp::Subscribe => "subscription",
        };
        let plural = if count == 1 { "" } else { "s" };
        let example = self.example.as_deref().unwrap_or_default();
        format!("{count} {noun}{plural}: {}{example}", self.reason)
    }
}

/// A period in which the listener has refused clients and served none.
#[derive(Debug)]
struct Streak {
    first: Instant,
    last: Instant,
    samples: u32,
    /// The time after `last` at which the streak ends.
    pause: Duration,
    /// The time of the next attempt that the clients are known to make.
    retry_by: Instant,
    /// Whether a review has found no client that was never refused.
    is_confirmed: bool,
}

impl Streak {
    const fn new(now: Instant) -> Self {
        Self {
            first: now,
            last: now,
            samples: 1,
            pause: MAX_PAUSE,
            retry_by: now,
            is_confirmed: false,
        }
    }

    fn extend(&mut self, now: Instant) {
        // A client that backs off doubles its pause.
        self.pause = ((now - self.last) * 5 / 2).clamp(MINUTE, MAX_PAUSE);
        self.last = now;
        self.samples = self.samples.saturating_add(1);
    }

    fn has_ended(&self, now: Instant) -> bool {
        has_elapsed(self.pause, self.last, now) && now >= self.retry_by
    }

    fn is_long(&self, now: Instant) -> bool {
        let end = self.last.max(self.retry_by.min(now));
        self.samples >= MIN_SAMPLES && has_elapsed(MINUTE, self.first, end)
    }
}

/// What identifies a refused client among the sessions.
#[derive(Hash)]
enum Mark<'a> {
    /// One connection.
    Address(&'a str),
    /// A principal and a client ID, which also match the client's next connection.
    Client(&'a str, &'a str),
}

/// The refusals of one listener.
#[derive(Debug, Default)]
pub(super) struct RefusalHistory {
    causes: Vec<CauseHistory>,
    /// The counters at the last sample.
    totals: HashMap<(RefusedOp, RefusedCause), u64>,
    /// The refusals that were recorded before the last sample, but not yet counted.
    uncounted: HashMap<(RefusedOp, RefusedCause), u64>,
    served: Option<u64>,
    generation: u64,
    streak: Option<Streak>,
    /// When each client was last refused a message or subscription, by the hash of its [`Mark`].
    marks: HashMap<u64, Instant>,
    hasher: RandomState,
    /// The time of the last review, and the number of marks that it has left.
    review: Option<(Instant, usize)>,
}

impl RefusalHistory {
    pub(super) fn record(&mut self, rejection: &Rejection, now: Instant) {
        if rejection.op != RefusedOp::Connect {
            self.mark_client(rejection, now);
        }
        let Some(cause) = causes::parse(rejection.cause) else {
            return;
        };
        let Some(history) = self.cause(rejection.op, cause, rejection.reason.as_ref()) else {
            return;
        };
        history.example = example(rejection);
        history.retry_within = rejection.retry_within.unwrap_or_default();
        // The others are not all recorded, so their number follows from the counter.
        if rejection.reason.is_some() {
            history.unsampled += 1;
        }
    }

    fn mark_client(&mut self, rejection: &Rejection, now: Instant) {
        let principal = rejection.principal.as_deref().unwrap_or_default();
        let client_id = rejection.client_id.as_deref().unwrap_or_default();
        let address = rejection.address.as_deref();
        // Clients without an ID can share a principal, so only their addresses tell them apart.
        let client =
            (!client_id.is_empty() || address.is_none()).then(|| client(principal, client_id));
        for mark in address.map(Mark::Address).into_iter().chain(client) {
            if self.marks.len() < MAX_MARKS {
                self.marks.insert(self.hasher.hash_one(mark), now);
            }
        }
    }

    fn cause(
        &mut self,
        op: RefusedOp,
        cause: RefusedCause,
        reason: Option<&Reason>,
    ) -> Option<&mut CauseHistory> {
        let general = causes::describe(op, cause);
        let reason = reason.unwrap_or(&general);
        let is_same = |known: &CauseHistory| {
            known.op == op && known.cause == cause && known.reason == *reason
        };
        let index = self.causes.iter().position(is_same);
        let index = index.unwrap_or(self.causes.len());
        if index == self.causes.len() && index < MAX_CAUSES {
            self.causes.push(CauseHistory {
                op,
                cause,
                reason: reason.clone(),
                example: None,
                retry_within: Duration::ZERO,
                unsampled: 0,
                samples: VecDeque::new(),
            });
        }
        self.causes.get_mut(index)
    }

    /// Gives the general reason to the part of a counter's `increase` that has no recorded reason.
    fn attribute(&mut self, op: RefusedOp, cause: RefusedCause, increase: u64) {
        let causes = self.causes.iter();
        let causes = causes.filter(|known| known.op == op && known.cause == cause);
        let recorded: u64 = causes.map(|known| known.unsampled).sum();
        let uncounted = self.uncounted.remove(&(op, cause)).unwrap_or_default();
        let increase = increase.saturating_sub(uncounted);
        if increase == recorded {
            return;
        }
        let Some(general) = self.cause(op, cause, None) else {
            return;
        };
        general.unsampled += increase.saturating_sub(recorded);
        // A listener counts a refusal and records its reason in two steps, in either order. A
        // sample between them must not show the refusal twice.
        let surplus = recorded.saturating_sub(increase);
        let uncounted = surplus - general.take_back(surplus);
        self.uncounted.insert((op, cause), uncounted);
    }

    pub(super) fn sample(&mut self, sample: &Sample, now: Instant) {
        for &(op, cause, total) in &sample.totals {
            let previous = self.totals.insert((op, cause), total).unwrap_or_default();
            // A counter starts again with its component.
            let increase = total.checked_sub(previous).unwrap_or(total);
            self.attribute(op, cause, increase);
        }
        let mut retry_within = None;
        for history in &mut self.causes {
            history.samples.retain(|(at, _)| now < *at + RECENT);
            if let count @ 1.. = std::mem::take(&mut history.unsampled) {
                history.samples.push_back((now, count));
                retry_within = retry_within.max(Some(history.retry_within));
            }
        }
        let previous = self.served.replace(sample.served);
        let has_served = previous.is_some_and(|served| served != sample.served);
        // A reload may have allowed what was denied. That does not show while the clients are idle,
        // whereas a client whose login works now appears among the sessions.
        let is_reloaded =
            std::mem::replace(&mut self.generation, sample.generation) != sample.generation;
        let is_denial = |history: &CauseHistory| history.op != RefusedOp::Connect;
        let may_be_allowed = is_reloaded && self.commonest_cause().is_some_and(is_denial);
        self.streak
            .take_if(|streak| has_served || may_be_allowed || streak.has_ended(now));
        if let Some(retry_within) = retry_within {
            if let Some(streak) = &mut self.streak {
                streak.extend(now);
            }
            let streak = self.streak.get_or_insert_with(|| Streak::new(now));
            streak.retry_by = streak.retry_by.max(now + retry_within);
        }
    }

    /// Returns whether [`review_clients`](Self::review_clients) is due.
    pub(super) fn needs_clients(&self, now: Instant) -> bool {
        let left = self.review.map_or(0, |(_, left)| left);
        let has_many_marks = self.marks.len() > (left * 2).clamp(FEW_MARKS, MAX_MARKS - 1);
        let is_long = (self.streak.as_ref()).is_some_and(|streak| streak.is_long(now));
        (is_long || has_many_marks)
            && self
                .review
                .is_none_or(|(at, _)| now >= at + REVIEW_INTERVAL)
    }

    /// Ends the streak if one of the connected `clients` has never been refused.
    pub(super) fn review_clients(&mut self, clients: &[&SessionInfo], now: Instant) {
        let mut connected = HashSet::new();
        let mut has_accepted_client = false;
        for session in clients {
            let address = Mark::Address(session.address.as_deref().unwrap_or_default());
            let marks = [address, client(&session.principal, &session.unproved_id)];
            let marks = marks.map(|mark| self.hasher.hash_one(mark));
            if marks.iter().any(|mark| self.marks.contains_key(mark)) {
                connected.extend(marks);
            } else if session
                .for_seconds
                .is_none_or(|age| age >= MIN_CLIENT_SECONDS)
            {
                has_accepted_client = true;
            }
        }
        // A listener may record only the first refusal of a connection.
        self.marks
            .retain(|mark, at| connected.contains(mark) || now < *at + RECENT);
        self.marks.shrink_to_fit();
        self.review = Some((now, self.marks.len()));
        self.streak.take_if(|_| has_accepted_client);
        if let Some(streak) = &mut self.streak {
            streak.is_confirmed = streak.is_long(now);
        }
    }

    /// Returns the commonest cause in the last minute of the streak.
    fn commonest_cause(&self) -> Option<&CauseHistory> {
        let end = self.streak.as_ref()?.last;
        let causes = self.causes.iter();
        causes.max_by_key(|history| history.count_within(MINUTE, end))
    }

    /// Describes the commonest cause, if the listener refuses everyone.
    pub(super) fn lockout(&self, now: Instant) -> Option<Reason> {
        let streak = self.streak.as_ref()?;
        if !(streak.is_confirmed && streak.is_long(now)) {
            return None;
        }
        let commonest = self.commonest_cause()?;
        let cause = commonest.describe(commonest.count_within(MINUTE, streak.last));
        let describe = |_: &str| format!("every client is refused; within a minute, {cause}");
        Some(commonest.reason.map_text(describe))
    }

    pub(super) fn recent(&self, now: Instant) -> Vec<RecentRefusals> {
        let mut recent = Vec::from_iter(self.causes.iter().filter_map(|history| {
            let (last, _) = history.samples.back()?;
            let count = history.samples.iter().map(|(_, count)| count).sum();
            Some(RecentRefusals {
                op: history.op.as_str().to_owned(),
                cause: history.cause.as_str().to_owned(),
                count,
                message: history.describe(count),
                remedy: crate::hints::remedy(history.reason.remedy().unwrap_or_default()),
                last_seen_seconds: (now - *last).as_secs(),
            })
        }));
        recent.sort_by_key(|refusals| Reverse(refusals.count));
        recent
    }
}

fn client<'a>(principal: &'a str, client_id: &'a str) -> Mark<'a> {
    // The rejections of a weida listener have the bare key.
    let principal = principal.strip_prefix("peer:").unwrap_or(principal);
    Mark::Client(principal, client_id)
}

/// Names the client and what it has asked for, as far as they are known.
fn example(rejection: &Rejection) -> Option<String> {
    // Any stranger can choose these.
    let quote = |label: &str, name: &Option<String>| {
        let name = String::from_iter(name.as_deref()?.chars().take(MAX_EXAMPLE_CHARS));
        Some(format!("{label} \"{}\"", escape_name(&name)))
    };
    let client = quote("from", &rejection.principal).or_else(|| quote("as", &rejection.user));
    let parts = Vec::from_iter(client.into_iter().chain(quote("for", &rejection.name)));
    (!parts.is_empty()).then(|| format!(" (latest {})", parts.join(" ")))
}
