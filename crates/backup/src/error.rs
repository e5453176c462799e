//! Converts the errors of rustic.

use std::time::Duration;

use plasmavmc_backup_protocol::BackupError;
use rustic_core::RusticError;

/// A target that takes longer for one file hangs. The largest ones take a minute at 10 Mbit/s.
pub const TARGET_TIMEOUT: Duration = Duration::from_secs(300);

/// The message of an error of rustic's, without its classification.
fn error_message(error: &RusticError) -> String {
    let text = error.display_log();
    let text = text.trim_start_matches("Error: ");
    let (what, rest) = text.split_once(" (kind: ").unwrap_or((text, ""));
    match rest.split_once("caused by: ") {
        Some((_, cause)) => format!("{what} ({cause})"),
        None => what.to_owned(),
    }
}

/// Converts an error of rustic's, for `map_err`.
pub fn from_rustic(error: Box<RusticError>) -> BackupError {
    BackupError::Damaged(error_message(&error))
}
