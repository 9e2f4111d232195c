//! `Frames`, the container for the frames of one ZMTP message.

use bytes::Bytes;

/// One or more frames; a single frame needs no allocation of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frames(Inner);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Inner {
    One(Bytes),
    Many(Vec<Bytes>),
}

impl Frames {
    /// No frames. Only a `Message` that the application edits has none, and no socket accepts it.
    pub(crate) const NONE: Self = Self(Inner::Many(Vec::new()));

    /// Creates a single-frame message.
    #[must_use]
    pub const fn one(frame: Bytes) -> Self {
        Self(Inner::One(frame))
    }

    /// Creates a message from `frames`. An empty vector produces one empty frame, because ZMTP
    /// cannot send zero frames.
    #[must_use]
    pub fn many(mut frames: Vec<Bytes>) -> Self {
        match frames.len() {
            0 => Self::one(Bytes::new()),
            1 => Self::one(frames.pop().unwrap_or_default()),
            _ => Self(Inner::Many(frames)),
        }
    }

    /// Like `many`, but an empty vector produces `NONE`.
    pub(crate) fn exactly(frames: Vec<Bytes>) -> Self {
        if frames.is_empty() {
            Self::NONE
        } else {
            Self::many(frames)
        }
    }

    /// Lets `change` modify the frames as a vector. The result may be `NONE`.
    pub(crate) fn edit<T>(&mut self, change: impl FnOnce(&mut Vec<Bytes>) -> T) -> T {
        let mut frames = std::mem::replace(self, Self::NONE).into_vec();
        let result = change(&mut frames);
        *self = Self::exactly(frames);
        result
    }

    pub(crate) fn as_mut_slice(&mut self) -> &mut [Bytes] {
        match &mut self.0 {
            Inner::One(frame) => std::slice::from_mut(frame),
            Inner::Many(frames) => frames,
        }
    }

    /// Creates a subscription (`01 prefix`) or cancellation (`00 prefix`) in message form.
    pub(crate) fn subscription(subscribe: bool, prefix: &[u8]) -> Self {
        Self::one([&[u8::from(subscribe)][..], prefix].concat().into())
    }

    /// Returns the frames.
    #[must_use]
    pub fn as_slice(&self) -> &[Bytes] {
        match &self.0 {
            Inner::One(frame) => std::slice::from_ref(frame),
            Inner::Many(frames) => frames,
        }
    }

    /// Converts into a vector of frames.
    #[must_use]
    pub fn into_vec(self) -> Vec<Bytes> {
        match self.0 {
            Inner::One(frame) => vec![frame],
            Inner::Many(frames) => frames,
        }
    }

    /// Appends the frames to `others`.
    pub fn append_to(self, others: &mut Vec<Bytes>) {
        match self.0 {
            Inner::One(frame) => others.push(frame),
            Inner::Many(frames) => others.extend(frames),
        }
    }

    /// Returns the first frame.
    #[must_use]
    pub fn first(&self) -> &Bytes {
        match &self.0 {
            Inner::One(frame) => frame,
            Inner::Many(frames) => frames.first().expect("many is never empty"),
        }
    }

    /// Returns the number of frames, which is at least 1.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "a message is never empty")]
    pub fn len(&self) -> usize {
        self.as_slice().len()
    }

    /// Returns the total size of all frames in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match &self.0 {
            Inner::One(frame) => frame.len(),
            Inner::Many(frames) => frames
                .iter()
                .fold(0, |sum, frame| usize::saturating_add(sum, frame.len())),
        }
    }

    /// Prepends a frame.
    pub fn push_front(&mut self, frame: Bytes) {
        let mut frames = Vec::with_capacity(self.len().saturating_add(1));
        frames.push(frame);
        frames.append(&mut std::mem::replace(self, Self::one(Bytes::new())).into_vec());
        *self = Self(Inner::Many(frames));
    }

    /// Removes and returns the first frame, or returns `None` if it is the only one.
    pub fn pop_front(&mut self) -> Option<Bytes> {
        match &mut self.0 {
            Inner::One(_) => None,
            Inner::Many(frames) => {
                let first = frames.remove(0);
                if frames.len() == 1 {
                    self.0 = Inner::One(frames.pop().unwrap_or_default());
                }
                Some(first)
            }
        }
    }
}
