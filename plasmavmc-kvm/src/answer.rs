//! The one reader for what confined programs and guests answer: QEMU, storage daemons, qemu-img, swtpm, the guest agent,
//! the programs of Ceph and the backup worker.
//!
//! A parsed value takes over a hundred times the memory of its text, so the values are counted before anything is
//! parsed. The depth is limited by `serde_json`, to 128 levels.
//!
//! Must never: keep more of an answer than its limit allows, or scan a byte twice.

use std::io;

use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufRead, AsyncBufReadExt};

/// The size limits of one answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AnswerLimit {
    /// The text that is kept.
    pub bytes: usize,
    /// Each takes up to 180 bytes when it is parsed.
    pub values: usize,
    /// Each takes 640 bytes more.
    pub objects: usize,
    /// Longer strings are cut after about this length.
    pub string_bytes: usize,
    /// The text with what is cut from its strings.
    pub sent_bytes: usize,
}

impl AnswerLimit {
    /// A limit that cuts no string.
    pub const fn new(bytes: usize, values: usize) -> Self {
        Self {
            bytes,
            values,
            objects: values,
            string_bytes: bytes,
            sent_bytes: bytes,
        }
    }
}

/// An answer exceeds its limit. The rest of its stream cannot be parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the answer has more than {limit} {unit}")]
pub struct AnswerTooLarge {
    limit: usize,
    unit: &'static str,
}

impl From<AnswerTooLarge> for io::Error {
    fn from(error: AnswerTooLarge) -> Self {
        Self::new(io::ErrorKind::FileTooLarge, error)
    }
}

/// Where the text ends in a string.
#[derive(Debug, Default)]
struct OpenString {
    length: usize,
    is_escaped: bool,
    /// What is missing of a `\uXXXX`.
    hex_digits: u8,
    is_cut: bool,
}

impl OpenString {
    /// Returns whether the byte is kept. A cut never splits a character, an escape or a pair of escapes.
    fn push(&mut self, byte: u8, limit_bytes: usize) -> bool {
        self.length += 1;
        if self.length > limit_bytes {
            let continues = self.is_escaped || self.hex_digits > 0 || matches!(byte, b'\\' | 0x80..=0xBF);
            self.is_cut |= !continues;
        }
        if self.is_escaped && byte == b'u' {
            self.hex_digits = 4;
        } else if self.hex_digits > 0 {
            self.hex_digits -= 1;
        }
        self.is_escaped = byte == b'\\' && !self.is_escaped;
        !self.is_cut
    }
}

/// Collects one answer.
#[derive(Debug, Default)]
pub(crate) struct Answer {
    text: Vec<u8>,
    values: usize,
    objects: usize,
    sent_bytes: usize,
    open_string: Option<OpenString>,
}

impl Answer {
    pub fn text(&self) -> &[u8] {
        &self.text
    }

    pub fn append(&mut self, bytes: &[u8], limit: AnswerLimit) -> Result<(), AnswerTooLarge> {
        self.sent_bytes = self.sent_bytes.saturating_add(bytes.len());
        for &byte in bytes {
            let mut is_kept = true;
            match (&mut self.open_string, byte) {
                (Some(OpenString { is_escaped: false, .. }), b'"') => self.open_string = None,
                (Some(string), _) => is_kept = string.push(byte, limit.string_bytes),
                (None, b'"') => self.open_string = Some(OpenString::default()),
                (None, b'{') => {
                    self.values += 1;
                    self.objects += 1;
                }
                (None, b'[' | b',') => self.values += 1,
                (None, _) => {}
            }
            if is_kept {
                self.text.push(byte);
                if self.text.len() > limit.bytes {
                    break;
                }
            }
        }
        self.check(limit)
    }

