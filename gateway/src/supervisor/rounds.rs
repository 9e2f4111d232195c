//! The main loop between ready and drain: signals, orders of operators, reloads, and a look at everything once a second.

use std::future::{Future, pending};
use std::pin::Pin;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinError;
use tokio::time::{MissedTickBehavior, interval, interval_at};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};
use weida_bridge::Scope;

use super::files::LOOK;
use super::host::{Asked, Signals};
use super::reload::{Ended, Prepared, Running, Why, status};
use super::{TICK, watch};
use crate::logging;
use crate::state::{Order, Reloaded};

/// The drain after a panic: what is left of the process may be in no state to finish anything. [gateway 14]
pub(super) const AFTER_PANIC: Duration = Duration::from_secs(2);
/// How long brokers have for their first connection under `strict_start`.
const STRICT_START: Duration = Duration::from_secs(10);

/// What ends the loop from outside.
pub(super) struct Ends<'a> {
    /// Somebody in this process asks for a drain.
    pub(super) stop: &'a CancellationToken,
    /// Something that everything depends on has ended.
    pub(super) failed: &'a CancellationToken,
}

/// How the loop ended.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Told {
    /// Without a drain.
    pub(super) quit: bool,
    /// The drain has this long instead of what the configuration says.
    pub(super) within: Option<Duration>,
}

/// Tasks of the process by what they do; a drain ends them in this order.
pub(super) struct Scopes<'a> {
    pub(super) sources: &'a mut Scope,
    pub(super) dials: &'a mut Scope,
    pub(super) adapters: &'a mut Scope,
}

/// A reload that is being prepared.
struct Reloading {
    why: Why,
    prepared: Pin<Box<dyn Future<Output = Prepared> + Send>>,
    asked: Vec<oneshot::Sender<Reloaded>>,
}

impl Reloading {
    fn begin(running: &Running, why: Why, asked: Vec<oneshot::Sender<Reloaded>>) -> Self {
        Self {
            why,
            prepared: Box::pin(running.clone().prepare(why)),
            asked,
        }
    }
}

/// Comes round once a second until it is told to stop.
pub(super) async fn serve(
    running: &mut Running,
    ends: Ends<'_>,
    signals: &mut Signals,
    scopes: Scopes<'_>,
) -> Told {
    let Ends { stop, failed } = ends;
    let Scopes {
        sources,
        dials,
        adapters,
    } = scopes;
    let mut ticks = interval(TICK);
    let begun = tokio::time::Instant::now();
    let mut within = None;
    let mut looks = interval_at(tokio::time::Instant::now() + LOOK, LOOK);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut watch = watch::Watch::default();
    let mut orders = running.state.orders().take();
    let mut reloading: Option<Reloading> = None;
    // Who asked while one was being prepared: it may have read the files too early for them.
    let mut again: Option<Vec<oneshot::Sender<Reloaded>>> = None;
    loop {
        if reloading.is_none()
            && let Some(asked) = again.take()
        {
            running.manager.reloading();
            reloading = Some(Reloading::begin(running, Why::Asked, asked));
        }
        tokio::select! {
            biased;
            () = stop.cancelled() => return Told::default(),
            () = failed.cancelled() => {
                let within = within.map(|it| running.config.gateway.drain_timeout.min(it));
                return Told { within, ..Told::default() };
            }
            Some(ended) = sources.join_next(), if sources.running() > 0 => within = lost(&ended, failed),
            Some(ended) = dials.join_next(), if dials.running() > 0 => within = lost(&ended, failed),
            Some(ended) = adapters.join_next(), if adapters.running() > 0 => within = lost(&ended, failed),
            asked = signals.next() => match asked {
                Asked::Reload => {
                    again.get_or_insert_default();
                }
                Asked::End(signal) => {
                    info!(code = "LIF006", signal, "shutdown requested");
                    return Told::default();
                }
                Asked::Quit => {
                    info!(code = "LIF006", signal = "SIGQUIT", "shutdown requested");
                    return Told { quit: true, ..Told::default() };
                }
            },
            order = next(&mut orders) => match order {
                Order::Reload(asker) => again.get_or_insert_default().push(asker),
                Order::Drain { within } => {
                    info!(code = "LIF006", signal = "drain", "shutdown requested");
                    return Told { within, ..Told::default() };
                }
            },
            prepared = ready(&mut reloading) => {
                let Some(Reloading { why, asked, .. }) = reloading.take() else {
                    continue;
                };
                let ended = match prepared {
                    Prepared::Ready(next) => {
                        let is_news = why == Why::Asked || !next.is_same;
                        let changes = running.commit(*next, [&mut *sources, &mut *dials, &mut *adapters]).await;
                        if is_news { Ended::Applied(changes) } else { Ended::Unchanged }
                    }
                    Prepared::Unchanged => Ended::Unchanged,
                    Prepared::Rejected(findings) => Ended::Rejected(findings),
                };
                let told = running.tell(why, ended);
                for asker in asked {
                    // Whoever has hung up reads it in the log.
                    let _: Result<(), Reloaded> = asker.send(told.clone());
                }
            }
            () = running.opened.asked(), if reloading.is_none() => {
                reloading = Some(Reloading::begin(running, Why::Files, Vec::new()));
            }
            _look = looks.tick() => if reloading.is_none() {
                reloading = Some(Reloading::begin(running, Why::Files, Vec::new()));
            },
            now = ticks.tick() => {
                running.state.tick();
                running.manager.alive();
                let state = &running.state;
                running.manager.look(state.is_ready(), || status(state));
                running.state.look(now);
                logging::tick(now);
                watch.look(&running.state, now);
                if let Some(broker) = state.unreached().filter(|_| now >= begun + STRICT_START) {
                    error!(code = "LIF013", broker = &*broker.name, err = broker.reason.as_deref(), "broker unreachable at startup");
                    failed.cancel();
                }
            }
        }
    }
}

async fn next(orders: &mut Option<mpsc::Receiver<Order>>) -> Order {
    match orders {
        Some(orders) => match orders.recv().await {
            Some(order) => order,
            None => pending().await,
        },
        None => pending().await,
    }
}

async fn ready(reloading: &mut Option<Reloading>) -> Prepared {
    match reloading {
        Some(reloading) => (&mut reloading.prepared).await,
        None => pending().await,
    }
}

/// A task that panicked leaves something that looks idle and is dead: what is left is drained, and whoever supervises the
/// process starts it anew. Says how long that drain may take.
pub(super) fn lost(ended: &Result<(), JoinError>, failed: &CancellationToken) -> Option<Duration> {
    let error = ended.as_ref().err().filter(|it| it.is_panic())?;
    error!(code = "LIF011", %error, "task panicked");
    failed.cancel();
    Some(AFTER_PANIC)
}
