//! Parses a line of QMP, as far as possible.
//!
//! Must never fail: a line that cannot be parsed becomes a [`QmpMessage::Stray`], and parsing continues with the next one.

use serde_json::Value;

use super::event::QmpEvent;
use super::refusal::{ErrorReply, line_excerpt};

#[derive(Debug, Clone, PartialEq)]
pub(super) enum QmpMessage {
    Greeting,
    Reply {
        id: u64,
        result: Result<Value, ErrorReply>,
    },
    Event(QmpEvent),
    /// An unusable line, and an excerpt of it.
    Stray(String),
}

impl QmpMessage {
    pub fn from_line(line: &[u8]) -> Self {
        let stray = || Self::Stray(line_excerpt(line));
        let Ok(Value::Object(mut fields)) = serde_json::from_slice(line) else {
            return stray();
        };
        if let Some(greeting) = fields.get("QMP") {
            let has_version = ["major", "minor", "micro"]
                .iter()
                .all(|part| greeting["version"]["qemu"][*part].is_u64());
            return if has_version { Self::Greeting } else { stray() };
        }
        if let Some(Value::String(name)) = fields.get("event") {
            let name = name.clone();
            let data = fields.remove("data").unwrap_or_default();
            return Self::Event(QmpEvent { name, data });
        }
        // A reply without one of our ids belongs to no command: QEMU sends such replies to input that it could not
        // parse.
        let Some(id) = fields.get("id").and_then(Value::as_u64) else {
            return stray();
        };
        let result = match (fields.remove("error"), fields.remove("return")) {
            (Some(error), _) => Err(ErrorReply::from_error(&error)),
            (None, Some(value)) => Ok(value),
            (None, None) => return stray(),
        };
        Self::Reply { id, result }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(text: &str) -> QmpMessage {
        QmpMessage::from_line(text.as_bytes())
    }

    #[test]
    fn a_greeting_is_understood_with_and_without_capabilities() {
        let greeting = |capabilities: &str| {
            read(&format!(
                r#"{{"QMP":{{"version":{{"qemu":{{"micro":22,"minor":2,"major":7}},"package":"Debian"}}{capabilities}}}}}"#
            ))
        };
        for capabilities in [r#","capabilities":["oob","newer"]"#, r#","capabilities":[]"#, ""] {
            assert_eq!(greeting(capabilities), QmpMessage::Greeting, "{capabilities}");
        }
    }

    #[test]
    fn a_refusal_is_one_whatever_its_class_is() {
        let class_of = |text: &str| match read(text) {
            QmpMessage::Reply {
                id: 3,
                result: Err(refusal),
            } => refusal.class,
            other => panic!("{other:?}"),
        };
        let reply = |class: &str| format!(r#"{{"id":3,"error":{{"class":{class},"desc":"no"}}}}"#);
        assert_eq!(class_of(&reply(r#""GenericError""#)), "GenericError");
        assert_eq!(class_of(&reply(r#""CommandNotFound""#)), "CommandNotFound");
        assert_eq!(class_of(&reply(r#""Newer""#)), "Newer");
        assert_eq!(class_of(&reply("null")), "");
        assert_eq!(class_of(r#"{"id":3,"error":7}"#), "");
        // A reply with both members counts as a refusal, which is safer than a wrong success.
        assert_eq!(class_of(r#"{"id":3,"return":{},"error":{}}"#), "");
    }

    #[test]
    fn what_belongs_to_nobody_is_stray() {
        let long = format!("[{}]", "[".repeat(1000));
        for text in [
            "",
            "{",
            "[]",
            "7",
            "null",
            r#"{"id":1}"#,
            r#"{"return":{}}"#,
            r#"{"return":{},"id":"1"}"#,
            r#"{"return":{},"id":-1}"#,
            r#"{"return":{},"id":1.5}"#,
            r#"{"error":{"class":"GenericError"}}"#,
            r#"{"QMP":{}}"#,
            r#"{"event":7}"#,
            &long,
        ] {
            assert!(matches!(read(text), QmpMessage::Stray(_)), "{text}");
        }
        assert!(matches!(
            QmpMessage::from_line(b"\xff\xfe{\"id\":1}"),
            QmpMessage::Stray(_)
        ));
    }

    #[test]
    fn an_event_survives_without_data_and_without_a_time() {
        let QmpMessage::Event(event) = read(r#"{"event":"NEWER","timestamp":{"seconds":"soon"}}"#) else {
            panic!("no event")
        };
        assert_eq!((event.name.as_str(), &event.data), ("NEWER", &Value::Null));
    }

    #[test]
    fn an_event_with_a_value_of_a_newer_qemu_is_there_raw() {
        let event = |reason: &str| {
            let at = r#""timestamp":{"seconds":1,"microseconds":2}"#;
            match read(&format!(
                r#"{{"event":"SHUTDOWN","data":{{"guest":true,"reason":"{reason}"}},{at}}}"#
            )) {
                QmpMessage::Event(event) => event,
                other => panic!("{other:?}"),
            }
        };
        let newer = event("guest-invented");
        assert_eq!(newer.data, json!({ "guest": true, "reason": "guest-invented" }));
    }
}
