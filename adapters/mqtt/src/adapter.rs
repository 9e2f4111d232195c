//! The gateway adapters for MQTT: one for listeners and one for brokers.

mod broker;
mod listener;

use std::sync::Arc;

use weida_engine::adapter::{
    Acks, AnyAdapter, Deletions, Exchange, Flow, Handover, Replies, SinkCaps, SourceCaps,
};
use weida_engine::engine::Unroutable;

pub use self::broker::MqttBroker;
pub use self::listener::MqttListener;
use crate::config::{ReplyMode, SinkConfig};
use crate::routes::RetainedValues;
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
    caps.topics.filters = filters;
    caps.origin.acks_in_order = true;
    caps.origin.flow = Flow::Impatient;
    if qos == 0 {
        caps.origin.acks = Acks::None(QOS_0_REASON);
    }
    caps
}

/// Describes what the sinks at listeners and at brokers have in common.
fn sink_caps(sink: &SinkConfig) -> SinkCaps {
    let mut caps = SinkCaps::new(&MQTT);
    if sink.qos.get() == 0 {
        caps.handover = Handover::unconfirmed(QOS_0_REASON);
    }
    if sink.reply == Some(ReplyMode::None) {
        caps.replies = Replies::Never;
    }
    SinkCaps {
        template: sink.topic.clone(),
        reserved: RESERVED_TOPICS,
        deletions: Deletions::Applied,
        value_keys: Some(Arc::new(RetainedValues {
            retain_all: sink.retain,
        })),
        unroutable: Unroutable::Filter,
        forgets_unless: (!sink.retain).then_some(crate::routes::headers::RETAINED_HEADERS),
        expects_live_data: true,
        ..caps
    }
}
