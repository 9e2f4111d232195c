//! How many messages are asked of a consumer. Never more than there is room for: the rest stays in the stream. [nats 9]
//!
//! ```text
//!            next_ask: room for n
//!   nothing ─────────────────────> asked(n) ──message──> asked(n - 1) ──> nothing
//!      ^                             │  │
//!      └──── "no more for now" ──────┘  └── silence for two heartbeats: is_silent
//! ```

use std::time::Duration;

use tokio::time::Instant;

/// Requests that may be open at once: the next one is there before the last one is used up.
const OPEN_ASKS: usize = 2;
/// For words that wait to be read: after a pause of this whole process its clock is ahead of its ears. [nats 18.18]
const GRACE: Duration = Duration::from_secs(1);

/// How a consumer is asked.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PullTerms {
    /// Most messages of one request.
    pub(crate) batch: u32,
    /// How long the server keeps a request.
    pub(crate) expires: Duration,
    /// How often it says something while it has nothing.
    pub(crate) heartbeat: Duration,
}

impl PullTerms {
    pub(crate) const fn new(batch: u32) -> Self {
        Self {
            batch,
            expires: Duration::from_secs(30),
            heartbeat: Duration::from_secs(5),
        }
    }
}

/// One request for messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ask {
    /// Its number, which the server says again when it ends the request.
    pub(crate) id: u32,
    pub(crate) messages: u32,
}

