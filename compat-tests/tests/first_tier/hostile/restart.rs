//! Tests of how a client reconnects after RESTARTING and after other close codes.
//!
//! The client's backoff is one hour, so only RESTARTING can cause an immediate reconnect.

use std::any::Any;
use std::time::Duration;

use tokio::sync::mpsc;
use weida_core::codes;

use crate::common::hostile::implementation::Implementation;
use crate::common::hostile::raw::{RawServer, with_step_timeout};
use crate::common::hostile::test_both_runtimes;

test_both_runtimes! {
    restarting_triggers_one_immediate_reconnect
    shutdown_triggers_no_immediate_reconnect
}

macro_rules! reconnecting_client {
    ($module:ident, $weida:ident) => {
        mod $module {
            use std::any::Any;
            use std::time::Duration;

            use tokio::sync::mpsc;
            use tokio::task::JoinSet;
            use $weida::{PeerEvent, ReconnectPolicy, Runtime, RuntimeConfig, Trust};

            /// Connects a requester to `url`. Sends an event for each connection, and the cause and
            /// retry delay for each loss.
            pub(super) fn dial(
                url: String,
                updates: mpsc::Sender<(String, Duration)>,
            ) -> Box<dyn Any + Send> {
                let hour = Duration::from_secs(3600);
                let mut reconnect = ReconnectPolicy::default();
                reconnect.initial = hour;
                reconnect.max = hour;
                let config = RuntimeConfig {
                    reconnect,
                    ..RuntimeConfig::default()
                };
                let runtime = Runtime::new(config).unwrap();
                let requester = runtime.requester(Trust::by_address());
                let mut tasks = JoinSet::new();
                tasks.spawn(async move {
                    requester.connect(&url).await.unwrap();
                    let mut events = requester.events();
                    let connected = ("connected".to_owned(), Duration::ZERO);
                    let _: Result<(), _> = updates.send(connected.clone()).await;
                    let mut lost = String::new();
                    while let Some(event) = events.recv().await {
                        match event {
                            PeerEvent::Lost { cause, .. } => lost = format!("{cause:?}"),
                            PeerEvent::Retrying { delay, .. } => {
                                let retry = (std::mem::take(&mut lost), delay);
                                let _: Result<(), _> = updates.send(retry).await;
                            }
                            PeerEvent::Connected { .. } => {
                                let _: Result<(), _> = updates.send(connected.clone()).await;
                            }
                            _ => {}
                        }
                    }
                });
                Box::new((tasks, runtime))
            }
        }
    };
}

reconnecting_client!(ours, weida);
reconnecting_client!(published, weida_published);

fn dial(
    implementation: Implementation,
    url: String,
    events_tx: mpsc::Sender<(String, Duration)>,
) -> Box<dyn Any + Send> {
    match implementation {
        Implementation::Ours => ours::dial(url, events_tx),
        Implementation::Published => published::dial(url, events_tx),
    }
}

async fn restarting_triggers_one_immediate_reconnect(implementation: Implementation) {
    let server = RawServer::bind();
    let (events_tx, mut events_rx) = mpsc::channel(8);
    let _guard = dial(implementation, server.url("/echo"), events_tx);
    let close = |code: u64| u32::try_from(code).unwrap().into();
    // Only the first reconnect is immediate, so that a server that keeps restarting is not flooded.
    for is_immediate in [true, false] {
        let raw = server.accept().await.unwrap().with_hello().await;
        // An earlier close would fail the connect instead.
        assert_eq!(
            with_step_timeout(events_rx.recv()).await.unwrap().0,
            "connected"
        );
        raw.connection
            .close(close(codes::RESTARTING), b"restarting");
        let (lost, delay) = with_step_timeout(events_rx.recv()).await.unwrap();
        assert_eq!(lost, "PeerRestarting");
        assert_eq!(delay.is_zero(), is_immediate, "{delay:?}");
    }
}

async fn shutdown_triggers_no_immediate_reconnect(implementation: Implementation) {
    let server = RawServer::bind();
    let (events_tx, mut events_rx) = mpsc::channel(8);
    let _guard = dial(implementation, server.url("/echo"), events_tx);
    let raw = server.accept().await.unwrap().with_hello().await;
    assert_eq!(
        with_step_timeout(events_rx.recv()).await.unwrap().0,
        "connected"
    );
    let shutdown = u32::try_from(codes::SHUTDOWN).unwrap();
    raw.connection.close(shutdown.into(), b"leaving");
    let (lost, delay) = with_step_timeout(events_rx.recv()).await.unwrap();
    assert_ne!(lost, "PeerRestarting");
    assert!(!delay.is_zero());
}
