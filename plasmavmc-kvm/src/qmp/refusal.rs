//! A refusal by QEMU or by the guest agent.

use std::fmt;

use serde_json::Value;

/// The peer parsed a command but did not execute it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorReply {
    /// Such as `GenericError`. `CommandNotFound` also means that the command is disabled.
    pub class: String,
    /// The peer's own error message.
    pub text: String,
}

impl ErrorReply {
    /// Parses the `error` member of a reply, whatever it contains: it is a refusal even if the reason cannot be parsed.
    pub(crate) fn from_error(error: &Value) -> Self {
        let class = error.get("class").and_then(Value::as_str).unwrap_or_default();
        let text = match error.get("desc").and_then(Value::as_str) {
            // A guest writes this text, and it ends up in terminals.
            Some(text) => text.replace(char::is_control, " "),
            None => format!(
                "error without a description: {}",
                line_excerpt(error.to_string().as_bytes())
            ),
        };
        Self {
            class: class.to_owned(),
            text,
        }
    }
}

impl fmt::Display for ErrorReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The beginning of a line that is too long or too unusual for an error message.
pub(crate) fn line_excerpt(bytes: &[u8]) -> String {
    const MAX_EXCERPT_BYTES: usize = 120;
    let shown = &bytes[..bytes.len().min(MAX_EXCERPT_BYTES)];
    let dots = if shown.len() < bytes.len() { "..." } else { "" };
    format!("\"{}{dots}\"", shown.escape_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_has_no_escape_sequences() {
        let error = serde_json::json!({"desc": "a\u{1b}]0;b\u{7}\u{9b}c"});
        assert_eq!(ErrorReply::from_error(&error).text, "a ]0;b  c");
    }
}
