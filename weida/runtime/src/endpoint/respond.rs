//! Replying side of SURVEY.
//!
//! A survey is an ordinary exchange on the wire, so a respondent is a replier under another name.
//! Both can serve requesters and surveyors.

use std::sync::Arc;

use weida_core::Result;

use super::{Replier, Respondent};
use crate::dispatch::EndpointTable;
use crate::guard::RuntimeGuard;
use crate::transfer::IncomingRequest;

/// Internal state of a [`Respondent`].
pub struct RespondState(Replier);

impl Respondent {
    pub(crate) fn register(
        runtime: Arc<RuntimeGuard>,
        table: &Arc<EndpointTable>,
        path: &str,
    ) -> Result<Self> {
        Ok(Self {
            state: Arc::new(RespondState(Replier::register(runtime, table, path)?)),
        })
    }

    /// Returns the path that this respondent serves.
    pub fn path(&self) -> &str {
        self.state.0.path()
    }

    /// Receives the next survey request. The deadline is not transmitted; the surveyor discards
    /// late replies.
    ///
    /// ```no_run
    /// # async fn f(respondent: weida::patterns::Respondent) -> weida::Result<()> {
    /// let question = respondent.accept().await?;
    /// question.respond(b"ready").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::ConnectionLost`](crate::Error::ConnectionLost) if the runtime has shut
    /// down.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn accept(&self) -> Result<IncomingRequest> {
        self.state.0.accept().await
    }
}
