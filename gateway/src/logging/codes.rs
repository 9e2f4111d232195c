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
const NOTHING: &str = "Nothing to do.";
/// For a task of the process that ended by itself.
const ENDED: &str = "The line says why. The process ends too, so that whoever watches over it starts it again; when it happens twice, please report it.";

/// Every code, by its letters and number.
pub const CODES: &[Code] = &[
    code(
        "ADM001",
        "The admin address is not served.",
        "Most often the address is taken, or not one of this machine: look at `admin.bind`.",
    ),
    code(
        "ADM002",
        "An operator ended a session.",
        "`by` says who. With `purge` what waited for the client is gone too.",
    ),
    code(
        "ADM003",
        "An operator paused a route, or let it go on.",
        "`by` says who. `routes resume NAME` lets it go on.",
    ),
    code(
        "ADM004",
        "The admin pages have no Unix socket.",
        "The folder of `admin.socket` is missing or not writable. Commands on this machine need a token until then.",
    ),
    code(
        "ADM005",
        "An operator sent dead letters or delivered messages again, or discarded them.",
        "`by` says who, `messages` how many.",
    ),
    code(
        "ALM001",
        "An alarm is raised.",
        "`alarm` and `subject` say which: [operating](operating.md#alarms).",
    ),
    code("ALM002", "An alarm is over.", NOTHING),
    code(
        "AMQ001",
        "The connections to an AMQP broker ended by themselves.",
        ENDED,
    ),
    code("AMQ002", "An AMQP listener ended by itself.", ENDED),
    code(
        "AMQ003",
        "The connections to an AMQP 1.0 broker ended by themselves.",
        ENDED,
    ),
    code(
        "AMQ004",
        "Messages are kept for an AMQP 1.0 client that cannot get them: its address has no route, or its login is gone or may not read there.",
        "`reason` says which. Give back the route, the login or the grant, or end the link among the sessions: its messages go to the next client.",
    ),
    code(
        "AUD001",
        "A line of the audit log, where that goes to the log.",
        NOTHING,
    ),
    code(
        "AUD002",
        "A line of the audit log is lost, or its file could not be rotated.",
        "The disk is full, or the file is not ours to write. The gateway goes on without.",
    ),
    code("DST001", "A weida destination is reached.", NOTHING),
    code(
        "DST002",
        "A weida destination cannot be reached.",
        "`err` says why: nobody there, another key than the address names, or a firewall that lets no UDP through. It is tried for ever; the same reason is said once.",
    ),
    code(
        "DST003",
        "A connection to a weida destination is lost.",
        "It is dialled again at once. Messages wait, or go the way of the route's `overflow`.",
    ),
    code(
        "DST004",
        "A weida destination is dialled anew from the beginning.",
        NOTHING,
    ),
    code(
        "GRT001",
        "A weida peer asked for something that no grant allows.",
        "`peer`, `op` and `path` say what a `[[grant]]` would have to name, if it is to be allowed. Copies that a refused subscriber misses are counted as `declined`.",
    ),
    code("LIF001", "The gateway is ready.", NOTHING),
    code(
        "LIF002",
        "The gateway stops, and finishes what is under way.",
        "It takes `gateway.drain_timeout` at most.",
    ),
    code(
        "LIF003",
        "A second signal came: what is left is cut.",
        "At-least-once sources send it again.",
    ),
    code(
        "LIF004",
        "The gateway has stopped, and says what became of the last messages.",
        "With work left (exit code 4) a longer `gateway.drain_timeout` helps.",
    ),
    code(
        "LIF005",
        "The gateway did not start.",
        "`err` says why: most often an address that is taken or a data folder that is another's. See [troubleshooting](troubleshooting.md#it-does-not-start).",
    ),
    code(
        "LIF006",
        "Somebody told the gateway to stop.",
        "`signal` says how; `drain` is the admin API.",
    ),
    code(
        "LIF007",
        "The limit of open files could not be raised.",
        "Raise it where the gateway is started, for example `LimitNOFILE=` of its unit.",
    ),
    code(
        "LIF008",
        "There are fewer open files than `max_sessions` may need.",
        "Raise the limit, or lower `max_sessions`. Clients beyond it are refused.",
    ),
    code(
        "LIF009",
        "The state of the gateway, written at SIGQUIT.",
        NOTHING,
    ),
    code(
        "LIF010",
        "Something panicked.",
        "A fault of the gateway; please report the line. It costs one connection or message, unless the next lines say that the process ends.",
    ),
    code(
        "LIF011",
        "A task of the process panicked.",
        "A fault of the gateway: it ends, to be started again. Please report the lines around it.",
    ),
    code(
        "LIF012",
        "A broker, socket or listener that a reload changed cannot be opened any more, and is not served.",
        "`err` says why: for instance, somebody has just taken the file of its Unix socket. Mend that: it is tried again every minute, and with each reload.",
    ),
    code(
        "LIF013",
        "A broker was not reached within 10 s of the start, and the gateway ends.",
        "So `gateway.strict_start` wants it. `err` says why.",
    ),
    code(
        "LIF020",
        "Another configuration is in force.",
        "`keys` are the first ones that changed.",
    ),
    code("LIF021", "A reload found nothing new.", NOTHING),
    code(
        "LIF022",
        "A new configuration is rejected, and nothing has changed.",
        "`at` names file and line, `finding` a code of [the configuration](configuration.md#codes). Mend it and reload again.",
    ),
    code(
        "LIF023",
        "Certificates or password files have changed and are read again.",
        NOTHING,
    ),
    code(
        "LIF030",
        "The service manager cannot be told that the gateway is ready.",
        "`NOTIFY_SOCKET` names a socket that does not answer. With `Type=notify` the unit will be taken for one that failed to start.",
    ),
    code(
        "LIF031",
        "The service manager gave a socket that no listener wants.",
        "`FileDescriptorName=` of the socket has to be the name of an MQTT or weida `[[listen]]`.",
    ),
    code(
        "LIF032",
        "The key that `identity rotate` made is in force.",
        "Peers that pinned the old one alone refuse the gateway from now on.",
    ),
    code(
        "LOG001",
        "One place of the program logs too fast, and lines are left out.",
        "`site` says which. They are counted in `log_suppressed_total`; `debug` and `trace` are never left out.",
    ),
    code(
        "LOG002",
        "An operator set another log filter for a while.",
        NOTHING,
    ),
    code(
        "LOG003",
        "The configured log filter is in force again.",
        NOTHING,
    ),
    code(
        "MEM001",
        "Memory is short, or no longer.",
        "Above `memory_high` new sessions are refused and sources are read more slowly, above `memory_max` they are not read. Give the process more, or lower bounds: [sizing](sizing.md).",
    ),
    code("MQT001", "The MQTT listeners ended by themselves.", ENDED),
    code(
        "MQT002",
        "Clients publish what nobody takes.",
        "No route and no client wants these topics, or nobody subscribes at the weida path they go to. A 5.0 publisher at QoS 1 hears 0x10 each time. Said at the first of a minute.",
    ),
    code(
        "MQT003",
        "A client reads more slowly than it is sent to, and copies are dropped.",
        "`mqtt_queue_dropped_total` counts them. A larger `mqtt.queue_messages` bears longer bursts. Said at the first of a minute.",
    ),
    code(
        "MQT004",
        "The connection to an MQTT broker ended by itself, or is not made.",
        "`err` says why. A reload or a restart makes it again.",
    ),
    code(
        "MQT006",
        "The store has messages for MQTT brokers that are not configured.",
        "They are sent when a broker of that name is configured again and the gateway restarts.",
    ),
    code(
        "NAT001",
        "The connections to a NATS server ended by themselves.",
        ENDED,
    ),
    code(
        "RTE001",
        "A destination refuses messages.",
        "`reason` says why: nobody serves the path, exchange or stream, or the gateway may not write there. The state of the route says so until one is taken.",
    ),
    code(
        "RTE002",
        "A fan-out dropped copies: a subscriber was too slow.",
        "It never waits. Who must have every message pulls them over a `push` route. Said at the first of a minute.",
    ),
    code(
        "RTE003",
        "Reports that weida pushers ordered are lost.",
        "They order them and do not read them. Said at the first of a minute.",
    ),
    code(
        "RTE004",
        "The store cannot be read, and a route waits for it.",
        "Look at the disk. It is tried again.",
    ),
    code(
        "RTE005",
        "A row of the store cannot be read.",
        "The disk, or somebody, changed the file. The row is kept aside, and the messages around it go on.",
    ),
    code(
        "RTE006",
        "A message is a dead letter: nobody took it.",
        "`reason` is the last answer. `routes dead list NAME` shows it, `routes dead replay NAME` sends it again.",
    ),
    code(
        "RTE007",
        "Messages of an earlier run wait for their destination.",
        NOTHING,
    ),
    code(
        "RTE008",
        "The store keeps messages of a route that is not configured.",
        "A route of that name would send them.",
    ),
    code(
        "RTE009",
        "A route stands still at a message that nobody takes.",
        "So `dead_letter.to = \"stop\"` wants it. Mend the destination, then `routes resume NAME`. A message that can't enter the route (`cause`: too large, too many headers) ends with that, and is counted: if it is wanted, change the route first.",
    ),
    code(
        "RTE010",
        "A route that was removed had messages left after `drain_timeout`, and they are cut.",
        "At-least-once sources have them again.",
    ),
    code(
        "RTE011",
        "A route that was removed has finished everything.",
        NOTHING,
    ),
    code(
        "RTE012",
        "The store ended, and the process with it.",
        "Nothing more could be promised. `STO006` or `STO001` before it says why.",
    ),
    code(
        "RTE013",
        "What removed routes had delivered stays in the store.",
        "It takes room until a later start can remove it.",
    ),
    code(
        "RTE014",
        "A route is in another state.",
        "`reason` says why it does nothing. Changes between `idle` and `flowing` are not logged.",
    ),
    code(
        "STO001",
        "The store cannot write.",
        "The disk is full, read-only or failing. Messages that would be written wait at their sources.",
    ),
    code("STO002", "The store writes again.", NOTHING),
    code(
        "STO003",
        "The store refuses what makes it larger.",
        "It is at `store.max_bytes`, or the disk at `store.min_free_disk`. Routes that spill wait until something has left.",
    ),
    code(
        "STO004",
        "The store was damaged, and a new one has the rows that could be read.",
        "`aside` is the old file, `gaps` how often rows are missing. Look at the disk.",
    ),
    code(
        "STO005",
        "The file of the store was opened again after an error.",
        NOTHING,
    ),
    code(
        "STO006",
        "The disk failed to sync, and the gateway ends.",
        "Nothing it promised from then on would be certain. Look at the disk before you start it again.",
    ),
    code(
        "TRC001",
        "The collector takes no spans, and they are dropped.",
        "`err` says why. Most often `telemetry.otlp.protocol` is not what that port speaks: `grpc` at 4317, `http/protobuf` at 4318. Messages go on as ever.",
    ),
    code("TRC002", "The collector takes spans again.", NOTHING),
    code(
        "WEI002",
        "A message of a weida peer cannot be carried.",
        "`cause` and `reason` say why; the peer hears it.",
    ),
    code(
        "WEI003",
        "A subscription at a weida publisher is down.",
        "It is made again. What is published meanwhile is missed: a fan-out keeps nothing.",
    ),
    code(
        "WEI004",
        "A filter could not be asked for at a weida publisher, or not given back.",
        "The next connection asks again.",
    ),
    code(
        "WEI005",
        "Handshakes of weida peers failed.",
        "A peer that proves no key, one that `identity.trust` does not name, or no weida at all. Said at the first of a minute.",
    ),
    code(
        "WEI006",
        "Weida connections are refused: as many as may be are there.",
        "`limits.max_connections_per_ip` and its neighbours are the bounds. Said at the first of a minute.",
    ),
    code(
        "WEI007",
        "A weida publisher takes fewer filters than it was asked for.",
        "Wider ones are asked for instead, and what is too much is left out here.",
    ),
    code("ZMQ001", "A ZeroMQ socket ended by itself.", ENDED),
    code(
        "ZMQ002",
        "A ZeroMQ subscriber reads more slowly than it is sent to, and copies are dropped.",
        "`zmq_lost_total` counts them. A larger `zmq.sndhwm` bears longer bursts. Said at the first of a minute.",
    ),
];

/// The page of the book, with a section for each code.
#[must_use]
pub fn page() -> String {
    let mut page = "# Codes of the log\n\nA line of the log that somebody may have to act on has a `code`. This is every one, with what to do. Refusals of single clients and the comings and \
                    goings of brokers have none: [the configuration](configuration.md#what-the-log-says-of-refusals-and-losses) lists them.\n"
        .to_owned();
    for Code { code, says, act } in CODES {
        // Writing into a String cannot fail.
        let _: std::fmt::Result = write!(page, "\n## `{code}`\n\n{says} {act}\n");
    }
    page
}
