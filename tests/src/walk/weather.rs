//! Storms and calms, and the time that the product is given.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use plasmavmc_proto::api::Vm;

use super::actions::Action;
use super::world::World;

/// How long the product may take to reach a state, while no fault is in its way.
const PATIENCE: Duration = Duration::from_secs(75);
const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// A walk alone on two processors slows itself down about 5 times, and two walks 12 times.
const OVERLOAD: f64 = 24.0;
/// From here on, the machine is also blamed if hosts lose their leases in a calm.
const BUSY: f64 = 7.0;

/// What a lane is doing, for faults to aim at.
#[derive(Debug, Clone)]
pub struct Activity {
    pub action: Action,
    pub vm_id: String,
    /// The VM's host, and then the others that take part.
    pub hosts: Vec<usize>,
    pub begun: Instant,
}

impl Activity {
    pub fn new(action: Action, vm: &Vm, world: &World<'_>) -> Self {
        let replicas = vm.replication.iter().flat_map(|it| &it.hosts);
        let hosts = [&vm.host].into_iter().chain(replicas.filter(|host| **host != vm.host));
        Self {
            action,
            vm_id: vm.id.clone(),
            hosts: hosts.flat_map(|host| world.cluster.host_index(host)).collect(),
            begun: Instant::now(),
        }
    }
}

#[derive(Debug)]
pub struct Weather(Mutex<State>);

#[derive(Debug)]
struct State {
    end: Instant,
    was_cut_short: bool,
    is_storm: bool,
    /// Counts the storms that may cost a VM, and says whether this is one.
    harmful_storms: u32,
    is_harmful: bool,
    /// Counts the calms.
    calm: u32,
    freezes: usize,
    /// For each lane, the last calm in which it has seen its VM recover.
    recovered: Vec<u32>,
    activities: Vec<Option<Activity>>,
    /// The recent samples of [`Weather::sample_load`].
    loads: VecDeque<(Instant, (f64, f64))>,
}

impl Weather {
    pub fn new(lanes: usize, duration: Duration) -> Self {
        Self(Mutex::new(State {
            end: Instant::now() + duration,
            was_cut_short: false,
            is_storm: false,
            harmful_storms: 0,
            is_harmful: false,
            calm: 1,
            freezes: 0,
            recovered: vec![0; lanes],
            activities: vec![None; lanes],
            loads: VecDeque::new(),
        }))
    }

    pub fn is_over(&self) -> bool {
        self.0.lock().end <= Instant::now()
    }

    pub fn end_now(&self) {
        let mut state = self.0.lock();
        (state.end, state.was_cut_short) = (Instant::now(), true);
    }

    pub fn was_cut_short(&self) -> bool {
        self.0.lock().was_cut_short
    }

    pub fn begin_storm(&self, is_harmful: bool) {
        let mut state = self.0.lock();
        state.is_storm = true;
        state.is_harmful = is_harmful;
        state.harmful_storms += u32::from(is_harmful);
    }

    /// The number of this time without a storm that may cost a VM; none in such a storm.
    pub fn harmless_time(&self) -> Option<u32> {
        let state = self.0.lock();
        (!state.is_storm || !state.is_harmful).then_some(state.harmful_storms)
    }

    /// `freezes`: how often hosts have frozen a VM so far.
    pub fn end_storm(&self, freezes: usize) {
        let mut state = self.0.lock();
        state.freezes = freezes;
        (state.is_storm, state.calm) = (false, state.calm + 1);
    }

    /// The number of this calm; none in a storm.
    pub fn calm(&self) -> Option<u32> {
        let state = self.0.lock();
        (!state.is_storm).then_some(state.calm)
    }

    pub fn set_recovered(&self, lane: usize, calm: u32) {
        self.0.lock().recovered[lane] = calm;
    }

    pub fn have_all_recovered(&self) -> bool {
        let state = self.0.lock();
        state.recovered.iter().all(|calm| *calm >= state.calm)
    }

    pub fn set_activity(&self, lane: usize, activity: Option<Activity>) {
        self.0.lock().activities[lane] = activity;
    }

    pub fn activities(&self) -> Vec<Activity> {
        self.0.lock().activities.iter().flatten().cloned().collect()
    }

    /// Polls until there is a value. Only the time of a calm counts; the error is that of the last attempt.
    pub fn wait<T>(&self, mut poll: impl FnMut() -> Result<T, String>) -> Result<T, String> {
        let mut begun = Instant::now();
        loop {
            let (is_late, was_cut_short) = (begun.elapsed() > PATIENCE, self.was_cut_short());
            let outcome = poll();
            if outcome.is_ok() || is_late || was_cut_short {
                return outcome;
            }
            if self.calm().is_none() {
                begun = Instant::now();
            }
            pause(POLL_INTERVAL.max(begun.elapsed() / 20));
        }
    }

    /// Notes how long the calling thread has run, and has waited for a processor.
    pub fn sample_load(&self) {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        let mut numbers = text.split(' ').map_while(|number| number.parse::<f64>().ok());
        let mut state = self.0.lock();
        state.loads.retain(|(at, _)| at.elapsed() < PATIENCE);
        let sample = numbers.next().zip(numbers.next());
        state.loads.extend(sample.map(|sample| (Instant::now(), sample)));
    }

    /// By what factor other work has lately slowed that thread down.
    pub fn slowdown(&self) -> f64 {
        let state = self.0.lock();
        match state.loads.front().zip(state.loads.back()) {
            Some(((_, first), (_, last))) if last.0 > first.0 => 1.0 + (last.1 - first.1) / (last.0 - first.0),
            _ => 1.0,
        }
    }

    /// That factor, if it is too high to expect answers in time. `freezes`: as for [`Self::end_storm`].
    pub fn overload(&self, freezes: usize) -> Option<f64> {
        let loses_leases = self.calm().is_some() && freezes > self.0.lock().freezes;
        Some(self.slowdown()).filter(|slowdown| *slowdown > if loses_leases { BUSY } else { OVERLOAD })
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the walk has plain threads, which poll other processes and hold faults for a drawn time"
)]
pub fn pause(duration: Duration) {
    std::thread::sleep(duration);
}