    /// Appends the bytes up to the first line end, and returns those after it. `None`: the line has not ended yet.
    pub fn append_line<'a>(&mut self, bytes: &'a [u8], limit: AnswerLimit) -> Result<Option<&'a [u8]>, AnswerTooLarge> {
        let end = bytes.iter().position(|&byte| byte == b'\n');
        self.append(&bytes[..end.unwrap_or(bytes.len())], limit)?;
        Ok(end.map(|end| &bytes[end + 1..]))
    }

    pub fn check(&self, limit: AnswerLimit) -> Result<(), AnswerTooLarge> {
        for (found, limit, unit) in [
            (self.text.len(), limit.bytes, "bytes"),
            (self.sent_bytes, limit.sent_bytes, "bytes"),
            (self.values, limit.values, "values"),
            (self.objects, limit.objects, "objects"),
        ] {
            if found > limit {
                return Err(AnswerTooLarge { limit, unit });
            }
        }
        Ok(())
    }
}

/// Parses JSON that is in memory already.
pub fn parse<T: DeserializeOwned>(text: &[u8], limit: AnswerLimit) -> io::Result<T> {
    let mut answer = Answer::default();
    answer.append(text, limit)?;
    Ok(serde_json::from_slice(&answer.text)?)
}

/// Reads the next line, without its end. `None`: the stream has ended.
pub async fn read_line(input: &mut (impl AsyncBufRead + Unpin), limit: AnswerLimit) -> io::Result<Option<Vec<u8>>> {
    let mut line = Answer::default();
    loop {
        let bytes = input.fill_buf().await?;
        if bytes.is_empty() {
            return Ok((!line.text.is_empty()).then_some(line.text));
        }
        let left = line.append_line(bytes, limit)?.map(<[u8]>::len);
        let used = bytes.len() - left.unwrap_or(0);
        input.consume(used);
        if left.is_some() {
            return Ok(Some(line.text));
        }
    }
}

/// Reads all that a program prints, as one answer.
pub async fn read_to_end(mut input: impl AsyncBufRead + Unpin, limit: AnswerLimit) -> io::Result<Vec<u8>> {
    let mut answer = Answer::default();
    loop {
        let bytes = input.fill_buf().await?;
        if bytes.is_empty() {
            return Ok(answer.text);
        }
        answer.append(bytes, limit)?;
        let used = bytes.len();
        input.consume(used);
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::BufReader;

    use super::*;

    fn collected(text: &str, limit: AnswerLimit) -> Option<String> {
        let mut answer = Answer::default();
        let fits = text
            .as_bytes()
            .chunks(3)
            .all(|piece| answer.append(piece, limit).is_ok());
        fits.then(|| String::from_utf8(answer.text).unwrap())
    }

    #[test]
    fn values_count_unless_they_are_in_a_string() {
        let limit = AnswerLimit::new(100, 3);
        for fits in [r#"{"a":[1,2]}"#, r#"{"a":"[[[\",,,{{{\\"}"#] {
            assert_eq!(collected(fits, limit).as_deref(), Some(fits));
        }
        assert_eq!(collected(r#"{"a":{"":{"":{"":0}}}}"#, limit), None);
        assert_eq!(collected(r#"{"a\\":[1,2,3]}"#, limit), None);
        assert_eq!(collected(&format!("[\"{}\"]", "x".repeat(200)), limit), None);
        assert_eq!(collected(r#"{"a":{}}"#, AnswerLimit { objects: 1, ..limit }), None);
    }

    #[test]
    fn a_string_stays_valid_wherever_it_is_cut() {
        let text = r#"["a\"b\\c\ud83d\ude00däe and the rest",7]"#;
        for string_bytes in 0..28 {
            let limit = AnswerLimit {
                string_bytes,
                ..AnswerLimit::new(100, 3)
            };
            let (cut, after): (String, u8) = parse(text.as_bytes(), limit).unwrap();
            assert!("a\"b\\c\u{1f600}däe and".starts_with(&cut), "{cut}");
            assert_eq!(after, 7);
        }
    }

    #[tokio::test]
    async fn lines_arrive_whole_and_one_without_an_end_is_refused() {
        let limit = AnswerLimit::new(8, 1);
        let mut input = BufReader::with_capacity(3, &b"12345678\n\nlast"[..]);
        for expected in [Some("12345678"), Some(""), Some("last"), None] {
            let line = read_line(&mut input, limit).await.unwrap();
            assert_eq!(line.as_deref(), expected.map(str::as_bytes));
        }
        let endless = read_line(&mut BufReader::new(tokio::io::repeat(b'x')), limit).await;
        assert_eq!(endless.unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }
}
