//! One connection to a broker: its socket, and the machine that knows the rules. Floor 4.

use std::fmt;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf, split};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use weida_net::{BrokerUrl, Disconnect, DisconnectKind, Stream, dial, with_timeout};
use zeroize::Zeroizing;

use super::config::{Broker, Mechanism};
use crate::amqp10::codec::{Attach, Condition, ErrorBody};
use crate::amqp10::config::{OUT_BYTES, SECTIONS_BYTES};
use crate::amqp10::io::Input;
use crate::amqp10::state::{Calling, Connection, Event, LinkId, Terms, Violation};
use crate::bridge::rabbitmq_queue_address;
use crate::broker::{tls_failure, vhost};

/// Longest wait for a broker that does not read our last words.
const FAREWELL: Duration = Duration::from_secs(2);
/// Largest message that is held although its route does not take it: it may become a dead letter. Larger ones are passed over.
const MAX_MESSAGE_BYTES: usize = 128 << 20;

/// Why something at a broker ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Nobody said anything.
    Lost,
    /// What was waited for did not come.
    Silent,
    /// It broke a rule.
    Broken(Violation),
    /// The broker closed the connection.
    Closed(Option<ErrorBody>),
    /// It ended the link, or the session with it.
    Detached(Option<ErrorBody>),
}

impl Fault {
    /// What the broker said about it.
    pub(crate) const fn error(&self) -> Option<&ErrorBody> {
        match self {
            Self::Closed(error) | Self::Detached(error) => error.as_ref(),
            Self::Lost | Self::Silent | Self::Broken(_) => None,
        }
    }

    /// Whether this is what the broker said.
    pub(crate) fn is(&self, condition: Condition) -> bool {
        self.error().is_some_and(|error| error.is(condition))
    }

    /// Describes the end of a connection with this fault.
    pub(super) fn disconnect(&self) -> Disconnect {
        let (kind, reason) = match self {
            Self::Closed(Some(_)) if !self.is(Condition::ConnectionForced) => (
                DisconnectKind::Refused,
                "the broker closed the connection with an error",
            ),
            Self::Closed(_) => (DisconnectKind::Refused, "the broker closed the connection"),
            Self::Detached(_) => (DisconnectKind::Refused, "the broker detached the link"),
            Self::Lost | Self::Silent | Self::Broken(_) => (
                DisconnectKind::Lost,
                "the connection to the broker was lost",
            ),
        };
        Disconnect::new(kind, reason).with_detail(self)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self {
            Self::Lost => "the connection was lost",
            Self::Silent => "the broker did not respond in time",
            Self::Broken(violation) => return write!(f, "protocol error: {violation}"),
            Self::Closed(_) => "the broker closed the connection",
            Self::Detached(_) => "the broker detached the link",
        };
        f.write_str(what)?;
        if let Some(error) = self.error() {
            write!(f, ": {}", error.condition)?;
            if let Some(text) = &error.description {
                write!(f, ": {text}")?;
            }
        }
        Ok(())
    }
}

/// An open connection.
pub(crate) struct Wire {
    read: ReadHalf<Stream>,
    write: WriteHalf<Stream>,
    input: Input,
    machine: Connection,
    /// TLS may hold back the end of what was written.
    unflushed: bool,
    /// What TLS said, if that ended the connection.
    not_secured: Option<Disconnect>,
    /// Our session; answers to requesters have one of their own.
    session: u16,
    attach_timeout: Duration,
    is_rabbitmq: bool,
    /// Changes when an operator wants another connection.
    anew: watch::Receiver<()>,
}

impl Wire {
    /// Dials, logs in, opens, and begins a session.
    pub(crate) async fn open(
        broker: &Broker,
        url: &BrokerUrl,
        anew: watch::Receiver<()>,
    ) -> Result<Self, Disconnect> {
        let opened = async {
            let calling = calling(broker, url)?;
            let stream = dial(url, broker.common.tls.as_ref(), &[]).await?;
            let (read, write) = split(stream);
            let terms = Terms {
                container_id: broker.container_id().into(),
                max_frame_bytes: broker.amqp.max_frame_size.as_u32(),
                idle_timeout: broker.amqp.idle_timeout.get(),
                // The route's own, and one for each requester that is answered.
                channel_max: 63,
                // The one link that brings messages has a bound that does not end it.
                max_partial_bytes: usize::MAX,
                max_unsettled: usize::from(u16::MAX),
                ..Terms::default()
            };
            let mut wire = Self {
                read,
                write,
                input: Input::new(),
                machine: Connection::dial(terms, calling, Instant::now()),
                unflushed: false,
                not_secured: None,
                session: 0,
                attach_timeout: broker.amqp.attach_timeout.get(),
                is_rabbitmq: false,
                anew,
            };
            loop {
                match wire.next().await {
                    Ok(Event::Opened(open)) => {
                        wire.is_rabbitmq = open.product.as_deref() == Some("RabbitMQ");
                        break;
                    }
                    Ok(_) => {}
                    Err(fault) => {
                        return Err(wire
                            .not_secured
                            .unwrap_or_else(|| not_opened(broker, &fault)));
                    }
                }
            }
            // Every broker takes one, under this number.
            wire.session = wire.machine.begin().unwrap_or_default();
            Ok(wire)
        };
        with_timeout(broker.connect_timeout(), Box::pin(opened)).await
    }

