//! Sizes the pull requests to a consumer, so that no more messages are requested than the route has
//! capacity for.
//!
//! ```text
//!         next_request(n)
//!   idle ─────────────────> waiting(n) ──message──> waiting(n - 1) ──> ... ──> idle
//!     ^                        │  │
//!     └──── status 404/408 ────┘  └── two missed heartbeats: is_silent
//! ```

use std::time::Duration;

use tokio::time::Instant;

use super::room::Room;

/// Maximum number of open requests. With two, the next one is ready before the first is used up.
const MAX_OPEN_REQUESTS: usize = 2;
/// Extra time to read buffered messages before the consumer is reported as unresponsive. After the
/// process was suspended, heartbeats may be waiting unread in the socket.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The options of a pull request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PullOptions {
    /// Maximum number of messages per request.
    pub(crate) batch: u32,
    /// How long the server keeps a request.
    pub(crate) expires: Duration,
    /// The longest interval of idle heartbeats.
    pub(crate) heartbeat: Duration,
}

impl PullOptions {
    pub(crate) const fn new(batch: u32) -> Self {
        Self {
            batch,
            // In a cluster, the requests of a gateway that hangs must end before its lease does.
            // Otherwise they would take messages from its successor, and reorder them.
            expires: Duration::from_secs(10),
            heartbeat: Duration::from_secs(5),
        }
    }
}

/// One pull request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PullRequest {
    /// The last token of its reply subject, which identifies its status messages.
    pub(crate) id: u32,
    pub(crate) messages: u32,
    pub(crate) max_bytes: Option<usize>,
}

/// The action to take after a status message. An error has its cause and its remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatusAction {
    /// Continue pulling.
    Continue,
    /// The consumer is gone or unavailable, so look it up again.
    Rebind(&'static str, Option<&'static str>),
    /// Further requests would fail in the same way.
    Fail(&'static str, Option<&'static str>),
}

/// The open pull requests to one consumer on one connection.
#[derive(Debug)]
pub(crate) struct PullTracker {
    options: PullOptions,
    open: Vec<OpenRequest>,
    next_id: u32,
    room: Option<Room>,
    /// The size that the next message is expected to have.
    next_bytes: usize,
    last_activity: Instant,
    /// The end of the grace period, once the heartbeats are overdue.
    grace: Option<Instant>,
}

#[derive(Debug)]
struct OpenRequest {
    id: u32,
    remaining: u32,
    /// At least what is left of its `max_bytes`.
    remaining_bytes: Option<usize>,
    sent_at: Instant,
    /// When the server will have expired the request, even if no status arrives.
    expires_at: Instant,
}

impl PullTracker {
    pub(crate) const fn new(options: PullOptions, now: Instant) -> Self {
        Self {
            options,
            open: Vec::new(),
            next_id: 0,
            room: None,
            next_bytes: 0,
            last_activity: now,
            grace: None,
        }
    }

    pub(crate) const fn options(&self) -> PullOptions {
        self.options
    }

    /// Returns the number of requested messages that have not arrived.
    pub(crate) fn requested(&self) -> u32 {
        self.open.iter().map(|request| request.remaining).sum()
    }

    /// Limits the bytes of the next requests.
    pub(crate) const fn set_room(&mut self, room: Room) {
        self.room = Some(room);
    }

    /// Returns the most bytes that the open requests may still bring.
    fn reserved_bytes(&self, max_payload: usize) -> usize {
        let bytes = |request: &OpenRequest| {
            let by_count = max_payload.saturating_mul(request.remaining as usize);
            request
                .remaining_bytes
                .map_or(by_count, |bytes| bytes.min(by_count))
        };
        self.open.iter().map(bytes).fold(0, usize::saturating_add)
    }

    /// Records the size of a message. Call this before [`on_message`](Self::on_message).
    pub(crate) fn on_bytes(&mut self, bytes: usize) {
        self.next_bytes = bytes;
        if let [request] = &mut *self.open
            && let Some(remaining) = &mut request.remaining_bytes
        {
            *remaining = remaining.saturating_sub(bytes);
            // The server sends no status if a message uses up the bytes exactly.
            if *remaining == 0 {
                self.open.clear();
            }
        }
    }

    /// Returns the next request to send. `capacity` includes the messages that are already
    /// requested.
    pub(crate) fn next_request(&mut self, capacity: u32, now: Instant) -> Option<PullRequest> {
        self.open.retain(|request| request.expires_at > now);
        let requested = self.requested();
        let messages = capacity.saturating_sub(requested).min(self.options.batch);
        // Avoid small requests, which cost as much as large ones.
        let is_large_enough = requested == 0 || messages >= self.options.batch.div_ceil(2);
        if messages == 0 || !is_large_enough || self.open.len() >= MAX_OPEN_REQUESTS {
            return None;
        }
        let (messages, max_bytes) = match &self.room {
            Some(room) => room.fit(
                messages,
                self.reserved_bytes(room.max_payload),
                self.next_bytes,
            )?,
            None => (messages, None),
        };
        if self.open.is_empty() {
            self.record_activity(now);
        }
        let id = self.next_id;
        self.next_id = self.next_id.wrapping_add(1);
        self.open.push(OpenRequest {
            id,
            remaining: messages,
            remaining_bytes: max_bytes,
            sent_at: now,
            expires_at: now + self.options.expires + self.options.heartbeat * 2,
        });
        Some(PullRequest {
            id,
            messages,
            max_bytes,
        })
    }

