//! What the measurements of a drill mean, and what a person can do about them.

use std::ops::RangeInclusive;
use std::time::Duration;

use plasmavmc_types::Verdict::{Bad, Good, Skipped, Warning};
use plasmavmc_types::{Finding, HostInfo, OperationError, Reason, Verdict};

use super::guest::Boot;
use crate::failover::protection::{Voter, has_quorum};
use crate::problem::{Cause, Kind, Problem};
use crate::replicas::join_with_and;

/// An SSD needs up to 5 ms, and a hard disk about 15.
const SLOW_FLUSH: Duration = Duration::from_millis(30);
const UNUSABLE_FLUSH: Duration = Duration::from_millis(250);
/// Each flush of a VM with a replica waits for it.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(20);
/// A bad cable makes a link fall back to 100 Mbit/s.
const SLOW_LINK_MBIT: u64 = 110;
const ETHERNET_MTU: u32 = 1500;
const MAX_CLOCK_OFFSET_MS: u64 = 1000;
/// What a failover may take beyond the time that the cluster waits for a silent host.
const FAILOVER_MARGIN: Duration = Duration::from_secs(10);
const MAX_PROBLEMS: usize = 8;
pub const REPORT_IT: &str =
    "Check the drives and the memory of the hosts. If they are sound, this is a bug: send us a report";

pub fn seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

fn milliseconds(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1000.0)
}

fn warning_if(is_poor: bool) -> Verdict {
    if is_poor { Warning } else { Good }
}

pub fn quorum(voters: &[Voter]) -> Finding {
    let offline = Vec::from_iter(voters.iter().filter(|it| !it.is_online).map(|it| it.name.clone()));
    let (all, online) = (voters.len(), voters.len() - offline.len());
    let text = format!("{online} of {all} voters are online");
    if !offline.is_empty() {
        let remedy = format!("Bring {} back", join_with_and(&offline));
        Bad.of("quorum", text).with_remedy(remedy)
    } else if has_quorum(all, all.saturating_sub(1)) {
        Good.of("quorum", format!("{text}, so a host may fail"))
    } else {
        let finding = Warning.of("quorum", format!("{text}, so no VM can fail over"));
        finding.with_remedy("Failover needs three hosts, or two and a witness")
    }
}

/// Except those that have a check of their own.
pub fn problems<'a>(all: impl IntoIterator<Item = (&'a String, &'a Problem)>) -> Vec<Finding> {
    let is_own =
        |key: &str, it: &Problem| key.starts_with("ports/") && !key.ends_with("shortage") || it.text.contains("KVM");
    let all = all
        .into_iter()
        .filter(|(key, it)| it.kind == Kind::NeedsPerson && !is_own(key, it));
    let mut found = Vec::from_iter(all.map(|(_, it)| Warning.of("known problem", &it.text).with_remedy(&it.remedy)));
    if found.len() > MAX_PROBLEMS + 1 {
        let more = format!(
            "the status of the cluster lists {} more",
            found.split_off(MAX_PROBLEMS).len()
        );
        found.push(Warning.of("known problem", more));
    }
    found
}

pub fn kvm(host: &str, facts: &HostInfo) -> Finding {
    let check = format!("{host}: KVM");
    if facts.accelerator.starts_with("kvm") {
        return Good.of(check, "VMs use the virtualization of the processor");
    }
    let why = facts.kvm_problem.as_deref().unwrap_or("the host is set to emulate");
    let finding = Warning.of(check, format!("VMs are emulated, and very slow: {why}"));
    finding.with_remedy("Switch on VT-x or AMD-V in the firmware, and leave the accelerator in server.toml on auto")
}

/// `times`: of each write of 4 KiB with its flush.
pub fn pool(check: String, times: Result<Vec<Duration>, String>) -> Finding {
    let mut times = match times {
        Ok(times) => times,
        Err(why) => {
            return Bad
                .of(check, why)
                .with_remedy("Check its drive or its server, its mount and its free space");
        }
    };
    times.sort();
    let (Some(&median), Some(&worst)) = (times.get(times.len() / 2), times.last()) else {
        return Skipped.of(check, "not measured");
    };
    let verdict = match median {
        _ if median >= UNUSABLE_FLUSH => Bad,
        _ => warning_if(median >= SLOW_FLUSH),
    };
    let slow = if verdict == Good { "" } else { "slow: " };
    let text = format!(
        "{slow}a flush takes {}, at worst {}",
        milliseconds(median),
        milliseconds(worst)
    );
    let finding = verdict.of(check, text);
    finding.with_remedy("Guests wait for each flush. Put the pool on an SSD, best one with power-loss protection")
}

/// What a host has measured towards another.
#[derive(Debug, Clone, Copy)]
pub struct Link {
    pub round_trip: Duration,
    /// `None` towards a witness, which gets no data of VMs.
    pub bytes_per_s: Option<u64>,
}

/// The size of IP packets on a link.
#[derive(Debug, Clone, Copy)]
pub struct PacketSizes {
    /// What both hosts believe.
    pub mtu: u32,
    /// The largest that arrives.
    pub passing: u32,
}

