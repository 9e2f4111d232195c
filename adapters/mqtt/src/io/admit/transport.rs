//! What is in front of a CONNECT: the PROXY header, the gate, TLS, the WebSocket upgrade, and the bytes of the packet itself.

use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;
use tracing::info;
use weida_bridge::newcomers::Newcomer;

use super::super::gate::{Entered, TurnedAway};
use super::super::intake::Intakes;
use super::super::proxy;
use super::super::refusal::No;
use super::super::stream::{Rewound, Stream};
use super::super::upgrade::upgrade;
use super::Opening;
use crate::auth::Caller;
use crate::codec::{Connect, ReasonCode};
use crate::metrics::{Cause, Op};
use crate::state::Event;

/// A transport whose CONNECT is awaited.
pub(super) struct Opened {
    pub(super) stream: Stream,
    pub(super) from: Caller,
    pub(super) entered: Result<Entered, TurnedAway>,
    pub(super) place: Place,
}

/// What a connection occupies until it is a session.
pub(super) enum Place {
    Newcomer(Newcomer),
    /// Among the few that are told why they are turned away.
    Told {
        _permit: OwnedSemaphorePermit,
    },
}

impl Place {
    /// Waits until somebody else has it.
    ///
    /// # Cancel safety
    ///
    /// Safe.
    pub(super) async fn lost(&mut self) {
        match self {
            Self::Newcomer(newcomer) => newcomer.displaced().await,
            Self::Told { .. } => pending().await,
        }
    }
}

impl<I: Intakes> Opening<'_, I> {
    /// PROXY header, the gate, a place among the newcomers, TLS, WebSocket: whatever the listener wants.
    pub(super) async fn open(&mut self, mut stream: Stream, mut from: Caller) -> Option<Opened> {
        let host = self.host;
        if let Caller::Net(balancer) = from
            && host
                .config
                .options
                .proxy_protocol
                .0
                .contains(&balancer.ip().to_canonical())
        {
            stream.acknowledge_at_once();
            from = Caller::Net(self.proxied(&mut stream, balancer).await?);
        }
        let entered = host.gate.enter(from.ip(), Instant::now());
        let mut place = match &entered {
            Ok(_) => Place::Newcomer(host.newcomers.enter().await?),
            Err(away) => {
                // A few are told why; a flood of them gets no more than a closed door.
                let told = Arc::clone(&host.turned_away).try_acquire_owned();
                match told {
                    Ok(_permit) if host.tls.is_none() => Place::Told { _permit },
                    _ => {
                        host.metrics
                            .refused(Op::Connect, No::from(*away).cause)
                            .add(1);
                        return None;
                    }
                }
            }
        };
        if host.tls.is_some() || host.config.options.mqtt.websocket.is_some() {
            stream.acknowledge_at_once();
            stream = tokio::select! {
                biased;
                // In a box: a handshake needs more room than all the rest of a login.
                stream = Box::pin(self.secure(stream)) => stream?,
                () = place.lost() => return self.displaced(),
            };
        }
        Some(Opened {
            stream,
            from,
            entered,
            place,
        })
    }

    /// A newcomer has the place of a connection that said nothing for longer than all others.
    pub(super) fn displaced<T>(&self) -> Option<T> {
        let metrics = &self.host.metrics;
        metrics.refused(Op::Connect, Cause::RateLimited).add(1);
        None
    }

    /// TLS and WebSocket, where the listener has them.
    async fn secure(&mut self, mut stream: Stream) -> Option<Stream> {
        let host = self.host;
        if let Some(tls) = &host.tls {
            stream = self.tls(tls, stream).await?;
        }
        if let Some(rules) = &host.config.options.mqtt.websocket {
            let max = host.config.max_packet_bytes();
            match upgrade(stream, &mut self.read, rules, max).await {
                Ok(upgraded) => stream = upgraded,
                Err(cause) => {
                    host.metrics.refused(Op::Connect, cause).add(1);
                    return None;
                }
            }
        }
        Some(stream)
    }

    async fn proxied(&mut self, stream: &mut Stream, from: SocketAddr) -> Option<SocketAddr> {
        loop {
            match proxy::take(&mut self.read.bytes) {
                proxy::Header::Client(client) => return Some(client),
                proxy::Header::Itself => return Some(from),
                proxy::Header::Malformed => {
                    self.host
                        .metrics
                        .refused(Op::Connect, Cause::Malformed)
                        .add(1);
                    return None;
                }
                proxy::Header::NeedMore(_) => {
                    let got = poll_fn(|cx| self.read.poll_fill(stream, cx)).await;
                    if !matches!(got, Ok(1..)) {
                        return None;
                    }
                }
            }
        }
    }

    async fn tls(&mut self, tls: &TlsAcceptor, stream: Stream) -> Option<Stream> {
        let Stream::Plain(socket) = stream else {
            return None;
        };
        // Bytes behind a PROXY header that are here already are the start of the TLS handshake.
        let early = self.read.bytes.split().freeze();
        match tls.accept(Rewound::new(early, socket)).await {
            Ok(tls) => Some(Stream::Tls(Box::new(tls))),
            Err(error) => {
                info!(%error, "TLS handshake failed");
                self.host
                    .metrics
                    .refused(Op::Connect, Cause::NotAuthenticated)
                    .add(1);
                None
            }
        }
    }

    /// Reads until CONNECT is whole; at most 64 KiB are held for it.
    pub(super) async fn read_connect(
        &mut self,
        stream: &mut Stream,
    ) -> Result<Box<Connect>, Option<No>> {
        match self.next_event(stream).await? {
            Event::Connect(connect) => Ok(connect),
            // The machine lets nothing else through.
            _ => Err(None),
        }
    }

    /// Reads until a packet is whole.
    pub(super) async fn next_event(&mut self, stream: &mut Stream) -> Result<Event, Option<No>> {
        let mut has_read = false;
        loop {
            let now = Instant::now().into_std();
            match self.connection.receive(&mut self.read.bytes, now) {
                Ok(Some(event)) => return Ok(event),
                Ok(None) if has_read => stream.acknowledge_at_once(),
                Ok(None) => has_read = true,
                Err(violation) => {
                    self.host.metrics.malformed(violation.rule());
                    let reason = violation.reason_code();
                    let cause = match reason {
                        ReasonCode::UnsupportedProtocolVersion
                        | ReasonCode::BadAuthenticationMethod
                        | ReasonCode::QosNotSupported
                        | ReasonCode::RetainNotSupported => Cause::Unsupported,
                        ReasonCode::PacketTooLarge => Cause::TooLarge,
                        ReasonCode::ClientIdentifierNotValid => Cause::BadName,
                        _ => Cause::Malformed,
                    };
                    return Err(Some(No { reason, cause }));
                }
            }
            match poll_fn(|cx| self.read.poll_fill(stream, cx)).await {
                Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                    return Err(Some(No {
                        reason: ReasonCode::MalformedPacket,
                        cause: Cause::Malformed,
                    }));
                }
                Ok(0) | Err(_) => {
                    self.host
                        .metrics
                        .refused(Op::Connect, Cause::Malformed)
                        .add(1);
                    return Err(None);
                }
                Ok(_) => {}
            }
        }
    }
}
