//! The runbooks that have a script, and the figures that they measure.

use anyhow::{Context, Result, ensure};
use plasmavmc_tests::lab::prose::DocsLab;

use super::{checkout, commands};

/// `cargo xtask prove runbooks --record` sets it, to write the measured values into the runbooks.
const WRITE_ENV: &str = "PLASMAVMC_RECORD";
/// The marker behind a figure of the overview: it names the runbook, and the rows whose worst value it shows.
const WORST: (&str, &str) = ("<!-- worst of ", " -->");
const OVERVIEW: &str = "runbooks/README.md";
const TABLE: (&str, &str) = ("<!-- measured: begin -->\n", "<!-- measured: end -->\n");

/// Runs the commands of runbooks, and records what their scripts measured.
fn runbooks_do_what_they_print(home: &DocsLab, names: &[&str]) -> Result<()> {
    for name in names {
        let file = format!("runbooks/{name}.md");
        for block in commands(&file)? {
            let printed = home.run_block(&block).context(file.clone())?;
            note_measured(&file, &printed)?;
        }
    }
    Ok(())
}

#[test]
fn the_overview_of_the_runbooks_has_the_worst_figures_that_they_have() -> Result<()> {
    note_worst()?;
    let found = std::fs::read_to_string(checkout().join(OVERVIEW))?;
    ensure!(found.contains(WORST.0), "{OVERVIEW} has no figures");
    ensure!(
        found == overview()?,
        "{OVERVIEW} has other figures: run `cargo xtask prove runbooks --record --again`"
    );
    Ok(())
}

/// Writes the last table that a script printed into its runbook, if this is enabled.
fn note_measured(file: &str, printed: &str) -> Result<()> {
    let Some(table) = printed.find("| what | took |").map(|at| &printed[at..]) else {
        return Ok(());
    };
    let rows = table.lines().take_while(|line| line.starts_with('|')).count();
    ensure!(rows > 2, "{file}: the script measured nothing:\n{printed}");
    if std::env::var_os(WRITE_ENV).is_none() {
        return Ok(());
    }
    let path = checkout().join(file);
    let text = std::fs::read_to_string(&path)?;
    let (head, rest) = text
        .split_once(TABLE.0)
        .with_context(|| format!("{file} has no table"))?;
    let (_, tail) = rest
        .split_once(TABLE.1)
        .with_context(|| format!("{file} has no end of its table"))?;
    let table: String = table.lines().take(rows).map(|line| format!("{line}\n")).collect();
    std::fs::write(&path, format!("{head}{}\n{table}\n{}{tail}", TABLE.0, TABLE.1))?;
    Ok(())
}

/// Writes the worst figures into the overview, if this is enabled.
fn note_worst() -> Result<()> {
    if std::env::var_os(WRITE_ENV).is_some() {
        std::fs::write(checkout().join(OVERVIEW), overview()?)?;
    }
    Ok(())
}

/// The overview with the current figures of the runbooks.
fn overview() -> Result<String> {
    let text = std::fs::read_to_string(checkout().join(OVERVIEW))?;
    let mut pieces = text.split(WORST.0);
    let mut filled = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (mark, rest) = piece.split_once(WORST.1).context("a mark has no end")?;
        let (runbook, rows) = mark.split_once(": ").context("a mark names no rows")?;
        let figure = filled.strip_suffix(" s").and_then(|text| text.rsplit_once(' '));
        let (kept, _) = figure.with_context(|| format!("no figure stands before {mark:?}"))?;
        let worst = worst(runbook, rows)?;
        filled = format!("{kept} {worst:.1} s{}{mark}{}{rest}", WORST.0, WORST.1);
    }
    Ok(filled)
}

/// The worst value, in seconds.
fn worst(runbook: &str, rows: &str) -> Result<f64> {
    let text = std::fs::read_to_string(checkout().join(format!("runbooks/{runbook}.md")))?;
    let found = text.lines().filter(|line| line.starts_with('|') && line.contains(rows));
    let figures = found.filter_map(|line| line.strip_suffix(" s |")?.rsplit(' ').next()?.parse::<f64>().ok());
    figures
        .reduce(f64::max)
        .with_context(|| format!("runbooks/{runbook}.md has no row with {rows:?}"))
}

mod slow {
    use plasmavmc_tests::lab::cluster::Programs;

    use super::super::{ENDS_TIMEOUT, grpcurl, with_the_demo};
    use super::*;

    #[test]
    fn the_runbooks_for_the_demo_do_what_they_print() -> Result<()> {
        let names = [
            "1-create-through-any-node",
            "2-server-killed",
            "3-server-restarted",
            "4-qemu-killed",
            "5-agent-gate",
            "6-host-dies",
            "7-host-cut-off",
            "8-power-loss",
            "9-quorum-lost",
            "11-clock-jump",
            "12-host-reboot",
        ];
        with_the_demo(|home| runbooks_do_what_they_print(home, &names))?;
        note_worst()
    }

    #[test]
    fn the_runbooks_that_make_a_cluster_of_their_own_do_what_they_print() -> Result<()> {
        let home = DocsLab::build(1)?;
        let programs = Programs::find()?;
        home.install_program(0, &grpcurl()?, "grpcurl")?;
        home.install_program(0, &programs.server, "plasmavmc-server")?;
        home.install_program(0, &programs.guard, "plasmavmc-guard")?;
        home.run_script(0, &format!("cd '{}'; pwd >/root/.directory", checkout().display()))?;
        let names = ["10-disk-slow-or-full", "lost-majority", "two-hosts-and-a-witness"];
        runbooks_do_what_they_print(&home, &names)?;
        note_worst()?;
        home.until_no_processes(0, ENDS_TIMEOUT)
    }
}
