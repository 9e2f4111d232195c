//! The `inproc` transport, which moves messages between the pipes of two sockets without encoding
//! them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::sleep;

use super::standby::routing_id_released;
use super::{
    EndpointPhase, EndpointState, SharedSocket, YieldCounter, is_lingering, linger_expired,
    linger_started,
};
use crate::core::pipe::{CloseAction, Control};
use crate::core::{AttachError, NewPeer, OutboundStatus, PeerKey};
use crate::engine::context::{Binding, ContextInner};
use crate::error::Error;
use crate::message::PeerInfo;
use crate::monitor::EventKind;
use crate::zmtp::Violation;

/// Delay before retrying when the bound socket cannot accept another peer.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Binds a name.
pub(crate) fn bind(
    shared: &Arc<SharedSocket>,
    name: &str,
    phase: watch::Receiver<EndpointPhase>,
) -> Result<(), Error> {
    let mut names = shared.context.inproc.lock();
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

/// Returns whether a socket is bound to an `inproc://` endpoint.
pub(crate) fn is_bound(context: &ContextInner, endpoint: &str) -> bool {
    let name = endpoint.strip_prefix("inproc://").unwrap_or(endpoint);
    context
        .inproc
        .lock()
        .get(name)
        .is_some_and(Binding::is_live)
}

/// Releases a name.
pub(crate) fn unbind(shared: &Arc<SharedSocket>, name: &str) {
    let mut names = shared.context.inproc.lock();
    if names
        .get(name)
        .is_some_and(|binding| binding.shared.ptr_eq(&Arc::downgrade(shared)))
    {
        names.remove(name);
    }
}

/// Connects a pipe to the socket bound to `name`. Waits for the name to be bound, and reconnects.
pub(crate) async fn run(
    shared: Arc<SharedSocket>,
    pipe: u64,
    name: String,
    mut phase: watch::Receiver<EndpointPhase>,
) {
    let endpoint = format!("inproc://{name}");
    loop {
        let Some(binding) = wait_for_binding(&shared, pipe, &name, &phase).await else {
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
            shared.emit(EventKind::HANDSHAKE_FAILED_PROTOCOL, &endpoint, 0, &reason);
            shared.core.lock().drop_pipe(pipe);
            shared.set_refused(pipe, reason);
            drop(other);
            linger_started(&mut phase).await;
            break;
        }
        match attach_both(&shared, pipe, &other, &endpoint) {
            Ok(((local_key, remote_info), (remote_key, local_info))) => {
                shared.set_state(pipe, EndpointState::Active);
                let emit_both = |kind| {
                    shared.emit_peer(kind, &endpoint, 0, "", Some(Arc::clone(&remote_info)));
                    other.emit_peer(kind, &endpoint, 0, "", Some(Arc::clone(&local_info)));
                };
                shared.emit(EventKind::CONNECTED, &endpoint, 0, "");
                other.emit(EventKind::ACCEPTED, &endpoint, 0, "");
                emit_both(EventKind::HANDSHAKE_SUCCEEDED);
                let local = InprocEnd {
                    shared: &shared,
                    key: local_key,
                    phase: phase.clone(),
                };
                let remote = InprocEnd {
                    shared: &other,
                    key: remote_key,
                    phase: binding.phase.clone(),
                };
                let refused = tokio::select! {
                    biased;
                    () = linger_expired(phase.clone()) => None,
                    () = linger_expired(binding.phase.clone()) => None,
                    end = local.forward_to(&remote) => end.map(Refusal::Local),
                    end = remote.forward_to(&local) => end.map(Refusal::Remote),
                };
                shared.core.lock().detach(local_key, 0);
                other.core.lock().detach(remote_key, 0);
                emit_both(EventKind::DISCONNECTED);
                if let Some(refusal) = refused {
                    shared.core.lock().drop_pipe(pipe);
                    match refusal {
                        Refusal::Remote(reason) => {
                            shared.emit(EventKind::PEER_ERROR, &endpoint, 0, &reason);
                            shared.set_refused(pipe, reason);
                        }
                        Refusal::Local(reason) => {
                            other.emit(EventKind::PEER_ERROR, &endpoint, 0, &reason);
                            shared.set_failed(pipe, reason);
                        }
                    }
                    drop(other);
                    linger_started(&mut phase).await;
                    break;
                }
                // If another peer has taken over either routing ID, do not take it back.
                let released = async {
                    routing_id_released(&other, &local_info.routing_id).await;
                    routing_id_released(&shared, &remote_info.routing_id).await;
                };
                tokio::select! {
                    biased;
                    () = released => {}
                    () = linger_started(&mut phase) => break,
                }
            }
            Err(_) => {
                drop(other);
                tokio::select! {
                    () = linger_started(&mut phase) => {}
                    () = sleep(RETRY_DELAY) => {}
                }
            }
        }
        if is_lingering(&phase) && !shared.core.lock().has_pending(pipe) {
            break;
        }
    }
    shared.core.lock().drop_pipe(pipe);
}

/// Waits until the name is bound. Returns `None` if the endpoint closes first.
async fn wait_for_binding(
    shared: &Arc<SharedSocket>,
    pipe: u64,
    name: &str,
    phase: &watch::Receiver<EndpointPhase>,
) -> Option<Binding> {
    let mut closing = phase.clone();
    loop {
        let changed = shared.context.inproc_changed.notified();
        if let Some(binding) = shared.context.inproc.lock().get(name)
            && binding.is_live()
        {
            return Some(binding.clone());
        }
        if is_lingering(phase) {
            if !shared.core.lock().has_pending(pipe) {
                return None;
            }
            tokio::select! {
                () = linger_expired(phase.clone()) => return None,
                () = changed => {}
            }
        } else {
            tokio::select! {
                () = linger_started(&mut closing) => {}
                () = changed => {}
            }
        }
    }
}

/// A refusal and its reason, as seen by the connecting socket.
enum Refusal {
    Local(String),
    Remote(String),
}

type Attached = (PeerKey, Arc<PeerInfo>);

fn attach_both(
    shared: &Arc<SharedSocket>,
    pipe: u64,
    other: &Arc<SharedSocket>,
    endpoint: &str,
) -> Result<(Attached, Attached), AttachError> {
    let remote = other.core.lock().attach(new_peer(None, shared, endpoint))?;
    let local = shared
        .core
        .lock()
        .attach(new_peer(Some(pipe), other, endpoint));
    match local {
        Ok(local) => {
            shared
                .core
                .lock()
                .set_peer_max_message_bytes(local.0, other.options.max_message_bytes);
            other
                .core
                .lock()
                .set_peer_max_message_bytes(remote.0, shared.options.max_message_bytes);
            Ok((local, remote))
        }
        Err(error) => {
            other.core.lock().detach(remote.0, 0);
            Err(error)
        }
    }
}

/// Describes `socket` as a peer of another socket.
fn new_peer(pipe: Option<u64>, socket: &SharedSocket, endpoint: &str) -> NewPeer {
    let routing_id = match &socket.options.routing_id {
        Some(id) if socket.kind.has_identity() => id.clone(),
        _ => Bytes::new(),
    };
    let info = PeerInfo {
        connection: 0,
        socket_type: Some(socket.kind),
        routing_id,
        user_id: None,
        curve_key: None,
        remote_address: None,
        metadata: socket.options.metadata.clone(),
        endpoint: endpoint.to_owned(),
        is_zmtp_3_1: true,
        login: None,
    };
    NewPeer {
        pipe,
        info,
        random_id: rand::random(),
    }
}

struct InprocEnd<'a> {
    shared: &'a Arc<SharedSocket>,
    key: PeerKey,
    phase: watch::Receiver<EndpointPhase>,
}

