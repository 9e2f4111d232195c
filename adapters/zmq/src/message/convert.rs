//! Conversions between messages, frames and standard types.

use std::borrow::Cow;
use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use super::Message;
use crate::zmtp::Frames;

/// A value that can be one frame of a message.
///
/// Owned values are moved, and borrowed ones are copied. To send a constant without copying it, use
/// [`Bytes::from_static`]. If you implement this trait for your own type, `send` accepts that type.
pub trait IntoFrame {
    /// Converts the value into a frame.
    fn into_frame(self) -> Bytes;
}

macro_rules! impl_into_frame {
    ($($source:ty => |$value:ident| $frame:expr,)*) => {$(
        impl IntoFrame for $source {
            #[inline]
            fn into_frame(self) -> Bytes {
                let $value = self;
                $frame
            }
        }
    )*};
}

impl_into_frame! {
    Bytes => |bytes| bytes,
    &Bytes => |bytes| bytes.clone(),
    BytesMut => |bytes| bytes.freeze(),
    Vec<u8> => |bytes| bytes.into(),
    &Vec<u8> => |bytes| Bytes::copy_from_slice(bytes),
    Box<[u8]> => |bytes| bytes.into(),
    &[u8] => |bytes| Bytes::copy_from_slice(bytes),
    Cow<'_, [u8]> => |bytes| bytes.into_owned().into(),
    String => |text| text.into(),
    &String => |text| Bytes::copy_from_slice(text.as_bytes()),
    &str => |text| Bytes::copy_from_slice(text.as_bytes()),
    Cow<'_, str> => |text| text.into_owned().into(),
}

impl<const N: usize> IntoFrame for [u8; N] {
    fn into_frame(self) -> Bytes {
        Bytes::copy_from_slice(&self)
    }
}

impl<const N: usize> IntoFrame for &[u8; N] {
    fn into_frame(self) -> Bytes {
        Bytes::copy_from_slice(self)
    }
}

impl<F: IntoFrame> From<F> for Message {
    #[inline]
    fn from(frame: F) -> Self {
        Self {
            frames: Frames::one(frame.into_frame()),
            peer: None,
        }
    }
}

impl From<&Self> for Message {
    fn from(message: &Self) -> Self {
        message.clone()
    }
}

impl<F: IntoFrame> From<Vec<F>> for Message {
    fn from(frames: Vec<F>) -> Self {
        Self::multipart(frames)
    }
}

impl<F: IntoFrame> From<VecDeque<F>> for Message {
    fn from(frames: VecDeque<F>) -> Self {
        Self::multipart(frames)
    }
}

impl<F: IntoFrame, const N: usize> From<[F; N]> for Message {
    fn from(frames: [F; N]) -> Self {
        Self::multipart(frames)
    }
}

impl<F: IntoFrame + Clone> From<&[F]> for Message {
    fn from(frames: &[F]) -> Self {
        Self::multipart(frames.iter().cloned())
    }
}

impl<F: IntoFrame + Clone, const N: usize> From<&[F; N]> for Message {
    fn from(frames: &[F; N]) -> Self {
        frames.as_slice().into()
    }
}

impl<F: IntoFrame + Clone> From<&Vec<F>> for Message {
    fn from(frames: &Vec<F>) -> Self {
        frames.as_slice().into()
    }
}

macro_rules! impl_from_tuple {
    ($(($($frame:ident: $type:ident),*))*) => {$(
        impl<$($type: IntoFrame),*> From<($($type),*)> for Message {
            fn from(($($frame),*): ($($type),*)) -> Self {
                Self::multipart([$($frame.into_frame()),*])
            }
        }
    )*};
}

impl_from_tuple! {
    (a: A, b: B)
    (a: A, b: B, c: C)
    (a: A, b: B, c: C, d: D)
    (a: A, b: B, c: C, d: D, e: E)
}

impl From<Message> for Vec<Bytes> {
    fn from(message: Message) -> Self {
        message.into_frames()
    }
}

impl<F: IntoFrame> FromIterator<F> for Message {
    fn from_iter<I: IntoIterator<Item = F>>(frames: I) -> Self {
        Self::multipart(frames)
    }
}

impl<F: IntoFrame> Extend<F> for Message {
    fn extend<I: IntoIterator<Item = F>>(&mut self, frames: I) {
        let frames = frames.into_iter().map(F::into_frame);
        self.frames.edit(|all| all.extend(frames));
    }
}

impl IntoIterator for Message {
    type Item = Bytes;
    type IntoIter = std::vec::IntoIter<Bytes>;

    fn into_iter(self) -> Self::IntoIter {
        self.into_frames().into_iter()
    }
}

impl<'a> IntoIterator for &'a Message {
    type Item = &'a Bytes;
    type IntoIter = std::slice::Iter<'a, Bytes>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a> IntoIterator for &'a mut Message {
    type Item = &'a mut Bytes;
    type IntoIter = std::slice::IterMut<'a, Bytes>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}
