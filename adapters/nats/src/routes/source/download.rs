//! Receives one message of a consumer on a connection of its own.
//!
//! nats-server closes the connection of a client if one write takes longer than its
//! `write_deadline`, however much of it has left, and it cannot send a message in parts. On a slow
//! line, a large message can therefore end every connection. async-nats does not show which message
//! that is, but a direct connection has its first line. If the server closes that connection while
//! the route's own stays open, the message is at fault and not the line.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::debug;
use weida_engine::{SourceHandle, Untrusted};
use weida_net::{Disconnect, DisconnectKind};

use crate::client::{Connection, ConnectionContext, Event, IncomingMessage, reason};
use crate::codec::{HeaderList, MessageHead, PublishRef, Subject};
use crate::state::{AckKind, AckSubject};

/// The request for one message, which the server keeps for 2 s.
const PULL_REQUEST: &[u8] = br#"{"batch":1,"expires":2000000000}"#;
/// How long the first line of a response may take.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How often the route and the server are told that the message is still arriving.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// What an operator can do about a message that does not arrive in time.
pub(super) const ADVICE: &str = "raise `write_deadline` in the server's configuration";

/// A download that is under way.
pub(super) type Download = BoxFuture<'static, Downloaded>;

/// The result of a [`Download`].
pub(super) enum Downloaded {
    Complete(IncomingMessage),
    /// The connection was lost while this message arrived.
    CutOff(CutOffMessage),
    /// The consumer had no message, or the download failed for another reason.
    Nothing,
}

/// What is known about a message of which only a part has arrived.
pub(super) struct CutOffMessage {
    pub(super) ack_subject: AckSubject,
    pub(super) subject: String,
    pub(super) description: String,
}

/// The consumer to download from.
pub(super) struct DownloadRequest {
    pub(super) pull_subject: Subject,
    pub(super) inbox: String,
    /// `None` if the consumer takes no acknowledgements.
    pub(super) ack_wait: Option<Duration>,
    pub(super) route: SourceHandle,
}

impl DownloadRequest {
    /// Downloads the consumer's next message. The route must have no open pull request.
    pub(super) fn start(self, context: &ConnectionContext) -> Download {
        let connecting = context.connect_again();
        Box::pin(async move {
            let result = match connecting.await {
                Ok(mut connection) => self.receive(&mut connection).await,
                Err(disconnect) => Err(disconnect),
            };
            result.unwrap_or_else(|error| {
                debug!(%error, "failed to download a message on a separate connection");
                Downloaded::Nothing
            })
        })
    }

    async fn receive(self, connection: &mut Connection) -> Result<Downloaded, Disconnect> {
        let inbox: Subject = self.inbox.parse().or(Err(reason::NO_INBOX))?;
        let replies = format!("{inbox}.*").parse().or(Err(reason::NO_INBOX))?;
        connection.subscribe(&replies, None, 0);
        publish(connection, &self.pull_subject, Some(&inbox), PULL_REQUEST);
        let requested_at = Instant::now();
        let ack_interval = self.ack_wait.map_or(Duration::MAX, |wait| wait / 3);
        let mut ticks = interval(PROGRESS_INTERVAL.min(ack_interval));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            while let Some(event) = connection.next_event()? {
                if let Event::Message(message) = event {
                    // Only a delivery has a reply subject. A status ends the request.
                    return Ok(match message.reply {
                        Some(_) => Downloaded::Complete(IncomingMessage::from_delivery(message)),
                        None => Downloaded::Nothing,
                    });
                }
            }
            tokio::select! {
                exchanged = connection.drive_io() => match (exchanged, arriving(connection)) {
                    (Ok(()), _) => {}
                    (Err(error), Some(message)) if error.kind == DisconnectKind::Lost => {
                        return Ok(Downloaded::CutOff(message));
                    }
                    (Err(error), _) => return Err(error),
                },
                _ = ticks.tick() => match arriving(connection) {
                    Some(message) => self.report_progress(connection, &message.ack_subject),
                    None if requested_at.elapsed() > RESPONSE_TIMEOUT => return Err(reason::SILENT),
                    None => {}
                },
            }
        }
    }

    fn report_progress(&self, connection: &mut Connection, message: &AckSubject) {
        self.route.report_progress();
        if self.ack_wait.is_some() {
            let payload = AckKind::Progress.to_payload();
            publish(connection, &message.subject, None, &payload);
        }
    }
}

/// Awaits the download, or waits forever if there is none. Cancel safe.
pub(super) async fn finished(download: &mut Option<Download>) -> Downloaded {
    let Some(running) = download else {
        return std::future::pending().await;
    };
    let downloaded = running.await;
    *download = None;
    downloaded
}

/// Names a message by its size and subject.
pub(super) fn describe(head: MessageHead<'_>) -> String {
    let subject = String::from_utf8_lossy(head.subject);
    format!("{} bytes to {:?}", head.total_bytes, Untrusted(&subject))
}

fn arriving(connection: &Connection) -> Option<CutOffMessage> {
    let head = connection.incomplete_message()?;
    Some(CutOffMessage {
        ack_subject: AckSubject::parse(std::str::from_utf8(head.reply?).ok()?).ok()?,
        subject: String::from_utf8_lossy(head.subject).into_owned(),
        description: describe(head),
    })
}

fn publish(
    connection: &mut Connection,
    subject: &Subject,
    inbox: Option<&Subject>,
    payload: &[u8],
) {
    let message = PublishRef {
        subject,
        reply: inbox.map(|inbox| (inbox, 0)),
        headers: &HeaderList::new(),
        payload,
    };
    if let Err(error) = connection.publish(message) {
        debug!(%error, %subject, "failed to publish");
    }
}
