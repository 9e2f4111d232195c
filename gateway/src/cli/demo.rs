//! `quickstart --demo`: built-in clients that keep messages moving through the running gateway.
//!
//! The demo is a star: an MQTT client, an AMQP 1.0 client and a weida program write to one path, and
//! a ZeroMQ subscriber, an MQTT subscriber and a weida peer each read all of it.
//!
//! A flow is one topic on its way from a sender to a receiver. Both are ordinary network clients, and
//! both reconnect when they are disconnected. A flow fails when its receiver gets nothing on that
//! topic for [`STALL_TIMEOUT`] while none of its routes is paused.

mod amqp;
mod clients;
mod mqtt;
mod nats;
pub(super) mod quickstart;

use std::cell::{Cell, OnceCell, RefCell};
use std::convert::Infallible;
use std::fmt;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use tokio::time::{Instant, sleep};
use weida_engine::metrics::RouteState;

use self::clients::{ClientError, Receiver, Sender};
use super::terminal;
use crate::monitor::GatewayState;
use crate::route::RouteHandle;

/// How long a flow may go without delivering a message.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a receiver waits for a message before it reconnects. weida and ZeroMQ do not report
/// every disconnect.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(4);
/// How often progress is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
const PAYLOAD: &str = "21.5";
/// The route that takes what programs push to the demo's path.
const PEER_WRITER: &str = "peers@plant";

/// The addresses that clients connect to.
#[derive(Debug, Clone)]
struct Endpoints {
    mqtt: SocketAddr,
    /// A `weida://` URL with the gateway's fingerprint.
    weida: String,
    /// The path at which the gateway publishes.
    path: &'static str,
    /// Present in a demo configuration only, as is `zmq`.
    amqp: Option<SocketAddr>,
    zmq: Option<SocketAddr>,
    /// The server named by `--nats`.
    nats: Option<SocketAddr>,
}

/// A received message.
#[derive(Debug)]
struct Message {
    topic: String,
    payload: String,
}

/// A flow that has stopped delivering messages.
#[derive(Debug, thiserror::Error)]
#[error("demo flow {route} failed: {reason}")]
struct FlowError {
    route: &'static str,
    reason: String,
}

/// The flows of a running demo.
struct Demo {
    state: Arc<GatewayState>,
    flows: Vec<Flow>,
}

struct Flow {
    /// The routes that its messages pass. The last one names the flow.
    routes: &'static [&'static str],
    sender: Sender,
    topic: &'static str,
    /// Time between two messages.
    interval: Duration,
    receiver: Receiver,
    progress: Progress,
}

/// State shared by the sender, the receiver and the watchdog of a flow.
#[derive(Default)]
struct Progress {
    subscribed: Cell<bool>,
    received: Cell<u64>,
    first: OnceCell<Message>,
    /// The latest client error since the last received message.
    error: RefCell<Option<String>>,
}

impl Demo {
    /// Returns `None` if the gateway lacks a listener that the demo needs.
    fn new(endpoints: &Endpoints, state: Arc<GatewayState>) -> Option<Self> {
        let mqtt = endpoints.mqtt;
        let amqp = endpoints.amqp?;
        let weida = &endpoints.weida;
        let flow = |routes, sender, topic, millis, receiver| Flow {
            routes,
            sender,
            topic,
            interval: Duration::from_millis(millis),
            receiver,
            progress: Progress::default(),
        };
        let mut flows = vec![
            flow(
                &["mqtt-to-weida"],
                Sender::Mqtt(mqtt),
                "plant/demo/temp",
                50,
                Receiver::Weida(format!("{weida}{}", endpoints.path)),
            ),
            flow(
                &["mqtt-to-weida", "plant-to-zmq"],
                Sender::Mqtt(mqtt),
                "plant/demo/speed",
                100,
                Receiver::Zmq(endpoints.zmq?),
            ),
            flow(
                &["amqp-to-weida", "plant-to-mqtt"],
                Sender::Amqp(amqp, "/plant"),
                "plant.demo.load",
                100,
                Receiver::Mqtt(mqtt, "copy/#"),
            ),
            flow(
                &["weida-to-mqtt"],
                Sender::Weida(format!("{weida}/to-mqtt")),
                "valves.7.set",
                200,
                Receiver::Mqtt(mqtt, "valves/#"),
            ),
        ];
        // An edited file may lack the ACL rule from which this route follows.
        if find_route(&state, PEER_WRITER).is_some() {
            let url = format!("{weida}{}", endpoints.path);
            let sender = Sender::Weida(url.clone());
            flows.push(flow(
                &[PEER_WRITER],
                sender,
                "plant.demo.plan",
                200,
                Receiver::Weida(url),
            ));
        }
        flows.extend(endpoints.nats.map(|server| {
            let receiver = Receiver::Nats(server, "demo.from-mqtt");
            let sender = Sender::Mqtt(mqtt);
            flow(&["mqtt-to-nats"], sender, "demo/from-mqtt", 100, receiver)
        }));
        Some(Self { state, flows })
    }

