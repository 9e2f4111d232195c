//! Keeps a dialled weida address dialled, for ever, and tells the route whether it is there.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use weida::{PeerEvent, PeerEvents, Pusher, Requester, Subscriber};
use weida_bridge::Backoff;

use crate::policy::presence::Presence;
use crate::policy::stats::RouteStats;

/// A destination that said goodbye and keeps its connection is tried again this often.
const GOODBYE_HOLDS: Duration = Duration::from_secs(30);

/// A destination that was there for so long proved useful: dialling begins with the shortest wait again. One that accepts and leaves at once
/// is waited for longer each time. [gateway 14]
const PROVED: Duration = Duration::from_secs(60);

/// What dialling endpoints have in common.
pub(super) trait Dials: Send + Sync + 'static {
    fn connect(&self, url: &str) -> impl Future<Output = Result<(), weida::Error>> + Send;
    fn disconnect(&self, url: &str) -> bool;
    fn peer_count(&self) -> usize;
    fn events(&self) -> PeerEvents;
}

macro_rules! dials {
    ($($endpoint:ty),+) => {$(
        impl Dials for Arc<$endpoint> {
            async fn connect(&self, url: &str) -> Result<(), weida::Error> {
                self.as_ref().connect(url).await
            }

            fn disconnect(&self, url: &str) -> bool {
                self.as_ref().disconnect(url)
            }

            fn peer_count(&self) -> usize {
                self.as_ref().peer_count()
            }

            fn events(&self) -> PeerEvents {
                self.as_ref().events()
            }
        }
    )+};
}

dials!(Pusher, Requester, Subscriber);

/// The routes that want to know of one dialled address. A reload may change who they are.
#[derive(Clone, Debug, Default)]
pub(super) struct Watchers(Arc<Mutex<Watching>>);

#[derive(Debug, Default)]
struct Watching {
    here: bool,
    /// What each of them is told by, and where each time it was reached is counted.
    routes: Vec<(Arc<Presence>, Arc<RouteStats>)>,
}

impl Watchers {
    pub(super) fn new(routes: impl IntoIterator<Item = (Arc<Presence>, Arc<RouteStats>)>) -> Self {
        let this = Self::default();
        this.lock().routes = routes.into_iter().collect();
        this
    }

    /// Tells others from now on, beginning with how it is.
    pub(super) fn renew(&self, routes: Vec<(Arc<Presence>, Arc<RouteStats>)>) {
        let mut watching = self.lock();
        watching.routes = routes;
        let here = watching.here;
        watching.tell(here);
    }

    fn set(&self, here: bool) {
        self.lock().tell(here);
    }

    fn reached(&self) {
        for (_, stats) in &self.lock().routes {
            stats.reached();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Watching> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Watching {
    fn tell(&mut self, here: bool) {
        self.here = here;
        let now = Instant::now();
        for (presence, _) in &self.routes {
            presence.set(here, now);
        }
    }
}

/// Dials `url` until `stop`, following what the runtime reports.
///
/// The runtime redials a connection that it once had. What it gives up, and the first dial, are repeated here: no fault of a
/// destination may need an operator at the gateway (`gateway.md` rule 7).
pub(super) async fn keep_dialled(
    endpoint: impl Dials,
    url: Arc<str>,
    watchers: Watchers,
    stop: CancellationToken,
) {
    let set = |here: bool| watchers.set(here);
    let dial = async {
        let mut backoff = Backoff::default();
        let mut told: Option<String> = None;
        loop {
            let mut events = endpoint.events();
            match endpoint.connect(&url).await {
                Ok(()) => {
                    // Its event, which `follow` reads, says so in the log.
                    told = None;
                    let since = Instant::now();
                    set(true);
                    follow(&endpoint, &url, &mut events, &watchers).await;
                    set(false);
                    if since.elapsed() >= PROVED {
                        backoff.reset();
                    }
                    endpoint.disconnect(&url);
                }
                Err(error) => {
                    // Once per change, not once per try.
                    let text = error.to_string();
                    if told.as_ref() != Some(&text) {
                        warn!(code = "DST002", %url, err = %text, "failed to connect to destination, retrying");
                        told = Some(text);
                    }
                }
            }
            let wait = backoff.next(&mut rand::rng());
            tokio::time::sleep(wait).await;
        }
    };
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = dial => {}
    }
}

/// Follows one address until the runtime gives it up.
async fn follow(endpoint: &impl Dials, url: &str, events: &mut PeerEvents, watchers: &Watchers) {
    let set = |here: bool| watchers.set(here);
    loop {
        let event = match tokio::time::timeout(GOODBYE_HOLDS, events.recv()).await {
            Ok(Some(event)) => event,
            Ok(None) => return,
            // Nothing new. One that said goodbye (`Presence::leaves`) and stayed is given another try.
            Err(_quiet) => PeerEvent::Missed(0),
        };
        match event {
            PeerEvent::Connected { .. } => {
                info!(code = "DST001", url, "destination connected");
                watchers.reached();
                set(true);
            }
            PeerEvent::Lost { cause, .. } => {
                warn!(code = "DST003", url, %cause, "destination connection lost, reconnecting");
                set(false);
            }
            PeerEvent::Retrying { attempt, delay, .. } => {
                debug!(url, attempt, ?delay, "reconnect scheduled");
            }
            PeerEvent::GaveUp { why, .. } => {
                warn!(code = "DST004", url, reason = %why, "reconnect attempts exhausted, starting over");
                return;
            }
            // What was missed may have been the last transition; the count is the truth.
            PeerEvent::Missed(_) => set(endpoint.peer_count() > 0),
        }
    }
}
