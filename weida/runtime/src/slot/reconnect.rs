//! The task that reconnects one dialed address (a *slot*) after its connection is lost.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use weida_core::{Error, Fingerprint, LossCause, codes};

use super::{AddressSlot, SlotFailure, SlotSet, SlotState, peer_key};
use crate::dial::DialFailure;
use crate::reconnect::{GiveUp, PeerEvent, ReconnectPolicy};

/// The reason for connecting a slot.
#[derive(Clone, Copy)]
enum Occasion<'a> {
    /// The slot has never been connected, so any trusted key is accepted.
    First,
    /// The connection to the peer with this key was lost.
    Lost(Option<Fingerprint>, &'a LossCause),
}

/// Makes the first connection of a slot, and then continues like [`run`].
pub(super) async fn connect_and_run(set: Arc<SlotSet>, slot: Arc<AddressSlot>) {
    if reconnect(&set, &slot, Occasion::First, &mut 0).await
        && let Some(connection) = slot.live()
    {
        let pinned_key = connection.peer().and_then(|peer| peer.key());
        drop(connection);
        run(set, slot, pinned_key).await;
    }
}

/// Waits for the slot's connection to close and reconnects, until the slot gives up or is removed.
pub(super) async fn run(
    set: Arc<SlotSet>,
    slot: Arc<AddressSlot>,
    pinned_key: Option<Fingerprint>,
) {
    let mut attempt = 0;
    loop {
        let Some(connection) = slot.live() else {
            return;
        };
        let cause = tokio::select! {
            biased;
            () = slot.stop.cancelled() => return,
            cause = connection.closed() => cause,
        };
        let before = std::mem::replace(
            &mut *slot.state.lock(),
            SlotState::Reconnecting(Some(cause.clone())),
        );
        if let SlotState::Live(lease) = before {
            // The party that removes the lease calls the hook: either this task or `retire`.
            set.uninstall(&connection, slot.path(), false);
            drop(lease);
        }
        if slot.stop.is_cancelled() {
            return;
        }
        set.notify_changed();
        let uptime = set.shared.exec.now() - connection.established();
        let policy = &set.shared.config.reconnect;
        if uptime >= policy.max {
            // Only a stable connection resets the backoff, so a crash loop is retried ever more
            // slowly.
            attempt = 0;
        }
        if cause != LossCause::LocallyClosed {
            tracing::info!(url = %slot.url, %cause, "connection lost");
        }
        set.events.emit(PeerEvent::Lost {
            url: Arc::clone(&slot.url),
            cause: cause.clone(),
        });
        if let Some(failure) = set.terminal_failure(policy, &cause) {
            set.give_up(&slot, failure.0, failure.1);
            return;
        }
        if !reconnect(
            &set,
            &slot,
            Occasion::Lost(pinned_key, &cause),
            &mut attempt,
        )
        .await
        {
            return;
        }
    }
}

impl SlotSet {
    /// Returns the reason, if any, why `cause` must not be followed by a reconnect.
    fn terminal_failure(
        &self,
        policy: &ReconnectPolicy,
        cause: &LossCause,
    ) -> Option<(SlotFailure, GiveUp)> {
        let by_policy = || {
            Some((
                SlotFailure::Lost(Some(cause.clone())),
                GiveUp::Policy { attempts: 0 },
            ))
        };
        match cause {
            LossCause::LocallyClosed => by_policy(),
            LossCause::PeerClosed(Some(reason))
                if reason.code() == codes::LIMIT_EXCEEDED
                    && self.hook.as_ref().is_some_and(|hook| hook.sends_filters()) =>
            {
                // The same filters would exceed the limit on every attempt.
                Some((
                    SlotFailure::Limit(reason.clone()),
                    GiveUp::Failed(reason.to_string()),
                ))
            }
            LossCause::PeerClosed(_) if policy.stop_on_peer_closed => by_policy(),
            _ if !policy.redials() => by_policy(),
            _ => None,
        }
    }
}

