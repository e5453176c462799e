//! Text that callers can influence: an unknown name, an invalid field.

/// The text on one line, without control characters for terminals. It is shortened in its middle, since the remedy
/// stands at the end.
pub fn one_line(text: &str, max_bytes: usize) -> String {
    let mut line = String::new();
    for letter in text.chars() {
        match letter.is_control() {
            true => line.extend(letter.escape_default()),
            false => line.push(letter),
        }
    }
    if line.len() <= max_bytes {
        return line;
    }
    let half = max_bytes / 2 - ELLIPSIS.len();
    let (head, tail) = (
        line.floor_char_boundary(half),
        line.ceil_char_boundary(line.len() - half),
    );
    [&line[..head], ELLIPSIS, &line[tail..]].concat()
}

const ELLIPSIS: &str = " [...] ";

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;
    use crate::ApiError;

    #[test]
    fn what_a_caller_sent_forges_no_line_and_fills_no_header() {
        assert_eq!(one_line("a\nb\u{1b}[31m ä", 100), "a\\nb\\u{1b}[31m ä");
        let cut = one_line(&"ä".repeat(1000), 101);
        assert!(cut.len() <= 101 && cut.contains(ELLIPSIS), "{cut}");
        let long = format!("web\nERROR {}", "x".repeat(1 << 20));
        let status = Status::from(ApiError::VmNotFound(long));
        assert!(status.message().len() <= 1024 && !status.message().contains('\n'));
        assert!(status.message().ends_with("xx not found"));
    }
}
