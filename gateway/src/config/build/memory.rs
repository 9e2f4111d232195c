//! The most memory that clients may make this configuration hold. `[gateway.md 10] [mqtt 8.1]`
//!
//! What grows with what clients do is bounded by `limits.max_held_bytes` for all of them together and by the buffer of each
//! route; beside that a session costs little, and that little is counted for every session there may be. A ZeroMQ peer has queues of
//! its own instead.

use weida_amqp::amqp10::config::most_held;

use super::super::report::Report;
use super::super::units::show_size;
use super::super::valid::{AmqpListen, Broker, Limits, ListenKind, MqttListen, ZmqSocket};
use super::listen::Built;
use super::route::BuiltRoute;
use super::view::View;

/// What one session costs beside its share of `max_held_bytes`: its task and tables, and the 16 KiB that its queue and its
/// buffers may each have unasked.
const SESSION_BYTES: u64 = 48 * 1024;
/// The same with TLS, whose records are held whole in both directions.
const TLS_SESSION_BYTES: u64 = SESSION_BYTES + 48 * 1024;

/// Refuses a bound that was spelled out and exceeds the memory of this machine, and warns when all of them together do.
///
/// Defaults are no error: they describe what one process may take, not what a site has. `[reconciled R2]`
pub(super) fn check(
    root: &View<'_>,
    listen: &[Built],
    brokers: &[Broker],
    routes: &[BuiltRoute],
    limits: &Limits,
    allow_overcommit: bool,
    report: &mut Report,
) {
    let Some(memory) = machine_memory().filter(|_| !allow_overcommit) else {
        return;
    };
    let mqtt = || {
        listen.iter().filter_map(|it| match &it.listen.kind {
            ListenKind::Mqtt(mqtt) => Some(&**mqtt),
            ListenKind::Weida(_) | ListenKind::Zmq(_) | ListenKind::Amqp(_) => None,
        })
    };
    let amqp = listen.iter().filter_map(|it| match &it.listen.kind {
        ListenKind::Amqp(amqp) => Some(&**amqp),
        ListenKind::Weida(_) | ListenKind::Mqtt(_) | ListenKind::Zmq(_) => None,
    });
    let clients = amqp_clients(amqp);
    let bound = listen.iter().filter_map(|it| match &it.listen.kind {
        ListenKind::Zmq(zmq) => Some(&zmq.socket),
        ListenKind::Weida(_) | ListenKind::Mqtt(_) | ListenKind::Amqp(_) => None,
    });
    let sockets =
        peers(bound.chain(brokers.iter().filter_map(Broker::zmq))).saturating_add(clients);
    let has_clients = mqtt().next().is_some() || sockets > 0;
    let view = root.table_or_empty("limits");
    let held = limits.max_held_bytes as u64;
    if has_clients && view.has("max_held_bytes") && held > memory {
        report.error(
            "E071",
            view.at("max_held_bytes"),
            &view.key_path("max_held_bytes"),
            format!(
                "clients may hold {}, this machine has {}",
                show_size(held),
                about(memory)
            ),
            "lower it, or pass `--allow-overcommit`".to_owned(),
        );
        return;
    }
    let buffers: u64 = routes.iter().map(|it| it.config.waiting_bytes()).sum();
    let sessions = match has_clients {
        true => sessions(mqtt(), limits),
        false => 0,
    };
    let worst = sessions.saturating_add(sockets).saturating_add(buffers);
    if worst > memory {
        let message = format!(
            "all sessions and routes together may hold {}, this machine has {}",
            about(worst),
            about(memory),
        );
        let help = "lower `limits.max_sessions`, `limits.max_held_bytes` or the `buffer` of routes, or pass `--allow-overcommit`";
        report.warn(
            "W014",
            view.at("max_sessions"),
            "limits.max_sessions",
            message,
            help.to_owned(),
        );
    }
}

/// What the peers of these sockets may make them hold.
pub(super) fn peers<'a>(sockets: impl Iterator<Item = &'a ZmqSocket>) -> u64 {
    let whole = |socket: &ZmqSocket| {
        let most = match socket.bind.is_empty() {
            true => socket.connect.len(),
            false => socket.options.max_peers,
        };
        peer_bytes(socket).saturating_mul(most as u64)
    };
    sockets.map(whole).fold(0, u64::saturating_add)
}

/// What the clients of these listeners may make them hold.
pub(super) fn amqp_clients<'a>(listeners: impl Iterator<Item = &'a AmqpListen>) -> u64 {
    let whole = |it: &AmqpListen| amqp_client_bytes(it).saturating_mul(it.max_sessions as u64);
    listeners.map(whole).fold(0, u64::saturating_add)
}

/// What one AMQP client may make its listener hold.
pub(super) fn amqp_client_bytes(listen: &AmqpListen) -> u64 {
    let fixed = match listen.tls {
        Some(_) => TLS_SESSION_BYTES,
        None => SESSION_BYTES,
    };
    most_held(listen.max_message_bytes) as u64 + fixed
}

/// What one ZeroMQ peer may make a socket hold: its two queues, and a message on its way in each of them.
pub(super) fn peer_bytes(socket: &ZmqSocket) -> u64 {
    let direction = socket.options.queue_bytes as u64 + socket.max_message_bytes as u64;
    direction.saturating_mul(2).saturating_add(SESSION_BYTES)
}

/// What all sessions of these listeners may hold, and the messages retained for them.
pub(super) fn sessions<'a>(
    listeners: impl Iterator<Item = &'a MqttListen>,
    limits: &Limits,
) -> u64 {
    let (mut left, mut fixed) = (limits.max_sessions as u64, 0u64);
    let mut kinds: Vec<(u64, u64)> = listeners
        .map(|it| match it.tls {
            Some(_) => (TLS_SESSION_BYTES, it.max_sessions as u64),
            None => (SESSION_BYTES, it.max_sessions as u64),
        })
        .collect();
    // The dearest first: those are the ones that the worst case has.
    kinds.sort_unstable_by(|one, other| other.cmp(one));
    for (cost, most) in kinds {
        let here = most.min(left);
        left -= here;
        fixed = fixed.saturating_add(cost.saturating_mul(here));
    }
    fixed
        .saturating_add(limits.max_held_bytes as u64)
        .saturating_add(limits.max_retained_bytes as u64)
}

pub(super) fn about(bytes: u64) -> String {
    match bytes {
        0..1_048_576 => show_size(bytes),
        1_048_576..1_073_741_824 => format!("{} MiB", bytes >> 20),
        _ => format!("{} GiB", bytes >> 30),
    }
}

/// The limit of the control group, else the memory of the machine.
pub(super) fn machine_memory() -> Option<u64> {
    let group = super::cgroup::memory_limit();
    let total = std::fs::read_to_string("/proc/meminfo")
        .ok()
        .and_then(|text| {
            let line = text
                .lines()
                .find_map(|line| line.strip_prefix("MemTotal:"))?;
            line.trim()
                .trim_end_matches("kB")
                .trim()
                .parse::<u64>()
                .ok()?
                .checked_mul(1024)
        });
    match (group, total) {
        (Some(group), Some(total)) => Some(group.min(total)),
        (group, total) => group.or(total),
    }
}