    /// The rules, and what they allow now.
    pub(crate) const fn machine(&mut self) -> &mut Connection {
        &mut self.machine
    }

    /// Returns whether the broker identified itself as RabbitMQ.
    pub(crate) const fn is_rabbitmq(&self) -> bool {
        self.is_rabbitmq
    }

    /// Returns the address of a queue at this broker.
    pub(crate) fn queue_address(&self, queue: &str) -> Box<str> {
        match self.is_rabbitmq {
            true => rabbitmq_queue_address(queue).into(),
            false => queue.into(),
        }
    }

    /// Whether what waits for the socket leaves room for a message.
    pub(crate) fn has_room(&mut self) -> bool {
        self.machine.output().len() < OUT_BYTES
    }

    /// Asks for a link and waits for it.
    pub(crate) async fn attach(
        &mut self,
        attach: Attach,
        credit: u32,
    ) -> Result<(LinkId, Box<Attach>), Fault> {
        let link = self.machine.attach(self.session, attach, credit);
        let link = link.ok_or(Fault::Silent)?;
        let within = self.attach_timeout;
        let answered = async {
            loop {
                match self.next().await? {
                    Event::Attached(it, attach) if it == link => return Ok((link, attach)),
                    Event::Detached(it) if it == link => return Err(self.detached()),
                    _ => {}
                }
            }
        };
        let answered = timeout(within, answered);
        let attached = answered.await.unwrap_or(Err(Fault::Silent))?;
        self.machine.pass_over_above(link, MAX_MESSAGE_BYTES);
        Ok(attached)
    }

    /// Payloads of this size are held on a link in any case.
    pub(crate) fn hold_up_to(&mut self, link: LinkId, payload_bytes: usize) {
        let bytes = payload_bytes.saturating_add(SECTIONS_BYTES);
        self.machine
            .pass_over_above(link, bytes.max(MAX_MESSAGE_BYTES));
    }

    /// Why the link is gone that ended last.
    pub(crate) fn detached(&mut self) -> Fault {
        Fault::Detached(self.machine.reason())
    }

    /// The next thing that the broker does. Whatever we said before goes out meanwhile.
    ///
    /// # Cancel safety
    /// Safe.
    pub(crate) async fn next(&mut self) -> Result<Event, Fault> {
        loop {
            match self.receive()? {
                Some(event) => return Ok(event),
                None => self.step().await?,
            }
        }
    }

    /// Ends every session, as far as the broker listens: what was settled before is heard before the end.
    pub(crate) async fn leave(&mut self) {
        self.machine.leave();
        let left = async {
            while !self.machine.has_left() {
                while self.receive()?.is_some() {}
                if !self.machine.has_left() {
                    self.step().await?;
                }
            }
            Ok(())
        };
        // Whether it answers or not, nothing more is said there.
        let _: Result<Result<(), Fault>, _> = timeout(FAREWELL, left).await;
    }

    /// Says goodbye.
    pub(crate) async fn close(mut self) {
        self.machine.close(None);
        let last_words = async {
            while !self.machine.output().is_empty() {
                let written = put(&mut self.write, self.machine.output()).await;
                if !matches!(written, Ok(1..)) {
                    return Err(Fault::Lost);
                }
            }
            self.write.shutdown().await.map_err(|_| Fault::Lost)
        };
        // Whether it heard them or not, the connection is over.
        let _: Result<Result<(), Fault>, _> = timeout(FAREWELL, last_words).await;
    }

    /// Returns the next event among the bytes that were already read.
    pub(crate) fn receive(&mut self) -> Result<Option<Event>, Fault> {
        match self.machine.receive(&mut self.input.bytes, Instant::now()) {
            Ok(Some(Event::Closed(error))) => Err(Fault::Closed(error)),
            received => received.map_err(Fault::Broken),
        }
    }

