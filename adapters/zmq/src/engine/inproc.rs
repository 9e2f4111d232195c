//! Connections inside a context: no octets, the same rules. [zmq 1.3]

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{EndpointState, Phase, Shared, Turn, cut, is_lingering, lingers};
use crate::context::{ContextInner, lock};
use crate::core::pipe::{Control, Ending};
use crate::core::{AttachError, NewPeer, PeerKey, Take};
use crate::error::Error;
use crate::message::PeerInfo;
use crate::monitor::EventKind;
use crate::zmtp::{Command, Violation};

/// Wait before a peer without a place is tried again.
const RETRY: Duration = Duration::from_millis(100);

/// Who is bound to a name.
#[derive(Debug, Clone)]
pub(crate) struct Binding {
    shared: Weak<Shared>,
    phase: watch::Receiver<Phase>,
}

impl Binding {
    fn is_live(&self) -> bool {
        self.shared.strong_count() > 0 && matches!(*self.phase.borrow(), Phase::Open)
    }
}

/// Binds a name.
pub(crate) fn bind(
    shared: &Arc<Shared>,
    name: &str,
    phase: watch::Receiver<Phase>,
) -> Result<(), Error> {
    let mut names = lock(&shared.context.inproc);
    if names.get(name).is_some_and(Binding::is_live) {
        return Err(Error::AddrInUse {
            endpoint: format!("inproc://{name}"),
        });
    }
    names.insert(
        name.to_owned(),
        Binding {
            shared: Arc::downgrade(shared),
            phase,
        },
    );
    drop(names);
    shared.context.inproc_changed.notify_waiters();
    Ok(())
}

/// Whether somebody is bound to an `inproc://` endpoint.
pub(crate) fn is_bound(context: &ContextInner, endpoint: &str) -> bool {
    let name = endpoint.strip_prefix("inproc://").unwrap_or(endpoint);
    lock(&context.inproc)
        .get(name)
        .is_some_and(Binding::is_live)
}

/// Gives a name back.
pub(crate) fn unbind(shared: &Arc<Shared>, name: &str) {
    let mut names = lock(&shared.context.inproc);
    if names
        .get(name)
        .is_some_and(|binding| binding.shared.ptr_eq(&Arc::downgrade(shared)))
    {
        names.remove(name);
    }
}

/// Connects a pipe to whoever is bound to the name, now or later, again and again.
pub(crate) async fn run(
    shared: Arc<Shared>,
    pipe: u64,
    name: String,
    mut phase: watch::Receiver<Phase>,
) {
    let endpoint = format!("inproc://{name}");
    loop {
        let Some(binding) = find(&shared, pipe, &name, &phase).await else {
            break;
        };
        let Some(other) = binding.shared.upgrade() else {
            continue;
        };
        if !shared.kind.accepts(other.kind) {
            let reason = Violation::IncompatibleSocketType {
                ours: shared.kind,
                theirs: other.kind,
            }
            .to_string();
            shared.emit(
                EventKind::HandshakeFailedProtocol,
                &endpoint,
                0,
                reason.clone(),
            );
            lock(&shared.core).drop_pipe(pipe);
            shared.set_refused(pipe, reason);
            drop(other);
            lingers(&mut phase).await;
            break;
        }
        match pair(&shared, pipe, &other, &endpoint) {
            Ok(((here, of_other), (there, of_us))) => {
                shared.set_state(pipe, EndpointState::Active);
                let both = |kind| {
                    shared.emit_peer(kind, &endpoint, 0, "", Some(Arc::clone(&of_other)));
                    other.emit_peer(kind, &endpoint, 0, "", Some(Arc::clone(&of_us)));
                };
                shared.emit(EventKind::Connected, &endpoint, 0, "");
                other.emit(EventKind::Accepted, &endpoint, 0, "");
                both(EventKind::HandshakeSucceeded);
                let a = Side {
                    shared: &shared,
                    key: here,
                    phase: phase.clone(),
                };
                let b = Side {
                    shared: &other,
                    key: there,
                    phase: binding.phase.clone(),
                };
                let refused = tokio::select! {
                    biased;
                    () = cut(phase.clone()) => None,
                    () = cut(binding.phase.clone()) => None,
                    end = a.pour(&b) => end.map(Refusal::ByUs),
                    end = b.pour(&a) => end.map(Refusal::ByPeer),
                };
                lock(&shared.core).detach(here, 0);
                lock(&other.core).detach(there, 0);
                both(EventKind::Disconnected);
                if let Some(refusal) = refused {
                    lock(&shared.core).drop_pipe(pipe);
                    match refusal {
                        Refusal::ByPeer(reason) => {
                            shared.emit(EventKind::PeerError, &endpoint, 0, reason.clone());
                            shared.set_refused(pipe, reason);
                        }
                        Refusal::ByUs(reason) => {
                            other.emit(EventKind::PeerError, &endpoint, 0, reason.clone());
                            shared.set_state(pipe, EndpointState::Failed { reason });
                        }
                    }
                    drop(other);
                    lingers(&mut phase).await;
                    break;
                }
            }
            Err(_) => {
                drop(other);
                tokio::select! {
                    () = lingers(&mut phase) => {}
                    () = sleep(RETRY) => {}
                }
            }
        }
        if is_lingering(&phase) && !lock(&shared.core).has_pending(pipe) {
            break;
        }
    }
    lock(&shared.core).drop_pipe(pipe);
}

