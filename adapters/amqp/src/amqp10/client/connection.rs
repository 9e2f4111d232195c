//! One connection to an AMQP 1.0 broker: the socket and the protocol state machine.

use std::fmt;
use std::time::Duration;

use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf, split};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use weida_engine::engine::RouteSettings;
use weida_net::{
    BrokerUrl, DeadlineTimer, Disconnect, DisconnectKind, Progress, Stream, dial_broker,
    with_timeout,
};
use zeroize::Zeroizing;

use super::link::{LinkMismatch, LinkRequest};
use crate::amqp10::codec::{Attach, Condition, ErrorBody};
use crate::amqp10::config::broker::Broker;
use crate::amqp10::config::listener::{MAX_OUTPUT_BYTES, SECTION_OVERHEAD_BYTES};
use crate::amqp10::io::{ReadBuffer, write_or_flush};
use crate::amqp10::routes::client::rabbitmq_queue_address;
use crate::amqp10::state::{ClientLogin, Connection, ConnectionLimits, Event, LinkId};
use crate::broker::{Mechanism, SILENT, vhost};
use crate::stream::{LIST_A_REPLICA, NO_LOCAL_REPLICA};

/// How long to wait for the broker while ending sessions or closing.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The broker's software, as its `open` names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Product {
    RabbitMq,
    Artemis,
    ActiveMq,
    BrokerJ,
    Other,
}

impl Product {
    fn of(name: Option<&str>) -> Self {
        match name.unwrap_or_default() {
            "RabbitMQ" => Self::RabbitMq,
            "apache-activemq-artemis" => Self::Artemis,
            "ActiveMQ" => Self::ActiveMq,
            "Broker-J" => Self::BrokerJ,
            _ => Self::Other,
        }
    }
}

/// The reason why a connection or a link ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ClientError {
    /// The socket was closed or failed.
    Lost,
    /// The broker did not respond in time.
    Timeout,
    /// The broker sent nothing for the idle timeout.
    Silent,
    /// An operator requested a reconnect.
    Requested,
    /// The broker violated the protocol, and the gateway ended the link or the connection with this
    /// error.
    Protocol(ErrorBody),
    /// The broker attached the link, but not as the route needs it.
    Unsuitable(LinkMismatch),
    /// The broker closed the connection.
    Closed(Option<ErrorBody>),
    /// The broker detached the link or ended its session.
    Detached(Option<ErrorBody>),
}

impl ClientError {
    /// Returns the error that the broker sent, if any.
    pub(crate) const fn error(&self) -> Option<&ErrorBody> {
        match self {
            Self::Closed(error) | Self::Detached(error) => error.as_ref(),
            Self::Lost
            | Self::Timeout
            | Self::Silent
            | Self::Requested
            | Self::Protocol(_)
            | Self::Unsuitable(_) => None,
        }
    }

    /// Returns whether the broker sent an error with this condition.
    pub(crate) fn is(&self, condition: Condition) -> bool {
        self.error().is_some_and(|error| error.is(condition))
    }

    /// Returns whether only another node can serve the stream.
    pub(crate) fn lacks_replica(&self) -> bool {
        let text = self.error().and_then(|error| error.description.as_deref());
        text.is_some_and(|text| text.contains(NO_LOCAL_REPLICA))
    }

    /// Returns what an operator can do about the error of an open connection.
    pub(crate) fn remedy(&self) -> Option<&'static str> {
        match self {
            Self::Unsuitable(LinkMismatch::NotAQueue(_)) => Some(
                "Create a queue of this name at the broker, or write `address` to use the topic.",
            ),
            Self::Unsuitable(LinkMismatch::Discards) => {
                Some("Remove `on_unroutable`, which needs a broker that reports such messages.")
            }
            Self::Unsuitable(_) => {
                Some("Use a filter that the broker supports for this kind of address.")
            }
            _ if self.lacks_replica() => Some(LIST_A_REPLICA),
            _ => self.error().and_then(super::remedy::for_error),
        }
    }

    /// Converts the error into the reason for a disconnect.
    pub(crate) fn to_disconnect(&self) -> Disconnect {
        let (kind, reason) = match self {
            Self::Closed(Some(_)) if !self.is(Condition::ConnectionForced) => (
                DisconnectKind::Refused,
                "the broker closed the connection with an error",
            ),
            Self::Closed(_) => (DisconnectKind::Refused, "the broker closed the connection"),
            Self::Detached(_) => (DisconnectKind::Refused, "the broker detached the link"),
            Self::Unsuitable(_) => (DisconnectKind::Refused, "the link does not suit the route"),
            Self::Requested => return Disconnect::REQUESTED,
            Self::Silent => return SILENT.with_detail(self),
            Self::Lost | Self::Timeout | Self::Protocol(_) => (
                DisconnectKind::Lost,
                "the connection to the broker was lost",
            ),
        };
        Disconnect::new(kind, reason)
            .with_detail(self)
            .or_remedy(self.remedy())
    }
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = match self {
            Self::Lost => "the connection was lost",
            Self::Timeout => "the broker did not respond in time",
            Self::Silent => "the broker was silent until the idle timeout",
            Self::Requested => Disconnect::REQUESTED.reason,
            Self::Protocol(error) => return write!(f, "protocol error: {error}"),
            Self::Unsuitable(mismatch) => return write!(f, "{mismatch}"),
            Self::Closed(_) => "the broker closed the connection",
            Self::Detached(_) => "the broker detached the link",
        };
        f.write_str(message)?;
        self.error().map_or(Ok(()), |error| write!(f, ": {error}"))
    }
}

