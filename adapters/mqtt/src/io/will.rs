//! A will on its way: judged again at this moment, then a publish of its owner like any other. [mqtt 7]

use std::sync::Arc;

use tokio::time::Instant;
use tracing::info;
use weida_bridge::Claim;

use super::host::Host;
use super::intake::{Intake, Intakes};
use super::site::Site;
use crate::codec::Publish;
use crate::config::WillOnShutdown;
use crate::metrics::{Cause, ListenerMetrics, Op, PublishResult};
use crate::router::{Message, NoPlace, Publication};
use crate::session::{Attachment, Executor};

impl<I: Intakes> Executor for Site<I> {
    fn publishes_on_shutdown(&self) -> bool {
        self.now().config.options.mqtt.will_on_shutdown == WillOnShutdown::Publish
    }

    fn metrics(&self) -> &Arc<ListenerMetrics> {
        &self.metrics
    }

    /// The connection is gone, and with it what it had in front of routes: the will goes by itself.
    fn publish_will(self: Arc<Self>, owner: &Arc<Attachment>, will: Publish) {
        let host = self.now();
        let mut intake = host.intakes.open(owner);
        publish(&host, owner, &mut intake, will, Instant::now());
        intake.flush(|_, _| {});
        // Without room to wait, the route counts the will as dropped.
        if !intake.is_idle()
            && let Some(room) = host.finisher.room(&intake)
        {
            let abort = host.finisher.abort.clone();
            host.finisher.tasks.spawn(async move {
                let _room = room;
                tokio::select! {
                    () = abort.cancelled() => {}
                    () = intake.finish(|_, _| {}) => {}
                }
            });
        }
    }
}

/// Hands a will to routes and local subscribers. Nobody is told what became of it, so it is counted.
pub(super) fn publish<I: Intakes>(
    host: &Host<I>,
    owner: &Attachment,
    intake: &mut I::Intake,
    mut will: Publish,
    now: Instant,
) {
    let qos = will.qos;
    let published = |result| host.metrics.published_in(qos, result).add(1);
    let access = owner.access();
    let allowed = access.may_will(&will.topic)
        && !will.topic.is_reserved()
        && (!will.retain || access.may_retain(&will.topic));
    if !allowed {
        host.metrics
            .refused(Op::Publish, Cause::NotAuthorized)
            .add(1);
        let key = owner.session().key();
        info!(principal = %key.principal, topic = ?Claim(will.topic.as_str()), "will message refused");
        return published(PublishResult::Refused);
    }
    intake.admit(&mut will);
    let message = Arc::new(Message::new(will.clone(), now));
    let retains = will.retain && !host.config.options.mqtt.routes_only;
    let publisher = Some(owner.publisher());
    let retained = host.router.retained();
    if retains && let Err(NoPlace) = retained.keep_of(&message, publisher, now) {
        host.metrics.refused(Op::Publish, Cause::Limit).add(1);
        return published(PublishResult::Refused);
    }
    let offered = intake.offer(&will, None, now);
    let mut reached = usize::from(retains);
    if !host.config.options.mqtt.routes_only {
        let publication = Publication {
            origin: Some(owner.session().number()),
            ..Publication::default()
        };
        let topic = will.topic.as_bytes();
        reached += host.router.publish(topic, publication, || message).matched;
    }
    published(match reached {
        0 => offered.result(),
        _ => PublishResult::Ok,
    });
}
