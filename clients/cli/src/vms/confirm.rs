//! Asks for confirmation, but only on a terminal, since nobody can answer in a script.

use std::io::{BufRead, IsTerminal, Write};

use crate::failure::Failure;
use crate::show::without_escapes;

/// Succeeds if the answer is yes, or if there is no terminal.
pub fn confirm(question: &str) -> Result<(), Failure> {
    if !is_interactive() {
        return Ok(());
    }
    let question = without_escapes(question);
    let mut answer = String::new();
    let result =
        write!(std::io::stderr(), "{question} [y/N] ").and_then(|()| std::io::stdin().lock().read_line(&mut answer));
    result.map_err(|error| Failure::io("prompt for confirmation (use --yes to skip)", error))?;
    if is_yes(&answer) {
        Ok(())
    } else {
        Err(Failure::NotConfirmed)
    }
}

pub fn is_interactive() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

fn is_yes(answer: &str) -> bool {
    matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_yes_is_a_yes() {
        assert!(is_yes("y\n") && is_yes(" YES\n"));
        for no in ["", "\n", "n", "no", "yep", "j", "web"] {
            assert!(!is_yes(no), "{no:?}");
        }
    }
}
