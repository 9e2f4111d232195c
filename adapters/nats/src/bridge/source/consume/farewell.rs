//! How a route leaves its consumer. [nats 10]

use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use tracing::{debug, info};

use super::{Consume, Desk};
use crate::client::{End, Incoming, Reader, Seat, Unreadable};
use crate::state::{Ack, AckAddress};

/// For the last words, when the time for the messages is over.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// For a route to let go of what it has.
const LET_GO: Duration = Duration::from_millis(500);
/// Another gateway can have it at once.
pub(super) const BACK: Ack = Ack::Later(Duration::ZERO);

/// What there is time for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Messages go through the route.
    Finish,
    /// It lets go of the rest.
    LetGo,
    /// The consumer hears of it.
    Say,
}

impl Consume {
    /// Asks for no more, sees through what is in the route, and gives the rest to another gateway at once: also what was on its way to
    /// us.
    pub(super) async fn drain(
        &mut self,
        mut reader: Reader,
        mut answered: Reader,
        desk: &Desk,
        seat: &Seat,
    ) -> End {
        let (mut step, mut until) = (Step::Finish, Instant::now() + seat.drain);
        let mut progress = interval(desk.bound.ack_wait / 3);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        reader.part(&desk.line);
        // While the server has a request of ours it would send us again what we give back.
        let mut late_comers = Vec::new();
        let mut reading = true;
        loop {
            let is_over = self.talk(desk, &seat.metrics).await.is_err();
            // What was said may have been the last.
            if is_over || (!reading && self.hand.is_empty()) {
                break;
            }
            let due = self.hand.next_deadline();
            tokio::select! {
                () = sleep_until(until) => match step {
                    Step::Finish => {
                        if reading {
                            reader.leave().await;
                        }
                        let unfinished = self.hand.unfinished();
                        info!(returned = unfinished.len(), "drain timed out with messages in flight");
                        end_requests(desk).await;
                        for seq in unfinished {
                            let waits = self.inlet.take_back(|waits| *waits == seq).is_some();
                            if waits || late_comers.contains(&seq) {
                                self.hand.tell(seq, BACK);
                            }
                        }
                        late_comers.clear();
                        // A route may outlive us, and would deliver what another one gets too.
                        self.leaves.cancel();
                        (step, until) = (Step::LetGo, Instant::now() + LET_GO);
                    }
                    Step::LetGo => {
                        let end = match self.wanted().lets_go {
                            true => Ack::Done,
                            false => BACK,
                        };
                        for seq in self.hand.unfinished() {
                            self.hand.tell(seq, end);
                        }
                        (step, until) = (Step::Say, Instant::now() + LAST_WORDS);
                    }
                    Step::Say => break,
                },
                answer = answered.next() => match answer {
                    Some(answer) => self.answered(&answer, &seat.metrics),
                    None => break,
                },
                done = self.inlet.next_many() => done.into_iter().for_each(|it| self.finished(it)),
                _ = progress.tick(), if step == Step::Finish => {
                    // Whatever is held for too long goes back with the rest.
                    let (at_it, _too_long) = self.hand.still_at_it(self.origin.max_hold, Instant::now());
                    for to in at_it {
                        let progress = Ack::Progress.to_payload();
                        if desk.line.say(&to, progress, None).await.is_err() {
                            return End::SHUTDOWN;
                        }
                    }
                }
                message = reader.next(), if reading => match message {
                    Some(message) => late_comers.extend(self.take_late(message)),
                    None => {
                        reading = false;
                        if !late_comers.is_empty() {
                            end_requests(desk).await;
                        }
                        for seq in late_comers.drain(..) {
                            self.hand.tell(seq, BACK);
                        }
                    }
                },
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => self.say_again(),
            }
        }
        // Nobody answers for what was given back. A connection that is closed at once could take it along.
        let _answered: bool = desk.line.round_trip(LAST_WORDS).await;
        End::SHUTDOWN
    }

    /// Notes a message that was sent before the server knew that we leave.
    fn take_late(&mut self, message: Result<Incoming, Unreadable>) -> Option<u64> {
        let reply = message.as_ref().map_or_else(|it| &it.reply, |it| &it.reply);
        let address = AckAddress::parse(reply.as_deref().unwrap_or_default());
        let now = Instant::now();
        let address = self.hand.renew(address.ok()?, now)?;
        let seq = address.stream_seq;
        self.hand.take(address, false, now);
        Some(seq)
    }
}

/// Lets the consumer notice that nobody waits for our requests any more, which it does when it is asked about itself. Servers of 2.9
/// would hand a message that comes back to such a request, and then let it rest for the whole `ack_wait`.
async fn end_requests(desk: &Desk) {
    let (stream, name) = (&desk.bound.stream, &desk.bound.name);
    let (about, nothing) = (format!("CONSUMER.INFO.{stream}.{name}"), json!({}));
    if !matches!(
        timeout(LAST_WORDS, desk.api.ask(&about, &nothing)).await,
        Ok(Ok(_))
    ) {
        debug!("consumer did not respond during shutdown");
    }
}
