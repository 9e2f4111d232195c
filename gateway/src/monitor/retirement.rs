//! Retires the gateway, and lists the messages that deleting it would leave behind.

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::info;
use utoipa::ToSchema;
use weida_engine::adapter::Retirement;

use super::GatewayState;
use crate::hints;
use crate::route::registry::RouteRegistry;
use crate::route::writers_first;

/// The progress of a retirement.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct RetirementStatus {
    pub(crate) state: RetirementState,
    /// The work that is left. Empty unless `state` is `retiring`.
    pub(crate) remaining: Vec<RemainingWork>,
}

/// `serving` before a retirement, `retiring` while work is left, and otherwise `retired`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum RetirementState {
    Serving,
    Retiring,
    Retired,
}

/// One reason why the gateway cannot be deleted yet.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct RemainingWork {
    /// The route, broker, queue or listener, for example `route up`.
    pub(crate) subject: String,
    /// A description of the work.
    pub(crate) reason: String,
}

impl GatewayState {
    /// Begins the retirement. Returns false if the routes are not running.
    pub(crate) fn retire(&self) -> bool {
        let Some(registry) = self.started_registry() else {
            return false;
        };
        info!(code = "LIF033", "retiring");
        // This comes first, so that a concurrent reload retires the routes that it adds.
        registry.process().shared::<Retirement>().begin();
        for route in registry.active().all() {
            route.retire();
        }
        true
    }

    /// Returns whether the retirement has begun.
    pub(crate) fn is_retiring(&self) -> bool {
        self.started_registry()
            .is_some_and(|registry| registry.process().shared::<Retirement>().has_begun())
    }

    pub(crate) fn retirement(&self) -> RetirementStatus {
        let mut status = RetirementStatus {
            state: RetirementState::Serving,
            remaining: Vec::new(),
        };
        if self.is_retiring()
            && let Some(registry) = self.started_registry()
        {
            status.remaining = self.remaining_work(&registry);
            status.state = if status.remaining.is_empty() {
                RetirementState::Retired
            } else {
                RetirementState::Retiring
            };
        }
        status
    }

    /// Looks at each place in the order in which a message passes them, so that it misses no
    /// message that moves on meanwhile.
    fn remaining_work(&self, registry: &RouteRegistry) -> Vec<RemainingWork> {
        let mut remaining = Vec::new();
        let mut add = |subject, reason| remaining.push(RemainingWork { subject, reason });
        for (subject, reason) in registry.process().shared::<Retirement>().remaining() {
            add(subject, reason.to_owned());
        }
        for orphan in registry.owned_state(false) {
            add(format!("route {}", orphan.route), orphan.orphan_alarm());
        }
        for route in writers_first(&[registry.active().all(), &registry.draining()].concat()) {
            let subject = format!("route {}", route.name());
            let messages = route.engine().undelivered();
            if messages > 0 {
                let (_, cause) = route.state(Instant::now());
                let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
                let reason = format!("{messages} messages are not delivered{cause}");
                add(subject.clone(), reason);
            }
            let summaries = route.pending_summaries();
            if summaries > 0 {
                add(
                    subject.clone(),
                    format!("{summaries} summaries are not delivered"),
                );
            }
            let dead_letters = route.dead_letters().map_or(0, |queue| queue.size().0);
            if dead_letters > 0 {
                let reason = format!(
                    "{dead_letters} dead letters are stored; replay or discard those that `{}` shows",
                    hints::command(&format!(
                        "routes dead list {}",
                        hints::word(route.name().as_str())
                    ))
                );
                add(subject, reason);
            }
        }
        for queue in self
            .queues()
            .all()
            .iter()
            .flat_map(|queue| queue.describe())
        {
            let messages = queue.messages;
            if messages == 0 {
                continue;
            }
            let reason = if queue.consumers > 0 {
                format!("{messages} messages are not acknowledged yet")
            } else {
                format!(
                    "{messages} messages wait for a consumer; connect one, or delete them with `{}`",
                    hints::command(&format!("queues purge {}", hints::word(&queue.path)))
                )
            };
            add(format!("queue {}", queue.path), reason);
        }
        for component in self.components().iter() {
            let sessions = component.handle.sessions();
            let messages: usize = sessions.iter().map(|session| session.load.queued).sum();
            if messages > 0 {
                let reason = format!(
                    "{messages} messages are queued for clients; wait for those, or delete their \
                     sessions with `{}`",
                    hints::command("sessions end NUMBER --purge")
                );
                add(format!("{} sessions", component.name), reason);
            }
        }
        remaining
    }
}
