//! Formats values of the store, which are JSON.

use plasmavmc_json::Node;

/// A value as a tree, or as text or hexadecimal if it is not JSON.
pub fn display_value(key: &[u8], value: &[u8]) -> Node {
    // Not even the hash of a token is shown.
    if key.starts_with(b"/tokens/") {
        return Node::from("(not shown)");
    }
    serde_json::from_slice(value).unwrap_or_else(|_| text_or_hex(value))
}

fn text_or_hex(value: &[u8]) -> Node {
    match std::str::from_utf8(value) {
        Ok(text) if !text.contains(|c: char| c.is_control() && c != '\n') => text.into(),
        _ => hex::encode(value).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_shown_as_they_are_but_for_tokens() {
        let placement = display_value(b"/vms/1/placement", b"{\"host\":\"x\",\"incarnation\":3}");
        assert_eq!(placement.get("incarnation"), Some(&Node::from(3)));
        assert_eq!(display_value(b"/other", b"text"), Node::from("text"));
        assert_eq!(display_value(b"/other", &[0, 255]), Node::from("00ff"));
        assert_eq!(display_value(b"/tokens/1", b"{}"), Node::from("(not shown)"));
    }
}
