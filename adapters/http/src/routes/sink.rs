//! The task of a route: takes its messages and keeps up to `max_connections` requests in flight.
//!
//! After timeouts, a [`CallLimit`] lowers that number for one-way messages.

pub(crate) mod influx;
mod outbox;
pub(crate) mod preview;
pub(crate) mod request;
mod sender;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};
use weida_engine::engine::{CallLimit, KeyHealth, Ordering, RouteSettings, SendMode};
use weida_engine::{ConnectionState, Delivery, Outcome, Reason, SinkHandle};
use weida_net::{
    BrokerUrl, Connector, Disconnect, DisconnectKind, ExpectedServer, OpenConnection, Retry,
    ServerPool,
};

use self::outbox::{NextRequest, Outbox};
use self::request::RequestEncoder;
use self::sender::{Sender, SentBatch};
use crate::client::connection::Client;
use crate::client::redirect::Redirects;
use crate::config::broker::{Server, SinkConfig};

/// After this many timeouts and 502, 503 or 504 responses in a row, a route tries the next address.
const FAILOVER_AFTER: u32 = 3;
/// The longest `Retry-After` that is obeyed while messages pile up.
const MAX_PAUSE_WITH_BACKLOG: Duration = Duration::from_hours(1);
/// The delay is short, because a single message may be the cause.
const UNAVAILABLE: Disconnect =
    Disconnect::new(DisconnectKind::Refused, "the server is unavailable")
        .with_retry(Retry::AtMost(Duration::from_secs(1)));

/// Runs a route while its server can be reached.
///
/// HTTP has no session. A server counts as connected from a successful dial until a request cannot
/// reach it.
pub(crate) struct RouteConnector {
    server: Arc<Server>,
    pool: ServerPool,
    /// One for each of the server's URLs. All routes to the server share their connections.
    clients: Arc<[Client]>,
    /// `None` for a broker without routes.
    sink: Option<RouteSink>,
}

impl RouteConnector {
    pub(crate) const fn new(
        server: Arc<Server>,
        pool: ServerPool,
        clients: Arc<[Client]>,
        sink: Option<RouteSink>,
    ) -> Self {
        Self {
            server,
            pool,
            clients,
            sink,
        }
    }
}

impl Connector for RouteConnector {
    type Connection = Client;

    async fn connect(&mut self, url: &BrokerUrl) -> Result<Client, Disconnect> {
        let route = self.sink.as_ref().map(|sink| sink.handle.completer());
        let shared = self.clients.iter().find(|client| client.url == *url);
        let client = shared.expect("the pool has the same URLs").for_route(route);
        // A connection without a request would occupy a worker of a simple server.
        client.http.check_reachable().await?;
        if let Some(tokens) = &self.server.tokens {
            tokens.token().await?;
        }
        Ok(client)
    }

    async fn serve(&mut self, client: Client, link: OpenConnection<'_>) -> Disconnect {
        match &mut self.sink {
            Some(sink) => sink.serve(client, &self.pool, link).await,
            None => link.interrupted().await,
        }
    }

    fn disconnected(&mut self, url: &BrokerUrl, disconnect: &Disconnect) {
        if let Some(sink) = &self.sink {
            sink.handle.set_state(disconnect.route_state(url));
        }
    }

    fn expected_server(&self, url: &BrokerUrl) -> Option<ExpectedServer> {
        self.server.expected(url)
    }

    fn version(&self, _: &Client) -> Option<String> {
        Some("1.1".to_owned())
    }
}

/// The destination side of a route.
pub(crate) struct RouteSink {
    handle: SinkHandle,
    encoder: Arc<RequestEncoder>,
    outbox: Outbox,
    calls: Arc<Mutex<CallLimit>>,
    /// The end of the pause that the server has asked for.
    paused_until: Option<Instant>,
    /// Whether the source is a timer, whose messages do not pile up during a pause.
    is_timer: bool,
    /// Why the sink stops. It then only waits for the requests in flight.
    stopping: Option<Disconnect>,
}

impl RouteSink {
    pub(crate) fn new(
        handle: SinkHandle,
        encoder: RequestEncoder,
        config: &SinkConfig,
        settings: &RouteSettings,
    ) -> Self {
        // Requests stay concurrent, because the route gives each a key of its own.
        let is_ordered = config.ordered || settings.ordering != Ordering::None;
        if is_ordered && config.batch.is_none() {
            handle.limit_to_one_per_key();
        }
        handle.set_preserves_order(is_ordered);
        Self {
            handle,
            encoder: Arc::new(encoder),
            outbox: Outbox::new(is_ordered, config.batch.as_ref()),
            calls: Arc::default(),
            paused_until: None,
            is_timer: settings.tick_period.is_some(),
            stopping: None,
        }
    }

