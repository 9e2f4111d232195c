//! Wrong tokens of one address, or of one user at the socket: after ten within a minute it hears 429 until the minute is over
//! (`gateway.md` 4).
//!
//! A request without a token is no guess: it is answered 401 and not counted here, so a probe that knows no token keeps
//! nobody out.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Wrong tokens of one address within [`WINDOW`].
pub(super) const MAX_GUESSES: u32 = 10;
/// How long a guess is remembered.
const WINDOW: Duration = Duration::from_secs(60);
/// Guessers remembered at once. Beyond it nobody new is remembered until a minute is over: the token is long, and memory is
/// the scarcer good.
const MAX_ADDRESSES: usize = 1024;

/// Whose guesses are counted together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Guesser {
    Address(IpAddr),
    /// A user of this machine, at the Unix socket.
    User(u32),
}

impl Guesser {
    pub(super) const fn address(from: IpAddr) -> Self {
        Self::Address(from.to_canonical())
    }
}

/// Who guessed how often.
#[derive(Debug, Default)]
pub(super) struct Guesses(Mutex<HashMap<Guesser, Guessed>>);

#[derive(Debug)]
struct Guessed {
    since: Instant,
    count: u32,
}

impl Guesses {
    /// Whether it has guessed too often.
    pub(super) fn is_over(&self, from: Guesser, now: Instant) -> bool {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.get(&from).is_some_and(|guessed| {
            guessed.count >= MAX_GUESSES && now.saturating_duration_since(guessed.since) < WINDOW
        })
    }

    /// Counts one wrong token.
    pub(super) fn count(&self, from: Guesser, now: Instant) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let over = |guessed: &Guessed| now.saturating_duration_since(guessed.since) >= WINDOW;
        if known.len() >= MAX_ADDRESSES && !known.contains_key(&from) {
            known.retain(|_, guessed| !over(guessed));
            if known.len() >= MAX_ADDRESSES {
                return;
            }
        }
        let guessed = known.entry(from).or_insert(Guessed {
            since: now,
            count: 0,
        });
        if over(guessed) {
            *guessed = Guessed {
                since: now,
                count: 0,
            };
        }
        guessed.count = guessed.count.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn gateway_4_ten_guesses_of_a_minute_are_enough() {
        let guesses = Guesses::default();
        let [one, two] = [1, 2].map(|last| Guesser::address([192, 0, 2, last].into()));
        let start = Instant::now();
        for _ in 0..MAX_GUESSES {
            assert!(!guesses.is_over(one, start));
            guesses.count(one, start);
        }
        assert!(guesses.is_over(one, start));
        assert!(
            !guesses.is_over(two, start),
            "other addresses are not throttled"
        );
        let later = start + WINDOW;
        assert!(!guesses.is_over(one, later));
        guesses.count(one, later);
        assert!(
            !guesses.is_over(one, later),
            "a new window restarts the count"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_table_of_guessers_is_bounded() {
        let guesses = Guesses::default();
        let now = Instant::now();
        let of = |at: usize| Guesser::User(u32::try_from(at).unwrap());
        for at in 0..MAX_ADDRESSES * 2 {
            guesses.count(of(at), now);
        }
        assert_eq!(guesses.0.lock().unwrap().len(), MAX_ADDRESSES);
        let later = now + WINDOW;
        guesses.count(of(MAX_ADDRESSES * 3), later);
        assert_eq!(
            guesses.0.lock().unwrap().len(),
            1,
            "expired entries are evicted"
        );
    }
}
