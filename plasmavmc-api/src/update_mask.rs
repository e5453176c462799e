//! Changes of settings that leave alone what they do not name.
//!
//! A request names the fields in its `update_mask`, and so can clear them. Without a mask, it names those that are not empty.
//! The caller merges within its transaction, so that two requests do not undo each other.

use crate::ApiError;

/// A message whose fields can be changed one by one. [`maskable`] implements it.
pub(crate) trait Maskable {
    const FIELDS: &'static [&'static str];

    fn is_set(&self, field: &str) -> bool;

    fn copy_field(&mut self, from: &Self, field: &str);
}

/// Does not compile unless it gets every field of the message.
macro_rules! maskable {
    ($message:ty: $($field:ident)*) => {
        impl $crate::update_mask::Maskable for $message {
            const FIELDS: &'static [&'static str] = &[$(stringify!($field)),*];

            fn is_set(&self, field: &str) -> bool {
                let Self { $($field),* } = self;
                let empty = Self::default();
                match field {
                    $(stringify!($field) => *$field != empty.$field,)*
                    _ => false,
                }
            }

            fn copy_field(&mut self, from: &Self, field: &str) {
                match field {
                    $(stringify!($field) => self.$field.clone_from(&from.$field),)*
                    _ => {}
                }
            }
        }
    };
}
pub(crate) use maskable;

/// The paths of the mask of a request.
macro_rules! paths {
    ($request:expr) => {
        $request.update_mask.as_ref().map_or(&[][..], |mask| &mask.paths[..])
    };
}
pub(crate) use paths;

/// The fields of a message that a request changes, with their new values.
#[derive(Debug)]
pub(crate) struct Update<T> {
    pub given: T,
    fields: Vec<&'static str>,
}

impl<T: Maskable> Update<T> {
    pub fn new(given: T, paths: &[String]) -> Result<Self, ApiError> {
        if let Some(index) = paths.iter().position(|path| !T::FIELDS.contains(&path.as_str())) {
            let problem = format!("must be one of {}", T::FIELDS.join(", "));
            return Err(ApiError::invalid_field(format!("update_mask.paths[{index}]"), problem));
        }
        let is_named = |field: &&str| match paths {
            [] => given.is_set(field),
            paths => paths.iter().any(|path| path == field),
        };
        let fields = T::FIELDS.iter().copied().filter(is_named).collect();
        Ok(Self { given, fields })
    }

    pub fn is_empty(&self) -> bool {
        self.fields.is_empty()
    }

    pub fn names(&self, field: &str) -> bool {
        self.fields.contains(&field)
    }

    pub fn apply_to(&self, mut stored: T) -> T {
        for field in &self.fields {
            stored.copy_field(&self.given, field);
        }
        stored
    }
}
