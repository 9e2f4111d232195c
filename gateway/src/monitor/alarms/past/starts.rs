//! The record of a start, and of how the run before it ended.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weida_engine::adapter::RoleKind;

use super::{Timestamp, format_timestamp};
use crate::config::Config;

/// The number of starts that are kept.
pub(super) const MAX_STARTS: usize = 20;
/// The most brokers that the note about a new data folder names.
const MAX_BROKERS: usize = 5;

/// A start of the gateway, or a takeover in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StartInfo {
    /// The time of the start.
    pub at: String,
    /// `gateway.name`.
    pub name: String,
    /// The gateway's version.
    pub version: String,
    /// How the run before it ended.
    pub previous_run: PreviousRun,
    /// When that run ended, if it recorded its end.
    pub previous_stop: Option<String>,
    /// The messages that were lost when that run ended.
    pub lost_at_stop: u64,
    /// A description of the start for operators.
    pub message: String,
}

/// The end of the run before a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PreviousRun {
    /// The data folder is new.
    None,
    /// The store has no record of it, for example because it is in memory.
    Unknown,
    /// It was asked to stop, and did so in order.
    Stopped,
    /// It stopped because a part of it failed.
    Failed,
    /// It did not record its end: it was killed, it crashed or its machine did. A backup that was
    /// taken while it ran has no such record either.
    Crashed,
}

/// The end of a run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Stop {
    pub(crate) at: Timestamp,
    /// Whether a failure caused it.
    pub(crate) has_failed: bool,
    /// The messages that the shutdown lost.
    pub(crate) lost: u64,
}

/// The fact that a start has created its data folder.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct NewFolder {
    /// The brokers that may keep messages under the ID of an earlier folder.
    brokers: Vec<String>,
}

impl NewFolder {
    /// Names the brokers from which routes read. With an ID that is not new, the routes take up what
    /// they have left there.
    pub(crate) fn new(config: &Config, is_id_new: bool) -> Self {
        if !is_id_new {
            return Self::default();
        }
        let sources = config.routes.iter().filter_map(|route| route.from.as_ref());
        let brokers = sources.filter(|from| from.adapter.role == RoleKind::Broker);
        let names = BTreeSet::from_iter(brokers.map(|from| from.instance.to_string()));
        Self {
            brokers: names.into_iter().take(MAX_BROKERS).collect(),
        }
    }

    /// Describes the start, and what an earlier folder may have left behind.
    pub(crate) fn message(&self) -> String {
        let mut message = "started with a new data folder".to_owned();
        if !self.brokers.is_empty() {
            message += &format!(
                "; if it replaces an earlier one, that one's sessions, queues or consumers \
                 (`weida-` and its ID) may still collect messages at {}",
                self.brokers.join(", ")
            );
        }
        message
    }
}

/// The stored form of a [`StartInfo`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StartRecord {
    at: Timestamp,
    name: String,
    version: String,
    previous_run: PreviousRun,
    previous_stop: Option<Stop>,
    new_folder: Option<NewFolder>,
    /// The end of this run.
    pub(super) stop: Option<Stop>,
}

impl StartRecord {
    pub(super) fn new(
        name: &str,
        previous: Option<&Self>,
        new_folder: Option<NewFolder>,
        now: Timestamp,
    ) -> Self {
        let previous_run = match previous.map(|previous| previous.stop) {
            Some(Some(stop)) if stop.has_failed => PreviousRun::Failed,
            Some(Some(_)) => PreviousRun::Stopped,
            Some(None) => PreviousRun::Crashed,
            None if new_folder.is_some() => PreviousRun::None,
            None => PreviousRun::Unknown,
        };
        Self {
            at: now,
            name: name.to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            previous_run,
            previous_stop: previous.and_then(|previous| previous.stop),
            new_folder,
            stop: None,
        }
    }

    pub(super) fn info(&self) -> StartInfo {
        let lost_at_stop = self.previous_stop.map_or(0, |stop| stop.lost);
        let message = match self.previous_run {
            PreviousRun::None | PreviousRun::Unknown => "started",
            PreviousRun::Stopped => "started after an orderly stop",
            PreviousRun::Failed => "started after a failure had stopped the previous run",
            PreviousRun::Crashed => {
                "started after a crash, a kill or a power cut (the previous run did not stop in \
                 order), or from a restored backup"
            }
        };
        let new_folder = self.new_folder.as_ref();
        StartInfo {
            at: format_timestamp(self.at),
            name: self.name.clone(),
            version: self.version.clone(),
            previous_run: self.previous_run,
            previous_stop: self.previous_stop.map(|stop| format_timestamp(stop.at)),
            lost_at_stop,
            message: new_folder.map_or_else(|| message.to_owned(), NewFolder::message),
        }
    }
}
