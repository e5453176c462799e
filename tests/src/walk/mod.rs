//! The walk: real servers and QEMUs go through random actions and faults, and one model judges what happens.
//!
//! ```text
//!   seed ─▶ world      hosts, pools, timings, kinds of VM
//!           lanes      each drives one VM with the CLI: actions.rs ─▶ lane.rs ─▶ judge.rs
//!           guests     write and flush all the time:    console.rs ─▶ ledger.rs
//!           faults     strike while actions run; those of a VM's disks are in disks.rs
//!
//!   calm ─▶ storm ─▶ all faults end ─▶ every lane sees its VM as it should be ─▶ calm ─▶ ... ─▶ nothing is left
//! ```
//!
//! In a storm an action may fail. In a calm it works, or is refused beforehand for a reason. The data is judged always.
//! In a calm, and in a storm in which disks and links only hesitate, no VM may be frozen or boot, and no host be fenced.
//! A seed fixes the choices, not the timing, so a failure keeps its history and its logs.

mod actions;
mod backup_target;
pub(crate) mod cheap_key;
pub mod console;
mod coverage;
mod disks;
mod faults;
mod judge;
mod lane;
pub mod ledger;
mod record;
mod weather;
mod world;

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::lab::hosts::KEEP_ENV;
use console::Consoles;
use coverage::Coverage;
use disks::Phase;
use lane::Lane;
pub use record::Report;
use record::{Category, Record};
use weather::Weather;
pub use weather::pause;
use world::{Plan, World};

const CONSOLE_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Draws the world, the actions and the faults [default: a new one]
    #[arg(long)]
    pub seed: Option<u64>,
    /// How long to walk, without setting up and cleaning up
    #[arg(long, default_value_t = 4.0)]
    pub minutes: f64,
    /// How many VMs act at once
    #[arg(long, default_value_t = 6)]
    pub vms: usize,
    /// Leave out Ceph, also if the seed draws it
    #[arg(long)]
    pub without_ceph: bool,
    /// Leave out the storms in which disks fail, rot and lose files
    #[arg(long)]
    pub without_disk_faults: bool,
    /// Make only those storms
    #[arg(long, conflicts_with = "without_disk_faults")]
    pub only_disk_faults: bool,
    /// For a machine that does other work: leave out disks and links that hesitate, and do not ask why a VM was frozen
    #[arg(long)]
    pub without_hesitation: bool,
    /// End at the first finding
    #[arg(long)]
    pub fail_fast: bool,
    /// Counts the pairs that have met, over several walks. Those that have not are preferred. When all have, it begins anew
    #[arg(long, value_name = "FILE")]
    pub coverage: Option<PathBuf>,
}

/// What the threads of a walk share.
struct Walk<'a> {
    options: &'a Options,
    world: &'a World<'a>,
    weather: Weather,
    consoles: Consoles,
    coverage: Coverage,
    record: &'a Record,
    /// By ID, the VMs that a fault of disks has aimed at.
    phases: Mutex<HashMap<String, Phase>>,
}

pub fn run(options: &Options) -> Result<Report> {
    let seed = options.seed.unwrap_or_else(|| rand::random::<u32>().into());
    let mut random = StdRng::seed_from_u64(seed);
    let plan = Plan::draw(&mut random, options);
    eprintln!("walk with seed {seed}: {plan}");
    let record = Record::new(seed);
    record.count(|report| report.world = plan.to_string());
    let cluster = world::build(plan)?;
    let outcome = cluster.lab().run_with(async || {
        let world = World::start(&cluster, plan, &record).await?;
        let walk = Walk {
            weather: Weather::new(options.vms, Duration::from_secs_f64(options.minutes * 60.0)),
            consoles: Consoles::new(world.runtime_directories()),
            coverage: Coverage::load(options.coverage.clone())?,
            record: &record,
            phases: Mutex::default(),
            world: &world,
            options,
        };
        let begun = Instant::now();
        // The threads of the walk block on the runtime, to which this one belongs.
        tokio::task::block_in_place(|| walk.run(&mut random));
        let walked = begun.elapsed();
        // A walk that was cut short has VMs in any state.
        if !walk.weather.was_cut_short() {
            tokio::task::block_in_place(|| walk.check_nothing_is_left());
            tokio::task::block_in_place(|| backup_target::check(&walk));
        }
        world.check_logs();
        anyhow::Ok((walked, walk.coverage.save()?))
    });
    if outcome.is_err() || record.findings() > 0 || std::env::var_os(KEEP_ENV).is_some() {
        record.keep(cluster.lab().directory())?;
    }
    let (walked, pairs) = outcome?;
    Ok(record.into_report(walked, pairs))
}

impl Walk<'_> {
    /// Returns when the time is over, all faults have ended, and each lane has deleted its VMs.
    fn run(&self, random: &mut StdRng) {
        let mut next_random = || StdRng::seed_from_u64(random.random());
        std::thread::scope(|scope| {
            let faults_random = next_random();
            let mut threads = vec![scope.spawn(|| faults::direct(self, faults_random))];
            for index in 0..self.options.vms {
                let lane = Lane::new(self, index, next_random());
                threads.push(scope.spawn(|| lane.run()));
            }
            let (mut reported, mut findings) = (Instant::now(), 0);
            while !threads.is_empty() {
                for thread in threads.extract_if(.., |thread| thread.is_finished()) {
                    if thread.join().is_err() {
                        self.give_up("a thread of the walk has panicked");
                    }
                }
                self.consoles.read();
                self.weather.sample_load();
                if std::mem::replace(&mut findings, self.record.findings()) < findings {
                    // Now, in case the walk is interrupted. An error is reported when it ends.
                    let _ = self.record.keep(self.world.cluster.lab().directory());
                    if self.options.fail_fast {
                        self.weather.end_now();
                    }
                }
                if reported.elapsed() > Duration::from_secs(30) {
                    reported = Instant::now();
                    self.record.print_progress(self.weather.slowdown());
                }
                pause(CONSOLE_INTERVAL);
            }
        });
    }

    /// Ends a walk whose lab is no longer in a known state.
    fn give_up(&self, why: &str) {
        self.record.report(Category::Crash, "", why);
        self.weather.end_now();
    }

    fn phase(&self, vm_id: &str) -> Phase {
        self.phases.lock().get(vm_id).copied().unwrap_or(Phase::Healed)
    }

    fn check_nothing_is_left(&self) {
        if let Err(error) = self
            .phases
            .lock()
            .keys()
            .try_for_each(|id| self.world.remove_aside_files(id))
        {
            self.report(Category::Crash, "", &format!("{error:#}"));
        }
        if let Err(left) = self.weather.wait(|| self.world.check_empty()) {
            self.report(Category::Leftover, "", &format!("after all VMs were deleted: {left}"));
        }
    }

    /// With short timings, the load of the walk is enough for a host to lose its lease.
    fn judges_harm(&self) -> bool {
        !self.options.without_hesitation && !self.world.has_short_timings
    }

    /// A late answer on an overloaded machine is not held against the product.
    fn report(&self, category: Category, vm: &str, text: &str) {
        match self.weather.overload(self.world.freezes()) {
            Some(load) if category.may_be_late() => self.record.excuse(vm, text, load),
            _ => self.record.report(category, vm, text),
        }
    }
}
