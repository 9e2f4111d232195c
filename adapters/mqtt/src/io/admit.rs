//! From an accepted connection to a session: transport, CONNECT, and who may have which ClientID.
//! [mqtt 3.2] [mqtt 3.4] [mqtt 9]
//!
//! Order of the checks: decode, version, drain and limits, rate, authenticate, authorise the
//! ClientID, will, takeover. A refused newcomer disturbs nobody.

mod farewell;
mod judge;
#[cfg(feature = "scram")]
mod prove;
mod transport;

use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, debug, info_span};

use self::farewell::{Connected, Counted, run};
use self::judge::Admitted;
use self::transport::{Opened, Place};
use super::close::close;
use super::driver::Driver;
use super::gate::Entered;
use super::host::Host;
use super::intake::Intakes;
use super::read::ReadBuffer;
use super::refusal::{Labels, No};
use super::stream::Stream;
use super::write::WriteBuffer;
use crate::auth::Caller;
use crate::codec::{ClientId, Connect, PacketType, Utf8Bytes};
use crate::metrics::{Cause, Closed, Op};
use crate::session::Ending;
use crate::state::{Admission, Connection};

/// Serves one accepted connection to its end.
pub(crate) async fn drive<I: Intakes>(
    host: Arc<Host<I>>,
    stream: Stream,
    from: Caller,
    stop: CancellationToken,
) {
    let deadline = Instant::now() + host.config.handshake_timeout();
    // In a box that goes when the session begins: what a login needs is more than what an idle session has.
    let opening = Box::pin(Opening::new(&host, deadline).run(stream, from, &stop));
    let Some((driver, connected)) = opening.await else {
        host.metrics.count_closed(Closed::Handshake);
        return;
    };
    let session = connected.claim.attached.session();
    let claimed_id = &session.key().foreign_id;
    let span = info_span!("session", session = session.number(), ?claimed_id);
    Box::pin(run(host, connected, driver, stop))
        .instrument(span)
        .await;
}

/// A connection that is no session yet.
struct Opening<'a, I> {
    host: &'a Arc<Host<I>>,
    begun: Instant,
    deadline: Instant,
    read: ReadBuffer,
    connection: Connection,
    /// For a client that proved its password: our proof that we know it.
    proof: Option<bytes::Bytes>,
    /// Where it comes from, once that is known.
    from: Option<Caller>,
}

impl<'a, I: Intakes> Opening<'a, I> {
    fn new(host: &'a Arc<Host<I>>, deadline: Instant) -> Self {
        let connection = Connection::new(host.terms, deadline.into_std());
        Self {
            host,
            begun: deadline - host.config.handshake_timeout(),
            deadline,
            read: ReadBuffer::new(),
            connection,
            proof: None,
            from: None,
        }
    }

    async fn run(
        mut self,
        stream: Stream,
        from: Caller,
        stop: &CancellationToken,
    ) -> Option<(Box<Driver<I>>, Connected)> {
        let opened = timeout_at(self.deadline, self.open(stream, from)).await;
        let Ok(opened) = opened else {
            self.host
                .metrics
                .refused(Op::Connect, Cause::Malformed)
                .add(1);
            return None;
        };
        let Opened {
            mut stream,
            from,
            entered,
            mut place,
        } = opened?;
        self.from = Some(from);
        let connect = tokio::select! {
            biased;
            () = stop.cancelled() => {
                // Whoever is only half in when the gateway stops is not answered.
                self.host.metrics.refused(Op::Connect, Cause::Draining).add(1);
                return None;
            }
            () = place.lost() => return self.displaced(),
            read = timeout_at(self.deadline, self.read_connect(&mut stream)) => match read {
                Ok(Ok(connect)) => connect,
                Ok(Err(no)) => {
                    if let (Ok(entered), Some(Cause::Malformed)) = (&entered, no.map(|it| it.cause)) {
                        entered.violated();
                    }
                    Box::pin(self.refuse(stream, no, None, place)).await;
                    return None;
                }
                Err(_) => {
                    self.host.metrics.refused(Op::Connect, Cause::Malformed).add(1);
                    return None;
                }
            },
        };
        let admitted = match entered {
            Ok(entered) => self
                .admit(&mut stream, from, &connect, stop, &mut place)
                .await
                .map(|ok| (ok, entered)),
            Err(away) => Err(Some(away.into())),
        };
        match admitted {
            Ok((admitted, entered)) => self.welcome(stream, &connect, admitted, entered),
            Err(no) => {
                Box::pin(self.refuse(stream, no, Some(&connect), place)).await;
                None
            }
        }
    }

    fn welcome(
        mut self,
        stream: Stream,
        connect: &Connect,
        admitted: Admitted,
        entered: Entered,
    ) -> Option<(Box<Driver<I>>, Connected)> {
        let Admitted { claim, assigned } = admitted;
        let access = claim.attached.access();
        let answers = access.answers();
        let admission = Admission {
            session_present: claim.resumed,
            session_expiry_secs: claim.estate.expiry_secs,
            assigned_client_id: assigned.and_then(|id| ClientId::parse(&id).ok()),
            authentication_data: self.proof.take(),
            ordered: access.is_ordered(),
            response_information: answers
                .filter(|_| connect.properties.request_response_information == Some(true))
                .and_then(|space| Utf8Bytes::parse(space.as_str()).ok()),
        };
        let connack = self.connection.accept(admission, Instant::now().into_std());
        self.host.metrics.packets_in(PacketType::Connect).add(1);
        self.host.metrics.connected(connect.version).add(1);
        debug!(
            claimed_id = ?claim.attached.session().key().foreign_id,
            version = ?connect.version,
            labels = ?Labels(&connect.properties.user_properties),
            "client connected"
        );
        let counted = Counted::new(&self.host.metrics);
        self.host
            .metrics
            .handshakes
            .observe(self.begun.elapsed().as_secs_f64());
        // In a box: a future holds what it is given twice.
        let mut driver = Box::new(Driver::new(
            Arc::clone(self.host),
            stream,
            self.read,
            self.connection,
            Arc::clone(&claim.attached),
        ));
        let connected = Connected {
            claim,
            counted,
            entered,
        };
        if driver.greet(&connack).is_err() {
            // The CONNACK does not fit the client's own maximum: nothing can be said to it.
            connected.claim.attached.end(Ending::Shutdown);
        }
        Some((driver, connected))
    }

    /// Answers with CONNACK where the version has one, then closes, at once when somebody needs the place.
    async fn refuse(
        mut self,
        stream: Stream,
        no: impl Into<Option<No>>,
        connect: Option<&Connect>,
        mut place: Place,
    ) {
        let Some(no) = no.into() else { return };
        self.host.metrics.refused(Op::Connect, no.cause).add(1);
        no.log(connect, stream.certificate().as_ref());
        self.host.tell_no(no, connect, self.from);
        let mut write = WriteBuffer::default();
        if let Some(last) = self.connection.close(no.reason) {
            let _: Result<usize, _> = self.connection.write(&last, write.control()); // or silence
        }
        tokio::select! {
            biased;
            () = close(stream, write) => {}
            () = place.lost() => {}
        }
    }
}
