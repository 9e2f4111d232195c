//! ZeroMQ sockets, NATS servers, AMQP brokers and AMQP listeners: each has an adapter of its own, so that a reload replaces those that
//! it concerns and no other. [gateway 7.4]
//!
//! ```text
//!  plan ──make──> Made ──open──> Running ──> until its successor is in force
//!        \_ a reload is rejected when any of this fails, and nothing has changed
//! ```
//!
//! | With the next configuration a place | Its adapter |
//! | --- | --- |
//! | is told the same, and its routes go on | goes on |
//! | is new | is made, and its addresses are bound, before anything changes; it serves when the routes are in force |
//! | is a ZeroMQ socket, and only the adapters at its routes' other ends change | stays open |
//! | is a ZeroMQ PULL or PUSH socket, and only its routes change | stays open with the new routes |
//! | is told something else, or has other routes | ends as it does at a stop, and the next one begins; TCP sockets go on listening |
//! | is gone | ends when its routes have nothing left for it |
//!
//! MQTT has adapters that take another configuration up while they run, see [`crate::mqtt`].

mod addresses;
mod counted;
mod life;

use std::collections::HashSet;
use std::fmt;
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwap;
use futures_util::future::join_all;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use weida_amqp::amqp10::Termini;
use weida_bridge::{Fabric, RouteId, Scope};
use weida_zmq::bridge::{ReloadHandle, RouteSwitch};

use self::addresses::{are_free, doors};
use self::counted::Counted;
use self::life::Life;
use crate::adapters;
use crate::config::Config;
use crate::config::settings::Change;
use crate::config::valid::{ForeignEnd, RouteConfig};
use crate::fabric::{GatewayFabric, Retired};
use crate::logging::line;
use crate::logins::{AllLogins, NextLogins};
use crate::place::{Doors, Files, Key, Open, Plan, Run, Sampler, View};
use crate::sockets::Sockets;
use crate::state::{Bound, BrokerView, State};

/// The places that are served now.
#[derive(Clone)]
pub(crate) struct Opened(Arc<Shared>);

struct Shared {
    failed: CancellationToken,
    places: ArcSwap<Vec<One>>,
    logins: Mutex<AllLogins>,
    /// Those that are told to stop, until nothing of them runs any more.
    leaving: Mutex<Vec<(Key, Life)>>,
    /// What AMQP clients left in the store.
    termini: Option<Arc<Termini>>,
    own: weida_bridge::GatewayId,
    /// Somebody wants a place opened anew.
    asked: Notify,
}

#[derive(Clone)]
struct One {
    key: Key,
    told: Arc<str>,
    dialled: Option<bool>,
    doors: Arc<Doors>,
    bound: Vec<Bound>,
    view: Option<View>,
    reconnect: Option<Arc<dyn Fn() + Send + Sync>>,
    files: Option<Files>,
    /// Takes other routes as long as the plan's `fixed` text is this one.
    reload: Option<(Arc<str>, ReloadHandle)>,
    counted: Arc<Counted>,
    /// Connections that the adapters before this one had.
    connected: u64,
    life: Life,
    /// It could not be opened: whoever reads the configuration next tries it again.
    unserved: Arc<AtomicBool>,
    /// An operator wants another connection, and it takes another adapter to have one.
    redial: Arc<AtomicBool>,
}

impl One {
    fn is_served(&self) -> bool {
        !self.unserved.load(Ordering::Relaxed)
    }

    fn view(&self) -> Option<BrokerView> {
        let mut view = (self.view.as_ref()?)(self.dialled?);
        view.connects += self.connected;
        view.missing &= self.connected == 0;
        Some(view)
    }
}

/// A place that is to be served.
struct Next {
    one: One,
    samples: Sampler,
    how: How,
}

enum How {
    /// It is served as soon as the one before it has ended.
    After(Life, Open, Doors),
    /// Nobody was there before; to be opened.
    New(Open, Doors),
    /// The same, and open.
    Open(Run),
}

/// What a reload makes of the places. Dropped, it changes nothing.
#[derive(Default)]
pub(crate) struct NextOpened {
    next: Vec<Next>,
    removed: Vec<Key>,
    /// The new `dialled` and `told` of each component that keeps its adapter.
    kept: Vec<(Key, Option<bool>, String)>,
    /// Applies the changes to those adapters.
    updates: Vec<Box<dyn FnOnce() + Send>>,
    /// Attaches the ZeroMQ sockets that stay open to the new routes.
    switches: Vec<RouteSwitch>,
    logins: Option<NextLogins>,
}

