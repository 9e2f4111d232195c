//! Counts the streams that share a connection, a path or a route, and limits those of one peer.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::Semaphore;

/// The most streams of one peer, and of those the most at one path.
const MAX_STREAMS: usize = 256;
const MAX_STREAMS_PER_PATH: usize = 32;

/// The most streams of one peer and path that receive a large message at once.
const MAX_LARGE_MESSAGES: usize = 4;

/// The number of streams that share something.
#[derive(Default)]
pub(crate) struct StreamCount(Arc<AtomicUsize>);

/// One stream of a [`StreamCount`]. Dropping it lowers the count.
pub(crate) struct CountedStream(Arc<AtomicUsize>);

impl StreamCount {
    pub(crate) fn add(&self) -> CountedStream {
        self.0.fetch_add(1, Relaxed);
        CountedStream(Arc::clone(&self.0))
    }

    fn get(&self) -> usize {
        self.0.load(Relaxed)
    }
}

impl CountedStream {
    /// Returns the number of parts into which the streams divide a window. One part is left for the
    /// next stream.
    pub(crate) fn shares(&self) -> usize {
        self.0.load(Relaxed) + 1
    }
}

impl Drop for CountedStream {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// A stream's part in the limits of its peer.
pub(crate) struct PeerShare {
    pub(super) of_peer: CountedStream,
    /// Limits the streams to one path that receive a large message at the same time.
    pub(super) large_messages: Arc<Semaphore>,
    _at_path: Option<CountedStream>,
}

impl PeerShare {
    /// Creates the share of a stream that this gateway has opened, to which no limit applies.
    pub(super) fn unlimited(of_peer: CountedStream) -> Self {
        Self {
            of_peer,
            large_messages: Arc::new(Semaphore::new(1)),
            _at_path: None,
        }
    }
}

/// The streams that one peer has opened at a listener.
#[derive(Default)]
pub(crate) struct PeerStreams {
    all: StreamCount,
    by_path: HashMap<String, PathStreams>,
}

struct PathStreams {
    count: StreamCount,
    large_messages: Arc<Semaphore>,
}

impl PeerStreams {
    pub(crate) fn is_empty(&self) -> bool {
        self.all.get() == 0
    }

    /// Counts a new stream, or returns `None` if it must be dropped unread. Streams just above the
    /// limit are counted, so that they can be closed with a reason.
    pub(crate) fn accept(&self) -> Option<CountedStream> {
        (self.all.get() < 2 * MAX_STREAMS).then(|| self.all.add())
    }

    /// Assigns an accepted stream to its path, or returns `None` if it exceeds a limit.
    pub(crate) fn open(&mut self, stream: CountedStream, path: &str) -> Option<PeerShare> {
        self.by_path.retain(|_, streams| streams.count.get() > 0);
        let at_path = self.by_path.entry(path.to_owned());
        let at_path = at_path.or_insert_with(|| PathStreams {
            count: StreamCount::default(),
            large_messages: Arc::new(Semaphore::new(MAX_LARGE_MESSAGES)),
        });
        if self.all.get() > MAX_STREAMS || at_path.count.get() >= MAX_STREAMS_PER_PATH {
            return None;
        }
        Some(PeerShare {
            of_peer: stream,
            large_messages: Arc::clone(&at_path.large_messages),
            _at_path: Some(at_path.count.add()),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;

    fn open(peer: &mut PeerStreams, path: &str) -> Option<PeerShare> {
        peer.open(peer.accept()?, path)
    }

    #[test]
    fn full_path_takes_a_stream_when_another_has_ended() {
        let mut peer = PeerStreams::default();
        let mut streams = Vec::from_iter(from_fn(|| open(&mut peer, "/a")));
        assert_eq!(streams.len(), MAX_STREAMS_PER_PATH);
        assert!(open(&mut peer, "/b").is_some());
        streams.pop();
        assert!(open(&mut peer, "/a").is_some());
        drop(streams);
        assert!(peer.is_empty());
    }

    #[test]
    fn streams_above_the_limit_are_first_refused_and_then_dropped() {
        let mut peer = PeerStreams::default();
        let paths = (0..).map(|number| format!("/{number}"));
        let opened = Vec::from_iter(paths.map_while(|path| open(&mut peer, &path)));
        assert_eq!(opened.len(), MAX_STREAMS);
        let refused = Vec::from_iter(from_fn(|| peer.accept()));
        assert_eq!(refused.len(), MAX_STREAMS);
    }
}
