//! Passes requests to the gateway that runs the selected shard, in a cluster with several shards.
//!
//! The gateway that receives a request authorizes it, and sends it with its [`Caller`] as HTTP/1.1
//! over the cluster's network, even if it runs the shard itself. The owner trusts that header,
//! because only gateways of the cluster can open a channel.

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::{ConnectInfo, DefaultBodyLimit, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Version, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use futures_util::StreamExt as _;
use http_body_util::BodyExt as _;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use weida_bridge::BoxFuture;
use weida_bridge::cluster::{Channel, ServiceListener, ShardNetwork};
use weida_net::http::{HttpClient, HttpEndpoint, HttpOptions};

use crate::admin::access::{AccessControl, Caller};
use crate::admin::listener::{CONNECTION_LIFETIME, ClientInfo};
use crate::admin::problem::Problem;
use crate::admin::{MAX_BODY, STREAM_LIFETIME, ShardRelay, operate_endpoints, view_endpoints};
use crate::config::Role;
use crate::monitor::GatewayState;

const SERVICE: &str = "admin";
/// The header that has the [`Caller`] as JSON.
const CALLER: HeaderName = HeaderName::from_static("weida-caller");
/// The client's headers that the handlers read. Credentials are not among them.
const PASSED_HEADERS: [HeaderName; 2] = [
    header::CONTENT_TYPE,
    HeaderName::from_static("last-event-id"),
];
/// How long a request waits for the shard's owner. This covers a handover.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a stream lasts after its shard was removed, so that a tap can send its last line.
const STREAM_END_DELAY: Duration = Duration::from_millis(500);
/// The most streams from shards, such as events and taps, so that they leave connections free.
const MAX_STREAMS: usize = 32;

/// Sends requests to shards.
#[derive(Debug)]
pub(crate) struct Relay {
    network: Arc<ShardNetwork>,
    streams: Arc<Semaphore>,
}

impl Relay {
    pub(crate) fn new(network: Arc<ShardNetwork>) -> Self {
        let streams = Arc::new(Semaphore::new(MAX_STREAMS));
        Self { network, streams }
    }
}

impl ShardRelay for Relay {
    fn pass<'a>(
        &'a self,
        state: &'a GatewayState,
        shard: usize,
        mut request: Request,
    ) -> BoxFuture<'a, Result<Response, Problem>> {
        Box::pin(async move {
            let caller = request.extensions_mut().remove::<Caller>();
            let caller = caller.ok_or_else(|| Problem::forbidden("the request has no caller"))?;
            let connection = request.extensions_mut().remove::<ConnectInfo<ClientInfo>>();
            let channel = timeout(CONNECT_TIMEOUT, self.network.connect(shard, SERVICE)).await;
            let channel = channel.map_err(|_timeout| unreachable(state, shard))?;
            let response = send(channel, shard, &caller, request).await?;
            if response.body().size_hint().exact().is_some() {
                return Ok(response);
            }
            let permit = Arc::clone(&self.streams).try_acquire_owned();
            let permit = permit.map_err(|_full| Problem::busy("too many streams are open"))?;
            if let Some(ConnectInfo(connection)) = connection {
                connection.extra_lifetime.get_or_init(|| STREAM_LIFETIME);
            }
            let hold_permit = move |_: &_| _ = &permit;
            let stream = |body: Body| body.into_data_stream().inspect(hold_permit);
            Ok(response.map(|body| Body::from_stream(stream(body))))
        })
    }
}

