//! The conversions that `#[serde(try_from, into)]` needs, so that stored values pass the same checks as new ones.

/// `checked_newtype!(Name(Inner), constructor)`: converts from the inner value with the constructor, and back.
macro_rules! checked_newtype {
    ($name:ident($inner:ty), $constructor:ident) => {
        impl TryFrom<$inner> for $name {
            type Error = $crate::ValidationError;

            fn try_from(inner: $inner) -> Result<Self, Self::Error> {
                Self::$constructor(inner)
            }
        }

        impl From<$name> for $inner {
            fn from(checked: $name) -> Self {
                checked.0
            }
        }
    };
}

/// `checked_fields!(Name(Fields))`: a newtype that `new` checks, and through which the fields can be read.
macro_rules! checked_fields {
    ($name:ident($fields:ty)) => {
        $crate::conversions::checked_newtype!($name($fields), new);

        impl std::ops::Deref for $name {
            type Target = $fields;

            fn deref(&self) -> &$fields {
                &self.0
            }
        }
    };
}

/// `stored_as_text!(Name)`: converts from a `String` with `FromStr`, and back with `Display`.
macro_rules! stored_as_text {
    ($name:ident) => {
        impl TryFrom<String> for $name {
            type Error = $crate::ValidationError;

            fn try_from(text: String) -> Result<Self, Self::Error> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.to_string()
            }
        }
    };
}

pub(crate) use checked_fields;
pub(crate) use checked_newtype;
pub(crate) use stored_as_text;
