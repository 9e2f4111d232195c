//! The addresses of nodes at a broker.

use weida_net::percent_encode;

use crate::amqp10::config::broker::SUBJECT;

/// Returns the address of a queue at RabbitMQ 4.
pub(crate) fn rabbitmq_queue_address(queue: &str) -> String {
    address_of("/queues/{subject}", queue)
}

/// Returns the address for a message with this subject, which is percent-encoded.
pub(crate) fn address_of(template: &str, subject: &str) -> String {
    if !template.contains(SUBJECT) {
        return template.to_owned();
    }
    let address = template.replace(SUBJECT, &percent_encode(subject));
    match subject {
        "" => address.trim_end_matches('/').to_owned(),
        _ => address,
    }
}
