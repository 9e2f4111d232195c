//! Routes that end at a node of a 1.0 broker: a queue, a topic, an exchange, as that broker sees it. [amqp 5.3]
//!
//! | File | Job |
//! | --- | --- |
//! | `reader`, `reading` | what a node brings, into its route |
//! | `replies` | answers to those who asked through it |
//! | `writer`, `sent`, `pace` | a route to its node, who waits for the outcome, and for how long |
//! | `answers` | answers of those who were asked there |

mod answers;
mod pace;
mod reader;
mod reading;
mod replies;
mod reserved;
mod sent;
mod writer;

use weida_bridge::Reach;

use crate::amqp10::client::Fault;
use crate::amqp10::codec::Condition;

pub(crate) use reader::NodeReader;
pub(crate) use writer::NodeWriter;

/// How the use of a connection ended that did not break.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Served {
    /// We were told to stop.
    Stopped,
    /// Nothing goes on before somebody looks at it.
    Halted,
}

/// What the end of a link means for those who look at the route.
fn reach_of(fault: &Fault) -> Reach {
    if fault.is(Condition::NotFound) || fault.is(Condition::ResourceDeleted) {
        Reach::Broken("the address does not exist on the broker")
    } else if fault.is(Condition::UnauthorizedAccess) || fault.is(Condition::NotAllowed) {
        Reach::Broken("the broker denied access to the address")
    } else if fault.is(Condition::Stolen) {
        Reach::Broken(
            "another connection with the same container-id took over the link; give each gateway its own amqp.container_id",
        )
    } else if fault.is(Condition::ResourceLocked) {
        Reach::Away("the address is locked by another client")
    } else {
        Reach::Away("the broker detached the link")
    }
}
