//! Describes the library's errors for operators.

use krafka::KrafkaError;
use krafka::error::ErrorCode;
use weida_engine::remedy;
use weida_net::{Disconnect, DisconnectKind, Retry};

/// Returns what has failed and what to do about it, with the broker's own words.
pub(crate) fn explain(error: &KrafkaError) -> Disconnect {
    use DisconnectKind::{Lost, Refused, Tls, Unreachable};

    // The library reports the failures of a login, and the last one before a timeout, only as text.
    let problem = match error {
        KrafkaError::Auth { message, .. } if message.contains("TLS handshake") => {
            Disconnect::new(Tls, "the TLS handshake with the server failed")
        }
        KrafkaError::Auth { message, .. } if message.contains("IllegalSaslState") => {
            Disconnect::new(Refused, "the listener expects no login")
                .with_remedy("Remove the login, or write the port of a SASL listener in `url`.")
                .broken()
        }
        KrafkaError::Auth { message, .. } if message.contains("SaslAuthenticationFailed") => {
            Disconnect::new(Refused, "the broker refused the login")
                .with_remedy(remedy::CORRECT_LOGIN)
                .with_retry(Retry::Slow)
                .broken()
        }
        KrafkaError::Auth { .. } => Disconnect::new(Refused, "the login at the broker failed"),
        KrafkaError::Timeout { operation } if operation.contains("CoordinatorNotAvailable") => {
            explain_code(ErrorCode::CoordinatorNotAvailable)
        }
        KrafkaError::Network(_) | KrafkaError::Timeout { .. } => {
            Disconnect::new(Unreachable, "the server cannot be reached")
                .with_remedy(remedy::START_SERVER)
        }
        KrafkaError::Broker { code, .. } => explain_code(*code),
        _ => Disconnect::new(Lost, "the Kafka client failed").route_only(),
    };
    problem.with_detail(error)
}

/// Describes the condition that an error code stands for, without claiming that a broker sent it.
pub(super) const fn explain_code(code: ErrorCode) -> Disconnect {
    const fn of_route(reason: &'static str, remedy: &'static str) -> Disconnect {
        Disconnect::new(DisconnectKind::Unsupported, reason)
            .with_remedy(remedy)
            .route_only()
    }

    match code {
        ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId => of_route(
            "the topic does not exist",
            "Create the topic, or correct its name in the route.",
        ),
        ErrorCode::InvalidTopic => of_route(
            "the topic's name is invalid, or it is internal",
            "Choose a name of letters, digits, `.`, `_` and `-`.",
        ),
        ErrorCode::TopicAuthorizationFailed => of_route(
            "access to the topic is denied",
            "Give the login the permission Read on the topic of a source, and Write on that of a \
             destination.",
        )
        .broken(),
        ErrorCode::GroupAuthorizationFailed => of_route(
            "access to the consumer group is denied",
            "Give the login the permission Read on the group, or set `from.group`.",
        )
        .broken(),
        ErrorCode::ClusterAuthorizationFailed => of_route(
            "access is denied",
            "Give the login the permission Write on the topic, and before Kafka 2.8 \
             IdempotentWrite on the cluster.",
        )
        .broken(),
        ErrorCode::LeaderNotAvailable => of_route(
            "a partition has no leader",
            "Start the brokers that have the partition's replicas.",
        ),
        ErrorCode::NotEnoughReplicas | ErrorCode::NotEnoughReplicasAfterAppend => of_route(
            "too few replicas are in sync",
            "Start the missing brokers, or lower the topic's `min.insync.replicas`.",
        ),
        ErrorCode::CoordinatorNotAvailable => of_route(
            "the consumer group has no coordinator",
            "Start the missing brokers. A cluster of fewer than three needs a lower \
             `offsets.topic.replication.factor`.",
        ),
        ErrorCode::InconsistentGroupProtocol => of_route(
            "the group's other members use another protocol or assignor",
            "Give the route a `from.group` of its own.",
        ),
        ErrorCode::GroupMaxSizeReached => of_route(
            "the consumer group is full",
            "Raise the broker's `group.max.size`, or stop other members.",
        ),
        ErrorCode::InvalidSessionTimeout => of_route(
            "the broker does not allow a session timeout of 10 s",
            "Change the broker's `group.min.session.timeout.ms` or `group.max.session.timeout.ms`.",
        ),
        ErrorCode::KafkaStorageException => of_route(
            "a broker cannot use its disk",
            "Repair the broker's log directory, or free space there.",
        ),
        _ => Disconnect::new(DisconnectKind::Unsupported, "the broker reported an error")
            .route_only(),
    }
}

/// Returns whether only a new client can help, because it reads the credentials again.
pub(crate) const fn needs_new_client(problem: &Disconnect) -> bool {
    matches!(problem.kind, DisconnectKind::Refused | DisconnectKind::Tls)
}

/// Returns whether a commit has failed only because the group is about to rebalance.
pub(crate) const fn precedes_rebalance(error: &KrafkaError) -> bool {
    matches!(
        error,
        KrafkaError::Broker {
            code: ErrorCode::RebalanceInProgress
                | ErrorCode::IllegalGeneration
                | ErrorCode::UnknownMemberId,
            ..
        }
    )
}
