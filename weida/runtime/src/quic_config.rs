//! QUIC transport parameters.

pub(crate) mod congestion;

use std::sync::Arc;
use std::time::Duration;

use quinn::congestion::{BbrConfig, CubicConfig, NewRenoConfig};
use quinn::{
    AckFrequencyConfig, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt,
};
use weida_core::{Congestion, Limits};

use self::congestion::CubicWestwoodFactory;
use crate::reset::ResetKey;

/// quinn repeats a packet after three round trips, and assumes this one until the peer answers.
const PROBE_RTT: Duration = Duration::from_secs(5);

/// How a connection attempt treats a peer that does not answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handshake {
    /// Sends two more packets of 1,200 bytes after 1, 3 and 7 seconds, and so on (RFC 9002 §6.2).
    Repeated,
    /// Sends no further packet for 15 seconds. This is for a caller that probes a dead line with
    /// attempts of its own.
    Once,
}

/// Builds the transport configuration of a dialed connection.
pub(crate) fn client(
    limits: &Limits,
    prompt_receipts: bool,
    handshake: Handshake,
) -> Arc<TransportConfig> {
    let mut config = transport(limits);
    if handshake == Handshake::Once {
        config.initial_rtt(PROBE_RTT);
    }
    config.keep_alive_interval(Some(limits.keep_alive));
    config.ack_frequency_config(prompt_receipts.then(ack_every_packet));
    Arc::new(config)
}

/// Builds the transport configuration of an accepted connection, which sends no keep-alives.
pub(crate) fn server(limits: &Limits) -> Arc<TransportConfig> {
    Arc::new(transport(limits))
}

/// Builds the transport configuration of an accepted connection that starts restricted.
pub(crate) fn restricted_server(limits: &Limits) -> Arc<TransportConfig> {
    let mut config = transport(limits);
    let (uni, bidi) = restricted_streams(limits);
    config
        .max_concurrent_uni_streams(uni)
        .max_concurrent_bidi_streams(bidi)
        .receive_window(restricted_window(limits))
        .send_window(RESTRICTED_SEND_WINDOW_BYTES)
        .initial_rtt(RESTRICTED_INITIAL_RTT);
    Arc::new(config)
}

/// Applies the limits of [`restricted_server`] to an open connection.
pub(crate) fn restrict(quic: &quinn::Connection, limits: &Limits) {
    let (uni, bidi) = restricted_streams(limits);
    quic.set_max_concurrent_uni_streams(uni);
    quic.set_max_concurrent_bi_streams(bidi);
    quic.set_receive_window(restricted_window(limits));
    quic.set_send_window(RESTRICTED_SEND_WINDOW_BYTES);
}

/// Gives a restricted connection the limits of [`server`], or those of [`grant_all_streams`].
pub(crate) fn unrestrict(quic: &quinn::Connection, limits: &Limits, all_streams: bool) {
    let (uni, bidi) = streams(limits);
    let max = if all_streams {
        u32::MAX
    } else {
        INITIAL_STREAM_LIMIT
    };
    quic.set_max_concurrent_uni_streams(VarInt::from_u32(uni.min(max)));
    quic.set_max_concurrent_bi_streams(VarInt::from_u32(bidi.min(max)));
    quic.set_receive_window(window(limits.connection_receive_window));
    quic.set_send_window(SEND_WINDOW_BYTES);
}

fn restricted_streams(limits: &Limits) -> (VarInt, VarInt) {
    let (uni, bidi) = streams(limits);
    let limit = |streams: u32| VarInt::from_u32(streams.min(RESTRICTED_STREAMS));
    (limit(uni), limit(bidi))
}

fn restricted_window(limits: &Limits) -> VarInt {
    window(
        limits
            .connection_receive_window
            .min(RESTRICTED_WINDOW_BYTES),
    )
}

/// Limit of a restricted connection for each kind of stream. quinn may keep 32 KiB per stream in
/// addition to the stream's data.
const RESTRICTED_STREAMS: u32 = 3;
/// Receive window of a restricted connection.
const RESTRICTED_WINDOW_BYTES: u64 = 16 << 10;
/// Maximum unacknowledged bytes of a restricted connection, which is sent only HELLO and errors.
const RESTRICTED_SEND_WINDOW_BYTES: u64 = 2 << 10;
/// Assumed round-trip time until one is measured. quinn keeps an abandoned handshake in memory for
/// nine times this long, which is 3 s by default.
const RESTRICTED_INITIAL_RTT: Duration = Duration::from_millis(100);

