//! Replays of more dead letters than one page holds.

use std::ops::Range;

use super::*;

impl TestRoute {
    /// Dead-letters messages of `size` bytes that begin with their number. Every `nth` has another
    /// reason than the rest.
    async fn reject_numbered(&mut self, numbers: Range<u16>, size: usize, nth: u16) {
        for number in numbers {
            let mut payload = number.to_be_bytes().to_vec();
            payload.resize(size, 0);
            let envelope = Envelope::new(Topic::new(&WEIDA, "t"), payload.into(), Instant::now());
            let reason = if number % nth == 0 { "nth" } else { "other" };
            let cause = DropCause::RefusedByDestination;
            self.source.reject(Some(0), envelope, cause, reason);
        }
        assert_eq!(self.unacknowledged().await, 0);
    }

    async fn replay_group(&self, group: Option<u64>) {
        let (numbers, rest) = self.handle.dead_letters().unwrap().select(group);
        assert!(
            self.handle
                .replay(numbers, rest, NewerValues::Keep, &[])
                .await
                .queued
                > 0
        );
    }

    /// Connects the sink, confirms each batch at once, and returns the numbers of the messages.
    async fn confirm_numbered(&mut self) -> Vec<u16> {
        self.sink.set_state(ConnectionState::Connected);
        let mut batch = Vec::new();
        let mut numbers = Vec::new();
        while timeout(SECOND * 5, self.sink.recv_many(&mut batch, 256))
            .await
            .is_ok()
        {
            for delivery in &batch {
                let payload = &delivery.envelope.payload;
                numbers.push(u16::from_be_bytes([payload[0], payload[1]]));
            }
            let outcomes = batch
                .drain(..)
                .map(|delivery| (delivery.id, Outcome::Receipt));
            self.sink.complete(outcomes);
        }
        numbers
    }
}

#[tokio::test(start_paused = true)]
async fn replay_keeps_the_order_and_reads_and_deletes_in_batches() {
    let disk = FaultyStore::new();
    let mut route = TestRoute::new(&open_persistence(&disk).await, "r", "");
    route.sink.set_state(ConnectionState::Connected);
    route.reject_numbered(0..2000, 2, 1).await;
    disk.take_calls();
    route.replay_group(None).await;
    assert_eq!(route.confirm_numbered().await, Vec::from_iter(0..2000));
    let calls = disk.take_calls();
    assert!(calls < 50, "{calls} calls to the store");
    assert_eq!(route.handle.dead_letters().unwrap().size(), (0, 0));
    assert_eq!(disk.rows(b'D').await, 0);
}

#[tokio::test(start_paused = true)]
async fn replay_of_a_group_leaves_the_dead_letters_between_its_own() {
    for nth in [2, 20] {
        let disk = FaultyStore::new();
        let mut route = TestRoute::new(&open_persistence(&disk).await, "r", "");
        route.reject_numbered(0..1000, 2, nth).await;
        let queue = Arc::clone(route.handle.dead_letters().unwrap());
        route
            .replay_group(Some(queue.usage(0).await.unwrap().group))
            .await;
        let expected = Vec::from_iter((0..1000).step_by(nth.into()));
        assert_eq!(route.confirm_numbered().await, expected);
        let left = list(&queue).await;
        assert_eq!(left.len(), 1000 - expected.len());
        assert!(left.iter().all(|letter| letter.error == "other"));
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_replay_holds_a_bounded_window_and_keeps_its_rows() {
    for (count, size, most) in [(1000, 2, 512), (40, 512 << 10, 10)] {
        let disk = FaultyStore::new();
        let keys = "overflow = 'block'";
        let mut route = TestRoute::new(&open_persistence(&disk).await, "r", keys);
        route.reject_numbered(0..count, size, 1).await;
        route.replay_group(None).await;
        tokio::time::sleep(SECOND * 5).await;
        let queue = Arc::clone(route.handle.dead_letters().unwrap());
        let taken = count - queue.size().0 as u16;
        assert!((1..=most).contains(&taken), "{taken} are in the route");
        assert_eq!(disk.rows(b'D').await, usize::from(count));

        assert_eq!(queue.discard_all(vec![taken.into()]).await, 1);
        let expected = (0..count).filter(|number| *number != taken);
        assert_eq!(route.confirm_numbered().await, Vec::from_iter(expected));
        assert_eq!(disk.rows(b'D').await, 0);
    }
}
