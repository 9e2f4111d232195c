//! Converts between request outcomes and NATS service errors.

use weida_bridge::{DropCause, Outcome, Refusal, RequestFailure};

use crate::client::RequestError;
use crate::codec::HeaderList;

/// An error reply in the format of the NATS services framework.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ServiceError {
    pub(super) code: &'static str,
    /// The protocol-independent name of the error, such as `too-large`.
    pub(super) name: &'static str,
}

const ERROR: &str = "Nats-Service-Error";
const ERROR_CODE: &str = "Nats-Service-Error-Code";

impl ServiceError {
    const fn new(code: &'static str, name: &'static str) -> Self {
        Self { code, name }
    }

    pub(super) fn from_outcome(outcome: &Outcome) -> Self {
        let failure = RequestFailure::of(outcome);
        let is_busy = matches!(
            outcome,
            Outcome::Refused(Refusal::QueueFull) | Outcome::Dropped(DropCause::QueueFull)
        );
        let code = match failure {
            RequestFailure::Rejected if is_busy => "503",
            RequestFailure::UnknownEndpoint => "503",
            RequestFailure::Rejected => "400",
            RequestFailure::TooLarge => "413",
            RequestFailure::NoReply => "504",
            RequestFailure::Indeterminate => "500",
        };
        Self::new(code, failure.as_str())
    }

    pub(super) fn to_headers(self) -> HeaderList {
        let mut headers = HeaderList::new();
        for (name, value) in [(ERROR_CODE, self.code), (ERROR, self.name)] {
            // Two constant headers cannot exceed the limit.
            let _: Result<(), _> = headers.push(name, value);
        }
        headers
    }
}

/// Returns the outcome for a responder's service error, or `None` for a normal reply.
pub(super) fn service_error_outcome(headers: &HeaderList) -> Option<Outcome> {
    let code = headers.get(ERROR_CODE)?;
    Some(match code {
        "404" | "503" => Outcome::Refused(Refusal::UnknownEndpoint),
        "413" => Outcome::Refused(Refusal::TooLarge),
        "429" => Outcome::Refused(Refusal::RateLimited),
        // The responder may have acted on the request.
        _ if code.starts_with('5') => Outcome::Indeterminate,
        _ => Outcome::Refused(Refusal::Rejected),
    })
}

/// Returns the outcome for a failed publish or request.
pub(super) fn request_error_outcome(error: RequestError) -> Outcome {
    match error {
        RequestError::TooLarge => Outcome::Refused(Refusal::TooLarge),
        RequestError::Denied => Outcome::Dropped(DropCause::NotAuthorized),
        RequestError::NoResponders => Outcome::Dropped(DropCause::NoSubscriber),
        RequestError::TimedOut | RequestError::Closed => Outcome::Indeterminate,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_map_to_service_errors() {
        for (outcome, code, name) in [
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
            let error = ServiceError::from_outcome(&outcome);
            assert_eq!((error.code, error.name), (code, name));
            assert_eq!(error.to_headers().get("Nats-Service-Error"), Some(name));
        }
    }
}
