//! The table of all alarms, from which `docs/operations/alarms.md` is generated.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use utoipa::ToSchema;
use weida_engine::adapter::IncidentKind;

/// The urgency of an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = AlarmSeverity)]
pub enum Severity {
    /// It neither changes the gateway's state nor fires an alert.
    Info,
    /// An operator has to act.
    Warning,
    /// A part of the gateway is out of service, or stored messages are lost.
    Critical,
}

impl Severity {
    /// Returns the name in the admin API and the metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// A row of the table.
#[derive(Debug)]
pub(super) struct AlarmKind {
    code: &'static str,
    pub(super) severity: Severity,
    #[cfg_attr(not(test), expect(dead_code, reason = "only the reference shows it"))]
    condition: &'static str,
    /// The remedy, unless the cause has its own. `{route}` stands for the alarm's subject.
    pub(super) remedy: &'static str,
    /// How long the condition must hold before the alarm is raised.
    pub(super) delay: Duration,
    /// How long an alarm for events stays after the last one.
    pub(super) duration: Duration,
}

impl AlarmKind {
    const fn after(mut self, seconds: u64) -> Self {
        self.delay = Duration::from_secs(seconds);
        self
    }

    const fn lasting(mut self, seconds: u64) -> Self {
        self.duration = Duration::from_secs(seconds);
        self
    }
}

const fn warning(code: &'static str, condition: &'static str, remedy: &'static str) -> AlarmKind {
    AlarmKind {
        code,
        severity: Severity::Warning,
        condition,
        remedy,
        delay: Duration::ZERO,
        duration: Duration::ZERO,
    }
}

const fn critical(code: &'static str, condition: &'static str, remedy: &'static str) -> AlarmKind {
    AlarmKind {
        severity: Severity::Critical,
        ..warning(code, condition, remedy)
    }
}

const fn info(code: &'static str, condition: &'static str, remedy: &'static str) -> AlarmKind {
    AlarmKind {
        severity: Severity::Info,
        ..warning(code, condition, remedy)
    }
}

/// The remedy of an alarm that has only that of its cause, if any.
const OF_CAUSE: &str = "";

/// Declares [`AlarmCode`] together with the table, so that every code has a row.
macro_rules! alarms {
    ($($code:ident = $kind:expr),+ $(,)?) => {
        /// The kind of an alarm. `docs/operations/alarms.md` describes each.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum AlarmCode {
            $(#[doc = concat!("The row `", stringify!($code), "` of the table.")] $code),+
        }

        const TABLE: &[AlarmKind] = &[$($kind),+];
        const CODES: &[AlarmCode] = &[$(AlarmCode::$code),+];
    };
}

impl AlarmCode {
    /// Returns the name in the admin API, the log and the metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        self.kind().code
    }

    pub(in crate::monitor) const fn severity(self) -> Severity {
        self.kind().severity
    }

    pub(super) const fn kind(self) -> &'static AlarmKind {
        &TABLE[self as usize]
    }

    pub(super) const fn of_incident(kind: IncidentKind) -> Self {
        match kind {
            IncidentKind::ClientIdShared => Self::ClientIdShared,
            IncidentKind::ColumnLost => Self::ColumnLost,
            IncidentKind::ConsumerStuck => Self::ConsumerStuck,
            IncidentKind::LimitReached => Self::LimitReached,
            IncidentKind::PublishDenied => Self::PublishDenied,
            IncidentKind::QueueTimeout => Self::QueueTimeout,
            IncidentKind::RowsSkipped => Self::RowsSkipped,
            IncidentKind::SessionAbandoned => Self::SessionAbandoned,
            IncidentKind::SessionsEvicted => Self::SessionsEvicted,
            IncidentKind::SharedSessionStalled => Self::SharedSessionStalled,
            IncidentKind::SiteFilterMismatch => Self::SiteFilterMismatch,
            IncidentKind::SiteKeyShared => Self::SiteKeyShared,
            IncidentKind::SiteQueueFull => Self::SiteQueueFull,
            IncidentKind::SubscriberQueueFull => Self::SubscriberQueueFull,
            IncidentKind::SubscriptionFull => Self::SubscriptionFull,
            IncidentKind::SubscriptionsEvicted => Self::SubscriptionsEvicted,
        }
    }
}