/// Another configuration, compared with what is served.
pub(crate) struct Compared {
    plans: Vec<Plan>,
    /// Those that need an adapter of their own.
    to_replace: HashSet<Key>,
    /// The components that cannot keep their adapter, whatever happens to their routes.
    reopened: HashSet<Key>,
    logins: NextLogins,
}

/// Why a place can't be served, and which one it is.
#[derive(Debug)]
pub(crate) struct Refused {
    pub(crate) name: Arc<str>,
    pub(crate) reason: String,
}

impl Refused {
    fn at(key: &Key) -> impl Fn(String) -> Self + use<> {
        let name = Arc::clone(&key.1);
        move |reason| Self {
            name: Arc::clone(&name),
            reason,
        }
    }
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.name, self.reason)
    }
}

impl Opened {
    /// Opens and serves every place in `adapters`; one that ends by itself cancels `failed`. A broker that is away holds nothing up.
    ///
    /// # Errors
    /// What an adapter refuses, or the address that cannot be bound, in one line.
    pub(crate) async fn start(
        config: &Config,
        fabric: &Arc<GatewayFabric>,
        state: &State,
        adapters: &mut Scope,
        failed: &CancellationToken,
        given: &mut Sockets,
        termini: Option<Arc<Termini>>,
    ) -> Result<Self, String> {
        let this = Self(Arc::new(Shared {
            failed: failed.clone(),
            places: ArcSwap::default(),
            logins: Mutex::default(),
            leaving: Mutex::default(),
            asked: Notify::new(),
            termini,
            own: fabric.gateway_id(),
        }));
        let seam = fabric.seam();
        let compared = this.compare(config, &[], &HashSet::new())?;
        let next = this.make(compared, &seam, |name| given.tcp(name));
        let mut next = next.map_err(|refused| refused.to_string())?;
        let opened = next.open().await;
        opened.map_err(|refused| refused.to_string())?;
        this.commit(next, &Retired::default(), adapters);
        let shown = this.clone();
        state.add_brokers(move || {
            let places = shown.0.places.load();
            places.iter().filter_map(One::view).collect()
        });
        let reached = this.clone();
        state.add_reconnect(move |broker| {
            let places = reached.0.places.load();
            let mut brokers = places.iter().filter(|it| it.dialled.is_some());
            let Some(found) = brokers.find(|it| *it.key.1 == *broker) else {
                return false;
            };
            match &found.reconnect {
                Some(reconnect) => reconnect(),
                None => {
                    found.redial.store(true, Ordering::Relaxed);
                    reached.0.asked.notify_one();
                }
            }
            true
        });
        let counted = this.clone();
        state.add_adapter(move || {
            let places = counted.0.places.load();
            places.iter().flat_map(|it| it.counted.samples()).collect()
        });
        Ok(this)
    }

    fn leaving(&self) -> MutexGuard<'_, Vec<(Key, Life)>> {
        let leaving = &self.0.leaving;
        leaving.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn logins(&self) -> MutexGuard<'_, AllLogins> {
        self.0.logins.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until an operator has added a place to [`mended`](Self::mended).
    ///
    /// # Cancel safety
    /// Nothing is lost when dropped.
    pub(crate) async fn asked(&self) {
        self.0.asked.notified().await;
    }

    /// Places that are to be dialled anew, and those that could not be opened and can be now. The others keep nobody from reloading.
    pub(crate) fn mended(&self) -> HashSet<Key> {
        let places = self.0.places.load();
        let unserved = places.iter().filter(|it| !it.is_served());
        let mended = unserved.filter(|it| match are_free(&it.bound) {
            Ok(()) => true,
            Err(refused) => {
                not_opened(&it.key.1, &refused);
                false
            }
        });
        let asked = places.iter().filter(|it| it.redial.load(Ordering::Relaxed));
        mended.chain(asked).map(|it| it.key.clone()).collect()
    }

    /// Looks which places another configuration changes; those that are `mended` are opened anew in any case. It waits for the disk.
    ///
    /// # Errors
    /// A password file that is none, in one line.
    pub(crate) fn compare(
        &self,
        config: &Config,
        changes: &[Change],
        mended: &HashSet<Key>,
    ) -> Result<Compared, String> {
        let known = self.logins().clone();
        let logins = known.read(config)?;
        let termini = self.0.termini.as_ref();
        let plans = adapters::plans(config, &logins.all, termini, self.0.own);
        let now = self.0.places.load();
        let (mut to_replace, mut reopened) = (HashSet::new(), HashSet::new());
        for plan in &plans {
            let (_, name) = &plan.key;
            // A secret is in no text.
            let tables = [format!("listen.{name}."), format!("broker.{name}.")];
            let is_own = |it: &Change| tables.iter().any(|table| it.path.starts_with(table));
            let is_changed = changes
                .iter()
                .any(|it| is_own(it) && !it.path.ends_with(".required"));
            let mut served = now.iter().filter(|it| it.key == plan.key);
            let must_reopen = is_changed || mended.contains(&plan.key);
            if must_reopen {
                reopened.insert(plan.key.clone());
            }
            if must_reopen || !served.any(|it| *it.told == *plan.told) {
                to_replace.insert(plan.key.clone());
            }
        }
        Ok(Compared {
            plans,
            to_replace,
            reopened,
            logins,
        })
    }