/// An open connection.
pub(crate) struct BrokerConnection {
    read: ReadHalf<Stream>,
    write: WriteHalf<Stream>,
    input: ReadBuffer,
    machine: Connection,
    /// Whether the TLS layer may still buffer written bytes.
    unflushed: bool,
    timer: DeadlineTimer,
    progress: Progress,
    /// The TLS error, if one ended the connection.
    tls_error: Option<Disconnect>,
    /// The channel of the route's session. Replies use separate sessions.
    session: u16,
    attach_timeout: Duration,
    product: Product,
    /// Whether the broker's `open` has announced that it closes the connection.
    is_refused: bool,
    /// Changes when an operator requests a reconnect.
    reconnect: watch::Receiver<()>,
}

impl BrokerConnection {
    /// Dials, logs in, opens, and begins a session.
    pub(crate) async fn open(
        broker: &Broker,
        container_id: &str,
        url: &BrokerUrl,
        reconnect: watch::Receiver<()>,
    ) -> Result<Self, Disconnect> {
        let opened = async {
            let login = client_login(broker, url);
            let stream = dial_broker(url, &broker.common, &[b"amqp"]).await?;
            let progress = stream.progress();
            let (read, write) = split(stream);
            let limits = ConnectionLimits {
                container_id: container_id.into(),
                idle_timeout: broker.amqp.idle_timeout.get(),
                // The route's session, and one for each reply address.
                channel_max: 63,
                // The only receiving link has its own size limit, which does not close the
                // connection.
                max_partial_bytes: usize::MAX,
                max_unsettled: usize::from(u16::MAX),
                ..ConnectionLimits::default()
            };
            let mut connection = Self {
                read,
                write,
                input: ReadBuffer::new(),
                machine: Connection::dial(limits, login, Instant::now()),
                unflushed: false,
                timer: DeadlineTimer::default(),
                progress,
                tls_error: None,
                session: 0,
                attach_timeout: broker.amqp.attach_timeout.get(),
                product: Product::Other,
                is_refused: false,
                reconnect,
            };
            loop {
                match connection.next().await {
                    Ok(Event::Opened(open)) => {
                        connection.product = Product::of(open.product.as_deref());
                        connection.is_refused = open.is_refusal;
                        break;
                    }
                    Ok(_) => {}
                    Err(error) => {
                        return Err(connection
                            .tls_error
                            .unwrap_or_else(|| handshake_failure(broker, &error)));
                    }
                }
            }
            // The first session always gets channel 0, which every broker permits.
            connection.session = connection.machine.begin_session().unwrap_or_default();
            Ok(connection)
        };
        with_timeout(broker.connect_timeout(), Box::pin(opened)).await
    }

    /// Returns the protocol state machine.
    pub(crate) const fn machine(&mut self) -> &mut Connection {
        &mut self.machine
    }

    /// Returns the broker's software.
    pub(crate) const fn product(&self) -> Product {
        self.product
    }

    /// Returns whether the broker has announced that it closes the connection.
    pub(crate) const fn is_refused(&self) -> bool {
        self.is_refused
    }

    /// Returns the address of a queue at this broker.
    pub(crate) fn queue_address(&self, queue: &str) -> Box<str> {
        if self.product == Product::RabbitMq {
            rabbitmq_queue_address(queue).into()
        } else {
            queue.into()
        }
    }

    /// Returns whether the output buffer can accept another message.
    pub(crate) fn has_output_capacity(&mut self) -> bool {
        self.machine.output().len() < MAX_OUTPUT_BYTES
    }

