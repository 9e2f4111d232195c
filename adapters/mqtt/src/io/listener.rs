//! The accept loop: bounded, owned, drained. [style 8]

use std::io::{Error, ErrorKind};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, debug, info, info_span, warn};
use weida_bridge::adapter::{ComponentError, InheritedSocket};

use super::admit::drive;
use super::door::Door;
use super::intake::Intakes;
use super::site::Site;
use crate::config::{self, Bind};
use crate::error::RunError;

/// Pause after the system had no file descriptor or memory for a connection, or says what we do not know.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// How long what is left of a connection may stay when nobody comes after it.
const SWEEP: Duration = Duration::from_secs(1);

/// A socket that listens, with nobody behind it yet.
#[derive(Debug)]
pub(crate) struct Opened {
    door: Door,
    /// A port that the system chose is known here.
    pub(crate) at: Bind,
}

impl Opened {
    /// Binds the listener's address, unless the service manager has passed a socket for it.
    pub(crate) fn new(
        config: &config::Listener,
        socket: Option<InheritedSocket>,
    ) -> Result<Self, ComponentError> {
        let door = match socket {
            Some(socket) => Door::inherited(socket),
            None => Door::open(&config.bind),
        };
        let opened = door.and_then(|door| Ok((door.at()?, door)));
        match opened {
            Ok((at, door)) => {
                info!(listener = &*config.name, addr = %at, "listening");
                Ok(Self { door, at })
            }
            Err(error) => {
                let (name, bind) = (&config.name, &config.bind);
                let message = format!("listener {name:?} cannot bind {bind}: {error}");
                Err(ComponentError::new(message).with_key(format!("listener.{name}.bind")))
            }
        }
    }
}

/// One bound address that does not accept yet.
#[derive(Debug)]
pub(crate) struct Listener<I> {
    site: Arc<Site<I>>,
    opened: Opened,
    /// Cancelled when the address is given up and the process goes on.
    closing: CancellationToken,
}

impl<I: Intakes> Listener<I> {
    pub(crate) const fn new(
        site: Arc<Site<I>>,
        opened: Opened,
        closing: CancellationToken,
    ) -> Self {
        Self {
            site,
            opened,
            closing,
        }
    }

    /// Accepts until `stop`, then lets the connections end until `drain` has passed, then cuts.
    /// Returns how many were cut.
    ///
    /// When its address is given up it accepts nobody more, and returns when those who are there have gone.
    pub(crate) async fn run(
        self,
        stop: CancellationToken,
        drain: Duration,
    ) -> Result<usize, RunError> {
        let Self {
            site,
            opened: Opened { door, at },
            closing,
        } = self;
        let mut connections = JoinSet::new();
        let mut sweep = interval(SWEEP);
        sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut over = pin!(async {
            tokio::select! {
                () = stop.cancelled() => {}
                () = closing.cancelled() => {}
            }
        });
        let verdict = loop {
            // A reload may have changed it since the last connection. Not held while nobody comes: its routes may be gone by then.
            let (max, pause) = {
                let host = site.now();
                let max_sessions = host.config.max_sessions();
                let max = max_sessions.saturating_add(host.limits.max_handshakes.get());
                (max, host.gate.pause(Instant::now()))
            };
            if let Some(pause) = pause {
                tokio::select! {
                    biased;
                    () = &mut over => break Ok(()),
                    () = sleep(pause) => {}
                }
                sweep_out(&mut connections);
                continue;
            }
            // Not when each of them ends: that would wake this task as often as a client leaves.
            sweep_out(&mut connections);
            let accepted = loop {
                tokio::select! {
                    biased;
                    () = &mut over => break None,
                    Some(joined) = connections.join_next(), if connections.len() >= max => report(joined),
                    _ = sweep.tick(), if !connections.is_empty() => sweep_out(&mut connections),
                    accepted = door.accept(), if connections.len() < max => break Some(accepted),
                }
            };
            match accepted {
                None => break Ok(()),
                Some(Ok((stream, from))) => {
                    // Not the one from before the wait for it.
                    let host = site.now();
                    host.metrics.accepted.add(1);
                    let driven = drive(Arc::clone(&host), stream, from, stop.clone());
                    let span = info_span!("connection", listener = %host.name, addr = %from);
                    connections.spawn(driven.instrument(span));
                }
                Some(Err(source)) => {
                    let host = site.now();
                    let next = Next::after(&source);
                    if next == Next::Never {
                        break Err(RunError::Accept {
                            listener: host.config.name.clone(),
                            source,
                        });
                    }
                    debug!(%at, error = %source, "accept failed, retrying");
                    if next == Next::Later {
                        tokio::select! {
                            biased;
                            () = &mut over => break Ok(()),
                            () = sleep(ACCEPT_RETRY) => {}
                        }
                    }
                }
            }
        };
        drop(door);
        if verdict.is_ok() {
            loop {
                tokio::select! {
                    biased;
                    () = stop.cancelled() => break,
                    joined = connections.join_next() => match joined {
                        Some(joined) => report(joined),
                        None => return Ok(0),
                    }
                }
            }
        }
        stop.cancel();
        let deadline = Instant::now() + drain;
        let ended = async { while connections.join_next().await.is_some() {} };
        let cut = match timeout_at(deadline, ended).await {
            Ok(()) => 0,
            Err(_) => {
                warn!(listener = %site.now().name, cut = connections.len(), "drain timed out with connections still open");
                connections.len()
            }
        };
        connections.shutdown().await;
        verdict.map(|()| cut)
    }
}

