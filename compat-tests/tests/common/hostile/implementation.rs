//! The runtimes under test: this workspace's and alpha.11 from crates.io. A macro generates the
//! same code for both.

use std::any::Any;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use crate::common::hostile::raw::Key;

/// The implementation under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Implementation {
    /// This workspace's runtime.
    Ours,
    /// The released crate, 0.1.0-alpha.11.
    Published,
}

/// The settings that tests vary. All others have their default values.
#[derive(Clone, Debug)]
pub(crate) struct Tuning {
    pub(crate) hello_timeout_ms: u64,
    pub(crate) header_timeout_ms: u64,
    pub(crate) idle_timeout: Duration,
    pub(crate) max_header_bytes: u64,
    pub(crate) max_header_streams: usize,
    pub(crate) max_subscriptions: usize,
    pub(crate) max_connections: usize,
    pub(crate) max_connections_per_peer: usize,
    pub(crate) max_handshakes: usize,
    pub(crate) retry_above_handshakes: usize,
    /// Whether the server requires a client key, and accepts any.
    pub(crate) any_key: bool,
    /// Whether datagram flows and path reports are enabled.
    pub(crate) flows_and_reports: bool,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            // These timers end a stream or connection with the codes that many tests expect for
            // another reason, so they must outlast the test.
            hello_timeout_ms: 3_600_000,
            header_timeout_ms: 3_600_000,
            // A raw peer sends no keep-alives, and its connection has to outlast the test.
            idle_timeout: Duration::from_secs(600),
            max_header_bytes: 16_384,
            max_header_streams: 64,
            max_subscriptions: 256,
            max_connections: 1024,
            max_connections_per_peer: 64,
            max_handshakes: 256,
            retry_above_handshakes: 64,
            any_key: false,
            flows_and_reports: false,
        }
    }
}

/// The name of an error's variant, since the two runtimes have different error types.
pub(crate) type ErrorVariant = String;

/// A received message body.
pub(crate) type ReceiveResult = Result<Vec<u8>, ErrorVariant>;

type Drain = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A server with a replier at `/echo`, a puller at `/jobs`, a publisher at `/md` and a raw acceptor
/// at `/raw`.
pub(crate) struct TestServer {
    pub(crate) addr: SocketAddr,
    pub(crate) arrivals: mpsc::Receiver<ReceiveResult>,
    /// A future that drains the runtime.
    pub(crate) drain: Drain,
    pub(crate) guard: Box<dyn Any + Send>,
}

/// A subscriber that is connecting.
pub(crate) struct TestSubscriber {
    pub(crate) connected: oneshot::Receiver<Result<(), ErrorVariant>>,
    /// Tells the subscriber to connect to another address. Each command carries a channel that
    /// signals when it has connected.
    pub(crate) more: mpsc::Sender<(String, oneshot::Sender<()>)>,
    pub(crate) arrivals: mpsc::Receiver<ReceiveResult>,
    pub(crate) guard: Box<dyn Any + Send>,
}

/// A request body and the channel for its result.
pub(crate) type RequestCommand = (Vec<u8>, oneshot::Sender<Result<Vec<u8>, ErrorVariant>>);

/// A requester that is connecting.
pub(crate) struct TestRequester {
    pub(crate) connected: oneshot::Receiver<Result<(), ErrorVariant>>,
    pub(crate) commands: mpsc::Sender<RequestCommand>,
    pub(crate) guard: Box<dyn Any + Send>,
}

/// A requester that reconnects whenever its connection is closed.
pub(crate) struct ReconnectingRequester {
    pub(crate) connected: mpsc::Receiver<Result<(), ErrorVariant>>,
    _guard: Box<dyn Any + Send>,
}

/// Returns the name of an error's variant.
fn variant_name(error: &impl std::fmt::Debug) -> ErrorVariant {
    let text = format!("{error:?}");
    let end = text.find(|c: char| !c.is_alphanumeric());
    text[..end.unwrap_or(text.len())].to_owned()
}