    /// Makes the adapters that are new or others, with the routes of `seam`. `given` are sockets that listen already, by the name of
    /// their listener. It waits for the disk.
    ///
    /// # Errors
    /// What an adapter refuses, or the address that cannot be bound.
    pub(crate) fn make(
        &self,
        compared: Compared,
        seam: &Arc<dyn Fabric>,
        mut given: impl FnMut(&str) -> Option<TcpListener>,
    ) -> Result<NextOpened, Refused> {
        let Compared {
            plans,
            to_replace,
            reopened,
            logins,
        } = compared;
        let now = self.0.places.load_full();
        let is_left = |it: &&One| plans.iter().all(|plan| plan.key != it.key);
        let removed = now.iter().filter(is_left).map(|it| it.key.clone());
        let mut next = NextOpened {
            removed: removed.collect(),
            logins: Some(logins),
            ..NextOpened::default()
        };
        for plan in plans {
            let refused = Refused::at(&plan.key);
            let before = now.iter().find(|it| it.key == plan.key);
            if let Some(before) = before.filter(|_| !to_replace.contains(&plan.key)) {
                if let Some(((_, handle), in_place)) = before.reload.as_ref().zip(plan.in_place) {
                    let switch = handle.reattach(&in_place.config, &**seam);
                    next.switches
                        .push(switch.map_err(|error| refused(line(&error)))?);
                }
                next.kept.push((plan.key, plan.dialled, plan.told));
                if let Some(files) = &before.files {
                    next.updates.push(files().map_err(refused)?);
                }
                continue;
            }
            if let Some((fixed, handle)) = before.and_then(|before| before.reload.as_ref())
                && let Some(in_place) = plan.in_place.as_ref().filter(|next| next.fixed == *fixed)
                && !reopened.contains(&plan.key)
                && let Some(switch) = handle
                    .replace_routes(&in_place.config, &**seam)
                    .map_err(|error| refused(line(&error)))?
            {
                next.kept.push((plan.key, plan.dialled, plan.told));
                next.switches.push(switch);
                continue;
            }
            let (doors, bound) = doors(&plan, before, &mut given).map_err(&refused)?;
            let made = (plan.make)(Arc::clone(seam)).map_err(&refused)?;
            let copies = doors.copy().map_err(&refused)?;
            let one = One {
                key: plan.key,
                told: plan.told.into(),
                dialled: plan.dialled,
                doors: Arc::new(doors),
                bound,
                view: made.view,
                reconnect: made.reconnect,
                files: made.files,
                reload: plan.in_place.map(|plan| plan.fixed).zip(made.reload),
                counted: before.map(|it| Arc::clone(&it.counted)).unwrap_or_default(),
                connected: 0,
                life: Life::default(),
                unserved: Arc::default(),
                redial: Arc::default(),
            };
            // One that an earlier reload removed may still be at its last messages.
            let leaves = || {
                let leaving = self.leaving();
                let mut known = leaving.iter().filter(|(key, _)| *key == one.key);
                known.next_back().map(|(_, life)| life.clone())
            };
            let how = match before.map(|it| it.life.clone()).or_else(leaves) {
                Some(life) => How::After(life, made.open, copies),
                None => How::New(made.open, copies),
            };
            let samples = made.samples;
            next.next.push(Next { one, samples, how });
        }
        Ok(next)
    }

