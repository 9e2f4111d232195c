//! The alarm for durable subscriptions that fill because their consumers are gone.

use weida_engine::Untrusted;
use weida_engine::adapter::{QueueInfo, QueueKind};

use super::{Alarm, AlarmCode, alarm};
use crate::hints::word;

/// The age of the oldest message from which a subscription counts as abandoned, in seconds.
const MAX_AGE: f64 = 3600.0;
/// The absence from which any message makes it count so, because it can be evicted, in seconds.
const MAX_ABSENCE: u64 = 7 * 24 * 3600;

/// Returns one alarm for the abandoned subscriptions among `infos`, which describe one path.
pub(super) fn abandoned(infos: &[QueueInfo]) -> Option<Alarm> {
    let all = infos.iter().filter(|info| is_abandoned(info));
    let fullest = (all.clone()).max_by_key(|info| (is_long_absent(info), info.bytes))?;
    let name = Untrusted(fullest.name.as_deref().unwrap_or_default());
    let others = match all.count() - 1 {
        0 => String::new(),
        others => format!("; {others} more have no consumer either"),
    };
    let message = format!(
        "the durable subscription {name:?} has no consumer, and holds {} messages{others}",
        fullest.messages
    );
    let path = fullest.parent.as_deref()?;
    let remedy = format!(
        "Start its consumer, or delete it with `weida-gateway queues delete {} --name={} --peer={}`.",
        word(path),
        word(fullest.name.as_deref()?),
        word(fullest.peer.as_deref()?)
    );
    Some(alarm(AlarmCode::SubscriptionAbandoned, path, message).with_remedy(&remedy))
}

fn is_long_absent(info: &QueueInfo) -> bool {
    info.messages > 0 && info.absent_seconds >= Some(MAX_ABSENCE)
}

fn is_abandoned(info: &QueueInfo) -> bool {
    let is_half_full =
        info.bytes >= info.max_bytes.div_ceil(2) || info.messages >= info.max_messages.div_ceil(2);
    info.kind == QueueKind::Subscription
        && info.consumers == 0
        && (is_half_full || is_long_absent(info) || info.oldest_age_seconds >= Some(MAX_AGE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscription_without_a_consumer_is_named_once_it_is_half_full_or_old() {
        for (consumers, messages, age, absent_seconds, is_raised) in [
            (0, 49, 60.0, Some(60), false),
            (0, 50, 60.0, Some(60), true),
            (0, 1, MAX_AGE, Some(60), true),
            (0, 1, 60.0, Some(MAX_ABSENCE), true),
            (0, 0, 0.0, Some(MAX_ABSENCE), false),
            (1, 99, MAX_AGE, None, false),
        ] {
            let info = QueueInfo {
                path: "/4f".into(),
                absent_seconds,
                kind: QueueKind::Subscription,
                parent: Some("/prices".into()),
                name: Some("till".into()),
                peer: Some("key".into()),
                consumers,
                messages,
                max_messages: 100,
                max_bytes: 1000,
                oldest_age_seconds: Some(age),
                ..QueueInfo::default()
            };
            let names_it = abandoned(&[info]).is_some_and(|alarm| {
                let command = "queues delete /prices --name=till --peer=key`";
                alarm.message.contains("till") && alarm.remedy.contains(command)
            });
            assert_eq!(names_it, is_raised, "{consumers} {messages} {age}");
        }
    }
}
