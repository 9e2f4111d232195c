//! A model gateway, which writes numbered rows while it is active and checks the earlier ones.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use weida_engine::BoxFuture;
use weida_engine::store::Batch;

use super::{LEASE, MEMBERS, STORE, Site, WINDOW, check_rows, key, value};
use crate::{ClusterError, ClusterStatus, Coordinator, Ownership};

/// A running gateway. Like a real one, it starts again when it has been fenced.
pub(super) struct Gateway {
    site: Site,
    task: JoinSet<Result<(), ClusterError>>,
    pub(super) leave: CancellationToken,
    pub(super) status: watch::Receiver<ClusterStatus>,
}

/// Marks a gateway as serving until it is dropped.
struct Serving(Site);

impl Drop for Serving {
    fn drop(&mut self) {
        let serving = &mut self.0.world.lock().history.serving;
        serving.remove(&self.0.gateway);
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        let world = &mut *self.site.world.lock();
        let index = self.site.gateway;
        world.running.remove(&index);
        world.disks[index] = self.status.borrow().checkpoints;
    }
}

impl Gateway {
    pub(super) fn start(site: &Site, setting: &'static str) -> Self {
        site.world.lock().running.insert(site.gateway);
        let (sender, status) = watch::channel(ClusterStatus {
            checkpoints: site.world.lock().disks[site.gateway],
            ..ClusterStatus::default()
        });
        let mut task = JoinSet::new();
        let leave = CancellationToken::new();
        let own_site = site.clone();
        let own_leave = leave.clone();
        task.spawn(pausable(site, async move {
            loop {
                let coordinator = Coordinator {
                    members_log: own_site.log(MEMBERS),
                    store_log: own_site.log(STORE),
                    copy: Arc::new(own_site.clone()),
                    probe: Arc::new(own_site.clone()),
                    notes: watch::channel(own_site.gateway.into()).1,
                    profile: own_site.profile(setting),
                    lease: LEASE,
                    log_slack: 10_000,
                    status: sender.clone(),
                };
                match run(&own_site, coordinator, own_leave.clone()).await {
                    Err(error) if error.should_rejoin() => sleep(Duration::from_millis(100)).await,
                    result => return result,
                }
            }
        }));
        Self {
            site: site.clone(),
            task,
            leave,
            status,
        }
    }

    pub(super) async fn ended(&mut self) -> Result<(), ClusterError> {
        self.task.join_next().await.unwrap().unwrap()
    }

    pub(super) async fn kill(mut self) {
        self.task.abort_all();
        match self.task.join_next().await {
            Some(Err(error)) => assert!(error.is_cancelled(), "{error}"),
            Some(Ok(result)) => result.unwrap(),
            None => {}
        }
        // The gateway's other tasks are aborted in turn.
        sleep(Duration::from_millis(1)).await;
    }
}

/// Does not poll `future` while the gateway is paused.
fn pausable<T>(
    site: &Site,
    future: impl Future<Output = T> + Send + 'static,
) -> BoxFuture<'static, T> {
    let site = site.clone();
    let mut future = Box::pin(future);
    let mut pause = Box::pin(sleep(Duration::ZERO));
    Box::pin(poll_fn(move |cx| {
        let until = site.world.lock().paused_until[site.gateway];
        if Instant::now() < until {
            pause.as_mut().reset(until);
            std::task::ready!(pause.as_mut().poll(cx));
        }
        future.as_mut().poll(cx)
    }))
}

async fn run(
    site: &Site,
    coordinator: Coordinator,
    leave: CancellationToken,
) -> Result<(), ClusterError> {
    let (sender, takeover) = oneshot::channel();
    let id = site.world.lock().rng.random();
    let running = Box::pin(coordinator.run_as(id, sender, leave.clone()));
    let mut writer = JoinSet::new();
    writer.spawn(pausable(site, serve(site.clone(), takeover, leave)));
    tokio::select! {
        biased;
        Some(Err(error)) = writer.join_next() => panic!("the writer has failed: {error}"),
        result = running => result,
    }
}

/// Writes numbered rows from the takeover until the gateway leaves or is fenced.
async fn serve(site: Site, takeover: oneshot::Receiver<Ownership>, leave: CancellationToken) {
    let Ok(ownership) = takeover.await else {
        return;
    };
    let epoch = ownership.epoch;
    // A gateway that was paused may have been replaced already.
    if ownership.store.stats().await.is_err() {
        return;
    }
    let last = check_rows(&*ownership.store).await;
    let _serving = {
        let world = &mut *site.world.lock();
        let history = &mut world.history;
        assert!(
            last >= history.acknowledged.0,
            "an acknowledged row is lost"
        );
        let mut others = history.serving.iter();
        let is_alone = others.all(|other| world.paused_until[*other] >= Instant::now());
        assert!(is_alone, "two gateways serve at once");
        history.serving.insert(site.gateway);
        history.takeovers += 1;
        Serving(site.clone())
    };
    for number in last + 1.. {
        let oldest = key(number.saturating_sub(WINDOW));
        let batch = Batch::new().put(key(number), value(number)).delete(oldest);
        if ownership.store.batch(batch).await.is_err() {
            break;
        }
        {
            let acknowledged = &mut site.world.lock().history.acknowledged;
            // A paused owner may learn late of a write that its successor has already seen.
            let is_late = epoch < acknowledged.1;
            assert_eq!(number <= acknowledged.0, is_late, "two owners");
            *acknowledged = (number, epoch).max(*acknowledged);
        }
        let pause = sleep(Duration::from_millis(700));
        if leave.run_until_cancelled(pause).await.is_none() {
            break;
        }
    }
}