    /// Puts it into force, after the routes.
    pub(crate) fn commit(&self, next: NextOpened, retired: &Retired, adapters: &mut Scope) {
        let NextOpened {
            next,
            removed,
            kept,
            updates,
            switches: _,
            logins,
        } = next;
        updates.into_iter().for_each(|commit| commit());
        if let Some(logins) = logins {
            *self.logins() = logins.commit();
        }
        let mut places = Vec::clone(&self.0.places.load());
        let is_replaced = |it: &One| next.iter().any(|next| next.one.key == it.key);
        let mut leaving = self.leaving();
        leaving.retain(|(_, life)| !life.over.is_cancelled());
        let mut connected = Vec::new();
        for one in places.extract_if(.., |it| removed.contains(&it.key) || is_replaced(it)) {
            retired.then_stop(&one.key.1, &one.life.stop, adapters);
            leaving.push((one.key.clone(), one.life.clone()));
            connected.extend(one.view().map(|it| (one.key, it.connects)));
        }
        drop(leaving);
        for one in &mut places {
            if let Some((_, dialled, told)) = kept.iter().find(|(key, ..)| *key == one.key) {
                (one.dialled, one.told) = (*dialled, told.as_str().into());
            }
        }
        for Next {
            mut one,
            samples,
            how,
        } in next
        {
            let before = connected.iter().find(|(key, _)| *key == one.key);
            one.connected = before.map_or(0, |(_, connects)| *connects);
            one.life.stop = adapters.token().child_token();
            let (stop, over) = (one.life.stop.clone(), one.life.over.clone().drop_guard());
            let (counted, failed) = (Arc::clone(&one.counted), self.0.failed.clone());
            let unserved = Arc::clone(&one.unserved);
            let name = Arc::clone(&one.key.1);
            places.push(one);
            adapters.spawn(async move {
                let _over = over;
                let opened = match how {
                    How::Open(run) => Ok(run),
                    How::New(open, doors) => open(doors).await,
                    How::After(before, open, doors) => {
                        before.ends().await;
                        if stop.is_cancelled() {
                            return;
                        }
                        open(doors).await
                    }
                };
                let run = match opened {
                    Ok(run) => run,
                    Err(refused) => {
                        unserved.store(true, Ordering::Relaxed);
                        return not_opened(&name, &refused);
                    }
                };
                let counting = counted.begin(samples);
                run(stop.clone()).await;
                counted.end(counting);
                if !stop.is_cancelled() {
                    failed.cancel();
                }
            });
        }
        self.0.places.store(Arc::new(places));
    }

    /// Listeners as the pages show them.
    pub(crate) fn bound(&self) -> Vec<Bound> {
        let places = self.0.places.load();
        places.iter().flat_map(|it| it.bound.clone()).collect()
    }
}

/// All that can be known before was looked at before: the other places go on.
fn not_opened(name: &str, refused: &str) {
    tracing::error!(
        code = "LIF012",
        name,
        err = refused,
        "failed to start a component after reload, retrying every minute"
    );
}

impl NextOpened {
    /// Starts to switch the ZeroMQ sockets that stay open. Call this before the new routes are
    /// activated; [`Opened::commit`] completes it.
    pub(crate) async fn switch_sockets(&mut self) {
        self.updates.extend(join_all(self.switches.drain(..)).await);
    }

    /// Opens the places that are new, where nobody is served yet: what is wrong with them ends the start.
    ///
    /// # Errors
    /// The address that cannot be bound.
    pub(crate) async fn open(&mut self) -> Result<(), Refused> {
        let mut opened = Vec::with_capacity(self.next.len());
        for Next { one, samples, how } in self.next.drain(..) {
            let how = match how {
                How::New(open, doors) => {
                    let opened = open(doors).await;
                    How::Open(opened.map_err(Refused::at(&one.key))?)
                }
                how => how,
            };
            opened.push(Next { one, samples, how });
        }
        self.next = opened;
        Ok(())
    }
}

impl Compared {
    /// Adds the routes that need another adapter at one of their ends to those that are `others`, and the places of those to what is
    /// opened anew, until neither grows.
    pub(crate) fn spread(&mut self, config: &Config, others: &mut HashSet<RouteId>) {
        let places = |route: &RouteConfig| -> Vec<Key> {
            let ends = [&route.from, &route.to].into_iter();
            let ends = ends.filter_map(|it| it.foreign());
            ends.filter_map(ForeignEnd::served_at).collect()
        };
        let edited = others.clone();
        let sockets = self.plans.iter().filter(|plan| plan.in_place.is_some());
        let sockets: HashSet<_> = sockets.map(|plan| &plan.key).collect();
        loop {
            let before = (self.to_replace.len(), others.len());
            for route in &config.routes {
                let places = places(route);
                let id = &route.route.id;
                if places.iter().any(|it| self.to_replace.contains(it)) {
                    others.insert(id.clone());
                }
                if others.contains(id) {
                    // A ZeroMQ socket reattaches to a route that has not changed.
                    let is_affected = |key: &Key| edited.contains(id) || !sockets.contains(key);
                    self.to_replace
                        .extend(places.into_iter().filter(is_affected));
                }
            }
            if before == (self.to_replace.len(), others.len()) {
                return;
            }
        }
    }
}

impl fmt::Debug for Opened {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Opened")
            .field("places", &self.0.places.load().len())
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for NextOpened {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NextOpened")
            .field("next", &self.next.len())
            .field("removed", &self.removed)
            .finish_non_exhaustive()
    }
}
