//! The alarm `messages_dropped`, for every part of the gateway.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;
use weida_engine::DropCause;
use weida_engine::metrics::{LossCause, LossCounts};

use super::timers::is_recent;
use super::{Alarm, AlarmCode, alarm};
use crate::monitor::losses::Loss;

/// The losses of each part since its alarm was raised, by name. A route and a listener of the same
/// name share an alarm.
#[derive(Debug, Default)]
pub(super) struct RecentLosses(BTreeMap<Arc<str>, PartLosses>);

#[derive(Debug)]
struct PartLosses {
    counts: LossCounts,
    is_route: bool,
    last_at: Instant,
}

impl RecentLosses {
    /// Adds the losses of one sample, and returns the active alarms.
    pub(super) fn sample(&mut self, losses: &[Loss], now: Instant) -> Vec<Alarm> {
        let code = AlarmCode::MessagesDropped;
        self.0.retain(|_, part| is_recent(code, part.last_at, now));
        for loss in losses {
            // Requests have the alarm `requests_failed`.
            if loss.cause.is_expected() || loss.are_requests {
                continue;
            }
            let part = self.0.entry(Arc::clone(&loss.part.name));
            let part = part.or_insert_with(|| PartLosses {
                counts: LossCounts::default(),
                is_route: loss.part.is_route(),
                last_at: now,
            });
            part.counts.add(loss.cause, loss.messages);
            part.last_at = now;
        }
        let alarms = self.0.iter().map(|(name, part)| part.alarm(name));
        alarms.collect()
    }
}

impl PartLosses {
    /// Returns the alarm, with the remedy for the most frequent cause.
    fn alarm(&self, name: &str) -> Alarm {
        let causes = self.counts.iter();
        let causes = causes.map(|(cause, count)| format!("{count} ({})", cause.as_str()));
        let message = format!("dropped messages: {}", Vec::from_iter(causes).join(", "));
        let raised = alarm(AlarmCode::MessagesDropped, name, message);
        let most = self.counts.iter().max_by_key(|(_, count)| *count);
        let most = most.map(|(cause, _)| cause);
        let remedy = if self.is_route {
            most.and_then(remedy_for_route)
        } else {
            // The table's remedy is only for routes.
            Some(most.map_or("", remedy_for_other_part))
        };
        match remedy {
            Some(remedy) => raised.with_remedy(remedy),
            None => raised,
        }
    }
}

const fn remedy_for_route(cause: LossCause) -> Option<&'static str> {
    Some(match cause {
        LossCause::Dropped(DropCause::QueueFull) => {
            "Speed up the destination, or send less. To keep what it cannot take yet, set \
             `overflow = \"spill\"` on the route."
        }
        LossCause::Dropped(DropCause::Expired) => {
            "Bring the destination back, or speed it up. QoS 0 may wait for only a minute; \
             to keep it, set `overflow = \"spill\"` on the route. If the route has a \
             `timeout` that is too short, raise it."
        }
        LossCause::Dropped(DropCause::TooLarge) => {
            "Raise the size limit that `weida-gateway tap {route}` names, or send smaller messages. \
             The route's own limit is `max_message_bytes`."
        }
        LossCause::Dropped(DropCause::StoreFull) => {
            "Let the backlog drain, or raise `store.max_bytes` and reload. Messages without an \
             acknowledgement, such as QoS 0, get half of the route's room."
        }
        LossCause::DeadLetterEvicted => AlarmCode::DeadLettersEvicted.kind().remedy,
        _ => return None,
    })
}

const fn remedy_for_other_part(cause: LossCause) -> &'static str {
    match cause {
        LossCause::Dropped(DropCause::QueueFull) => {
            "Make the receiver read faster, or send it less."
        }
        LossCause::Dropped(DropCause::Expired) => AlarmCode::QueueTimeout.kind().remedy,
        LossCause::Dropped(DropCause::TooLarge) => {
            "Raise the subscriber's Maximum Packet Size, or send smaller messages."
        }
        LossCause::SessionEnded => {
            "Repeat the messages that still apply. Give the client a longer session expiry, or, if \
             its session had to give way, raise the limit that `sessions_evicted` names."
        }
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_route_gets_advice_about_routes() {
        for cause in LossCause::all() {
            let mut counts = LossCounts::default();
            counts.add(cause, 1);
            let [route, listener] = [true, false].map(|is_route| {
                let losses = PartLosses {
                    counts,
                    is_route,
                    last_at: Instant::now(),
                };
                losses.alarm("up").remedy
            });
            let spool_helps = [DropCause::QueueFull, DropCause::Expired].map(LossCause::from);
            assert_eq!(
                route.contains("spill"),
                spool_helps.contains(&cause),
                "{cause:?}"
            );
            assert!(!listener.contains("spill") && !listener.contains("tap"));
        }
    }
}