/// What the end of a request means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Ask again.
    GoOn,
    /// The consumer is not there any more, or not just now: look for it.
    Rebind(&'static str),
    /// Asking again would end the same way.
    Broken(&'static str),
}

/// The requests of one consumer on one connection.
#[derive(Debug)]
pub(crate) struct Pull {
    terms: PullTerms,
    open: Vec<Open>,
    next_id: u32,
    heard_at: Instant,
    /// It seemed silent, and has until then.
    grace: Option<Instant>,
}

#[derive(Debug)]
struct Open {
    id: u32,
    left: u32,
    /// The server has forgotten it by then, whatever we heard.
    until: Instant,
}

impl Pull {
    pub(crate) const fn new(terms: PullTerms, now: Instant) -> Self {
        Self {
            terms,
            open: Vec::new(),
            next_id: 0,
            heard_at: now,
            grace: None,
        }
    }

    /// Messages that were asked for and have not come.
    pub(crate) fn awaited(&self) -> u32 {
        self.open.iter().map(|ask| ask.left).sum()
    }

    /// The next request when there is room for so many messages, those that were asked for included.
    pub(crate) fn next_ask(&mut self, room: u32, now: Instant) -> Option<Ask> {
        self.open.retain(|ask| ask.until > now);
        let awaited = self.awaited();
        let messages = room.saturating_sub(awaited).min(self.terms.batch);
        // Not in dribbles: a request costs as much for one message as for many.
        let worth_it = awaited == 0 || messages >= self.terms.batch.div_ceil(2);
        if messages == 0 || !worth_it || self.open.len() >= OPEN_ASKS {
            return None;
        }
        if self.open.is_empty() {
            self.heard(now);
        }
        let id = self.next_id;
        self.next_id = self.next_id.wrapping_add(1);
        self.open.push(Open {
            id,
            left: messages,
            until: now + self.terms.expires + self.terms.heartbeat * 2,
        });
        Some(Ask { id, messages })
    }

    /// A message came. The server serves its requests in turn, so only their sum is known for sure.
    pub(crate) fn on_message(&mut self, now: Instant) {
        self.heard(now);
        self.forget(1, None);
    }

    /// The server says something in place of a message; `id` is the request it means, `unsent` what it will not send.
    pub(crate) fn on_status(
        &mut self,
        id: Option<u32>,
        code: u16,
        text: &str,
        unsent: Option<u32>,
        now: Instant,
    ) -> Verdict {
        self.heard(now);
        if code == 100 {
            return Verdict::GoOn;
        }
        let left = self.open.iter().find(|ask| Some(ask.id) == id);
        let left = left.map_or(0, |ask| ask.left);
        self.forget(unsent.unwrap_or(left), id);
        self.open.retain(|ask| Some(ask.id) != id);
        match code {
            404 | 408 => Verdict::GoOn,
            409 if has(text, "consumer deleted") => Verdict::Rebind("the consumer was deleted"),
            409 if has(text, "push based") => Verdict::Broken(
                "the consumer is a push consumer, but the route needs a pull consumer",
            ),
            409 if has(text, "exceeded max") => {
                // More requests than it takes at once: some of them are another gateway's.
                match has(text, "waiting") {
                    true => Verdict::Rebind(
                        "the consumer has too many waiting pull requests (max_waiting)",
                    ),
                    false => Verdict::Broken(
                        "the pull request exceeds the consumer's max_batch, max_bytes or max_expires",
                    ),
                }
            }
            409 => Verdict::GoOn,
            503 => Verdict::Rebind("the consumer is unavailable (no responders)"),
            _ => Verdict::Broken("the consumer rejected the pull request"),
        }
    }

    /// Takes messages off the requests, first off the one that is meant.
    fn forget(&mut self, mut messages: u32, first: Option<u32>) {
        self.open.sort_by_key(|ask| Some(ask.id) != first);
        for ask in &mut self.open {
            let taken = messages.min(ask.left);
            ask.left -= taken;
            messages -= taken;
        }
        self.open.retain(|ask| ask.left > 0);
    }

    const fn heard(&mut self, now: Instant) {
        (self.heard_at, self.grace) = (now, None);
    }

    /// When [`is_silent`](Self::is_silent) has to be asked again; none while nothing is awaited.
    pub(crate) fn watchdog(&self) -> Option<Instant> {
        let silence = self.terms.heartbeat * 2 + self.terms.heartbeat / 2;
        let due = self.grace.unwrap_or(self.heard_at + silence);
        (!self.open.is_empty()).then_some(due)
    }

    /// Whether the server owes a sign of life: connected, and nothing is pulled. [nats 18.6]
    pub(crate) fn is_silent(&mut self, now: Instant) -> bool {
        let is_due = self.watchdog().is_some_and(|at| at <= now);
        if is_due && self.grace.is_none() {
            self.grace = Some(now + GRACE);
            return false;
        }
        is_due
    }
}

fn has(text: &str, words: &str) -> bool {
    text.to_ascii_lowercase().contains(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pull() -> (Pull, Instant) {
        let now = Instant::now();
        (Pull::new(PullTerms::new(10), now), now)
    }

    #[tokio::test(start_paused = true)]
    async fn nats_9_no_more_is_asked_for_than_there_is_room() {
        let (mut pull, now) = pull();
        let ask = |id, messages| Some(Ask { id, messages });
        assert_eq!(pull.next_ask(14, now), ask(0, 10));
        assert_eq!(
            pull.next_ask(14, now),
            None,
            "a request for four is too small"
        );
        for _ in 0..9 {
            pull.on_message(now);
        }
        assert_eq!(pull.next_ask(14, now), ask(1, 10));
        assert_eq!(pull.next_ask(100, now), None, "two at once");
        assert_eq!(pull.awaited(), 11);
        for _ in 0..11 {
            pull.on_message(now);
        }
        assert_eq!(pull.next_ask(3, now), ask(2, 3), "nothing else is open");
        assert_eq!(pull.next_ask(0, now), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_ends_gives_its_room_back() {
        let (mut pull, now) = pull();
        pull.next_ask(20, now);
        pull.next_ask(20, now);
        pull.on_message(now);
        // Messages were taken off the first one, and the server served the second.
        let verdict = pull.on_status(Some(0), 408, "Request Timeout", Some(10), now);
        assert_eq!((verdict, pull.awaited()), (Verdict::GoOn, 9));
        let verdict = pull.on_status(Some(1), 408, "Request Timeout", None, now);
        assert_eq!((verdict, pull.awaited()), (Verdict::GoOn, 0));
        assert_eq!(pull.watchdog(), None);
    }

    /// What waits to be read is a sign of life too.
    #[tokio::test(start_paused = true)]
    async fn nats_18_18_a_clock_that_is_ahead_of_the_messages_is_no_silence() {
        let (mut pull, now) = pull();
        pull.next_ask(10, now);
        let later = now + Duration::from_secs(600);
        assert!(!pull.is_silent(later));
        pull.on_message(later);
        assert!(!pull.is_silent(later + Duration::from_secs(12)));
        assert!(!pull.is_silent(later + Duration::from_secs(13)));
        assert_eq!(
            pull.watchdog(),
            Some(later + Duration::from_secs(13) + GRACE)
        );
        assert!(pull.is_silent(later + Duration::from_secs(14)));
    }

    /// [nats 18.6] [nats 18.17]
    #[tokio::test(start_paused = true)]
    async fn nats_18_6_silence_is_noticed_and_a_heartbeat_is_no_silence() {
        let (mut pull, mut now) = pull();
        pull.next_ask(10, now);
        for _ in 0..4 {
            now += Duration::from_secs(12);
            assert!(!pull.is_silent(now));
            assert_eq!(
                pull.on_status(None, 100, "Idle Heartbeat", None, now),
                Verdict::GoOn
            );
        }
        assert!(!pull.is_silent(now + Duration::from_secs(13)));
        assert!(pull.is_silent(now + Duration::from_secs(14)));
        assert!(pull.next_ask(10, now).is_some(), "the old one has expired");
    }

    #[test]
    fn nats_18_17_a_refused_request_is_not_sent_again_and_again() {
        let now = Instant::now();
        let verdict = |code, text| {
            let mut pull = Pull::new(PullTerms::new(10), now);
            pull.next_ask(10, now);
            pull.on_status(Some(0), code, text, None, now)
        };
        let broken = |verdict| matches!(verdict, Verdict::Broken(_));
        let rebind = |verdict| matches!(verdict, Verdict::Rebind(_));
        assert!(broken(verdict(409, "Exceeded MaxRequestBatch of 5")));
        assert!(broken(verdict(409, "Consumer is push based")));
        assert!(broken(verdict(400, "Bad Request")));
        assert!(rebind(verdict(409, "Exceeded MaxWaiting")));
        assert!(rebind(verdict(409, "Consumer Deleted")));
        assert!(rebind(verdict(503, "")));
        assert_eq!(verdict(409, "Leadership Change"), Verdict::GoOn);
        assert_eq!(verdict(409, "Server Shutdown"), Verdict::GoOn);
    }
}