    /// Writes or reads something, or looks at the clock.
    ///
    /// # Cancel safety
    /// Safe.
    pub(crate) async fn step(&mut self) -> Result<(), Fault> {
        let waits = self.machine.output().len();
        let due = self.machine.next_deadline();
        let due = due.unwrap_or_else(|| Instant::now() + FAREWELL);
        self.input.make_room();
        tokio::select! {
            biased;
            Ok(()) = self.anew.changed() => return Err(Fault::Lost),
            written = put(&mut self.write, self.machine.output()), if waits > 0 || self.unflushed => {
                match written {
                    Ok(1..) => {
                        self.unflushed = true;
                        self.machine.wrote(Instant::now());
                    }
                    Ok(0) if waits == 0 => self.unflushed = false,
                    Ok(0) | Err(_) => return Err(Fault::Lost),
                }
            }
            read = self.read.read_buf(&mut self.input.bytes) => match read {
                Ok(count @ 1..) => self.input.came(count),
                Ok(0) => return Err(Fault::Lost),
                Err(error) => {
                    self.not_secured = tls_failure(&error);
                    return Err(Fault::Lost);
                }
            },
            () = sleep_until(due) => {
                let looked = self.machine.check_time(Instant::now());
                looked.map_err(Fault::Broken)?;
            }
        }
        Ok(())
    }
}

/// Writes some of it; flushes when there is nothing.
///
/// # Cancel safety
/// Safe.
async fn put<W: AsyncWrite + Unpin>(write: &mut W, out: &mut BytesMut) -> std::io::Result<usize> {
    match out.is_empty() {
        true => write.flush().await.map(|()| 0),
        false => write.write_buf(out).await,
    }
}

fn not_opened(broker: &Broker, fault: &Fault) -> Disconnect {
    if fault.is(Condition::UnauthorizedAccess) {
        broker.bad_login().with_detail(fault)
    } else if fault.is(Condition::NotAllowed) || fault.is(Condition::NotFound) {
        broker.bad_vhost().with_detail(fault)
    } else {
        fault.disconnect()
    }
}

/// Returns the SASL response and the host name to open.
fn calling(broker: &Broker, url: &BrokerUrl) -> Result<Calling, Disconnect> {
    let user = broker.common.username.as_deref();
    let (mechanism, response) = match broker.amqp.mechanism(user.is_some()) {
        Mechanism::Plain => {
            let (user, password) = (user.unwrap_or_default(), broker.password()?);
            let password = password.as_ref().map_or("", |secret| secret.expose());
            (
                "PLAIN",
                [b"\0", user.as_bytes(), b"\0", password.as_bytes()].concat(),
            )
        }
        // Brokers log this trace text.
        Mechanism::Anonymous => ("ANONYMOUS", b"weida".to_vec()),
        Mechanism::External => ("EXTERNAL", Vec::new()),
    };
    let hostname = match vhost(url) {
        "/" => url.host.clone(),
        vhost => format!("vhost:{vhost}").into(),
    };
    Ok(Calling {
        mechanism: mechanism.into(),
        response: Zeroizing::new(response),
        hostname: Some(hostname),
    })
}

#[cfg(test)]
mod tests {
    use weida_bridge::config::Secret;

    use super::*;
    use crate::URLS;

    #[test]
    fn amqp_11_each_mechanism_has_its_own_response() {
        let of = |mechanism, url: &str| {
            let mut broker = Broker::new("hub", URLS.parse(url).unwrap());
            broker.amqp.mechanism = Some(mechanism);
            broker.common.username = Some("gw".into());
            broker.common.password = Some(Secret::new("pw"));
            let calling = calling(&broker, &broker.urls[0]).unwrap();
            assert!(!format!("{calling:?}").contains("pw"));
            (calling.response.to_vec(), calling.hostname.unwrap())
        };
        let (response, hostname) = of(Mechanism::Plain, "amqp://hub.example");
        assert_eq!((&*response, &*hostname), (&b"\0gw\0pw"[..], "hub.example"));
        let (response, hostname) = of(Mechanism::External, "amqp://hub.example/eu");
        assert_eq!((&*response, &*hostname), (&b""[..], "vhost:eu"));
    }

    #[test]
    fn amqp_16_a_refused_login_is_not_tried_in_a_storm() {
        let broker = Broker::new("hub", URLS.parse("amqp://localhost").unwrap());
        let closed = |condition| Fault::Closed(Some(ErrorBody::new(condition, "why")));
        for (fault, is_broken) in [
            (closed(Condition::UnauthorizedAccess), true),
            (closed(Condition::NotAllowed), true),
            (closed(Condition::ConnectionForced), false),
            (closed(Condition::InternalError), false),
            (Fault::Lost, false),
        ] {
            assert_eq!(not_opened(&broker, &fault).is_broken, is_broken, "{fault}");
        }
    }

    /// What an operator reads is what the broker said.
    #[test]
    fn amqp_20_20_a_fault_says_why() {
        let error = ErrorBody::new(Condition::NotFound, "no queue 'x'");
        let fault = Fault::Detached(Some(error));
        let said = "the broker detached the link: amqp:not-found: no queue 'x'";
        assert_eq!(fault.to_string(), said);
        assert!(fault.is(Condition::NotFound) && !fault.is(Condition::Stolen));
        assert_eq!(Fault::Lost.to_string(), "the connection was lost");
    }
}
