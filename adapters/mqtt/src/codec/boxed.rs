//! Boxed message properties, so that a message without properties pays for one pointer only.

use std::ops::{Deref, DerefMut};

use bytes::Bytes;

use super::{MessageProperties, UserProperties};

/// The [`MessageProperties`] of a PUBLISH, allocated on demand.
///
/// Dereferences to `MessageProperties`. A message without properties, such as any 3.1.1 message,
/// allocates nothing, which keeps [`Publish`](super::Publish) small and cheap to move.
#[derive(Debug, Clone, Default)]
pub struct BoxedProperties(Option<Box<MessageProperties>>);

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
        self.0.is_none()
    }

    /// Returns the properties if they are allocated. Never allocates.
    pub fn allocated_mut(&mut self) -> Option<&mut MessageProperties> {
        self.0.as_deref_mut()
    }
}

impl Deref for BoxedProperties {
    type Target = MessageProperties;

    fn deref(&self) -> &MessageProperties {
        self.0.as_deref().unwrap_or(&EMPTY)
    }
}

/// Allocates the properties if needed, unlike [`allocated_mut`](BoxedProperties::allocated_mut).
impl DerefMut for BoxedProperties {
    fn deref_mut(&mut self) -> &mut MessageProperties {
        self.0.get_or_insert_default()
    }
}

impl From<MessageProperties> for BoxedProperties {
    fn from(properties: MessageProperties) -> Self {
        Self((properties != EMPTY).then(|| Box::new(properties)))
    }
}

impl From<BoxedProperties> for MessageProperties {
    fn from(boxed: BoxedProperties) -> Self {
        boxed.0.map(|properties| *properties).unwrap_or_default()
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
