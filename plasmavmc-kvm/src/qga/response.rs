//! Collects one line of an agent, within the limits of the command that it answers.
//!
//! A parsed value takes over a hundred times the memory of its text, so the values are counted before anything is parsed.

/// The size limits of one response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ResponseLimit {
    pub bytes: usize,
    pub values: usize,
    /// Longer strings are cut to this length.
    pub string_bytes: usize,
}

impl ResponseLimit {
    /// Enough for an error with its text.
    pub const SMALL: Self = Self::new(8 << 10, 64);

    pub const fn new(bytes: usize, values: usize) -> Self {
        Self {
            bytes,
            values,
            string_bytes: bytes,
        }
    }

    pub fn for_command(command: &str) -> Self {
        match command {
            "guest-info" | "guest-network-get-interfaces" | "guest-get-fsinfo" | "guest-get-users" => {
                Self::new(256 << 10, 8192)
            }
            "guest-file-read" => Self::new(256 << 10, Self::SMALL.values),
            _ => Self::SMALL,
        }
    }

    /// For the status of a program. Allows one extra byte of each stream, to detect truncation.
    pub fn for_exec_output(output_bytes: usize) -> Self {
        let base64_bytes = (output_bytes / 3 + 1) * 4;
        let string_bytes = base64_bytes.max(Self::SMALL.bytes);
        Self {
            bytes: 2 * string_bytes + Self::SMALL.bytes,
            values: Self::SMALL.values,
            string_bytes,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct ResponseLine {
    pub text: Vec<u8>,
    values: usize,
    /// The length so far of the string in which the text ends.
    open_string: Option<usize>,
    is_escaped: bool,
}

impl ResponseLine {
    /// Returns `false` once the line exceeds the limit.
    #[must_use]
    pub fn append(&mut self, bytes: &[u8], limit: ResponseLimit) -> bool {
        for &byte in bytes {
            match (&mut self.open_string, byte) {
                (Some(_), b'"') if !self.is_escaped => self.open_string = None,
                (Some(length), _) => {
                    self.is_escaped = byte == b'\\' && !self.is_escaped;
                    *length += 1;
                    if *length > limit.string_bytes {
                        continue;
                    }
                }
                (None, b'"') => self.open_string = Some(0),
                (None, b'{' | b'[' | b',') => self.values += 1,
                (None, _) => {}
            }
            if self.text.len() >= limit.bytes || self.values > limit.values {
                return false;
            }
            self.text.push(byte);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn collected(text: &str, limit: ResponseLimit) -> Option<String> {
        let mut line = ResponseLine::default();
        let fits = text.as_bytes().chunks(3).all(|piece| line.append(piece, limit));
        fits.then(|| String::from_utf8(line.text).unwrap())
    }

    #[test]
    fn values_count_unless_they_are_in_a_string() {
        let limit = ResponseLimit::new(100, 3);
        for fits in [r#"{"a":[1,2]}"#, r#"{"a":"[[[\",,,{{{\\"}"#] {
            assert_eq!(collected(fits, limit).as_deref(), Some(fits));
        }
        assert_eq!(collected(r#"{"a":{"":{"":{"":0}}}}"#, limit), None);
        assert_eq!(collected(r#"{"a\\":[1,2,3]}"#, limit), None);
        assert_eq!(collected(&format!("[\"{}\"]", "x".repeat(200)), limit), None);
    }

    #[test]
    fn long_output_is_cut_and_what_follows_it_arrives() {
        let limit = ResponseLimit::for_exec_output(1);
        let answer = |bytes| format!(r#"{{"out-data":"{}","exitcode":3}}"#, "A".repeat(bytes));
        assert_eq!(collected(&answer(1 << 20), limit), Some(answer(limit.string_bytes)));
    }
}