    /// Runs all flows until one fails. Never returns once the gateway is shutting down.
    async fn run(&self) -> FlowError {
        let flows = self.flows.iter();
        let (error, ..) = select_all(flows.map(|flow| Box::pin(flow.run(&self.state)))).await;
        if self.state.is_draining() {
            pending::<()>().await;
        }
        error
    }

    /// Waits until every flow that is not paused has delivered a message, and returns the first ones.
    async fn samples(&self) -> Vec<Sample<'_>> {
        loop {
            let running = self
                .flows
                .iter()
                .filter(|flow| !flow.is_paused(&self.state));
            if let Some(samples) = running.map(Flow::sample).collect() {
                return samples;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Prints the message counts every 10 seconds during the first minute, then once a minute.
    async fn print_progress(&self) -> Infallible {
        let mut seconds = 0;
        loop {
            let step = if seconds < 60 { 10 } else { 60 };
            sleep(Duration::from_secs(step)).await;
            seconds += step;
            // A flow counts only its own topic, so it would show less than `status` does.
            let routes = self.state.routes();
            let counts = routes.iter().map(|route| {
                let paused = route.engine().is_paused().then_some(" (paused)");
                let delivered = route.engine().counters().delivered;
                format!("{} {delivered}{}", route.name(), paused.unwrap_or_default())
            });
            let counts = counts.collect::<Vec<_>>().join(", ");
            terminal::out(format!("delivered: {counts}"));
        }
    }
}

impl Flow {
    async fn run(&self, state: &GatewayState) -> FlowError {
        let reason = tokio::select! {
            reason = self.run_with_reconnect(state, "sender", || self.send(state)) => reason,
            reason = self.run_with_reconnect(state, "receiver", || self.receive(state)) => reason,
            () = wait_until_stalled(STALL_TIMEOUT, &self.progress.received, || self.is_paused(state)) => {
                self.stall_reason(state)
            }
        };
        FlowError {
            route: self.name(),
            reason,
        }
    }

    /// Restarts a client whenever it fails. Returns its error if the flow has never worked.
    async fn run_with_reconnect<F>(
        &self,
        state: &GatewayState,
        role: &str,
        client: impl Fn() -> F,
    ) -> String
    where
        F: Future<Output = Result<Infallible, ClientError>>,
    {
        loop {
            let Err(error) = Box::pin(client()).await;
            let error = format!("{role}: {error}");
            if state.is_draining() {
                return pending().await;
            }
            if self.progress.received.get() == 0 {
                return error;
            }
            if self.progress.error.replace(Some(error.clone())).is_none() {
                terminal::note(format!("demo flow {}: {error}; reconnecting", self.name()));
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn send(&self, state: &GatewayState) -> Result<Infallible, ClientError> {
        let mut connection = self.sender.connect(self.name()).await?;
        loop {
            if self.can_deliver(state) {
                connection.send(self.topic, PAYLOAD).await?;
            }
            connection.idle(self.interval).await?;
        }
    }

    async fn receive(&self, state: &GatewayState) -> Result<Infallible, ClientError> {
        let progress = &self.progress;
        let mut subscription = self.receiver.subscribe(self.name()).await?;
        progress.subscribed.set(true);
        let error = loop {
            let silence = wait_until_stalled(RECEIVE_TIMEOUT, &progress.received, || {
                self.is_paused(state)
            });
            let message = tokio::select! {
                message = subscription.recv() => match message {
                    Ok(message) => message,
                    Err(error) => break error,
                },
                // The first message may take up to `STALL_TIMEOUT`, so this timeout applies only
                // after it.
                () = silence, if progress.received.get() > 0 => break ClientError::Timeout,
            };
            if !self.owns(&message) {
                continue;
            }
            progress.first.get_or_init(|| message);
            progress.received.set(progress.received.get() + 1);
            progress.error.take();
        };
        progress.subscribed.set(false);
        Err(error)
    }

    fn name(&self) -> &'static str {
        self.routes[self.routes.len() - 1]
    }

    /// Returns whether a message has the flow's topic, in any syntax and behind any prefix.
    fn owns(&self, message: &Message) -> bool {
        let dotted = |topic: &str| topic.replace('/', ".");
        dotted(&message.topic).ends_with(&dotted(self.topic))
    }

    /// Returns whether a message sent now would reach the receiver. An undeliverable message would
    /// appear as a drop on the dashboard.
    fn can_deliver(&self, state: &GatewayState) -> bool {
        // weida and ZeroMQ do not acknowledge subscriptions, so only the gateway can report that
        // they are active.
        let has_subscriber = |route: &RouteHandle| match self.receiver {
            Receiver::Weida(_) => route.peers() > 0,
            Receiver::Zmq(_) => {
                let mut sessions = state.sessions().into_iter();
                sessions.any(|session| session.protocol == "zmq" && session.filters > 0)
            }
            Receiver::Mqtt(..) | Receiver::Nats(..) => true,
        };
        let is_ready = |route: Arc<RouteHandle>| {
            let (route_state, _reason) = route.state(Instant::now());
            // A route to MQTT is also blocked while a message of the user waits for a subscriber.
            // That does not hold up the flow's own topic.
            let waits_for_user =
                route_state == RouteState::Blocked && matches!(self.receiver, Receiver::Mqtt(..));
            (matches!(route_state, RouteState::Flowing | RouteState::Idle) || waits_for_user)
                && has_subscriber(&route)
        };
        let mut routes = self.routes.iter();
        routes.all(|name| find_route(state, name).is_some_and(is_ready))
            && self.progress.subscribed.get()
            && !state.is_draining()
    }

    fn is_paused(&self, state: &GatewayState) -> bool {
        let mut routes = self
            .routes
            .iter()
            .filter_map(|name| find_route(state, name));
        routes.any(|route| route.engine().is_paused())
    }

    fn stall_reason(&self, state: &GatewayState) -> String {
        let route = match find_route(state, self.name()).map(|route| route.state(Instant::now())) {
            None => "the route is not configured".to_owned(),
            Some((route_state, None)) => format!("the route is {}", route_state.as_str()),
            Some((route_state, Some(reason))) => {
                format!("the route is {} ({reason})", route_state.as_str())
            }
        };
        let error = self.progress.error.take();
        let error = error.map_or_else(String::new, |error| format!("; {error}"));
        format!("no message arrived for {STALL_TIMEOUT:?}; {route}{error}")
    }

    fn sample(&self) -> Option<Sample<'_>> {
        let message = self.progress.first.get()?;
        Some(Sample {
            flow: self,
            message,
        })
    }
}

fn find_route(state: &GatewayState, name: &str) -> Option<Arc<RouteHandle>> {
    let routes = state.routes();
    let mut routes = routes.iter();
    routes.find(|route| route.name().as_str() == name).cloned()
}

/// Returns when `received` has not changed for `limit`. Paused time does not count.
async fn wait_until_stalled(limit: Duration, received: &Cell<u64>, is_paused: impl Fn() -> bool) {
    let mut seen = received.get();
    let mut idle_time = Duration::ZERO;
    while idle_time < limit {
        sleep(POLL_INTERVAL).await;
        // Adding up polls instead of reading the clock ignores time during which the process was
        // suspended.
        idle_time += POLL_INTERVAL;
        if received.get() != seen || is_paused() {
            seen = received.get();
            idle_time = Duration::ZERO;
        }
    }
}

/// The first message that a flow delivered.
struct Sample<'a> {
    flow: &'a Flow,
    message: &'a Message,
}

impl Sample<'_> {
    fn to_json(&self) -> serde_json::Value {
        serde_json::json!({
            "from": self.flow.sender.protocol(),
            "to": self.flow.receiver.protocol(),
            "sent": self.flow.topic,
            "arrived": self.message.topic,
            "payload": self.message.payload,
        })
    }
}

impl fmt::Display for Sample<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { flow, message } = self;
        let from = flow.sender.protocol();
        let to = flow.receiver.protocol();
        write!(
            f,
            "{from:<8} {:<16}  ->  {to:<6} {:<20}  ({})",
            flow.topic,
            message.topic,
            flow.routes.join(", ")
        )
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use tokio::time::{advance, timeout};

    use super::*;

    const HOUR: Duration = Duration::from_hours(1);

    #[tokio::test(start_paused = true)]
    async fn stall_is_reported_one_timeout_after_the_last_message() {
        let received = Cell::new(0);
        let start = Instant::now();
        let traffic = async {
            for count in 1..=60 {
                sleep(Duration::from_secs(1)).await;
                received.set(count);
            }
        };
        tokio::join!(
            wait_until_stalled(STALL_TIMEOUT, &received, || false),
            traffic
        );
        assert_eq!(start.elapsed().as_secs(), 60 + STALL_TIMEOUT.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn paused_route_is_not_a_stall() {
        let received = Cell::new(0);
        assert!(
            timeout(HOUR, wait_until_stalled(STALL_TIMEOUT, &received, || true))
                .await
                .is_err()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn suspended_process_is_not_a_stall() {
        let received = Cell::new(0);
        let mut watchdog = pin!(wait_until_stalled(STALL_TIMEOUT, &received, || false));
        assert!((&mut watchdog).now_or_never().is_none());
        advance(HOUR).await;
        assert!(timeout(STALL_TIMEOUT / 2, watchdog).await.is_err());
    }
}
