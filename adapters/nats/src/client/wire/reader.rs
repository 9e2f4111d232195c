//! The reading half: one subscription, and how it is left without losing what is on its way.

use std::str::FromStr;
use std::time::Duration;

use async_nats::{HeaderMap, HeaderName, HeaderValue, Subscriber};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use tokio::task::unconstrained;
use tokio::time::sleep;
use tracing::debug;

use super::line::Line;
use crate::codec::{BadHeaders, Headers};

/// Text of a control line, as it was read.
pub(crate) use async_nats::Subject as Name;

/// Payloads below this are copied out of the read buffer, so that a small message that waits does not keep 64 KiB alive.
const DETACH_BELOW: usize = 16 << 10;
/// A round trip that takes longer is not waited for by whoever leaves.
const LONGEST_TRIP: Duration = Duration::from_millis(250);
/// Behind it nothing has come for so long: what comes later was not on its way.
const STILL: Duration = Duration::from_millis(50);

/// One subscription.
pub(crate) struct Reader {
    messages: Subscriber,
    parting: Parting,
}

/// The progress of unsubscribing.
enum Parting {
    No,
    /// Messages may be in transit. `received` is set if one arrived since `quiet` started.
    Waiting {
        line: Line,
        received: bool,
        quiet: BoxFuture<'static, ()>,
    },
    /// Nothing is in transit, so the subscription can be removed.
    Quiet,
    Done,
}

impl Reader {
    pub(super) fn new(messages: Subscriber) -> Self {
        Self {
            messages,
            parting: Parting::No,
        }
    }

    /// The next message; `None` when the connection, or the subscription, is over.
    ///
    /// Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Result<Incoming, Unreadable>> {
        loop {
            match &mut self.parting {
                Parting::No | Parting::Done => {
                    return self.messages.next().await.map(Incoming::new);
                }
                Parting::Waiting {
                    line,
                    received,
                    quiet,
                } => {
                    tokio::select! {
                        biased;
                        message = self.messages.next() => {
                            *received = true;
                            return message.map(Incoming::new);
                        }
                        () = &mut *quiet => {}
                    }
                    match std::mem::take(received) {
                        true => *quiet = wait(line),
                        false => self.parting = Parting::Quiet,
                    }
                }
                Parting::Quiet => {
                    if self.messages.drain().await.is_err() {
                        debug!("failed to unsubscribe: connection closed");
                    }
                    self.parting = Parting::Done;
                }
            }
        }
    }

    /// The next message if it is here already, however much this task has read in its turn.
    pub(crate) fn try_next(&mut self) -> Option<Result<Incoming, Unreadable>> {
        let next = unconstrained(self.messages.next()).now_or_never();
        let message = next.flatten()?;
        if let Parting::Waiting { received, .. } = &mut self.parting {
            *received = true;
        }
        Some(Incoming::new(message))
    }

    /// Unsubscribes once a round trip has brought no message; [`next`](Self::next) then returns
    /// `None`. async-nats would discard the messages in transit if it unsubscribed at once.
    pub(crate) fn part(&mut self, line: &Line) {
        self.parting = Parting::Waiting {
            line: line.clone(),
            received: false,
            quiet: wait(line),
        };
    }
}

fn wait(line: &Line) -> BoxFuture<'static, ()> {
    let line = line.clone();
    Box::pin(async move {
        let _answered: bool = line.round_trip(LONGEST_TRIP).await;
        sleep(STILL).await;
    })
}

/// A message of the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Incoming {
    pub(crate) subject: Name,
    pub(crate) reply: Option<Name>,
    pub(crate) headers: Headers,
    /// The server speaks in place of a message: what, and in words.
    pub(crate) status: Option<(u16, String)>,
    pub(crate) payload: Bytes,
}

/// A message whose headers are more than is read, or none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Unreadable {
    pub(crate) subject: Name,
    pub(crate) reply: Option<Name>,
    pub(crate) payload: Bytes,
    pub(crate) why: BadHeaders,
}

impl Incoming {
    pub(super) fn new(message: async_nats::Message) -> Result<Self, Unreadable> {
        let headers = message
            .headers
            .as_ref()
            .map_or(Ok(Headers::new()), from_map);
        let payload = match message.payload.len() {
            1..DETACH_BELOW => Bytes::copy_from_slice(&message.payload),
            _ => message.payload,
        };
        let (subject, reply) = (message.subject, message.reply);
        match headers {
            Ok(headers) => Ok(Self {
                subject,
                reply,
                headers,
                status: message
                    .status
                    .map(|status| (status.as_u16(), message.description.unwrap_or_default())),
                payload,
            }),
            Err(why) => Err(Unreadable {
                subject,
                reply,
                payload,
                why,
            }),
        }
    }
}

/// The library keeps no order between different names, so they are sorted: one message looks the same each time.
fn from_map(map: &HeaderMap) -> Result<Headers, BadHeaders> {
    let mut entries: Vec<(&str, &Vec<HeaderValue>)> = map
        .iter()
        .map(|(name, values)| (name.as_ref(), values))
        .collect();
    entries.sort_unstable_by_key(|(name, _)| *name);
    let mut headers = Headers::new();
    for (name, values) in entries {
        for value in values {
            headers.push(name, value.as_str())?;
        }
    }
    Ok(headers)
}

pub(super) fn to_map(headers: &Headers) -> HeaderMap {
    let mut map = HeaderMap::new();
    for (name, value) in headers.iter() {
        // Whatever is in our headers can be written: both conversions are total for it.
        if let (Ok(name), Ok(value)) = (HeaderName::from_str(name), HeaderValue::from_str(value)) {
            map.append(name, value);
        }
    }
    map
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nats_5_headers_cross_the_library_and_come_back() {
        let mut headers = Headers::new();
        for (name, value) in [("A", "1"), ("Nats-Msg-Id", "x"), ("b", "2"), ("b", "3")] {
            headers.push(name, value).unwrap();
        }
        assert_eq!(from_map(&to_map(&headers)), Ok(headers));
    }
}