async fn send(
    channel: Channel,
    shard: usize,
    caller: &Caller,
    mut request: Request,
) -> Result<Response, Problem> {
    let mut headers = HeaderMap::new();
    for name in PASSED_HEADERS {
        let value = request.headers().get(&name).cloned();
        headers.extend(value.map(|value| (name, value)));
    }
    let caller = serde_json::to_vec(caller).expect("a caller has no maps");
    headers.extend(HeaderValue::try_from(caller).map(|value| (CALLER, value)));
    *request.headers_mut() = headers;
    *request.version_mut() = Version::HTTP_11;

    let endpoint = HttpEndpoint::stream(Box::new(channel));
    let client = HttpClient::new(endpoint, HttpOptions::default());
    let request = request.map(|body| body.map_err(Into::into).boxed_unsync());
    match timeout(CONNECTION_LIFETIME, Box::pin(client.send(request))).await {
        Ok(Ok(mut response)) => {
            for hop_by_hop in [header::CONNECTION, header::TRANSFER_ENCODING] {
                response.headers_mut().remove(hop_by_hop);
            }
            Ok(response.map(Body::new))
        }
        Ok(Err(_)) | Err(_) => Err(unavailable(format!(
            "the owner of shard {shard} did not respond; the request may have taken effect"
        ))),
    }
}

fn unreachable(state: &GatewayState, shard: usize) -> Problem {
    let cluster = state.cluster();
    let owner = cluster.and_then(|cluster| cluster.shards.into_iter().nth(shard)?.owner);
    let problem = match owner {
        Some(owner) => format!("is starting, or its owner {owner} is unreachable"),
        None => "has no owner".to_owned(),
    };
    unavailable(format!(
        "shard {shard} {problem}; see `weida-gateway cluster status`"
    ))
}

fn unavailable(detail: String) -> Problem {
    let status = StatusCode::SERVICE_UNAVAILABLE;
    Problem::new(status, "shard_unavailable", "shard unavailable").with_detail(detail)
}

/// Handles the requests for a shard that has started, until it is removed or the task is dropped.
#[expect(clippy::disallowed_methods, reason = "the handle owns the task")]
pub(crate) fn serve(
    index: usize,
    network: &ShardNetwork,
    shard: Arc<GatewayState>,
    access: Arc<AccessControl>,
) -> AbortOnDropHandle<io::Result<()>> {
    let removed = shard.removed.clone();
    let listener = ChannelListener(network.listen(index, SERVICE));
    let operate = operate_endpoints().route_layer(from_fn(require_operate));
    let caller = from_fn_with_state((access, removed.clone()), run_for_caller);
    let router: Router = (view_endpoints().merge(operate))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .layer(caller)
        .with_state(shard);
    let server = axum::serve(listener, router).with_graceful_shutdown(removed.cancelled_owned());
    AbortOnDropHandle::new(tokio::spawn(server.into_future()))
}

/// Checks the role again, so that a mistake of the other gateway cannot grant more.
async fn require_operate(request: Request, next: Next) -> Response {
    match request.extensions().get::<Caller>() {
        Some(caller) if caller.role >= Role::Operate => next.run(request).await,
        Some(_) | None => {
            Problem::forbidden("this request requires the role `operate`").into_response()
        }
    }
}

/// Handles a request that another gateway has authorized.
async fn run_for_caller(
    State((access, removed)): State<(Arc<AccessControl>, CancellationToken)>,
    mut request: Request,
    next: Next,
) -> Response {
    let caller = request.headers().get(CALLER);
    let caller = caller.and_then(|value| serde_json::from_slice::<Caller>(value.as_bytes()).ok());
    let Some(caller) = caller else {
        return Problem::forbidden("the request has no caller").into_response();
    };
    let connection = ConnectInfo(ClientInfo::new(caller.origin));
    request.extensions_mut().insert(connection);
    let response = access.run(caller, request, next).await;
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    // The client of a stream must find the next owner.
    let moved = async move {
        removed.cancelled().await;
        sleep(STREAM_END_DELAY).await;
    };
    response.map(|body| Body::from_stream(body.into_data_stream().take_until(moved)))
}

/// Accepts the channels of a service as HTTP connections.
struct ChannelListener(ServiceListener);

impl axum::serve::Listener for ChannelListener {
    type Io = Channel;
    type Addr = ();

    async fn accept(&mut self) -> (Channel, ()) {
        match self.0.recv().await {
            Some(channel) => (channel, ()),
            // A later state of the same shard offers the service now.
            None => pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}
