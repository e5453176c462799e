//! Commands in Markdown.

use anyhow::{Result, bail, ensure};

/// Emulated hosts need minutes to boot a guest.
const CONDITION_TIMEOUT_S: u32 = 600;

/// Where to run a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BlockTarget {
    /// On the reader's current host.
    CurrentHost,
    /// In a separate terminal, where it may run until Ctrl-C.
    SeparateTerminal,
    /// On the hosts with these names, one after the other.
    Hosts(Vec<String>),
    EveryHost,
}

/// A block of commands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandBlock {
    pub target: BlockTarget,
    pub script: String,
    /// The line number of its fence.
    pub line: usize,
    /// Text that the output must contain: `<!-- shows: TEXT -->` below the block, once for each.
    pub expected_output: Vec<String>,
}

/// All blocks of a file, in order.
pub fn parse_blocks(text: &str) -> Result<Vec<CommandBlock>> {
    let mut blocks: Vec<CommandBlock> = Vec::new();
    let mut lines = text.lines().enumerate();
    while let Some((index, line)) = lines.next() {
        if let Some(expected) = line
            .strip_prefix("<!-- shows: ")
            .and_then(|rest| rest.strip_suffix(" -->"))
        {
            match blocks.last_mut() {
                Some(block) => block.expected_output.push(expected.to_owned()),
                None => bail!("line {}: nothing was run that could show this", index + 1),
            }
        }
        if let Some(condition) = line
            .strip_prefix("<!-- when: ")
            .and_then(|rest| rest.strip_suffix(" -->"))
        {
            match blocks.last_mut() {
                Some(block) => block.script = after_condition(condition, &block.script),
                None => bail!("line {}: there is no block that could wait for this", index + 1),
            }
        }
        let Some(language) = line.strip_prefix("```") else {
            continue;
        };
        let mut content = Vec::new();
        loop {
            match lines.next() {
                Some((_, "```")) => break,
                Some((_, inner)) => content.push(inner),
                None => bail!("line {}: the block has no end", index + 1),
            }
        }
        if language != "sh" {
            continue;
        }
        let target = parse_target(content.first().copied().unwrap_or_default());
        let script = content.join("\n");
        ensure!(!script.trim().is_empty(), "line {}: the block is empty", index + 1);
        blocks.push(CommandBlock {
            target,
            script,
            line: index + 1,
            expected_output: Vec::new(),
        });
    }
    Ok(blocks)
}

/// A reader waits and looks again. `<!-- when: CONDITION -->` below a block makes the test do that before the block.
fn after_condition(condition: &str, script: &str) -> String {
    let (comment, commands) = script
        .split_once('\n')
        .filter(|_| script.starts_with("# "))
        .unwrap_or(("", script));
    let wait = format!(
        "given_up_at=$((SECONDS + {CONDITION_TIMEOUT_S}))\n\
         until (set +o pipefail; {condition}) >/dev/null; do ((SECONDS < given_up_at)) || exit 1; sleep 0.2; done"
    );
    format!("{comment}\n{wait}\n{commands}")
}

fn parse_target(first: &str) -> BlockTarget {
    let Some(comment) = first.strip_prefix("# ") else {
        return BlockTarget::CurrentHost;
    };
    match comment.split(':').next().unwrap_or(comment) {
        "in a terminal of its own" => BlockTarget::SeparateTerminal,
        "on every host" => BlockTarget::EveryHost,
        other => match other.strip_prefix("on ") {
            Some(hosts) => BlockTarget::Hosts(
                hosts
                    .split(" and ")
                    .flat_map(|part| part.split(", "))
                    .map(str::to_owned)
                    .collect(),
            ),
            None => BlockTarget::CurrentHost,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_found_with_their_places_and_what_they_show() {
        let text = "# Title\n```sh\nls\n```\n<!-- shows: one -->\n<!-- shows: two -->\n```text\nno command\n```\n\
                    ```sh\n# on beta and gamma: both\ntrue\n```\n```sh\n# in a terminal of its own\nsleep 9\n```\n\
                    ```sh\n# on every host\ntrue\n```\n";
        let found = parse_blocks(text).unwrap();
        let places: Vec<&BlockTarget> = found.iter().map(|block| &block.target).collect();
        let hosts = BlockTarget::Hosts(vec!["beta".to_owned(), "gamma".to_owned()]);
        assert_eq!(
            places,
            [
                &BlockTarget::CurrentHost,
                &hosts,
                &BlockTarget::SeparateTerminal,
                &BlockTarget::EveryHost
            ]
        );
        assert_eq!((found[0].script.as_str(), found[0].line), ("ls", 2));
        assert_eq!(found[0].expected_output, ["one", "two"]);
        assert!(found[1].expected_output.is_empty());
    }

    #[test]
    fn a_block_waits_for_its_condition() {
        let directory = tempfile::tempdir().unwrap();
        let text = "```sh\n# on alpha\ncat tries\n```\n<!-- when: echo >>tries; wc -l tries | grep -q 3 -->\n";
        let script = parse_blocks(text).unwrap().remove(0).script;
        assert!(script.starts_with("# on alpha\n"));
        let mut bash = std::process::Command::new("bash");
        let output = bash
            .args(["-ec", &script])
            .current_dir(directory.path())
            .output()
            .unwrap();
        assert_eq!(output.stdout, b"\n\n\n");
    }

    #[test]
    fn what_cannot_be_run_is_refused() {
        for (text, says) in [
            ("```sh\nls\n", "no end"),
            ("```sh\n\n```\n", "empty"),
            ("<!-- shows: x -->\n", "nothing was run"),
        ] {
            let error = parse_blocks(text).unwrap_err();
            assert!(error.to_string().contains(says), "{text:?}: {error}");
        }
    }
}
