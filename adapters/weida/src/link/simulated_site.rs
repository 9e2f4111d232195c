//! A site without routes or a store, so that one benchmark process can run a fleet.

use std::sync::Arc;

use bytes::BytesMut;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use tokio::time::Instant;
use weida::{EndpointAddr, Identity, Trust};
use weida_engine::adapter::{ComponentError, RouteStats};
use weida_engine::config::LinkSettings;
use weida_engine::{Envelope, Level, Topic};

use super::dialer::Dialer;
use super::frame::{Frame, Purpose};
use super::message;
use super::remote::Opener;
use super::sender::{LinkSender, MIN_WINDOW_BYTES, SendOptions};
use crate::runtime::RuntimeContext;

/// Pushes the topics and payloads of `readings` to the URL `up`, and calls `on_command` with each
/// encoded message of the queue at `down`, which ends with its payload.
///
/// Dials as a gateway does, and runs until it is dropped.
///
/// # Errors
///
/// Fails if `up` is not a URL, or the runtime cannot start.
pub async fn simulate_site(
    identity: Identity,
    up: &str,
    down: &str,
    readings: BoxStream<'static, (&'static str, Vec<u8>)>,
    on_command: impl FnMut(&[u8]),
) -> Result<(), ComponentError> {
    let context = RuntimeContext::with_identity(
        identity,
        Trust::by_address(),
        LinkSettings::default(),
        None,
        Arc::default(),
    )?;
    let (remote, dialing) = Dialer::start(&context, EndpointAddr::parse(up)?);
    let remote = Arc::new(remote);
    tokio::join!(
        dialing,
        push(Opener::new(Arc::clone(&remote), up), readings),
        consume(Opener::new(remote, down), on_command)
    );
    Ok(())
}

async fn push(mut opener: Opener, mut readings: BoxStream<'static, (&'static str, Vec<u8>)>) {
    let purpose = Purpose::Push { on_receipt: false };
    let options = SendOptions {
        compress: true,
        ..SendOptions::default()
    };
    let mut buffer = BytesMut::new();
    while let Some((stream, ..)) = opener
        .open(&purpose, None, &RouteStats::default(), drop)
        .await
    {
        let mut sender = LinkSender::<()>::new(stream, options);
        loop {
            tokio::select! {
                biased;
                Some((topic, payload)) = readings.next(), if sender.has_room() => {
                    let reading = Envelope::new(Topic::default(), payload.into(), Instant::now());
                    sender.push(message::encode(&reading, topic, 0, &mut buffer), None);
                }
                event = sender.next() => if event.is_err() {
                    break;
                },
            }
        }
    }
}

async fn consume(mut opener: Opener, mut on_command: impl FnMut(&[u8])) {
    let purpose = Purpose::Consume {
        name: String::new(),
        filter: String::new(),
        prefetch: 1024,
        is_standby: false,
    };
    while let Some((mut stream, ..)) = opener
        .open(&purpose, None, &RouteStats::default(), drop)
        .await
    {
        let mut first = 0;
        while let Ok(frame) = stream.next_frame().await {
            if let Frame::Message { bytes, .. } = frame {
                stream.send(&Frame::Outcome {
                    first,
                    count: 1,
                    verdict: Ok(Level::Processed),
                });
                stream.send(&Frame::Window {
                    read: stream.read,
                    size: MIN_WINDOW_BYTES,
                });
                first += 1;
                on_command(&bytes);
            }
        }
    }
}
