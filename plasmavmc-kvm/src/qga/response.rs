//! How large the response of an agent may be, by its command.

use crate::answer::AnswerLimit;

/// Enough for an error with its text.
pub(super) const SMALL_LIMIT: AnswerLimit = AnswerLimit::new(8 << 10, 64);

pub(super) fn command_limit(command: &str) -> AnswerLimit {
    match command {
        "guest-info" | "guest-network-get-interfaces" | "guest-get-fsinfo" | "guest-get-users" => {
            AnswerLimit::new(256 << 10, 8192)
        }
        "guest-file-read" => AnswerLimit::new(256 << 10, SMALL_LIMIT.values),
        _ => SMALL_LIMIT,
    }
}

/// For the status of a program. Allows one extra byte of each stream, to detect truncation.
pub(super) fn exec_output_limit(output_bytes: usize) -> AnswerLimit {
    let base64_bytes = (output_bytes / 3 + 1) * 4;
    let string_bytes = base64_bytes.max(SMALL_LIMIT.bytes);
    AnswerLimit {
        bytes: 2 * string_bytes + SMALL_LIMIT.bytes,
        string_bytes,
        // The deadline of the command ends output that does not.
        sent_bytes: usize::MAX,
        ..SMALL_LIMIT
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn long_output_is_cut_and_what_follows_it_arrives() {
        let limit = exec_output_limit(1);
        let answer = |bytes: usize| json!({ "err-data": "A".repeat(bytes), "exitcode": 3 });
        let parsed: Value = crate::answer::parse(answer(1 << 20).to_string().as_bytes(), limit).unwrap();
        assert_eq!(parsed, answer(limit.string_bytes));
    }
}