/// Connections that have ended since the last time.
fn sweep_out(connections: &mut JoinSet<()>) {
    while let Some(joined) = connections.try_join_next() {
        report(joined);
    }
}

fn report(joined: Result<(), tokio::task::JoinError>) {
    if let Err(error) = joined
        && error.is_panic()
    {
        tracing::error!(%error, "connection task panicked");
    }
}

/// When to accept again after an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    /// It was about one connection, which is gone.
    AtOnce,
    Later,
    /// It is about the listening socket.
    Never,
}

impl Next {
    fn after(error: &Error) -> Self {
        use ErrorKind as K;
        match error.raw_os_error() {
            // EBADF, EFAULT, EINVAL, ENOTSOCK
            Some(9 | 14 | 22 | 88) => return Self::Never,
            // EPROTO, ENOPROTOOPT, EOPNOTSUPP, ENONET, EHOSTDOWN: Linux hands on what the network said of a connection.
            Some(71 | 92 | 95 | 64 | 112) => return Self::AtOnce,
            _ => {}
        }
        match error.kind() {
            K::ConnectionAborted
            | K::ConnectionReset
            | K::Interrupted
            | K::TimedOut
            | K::NetworkDown
            | K::NetworkUnreachable
            | K::HostUnreachable => Self::AtOnce,
            _ => Self::Later,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nothing that a network, a firewall or a full system says of one connection ends the listener.
    #[test]
    fn mqtt_3_1_only_the_socket_itself_ends_the_accept_loop() {
        let after = |errno| Next::after(&Error::from_raw_os_error(errno));
        // EPROTO, ENETDOWN, ENETUNREACH, ECONNABORTED, ECONNRESET, ETIMEDOUT, EHOSTDOWN, EHOSTUNREACH
        for errno in [71, 100, 101, 103, 104, 110, 112, 113] {
            assert_eq!(after(errno), Next::AtOnce, "{errno}");
        }
        // EPERM, EAGAIN, ENOMEM, ENFILE, EMFILE, ENOSPC, ENOBUFS
        for errno in [1, 11, 12, 23, 24, 28, 105] {
            assert_eq!(after(errno), Next::Later, "{errno}");
        }
        for errno in [9, 22, 88] {
            assert_eq!(after(errno), Next::Never, "{errno}");
        }
    }
}