    /// Returns whether a message that arrives now may have been in transit for `time`, and has
    /// certainly been for some time, because the server has ended the oldest open request.
    pub(crate) fn is_late(&self, time: Duration, now: Instant) -> bool {
        let time = time.max(self.options.expires + GRACE_PERIOD);
        let mut open = self.open.iter();
        open.any(|request| request.sent_at + time <= now)
    }

    /// Returns whether a request is open, and its heartbeats are overdue.
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        self.grace.is_some() || self.heartbeat_deadline().is_some_and(|at| at <= now)
    }

    /// Records a received message. A message does not identify its pull request, so only the total
    /// over all requests is exact.
    pub(crate) fn on_message(&mut self, now: Instant) {
        self.record_activity(now);
        self.subtract(1, None);
    }

    /// Records deliveries that will never arrive, so that the open requests do not wait for them.
    pub(crate) fn on_lost(&mut self, messages: u64) {
        self.subtract(u32::try_from(messages).unwrap_or(u32::MAX), None);
    }

    /// Records that a part of a message has arrived. Heartbeats and statuses wait behind it.
    pub(crate) fn on_progress(&mut self, now: Instant) {
        let elapsed = now - self.last_activity;
        for request in &mut self.open {
            request.expires_at += elapsed;
        }
        self.record_activity(now);
    }

    /// Handles a status message for request `id`. `remaining` is its `Nats-Pending-Messages`
    /// header.
    pub(crate) fn on_status(
        &mut self,
        id: Option<u32>,
        code: u16,
        text: &str,
        remaining: Option<u32>,
        now: Instant,
    ) -> StatusAction {
        self.record_activity(now);
        if code == 100 {
            return StatusAction::Continue;
        }
        let outstanding = self.open.iter().find(|request| Some(request.id) == id);
        let outstanding = outstanding.map_or(0, |request| request.remaining);
        self.subtract(remaining.unwrap_or(outstanding), id);
        self.open.retain(|request| Some(request.id) != id);
        match code {
            404 | 408 => StatusAction::Continue,
            409 if contains_ignore_case(text, "size exceeds maxbytes") => {
                self.next_bytes = usize::MAX;
                StatusAction::Continue
            }
            409 if contains_ignore_case(text, "consumer deleted") => {
                StatusAction::Rebind("the consumer was deleted", None)
            }
            409 if contains_ignore_case(text, "push based") => StatusAction::Fail(
                "the consumer is a push consumer, but the route needs a pull consumer",
                Some("Name a pull consumer in `from.consumer`."),
            ),
            409 if contains_ignore_case(text, "exceeded max") => {
                // Other clients have used up the consumer's `max_waiting`.
                if contains_ignore_case(text, "waiting") {
                    StatusAction::Rebind(
                        "the consumer has too many waiting pull requests (max_waiting)",
                        Some("Stop its other clients, or use one with a higher `max_waiting`."),
                    )
                } else {
                    // The limit was lowered after the route had read it.
                    StatusAction::Rebind(
                        "the pull request exceeds the consumer's max_batch, max_bytes or \
                         max_expires",
                        None,
                    )
                }
            }
            409 => StatusAction::Continue,
            503 => StatusAction::Rebind("the consumer is unavailable (no responders)", None),
            _ => StatusAction::Fail("the consumer rejected the pull request", None),
        }
    }

    /// Subtracts messages from the open requests, starting with the request `first`.
    fn subtract(&mut self, mut messages: u32, first: Option<u32>) {
        self.open.sort_by_key(|request| Some(request.id) != first);
        for request in &mut self.open {
            let count = messages.min(request.remaining);
            request.remaining -= count;
            messages -= count;
        }
        self.open.retain(|request| request.remaining > 0);
    }

    const fn record_activity(&mut self, now: Instant) {
        self.last_activity = now;
        self.grace = None;
    }

    /// Returns when to call [`is_silent`](Self::is_silent), or `None` if no request is open.
    pub(crate) fn heartbeat_deadline(&self) -> Option<Instant> {
        let silence = self.options.heartbeat * 2 + self.options.heartbeat / 2;
        let due = self.grace.unwrap_or(self.last_activity + silence);
        (!self.open.is_empty()).then_some(due)
    }

    /// Returns whether the server has missed its heartbeats while a request is open.
    pub(crate) fn is_silent(&mut self, now: Instant) -> bool {
        let is_due = self.heartbeat_deadline().is_some_and(|at| at <= now);
        if is_due && self.grace.is_none() {
            self.grace = Some(now + GRACE_PERIOD);
            return false;
        }
        is_due
    }
}

