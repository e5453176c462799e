//! Describes external events in the words of scenarios.

use plasmavmc_types::{Timings, VmId};

use super::ExternalEvent;
use crate::ids;
use crate::world::World;
use crate::world::voters::site_of;

impl ExternalEvent {
    /// Whether it is a client's call, which gets an answer.
    pub fn is_client_call(&self) -> bool {
        matches!(
            self,
            ExternalEvent::Create(_)
                | ExternalEvent::Ha(..)
                | ExternalEvent::Pin(..)
                | ExternalEvent::Mode(..)
                | ExternalEvent::Depart(..)
                | ExternalEvent::DrainLive(_)
                | ExternalEvent::DepartLive(_)
                | ExternalEvent::RemoveDeadHost(_)
                | ExternalEvent::Timings(_)
                | ExternalEvent::Operation(..)
                | ExternalEvent::Delete(..)
                | ExternalEvent::Migrate(..)
                | ExternalEvent::Cancel(_)
                | ExternalEvent::Recover(..)
                | ExternalEvent::Disks(..)
        )
    }
}

impl World {
    pub fn describe_event(&self, event: &ExternalEvent) -> String {
        let vm = |number: &u64| self.vm_name(vm_id(*number));
        let host = |site: &usize| self.sites[*site].name.clone();
        let forced = |is_forced: bool| either(is_forced, " force", "");
        match event {
            ExternalEvent::PowerOff(site) => format!("power-off {}", host(site)),
            ExternalEvent::PowerOn(site, _) => format!("power-on {}", host(site)),
            ExternalEvent::KillServer(site) => format!("kill-server {}", host(site)),
            ExternalEvent::StartServer(site) => format!("start-server {}", host(site)),
            ExternalEvent::KillGuard(site) => format!("kill-guard {}", host(site)),
            ExternalEvent::BreakGuard(site, on) => {
                format!("{} {}", either(*on, "break-guard", "mend-guard"), host(site))
            }
            ExternalEvent::BlockGuard(site, ms) => format!("hold-guard {} {ms} ms", host(site)),
            ExternalEvent::Suspend(site) => format!("suspend {}", host(site)),
            ExternalEvent::Wake(site) => format!("wake {}", host(site)),
            ExternalEvent::Pause(site) => format!("pause {}", host(site)),
            ExternalEvent::Resume(site) => format!("resume {}", host(site)),
            ExternalEvent::Isolate(site) => format!("cut {}", host(site)),
            ExternalEvent::Reconnect(site) => format!("join {}", host(site)),
            ExternalEvent::CutOneWay(from, to) => format!("cut-one-way {} {}", host(from), host(to)),
            ExternalEvent::RestoreLink(from, to) => format!("mend {} {}", host(from), host(to)),
            ExternalEvent::CutAll => "cut-all".to_owned(),
            ExternalEvent::RestoreAllLinks => "mend-all".to_owned(),
            ExternalEvent::SlowStore(site, ms) => format!("slow-store {} {ms} ms", host(site)),
            ExternalEvent::Lag(site, ms) => format!("lag {} {ms} ms", host(site)),
            ExternalEvent::ReadOnly(site, on) => format!("{} {}", either(*on, "read-only", "writable"), host(site)),
            ExternalEvent::StallDisk(site, on) => format!("{} {}", either(*on, "stall-disk", "free-disk"), host(site)),
            ExternalEvent::Suspect(site, on) => format!("{} {}", either(*on, "suspect", "trust"), host(site)),
            ExternalEvent::Voters(members) => {
                let names: Vec<String> = members.iter().map(|member| host(&site_of(*member))).collect();
                format!("voters {}", names.join(" "))
            }
            ExternalEvent::ForceLeader(site) => format!("lead {}", host(site)),
            ExternalEvent::Reseed(site) => format!("reseed {}", host(site)),
            ExternalEvent::CopyDisk(site) => format!("copy-disk {}", host(site)),
            ExternalEvent::Replay(site) => format!("replay {}", host(site)),
            ExternalEvent::RollBackDisk(site) => format!("set-back {}", host(site)),
            ExternalEvent::Create(number) => format!("create {}", vm(number)),
            ExternalEvent::Operation(number, kind) => format!("{kind} {}{}", vm(number), forced(kind.is_forced())),
            ExternalEvent::Delete(number, force) => format!("delete {}{}", vm(number), forced(*force)),
            ExternalEvent::Ha(number, policy) => format!("ha {} {policy:?}", vm(number)).to_lowercase(),
            ExternalEvent::Pin(number, sites) => {
                let names: Vec<String> = sites.iter().map(host).collect();
                format!("pin {} {}", vm(number), names.join(" "))
            }
            ExternalEvent::Mode(site, mode) => format!("{mode:?} {}", host(site)).to_lowercase(),
            ExternalEvent::DrainLive(site) => format!("drain {} live", host(site)),
            ExternalEvent::DepartLive(site) => format!("depart {} live", host(site)),
            ExternalEvent::Depart(site, leaving) => format!("depart {} {leaving:?}", host(site)).to_lowercase(),
            ExternalEvent::GuestDies(number) => format!("guest-dies {}", vm(number)),
            ExternalEvent::GuestPowersOff(number) => format!("guest-powers-off {}", vm(number)),
            ExternalEvent::GuestHalts(number) => format!("guest-halts {}", vm(number)),
            ExternalEvent::AgentSilent(number, true) => format!("silence-agent {}", vm(number)),
            ExternalEvent::AgentSilent(number, false) => format!("hear-agent {}", vm(number)),
            ExternalEvent::MonitorSilent(number, true) => format!("silence-monitor {}", vm(number)),
            ExternalEvent::MonitorSilent(number, false) => format!("hear-monitor {}", vm(number)),
            ExternalEvent::Migrate(number, site) => format!("migrate {} {}", vm(number), host(site)),
            ExternalEvent::Cancel(number) => format!("cancel {}", vm(number)),
            ExternalEvent::PoolsFull(site, on) => format!("{} {}", either(*on, "fill", "empty"), host(site)),
            ExternalEvent::LaunchFails(number, site, true) => format!("broken {} {}", vm(number), host(site)),
            ExternalEvent::LaunchFails(number, site, false) => format!("mended {} {}", vm(number), host(site)),
            ExternalEvent::RemoveDeadHost(site) => format!("take-out {}", host(site)),
            ExternalEvent::Timings(timings) => describe_timings(timings),
            ExternalEvent::Storage(site, fault) => format!("{} {}", fault.name(), host(site)),
            ExternalEvent::Recover(number, site) => format!("recover {} {}", vm(number), host(site)),
            ExternalEvent::Disks(number, request) => format!("{} {}", request.name(), vm(number)),
            ExternalEvent::Heal => "heal".to_owned(),
        }
    }
}

/// The word for a fault that begins, or the one for its end.
fn either<'a>(is_on: bool, on: &'a str, off: &'a str) -> &'a str {
    if is_on { on } else { off }
}

fn describe_timings(timings: &Timings) -> String {
    let seconds = |ms: u64| format!("{}.{}s", ms / 1000, ms % 1000 / 100);
    let [heartbeat, freeze, failover] =
        [timings.heartbeat_ms, timings.freeze_after_ms, timings.failover_after_ms].map(seconds);
    format!("timings heartbeat={heartbeat} freeze={freeze} failover={failover}")
}

fn vm_id(number: u64) -> VmId {
    ids::vm(number)
}
