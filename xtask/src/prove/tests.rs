use std::fs::File;
use std::process::Command;

use clap::Parser;
use serde_json::json;

use super::*;

fn options(line: &str) -> Options {
    let words = ["xtask", "prove"].into_iter().chain(line.split_whitespace());
    match crate::Cli::try_parse_from(words).unwrap().command {
        crate::Command::Prove(options) => options,
        _ => panic!("not parsed as prove"),
    }
}

/// A repository without any result.
struct Tree {
    checkout: Checkout,
    _directory: tempfile::TempDir,
}

impl Tree {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (root, target) = (directory.path().join("tree"), directory.path().join("target"));
        std::fs::create_dir_all(target.join("prove")).unwrap();
        let tree = Self {
            checkout: Checkout { root, target },
            _directory: directory,
        };
        tree.write(record::RESULTS_FILE, "{}");
        tree.write(record::TABLES_FILE, include_str!("../../../docs/BENCHMARKS.md"));
        tree.write("runbooks/a.md", "command\n| 1 s |\n");
        tree.commit();
        tree
    }

    fn write(&self, file: &str, text: &str) {
        crate::files::write_file(&self.checkout.root.join(file), text.as_bytes(), 0o644).unwrap();
    }

    fn commit(&self) {
        let commit = "-c user.name=test -c user.email=test -c commit.gpgSign=false commit --no-verify -m test";
        for command in ["init", "add .", commit] {
            assert!(step::succeeds(
                Command::new("git")
                    .current_dir(&self.checkout.root)
                    .args(command.split(' '))
            ));
        }
    }

    fn origin(&self) -> Provenance {
        Provenance::of(&self.checkout.root)
    }

    fn entries(&self, line: &str) -> Vec<Entry> {
        let options = options(line);
        status::load(&self.checkout, &options.selected(), &self.origin(), options.profile()).unwrap()
    }

    fn queue(&self, line: &str) -> Vec<String> {
        let queue = options(line).queue(&self.entries(line));
        queue.iter().map(|entry| entry.case.name.clone()).collect()
    }

    /// Saves a result as a run does, and returns its command.
    fn finish(&self, name: &str, failed: u64) -> String {
        let entry = &self.entries(name)[0];
        let result = serde_json::from_value(json!({ "failed": failed, "duration_s": 7 })).unwrap();
        entry
            .save(&self.checkout, self.origin().annotate(result, Profile::Dev))
            .unwrap();
        entry.command()
    }
}

#[test]
fn names_select_kinds_and_cases_and_only_all_adds_the_long_ones() {
    let selected = |line| Vec::from_iter(options(line).selected().iter().map(|(_, case)| case.name.as_str()));
    assert_eq!(selected("store scale"), ["kv", "corrupt", "follower", "scale"]);
    assert!(selected("").contains(&"kv") && !selected("").contains(&"scale"));
    assert_eq!(selected("--all").len(), catalog::cases().count());
}

#[test]
fn a_run_goes_on_where_it_was_until_the_code_changes() {
    let tree = Tree::new();
    tree.finish("kv", 0);
    tree.finish("corrupt", 1);
    assert_eq!(tree.queue("store"), ["corrupt", "follower"]);
    assert_eq!(tree.queue("kv --again"), ["kv"]);
    assert_eq!(tree.queue("kv --release"), ["kv"]);
    for (file, text) in [
        ("runbooks/a.md", "another command\n| 1 s |\n"),
        ("main.rs", ""),
        ("main.rs", "changed"),
    ] {
        tree.write(file, text);
        assert!(tree.origin().dirty);
        assert_eq!(tree.queue("kv"), ["kv"], "{file}");
        tree.finish("kv", 0);
        tree.commit();
        assert!(tree.queue("kv").is_empty(), "{file}");
    }
}

