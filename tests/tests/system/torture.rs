//! The checkers of `torture kv` find every built-in defect.

use std::process::Command;

use serde_json::Value;

/// Runs the program. Returns its success and the JSON of its last line.
fn torture(arguments: &[&str]) -> (bool, Value) {
    let output = Command::new(env!("CARGO_BIN_EXE_plasmavmc-torture"))
        .args(arguments)
        .output()
        .expect("it runs");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    let last = stdout
        .lines()
        .last()
        .unwrap_or_else(|| panic!("no result; it said:\n{stderr}"));
    let report = serde_json::from_str(last).unwrap_or_else(|error| panic!("{error}: {last}\n{stderr}"));
    println!("{stderr}\n{last}");
    (output.status.success(), report)
}

/// `durability.rs` catches the third defect, `ack-before-fsync`, in seconds.
///
/// A defective store may also stop working, and then a run shows nothing. So there are up to three runs.
fn is_caught(sabotage: &str) {
    const RUNS: usize = 3;
    let caught = (0..RUNS).any(|_| {
        let (success, report) = torture(&["kv", "--minutes", "1", "--break", sabotage]);
        assert_eq!(success, report["caught"] == true, "{report}");
        success
    });
    assert!(caught, "is the binary built with --features faults?");
}

mod slow {
    use super::*;

    #[test]
    fn a_store_that_serves_stale_reads_is_caught() {
        is_caught("stale-read");
    }

    #[test]
    fn a_store_that_skips_a_watch_event_is_caught() {
        is_caught("watch-skip");
    }
}
