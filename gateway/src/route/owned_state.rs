//! Describes the state that belongs to a route ID, for alarms and commands.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weida_engine::adapter::{PEER_WRITER_PREFIX, RETURN_SUFFIX};

use crate::hints;
use crate::plan::{DEAD_LETTER_SUFFIX, REPLY_SUFFIX, SUMMARY_SUFFIX, TOTALS_SUFFIX};

/// The state that belongs to one route ID.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct OwnedState {
    /// Route ID. For a weida queue, `queue:PATH` or `subscriptions:PATH`.
    pub(crate) route: String,
    /// Number of spooled messages and dead letters.
    pub(crate) messages: u64,
    /// The source's stored positions, and its objects with default names at brokers.
    pub(crate) source_state: Vec<String>,
}

impl OwnedState {
    /// Returns whether the owner is a weida queue.
    pub(crate) fn is_queue(&self) -> bool {
        Self::is_queue_id(&self.route)
    }

    /// Returns whether `id` is that of a weida queue. A route's ID cannot contain a colon.
    pub(crate) fn is_queue_id(id: &str) -> bool {
        id.contains(':')
    }

    /// Returns the change to the configuration that gives the state an owner.
    pub(crate) fn how_to_keep(&self) -> String {
        if self.is_queue() {
            return "configure the queue again".to_owned();
        }
        let id = &self.route;
        if id.starts_with(PEER_WRITER_PREFIX) {
            return "let a route write to its path or subscribe there, and name the path in the \
                    `publish` of an ACL rule"
                .to_owned();
        }
        let mut advice = format!("add `id = {id:?}` to its route");
        for suffix in [
            DEAD_LETTER_SUFFIX,
            REPLY_SUFFIX,
            SUMMARY_SUFFIX,
            TOTALS_SUFFIX,
            RETURN_SUFFIX,
        ] {
            if let Some(origin) = id.strip_suffix(suffix) {
                advice += &format!(" (or `id = {origin:?}` to the route that it was derived from)");
            }
        }
        advice
    }

    /// Returns the text of the alarm for an ID that no route has.
    pub(crate) fn orphan_alarm(&self) -> String {
        let id = hints::word(&self.route);
        let keep = self.how_to_keep();
        let mut text = format!("state without a route: {self}; to take it back, {keep}");
        if self.messages > 0 {
            let target = if self.is_queue() { "/PATH" } else { "ROUTE" };
            let command = hints::command(&format!("spool move {id} --to {target}"));
            text += &format!(", or run `{command}`");
        }
        text += &format!("; to delete it, run `{}`", self.discard_command());
        if !self.source_state.is_empty() {
            text += " after deleting any listed object at its broker";
        }
        text
    }

    /// Returns the text of the alarm for objects that a running route no longer reads.
    pub(crate) fn left_behind_alarm(&self) -> String {
        let discard = self.discard_command();
        format!(
            "the route no longer reads {self}; to read it again, restore the route's `from`; to end \
             this alarm, delete it at the broker and run `{discard}`, which keeps the route's messages"
        )
    }

    fn discard_command(&self) -> String {
        hints::command(&format!("spool discard {}", hints::word(&self.route)))
    }
}

impl fmt::Display for OwnedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = self.source_state.clone();
        if self.messages > 0 {
            parts.insert(0, format!("{} stored messages", self.messages));
        }
        f.write_str(&parts.join(", "))
    }
}
