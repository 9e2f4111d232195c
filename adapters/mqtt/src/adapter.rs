//! The gateway adapters for MQTT: one for listeners and one for brokers.

mod broker;
mod listener;

use weida_engine::adapter::{AnyAdapter, Deletions, Exchange, SinkCaps, SourceCaps, Support};
use weida_engine::engine::Unroutable;

pub use self::broker::MqttBroker;
pub use self::listener::MqttListener;
use crate::config::{ReplyMode, SinkConfig};
use crate::{MQTT, RESERVED_TOPICS};

const QOS_0_REASON: &str = "QoS 0 has no acknowledgements";

/// Returns the adapters for MQTT listeners and MQTT brokers.
pub fn adapters() -> Vec<AnyAdapter> {
    vec![
        AnyAdapter::new::<MqttListener>(),
        AnyAdapter::new::<MqttBroker>(),
    ]
}

const fn sink_exchange(sink: &SinkConfig) -> Exchange {
    match sink.reply {
        Some(_) => Exchange::Request,
        None => Exchange::Either,
    }
}

/// Describes what the sources at listeners and at brokers have in common.
fn source_caps(filters: Vec<String>, qos: u8) -> SourceCaps {
    let mut caps = SourceCaps::new(&MQTT);
    caps.filters = filters;
    caps.acks_in_order = true;
    caps.needs_prompt_acks = true;
    if qos == 0 {
        caps.acks = Support::No(QOS_0_REASON);
    }
    caps
}

/// Describes what the sinks at listeners and at brokers have in common.
fn sink_caps(sink: &SinkConfig) -> SinkCaps {
    let caps = match sink.qos.get() {
        0 => SinkCaps::unconfirmed(&MQTT, QOS_0_REASON),
        _ => SinkCaps::new(&MQTT),
    };
    SinkCaps {
        template: sink.topic.clone(),
        reserved: RESERVED_TOPICS,
        deletions: Deletions::Applied,
        ack_only: sink.reply == Some(ReplyMode::None),
        unroutable: Unroutable::Filter,
        forgets_unless: (!sink.retain).then_some(crate::routes::headers::RETAINED_HEADERS),
        ..caps
    }
}
