//! The source and the sink of a route, and the mapping between messages and records.

mod headers;
mod sink;
mod source;

use weida_engine::ConnectionState;
use weida_net::Disconnect;

pub(crate) use self::headers::SOURCE_TOPIC;
pub(crate) use self::sink::Sink;
pub(crate) use self::source::Source;

/// The connection state that a route end has reported last.
#[derive(Debug)]
struct ReportedState {
    /// Names the broker and the topic.
    target: String,
    last: Option<ConnectionState>,
}

impl ReportedState {
    const fn new(target: String) -> Self {
        Self { target, last: None }
    }

    /// Returns the state to report, unless it is unchanged.
    fn update(&mut self, problem: Option<&Disconnect>) -> Option<ConnectionState> {
        let state = problem.map_or(ConnectionState::Connected, |problem| {
            problem.route_state(&self.target)
        });
        (self.last.as_ref() != Some(&state)).then(|| self.last.insert(state).clone())
    }
}
