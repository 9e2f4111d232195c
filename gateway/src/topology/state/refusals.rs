//! Who was told no lately: one line for each, with a count where somebody is told the same again and again. [gateway 5, 10]

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_bridge::TurnedAway;

/// Refusals remembered.
const MAX_LINES: usize = 10_000;
/// The same within this time is one line.
const FOLD: Duration = Duration::from_secs(60);
/// Newest lines among which the same one is looked for.
const FOLD_AMONG: usize = 64;

/// A rejected client operation. Repeats share one entry.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct RefusalLine {
    /// Sequence number.
    pub id: u64,
    /// Time of the first occurrence.
    pub at: String,
    /// Listener name.
    pub listener: String,
    /// `connect`, `publish`, `subscribe`.
    pub op: String,
    /// Why the operation was rejected.
    pub cause: String,
    /// Authenticated principal. Absent if the client did not authenticate.
    pub principal: Option<String>,
    /// Client ID as sent by the client. Not authenticated.
    pub unproved_id: Option<String>,
    /// Remote address of the client.
    pub address: Option<String>,
    /// Topic, filter or path.
    pub name: Option<String>,
    /// Reason code sent to the client.
    pub answer: Option<String>,
    /// Number of occurrences within a minute.
    pub count: u64,
    #[serde(skip)]
    since: Option<Instant>,
}

/// Longest text of others that a line keeps.
const MAX_TEXT: usize = 256;

fn short(text: &str) -> String {
    text.chars().take(MAX_TEXT).collect()
}

/// The newest refusals.
#[derive(Debug, Default)]
pub struct RefusalLog(Mutex<Ring>);

#[derive(Debug, Default)]
struct Ring {
    next: u64,
    lines: VecDeque<RefusalLine>,
}

impl RefusalLog {
    /// Remembers one. The line comes back when it is a new one.
    pub fn note(&self, refused: &TurnedAway, now: Instant) -> Option<RefusalLine> {
        let foreign_id = refused.foreign_id.as_deref().map(short);
        let name = refused.name.as_deref().map(short);
        let mut ring = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let same = |line: &&mut RefusalLine| {
            line.since.is_some_and(|since| now < since + FOLD)
                && *line.listener == *refused.listener
                && line.op == refused.op.as_str()
                && line.cause == refused.cause
                && line.principal == refused.principal
                && line.unproved_id == foreign_id
                && line.name == name
        };
        if let Some(line) = ring.lines.iter_mut().rev().take(FOLD_AMONG).find(same) {
            line.count += 1;
            return None;
        }
        ring.next += 1;
        let line = RefusalLine {
            id: ring.next,
            at: humantime::format_rfc3339_millis(SystemTime::now()).to_string(),
            listener: refused.listener.to_string(),
            op: refused.op.as_str().to_owned(),
            cause: refused.cause.to_owned(),
            principal: refused.principal.clone(),
            unproved_id: foreign_id,
            address: refused.address.clone(),
            name,
            answer: refused.answer.clone(),
            count: 1,
            since: Some(now),
        };
        if ring.lines.len() == MAX_LINES {
            ring.lines.pop_front();
        }
        ring.lines.push_back(line.clone());
        Some(line)
    }

    /// Listeners at which somebody was told this in the last minute.
    #[must_use]
    pub fn lately(&self, cause: &str, now: Instant) -> Vec<String> {
        let ring = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_new = |line: &&RefusalLine| line.since.is_some_and(|since| now < since + FOLD);
        let lines = ring.lines.iter().rev().take_while(is_new);
        let mut found: Vec<_> = lines
            .filter(|line| line.cause == cause)
            .map(|line| line.listener.clone())
            .collect();
        found.sort_unstable();
        found.dedup();
        found
    }

    /// Newest first, from below this id on.
    #[must_use]
    pub fn before(&self, id: u64, most: usize) -> Vec<RefusalLine> {
        let ring = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let lines = ring.lines.iter().rev().filter(|line| line.id < id);
        lines.take(most).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use weida_bridge::metrics::RefusedOp;

    use super::*;

    fn refused(id: &str) -> TurnedAway {
        TurnedAway {
            foreign_id: Some(id.to_owned()),
            ..TurnedAway::new("devices", RefusedOp::Connect, "not_authorized")
        }
    }

    #[tokio::test(start_paused = true)]
    async fn gateway_5_the_same_refusal_is_one_line_a_minute() {
        let (log, now) = (RefusalLog::default(), Instant::now());
        assert!(log.note(&refused("a"), now).is_some());
        assert!(log.note(&refused("b"), now).is_some());
        assert!(log.note(&refused("a"), now + FOLD / 2).is_none());
        assert!(log.note(&refused("a"), now + FOLD).is_some());
        let lines = log.before(u64::MAX, 10);
        let counts: Vec<_> = lines.iter().map(|line| (line.id, line.count)).collect();
        assert_eq!(counts, [(3, 1), (2, 1), (1, 2)]);
        assert_eq!(log.before(3, 1)[0].id, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn gateway_10_the_refusal_ring_is_bounded() {
        let (log, now) = (RefusalLog::default(), Instant::now());
        for number in 0..MAX_LINES + 5 {
            log.note(&refused(&number.to_string()), now);
        }
        assert_eq!(log.before(u64::MAX, usize::MAX).len(), MAX_LINES);
    }
}
