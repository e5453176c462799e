//! `plasmavmc-sim`: simulates clusters in virtual time, from seeds or from files.

#![forbid(unsafe_code)]

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use plasmavmc_sim::breaks::Break;
use plasmavmc_sim::{run, scale, scenario};

#[derive(Parser)]
#[command(about = "Plays PlasmaVMC clusters in virtual time and checks what must never happen")]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Simulate many seeds; the last line is one JSON object
    Run {
        #[arg(long, default_value_t = 1000)]
        seeds: u64,
        /// The first seed
        #[arg(long, default_value_t = 1)]
        from: u64,
        /// Disable a rule, and see whether the checker detects it
        #[arg(long = "break", value_name = "NAME")]
        breaks: Option<String>,
        /// Simulate only this seed
        #[arg(long)]
        seed: Option<u64>,
        /// Print every event of the simulation
        #[arg(long, requires = "seed")]
        trace: bool,
        /// Simulate 200 seeds
        #[arg(long)]
        quick: bool,
    },
    /// Disable each rule in turn, and print which check detected it
    Breaks {
        /// The maximum number of seeds for each rule
        #[arg(long, default_value_t = 20_000)]
        seeds: u64,
    },
    /// Measure how long the controller takes to plan when a twentieth of all hosts fails at once, by cluster size
    Plan {
        /// Hosts in the largest cluster, with twenty VMs each
        #[arg(long, default_value_t = 1000)]
        hosts: u32,
    },
    /// Measure the leader of a large cluster while a host fails, and then a zone
    Leader {
        /// With twenty VMs each
        #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(10..))]
        hosts: u32,
    },
    /// Run scenario files, or directories of them
    Scenario {
        #[arg(required = true)]
        paths: Vec<PathBuf>,
        /// Print the log, even if it is as expected
        #[arg(long)]
        log: bool,
        /// Write the actual log into the files as the expected one; check it afterwards
        #[arg(long)]
        write: bool,
    },
}

fn main() -> ExitCode {
    let passed = match Args::parse().command {
        Command::Run {
            seeds,
            from,
            breaks,
            seed,
            trace,
            quick,
        } => {
            let broken = match breaks.as_deref().map(|word| (word, Break::named(word))) {
                Some((word, None)) => {
                    let names: Vec<&str> = Break::ALL.iter().map(|it| it.word()).collect();
                    eprintln!("there is no break {word}; there are: {}", names.join(", "));
                    return ExitCode::FAILURE;
                }
                Some((_, broken)) => broken,
                None => None,
            };
            match seed {
                Some(seed) => run::run_seed(seed, broken, trace),
                None => run::run_seeds(from, if quick { 200 } else { seeds }, broken),
            }
        }
        Command::Breaks { seeds } => run::check_all_breaks(seeds),
        Command::Plan { hosts } => scale::print_cost_table(hosts),
        Command::Leader { hosts } => scale::leader::simulate(hosts)
            .inspect(|report| println!("{}", serde_json::json!(report)))
            .inspect_err(|error| eprintln!("error: {error}"))
            .is_ok_and(|report| report.false_fences == 0),
        Command::Scenario { paths, log, write } => scenario::run_all(&paths, log, write),
    };
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
