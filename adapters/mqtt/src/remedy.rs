//! The remedies for the reason codes of a broker. [MQTT5 2.4]

use weida_engine::remedy;

use crate::codec::ReasonCode;

pub(crate) const USE_MQTT_5: &str = "Enable MQTT 5 at the broker, and remove `mqtt.version`.";
pub(crate) const CORRECT_VERSION: &str = "Set `mqtt.version` to one that the broker supports.";

/// Returns the remedy for a code in CONNACK.
pub(crate) const fn for_connack(code: ReasonCode) -> Option<&'static str> {
    Some(match code {
        ReasonCode::BadUserNameOrPassword => remedy::CORRECT_LOGIN,
        // Brokers use this code for a wrong password, and for a client ID that a rule denies.
        ReasonCode::NotAuthorized => {
            "Correct `username` and the password, and reload. Check that the broker has this \
             account and allows this client ID."
        }
        ReasonCode::UnsupportedProtocolVersion => CORRECT_VERSION,
        ReasonCode::ClientIdentifierNotValid => {
            "Set `mqtt.client_id` to an ID that the broker allows for this login."
        }
        ReasonCode::Banned => "Lift the ban at the broker.",
        ReasonCode::BadAuthenticationMethod => {
            "At the broker, allow this client to log in with a password or a certificate."
        }
        ReasonCode::QuotaExceeded | ReasonCode::ConnectionRateExceeded => {
            remedy::RAISE_CONNECTION_LIMIT
        }
        ReasonCode::UseAnotherServer | ReasonCode::ServerMoved => return for_code(code),
        _ => return None,
    })
}

/// Returns the remedy for a code in DISCONNECT or in an acknowledgement.
pub(crate) const fn for_code(code: ReasonCode) -> Option<&'static str> {
    Some(match code {
        ReasonCode::NotAuthorized => remedy::GRANT_PERMISSION,
        ReasonCode::SessionTakenOver => {
            "Give each client its own ID (`mqtt.client_id`), and restart a gateway whose ID \
             changes. A copy of a gateway's `data_dir` has the same default ID."
        }
        ReasonCode::UseAnotherServer | ReasonCode::ServerMoved => {
            "Write the other server in `url`, or set `mqtt.follow_redirect = true`."
        }
        ReasonCode::KeepAliveTimeout => "Check the line to the broker, or raise `mqtt.keep_alive`.",
        ReasonCode::TopicFilterInvalid => "Change `from.topic` to a filter that the broker allows.",
        ReasonCode::TopicNameInvalid => "Set `to.topic` to a name that the broker allows.",
        ReasonCode::PacketTooLarge => remedy::RAISE_SIZE_LIMIT,
        ReasonCode::MessageRateTooHigh => remedy::RAISE_QUOTA,
        ReasonCode::QuotaExceeded => {
            "Raise the broker's quota for this client, or empty the full queues of its subscribers."
        }
        ReasonCode::PayloadFormatInvalid => {
            "Correct the payload at its sender, or change it with the route's `transform`."
        }
        ReasonCode::RetainNotSupported => {
            "Enable retained messages at the broker, or set `to.retain = false`."
        }
        ReasonCode::QosNotSupported => {
            "Lower the route's `qos`, or set `mqtt.qos_cap = \"lower\"`."
        }
        ReasonCode::SharedSubscriptionsNotSupported => {
            "Enable shared subscriptions at the broker, or subscribe without a group."
        }
        ReasonCode::WildcardSubscriptionsNotSupported => {
            "Enable wildcards at the broker, or list the topics in `from.topic`."
        }
        _ => return None,
    })
}
