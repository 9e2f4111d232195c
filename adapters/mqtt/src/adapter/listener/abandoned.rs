//! Reports the sessions that hold messages for a client that may never return.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;
use weida_engine::adapter::{Incident, IncidentKind};
use weida_engine::{Reason, Untrusted};

use crate::broker::session::{AbsentSession, SessionTable};

/// Returns an incident for each listener that has such sessions. It names the longest absent.
pub(super) fn incidents(sessions: &SessionTable) -> impl Iterator<Item = Incident> {
    let now = Instant::now();
    let mut by_listener = BTreeMap::<Arc<str>, Vec<_>>::new();
    for absence in sessions.long_absences() {
        let mut outbound = absence.session.outbound();
        outbound.drop_expired(now);
        let (messages, _) = outbound.backlog();
        drop(outbound);
        if messages > 0
            && let Some(login) = absence.session.login()
        {
            let listener = Arc::clone(&login.session_ref.listener);
            by_listener
                .entry(listener)
                .or_default()
                .push((absence, messages));
        }
    }
    by_listener.into_iter().filter_map(|(listener, absences)| {
        let (longest, messages) = absences
            .iter()
            .max_by_key(|(absence, _)| absence.duration)?;
        Some(Incident {
            kind: IncidentKind::SessionAbandoned,
            subject: listener,
            message: describe(longest, *messages, absences.len()),
            // The alarm lasts while this changes.
            count: longest.duration.as_secs(),
        })
    })
}

fn describe(absence: &AbsentSession, messages: usize, sessions: usize) -> Reason {
    let id = Untrusted(&absence.session.key().client_id);
    let days = absence.duration.as_secs() / 86_400;
    let mut text =
        format!("client {id:?} has been absent for {days} days, with {messages} queued messages");
    let number = absence.session.number();
    let mut remedy = format!(
        "If the client will not return, delete its session with `weida-gateway sessions end \
         {number} --purge`."
    );
    if sessions > 1 {
        text.push_str(&format!("; {sessions} sessions are affected"));
        remedy.push_str(" `weida-gateway sessions --absent 7d` lists the others.");
    }
    Reason::from(text).with_remedy(remedy)
}
