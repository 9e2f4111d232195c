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
/// The last messages of a subscription: so many come at least, and none behind them is written.
const LAST_ONES: u64 = 256;
/// Of what comes during a round trip, so many times as much may be on its way when the server hears that we leave.
const RUSH: u64 = 4;
/// A round trip that takes longer is not waited for by whoever leaves.
const LONGEST_TRIP: Duration = Duration::from_millis(250);
/// Behind it nothing has come for so long: what comes later was not on its way.
const STILL: Duration = Duration::from_millis(50);

/// One subscription.
pub(crate) struct Reader {
    messages: Subscriber,
    read: u64,
    parting: Parting,
}

/// How far a reader has left.
enum Parting {
    /// It stays.
    No,
    /// Finds out how much comes during a round trip.
    Measures {
        line: Line,
        before: u64,
        trip: BoxFuture<'static, bool>,
    },
    /// Knows which message is to be the last one.
    Counts { line: Line, last: u64 },
    /// Something may be on its way. `heard`: a message came since this wait began.
    Waits {
        line: Line,
        heard: bool,
        still: BoxFuture<'static, ()>,
    },
    /// Nothing was, a moment ago.
    Still,
    /// The server is told.
    Gone,
}

impl Reader {
    pub(super) fn new(messages: Subscriber) -> Self {
        Self {
            messages,
            read: 0,
            parting: Parting::No,
        }
    }

    /// How many messages were read here.
    pub(super) fn read(&self) -> u64 {
        self.read
    }

    /// The next message; `None` when the connection, or the subscription, is over.
    ///
    /// Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Result<Incoming, Unreadable>> {
        loop {
            let message = match &mut self.parting {
                Parting::No | Parting::Gone => self.messages.next().await,
                Parting::Measures { line, before, trip } => {
                    let next = tokio::select! {
                        biased;
                        _answered = &mut *trip => None,
                        message = self.messages.next() => Some(message),
                    };
                    let Some(message) = next else {
                        let arrived = line.arrived();
                        let rush = arrived.saturating_sub(*before).saturating_mul(RUSH);
                        let last = arrived.saturating_add(rush).saturating_add(LAST_ONES);
                        let line = line.clone();
                        self.parting = Parting::Counts { line, last };
                        continue;
                    };
                    message
                }
                Parting::Counts { line, last } => {
                    if self.messages.unsubscribe_after(*last).await.is_err() {
                        debug!("failed to unsubscribe: connection closed");
                    }
                    self.parting = Parting::Waits {
                        line: line.clone(),
                        heard: false,
                        still: wait(line),
                    };
                    continue;
                }
                Parting::Waits { line, heard, still } => {
                    let next = tokio::select! {
                        biased;
                        message = self.messages.next() => Some(message),
                        () = &mut *still => None,
                    };
                    match next {
                        Some(message) => {
                            *heard = true;
                            message
                        }
                        None if std::mem::take(heard) => {
                            *still = wait(line);
                            continue;
                        }
                        None => {
                            self.parting = Parting::Still;
                            continue;
                        }
                    }
                }
                Parting::Still => {
                    self.leave().await;
                    continue;
                }
            };
            self.read += u64::from(message.is_some());
            return message.map(Incoming::new);
        }
    }

    /// The next message if it is here already, however much this task has read in its turn.
    pub(crate) fn try_next(&mut self) -> Option<Result<Incoming, Unreadable>> {
        let next = unconstrained(self.messages.next()).now_or_never();
        let message = next.flatten()?;
        self.read += 1;
        if let Parting::Waits { heard, .. } = &mut self.parting {
            *heard = true;
        }
        Some(Incoming::new(message))
    }

    /// Unsubscribes at once. The library forgets the subscription before the server has heard of it, so what is on its way is lost.
    pub(crate) async fn leave(&mut self) {
        if self.messages.drain().await.is_err() {
            debug!("failed to unsubscribe: connection closed");
        }
        self.parting = Parting::Gone;
    }

    /// Leaves when nothing is on its way any more, and ends then. Where messages come one after the other that is behind the last of
    /// so many, which the server and we count alike; else when a round trip has brought none.
    pub(crate) fn part(&mut self, line: &Line) {
        if !matches!(self.parting, Parting::No) {
            return;
        }
        let there_and_back = line.clone();
        self.parting = Parting::Measures {
            line: line.clone(),
            before: line.arrived(),
            trip: Box::pin(async move { there_and_back.round_trip(LONGEST_TRIP).await }),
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
