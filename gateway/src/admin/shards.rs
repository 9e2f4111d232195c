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
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, Version, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use futures_util::StreamExt as _;
use http_body_util::BodyExt as _;
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weida_bridge::cluster::{Channel, PRIMARY_SHARD, ServiceListener, ShardNetwork};
use weida_net::http::{HttpClient, HttpEndpoint, HttpOptions};

use super::access::{AccessControl, Caller};
use super::listener::{CONNECTION_LIFETIME, ClientInfo};
use super::paging::ApiQuery;
use super::problem::Problem;
use super::{MAX_BODY, STREAM_LIFETIME, ban_sync};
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
/// The interval at which a shard that is starting is checked.
const START_INTERVAL: Duration = Duration::from_millis(10);
/// How long a stream lasts after its shard was removed, so that a tap can send its last line.
const STREAM_END_DELAY: Duration = Duration::from_millis(500);
/// The most streams from shards, such as events and taps, so that they leave connections free.
const MAX_STREAMS: usize = 32;

/// The selection of a shard.
#[derive(Debug, Deserialize)]
pub(super) struct ShardQuery {
    pub(super) shard: Option<usize>,
}

/// The place where a request is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// In the selected shard, or else in shard 0.
    Shard,
    /// In the selected shard, or else in the gateway that receives it.
    ShardOrGateway,
    /// In shard 0.
    Primary,
    /// In the gateway that receives it.
    Gateway,
}

impl Scope {
    /// Returns the scope of an endpoint.
    pub(super) fn of(path: &str) -> Self {
        let endpoint = path.strip_prefix("/api/v1/").unwrap_or_default();
        match endpoint.split(['/', ':']).next().unwrap_or_default() {
            // The handler calls the other gateways itself.
            _ if endpoint == "sessions:disconnect" => Self::Gateway,
            "topology" | "history" | "listeners" | "brokers" | "peers" | "routes"
            | "deadletters" | "spools" | "queues" | "sessions" => Self::Shard,
            "status" | "events" | "refusals" => Self::ShardOrGateway,
            "bans" => Self::Primary,
            _ => Self::Gateway,
        }
    }
}

/// Sends requests to shards.
#[derive(Clone, Debug)]
pub(super) struct ShardClient {
    state: Arc<GatewayState>,
    streams: Arc<Semaphore>,
}

impl ShardClient {
    pub(super) fn new(state: Arc<GatewayState>) -> Self {
        Self {
            state,
            streams: Arc::new(Semaphore::new(MAX_STREAMS)),
        }
    }

    /// Sends a POST request without a body.
    pub(super) async fn post(
        &self,
        shard: usize,
        caller: &Caller,
        uri: Uri,
    ) -> Result<Response, Problem> {
        let mut request = Request::new(Body::empty());
        (*request.method_mut(), *request.uri_mut()) = (Method::POST, uri);
        self.send(shard, caller, request).await
    }

