//! A site without routes or a store, so that one benchmark process can run a fleet.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::time::{Instant, interval};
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

/// Pushes a reading to the URL `up` every second, and calls `on_command` for each message of the
/// queue at `down`. Dials as a gateway does, and runs until it is dropped.
///
/// # Errors
///
/// Fails if `up` is not a URL, or the runtime cannot start.
pub async fn simulate_site(
    identity: Identity,
    up: &str,
    down: &str,
    on_command: impl FnMut(),
) -> Result<(), ComponentError> {
    let context = RuntimeContext::with_identity(
        identity,
        Trust::by_address(),
        LinkSettings::default(),
        Arc::default(),
    )?;
    let (remote, dialing) = Dialer::start(&context, EndpointAddr::parse(up)?);
    let remote = Arc::new(remote);
    tokio::join!(
        dialing,
        push(Opener::new(Arc::clone(&remote), up)),
        consume(Opener::new(remote, down), on_command)
    );
    Ok(())
}

async fn push(mut opener: Opener) {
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
        let mut seconds = interval(Duration::from_secs(1));
        loop {
            // This is large enough to be compressed by every stream, so the hub needs all its
            // inflaters.
            let reading = Envelope::new(Topic::default(), [b'7'; 512][..].into(), Instant::now());
            tokio::select! {
                _ = seconds.tick() => {
                    sender.push(message::encode(&reading, "temp", 0, &mut buffer), None);
                }
                event = sender.next() => if event.is_err() {
                    break;
                },
            }
        }
    }
}

async fn consume(mut opener: Opener, mut on_command: impl FnMut()) {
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
            if let Frame::Message { .. } = frame {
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
                on_command();
            }
        }
    }
}