/// Reconnects until the slot is live. Returns `false` if it gave up or was removed.
async fn reconnect(
    set: &Arc<SlotSet>,
    slot: &AddressSlot,
    occasion: Occasion<'_>,
    attempt: &mut u32,
) -> bool {
    let is_first = matches!(occasion, Occasion::First);
    let (pinned_key, cause) = match occasion {
        Occasion::First => (None, None),
        Occasion::Lost(key, cause) => (key, Some(cause.clone())),
    };
    let permanent = |error: Error| {
        let reason = GiveUp::Failed(error.to_string());
        (SlotFailure::Permanent(Arc::new(error)), reason)
    };
    let policy = set.shared.config.reconnect.clone();
    let mut tried = 0;
    // After a RESTARTING close, the successor is ready, so skip the first delay. Repeated restarts
    // back off as usual.
    let mut immediate = is_first || cause == Some(LossCause::PeerRestarting) && *attempt == 0;
    // The policy limits only the attempts after the first one.
    let max_attempts = policy.max_attempts;
    let max_attempts = max_attempts.map(|max| max.saturating_add(is_first.into()));
    loop {
        if max_attempts.is_some_and(|max| *attempt >= max) {
            let reason = GiveUp::Policy { attempts: tried };
            set.give_up(slot, SlotFailure::Lost(cause.clone()), reason);
            return false;
        }
        *attempt = attempt.saturating_add(1);
        tried += 1;
        // An in-process dial waits until a listener binds its address, so its first attempt needs
        // no delay.
        let waits_for_listener = slot.target.can_wait_for_listener() && *attempt == 1;
        let delay = if std::mem::take(&mut immediate) || waits_for_listener {
            Duration::ZERO
        } else {
            policy.delay(*attempt)
        };
        set.events.emit(PeerEvent::Retrying {
            url: Arc::clone(&slot.url),
            attempt: *attempt,
            delay,
        });
        let dial = async {
            set.shared.exec.sleep(delay).await;
            slot.target.wait_for_listener().await;
            let lease = set.pool.lease(&slot.target, pinned_key).await?;
            if !is_first && peer_key(&lease) != pinned_key {
                return Err(ReconnectError::PeerChanged(peer_key(&lease)));
            }
            set.install(&lease).await.map_err(ReconnectError::Install)?;
            Ok::<_, ReconnectError>(lease)
        };
        let result = tokio::select! {
            biased;
            () = slot.stop.cancelled() => return false,
            () = set.shared.stop.cancelled() => {
                let reason = GiveUp::Policy { attempts: tried - 1 };
                set.give_up(slot, SlotFailure::Lost(Some(LossCause::LocallyClosed)), reason);
                return false;
            }
            () = set.shared.exec.moved() => {
                // The Tokio runtime has shut down, and parts of the attempt with it. Start again
                // from the shortest delay, because only `linger` remains.
                *attempt = 0;
                immediate = true;
                continue;
            }
            result = dial => result,
        };
        let (failure, reason) = match result {
            Ok(lease) => {
                if !is_first {
                    slot.redials.fetch_add(1, Ordering::Relaxed);
                    tracing::info!(url = %slot.url, attempts = tried, "connection restored");
                }
                return set.set_live(slot, lease);
            }
            Err(ReconnectError::PeerChanged(presented)) => (
                SlotFailure::PeerChanged(presented),
                GiveUp::PeerChanged { presented },
            ),
            Err(ReconnectError::Permanent(error)) => permanent(error),
            Err(ReconnectError::Install(error)) => match error {
                // The connection was lost during setup, so retry.
                Error::ConnectionLost(_) | Error::Indeterminate | Error::Transport(_) => continue,
                Error::LimitExceeded(Some(reason)) => {
                    let text = reason.to_string();
                    (SlotFailure::Limit(reason), GiveUp::Failed(text))
                }
                error => permanent(error),
            },
            Err(ReconnectError::Transient(error)) => {
                tracing::debug!(url = %slot.url, %error, "reconnect failed");
                continue;
            }
        };
        set.give_up(slot, failure, reason);
        return false;
    }
}

/// Error from one reconnect attempt.
enum ReconnectError {
    PeerChanged(Option<Fingerprint>),
    Install(Error),
    Permanent(Error),
    Transient(Error),
}

impl From<DialFailure> for ReconnectError {
    fn from(failure: DialFailure) -> Self {
        let error = match failure {
            DialFailure::CredentialsUnavailable(error) => {
                return Self::Transient(error);
            }
            DialFailure::Failed(error) => error,
        };
        match error {
            Error::Untrusted(presented) => Self::PeerChanged(Some(presented)),
            Error::Tls(_)
            | Error::PemFile { .. }
            | Error::Negotiation(_)
            | Error::Unsupported
            | Error::Protocol(_) => Self::Permanent(error),
            error => Self::Transient(error),
        }
    }
}
