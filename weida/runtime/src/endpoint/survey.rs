//! Survey: one question to everybody dialled, answers until a deadline.
//! `[weida 12]`

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use weida_core::Result;

use super::Surveyor;
use crate::cursor::Ordered;
use crate::shared::Life;
use crate::slot::{Dialler, dialling};
use crate::tls::ClientTls;
use crate::transfer::TransferMeta;

mod collect;
mod run;

pub use run::SurveyRun;

/// What a surveyor holds.
#[expect(unnameable_types, reason = "sealed: only a type alias names it")]
pub struct SurveyState {
    dialler: Dialler,
    _life: Arc<Life>,
}

impl fmt::Debug for SurveyState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SurveyState").finish_non_exhaustive()
    }
}

impl Surveyor {
    pub(crate) fn new(life: Arc<Life>, tls: ClientTls) -> Self {
        let dialler = Dialler::new(&life.shared, tls, None);
        Self {
            state: SurveyState {
                dialler,
                _life: life,
            },
        }
    }

    fn dialler(&self) -> &Dialler {
        &self.state.dialler
    }

    dialling! {
        /// Dials a respondent, keeps the address, and asks it from now on, beside
        /// all others; see [`Peer::connect`](crate::Peer::connect).
        ///
        /// # Errors
        ///
        /// As [`Peer::connect`](crate::Peer::connect).
        connect;
        /// Forgets a dialled address; whether it was known.
        disconnect;
    }

    /// Respondents a survey would ask now: an address that was dialled twice is
    /// one.
    pub fn peer_count(&self) -> usize {
        self.state.dialler.distinct().len()
    }

    /// Asks every respondent that is connected now, each in an exchange of its
    /// own, and collects what they answer until `deadline` from now.
    ///
    /// The deadline is this side's own: no respondent learns of it. One whose
    /// stream budget is exhausted holds up nobody else. Nobody connected is a
    /// survey without answers, not an error.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(surveyor: weida::Surveyor) -> weida::Result<()> {
    /// let mut run = surveyor.survey(b"load?", Duration::from_secs(1)).await?;
    /// while let Some(answer) = run.next(1024).await {
    ///     match answer {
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
    /// None for now: what goes wrong with a respondent is its answer.
    ///
    /// # Cancel safety
    ///
    /// Safe: it does not wait.
    pub async fn survey(&self, body: &[u8], deadline: Duration) -> Result<SurveyRun> {
        self.survey_with(TransferMeta::default(), body, deadline)
            .await
    }

    /// [`Surveyor::survey`] with metadata.
    ///
    /// # Errors
    ///
    /// [`Error::LimitExceeded`](crate::Error::LimitExceeded) for metadata above
    /// a cap, before anybody is asked.
    ///
    /// # Cancel safety
    ///
    /// As [`Surveyor::survey`].
    #[expect(
        clippy::unused_async,
        reason = "the published API declares this method async"
    )]
    pub async fn survey_with(
        &self,
        meta: TransferMeta,
        body: &[u8],
        deadline: Duration,
    ) -> Result<SurveyRun> {
        drop(meta.frame("/", &Ordered::trial(&meta))?);
        let body = Bytes::copy_from_slice(body);
        let asked = self.state.dialler.distinct();
        let exec = &self.state.dialler.shared().exec;
        Ok(SurveyRun::start(exec, &asked, &meta, &body, deadline))
    }
}