fn contains_ignore_case(text: &str, needle: &str) -> bool {
    text.to_ascii_lowercase().contains(needle)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pull() -> (PullTracker, Instant) {
        let now = Instant::now();
        (PullTracker::new(PullOptions::new(10), now), now)
    }

    #[tokio::test(start_paused = true)]
    async fn requests_do_not_exceed_the_capacity() {
        let (mut pull, now) = pull();
        let request = |id, messages| {
            Some(PullRequest {
                id,
                messages,
                max_bytes: None,
            })
        };
        assert_eq!(pull.next_request(14, now), request(0, 10));
        assert_eq!(
            pull.next_request(14, now),
            None,
            "a request for four is too small"
        );
        for _ in 0..9 {
            pull.on_message(now);
        }
        assert_eq!(pull.next_request(14, now), request(1, 10));
        assert_eq!(
            pull.next_request(100, now),
            None,
            "at most two requests are open"
        );
        assert_eq!(pull.requested(), 11);
        for _ in 0..11 {
            pull.on_message(now);
        }
        assert_eq!(
            pull.next_request(3, now),
            request(2, 3),
            "a small request is sent if no other is open"
        );
        assert_eq!(pull.next_request(0, now), None);
    }

    #[tokio::test(start_paused = true)]
    async fn request_ends_when_its_bytes_are_used_up() {
        let (mut pull, now) = pull();
        pull.set_room(Room {
            total_bytes: 2000,
            held_bytes: 0,
            max_payload: 2000,
            max_request_bytes: usize::MAX,
        });
        let next = |pull: &mut PullTracker| {
            let request = pull.next_request(10, now).unwrap();
            (request.messages, request.max_bytes)
        };
        assert_eq!(next(&mut pull), (10, Some(1000)));
        for _ in 0..4 {
            pull.on_bytes(250);
            pull.on_message(now);
        }
        assert_eq!(next(&mut pull), (10, Some(1000)));
        let text = "Message Size Exceeds MaxBytes";
        let action = pull.on_status(Some(1), 409, text, Some(10), now);
        assert_eq!(action, StatusAction::Continue);
        assert_eq!(next(&mut pull), (1, None));
    }

    #[tokio::test(start_paused = true)]
    async fn expired_request_frees_its_capacity() {
        let (mut pull, now) = pull();
        pull.next_request(20, now);
        pull.next_request(20, now);
        pull.on_message(now);
        // The message was subtracted from the first request, but the server had served the second.
        let action = pull.on_status(Some(0), 408, "Request Timeout", Some(10), now);
        assert_eq!((action, pull.requested()), (StatusAction::Continue, 9));
        let action = pull.on_status(Some(1), 408, "Request Timeout", None, now);
        assert_eq!((action, pull.requested()), (StatusAction::Continue, 0));
        assert_eq!(pull.heartbeat_deadline(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn clock_jump_gets_a_grace_period() {
        let (mut pull, now) = pull();
        pull.next_request(10, now);
        let later = now + Duration::from_secs(600);
        assert!(!pull.is_silent(later));
        pull.on_message(later);
        assert!(!pull.is_silent(later + Duration::from_secs(12)));
        assert!(!pull.is_silent(later + Duration::from_secs(13)));
        assert_eq!(
            pull.heartbeat_deadline(),
            Some(later + Duration::from_secs(13) + GRACE_PERIOD)
        );
        assert!(pull.is_silent(later + Duration::from_secs(14)));
    }

    #[tokio::test(start_paused = true)]
    async fn missed_heartbeats_are_detected() {
        let (mut pull, mut now) = pull();
        pull.next_request(10, now);
        for _ in 0..4 {
            now += Duration::from_secs(12);
            assert!(!pull.is_silent(now));
            assert_eq!(
                pull.on_status(None, 100, "Idle Heartbeat", None, now),
                StatusAction::Continue
            );
        }
        assert!(!pull.is_silent(now + Duration::from_secs(13)));
        assert!(pull.is_silent(now + Duration::from_secs(14)));
        assert!(
            pull.next_request(10, now).is_some(),
            "the previous request has expired"
        );
    }

    #[test]
    fn error_statuses_map_to_actions() {
        let now = Instant::now();
        let action = |code, text| {
            let mut pull = PullTracker::new(PullOptions::new(10), now);
            pull.next_request(10, now);
            pull.on_status(Some(0), code, text, None, now)
        };
        let is_fail = |action| matches!(action, StatusAction::Fail(..));
        let is_rebind = |action| matches!(action, StatusAction::Rebind(..));
        assert!(is_rebind(action(409, "Exceeded MaxRequestBatch of 5")));
        assert!(is_fail(action(409, "Consumer is push based")));
        assert!(is_fail(action(400, "Bad Request")));
        assert!(is_rebind(action(409, "Exceeded MaxWaiting")));
        assert!(is_rebind(action(409, "Consumer Deleted")));
        assert!(is_rebind(action(503, "")));
        assert_eq!(action(409, "Leadership Change"), StatusAction::Continue);
        assert_eq!(action(409, "Server Shutdown"), StatusAction::Continue);
    }
}
