//! What every `code` of the log means. The page of the book is made of this table, and a test compares it with the lines that are logged.

use std::fmt::Write as _;

/// One code, with what a person has to know who finds it in a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Code {
    /// As it stands in the field `code`.
    pub code: &'static str,
    /// What has happened.
    pub says: &'static str,
    /// What usually is behind it, and what to do.
    pub act: &'static str,
}

const fn code(code: &'static str, says: &'static str, act: &'static str) -> Code {
    Code { code, says, act }
}

/// For what is as it should be.
const NOTHING: &str = "No action is needed.";
/// For a task of the process that ended by itself.
const ENDED: &str = "The log line gives the cause. The gateway exits so that its service manager \
                     can restart it. If this happens again, please report it.";

/// Every code, by its letters and number.
pub const CODES: &[Code] = &[
    code(
        "ADM001",
        "The admin API server failed.",
        "Check that `admin.bind` is an address of this machine and is not already in use.",
    ),
    code(
        "ADM002",
        "An operator ended a session.",
        "`by` identifies the operator. With `purge`, the client's queued messages were also \
         removed.",
    ),
    code(
        "ADM003",
        "An operator paused or resumed a route.",
        "`by` identifies the operator. Resume a paused route with `routes resume NAME`.",
    ),
    code(
        "ADM004",
        "The admin Unix socket could not be created.",
        "Check that the directory of `admin.socket` exists and is writable. Without the socket, \
         local commands need a token.",
    ),
    code(
        "ADM005",
        "An operator replayed delivered messages, or replayed or discarded dead letters.",
        "`by` identifies the operator and `messages` is the count.",
    ),
    code(
        "ALM001",
        "An alarm was raised.",
        "`alarm` and `subject` identify it. See [alarms](operating.md#alarms).",
    ),
    code("ALM002", "An alarm was cleared.", NOTHING),
    code(
        "AMQ001",
        "The connector for an AMQP 0-9-1 broker stopped unexpectedly.",
        ENDED,
    ),
    code("AMQ002", "An AMQP listener stopped unexpectedly.", ENDED),
    code(
        "AMQ003",
        "The connector for an AMQP 1.0 broker stopped unexpectedly.",
        ENDED,
    ),
    code(
        "AMQ004",
        "Messages are held for an AMQP 1.0 client that can no longer receive them: its address \
         has no route, its user was removed, or the user lost read access.",
        "`reason` gives the cause. Restore the route, user or grant, or purge the link's session \
         to release its messages to the next client.",
    ),
    code(
        "AUD001",
        "An audit log entry, when the audit log is written to the main log.",
        NOTHING,
    ),
    code(
        "AUD002",
        "An audit log entry could not be written, or the file could not be rotated.",
        "Check free disk space and the file's permissions. The gateway keeps running.",
    ),
    code(
        "DST001",
        "The gateway connected to a weida destination.",
        NOTHING,
    ),
    code(
        "DST002",
        "The gateway cannot connect to a weida destination.",
        "See `err`. Check that the peer is running, that its key matches the fingerprint in the \
         address, and that firewalls allow UDP. The gateway retries indefinitely and logs a \
         repeated error only once.",
    ),
    code(
        "DST003",
        "The connection to a weida destination was lost.",
        "The gateway reconnects immediately. Meanwhile, messages are buffered, subject to the \
         route's `overflow` policy.",
    ),
    code(
        "DST004",
        "Reconnecting to a weida destination failed, and the gateway is starting over.",
        NOTHING,
    ),
    code(
        "GRT001",
        "A weida peer attempted an operation that no grant allows.",
        "To allow it, add a `[[grant]]` for the logged `peer`, `op` and `path`. Messages withheld \
         from a denied subscriber are counted as `declined`.",
    ),
    code("LIF001", "The gateway is ready.", NOTHING),
    code(
        "LIF002",
        "The gateway is shutting down and draining in-flight messages.",
        "This takes at most `gateway.drain_timeout`.",
    ),
    code(
        "LIF003",
        "A second signal aborted the drain.",
        "At-least-once sources redeliver the unacknowledged messages.",
    ),
    code(
        "LIF004",
        "The gateway has stopped. The fields count what happened to the remaining messages.",
        "If the drain was incomplete (exit code 4), increase `gateway.drain_timeout`.",
    ),
    code(
        "LIF005",
        "The gateway failed to start.",
        "See `err`. Common causes are an address that is already in use and a data directory that \
         belongs to another user or gateway. See [troubleshooting](troubleshooting.md).",
    ),
    code(
        "LIF006",
        "A shutdown was requested.",
        "`signal` names the signal, or is `drain` for a request through the admin API.",
    ),
    code(
        "LIF007",
        "The open file limit could not be raised.",
        "Raise it where the gateway is started, for example with `LimitNOFILE=` in the systemd \
         unit.",
    ),
    code(
        "LIF008",
        "The open file limit is too low for `max_sessions`.",
        "Raise the limit or lower `max_sessions`. Clients beyond the limit are refused.",
    ),
    code(
        "LIF009",
        "A dump of the gateway's state, triggered by SIGQUIT.",
        NOTHING,
    ),
    code(
        "LIF010",
        "A panic occurred.",
        "This is a bug; please report it with the log line. It affects one connection or message, \
         unless the following lines show a shutdown.",
    ),
    code(
        "LIF011",
        "A core task panicked, and the gateway exits.",
        "This is a bug; please report it with the surrounding log lines. Restart the gateway.",
    ),
    code(
        "LIF012",
        "A broker, socket or listener that a reload changed could not be started and is out of \
         service.",
        "Fix the cause in `err`, for example another process using its Unix socket path. The \
         gateway retries every minute and on each reload.",
    ),
    code(
        "LIF013",
        "A broker was not reachable within 10 s of startup, and the gateway exits because \
         `gateway.strict_start` is set.",
        "See `err` for the connection error.",
    ),
    code(
        "LIF020",
        "A new configuration is active.",
        "`keys` lists the first changed keys.",
    ),
    code("LIF021", "A reload found no changes.", NOTHING),
    code(
        "LIF022",
        "A reload was rejected, and the previous configuration remains active.",
        "`at` gives the file and line, and `finding` the [diagnostic \
         code](configuration.md#codes). Fix the error and reload again.",
    ),
    code(
        "LIF023",
        "Changed certificates or password files were reloaded.",
        NOTHING,
    ),
    code(
        "LIF030",
        "The gateway cannot notify the service manager that it is ready.",
        "Check the socket in `NOTIFY_SOCKET`. With `Type=notify`, systemd treats the start as \
         failed.",
    ),
    code(
        "LIF031",
        "The service manager passed a socket that matches no listener.",
        "Set the socket's `FileDescriptorName=` to the name of an MQTT or weida `[[listen]]`.",
    ),
    code(
        "LIF032",
        "The gateway switched to the key created by `identity rotate`.",
        "Peers that trust only the old key now reject the gateway. Add the new key to their trust \
         lists.",
    ),
    code(
        "LOG001",
        "Log lines were suppressed because they repeated too quickly.",
        "`site` identifies the log statement, and `log_suppressed_total` counts the lines. \
         `debug` and `trace` lines are never suppressed.",
    ),
    code("LOG002", "An operator set a temporary log filter.", NOTHING),
    code("LOG003", "The configured log filter was restored.", NOTHING),
    code(
        "MEM001",
        "Memory pressure changed.",
        "Above `memory_high`, the gateway rejects new sessions and reads sources more slowly. \
         Above `memory_max`, it stops reading them. Add memory or lower the limits; see \
         [sizing](sizing.md).",
    ),
    code("MQT001", "The MQTT listeners stopped unexpectedly.", ENDED),
    code(
        "MQT002",
        "MQTT clients published messages that had no recipient.",
        "No route or client matches the topics, or the route's weida path has no subscriber. MQTT \
         5 publishers at QoS 1 receive reason code 0x10. Logged at most once a minute.",
    ),
    code(
        "MQT003",
        "Messages for a slow MQTT client were dropped.",
        "`mqtt_queue_dropped_total` counts them. Increase `mqtt.queue_messages` to absorb longer \
         bursts. Logged at most once a minute.",
    ),
    code(
        "MQT004",
        "The connector for an MQTT broker stopped unexpectedly or failed to start.",
        "See `err`. Reload or restart the gateway to start it again.",
    ),
    code(
        "MQT006",
        "The store contains messages for MQTT brokers that are not configured.",
        "To send them, configure a broker with the same name and restart the gateway.",
    ),
    code(
        "NAT001",
        "The connector for a NATS server stopped unexpectedly.",
        ENDED,
    ),
    code(
        "RTE001",
        "A destination is rejecting messages.",
        "See `reason`. Check that the path, exchange or stream exists and that the gateway may \
         write to it. The route's state shows the error until a message is accepted.",
    ),
    code(
        "RTE002",
        "A `publish` route dropped messages for a slow subscriber.",
        "Publishing never waits for subscribers. Use a `push` route for consumers that need every \
         message. Logged at most once a minute.",
    ),
    code(
        "RTE003",
        "Delivery reports for weida pushers were dropped.",
        "The pushers request reports but do not read them. Logged at most once a minute.",
    ),
    code(
        "RTE004",
        "A route is waiting because the store cannot be read.",
        "Check the disk. The gateway retries the read.",
    ),
    code(
        "RTE005",
        "A record in the store is unreadable.",
        "The file was corrupted or modified; check the disk. The record is quarantined, and the \
         other messages are delivered.",
    ),
    code(
        "RTE006",
        "A message could not be delivered and was dead-lettered.",
        "`reason` is the last error. Inspect the message with `routes dead list NAME` and resend \
         it with `routes dead replay NAME`.",
    ),
    code(
        "RTE007",
        "Undelivered messages from a previous run were restored from the store.",
        NOTHING,
    ),
    code(
        "RTE008",
        "The store contains messages for a route that is not configured.",
        "To send them, configure a route with the same name.",
    ),
    code(
        "RTE009",
        "A route stopped at an undeliverable message because `dead_letter.to = \"stop\"` is set.",
        "Fix the destination, then run `routes dead replay NAME`. If the route itself rejected the \
         message (`cause` shows that it is too large or has too many headers), this discards and \
         counts it. To keep it, change the route first.",
    ),
    code(
        "RTE010",
        "A removed route still had messages after `drain_timeout` and abandoned them.",
        "At-least-once sources redeliver them.",
    ),
    code("RTE011", "A removed route finished draining.", NOTHING),
    code(
        "RTE012",
        "The store stopped, and the gateway exits because it can no longer persist messages.",
        "See the preceding `STO006` or `STO001` line for the cause.",
    ),
    code(
        "RTE013",
        "The replay history of removed routes could not be deleted from the store.",
        "It uses disk space until a later start deletes it.",
    ),
    code(
        "RTE014",
        "A route changed state.",
        "`reason` explains why it is not delivering. Changes between `idle` and `flowing` are not \
         logged.",
    ),
    code(
        "RTE015",
        "A route's engine panicked and was restarted.",
        "This is a bug; please report it. The route's messages returned to their sources or to \
         the spool.",
    ),
    code(
        "STO001",
        "A write to the store failed.",
        "Check whether the disk is full, read-only or failing. Messages that must be stored wait \
         at their sources.",
    ),
    code("STO002", "Writes to the store succeed again.", NOTHING),
    code(
        "STO003",
        "The store is full and rejects new data.",
        "It reached `store.max_bytes`, or free disk space fell to `store.min_free_disk`. Routes \
         that spool wait until space is freed.",
    ),
    code(
        "STO004",
        "The store was damaged, and its readable records were copied to a new file.",
        "`aside` is the old file, and `gaps` is the number of places where records are missing. \
         Check the disk.",
    ),
    code(
        "STO005",
        "The store file was reopened after an error.",
        NOTHING,
    ),
    code(
        "STO006",
        "A disk sync failed, and the gateway exits because later writes might not be durable.",
        "Check the disk before restarting the gateway.",
    ),
    code(
        "TRC001",
        "Spans could not be exported to the collector and are dropped.",
        "See `err`. Check that `telemetry.otlp.protocol` matches the port: `grpc` for 4317, \
         `http/protobuf` for 4318. Message delivery is not affected.",
    ),
    code("TRC002", "Span export works again.", NOTHING),
    code(
        "WEI002",
        "A message from a weida peer was rejected.",
        "See `cause` and `reason`. The peer receives the rejection.",
    ),
    code(
        "WEI003",
        "A subscription to a weida publisher is down.",
        "The gateway resubscribes automatically. Messages published in the meantime are missed.",
    ),
    code(
        "WEI004",
        "Subscribing to or unsubscribing from a filter at a weida publisher failed.",
        "The gateway retries on the next connection.",
    ),
    code(
        "WEI005",
        "Handshakes with weida peers failed.",
        "The peer presented no key, is not listed in `identity.trust`, or is not a weida client. \
         Logged at most once a minute.",
    ),
    code(
        "WEI006",
        "Connections from weida peers were refused because a connection limit was reached.",
        "Check `limits.max_connections_per_ip` and the other connection limits. Logged at most \
         once a minute.",
    ),
    code(
        "WEI007",
        "A weida publisher accepts fewer filters than the gateway needs.",
        "The gateway subscribes with wider filters and discards the extra messages.",
    ),
    code("ZMQ001", "A ZeroMQ socket stopped unexpectedly.", ENDED),
    code(
        "ZMQ002",
        "Messages for a slow ZeroMQ subscriber were dropped.",
        "`zmq_lost_total` counts them. Increase `zmq.sndhwm` to absorb longer bursts. Logged at \
         most once a minute.",
    ),
];

/// The page of the book, with a section for each code.
#[must_use]
pub fn page() -> String {
    let mut page = "# Log codes\n\n\
        Look up the `code` field of a log line here to see what happened and what to do. Lines about\n\
        rejected clients and broker connections have no code; the\n\
        [configuration reference](configuration.md#what-the-log-says-of-refusals-and-losses) lists them.\n"
        .to_owned();
    for Code { code, says, act } in CODES {
        // Writing into a String cannot fail.
        let _: std::fmt::Result = write!(page, "\n## `{code}`\n\n{says} {act}\n");
    }
    page
}