#[test]
fn a_pass_is_recorded_without_a_new_run_and_the_record_is_no_change_of_the_code() {
    let tree = Tree::new();
    tree.write("main.rs", "");
    tree.finish("kv", 0);
    tree.commit();
    let code = run(&tree.checkout, &options("kv --record")).unwrap();
    assert_eq!(code, ExitCode::SUCCESS);
    assert_eq!(record::read_results(&tree.checkout.root).unwrap()["kv"]["dirty"], false);
    tree.write("runbooks/a.md", "command\n| 2 s |\n");
    tree.write("docs/proofs.json.new", "left by a kill");
    assert!(!tree.origin().dirty);
    tree.commit();
    std::fs::remove_file(tree.checkout.target.join("prove/kv.json")).unwrap();
    assert!(tree.queue("kv").is_empty());
    tree.finish("kv", 1);
    assert_eq!(tree.queue("kv"), ["kv"]);
}

#[test]
fn a_seed_is_new_each_time_except_after_a_failure() {
    let tree = Tree::new();
    let [passed, failed, repeated, next] = [0, 1, 0, 0].map(|failed| tree.finish("kv", failed));
    assert!(
        passed != failed && failed == repeated && repeated != next,
        "{passed}, {failed}, {repeated}, {next}"
    );
}

#[test]
fn a_limited_run_takes_the_failed_the_missing_and_the_oldest_of_what_fits() {
    let tree = Tree::new();
    for (name, failed) in [("api", 0), ("kv", 0), ("confinement", 1)] {
        tree.finish(name, failed);
        tree.write(name, "");
        tree.commit();
    }
    tree.finish("corrupt", 0);
    assert_eq!(
        tree.queue("store api confinement scale --for 5m"),
        ["confinement", "follower", "api", "kv"]
    );
    let table = status::render_table(&tree.entries("store confinement"));
    let rows = table
        .lines()
        .skip(1)
        .map(|row| Vec::from_iter(row.split_whitespace()).join(" "));
    assert_eq!(
        Vec::from_iter(rows),
        [
            "store kv passed 2 7",
            "store corrupt passed 0 7",
            "store follower missing",
            "crash confinement FAILED 1 7"
        ]
    );
}

#[test]
fn an_interrupt_ends_the_case_that_runs_and_is_no_result() {
    let tree = Tree::new();
    let script = format!(
        "#!/bin/sh\n[ $1 = breaks ] && exec echo '{{\"breaks\":1,\"missed\":0}}'\nkill -HUP {}; exec sleep 30",
        std::process::id()
    );
    let simulator = tree.checkout.binary(Profile::Dev, "plasmavmc-sim");
    crate::files::write_file(&simulator, script.as_bytes(), 0o755).unwrap();
    let runner = run::Runner {
        checkout: &tree.checkout,
        profile: Profile::Dev,
        root: RootAccess::Already,
        nextest: None,
        interrupt: Interrupt::install().unwrap(),
        record: false,
    };
    let (begun, mut ended) = (std::time::Instant::now(), Vec::new());
    let result = runner.run_all(
        &mut tree.entries("sim-breaks sim-plan"),
        Duration::MAX,
        |entry, outcome| {
            ended.push((entry.case.name.as_str(), outcome.failed));
            Ok(())
        },
    );
    assert!(result.unwrap_err().to_string().starts_with("interrupted"));
    assert_eq!(ended, [("sim-breaks", 0)]);
    assert!(begun.elapsed() < Duration::from_secs(30));
}

#[test]
fn only_a_new_program_counts_as_a_new_build() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name, second| {
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
        File::create(directory.path().join(name))
            .unwrap()
            .set_modified(time)
            .unwrap();
        Some(time)
    };
    let built = write("plasmavmc-server", 1);
    write("test-binaries.json", 2);
    write(".cargo-lock", 2);
    assert_eq!(last_build_time(directory.path()), built);
    let rebuilt = write("plasmavmc-guard", 3);
    assert_eq!(last_build_time(directory.path()), rebuilt);
}