/// Waits until somebody is bound; `None` when the endpoint is left first.
async fn find(
    shared: &Arc<Shared>,
    pipe: u64,
    name: &str,
    phase: &watch::Receiver<Phase>,
) -> Option<Binding> {
    let mut leaving = phase.clone();
    loop {
        let changed = shared.context.inproc_changed.notified();
        tokio::pin!(changed);
        changed.as_mut().enable();
        if let Some(binding) = lock(&shared.context.inproc).get(name)
            && binding.is_live()
        {
            return Some(binding.clone());
        }
        if is_lingering(phase) {
            if !lock(&shared.core).has_pending(pipe) {
                return None;
            }
            tokio::select! {
                () = cut(phase.clone()) => return None,
                () = changed => {}
            }
        } else {
            tokio::select! {
                () = lingers(&mut leaving) => {}
                () = changed => {}
            }
        }
    }
}

/// A refusal and its reason, as seen by the connecting socket.
enum Refusal {
    ByUs(String),
    ByPeer(String),
}

type Attached = (PeerKey, Arc<PeerInfo>);

fn pair(
    shared: &Arc<Shared>,
    pipe: u64,
    other: &Arc<Shared>,
    endpoint: &str,
) -> Result<(Attached, Attached), AttachError> {
    let there = lock(&other.core).attach(new_peer(None, shared, endpoint))?;
    let here = lock(&shared.core).attach(new_peer(Some(pipe), other, endpoint));
    match here {
        Ok(here) => {
            lock(&shared.core).bound(here.0, other.options.max_message_bytes);
            lock(&other.core).bound(there.0, shared.options.max_message_bytes);
            Ok((here, there))
        }
        Err(error) => {
            lock(&other.core).detach(there.0, 0);
            Err(error)
        }
    }
}

/// What one side learns about the other.
fn new_peer(pipe: Option<u64>, of: &Shared, endpoint: &str) -> NewPeer {
    let routing_id = match &of.options.routing_id {
        Some(id) if of.kind.has_identity() => id.clone(),
        _ => Bytes::new(),
    };
    let info = PeerInfo {
        connection: 0,
        socket_type: Some(of.kind),
        routing_id,
        user_id: None,
        curve_key: None,
        remote_address: None,
        metadata: of.options.metadata.clone(),
        endpoint: endpoint.to_owned(),
        speaks_3_1: true,
    };
    NewPeer {
        pipe,
        info,
        spare_id: rand::random(),
    }
}

struct Side<'a> {
    shared: &'a Arc<Shared>,
    key: PeerKey,
    phase: watch::Receiver<Phase>,
}

impl Side<'_> {
    /// Moves everything this side sends into the other side, until this side is done. What comes back is the reason
    /// for which this side was refused by the other, or the other by this one.
    async fn pour(&self, other: &Self) -> Option<String> {
        let bells = lock(&self.shared.core).bells(self.key)?;
        let theirs = lock(&other.shared.core).bells(other.key)?;
        let mut control = Vec::new();
        let mut batch = VecDeque::new();
        let mut queue = VecDeque::new();
        let mut phase = self.phase.clone();
        let turn = Turn::default();
        loop {
            let room = lock(&other.shared.core).room(other.key);
            if room == 0 {
                tokio::select! {
                    () = theirs.reader.notified() => {}
                    () = bells.ended.notified() => {}
                }
            }
            let taken = lock(&self.shared.core).take_out(self.key, &mut control, &mut batch, room);
            match taken {
                Take::Some => {}
                // Nothing fits: the loop waits above.
                Take::Idle if room == 0 => continue,
                Take::Idle if is_lingering(&phase) => return None,
                Take::Idle => {
                    tokio::select! {
                        () = bells.writer.notified() => {}
                        () = lingers(&mut phase) => {}
                    }
                    continue;
                }
                Take::End(Ending::Refuse { reason, .. }) => {
                    self.shared
                        .emit(EventKind::PeerRefused, "inproc", 0, reason.clone());
                    return Some(reason);
                }
                Take::End(Ending::Close) | Take::Stale | Take::Lent => return None,
            }
            for item in control.drain(..) {
                match item {
                    Control::Message(frames) => queue.push_back(frames),
                    // Nobody writes octets here.
                    Control::Rest(_) => {}
                    Control::Command(command) => {
                        if let Err(violation) = self.tell(other, command) {
                            other.shared.emit(
                                EventKind::PeerViolation,
                                "inproc",
                                0,
                                violation.to_string(),
                            );
                            return None;
                        }
                    }
                }
            }
            queue.append(&mut batch);
            // Sent before anybody knew who would be here, or to many at once.
            let most = other.shared.options.max_message_bytes;
            let large = queue.iter().position(|it| it.bytes() as u64 > most);
            let lost = large.map(|at| queue.split_off(at));
            loop {
                match lock(&other.shared.core).deliver(other.key, &mut queue) {
                    Ok(true) => break,
                    Ok(false) => {}
                    Err(violation) => {
                        other.shared.emit(
                            EventKind::PeerViolation,
                            "inproc",
                            0,
                            violation.to_string(),
                        );
                        return None;
                    }
                }
                theirs.reader.notified().await;
            }
            if let Some(lost) = lost {
                let too_large = Violation::TooLarge {
                    got_bytes: lost.front().map_or(0, |it| it.bytes() as u64),
                    max_bytes: most,
                };
                let too_large = too_large.to_string();
                let theirs = &other.shared;
                theirs.emit(EventKind::PeerViolation, "inproc", 0, too_large);
                lock(&self.shared.core).counters.lost_in_flight += lost.len() as u64;
                return None;
            }
            turn.step().await;
        }
    }

    fn tell(&self, other: &Self, command: Command) -> Result<(), Violation> {
        lock(&other.shared.core)
            .command(other.key, command)
            .map(|_| ())
    }
}