    /// Attaches a link without credit, and returns the broker's `attach` if it provides what
    /// `request` needs.
    pub(crate) async fn attach(
        &mut self,
        request: LinkRequest,
    ) -> Result<(LinkId, Box<Attach>), ClientError> {
        let link = self.machine.attach(self.session, request.attach.clone(), 0);
        let link = link.ok_or(ClientError::Detached(None))?;
        let attach_timeout = self.attach_timeout;
        let progress = self.progress.clone();
        let response = async {
            loop {
                match self.next().await? {
                    Event::Attached(id, attach) if id == link => return Ok((link, attach)),
                    Event::Detached(id) if id == link => return Err(self.take_detach_error()),
                    _ => {}
                }
            }
        };
        let response = progress.timeout(attach_timeout, response);
        let (link, attach) = response.await.unwrap_or(Err(ClientError::Timeout))?;
        if let Err(mismatch) = request.check(&attach) {
            // Closing the link removes a new subscription that would collect every message.
            if matches!(mismatch, LinkMismatch::Filter(_)) && !request.may_resume {
                self.machine.detach(link, None);
            }
            return Err(ClientError::Unsuitable(mismatch));
        }
        self.set_discard_threshold(link, RouteSettings::MAX_READ_BYTES);
        Ok((link, attach))
    }

    /// Makes the link buffer payloads of `payload_bytes`, and discard larger ones as they arrive.
    pub(crate) fn set_discard_threshold(&mut self, link: LinkId, payload_bytes: usize) {
        let bytes = payload_bytes.saturating_add(SECTION_OVERHEAD_BYTES);
        self.machine.discard_above(link, bytes);
    }

    /// Returns the error for the link that was detached last.
    pub(crate) fn take_detach_error(&mut self) -> ClientError {
        match self.machine.take_error() {
            Some(error) if self.machine.is_own_error() => ClientError::Protocol(error),
            error => ClientError::Detached(error),
        }
    }

    /// Waits for the next event from the broker, and writes pending output meanwhile.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Event, ClientError> {
        loop {
            match self.receive()? {
                Some(event) => return Ok(event),
                None => self.poll_io().await?,
            }
        }
    }

    /// Ends every session and waits briefly for the broker's `end`, so that the broker processes
    /// earlier dispositions before the connection closes.
    pub(crate) async fn end_sessions(&mut self) {
        self.machine.end_sessions();
        let ended = async {
            while !self.machine.sessions_ended() {
                while self.receive()?.is_some() {}
                if !self.machine.sessions_ended() {
                    self.poll_io().await?;
                }
            }
            Ok(())
        };
        // The sessions are not used again, whether or not the broker responds.
        let _: Result<Result<(), ClientError>, _> = timeout(CLOSE_TIMEOUT, ended).await;
    }

    /// Ends the route's session, and begins another once the broker has confirmed that.
    pub(crate) async fn restart_session(&mut self) -> Result<(), ClientError> {
        self.machine.close_session(self.session);
        self.machine.set_full(false);
        let attach_timeout = self.attach_timeout;
        let progress = self.progress.clone();
        let ended = async {
            while self.machine.has_ending_sessions() {
                self.next().await?;
            }
            Ok(())
        };
        let ended = progress.timeout(attach_timeout, ended).await;
        ended.unwrap_or(Err(ClientError::Timeout))?;
        self.session = self
            .machine
            .begin_session()
            .ok_or(ClientError::Detached(None))?;
        Ok(())
    }

    /// Sends `close` and shuts the socket down.
    pub(crate) async fn close(mut self) {
        self.machine.close(None);
        let flush = async {
            while !self.machine.output().is_empty() {
                let written = write_or_flush(&mut self.write, self.machine.output()).await;
                if !matches!(written, Ok(1..)) {
                    return Err(ClientError::Lost);
                }
            }
            self.write.shutdown().await.map_err(|_| ClientError::Lost)
        };
        // The connection is dropped even if the write fails.
        let _: Result<Result<(), ClientError>, _> = timeout(CLOSE_TIMEOUT, flush).await;
    }

    pub(crate) fn progress(&self) -> Progress {
        self.progress.clone()
    }

    /// Returns the next event among the bytes that were already read.
    pub(crate) fn receive(&mut self) -> Result<Option<Event>, ClientError> {
        match self.machine.receive(&mut self.input.bytes, Instant::now()) {
            Ok(Some(Event::Closed(error))) => Err(ClientError::Closed(error)),
            received => received.map_err(|violation| {
                ClientError::Protocol(ErrorBody::new(violation.condition, violation.description))
            }),
        }
    }

    /// Performs one write, one read or one timer check.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn poll_io(&mut self) -> Result<(), ClientError> {
        let pending_bytes = self.machine.output().len();
        let deadline = self.machine.next_deadline();
        let deadline = deadline.unwrap_or_else(|| Instant::now() + CLOSE_TIMEOUT);
        let can_write = pending_bytes > 0 || self.unflushed;
        tokio::select! {
            biased;
            Ok(()) = self.reconnect.changed() => return Err(ClientError::Requested),
            written = write_or_flush(&mut self.write, self.machine.output()), if can_write => {
                match written {
                    Ok(1..) => {
                        self.unflushed = true;
                        self.machine.wrote(Instant::now());
                    }
                    Ok(0) if pending_bytes == 0 => self.unflushed = false,
                    Ok(0) | Err(_) => return Err(ClientError::Lost),
                }
            }
            read = self.input.fill(&mut self.read) => match read {
                Ok(1..) => {}
                Ok(0) => return Err(ClientError::Lost),
                Err(error) => {
                    self.tls_error = Disconnect::if_tls_error(&error);
                    return Err(ClientError::Lost);
                }
            },
            () = self.timer.sleep_until(deadline) => {
                // On a slow line, one frame can take longer than the idle timeout.
                if let Some(at) = self.progress.last() {
                    self.machine.reset_idle_timer(at);
                }
                let checked = self.machine.check_time(Instant::now());
                checked.map_err(|_idle| ClientError::Silent)?;
            }
        }
        Ok(())
    }
}

