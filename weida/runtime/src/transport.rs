//! QUIC transport parameters. `[wire 2.1]`

use std::sync::Arc;

use quinn::congestion::{BbrConfig, CubicConfig, NewRenoConfig};
use quinn::{
    AckFrequencyConfig, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt,
};
use weida_core::{Congestion, Limits};

use crate::config::RuntimeConfig;
use crate::reset::ResetKey;

/// Which end of a connection the parameters are for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Sends the keep-alives. `[weida CN-7]`
    Dialler,
    /// Never pings: a silent peer is the dialler's to keep alive.
    Binding,
}

/// Transport parameters of one connection.
pub(crate) fn config(runtime: &RuntimeConfig, role: Role) -> Arc<TransportConfig> {
    let limits = &runtime.limits;
    let mut config = TransportConfig::default();
    let (uni, bidi) = streams(limits);
    config
        .max_concurrent_uni_streams(VarInt::from_u32(uni.min(FIRST_STREAMS)))
        .max_concurrent_bidi_streams(VarInt::from_u32(bidi.min(FIRST_STREAMS)))
        .stream_receive_window(window(limits.stream_receive_window))
        .receive_window(window(limits.connection_receive_window))
        .send_window(SEND_WINDOW_BYTES)
        .max_idle_timeout(IdleTimeout::try_from(limits.idle_timeout).ok())
        // Absent, the peer is told that no datagram is taken. [wire 2.1]
        .datagram_receive_buffer_size(
            limits
                .flows_enabled()
                .then_some(limits.datagram_receive_bytes),
        )
        .datagram_send_buffer_size(limits.datagram_send_bytes);
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(MAX_DATAGRAM_BYTES);
    config.mtu_discovery_config(Some(mtu));
    if role == Role::Dialler {
        config.keep_alive_interval(Some(limits.keep_alive));
        config.ack_frequency_config(runtime.prompt_receipts.then(every_packet));
    }
    match limits.congestion {
        Congestion::Cubic => {
            let mut cubic = CubicConfig::default();
            cubic.initial_window(INITIAL_WINDOW_BYTES);
            config.congestion_controller_factory(Arc::new(cubic));
        }
        Congestion::NewReno => {
            let mut new_reno = NewRenoConfig::default();
            new_reno.initial_window(INITIAL_WINDOW_BYTES);
            config.congestion_controller_factory(Arc::new(new_reno));
        }
        // Its default is two hundred datagrams.
        Congestion::Bbr => {
            config.congestion_controller_factory(Arc::new(BbrConfig::default()));
        }
    }
    Arc::new(config)
}

/// The peer's longest delay stays: it is part of our probe timeout, and a peer
/// that is busy for a millisecond has lost nothing.
fn every_packet() -> AckFrequencyConfig {
    let mut frequency = AckFrequencyConfig::default();
    frequency.ack_eliciting_threshold(VarInt::from_u32(0));
    frequency
}

/// One-way streams and exchanges the peer may have open at once.
fn streams(limits: &Limits) -> (u32, u32) {
    // Without one one-way stream the peer can never send HELLO.
    let uni = limits.max_concurrent_uni_streams.max(1);
    (uni, limits.max_concurrent_bidi_streams)
}

/// Grants the peer its whole stream budget; for a connection that is used.
/// The stack keeps a place for every stream it granted, so an idle connection
/// with the default budget would hold 100 KiB for streams that never come.
pub(crate) fn grant_all_streams(quic: &quinn::Connection, limits: &Limits) {
    let (uni, bidi) = streams(limits);
    if uni > FIRST_STREAMS {
        quic.set_max_concurrent_uni_streams(VarInt::from_u32(uni));
    }
    if bidi > FIRST_STREAMS {
        quic.set_max_concurrent_bi_streams(VarInt::from_u32(bidi));
    }
}

/// Streams of each kind granted before the peer used any. `[wire 2.1]`
const FIRST_STREAMS: u32 = 128;

/// Streams a peer opens before it is granted its whole budget: few enough that
/// the rest is there before the first ones are used up.
pub(crate) const STREAMS_OF_A_USED_CONNECTION: u32 = 16;

/// What a QUIC endpoint of ours accepts on its socket. A binding brings the key
/// of its stateless resets, which its successor will have too.
pub(crate) fn endpoint_config(reset: Option<ResetKey>) -> EndpointConfig {
    let mut config = match reset {
        None => EndpointConfig::default(),
        Some(key) => {
            let ids = key.ids();
            let mut config = EndpointConfig::new(Arc::new(key));
            config.cid_generator(move || Box::new(ids.clone()));
            config
        }
    };
    // Fails only below QUIC's minimum.
    drop(config.max_udp_payload_size(MAX_DATAGRAM_BYTES));
    config
}

fn window(bytes: u64) -> VarInt {
    VarInt::from_u64(bytes).unwrap_or(VarInt::MAX)
}

/// Unacknowledged bytes one connection may hold for sending, over all streams.
/// As much as the default connection window of the peer.
const SEND_WINDOW_BYTES: u64 = 16 << 20;

/// Largest UDP payload sent or accepted. Path MTU discovery finds what the path
/// really carries, and loopback and jumbo frames carry this. It is not larger
/// because quinn hands the kernel ten datagrams in one segmented send, which
/// must fit a 64 KiB buffer or is lost whole.
pub(crate) const MAX_DATAGRAM_BYTES: u16 = 6500;

/// What may be on its way before anything was acknowledged.
///
/// A close waits for room in this window like data does, and once it waits no
/// acknowledgement makes room any more: the peer never hears it. The search for
/// the largest datagram has one on its way and a packet is reckoned as large, so
/// the usual ten small datagrams were too few for who closes right after a
/// handshake.
const INITIAL_WINDOW_BYTES: u64 = 4 * MAX_DATAGRAM_BYTES as u64;
