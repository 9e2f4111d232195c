//! The outcomes of requests: as service errors for NATS clients, and from NATS responders.

use weida_bridge::{DropCause, NoAnswer, Outcome, Refusal};

use crate::client::Unsent;
use crate::codec::Headers;

/// Why a requester at the broker gets no answer, as micro services of NATS say it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ServiceError {
    pub(super) code: &'static str,
    /// The words of every adapter. [reconciled R6]
    pub(super) word: &'static str,
}

const ERROR: &str = "Nats-Service-Error";
const ERROR_CODE: &str = "Nats-Service-Error-Code";

impl ServiceError {
    const fn new(code: &'static str, word: &'static str) -> Self {
        Self { code, word }
    }

    pub(super) fn of(outcome: &Outcome) -> Self {
        let why = NoAnswer::of(outcome);
        let is_busy = matches!(
            outcome,
            Outcome::Refused(Refusal::QueueFull) | Outcome::Dropped(DropCause::QueueFull)
        );
        let code = match why {
            NoAnswer::Rejected if is_busy => "503",
            NoAnswer::UnknownEndpoint => "503",
            NoAnswer::Rejected => "400",
            NoAnswer::TooLarge => "413",
            NoAnswer::NoReply => "504",
            NoAnswer::Indeterminate => "500",
        };
        Self::new(code, why.as_str())
    }

    pub(super) fn to_headers(self) -> Headers {
        let mut headers = Headers::new();
        for (name, value) in [(ERROR_CODE, self.code), (ERROR, self.word)] {
            let _: Result<(), _> = headers.push(name, value); // constants, and two of them
        }
        headers
    }
}

/// An error that a responder at the broker answered with; none for an answer.
pub(super) fn of_service_error(headers: &Headers) -> Option<Outcome> {
    let code = headers.get(ERROR_CODE)?;
    Some(match code {
        "404" | "503" => Outcome::Refused(Refusal::UnknownEndpoint),
        "413" => Outcome::Refused(Refusal::TooLarge),
        "429" => Outcome::Refused(Refusal::RateLimited),
        // Whether it was acted on is not said.
        _ if code.starts_with('5') => Outcome::Indeterminate,
        _ => Outcome::Refused(Refusal::Rejected),
    })
}

/// What it means to weida that a message was not written or not answered.
pub(super) fn of_unsent(unsent: Unsent) -> Outcome {
    match unsent {
        Unsent::TooLarge => Outcome::Refused(Refusal::TooLarge),
        Unsent::Denied => Outcome::Dropped(DropCause::NotAuthorized),
        Unsent::NoResponders => Outcome::Dropped(DropCause::NoSubscriber),
        Unsent::TimedOut | Unsent::Ended => Outcome::Indeterminate,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reconciled_r6_errors_have_the_words_of_every_adapter() {
        for (outcome, code, word) in [
            (
                Outcome::Dropped(DropCause::NoSubscriber),
                "503",
                "unknown-endpoint",
            ),
            (Outcome::Refused(Refusal::Rejected), "400", "rejected"),
            (Outcome::Refused(Refusal::TooLarge), "413", "too-large"),
            (Outcome::Dropped(DropCause::Expired), "504", "no-reply"),
            (Outcome::Indeterminate, "500", "indeterminate"),
        ] {
            let error = ServiceError::of(&outcome);
            assert_eq!((error.code, error.word), (code, word));
            assert_eq!(error.to_headers().get("Nats-Service-Error"), Some(word));
        }
    }
}
