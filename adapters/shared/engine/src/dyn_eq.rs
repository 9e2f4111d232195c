//! Equality of trait objects, so that a reload can compare the plans that contain them.

use std::any::Any;

/// [`PartialEq`] for trait objects. Every type with `PartialEq` implements it.
pub trait DynEq: Any {
    /// Returns whether `other` has the same type, and is equal.
    fn dyn_eq(&self, other: &dyn Any) -> bool;
}

impl<T: PartialEq + Any> DynEq for T {
    fn dyn_eq(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }
}

/// Implements `PartialEq` and `Eq` for the objects of a subtrait of [`DynEq`].
macro_rules! compare_by_value {
    ($subtrait:ident) => {
        impl PartialEq for dyn $subtrait {
            fn eq(&self, other: &Self) -> bool {
                DynEq::dyn_eq(self, other)
            }
        }

        impl Eq for dyn $subtrait {}
    };
}

pub(crate) use compare_by_value;

#[cfg(test)]
mod tests {
    use super::*;

    trait Object: DynEq {}
    impl Object for u8 {}
    impl Object for u16 {}
    compare_by_value!(Object);

    #[test]
    fn objects_are_equal_only_with_the_same_type_and_value() {
        let objects: [&dyn Object; 4] = [&1_u8, &1_u8, &2_u8, &1_u16];
        let equal = objects.map(|object| object == objects[0]);
        assert_eq!(equal, [true, true, false, false]);
    }
}