fn handshake_failure(broker: &Broker, error: &ClientError) -> Disconnect {
    if error.is(Condition::UnauthorizedAccess) {
        broker.bad_login().with_detail(error)
    } else if error.is(Condition::NotAllowed) || error.is(Condition::NotFound) {
        broker.bad_vhost().with_detail(error)
    } else if error.is(Condition::ResourceLimitExceeded) {
        error
            .to_disconnect()
            .with_remedy(weida_engine::remedy::RAISE_CONNECTION_LIMIT)
    } else {
        error.to_disconnect()
    }
}

/// Returns the SASL response and the host name to open.
fn client_login(broker: &Broker, url: &BrokerUrl) -> ClientLogin {
    let user = broker.common.username.as_deref();
    let (mechanism, response) = match broker.amqp.mechanism(user.is_some()) {
        Mechanism::Plain => {
            let user = user.unwrap_or_default();
            let password = broker.password();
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
    ClientLogin {
        mechanism: mechanism.into(),
        response: Zeroizing::new(response),
        hostname: Some(hostname),
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::config::Secret;

    use super::*;
    use crate::URLS;

    #[test]
    fn each_mechanism_has_its_own_response() {
        let login_for = |mechanism, url: &str| {
            let mut broker = Broker::new("hub", URLS.parse(url).unwrap());
            broker.amqp.mechanism = Some(mechanism);
            broker.common.username = Some("gw".into());
            broker.common.password = Some(Secret::new("pw"));
            let login = client_login(&broker, &broker.urls[0]);
            assert!(!format!("{login:?}").contains("pw"));
            (login.response.to_vec(), login.hostname.unwrap())
        };
        let (response, hostname) = login_for(Mechanism::Plain, "amqp://hub.example");
        assert_eq!((&*response, &*hostname), (&b"\0gw\0pw"[..], "hub.example"));
        let (response, hostname) = login_for(Mechanism::External, "amqp://hub.example/eu");
        assert_eq!((&*response, &*hostname), (&b""[..], "vhost:eu"));
    }

    #[test]
    fn rejected_login_is_retried_slowly() {
        let broker = Broker::new("hub", URLS.parse("amqp://localhost").unwrap());
        let closed = |condition| ClientError::Closed(Some(ErrorBody::new(condition, "why")));
        for (error, needs_operator) in [
            (closed(Condition::UnauthorizedAccess), true),
            (closed(Condition::NotAllowed), true),
            (closed(Condition::ConnectionForced), false),
            (closed(Condition::InternalError), false),
            (ClientError::Lost, false),
        ] {
            assert_eq!(
                handshake_failure(&broker, &error).needs_operator,
                needs_operator,
                "{error}"
            );
        }
    }

    #[test]
    fn error_message_includes_the_brokers_condition() {
        let error = ErrorBody::new(Condition::NotFound, "no queue 'x'");
        let error = ClientError::Detached(Some(error));
        let expected = "the broker detached the link: amqp:not-found: no queue 'x'";
        assert_eq!(error.to_string(), expected);
        assert!(error.is(Condition::NotFound) && !error.is(Condition::Stolen));
        assert_eq!(ClientError::Lost.to_string(), "the connection was lost");
    }
}
