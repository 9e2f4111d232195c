//! Requesting side of SURVEY: sends one request to all peers and collects replies until a deadline.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use weida_core::Result;

use super::Surveyor;
use crate::cursor::RequestedReport;
use crate::guard::RuntimeGuard;
use crate::slot::{Dialer, impl_client_methods};
use crate::tls::ClientTls;
use crate::transfer::TransferMeta;

mod collect;
mod run;

pub use run::SurveyRun;

/// Internal state of a [`Surveyor`].
pub struct SurveyState {
    dialer: Dialer,
    _runtime: Arc<RuntimeGuard>,
}

impl Surveyor {
    pub(crate) fn new(runtime: Arc<RuntimeGuard>, tls: ClientTls) -> Self {
        let dialer = Dialer::new(&runtime.pool, tls, None);
        Self {
            state: Arc::new(SurveyState {
                dialer,
                _runtime: runtime,
            }),
        }
    }

    fn dialer(&self) -> &Dialer {
        &self.state.dialer
    }

    impl_client_methods! {
        /// Connects to a respondent and includes it in future surveys. See
        /// [`Peer::connect`](crate::Peer::connect).
        ///
        /// # Errors
        ///
        /// Same as [`Peer::connect`](crate::Peer::connect).
        connect;
        /// Removes a dialed address and returns whether it was known.
        disconnect;
    }

    /// Returns the number of connected respondents. An address that was dialed twice counts once.
    pub fn peer_count(&self) -> usize {
        self.state.dialer.distinct_live().len()
    }

    /// Sends `body` to every connected respondent and collects replies for the duration `deadline`.
    ///
    /// Each respondent gets its own exchange, so one without stream credit does not delay the
    /// others. The deadline is not transmitted. Having no respondents is not an error.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(surveyor: weida::Surveyor) -> weida::Result<()> {
    /// let mut run = surveyor.survey(b"load?", Duration::from_secs(1)).await?;
    /// while let Some(reply) = run.next(1024).await {
    ///     match reply {
    ///         Ok(load) => println!("{}", String::from_utf8_lossy(&load)),
    ///         Err(error) => println!("one of {}: {error}", run.respondents()),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the cause if reconnection was abandoned for all addresses. Errors from individual
    /// respondents are returned by [`SurveyRun::next`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. It never waits.
    pub async fn survey(&self, body: impl AsRef<[u8]>, deadline: Duration) -> Result<SurveyRun> {
        self.survey_with(TransferMeta::default(), body, deadline)
            .await
    }

    /// Like [`Surveyor::survey`], with metadata.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`](crate::Error::LimitExceeded), without sending anything, if
    /// the metadata exceeds a size limit.
    ///
    /// # Cancel safety
    ///
    /// Same as [`Surveyor::survey`].
    #[expect(
        clippy::unused_async,
        reason = "the released weida API declares this method async"
    )]
    pub async fn survey_with(
        &self,
        meta: TransferMeta,
        body: impl AsRef<[u8]>,
        deadline: Duration,
    ) -> Result<SurveyRun> {
        drop(meta.frame("/", &RequestedReport::placeholder(&meta.report))?);
        if let Some(error) = self.state.dialer.terminal_error() {
            return Err(error);
        }
        let body = Bytes::copy_from_slice(body.as_ref());
        let respondents = self.state.dialer.distinct_live();
        let exec = &self.state.dialer.shared().exec;
        Ok(SurveyRun::start(exec, &respondents, &meta, &body, deadline))
    }
}