impl InprocEnd<'_> {
    /// Forwards this side's messages to the other side until the connection ends. Returns the
    /// reason if this side refused the other.
    async fn forward_to(&self, other: &Self) -> Option<String> {
        let signals = self.shared.core.lock().signals(self.key)?;
        let peer_signals = other.shared.core.lock().signals(other.key)?;
        let mut control = Vec::new();
        let mut batch = VecDeque::new();
        let mut queue = VecDeque::new();
        let mut phase = self.phase.clone();
        let yield_counter = YieldCounter::default();
        loop {
            let capacity = other.shared.core.lock().recv_capacity(other.key);
            if capacity == 0 {
                tokio::select! {
                    () = peer_signals.reader.notified() => {}
                    () = signals.closing.notified() => {}
                }
            }
            let status =
                self.shared
                    .core
                    .lock()
                    .take_outbound(self.key, &mut control, &mut batch, capacity);
            match status {
                OutboundStatus::Ready => {}
                // The receiver is full. The loop waits above.
                OutboundStatus::Idle if capacity == 0 => continue,
                OutboundStatus::Idle if is_lingering(&phase) => return None,
                OutboundStatus::Idle => {
                    tokio::select! {
                        () = signals.writer.notified() => {}
                        () = linger_started(&mut phase) => {}
                    }
                    continue;
                }
                OutboundStatus::Close(CloseAction::Refuse { reason, .. }) => {
                    self.shared
                        .emit(EventKind::PEER_REFUSED, "inproc", 0, &reason);
                    return Some(reason);
                }
                OutboundStatus::Close(CloseAction::Close)
                | OutboundStatus::Stale
                | OutboundStatus::DirectWrite => return None,
            }
            for item in control.drain(..) {
                match item {
                    Control::Message(frames) => queue.push_back(frames),
                    // `inproc` has no direct writes, so there are no partial messages.
                    Control::Remainder(_) => {}
                    Control::Command(command) => {
                        let handled = other.shared.core.lock().handle_command(other.key, command);
                        if let Err(violation) = handled {
                            other.report(&violation);
                            return None;
                        }
                    }
                }
            }
            queue.append(&mut batch);
            // Check the size again: the message may have been queued before the peer connected, or
            // published to many peers.
            let max_bytes = other.shared.options.max_message_bytes;
            let oversized = queue
                .iter()
                .position(|frames| frames.bytes() as u64 > max_bytes);
            let lost = oversized.map(|index| queue.split_off(index));
            loop {
                let delivered = other.shared.core.lock().deliver(other.key, &mut queue);
                match delivered {
                    Ok(true) => break,
                    Ok(false) => {}
                    Err(violation) => {
                        other.report(&violation);
                        return None;
                    }
                }
                peer_signals.reader.notified().await;
            }
            if let Some(lost) = lost {
                let too_large = Violation::TooLarge {
                    got_bytes: lost.front().map_or(0, |frames| frames.bytes() as u64),
                    max_bytes,
                };
                other.report(&too_large);
                self.shared.core.lock().counters.lost_in_flight += lost.len() as u64;
                return None;
            }
            yield_counter.tick().await;
        }
    }

    fn report(&self, violation: &Violation) {
        self.shared
            .emit(EventKind::PEER_VIOLATION, "inproc", 0, violation);
    }
}