impl Serialize for AlarmCode {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for AlarmCode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = String::deserialize(deserializer)?;
        let code = CODES.iter().find(|code| code.as_str() == name);
        code.copied()
            .ok_or_else(|| de::Error::custom("unknown alarm"))
    }
}

// The alarms in the order in which they are shown: by severity, and causes before their effects.
// The alarm for an `Incident` needs a duration.
alarms! {
    ClusterLogLost = critical(
        "cluster_log_lost",
        "The cluster's stream has [lost acknowledged records](cluster.md#recover-a-lost-stream).",
        "Run `weida-gateway cluster recover` on the gateway with the latest copy.",
    ),
    ClusterLogUnavailable = critical(
        "cluster_log_unavailable",
        "A gateway cannot use the cluster's streams for ten seconds.",
        "Check that the gateway reaches the cluster's servers, and that most of them run.",
    ),
    NoActiveGateway = critical(
        "no_active_gateway",
        "The [cluster](cluster.md) has no active gateway for ten seconds.",
        "Run `weida-gateway cluster status`, and read the logs of the standbys.",
    ),
    DiskFull = critical(
        "disk_full",
        "The store's disk has no more than `store.min_free_disk` left.",
        "Free disk space, or enlarge the volume.",
    ),
    StoreFailing = critical(
        "store_failing",
        "Writes to the store fail.",
        "Check whether the disk is read-only or failing.",
    ),
    StoreFull = critical(
        "store_full",
        "The store is full, or a route or queue has used [its \
         share](store.md#how-the-store-is-divided). Sources may be discarding messages.",
        "Let the backlog drain, or raise `store.max_bytes` and reload.",
    )
    .lasting(60),
    StoreMissing = critical(
        "store_missing",
        "Files of the store were deleted, moved or replaced.",
        "Follow STO009, STO010 or STO011 in the log, then restart.",
    ),
    StoreRepaired = critical(
        "store_repaired",
        "Records in the store were [damaged](store.md#what-damage-costs).",
        "Check the disk, and have the senders repeat the messages. A clean restart ends this \
         alarm.",
    ),
    StoreUndecodable = critical(
        "store_undecodable",
        "The store has intact records that this release [cannot \
         decode](store.md#records-of-another-release). What they belong to waits.",
        "Run the release that wrote them, and report the problem.",
    ),
    SessionsNotKept = critical(
        "sessions_not_kept",
        "Session changes cannot be written, so their acknowledgements wait.",
        "Make room in the store, or repair its disk.",
    ),
    Unavailable = critical(
        "unavailable",
        "A file or variable was [unusable at startup](store.md#starting-without-an-operator).",
        "Restore the file, which the gateway then loads. A variable needs a restart.",
    ),
    ComponentDown = critical(
        "component_down",
        "A listener, a broker or the admin API could not open. The gateway keeps trying.",
        OF_CAUSE,
    ),
    BrokerDown = critical(
        "broker_down",
        "A broker is disconnected, or blocks publishing, for a minute.",
        OF_CAUSE,
    ),
    SourceRecreated = critical(
        "source_recreated",
        "The gateway has created a deleted source queue again, and no message has arrived there \
         since.",
        "Bind the queue to its exchanges again. The first message ends this alarm.",
    ),
    SourceGap = critical(
        "source_gap",
        "A source has [lost messages, its session or its \
         position](../guides/delivery.md#exceptions).",
        "Have the senders repeat the messages, and let the broker keep them longer than an outage \
         lasts.",
    )
    .lasting(10 * 60),
    DeadLettersEvicted = critical(
        "dead_letters_evicted",
        "A full dead-letter queue has evicted messages.",
        "Fix the cause that `weida-gateway routes dead list {route}` shows, then replay or delete \
         the dead letters.",
    )
    .lasting(60 * 60),
    NotReady = critical(
        "not_ready",
        "`/readyz` fails, except on a standby or a retiring gateway.",
        "Resolve the other alarms. If there are none, read the log.",
    )
    .after(2 * 60),
    AccountsDiffer = critical(
        "accounts_differ",
        "A route's counters do not add up.",
        "Report this bug with the output of `weida-gateway status --json`.",
    )
    .after(5 * 60),
    ClientIdShared = warning(
        "client_id_shared",
        "Clients of a listener keep connecting with one ID. Or a broker keeps closing the \
         connection without a reason, because another client has our ID, a proxy ends idle \
         connections, or it denies a topic.",
        "Give each client its own ID, and restart a gateway whose ID changes. A copy of a \
         gateway's `data_dir` has the same default ID.",
    )
    .lasting(90),
    PublishDenied = warning(
        "publish_denied",
        "A broker has ended the connection with Not Authorized, and named no message.",
        "Find the denied topic in the broker's log. Allow it for the gateway's login, or exclude it \
         from the route.",
    )
    .lasting(90),
    SiteKeyShared = warning(
        "site_key_shared",
        "Two running gateways have the key of one site.",
        "Give each gateway a key and a `[[peer]]` entry of its own. If one is replaced hardware, \
         run `weida-gateway sites remove {route} OLD-KEY`.",
    )
    .lasting(60),
    SiteOffline = warning(
        "site_offline",
        "A [site](../guides/sites.md#watch-the-sites) that has connected before is gone. More \
         than five share one alarm.",
        "Check the site's power, its uplink and its gateway. If it is gone for good, remove its \
         `[[peer]]` entry.",
    ),
    SiteQueueFull = warning(
        "site_queue_full",
        "The full queue of an [absent or stalled site](../guides/sites.md#add-more-sites) has \
         dead-lettered its oldest messages.",
        "Bring the site back and replay its dead letters, or run `weida-gateway sites remove \
         NAME`. To keep more, raise `to.max_bytes`, `to.max_messages` or `store.max_bytes`.",
    )
    .lasting(10 * 60),
    SiteFilterMismatch = warning(
        "site_filter_mismatch",
        "A message waits in the queue of a connected site, because none of the site's filters \
         matches it.",
        "Widen `from.topic` of the site's route, or resume the route that takes such messages. \
         The sender may also have mistyped the topic.",
    )
    .after(30)
    .lasting(60),
    SiteUnhealthy = warning(
        "site_unhealthy",
        "A site reports an alarm above `info`. More than five sites share one alarm.",
        "List the site's alarms with `weida-gateway sites`, and remove their causes at the site.",
    ),
    SubscriberQueueFull = warning(
        "subscriber_queue_full",
        "A subscriber has missed messages because its queue was full.",
        "Make the subscriber read faster or subscribe to less. If it is gone for good, delete its \
         session.",
    )
    .lasting(10 * 60),
    SubscriptionFull = warning(
        "subscription_full",
        "A full [durable subscription](../guides/queues.md#limits) without an active consumer has \
         dead-lettered messages.",
        "Start its consumer, or delete the subscription. `weida-gateway queues list` shows it.",
    )
    .lasting(10 * 60),
    SubscriptionAbandoned = warning(
        "subscription_abandoned",
        "A durable subscription has no consumer, and is half full or has a message that is an hour \
         old. After seven days without a consumer, any message raises it.",
        "Start its consumer, or delete the subscription. `weida-gateway queues list` shows it.",
    )
    .after(30),
    SubscriptionsEvicted = warning(
        "subscriptions_evicted",
        "Durable subscriptions without a consumer for seven days were \
         [deleted](../guides/queues.md#limits) with their messages, because their room was needed.",
        "The log names them (`QUE011`). To keep more, raise `to.max_subscriptions`, \
         `store.max_bytes` or `limits.memory_high`.",
    )
    .lasting(10 * 60),
    ConsumerStuck = warning(
        "consumer_stuck",
        "A program that consumes a queue has held several messages for two minutes without \
         settling one, or has only requeued for that long.",
        "Restart the consumer, or repair what it depends on. If its jobs take that long, give it a \
         prefetch of 1.",
    )
    .lasting(60),
    QueueTimeout = warning(
        "queue_timeout",
        "Messages have expired in a queue, such as a site's, whose route has a `timeout`.",
        "Bring the site or consumer back, and repeat the messages that still apply. To let them \
         wait longer, raise the route's `timeout`.",
    )
    .lasting(10 * 60),
    RouteFailing = warning(
        "route_failing",
        "A route is `failing` or `broken`.",
        OF_CAUSE,
    ),
    RouteStuck = warning(
        "route_stuck",
        "A route is `blocked` or `retrying`.",
        OF_CAUSE,
    )
    .after(60),
    SharedSessionStalled = warning(
        "shared_session_stalled",
        "Routes share a session at a broker, and all wait because one can neither deliver nor \
         spool.",
        "Bring that route's destination back, or make room in the store.",
    )
    .lasting(60),
    RowsSkipped = warning(
        "rows_skipped",
        "A unique index skips most of the rows that a route writes to a table.",
        "Make sure that the index has all columns that tell two messages apart, or set `to.key` \
         to update the rows.",
    )
    .lasting(600),
    ColumnLost = warning(
        "column_lost",
        "A route waits, because its messages have a field whose column was renamed or dropped.",
        "Restore the column. To continue without the field, or after changing the route, run \
         `weida-gateway reload`.",
    )
    .lasting(60),
    MessagesDropped = warning(
        "messages_dropped",
        "A route, listener, socket or queue has [lost messages](#lost-messages).",
        "Run `weida-gateway tap {route}` to see the error.",
    )
    .lasting(5 * 60),
    RequestsFailed = warning(
        "requests_failed",
        "A request route has failed five requests or more.",
        "Check that the responder runs and replies within the route's `timeout`. `weida-gateway \
         tap {route}` shows the error.",
    )
    .lasting(5 * 60),
    DeadLettersNew = warning(
        "dead_letters_new",
        "A route has dead-lettered messages.",
        "Fix the cause that `weida-gateway routes dead list {route}` shows, then run `weida-gateway \
         routes dead replay {route}`.",
    )
    .lasting(60),
    MessagesWaiting = warning(
        "messages_waiting",
        "A message is older than a minute, in a route that is not stuck.",
        OF_CAUSE,
    ),
    RoutePaused = warning(
        "route_paused",
        "A route has been paused for an hour, counted across restarts.",
        "Run `weida-gateway routes resume {route}`. Disabling the route instead can end its \
         subscription at a broker, which then keeps nothing for it.",
    ),
    StoreNearlyFull = warning(
        "store_nearly_full",
        "The store is 80% full, or half full and will fill within an hour. It clears below 75%.",
        "Let the backlog drain, or raise `store.max_bytes` and reload.",
    ),
    QueueNearlyFull = warning(
        "queue_nearly_full",
        "The same, for a queue.",
        "Start a consumer, or raise the limit and reload.",
    ),
    DeadLettersNearlyFull = warning(
        "dead_letters_nearly_full",
        "The same, for a route's dead letters.",
        "Replay or delete the dead letters, or raise the limit and reload.",
    ),
    SpoolOrphaned = warning(
        "spool_orphaned",
        "A removed, disabled or edited route has [left state \
         behind](operating.md#rename-or-remove-a-route).",
        "Take the state back or delete it, as the message describes.",
    ),
    CertificateEnds = warning(
        "certificate_ends",
        "A certificate or authority expires within 14 days. It is raised again at 7 days, at 1 \
         day and at expiry. An expired revocation list raises it too.",
        "Renew the certificate. The gateway loads the new file by itself.",
    ),
    CertificateEarly = warning(
        "certificate_early",
        "A certificate is not valid yet.",
        "Correct the system clock.",
    ),
    ReloadRejected = warning(
        "reload_rejected",
        "The last configuration was rejected.",
        "Fix the error that the log shows, and run `weida-gateway reload`.",
    ),
    FilesRejected = warning(
        "files_rejected",
        "A file with a certificate, password, token or key has become unusable.",
        "Repair the file, which the gateway then loads. To revoke a secret, write a new one.",
    )
    .after(2),
    ConfigurationDiffers = warning(
        "configuration_differs",
        "Another gateway of the cluster has a different configuration for ten seconds.",
        "Give all gateways the same configuration, and reload them.",
    ),
    RoleLabelFailing = warning(
        "role_label_failing",
        "The Kubernetes role label cannot be checked for ten seconds, so clients may not follow a \
         failover.",
        "Check the API server, the chart's Role and the pod's network policies.",
    ),
    TokenKeys = warning(
        "token_keys",
        "A [token issuer's](../guides/access.md#log-in-with-a-json-web-token) keys cannot be \
         fetched or used.",
        "Check the issuer's address, and that it publishes a signing key.",
    ),
    LimitReached = warning(
        "limit_reached",
        "A listener has refused a connection, subscription or message at a \
         [limit](../reference/configuration/gateway.md#limits), or at one login's share of it.",
        "Raise the limit that the message names, or stop the clients that use it up.",
    )
    .lasting(60),
    ClientsRefused = warning(
        "clients_refused",
        "A listener has [refused everyone](troubleshooting.md#a-client-cannot-connect-publish-or-\
         subscribe) for a minute. It ends when a client is served, or the attempts stop.",
        OF_CAUSE,
    ),
    SessionAbandoned = warning(
        "session_abandoned",
        "A session holds messages for a client that has been absent for more than seven days.",
        "If the client will not return, delete its session with `weida-gateway sessions end NUMBER \
         --purge`.",
    )
    .lasting(60),
    SessionsEvicted = warning(
        "sessions_evicted",
        "Sessions of absent clients were deleted or lost their oldest messages, because their place, \
         memory or disk was needed.",
        "Raise the limit that the message names. Give clients with random IDs a clean session.",
    )
    .lasting(10 * 60),
    MemoryHigh = warning(
        "memory_high",
        "Memory use is above `limits.memory_high`.",
        "Give the gateway more memory, or lower the routes' `buffer`.",
    ),
    OpenFiles = warning(
        "open_files",
        "90% of the open-file limit is in use.",
        "Raise the limit (`ulimit -n`, or `LimitNOFILE` with systemd), and restart.",
    ),
    ClientsBanned = info(
        "clients_banned",
        "A client was rejected in the last minute by a ban, or by a lockout after wrong passwords.",
        "If the client is yours, correct its login. `weida-gateway bans` shows the bans, but \
         not the lockouts.",
    ),
    ClockStep = info(
        "clock_step",
        "The system clock jumped by more than a minute.",
        "If this repeats, check the time synchronization.",
    )
    .lasting(10 * 60),
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use humantime::format_duration;

    use super::*;

    const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

    fn reference_row(kind: &AlarmKind) -> String {
        let mut condition = kind.condition.to_owned();
        if !kind.delay.is_zero() {
            condition += &format!(" Raised after {}.", format_duration(kind.delay));
        }
        if !kind.duration.is_zero() {
            condition += &format!(" Stays for {}.", format_duration(kind.duration));
        }
        let severity = kind.severity.as_str();
        let remedy = match kind.remedy {
            OF_CAUSE => "That of the cause, if it is known.".to_owned(),
            remedy => remedy
                .replace("weida-gateway ", "")
                .replace("{route}", "NAME"),
        };
        format!(
            "| `{}` | {severity} | {condition} | {remedy} |\n",
            kind.code
        )
    }

    #[test]
    fn reference_is_up_to_date() {
        const HEAD: &str = "| Alarm | Severity | Condition | Remedy |\n| --- | --- | --- | --- |\n";

        assert!(TABLE.is_sorted_by(|a, b| a.severity >= b.severity));
        let page = Path::new(ROOT).join("docs/operations/alarms.md");
        let text = std::fs::read_to_string(&page).unwrap();
        let (introduction, written) = text.split_once(HEAD).unwrap();
        let rows: String = TABLE.iter().map(reference_row).collect();
        if std::env::var_os("BLESS").is_some() {
            std::fs::write(page, [introduction, HEAD, &rows].concat()).unwrap();
        } else {
            assert!(written == rows, "alarms.md is outdated: run with BLESS=1");
        }
    }
}