macro_rules! implementation {
    ($module:ident, $weida:ident) => {
        mod $module {
            use std::sync::Arc;
            use std::time::Duration;

            use tokio::sync::{mpsc, oneshot};
            use tokio::task::JoinSet;
            use $weida::{
                ClientTrust, Identity, Limits, ReconnectPolicy, Runtime, RuntimeConfig, ServerTls,
                TransferMeta, Trust,
            };

            use super::{
                ReconnectingRequester, RequestCommand, TestRequester, TestServer, TestSubscriber,
                Tuning, variant_name,
            };
            use crate::common::config::TestConfig as _;
            use crate::common::hostile::raw::{Key, loopback};

            const BODY_BYTES: usize = 4 << 20;

            fn runtime(tuning: &Tuning) -> Runtime {
                let limits = Limits {
                    hello_timeout_ms: tuning.hello_timeout_ms,
                    header_timeout_ms: tuning.header_timeout_ms,
                    idle_timeout: tuning.idle_timeout,
                    max_header_bytes: tuning.max_header_bytes,
                    max_header_streams: tuning.max_header_streams,
                    max_subscriptions: tuning.max_subscriptions,
                    datagram_receive_bytes: if tuning.flows_and_reports { 65_536 } else { 0 },
                    path_report: tuning.flows_and_reports,
                    ..Limits::default()
                };
                let config = RuntimeConfig {
                    limits,
                    max_connections: tuning.max_connections,
                    max_connections_per_peer: tuning.max_connections_per_peer,
                    max_handshakes: tuning.max_handshakes,
                    retry_above_handshakes: tuning.retry_above_handshakes,
                    reconnect: ReconnectPolicy::never(),
                    shutdown_timeout: Duration::from_millis(200),
                    ..RuntimeConfig::for_test()
                };
                Runtime::new(config).unwrap()
            }

            pub(super) async fn serve(tuning: &Tuning, key: &Key) -> TestServer {
                let runtime = runtime(tuning);
                let listener = runtime.listener();
                let identity = Identity::from_pem(key.pem.0.clone(), key.pem.1.clone());
                let mut tls = ServerTls::new(identity);
                if tuning.any_key {
                    tls = tls.require_client(ClientTrust::AnyKey);
                }
                let replier = listener.replier("/echo").unwrap();
                let puller = listener.puller("/jobs").unwrap();
                let publisher = listener.publisher("/md").unwrap();
                let acceptor = listener.acceptor("/raw").unwrap();
                let binding = listener.bind_quic(loopback(), tls).await.unwrap();
                let addr = binding.local_addr();
                let (results, arrivals) = mpsc::channel(4096);
                let mut tasks = JoinSet::new();
                tasks.spawn(async move {
                    let mut bodies = JoinSet::new();
                    while let Ok(transfer) = puller.recv().await {
                        let results = results.clone();
                        bodies.spawn(async move {
                            let body = transfer.collect(BODY_BYTES).await;
                            let body = body.map_err(|error| variant_name(&error));
                            drop(results.send(body).await);
                        });
                    }
                });
                tasks.spawn(async move {
                    let mut replies = JoinSet::new();
                    while let Ok(mut request) = replier.accept().await {
                        replies.spawn(async move {
                            let Ok(body) = request.body().read_capped(BODY_BYTES).await else {
                                return;
                            };
                            let Ok(mut reply) = request.reply(TransferMeta::default()).await else {
                                return;
                            };
                            if reply.write_all(&body).await.is_ok() {
                                drop(reply.finish());
                            }
                        });
                    }
                });
                tasks.spawn(async move {
                    // Keep incoming streams open without reading them.
                    let mut streams = Vec::new();
                    while let Ok(incoming) = acceptor.accept().await {
                        streams.push(incoming);
                    }
                });
                let draining = runtime.clone();
                TestServer {
                    addr,
                    arrivals,
                    drain: Box::pin(async move {
                        let _drained = draining.drain(Duration::from_secs(3600)).await;
                    }),
                    guard: Box::new((binding, publisher, listener, tasks, runtime)),
                }
            }

            pub(super) fn subscribe(tuning: &Tuning, url: String) -> TestSubscriber {
                let runtime = runtime(tuning);
                let (connecting, connected) = oneshot::channel();
                let (results, arrivals) = mpsc::channel(4096);
                let subscriber = Arc::new(runtime.subscriber(Trust::by_address()));
                let mut tasks = JoinSet::new();
                let (more, mut connect_commands) =
                    mpsc::channel::<(String, oneshot::Sender<()>)>(1);
                let shared = Arc::clone(&subscriber);
                tasks.spawn(async move {
                    while let Some((url, done)) = connect_commands.recv().await {
                        shared.connect(&url).await.unwrap();
                        // The receiver is gone once the test has ended.
                        let _: Result<(), ()> = done.send(());
                    }
                });
                tasks.spawn(async move {
                    let outcome = subscriber.connect(&url).await;
                    let failed = outcome.is_err();
                    drop(connecting.send(outcome.map_err(|error| variant_name(&error))));
                    if failed {
                        return;
                    }
                    let mut bodies = JoinSet::new();
                    while let Ok(transfer) = subscriber.recv().await {
                        let results = results.clone();
                        bodies.spawn(async move {
                            let body = transfer.collect(BODY_BYTES).await;
                            let body = body.map_err(|error| variant_name(&error));
                            drop(results.send(body).await);
                        });
                    }
                });
                TestSubscriber {
                    connected,
                    more,
                    arrivals,
                    guard: Box::new((tasks, runtime)),
                }
            }

            pub(super) fn redial(url: String) -> ReconnectingRequester {
                let config = RuntimeConfig {
                    reconnect: ReconnectPolicy::never(),
                    ..RuntimeConfig::for_test()
                };
                let runtime = Runtime::new(config).unwrap();
                let (results, connected) = mpsc::channel(8);
                let mut tasks = JoinSet::new();
                let shared = runtime.clone();
                tasks.spawn(async move {
                    loop {
                        let requester = shared.requester(Trust::by_address());
                        let outcome = requester.connect(&url).await;
                        drop(
                            results
                                .send(outcome.map_err(|error| variant_name(&error)))
                                .await,
                        );
                        // Wait for the close, so that the next connection is a new one.
                        while requester.peer_count() > 0 {
                            tokio::time::sleep(Duration::from_millis(2)).await;
                        }
                    }
                });
                ReconnectingRequester {
                    connected,
                    _guard: Box::new((tasks, runtime)),
                }
            }

            pub(super) fn request(tuning: &Tuning, url: String) -> TestRequester {
                let runtime = runtime(tuning);
                let (connecting, connected) = oneshot::channel();
                let (commands, mut pending) = mpsc::channel::<RequestCommand>(16);
                let requester = Arc::new(runtime.requester(Trust::by_address()));
                let mut tasks = JoinSet::new();
                tasks.spawn(async move {
                    let outcome = requester.connect(&url).await;
                    let failed = outcome.is_err();
                    drop(connecting.send(outcome.map_err(|error| variant_name(&error))));
                    if failed {
                        return;
                    }
                    let mut requests = JoinSet::new();
                    while let Some((body, results)) = pending.recv().await {
                        let requester = Arc::clone(&requester);
                        requests.spawn(async move {
                            let outcome = async {
                                let reply = requester.request(&body).await?;
                                reply.collect(BODY_BYTES).await
                            };
                            let outcome = outcome.await;
                            drop(results.send(outcome.map_err(|error| variant_name(&error))));
                        });
                    }
                });
                TestRequester {
                    connected,
                    commands,
                    guard: Box::new((tasks, runtime)),
                }
            }
        }
    };
}

implementation!(ours, weida);
implementation!(published, weida_published);

pub(crate) async fn serve(implementation: Implementation, tuning: &Tuning) -> TestServer {
    let key = Key::generate();
    match implementation {
        Implementation::Ours => ours::serve(tuning, &key).await,
        Implementation::Published => published::serve(tuning, &key).await,
    }
}

pub(crate) fn subscribe(
    implementation: Implementation,
    tuning: &Tuning,
    url: String,
) -> TestSubscriber {
    match implementation {
        Implementation::Ours => ours::subscribe(tuning, url),
        Implementation::Published => published::subscribe(tuning, url),
    }
}

pub(crate) fn request(
    implementation: Implementation,
    tuning: &Tuning,
    url: String,
) -> TestRequester {
    match implementation {
        Implementation::Ours => ours::request(tuning, url),
        Implementation::Published => published::request(tuning, url),
    }
}

pub(crate) fn redial(implementation: Implementation, url: String) -> ReconnectingRequester {
    match implementation {
        Implementation::Ours => ours::redial(url),
        Implementation::Published => published::redial(url),
    }
}