fn transport(limits: &Limits) -> TransportConfig {
    let mut config = TransportConfig::default();
    let (uni, bidi) = streams(limits);
    config
        .max_concurrent_uni_streams(VarInt::from_u32(uni.min(INITIAL_STREAM_LIMIT)))
        .max_concurrent_bidi_streams(VarInt::from_u32(bidi.min(INITIAL_STREAM_LIMIT)))
        .stream_receive_window(window(limits.stream_receive_window))
        .receive_window(window(limits.connection_receive_window))
        .send_window(SEND_WINDOW_BYTES)
        .max_idle_timeout(IdleTimeout::try_from(limits.idle_timeout).ok())
        // `None` disables the datagram extension.
        .datagram_receive_buffer_size(
            limits
                .flows_enabled()
                .then_some(limits.datagram_receive_bytes),
        )
        .datagram_send_buffer_size(limits.datagram_send_bytes);
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(MAX_DATAGRAM_BYTES);
    mtu.interval(MTU_SEARCH_INTERVAL);
    config.mtu_discovery_config(Some(mtu));

    let mut cubic = CubicConfig::default();
    cubic.initial_window(INITIAL_WINDOW_BYTES);
    match limits.congestion {
        Congestion::CubicWestwood => {
            config.congestion_controller_factory(Arc::new(CubicWestwoodFactory(Arc::new(cubic))));
        }
        Congestion::Cubic => {
            config.congestion_controller_factory(Arc::new(cubic));
        }
        Congestion::NewReno => {
            let mut new_reno = NewRenoConfig::default();
            new_reno.initial_window(INITIAL_WINDOW_BYTES);
            config.congestion_controller_factory(Arc::new(new_reno));
        }
        // BBR's default initial window is already 200 datagrams.
        Congestion::Bbr => {
            config.congestion_controller_factory(Arc::new(BbrConfig::default()));
        }
    }
    config
}

/// Requests an acknowledgement for every packet. The peer's `max_ack_delay` is left unchanged,
/// because lowering it would shorten the probe timeout and cause spurious retransmissions.
fn ack_every_packet() -> AckFrequencyConfig {
    let mut frequency = AckFrequencyConfig::default();
    frequency.ack_eliciting_threshold(VarInt::from_u32(0));
    frequency
}

/// Returns the peer's limits for unidirectional and bidirectional streams.
pub(crate) fn streams(limits: &Limits) -> (u32, u32) {
    // The peer needs at least one unidirectional stream for HELLO.
    let uni = limits.max_concurrent_uni_streams.max(1);
    (uni, limits.max_concurrent_bidi_streams)
}

/// Raises the peer's stream limits to their configured values. quinn allocates state for every
/// granted stream, so granting them all up front would cost an idle connection 100 KiB.
pub(crate) fn grant_all_streams(quic: &quinn::Connection, limits: &Limits) {
    let (uni, bidi) = streams(limits);
    if uni > INITIAL_STREAM_LIMIT {
        quic.set_max_concurrent_uni_streams(VarInt::from_u32(uni));
    }
    if bidi > INITIAL_STREAM_LIMIT {
        quic.set_max_concurrent_bi_streams(VarInt::from_u32(bidi));
    }
}

/// Initial limit for unidirectional streams, and separately for bidirectional ones.
pub(crate) const INITIAL_STREAM_LIMIT: u32 = 128;

/// Number of accepted streams after which the peer gets the full stream limits. It is low enough
/// that the new limits arrive before the initial ones are used up.
pub(crate) const FULL_LIMIT_THRESHOLD: u32 = 16;

/// Builds quinn's endpoint configuration. Bindings pass their stateless reset key.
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
    // This fails only for values below QUIC's minimum.
    drop(config.max_udp_payload_size(MAX_DATAGRAM_BYTES));
    config
}

pub(crate) fn window(bytes: u64) -> VarInt {
    VarInt::from_u64(bytes).unwrap_or(VarInt::MAX)
}

/// Maximum unacknowledged bytes per connection. Equal to the default receive window.
pub(crate) const SEND_WINDOW_BYTES: u64 = 16 << 20;

/// Maximum UDP payload size. MTU discovery finds the actual limit; loopback and jumbo frames reach
/// this one. quinn sends up to ten datagrams per GSO call, and they must fit in 64 KiB.
pub(crate) const MAX_DATAGRAM_BYTES: u16 = 6500;

/// Initial congestion window.
///
/// quinn subjects CONNECTION_CLOSE to congestion control but processes no acknowledgements while
/// closing, so a close that does not fit the window is never sent. With an MTU probe in flight, the
/// default window is too small for a close right after the handshake.
const INITIAL_WINDOW_BYTES: u64 = 4 * MAX_DATAGRAM_BYTES as u64;

/// With quinn's ten minutes, the probes would cost an idle connection more than its keep-alives.
const MTU_SEARCH_INTERVAL: Duration = Duration::from_hours(24);
