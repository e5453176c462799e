//! The commands of this source tree: `cargo xtask <command>`.
//!
//! They set up, check, test and demonstrate the project in one place, so that people, scripts and the CI all run the
//! same thing. This crate must never depend on another crate of the workspace, because it has to build when they do
//! not. No process that it starts may outlive it.

#![forbid(unsafe_code)]

mod build;
mod catalog;
mod checkout;
mod deadline;
mod demo;
#[cfg(test)]
mod documented;
mod files;
mod guest;
mod licences;
mod manual;
mod needs;
mod next_version;
mod nextest;
mod package;
mod prove;
mod release;
mod remote;
mod root;
mod setup;
mod site;
mod step;
mod test;
mod tidy;
mod verify;
mod web;

use std::ffi::OsString;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

use crate::checkout::{Checkout, Profile};
use crate::test::Tier;

#[derive(Parser)]
#[command(
    name = "cargo xtask",
    bin_name = "cargo xtask",
    about = "The commands of the PlasmaVMC tree",
    long_about = "The commands of the PlasmaVMC tree. Every one can be run from a fresh clone: what a command \
                  needs and does not find, it installs first (see `setup`).",
    after_help = "Start here:\n  \
                  cargo xtask demo    three hosts on this machine, and a VM that survives the loss of its host\n  \
                  cargo xtask check   while you work: lints, and the tests that start no cluster\n  \
                  cargo xtask test    the tests, with clusters and power cuts\n  \
                  cargo xtask extras  the rest of the CI: lints, and the tests with Debian, Ceph or a browser\n  \
                  cargo xtask prove   after a larger change: tortures, simulations, slow tests, benchmarks\n\n\
                  Exit status: 0 done, 1 failed, 2 wrong usage. check, test and extras end with that of nextest: \
                  100 if a test failed, 4 if no test has the name."
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Show a cluster on this machine that runs a VM
    #[command(
        long_about = "Builds the programs and starts three hosts on this machine: servers on loopback addresses, each in a \
                      directory of its own under target/demo. It creates a real VM, and then kills all that runs on the \
                      VM's host at once, as a power cut would: the VM starts on another one within seconds. Then the \
                      host is back, and the cluster stays up until Ctrl-C, for you to try it. Nothing remains \
                      afterwards: no server, no guard, no QEMU, no file."
    )]
    Demo {
        /// Do the same and exit: status 0 only if every step succeeded
        #[arg(long)]
        check: bool,
    },
    /// Build the programs of a host into target/debug, also the one for backups, which `demo` does not wait for
    Build,
    /// Run `verify`, and all tests that start no cluster
    Check,
    /// Run the unit tests, and a system test for each promise and each main path
    #[command(
        long_about = "Runs all tests but those of `extras` and those in a module `slow`. It installs what is missing, \
                      and needs root or sudo. The last lines are the summary of the test runner, cargo-nextest, which \
                      ends tests that hang and never retries one."
    )]
    Test {
        /// Run only the tests whose names contain one of these, also slow ones and those of `extras`. Examples:
        /// agent_gate, cluster::failover, cluster/guests/agent_gate.rs
        #[arg(value_name = "NAME")]
        names: Vec<String>,
    },
    /// Run what the CI runs besides `test`: `verify`, and the tests that need the package, Debian, Ceph or a browser
    Extras,
    /// Run tortures, simulations, slow tests and benchmarks, and check their bars; the last line is one JSON object
    #[command(
        after_help = "A kind consists of cases, and tests/proofs.toml has the command and the bars of each. A bar is a \
                      limit that fails the case if it is missed. A result is saved when its case ends. A case that has \
                      passed on the same code is not run again, so an interrupted command goes on where it was. A case \
                      gets a new seed each time, except that one which has failed keeps its seed until it passes.\n\n\
                      The JSON object has `commit`, `dirty`, `build`, and the counts `passed` and `failed`. The keys of a \
                      single case stand beside them; several cases stand under their names. Each case also has `reasons`, \
                      why it failed, and `missed_goals`, which do not fail it. The exit status is 0 only if no selected \
                      case has failed in its latest run.\n\n\
                      Examples:\n  cargo xtask prove --for 30m\n  cargo xtask prove --status\n  \
                      cargo xtask prove store failpoints --record\n  cargo xtask prove speed --release"
    )]
    Prove(prove::Options),
    /// Check without changing a file: format, clippy, tidy, licences and sources of dependencies, the web page, the manual
    Verify,
    /// Format and build the web page, after a change in clients/web/page or of the API
    Web,
    /// Build the manual from docs/ and runbooks/ into target/manual, and check its links
    Manual,
    /// Check the rules of this tree that no compiler knows
    #[command(long_about = "Checks the rules of this tree that no compiler knows:\n  \
                      layers     which crate may depend on which (ARCHITECTURE.md)\n  \
                      purity     no I/O, clock, randomness or hash order in plasmavmc-core and plasmavmc-types\n  \
                      sizes      files have 800 lines at most, functions 70\n  \
                      leftovers  no unfinished marks, debug macros or ignored tests")]
    Tidy,
    /// Compare with a peer on this machine; the last line is one JSON object
    #[command(
        after_help = "`cargo xtask bench help` lists the kinds, and `cargo xtask bench disk --help` the options of one."
    )]
    Bench(ForwardedCommand),
    /// Break things on purpose and check that nothing was lost; the last line is one JSON object
    #[command(
        after_help = "`cargo xtask torture help` lists the kinds, and `cargo xtask torture kv --help` the options of one."
    )]
    Torture(ForwardedCommand),
    /// Pack what is installed on a host: a Debian package and a tarball, in target/package
    Package {
        /// Pack the build of the tests as it is, in target/debug/package
        #[arg(long)]
        debug: bool,
    },
    /// Make a signed apt repository, with the tarball, checksums and the licences of dependencies
    Release(release::Options),
    /// Install what the other commands need and do not find
    #[command(
        long_about = "Looks for what the other commands need and installs what is missing: Debian packages with apt-get \
                      (through sudo where you are not root), rustfmt and clippy with rustup. cargo-deny, \
                      cargo-nextest, grpcurl, mdBook and Node.js go into target/tools: from conda-forge if you have \
                      micromamba, mamba or conda, and otherwise with pip or cargo. Without conda, install Node.js 26 yourself. \
                      Where it may not install, it names what to install and exits 1."
    )]
    Setup {
        /// Also fetch the peers that `bench` compares with (unpacked into target/tools, never installed)
        #[arg(long)]
        bench: bool,
    },
    /// Play clusters in virtual time; the last line is one JSON object
    #[command(
        after_help = "Examples:\n  cargo xtask sim --seeds 20000\n  cargo xtask sim --seed 7 --trace\n  \
                            cargo xtask sim --seeds 20000 --break no-guard\n  cargo xtask sim breaks\n  cargo xtask sim plan"
    )]
    Sim(PassthroughArgs),
    /// Play scenario files, or directories of them; the last line is one JSON object
    #[command(after_help = "tests/scenarios/README.md describes the format.\n\nExamples:\n  \
                            cargo xtask scenario tests/scenarios\n  cargo xtask scenario --log MY.scenario")]
    Scenario(PassthroughArgs),
    /// Build a guest for the tests out of Debian packages, or find it cached
    #[command(
        long_about = "Builds a guest under target/guests/KIND out of Debian packages, which are unpacked and never \
                      installed. What is built is cached: the same command then works at once and offline. The last \
                      line is the directory, which has the files `kernel` and `initrd`."
    )]
    GuestImage {
        /// Which one
        kind: guest::GuestKind,
    },
}

