//! Boxed message properties, so that a message without properties stays small.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytes::Bytes;

use super::{MessageProperties, UserProperties};

/// The [`MessageProperties`] of a PUBLISH, allocated on demand.
///
/// Dereferences to `MessageProperties`. A message without properties, such as any 3.1.1 message,
/// allocates nothing, which keeps [`Publish`](super::Publish) small and cheap to move.
#[derive(Debug, Clone, Default)]
pub struct BoxedProperties(Storage);

#[derive(Debug, Clone, Default)]
enum Storage {
    #[default]
    Absent,
    Owned(Box<MessageProperties>),
    /// Copied on the first change.
    Shared(Arc<MessageProperties>),
}

static EMPTY: MessageProperties = MessageProperties {
    payload_is_utf8: None,
    message_expiry_secs: None,
    content_type: None,
    response_topic: None,
    correlation_data: None,
    user_properties: UserProperties::from_wire(Bytes::new()),
};

impl BoxedProperties {
    /// Returns `true` if no properties are allocated. Allocated properties may still be empty.
    #[must_use]
    pub const fn is_absent(&self) -> bool {
        matches!(self.0, Storage::Absent)
    }

    /// Returns properties that their clones share until they are changed.
    pub(crate) fn shared(properties: MessageProperties) -> Self {
        match properties.is_empty() {
            true => Self::default(),
            false => Self(Storage::Shared(Arc::new(properties))),
        }
    }

    /// Returns the properties if they are allocated.
    pub fn allocated_mut(&mut self) -> Option<&mut MessageProperties> {
        (!self.is_absent()).then(|| &mut **self)
    }
}

impl Deref for BoxedProperties {
    type Target = MessageProperties;

    fn deref(&self) -> &MessageProperties {
        match &self.0 {
            Storage::Absent => &EMPTY,
            Storage::Owned(properties) => properties,
            Storage::Shared(properties) => properties,
        }
    }
}

/// Allocates the properties if needed, unlike [`allocated_mut`](BoxedProperties::allocated_mut).
impl DerefMut for BoxedProperties {
    fn deref_mut(&mut self) -> &mut MessageProperties {
        match self.0 {
            Storage::Absent => {
                self.0 = Storage::Owned(Box::default());
                self.deref_mut()
            }
            Storage::Owned(ref mut properties) => properties,
            Storage::Shared(ref mut properties) => Arc::make_mut(properties),
        }
    }
}

impl From<MessageProperties> for BoxedProperties {
    fn from(properties: MessageProperties) -> Self {
        match properties.is_empty() {
            true => Self::default(),
            false => Self(Storage::Owned(Box::new(properties))),
        }
    }
}

impl From<BoxedProperties> for MessageProperties {
    fn from(boxed: BoxedProperties) -> Self {
        match boxed.0 {
            Storage::Absent => Self::default(),
            Storage::Owned(properties) => *properties,
            Storage::Shared(properties) => Arc::unwrap_or_clone(properties),
        }
    }
}

impl PartialEq for BoxedProperties {
    fn eq(&self, other: &Self) -> bool {
        (self.is_absent() && other.is_absent()) || **self == **other
    }
}

impl Eq for BoxedProperties {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changing_shared_properties_does_not_change_their_clones() {
        let first = BoxedProperties::shared(MessageProperties {
            message_expiry_secs: Some(1),
            ..MessageProperties::default()
        });
        let mut second = first.clone();
        assert!(std::ptr::eq(&*first, &*second));
        second.allocated_mut().unwrap().message_expiry_secs = None;
        assert_eq!(first.message_expiry_secs, Some(1));
        assert!(second.is_empty());
    }

    #[test]
    fn absent_and_empty_are_the_same() {
        let mut properties = BoxedProperties::default();
        assert_eq!(properties.user_properties.pairs(), 0);
        properties.content_type.take();
        assert!(!properties.is_absent());
        assert_eq!(properties, BoxedProperties::default());
        assert_eq!(*properties, MessageProperties::default());
        assert!(BoxedProperties::from(MessageProperties::default()).is_absent());
        properties.message_expiry_secs = Some(1);
        assert_ne!(properties, BoxedProperties::default());
    }
}
