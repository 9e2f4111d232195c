//! Per-connection counters that are flushed to the listener's metrics once per pass of the driver's
//! event loop.

use crate::codec::{PacketType, QoS};
use crate::metrics::{ListenerMetrics, PublishResult};

/// Local batch of the counters that change with every message.
///
/// Incrementing the shared counters for each packet would make the cores contend for their cache
/// lines.
#[derive(Debug, Default)]
pub(super) struct LocalCounters {
    pub(super) publishes_in: u32,
    pub(super) pubacks_in: u32,
    pub(super) pubacks_out: u32,
    accepted: [u32; 3],
    sent: [u32; 3],
}

impl LocalCounters {
    /// Counts an accepted publish of the client.
    pub(super) fn accepted(&mut self, qos: QoS) {
        self.accepted[usize::from(qos.bits())] += 1;
    }

    /// Counts a message sent to the client.
    pub(super) fn sent(&mut self, qos: QoS) {
        self.sent[usize::from(qos.bits())] += 1;
    }

    /// Adds the counts to the listener's metrics. Called before writing, so that the metrics never
    /// lag behind what a client has seen.
    pub(super) fn flush(&mut self, metrics: &ListenerMetrics) {
        let Self {
            publishes_in,
            pubacks_in,
            pubacks_out,
            accepted,
            sent,
        } = std::mem::take(self);
        metrics
            .packets_in(PacketType::Publish)
            .add(publishes_in.into());
        metrics
            .packets_in(PacketType::PubAck)
            .add(pubacks_in.into());
        metrics
            .packets_out(PacketType::PubAck)
            .add(pubacks_out.into());
        if sent != [0; 3] {
            weida_engine::traffic::mark_interactive();
        }
        for (qos, (accepted, sent)) in [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce]
            .into_iter()
            .zip(accepted.into_iter().zip(sent))
        {
            let ok = PublishResult::Ok;
            metrics.published_in(qos, ok).add(accepted.into());
            metrics.published_out(qos, ok).add(sent.into());
            metrics.packets_out(PacketType::Publish).add(sent.into());
        }
    }
}