/// A kind, and the arguments for the binary that implements it.
#[derive(clap::Args)]
struct ForwardedCommand {
    /// Use an optimised build instead of the build of the tests
    #[arg(long)]
    release: bool,
    /// Which one, and its options, which are passed on untouched
    // A single list, so that `--help` after the kind is passed on to that binary.
    #[arg(value_names = ["KIND", "OPTIONS"], num_args = 1.., required = true)]
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    kind_and_options: Vec<OsString>,
}

/// Arguments that are passed on unchanged.
#[derive(clap::Args)]
struct PassthroughArgs {
    /// Use an optimised build instead of the build of the tests
    #[arg(long)]
    release: bool,
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    options: Vec<OsString>,
}

fn main() -> ExitCode {
    match run(Cli::parse().command) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Result<ExitCode> {
    let checkout = Checkout::find()?;
    let in_lab =
        |name,
         ForwardedCommand {
             release,
             kind_and_options,
         }| remote::run_in_lab(&checkout, Profile::from_release_flag(release), name, &kind_and_options);
    let simulate = |name, PassthroughArgs { release, options }| {
        remote::simulate(&checkout, Profile::from_release_flag(release), name, &options)
    };
    match command {
        Command::Demo { check } => demo::run(&checkout, check),
        Command::Build => {
            let targets = build::Targets::Programs(&build::PRODUCT_BINARIES);
            build::run(&checkout, Profile::Dev, targets).map(|()| ExitCode::SUCCESS)
        }
        Command::Check => test::run(&checkout, Tier::Check, &[]),
        Command::Test { names } => test::run(&checkout, Tier::Test, &names),
        Command::Extras => test::run(&checkout, Tier::Extras, &[]),
        Command::Prove(options) => prove::run(&checkout, &options),
        Command::Verify => verify::run(&checkout),
        Command::Web => web::run(&checkout),
        Command::Manual => manual::run(&checkout),
        Command::Tidy => tidy::run(&checkout),
        Command::Bench(forwarded) => in_lab("bench", forwarded),
        Command::Torture(forwarded) => in_lab("torture", forwarded),
        Command::Package { debug } => package::run(&checkout, Profile::from_release_flag(!debug)),
        Command::Release(options) => release::run(&checkout, &options),
        Command::Setup { bench } => setup::run(&checkout, bench),
        Command::Sim(arguments) => simulate("sim", arguments),
        Command::Scenario(arguments) => simulate("scenario", arguments),
        Command::GuestImage { kind } => guest::run(&checkout, kind),
    }
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind;
    use clap::{CommandFactory, Parser};

    use super::{Cli, Command};

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn options_of_a_bench_are_passed_on_untouched() {
        let cli = Cli::try_parse_from(["xtask", "bench", "--release", "kv", "--quick", "--help", "-n", "64"]).unwrap();
        let Command::Bench(forwarded) = cli.command else {
            panic!("not parsed as bench");
        };
        assert!(forwarded.release);
        assert_eq!(forwarded.kind_and_options, ["kv", "--quick", "--help", "-n", "64"]);
    }

    #[test]
    fn help_before_the_kind_is_ours() {
        for command in ["bench", "torture"] {
            let help = Cli::try_parse_from(["xtask", command, "--help"])
                .err()
                .map(|error| error.kind());
            assert_eq!(help, Some(ErrorKind::DisplayHelp), "{command}");
            let bare = Cli::try_parse_from(["xtask", command]).err().map(|error| error.kind());
            assert_eq!(bare, Some(ErrorKind::MissingRequiredArgument), "{command}");
        }
    }
}
