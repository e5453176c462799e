//! Defines validated string types: names, command-line arguments, caller-chosen ids.
//!
//! Every value has passed its check, also if it comes through serde or `FromStr`.

/// `checked_text!(/** docs */ Name, "what it is called in errors", refuse)`, where `refuse` gives the reason
/// against a text, or `None`.
macro_rules! checked_text {
    ($(#[$doc:meta])* $name:ident, $what:literal, $refuse:expr) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(String);

        impl $name {
            pub fn new(text: impl Into<String>) -> Result<Self, $crate::ValidationError> {
                let text = text.into();
                let refuse: fn(&str) -> Option<String> = $refuse;
                match refuse(&text) {
                    None => Ok(Self(text)),
                    Some(problem) => Err($crate::ValidationError::new($what, problem)),
                }
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        $crate::conversions::checked_newtype!($name(String), new);

        impl std::str::FromStr for $name {
            type Err = $crate::ValidationError;

            fn from_str(text: &str) -> Result<Self, $crate::ValidationError> {
                Self::new(text)
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

pub(crate) use checked_text;

/// Returns why a text is not a word of letters, digits, dots, hyphens and underscores that begins with a letter or a
/// digit.
pub(crate) fn check_identifier(text: &str, max_bytes: usize) -> Option<String> {
    let is_inner = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if text.is_empty() {
        Some("is empty".to_owned())
    } else if text.len() > max_bytes {
        Some(format!("has {} bytes, at most {max_bytes} are allowed", text.len()))
    } else if let Some(bad) = text.chars().find(|c| !is_inner(*c)) {
        Some(format!(
            "{text:?} contains {bad:?}; only letters, digits, dots, hyphens and underscores are allowed"
        ))
    } else if !text.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        Some(format!("{text:?} must start with a letter or a digit"))
    } else {
        None
    }
}
