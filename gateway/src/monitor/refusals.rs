//! The recent refusals of each listener, and the alarm for one that refuses everyone.
//!
//! The numbers come from `listener_refused_total`, which every listener keeps. A [`Rejection`] adds
//! an exact reason or an example, and tells which connected clients have been refused.

mod causes;
mod history;
#[cfg(test)]
mod tests;

use std::cell::LazyCell;
use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use weida_engine::adapter::{AnyEnd, RoleKind};
use weida_engine::metrics::{LISTENER_REFUSED, RefusedCause, RefusedOp, label};
use weida_engine::{DropCause, Reason, Rejection};

pub(crate) use self::history::RecentRefusals;
use self::history::{RefusalHistory, Sample};
use super::alarms::{Alarm, AlarmCode, alarm};
use super::{BoundAddress, GatewayState};
use crate::route::RouteHandle;

/// The history of each listener that has refused something.
#[derive(Debug, Default)]
pub(super) struct Refusals(Mutex<HashMap<Arc<str>, RefusalHistory>>);

impl Refusals {
    pub(super) fn record(&self, rejection: &Rejection, now: Instant) {
        let mut all = self.0.lock();
        let history = all.entry(Arc::clone(&rejection.listener)).or_default();
        history.record(rejection, now);
    }
}

impl GatewayState {
    /// Returns what a listener has refused in the last ten minutes, the commonest cause first.
    pub(crate) fn recent_refusals(&self, listener: &str) -> Vec<RecentRefusals> {
        let all = self.refusals.0.lock();
        let history = all.get(listener);
        history.map_or_else(Vec::new, |history| history.recent(Instant::now()))
    }

    /// Samples the listeners, and returns an alarm for each that refuses everyone.
    pub(super) fn sample_refusals(&self, now: Instant) -> Vec<Alarm> {
        let listeners = self.bound_addresses();
        let is_configured = |name: &Arc<str>| listeners.iter().any(|bound| bound.name == *name);
        self.refusals.0.lock().retain(|name, _| is_configured(name));
        let sessions = LazyCell::new(|| self.sessions());
        let mut alarms = Vec::new();
        for (index, listener) in listeners.iter().enumerate() {
            // A listener can have several addresses.
            if index > 0 && listeners[index - 1].name == listener.name {
                continue;
            }
            let totals = self.refusal_totals(&listener.name);
            if totals.is_empty() {
                continue;
            }
            let sample = Sample {
                totals,
                served: self.messages_served(listener),
                generation: self.reloads().generation(),
            };
            let needs_clients = self.with_history(listener, |history| {
                history.sample(&sample, now);
                history.needs_clients(now)
            });
            if needs_clients {
                // This asks the components, which may hold their locks while they record.
                let clients = Vec::from_iter(sessions.iter().filter(|session| {
                    session.connected && session.listener.as_deref() == Some(&listener.name)
                }));
                self.with_history(listener, |history| history.review_clients(&clients, now));
            }
            let cause: Option<Reason> = self.with_history(listener, |history| history.lockout(now));
            alarms
                .extend(cause.map(|cause| alarm(AlarmCode::ClientsRefused, &listener.name, cause)));
        }
        alarms
    }

    fn with_history<T>(
        &self,
        listener: &BoundAddress,
        update: impl FnOnce(&mut RefusalHistory) -> T,
    ) -> T {
        let mut all = self.refusals.0.lock();
        update(all.entry(Arc::clone(&listener.name)).or_default())
    }

    /// Returns a listener's counters of refusals that are not zero.
    fn refusal_totals(&self, listener: &str) -> Vec<(RefusedOp, RefusedCause, u64)> {
        let scope = self.metrics.with_label(label::LISTENER, listener);
        let series = scope.values(&LISTENER_REFUSED).into_iter();
        let totals = series.filter_map(|(labels, total)| match &labels[..] {
            [.., (_, op), (_, cause)] if total > 0.0 => {
                let op = RefusedOp::ALL.iter().find(|known| known.as_str() == op)?;
                Some((*op, causes::parse(cause)?, total as u64))
            }
            _ => None,
        });
        totals.collect()
    }

    /// Returns a number that changes whenever the listener takes or delivers a message.
    fn messages_served(&self, listener: &BoundAddress) -> u64 {
        let components = self.components();
        let mut handles = components.iter().map(|component| &component.handle);
        let own = handles.find_map(|handle| handle.messages_served(&listener.name));
        own.unwrap_or_else(|| {
            let routes = self.routes();
            routes.iter().map(|route| served_by(route, listener)).sum()
        })
    }
}

/// Returns the number of a route's messages that have passed `listener`.
fn served_by(route: &RouteHandle, listener: &BoundAddress) -> u64 {
    let config = route.config();
    // Every weida listener serves all paths.
    let is_at_listener = |end: &AnyEnd, is_served_to_peers: bool| match end.adapter.end_key {
        Some(_) => end.adapter.protocol == listener.protocol && is_served_to_peers,
        None => end.adapter.role == RoleKind::Listener && end.instance == listener.name,
    };
    let address = config.source.address.as_deref();
    let is_own_path = address.is_some_and(|address| address.starts_with('/'));
    let takes_from_peers = is_own_path && config.source.own_path.is_none();
    let counters = route.engine().counters();
    let mut served = 0;
    if (config.from.iter()).any(|from| is_at_listener(from, takes_from_peers)) {
        // A route also counts the messages that the ACL has denied.
        let mut dropped = counters.dropped.iter();
        let denied = dropped.find(|(cause, _)| *cause == DropCause::NotAuthorized);
        served += counters.received - denied.map_or(0, |(_, count)| count.min(counters.received));
    }
    if is_at_listener(&config.to, route.peers() > 0) {
        served += counters.delivered;
    }
    served
}