    async fn send(
        &self,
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

        let network = self
            .state
            .network()
            .ok_or_else(|| self.unreachable(shard))?;
        let channel = timeout(CONNECT_TIMEOUT, network.connect(shard, SERVICE)).await;
        let channel = channel.map_err(|_timeout| self.unreachable(shard))?;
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

    fn unreachable(&self, shard: usize) -> Problem {
        let cluster = self.state.cluster();
        let owner = cluster.and_then(|cluster| cluster.shards.into_iter().nth(shard)?.owner);
        let problem = match owner {
            Some(owner) => format!("is starting, or its owner {owner} is unreachable"),
            None => "has no owner".to_owned(),
        };
        unavailable(format!(
            "shard {shard} {problem}; see `weida-gateway cluster status`"
        ))
    }
}

fn unavailable(detail: String) -> Problem {
    let status = StatusCode::SERVICE_UNAVAILABLE;
    Problem::new(status, "shard_unavailable", "shard unavailable").with_detail(detail)
}

/// Handles an authorized request here, or passes it to a shard.
pub(super) async fn select(
    State(client): State<ShardClient>,
    ApiQuery(query): ApiQuery<ShardQuery>,
    mut request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let count = client.state.shard_count();
    if let Some(shard) = query.shard.filter(|shard| *shard >= count) {
        let detail = format!("there is no shard {shard}; the last one is {}", count - 1);
        return Err(Problem::malformed(detail));
    }
    let shard = match Scope::of(request.uri().path()) {
        Scope::Shard => query.shard.or(Some(PRIMARY_SHARD)),
        Scope::ShardOrGateway => query.shard,
        Scope::Primary => Some(PRIMARY_SHARD),
        Scope::Gateway => None,
    };
    let Some(shard) = shard.filter(|_| count > 1) else {
        request.extensions_mut().insert(client);
        return Ok(next.run(request).await);
    };
    let caller = request.extensions_mut().remove::<Caller>();
    let caller = caller.ok_or_else(|| Problem::forbidden("the request has no caller"))?;
    let connection = request.extensions_mut().remove::<ConnectInfo<ClientInfo>>();
    let response = client.send(shard, &caller, request).await?;
    if response.body().size_hint().exact().is_some() {
        return Ok(response);
    }
    let permit = client.streams.try_acquire_owned();
    let permit = permit.map_err(|_full| Problem::busy("too many streams are open"))?;
    if let Some(ConnectInfo(connection)) = connection {
        connection.extra_lifetime.get_or_init(|| STREAM_LIFETIME);
    }
    let hold_permit = move |_: &_| _ = &permit;
    Ok(response.map(|body| Body::from_stream(body.into_data_stream().inspect(hold_permit))))
}

/// Serves the shards that this gateway runs, and keeps its bans up to date. Never returns.
pub(super) async fn serve(state: Arc<GatewayState>, access: Arc<AccessControl>) {
    let mut changes = state.watch_shards();
    let network = loop {
        match state.network() {
            Some(network) => break network,
            // This cannot fail, because `state` has the sender.
            None => drop(changes.changed().await),
        }
    };
    let mut tasks = JoinSet::new();
    tasks.spawn(ban_sync::follow(Arc::clone(&state), Arc::clone(network)));
    let mut served = Vec::<Arc<GatewayState>>::new();
    loop {
        let shards = changes.borrow_and_update().clone();
        for (&index, shard) in &shards {
            if served.iter().any(|known| Arc::ptr_eq(known, shard)) {
                continue;
            }
            if index == PRIMARY_SHARD {
                tasks.spawn(ban_sync::publish(Arc::clone(shard), Arc::clone(network)));
            }
            tasks.spawn(serve_shard(
                index,
                Arc::clone(network),
                Arc::clone(shard),
                Arc::clone(&access),
            ));
        }
        served = shards.into_values().collect();
        while tasks.try_join_next().is_some() {}
        drop(changes.changed().await);
    }
}

async fn serve_shard(
    index: usize,
    network: Arc<ShardNetwork>,
    shard: Arc<GatewayState>,
    access: Arc<AccessControl>,
) {
    let removed = shard.removed().clone();
    // A shard that is starting has no routes or sessions yet, so its responses would be wrong.
    while !shard.has_components() {
        if timeout(START_INTERVAL, removed.cancelled()).await.is_ok() {
            return;
        }
    }
    let listener = ChannelListener(network.listen(index, SERVICE));
    let operate = super::operate_endpoints().route_layer(from_fn(require_operate));
    let router: Router = (super::view_endpoints().merge(operate))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .layer(from_fn_with_state(
            (access, removed.clone()),
            run_for_caller,
        ))
        .with_state(shard);
    let server = axum::serve(listener, router).with_graceful_shutdown(removed.cancelled_owned());
    // The server does not fail, because the listener does not.
    let _: io::Result<()> = server.await;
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