pub fn link(check: String, link: Result<Link, String>, sizes: Option<PacketSizes>) -> Finding {
    if let Some(PacketSizes { mtu, passing }) = sizes.filter(|it| it.passing < it.mtu) {
        let text = format!("the MTU is {mtu}, but packets of more than {passing} bytes are lost");
        let remedy =
            format!("Raise the MTU of the switch or tunnel between them, or set that of the hosts to {passing}");
        return Bad.of(check, text).with_remedy(remedy);
    }
    let link = match link {
        Ok(link) => link,
        Err(why) => {
            return Bad
                .of(check, why)
                .with_remedy("Check that host, the cables and the firewalls");
        }
    };
    let (mbit, mtu) = (link.bytes_per_s.map(|it| it / 125_000), sizes.map(|it| it.mtu));
    let mut figures = vec![format!("round trip {}", milliseconds(link.round_trip))];
    figures.extend(mbit.map(|mbit| format!("{mbit} Mbit/s")));
    figures.extend(mtu.map(|mtu| format!("MTU {mtu}")));
    let remedy = match mbit {
        None => "",
        _ if mtu.is_some_and(|mtu| mtu < ETHERNET_MTU) => {
            "The MTU is small. Set it to 1500, or else to the same value on all hosts: private networks depend on that"
        }
        Some(..SLOW_LINK_MBIT) => "Replicas and migrations are slow. Check the cable, and the speed of the ports",
        _ if link.round_trip >= SLOW_ROUND_TRIP => "Each flush of a VM waits for its replica. Put the hosts in one LAN",
        _ => "",
    };
    warning_if(!remedy.is_empty())
        .of(check, figures.join(", "))
        .with_remedy(remedy)
}

/// `offsets`: how far the clocks of other hosts are ahead, in milliseconds.
pub fn clock(host: &str, offsets: &[(String, i64)]) -> Option<Finding> {
    let (other, offset_ms) = offsets.iter().max_by_key(|(_, ms)| ms.unsigned_abs())?;
    let (ms, side) = (
        offset_ms.unsigned_abs(),
        if *offset_ms > 0 { "behind" } else { "ahead of" },
    );
    let finding = warning_if(ms > MAX_CLOCK_OFFSET_MS).of(format!("{host}: clock"), format!("{ms} ms {side} {other}"));
    Some(finding.with_remedy("Install chrony on the hosts. Failover does not need it, but backup plans and logins do"))
}

/// A VM of the drill did not get ready. Lack of room is no fault of the hardware.
pub fn obstacle(check: String, problem: &Problem) -> Finding {
    let verdict = match problem.cause {
        Cause::NoHostFits | Cause::NoSpace | Cause::NoReplicaHost | Cause::NoFailoverTarget => Skipped,
        Cause::NotEligible => Warning,
        _ => Bad,
    };
    verdict.of(check, &problem.text).with_remedy(match verdict {
        Skipped => "Make room for a VM with 64 MiB and for its replica, and repeat the drill",
        _ => &problem.remedy,
    })
}

/// The cluster has refused a step, or has failed at it.
pub fn error(check: &str, error: OperationError) -> Finding {
    let lacks_room = [
        Reason::NoHost,
        Reason::NoHostFits,
        Reason::NoSpace,
        Reason::DiskFull,
        Reason::PoolNotFound,
    ];
    let verdict = match () {
        () if lacks_room.iter().any(|it| error.is(*it)) => Skipped,
        // The other hosts may be full, or have other processors.
        () if error.is(Reason::NotMigratable) => Warning,
        () => Bad,
    };
    verdict.of(check, error.message)
}

/// Compares the disk on which a guest has booted with the writes that it may end with. `success` describes the step.
pub fn disk(check: &str, boot: &Boot, expected: RangeInclusive<u32>, success: String) -> Finding {
    let text = match (&boot.failure, boot.found) {
        (Some(failure), _) => format!("the guest reports: {failure}"),
        (None, None) => "the guest has not said what it found on its disk".to_owned(),
        (None, Some(found)) if expected.contains(&found) => return Good.of(check, success),
        (None, Some(found)) if found < *expected.start() => {
            format!("{} flushed writes are lost", expected.start() - found)
        }
        (None, Some(found)) => format!("the disk has {} writes that came later", found - expected.end()),
    };
    Bad.of(check, text).with_remedy(REPORT_IT)
}

/// `pause`: from the last flushed write before the cut to the first one after it.
pub fn failover(host: &str, pause: Duration, failover_after: Duration) -> Finding {
    let (pause_text, waited) = (seconds(pause), seconds(failover_after));
    let text =
        format!("the VM wrote again after {pause_text}, on {host}; the cluster waits {waited} for a silent host");
    let finding = warning_if(pause > failover_after + FAILOVER_MARGIN).of("failover", text);
    finding.with_remedy("The events show which step was slow. VMs with a higher priority start first")
}

pub fn kept_writes(check: String, (checked, lost): (usize, usize)) -> Finding {
    if lost == 0 {
        return Good.of(
            check,
            format!("it has kept the last {checked} writes that it had flushed"),
        );
    }
    let text = format!("its disk lies: it has lost {lost} of the last {checked} writes that it had flushed");
    Bad.of(check, text).with_remedy(
        "If all hosts lose their power at once, VMs lose data. Replace the drive with one that has power-loss \
         protection, or switch off its write cache. Also look for mount options such as nobarrier or sync=disabled",
    )
}