    async fn serve(
        &mut self,
        client: Client,
        pool: &ServerPool,
        link: OpenConnection<'_>,
    ) -> Disconnect {
        let max_requests = client.server.max_connections;
        let sender = Sender {
            client,
            redirects: Redirects::default(),
            encoder: Arc::clone(&self.encoder),
            completer: self.handle.completer(),
            in_flight: link.status.broker().in_flight().clone(),
            is_ordered: self.outbox.is_ordered,
            calls: Arc::clone(&self.calls),
            connections: Semaphore::new(max_requests),
        };
        let route = &sender.encoder.route;
        self.handle.set_state(ConnectionState::Connected);
        let mut requests = FuturesUnordered::new();
        let mut received = Vec::new();
        let mut modes = self.handle.send_modes();
        let mut stop = pin!(link.interrupted());
        loop {
            if requests.is_empty()
                && let Some(disconnect) = self.stopping.take()
            {
                // After a failover, the pool keeps the pause of this server.
                self.paused_until
                    .take_if(|_| disconnect.reason == UNAVAILABLE.reason);
                return disconnect;
            }
            let mode = *modes.borrow_and_update();
            self.outbox.is_flushing = mode == SendMode::Flush;
            if mode == SendMode::Paused {
                self.return_unsent(&Reason::new("the route was paused"));
            }
            let now = Instant::now();
            self.paused_until.take_if(|until| *until <= now);
            let is_sending = self.stopping.is_none() && self.paused_until.is_none();
            let mut wake_at = self.paused_until;
            while is_sending && requests.len() < max_requests {
                let room = self.calls.lock().room(max_requests);
                let may_send = |message: &Delivery| {
                    room.of(message.health) > 0 || route.expects_reply(&message.envelope)
                };
                match self.outbox.pop(may_send, now) {
                    NextRequest::Ready(batch) => {
                        let call = sender.start_call(&batch.messages);
                        requests.push(sender.send(batch, call));
                        continue;
                    }
                    NextRequest::At(due) => wake_at = Some(due),
                    NextRequest::None => {}
                }
                break;
            }
            let mut free_requests = max_requests - requests.len();
            let mut lowest = KeyHealth::Silent;
            if !is_sending {
                free_requests = 0;
            } else if !route.is_request {
                let room = self.calls.lock().room(max_requests);
                lowest = room.lowest().unwrap_or(lowest);
                free_requests = free_requests.min(room.of(lowest));
            }
            self.handle.set_lowest_health(lowest);
            let room = self.outbox.room(free_requests, lowest);
            tokio::select! {
                biased;
                Some(sent) = requests.next() => {
                    self.finish(&sent, link.url);
                    if !requests.is_empty() {
                        // Lets the other connections read their responses, so that the route
                        // handles them together.
                        tokio::task::yield_now().await;
                    }
                    while let Some(Some(sent)) = requests.next().now_or_never() {
                        self.finish(&sent, link.url);
                    }
                    self.fail_over_if_unavailable(&sender.client, pool);
                }
                disconnect = &mut stop, if self.stopping.is_none() => {
                    self.paused_until = None;
                    self.stop(disconnect);
                }
                Ok(()) = modes.changed() => {}
                count = self.handle.recv_many(&mut received, room), if self.stopping.is_none() => {
                    received.drain(..).for_each(|delivery| self.enqueue(delivery));
                    if count.is_none() {
                        self.stop(Disconnect::SHUTDOWN);
                    }
                }
                () = async { sleep_until(wake_at.unwrap_or(now)).await }, if wake_at.is_some() => {}
            }
        }
    }

    fn enqueue(&mut self, mut delivery: Delivery) {
        match self.encoder.prepare(&mut delivery.envelope) {
            Ok(Some(target)) => self.outbox.push(delivery, target),
            Ok(None) => self.handle.complete([(delivery.id, Outcome::Filtered)]),
            Err(error) => {
                let outcome = Outcome::Dropped(error.cause());
                let reason = Reason::from(error.to_string()).or_remedy(error.remedy());
                self.handle.fail(delivery.id, outcome, reason);
            }
        }
    }

    fn finish(&mut self, sent: &SentBatch, url: &BrokerUrl) {
        let returned = self.outbox.finish(&sent.messages, &sent.failed_keys);
        let Some(failure) = &sent.failure else {
            return;
        };
        for id in returned {
            self.handle
                .fail(id, Outcome::Unavailable, failure.reason.clone());
        }
        if let Some(mut pause) = failure.pause {
            if !self.is_timer {
                pause = pause.min(MAX_PAUSE_WITH_BACKLOG);
            }
            self.paused_until = self.paused_until.max(Some(Instant::now() + pause));
            self.return_unsent(&failure.reason);
        }
        if let Some(disconnect) = &failure.disconnect
            && self.stopping.is_none()
        {
            self.handle.set_state(disconnect.route_state(url));
            self.stop(disconnect.clone());
        }
    }

    fn fail_over_if_unavailable(&mut self, client: &Client, pool: &ServerPool) {
        // During a pause, there are no further responses to wait for.
        let requests = self.paused_until.map_or(FAILOVER_AFTER, |_| 1);
        if let Some(answer) = client.take_outage(requests)
            && pool.has_alternative(&client.url)
            && self.stopping.is_none()
        {
            let pause = self.paused_until.map(|until| until - Instant::now());
            pool.fail_over(&client.url, pause.unwrap_or_default());
            let disconnect = UNAVAILABLE.with_detail(answer);
            self.handle.set_state(disconnect.route_state(&client.url));
            self.stop(disconnect);
        }
    }

    fn stop(&mut self, disconnect: Disconnect) {
        self.return_unsent(&Reason::new(disconnect.reason).or_remedy(disconnect.remedy));
        self.stopping = Some(disconnect);
    }

    fn return_unsent(&mut self, reason: &Reason) {
        for id in self.outbox.drain() {
            self.handle.fail(id, Outcome::Unavailable, reason.clone());
        }
    }
}
