//! Describes the library's errors for operators.

use krafka::KrafkaError;
use krafka::error::ErrorCode;
use weida_net::{Disconnect, DisconnectKind, Retry};

/// Returns what has failed and what to do about it, with the broker's own words.
pub(crate) fn explain(error: &KrafkaError) -> Disconnect {
    use DisconnectKind::{Lost, Refused, Tls, Unreachable, Unsupported};

    let of_route = |reason| Disconnect::new(Unsupported, reason).route_only();
    let problem = match error {
        KrafkaError::Auth { message, .. } if message.contains("TLS handshake") => {
            Disconnect::new(Tls, "the TLS handshake with the server failed")
        }
        KrafkaError::Auth { message, .. } if message.contains("IllegalSaslState") => {
            Disconnect::new(Refused, "the listener expects no login; remove it").broken()
        }
        KrafkaError::Auth { message, .. } if message.contains("SaslAuthenticationFailed") => {
            let reason = "the broker refused the login; check the user name and password, or token";
            let refusal = Disconnect::new(Refused, reason);
            refusal.broken().with_retry(Retry::Slow)
        }
        KrafkaError::Auth { .. } => Disconnect::new(Refused, "the login at the broker failed"),
        KrafkaError::Network(_) | KrafkaError::Timeout { .. } => {
            Disconnect::new(Unreachable, "the server cannot be reached")
        }
        KrafkaError::Broker { code, .. } => match code {
            ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId => {
                of_route("the topic does not exist; create it")
            }
            ErrorCode::TopicAuthorizationFailed => of_route(
                "access to the topic is denied; a source needs the permission Read on it, and a \
                 destination needs Write",
            )
            .broken(),
            ErrorCode::GroupAuthorizationFailed => {
                of_route("access to the consumer group is denied; grant the permission Read on it")
                    .broken()
            }
            ErrorCode::ClusterAuthorizationFailed => of_route(
                "access is denied; an idempotent producer needs the permission Write on its topic",
            )
            .broken(),
            ErrorCode::LeaderNotAvailable => of_route("a partition has no leader"),
            ErrorCode::NotEnoughReplicas => of_route("too few replicas are in sync"),
            _ => of_route("the broker reported an error"),
        },
        _ => Disconnect::new(Lost, "the Kafka client failed").route_only(),
    };
    problem.with_detail(error)
}

/// Returns whether only a new client can help, because it reads the credentials again.
pub(crate) const fn needs_new_client(problem: &Disconnect) -> bool {
    matches!(problem.kind, DisconnectKind::Refused | DisconnectKind::Tls)
}

/// Returns whether a commit has failed only because the group is about to rebalance.
pub(crate) const fn precedes_rebalance(error: &KrafkaError) -> bool {
    matches!(
        error,
        KrafkaError::IllegalState { .. }
            | KrafkaError::Broker {
                code: ErrorCode::RebalanceInProgress
                    | ErrorCode::IllegalGeneration
                    | ErrorCode::UnknownMemberId,
                ..
            }
    )
}
