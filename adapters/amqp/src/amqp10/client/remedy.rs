//! The remedies for the error conditions of a broker. [AMQP10 2.8.15]

use weida_engine::remedy;

use crate::amqp10::codec::ErrorBody;

/// Returns the remedy for an error that ends a link or rejects a message.
pub(crate) fn for_error(error: &ErrorBody) -> Option<&'static str> {
    Some(match &*error.condition {
        "amqp:not-found" | "amqp:resource-deleted" => remedy::CREATE_MISSING,
        "amqp:unauthorized-access" => remedy::GRANT_PERMISSION,
        "amqp:resource-limit-exceeded" => {
            "Raise the limit that the broker names, or let consumers empty the queue."
        }
        "amqp:resource-locked" => "Stop the other client that holds this queue or subscription.",
        "amqp:link:message-size-exceeded" => remedy::RAISE_SIZE_LIMIT,
        "amqp:link:stolen" => "Give each gateway its own ID in `amqp.container_id`.",
        "amqp:connection:redirect" | "amqp:link:redirect" => {
            "Write the server that the broker redirects to in `url`."
        }
        "com.microsoft:message-lock-lost" => {
            "Raise the lock duration in Azure, or lower `from.credit`."
        }
        "com.microsoft:auth-failed" => remedy::CORRECT_LOGIN,
        "com.microsoft:entity-disabled" => "Enable the queue, topic or subscription in Azure.",
        "com.microsoft:server-busy" | "com.microsoft:device-container-throttled" => {
            remedy::RAISE_QUOTA
        }
        _ => return None,
    })
}
