//! Parses scenarios. `tests/scenarios/README.md` describes the format.

use plasmavmc_types::{
    AgentPolicy, DeparturePolicy, HaPolicy, HostMode, OperationKind, RestartPolicy, Timings, TimingsFields,
};

use crate::setup::{Delays, DiskSetup, HostSetup, SimSetup, VmSetup};
use crate::world::external::ExternalEvent;
use crate::world::replicas::{DiskRequest, StorageFault};

/// A line that cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct ScenarioParseError {
    pub line: usize,
    pub problem: String,
}

/// The next expected entry of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpectedLine {
    pub from_ms: u64,
    pub to_ms: u64,
    pub text: String,
}

#[derive(Debug, Clone)]
pub struct Scenario {
    pub setup: SimSetup,
    pub events: Vec<(u64, ExternalEvent)>,
    /// The log before this time is not compared.
    pub from_ms: u64,
    pub end_ms: u64,
    pub expected: Vec<ExpectedLine>,
    /// The text up to the line after which the log starts. It is kept when a log is written.
    pub head: String,
}

type ParseResult<T> = Result<T, String>;

pub fn parse(text: &str) -> Result<Scenario, ScenarioParseError> {
    let mut parser = ScenarioParser::default();
    for (index, line) in text.lines().enumerate() {
        let result = parser.parse_line(line);
        result.map_err(|problem| ScenarioParseError {
            line: index + 1,
            problem,
        })?;
    }
    parser
        .into_scenario()
        .map_err(|problem| ScenarioParseError { line: 0, problem })
}

#[derive(Debug)]
struct ScenarioParser {
    hosts: Vec<HostSetup>,
    vms: Vec<VmSetup>,
    timings: Timings,
    delays: Delays,
    seed: u64,
    events: Vec<(u64, ExternalEvent)>,
    from_ms: Option<u64>,
    end_ms: u64,
    expected: Vec<ExpectedLine>,
    in_expect_section: bool,
    head: String,
}

impl Default for ScenarioParser {
    fn default() -> Self {
        Self {
            hosts: Vec::new(),
            vms: Vec::new(),
            timings: Timings::default(),
            delays: Delays::fixed(),
            seed: 1,
            events: Vec::new(),
            from_ms: None,
            end_ms: 30_000,
            expected: Vec::new(),
            in_expect_section: false,
            head: String::new(),
        }
    }
}

impl ScenarioParser {
    fn parse_line(&mut self, line: &str) -> ParseResult<()> {
        if !self.in_expect_section {
            self.head.push_str(line);
            self.head.push('\n');
        }
        let words: Vec<&str> = line.split('#').next().unwrap_or("").split_whitespace().collect();
        let Some((first, rest)) = words.split_first() else {
            return Ok(());
        };
        if self.in_expect_section {
            return self.parse_expected_line(line);
        }
        match *first {
            "hosts" => self.hosts.extend(rest.iter().map(|name| HostSetup::new(name))),
            "witness" => {
                let name = rest.first().ok_or("a witness has a name")?;
                self.hosts.push(HostSetup {
                    witness: true,
                    ..HostSetup::new(name)
                });
            }
            "clone" => {
                let [name, "of", of] = rest else {
                    return Err("clone NAME of HOST".to_owned());
                };
                let clone_of = Some(self.host_index(of)?);
                self.hosts.push(HostSetup {
                    clone_of,
                    voter: false,
                    ..HostSetup::new(name)
                });
            }
            "host" => self.parse_host_options(rest)?,
            "vm" => self.add_vm(rest)?,
            "timings" => self.timings = self.timings(rest)?,
            "seed" => {
                self.seed = parse_number(rest.first().copied().unwrap_or(""))?;
                self.delays = Delays::random();
            }
            "from" => self.from_ms = Some(parse_time_ms(rest.first().copied().unwrap_or(""))?),
            "end" => self.end_ms = parse_time_ms(rest.first().copied().unwrap_or(""))?,
            "at" => {
                let (at, command) = rest.split_first().ok_or("at TIME COMMAND")?;
                let (at_ms, what) = (parse_time_ms(at)?, self.parse_event(command)?);
                self.events.push((at_ms, what));
            }
            "expect" => self.in_expect_section = true,
            other => return Err(format!("{other} is no word of a scenario")),
        }
        Ok(())
    }

    fn parse_expected_line(&mut self, line: &str) -> ParseResult<()> {
        let line = line.trim();
        let (when, text) = line.split_once(' ').ok_or("TIME-TIME TEXT")?;
        let (from, to) = when.split_once('-').unwrap_or((when, when));
        self.expected.push(ExpectedLine {
            from_ms: parse_time_ms(from)?,
            to_ms: parse_time_ms(to)?,
            text: text.trim().to_owned(),
        });
        Ok(())
    }

    fn host_index(&self, name: &str) -> ParseResult<usize> {
        let found = self.hosts.iter().position(|host| host.name == name);
        found.ok_or_else(|| format!("there is no host {name}"))
    }

    fn vm_number(&self, name: &str) -> ParseResult<u64> {
        let found = self.vms.iter().position(|vm| vm.name == name);
        found
            .map(|index| index as u64 + 1)
            .ok_or_else(|| format!("there is no VM {name}"))
    }

    fn parse_host_options(&mut self, words: &[&str]) -> ParseResult<()> {
        let (name, rest) = words.split_first().ok_or("host NAME KEY=VALUE")?;
        let index = self.host_index(name)?;
        for word in rest {
            let (key, value) = word.split_once('=').ok_or("KEY=VALUE")?;
            let host = &mut self.hosts[index];
            match key {
                "memory" => host.memory_mb = parse_number(value)?,
                "pool" => host.shared_pool = value == "shared",
                "rate" => host.rate_ppm = parse_number(value)?,
                "clock" => host.wall_skew_ms = parse_time_ms(value)?,
                other => return Err(format!("a host has no {other}")),
            }
        }
        Ok(())
    }

    fn add_vm(&mut self, words: &[&str]) -> ParseResult<()> {
        let (name, rest) = words.split_first().ok_or("vm NAME KEY=VALUE")?;
        let mut vm = VmSetup::new(name);
        vm.created_ms = 2500;
        let mut is_created = true;
        for word in rest {
            let (key, value) = word.split_once('=').ok_or("KEY=VALUE")?;
            match key {
                "memory" => vm.memory_mb = parse_number(value)?,
                "priority" => {
                    vm.priority = u8::try_from(parse_number(value)?).map_err(|_| "a priority is at most 255")?
                }
                "disks" => vm.disks = parse_disk_setup(value)?,
                "ha" => vm.ha = parse_ha_policy(value)?,
                "agent" => vm.agent = parse_agent_policy(value)?,
                "on" => vm.only_on = value.split(',').map(str::to_owned).collect(),
                "apart" => {
                    vm.apart_from = value
                        .split(',')
                        .map(|name| self.vm_number(name))
                        .collect::<ParseResult<_>>()?
                }
                "together" => {
                    vm.together_with = value
                        .split(',')
                        .map(|name| self.vm_number(name))
                        .collect::<ParseResult<_>>()?
                }
                "rather-on" => vm.prefer_on = value.split(',').map(str::to_owned).collect(),
                "rather-apart" => {
                    vm.prefer_apart_from = value
                        .split(',')
                        .map(|name| self.vm_number(name))
                        .collect::<ParseResult<_>>()?;
                }
                "after" => vm.after = Some(self.vm_number(value)?),
                "restart" if value == "never" => vm.restart = RestartPolicy::Never,
                "restart" => {
                    let tries = u32::try_from(parse_number(value)?).map_err(|_| "too many tries")?;
                    vm.restart = RestartPolicy::OnCrash { tries, window_s: 600 };
                }
                "created" if value == "no" => is_created = false,
                "created" => vm.created_ms = parse_time_ms(value)?,
                other => return Err(format!("a VM has no {other}")),
            }
        }
        let created_ms = vm.created_ms;
        self.vms.push(vm);
        if is_created {
            self.events
                .push((created_ms, ExternalEvent::Create(self.vms.len() as u64)));
        }
        Ok(())
    }

    /// Timings that are not given keep their initial values.
    fn timings(&self, words: &[&str]) -> ParseResult<Timings> {
        let mut fields: TimingsFields = *self.timings;
        for word in words {
            let (key, value) = word.split_once('=').ok_or("KEY=VALUE")?;
            match key {
                "heartbeat" => fields.heartbeat_ms = parse_time_ms(value)?,
                "freeze" => fields.freeze_after_ms = parse_time_ms(value)?,
                "failover" => fields.failover_after_ms = parse_time_ms(value)?,
                other => return Err(format!("there is no timing {other}")),
            }
        }
        Timings::new(fields).map_err(|invalid| invalid.to_string())
    }

    fn parse_event(&self, words: &[&str]) -> ParseResult<ExternalEvent> {
        let host = |name: &&str| self.host_index(name);
        Ok(match words {
            ["cut", name] => ExternalEvent::Isolate(host(name)?),
            ["join", name] => ExternalEvent::Reconnect(host(name)?),
            ["cut-one-way", from, to] => ExternalEvent::CutOneWay(host(from)?, host(to)?),
            ["mend", from, to] => ExternalEvent::RestoreLink(host(from)?, host(to)?),
            ["cut-all"] => ExternalEvent::CutAll,
            ["mend-all"] => ExternalEvent::RestoreAllLinks,
            ["power-off", name] => ExternalEvent::PowerOff(host(name)?),
            ["power-on", name] => ExternalEvent::PowerOn(host(name)?, 2000),
            ["power-on", name, after] => ExternalEvent::PowerOn(host(name)?, parse_time_ms(after)?),
            ["kill-server", name] => ExternalEvent::KillServer(host(name)?),
            ["start-server", name] => ExternalEvent::StartServer(host(name)?),
            ["kill-guard", name] => ExternalEvent::KillGuard(host(name)?),
            ["break-guard", name] => ExternalEvent::BreakGuard(host(name)?, true),
            ["mend-guard", name] => ExternalEvent::BreakGuard(host(name)?, false),
            ["hold-guard", name, time_of_it] => ExternalEvent::BlockGuard(host(name)?, parse_time_ms(time_of_it)?),
            ["suspend", name] => ExternalEvent::Suspend(host(name)?),
            ["wake", name] => ExternalEvent::Wake(host(name)?),
            ["pause", name] if self.host_index(name).is_ok() => ExternalEvent::Pause(host(name)?),
            ["resume", name] if self.host_index(name).is_ok() => ExternalEvent::Resume(host(name)?),
            ["slow-store", name, by] => ExternalEvent::SlowStore(host(name)?, parse_time_ms(by)?),
            ["lag", name, by] => ExternalEvent::Lag(host(name)?, parse_time_ms(by)?),
            ["read-only", name] => ExternalEvent::ReadOnly(host(name)?, true),
            ["writable", name] => ExternalEvent::ReadOnly(host(name)?, false),
            ["stall-disk", name] => ExternalEvent::StallDisk(host(name)?, true),
            ["free-disk", name] => ExternalEvent::StallDisk(host(name)?, false),
            ["lead", name] => ExternalEvent::ForceLeader(host(name)?),
            ["reseed", name] => ExternalEvent::Reseed(host(name)?),
            ["copy-disk", name] => ExternalEvent::CopyDisk(host(name)?),
            ["set-back", name] => ExternalEvent::RollBackDisk(host(name)?),
            ["take-out", name] => ExternalEvent::RemoveDeadHost(host(name)?),
            ["drain", name] => ExternalEvent::Mode(host(name)?, HostMode::Draining),
            ["drain", name, "live"] => ExternalEvent::DrainLive(host(name)?),
            ["depart", name, "live"] => ExternalEvent::DepartLive(host(name)?),
            ["maintenance", name] => ExternalEvent::Mode(host(name)?, HostMode::Maintenance),
            ["active", name] => ExternalEvent::Mode(host(name)?, HostMode::Active),
            ["depart", name] => ExternalEvent::Depart(host(name)?, DeparturePolicy::Move),
            ["depart", name, "stay"] => ExternalEvent::Depart(host(name)?, DeparturePolicy::Stay),
            [word @ ("fill" | "empty"), name] => ExternalEvent::PoolsFull(host(name)?, *word == "fill"),
            ["timings", changed @ ..] => ExternalEvent::Timings(self.timings(changed)?),
            [word, on] if let Some(fault) = StorageFault::from_name(word) => ExternalEvent::Storage(host(on)?, fault),
            ["heal"] => ExternalEvent::Heal,
            _ => self.parse_vm_event(words)?,
        })
    }

    fn parse_vm_event(&self, words: &[&str]) -> ParseResult<ExternalEvent> {
        let host = |name: &&str| self.host_index(name);
        let vm = |name: &&str| self.vm_number(name);
        let force = words.last() == Some(&"force");
        Ok(match words {
            ["create", name] => ExternalEvent::Create(vm(name)?),
            ["start", name] => ExternalEvent::Operation(vm(name)?, OperationKind::Start),
            ["stop", name, ..] => ExternalEvent::Operation(vm(name)?, OperationKind::Stop { force }),
            ["reboot", name] => ExternalEvent::Operation(vm(name)?, OperationKind::Reboot),
            ["reset", name] => ExternalEvent::Operation(vm(name)?, OperationKind::Reset),
            ["restart", name, ..] => ExternalEvent::Operation(vm(name)?, OperationKind::Restart { force }),
            ["pause", name] => ExternalEvent::Operation(vm(name)?, OperationKind::Pause),
            ["resume", name] => ExternalEvent::Operation(vm(name)?, OperationKind::Resume),
            ["delete", name, ..] => ExternalEvent::Delete(vm(name)?, force),
            ["ha", name, policy] => ExternalEvent::Ha(vm(name)?, parse_ha_policy(policy)?),
            ["pin", name, on @ ..] => ExternalEvent::Pin(vm(name)?, on.iter().map(host).collect::<ParseResult<_>>()?),
            ["guest-dies", name] => ExternalEvent::GuestDies(vm(name)?),
            ["guest-powers-off", name] => ExternalEvent::GuestPowersOff(vm(name)?),
            ["guest-halts", name] => ExternalEvent::GuestHalts(vm(name)?),
            ["silence-agent", name] => ExternalEvent::AgentSilent(vm(name)?, true),
            ["hear-agent", name] => ExternalEvent::AgentSilent(vm(name)?, false),
            ["silence-monitor", name] => ExternalEvent::MonitorSilent(vm(name)?, true),
            ["hear-monitor", name] => ExternalEvent::MonitorSilent(vm(name)?, false),
            ["migrate", name, to] => ExternalEvent::Migrate(vm(name)?, host(to)?),
            ["cancel", name] => ExternalEvent::Cancel(vm(name)?),
            [is @ ("broken" | "mended"), name, on] => ExternalEvent::LaunchFails(vm(name)?, host(on)?, *is == "broken"),
            ["recover", name, from] => ExternalEvent::Recover(vm(name)?, host(from)?),
            [word, name] if let Some(asked) = DiskRequest::from_name(word) => ExternalEvent::Disks(vm(name)?, asked),
            other => return Err(format!("{} is no command", other.join(" "))),
        })
    }

    fn into_scenario(self) -> ParseResult<Scenario> {
        if self.hosts.is_empty() {
            return Err("there are no hosts".to_owned());
        }
        let is_early = |(_, what): &&(u64, ExternalEvent)| !matches!(what, ExternalEvent::Create(_));
        let first = self.events.iter().filter(is_early).map(|(at_ms, _)| *at_ms).min();
        Ok(Scenario {
            setup: SimSetup {
                seed: self.seed,
                hosts: self.hosts,
                vms: self.vms,
                timings: self.timings,
                delays: self.delays,
                breaks: crate::breaks::BreakSet::default(),
                heal_at_ms: self.end_ms,
                converge_timeout_ms: 0,
                interrupt_percent: 0,
                guests_idle_from_ms: u64::MAX,
                guards_hang: false,
                has_disk_operations: self.events.iter().any(|(_, it)| matches!(it, ExternalEvent::Disks(..))),
            },
            from_ms: self.from_ms.or(first).unwrap_or(0),
            events: self.events,
            end_ms: self.end_ms,
            expected: self.expected,
            head: self.head,
        })
    }
}

fn parse_number(text: &str) -> ParseResult<u64> {
    text.parse().map_err(|_| format!("{text:?} is no number"))
}

/// `5s`, `1.5s`, `300ms`; a number without a unit means seconds.
fn parse_time_ms(text: &str) -> ParseResult<u64> {
    if let Some(ms) = text.strip_suffix("ms") {
        return parse_number(ms);
    }
    let text = text.strip_suffix('s').unwrap_or(text);
    let (whole, part) = text.split_once('.').unwrap_or((text, "0"));
    let part = format!("{part:0<3}");
    Ok(parse_number(whole)? * 1000 + parse_number(part.get(..3).unwrap_or("0"))?)
}

fn parse_disk_setup(text: &str) -> ParseResult<DiskSetup> {
    match text {
        "none" => Ok(DiskSetup::None),
        "shared" => Ok(DiskSetup::Shared),
        "ceph" => Ok(DiskSetup::Ceph),
        "nfs" => Ok(DiskSetup::Nfs),
        "local" => Ok(DiskSetup::Local),
        "replicated" => Ok(DiskSetup::Replicated),
        other => Err(format!(
            "disks are none, shared, ceph, nfs, local or replicated, not {other}"
        )),
    }
}

fn parse_agent_policy(text: &str) -> ParseResult<AgentPolicy> {
    match text {
        "required" => Ok(AgentPolicy::Required),
        "optional" => Ok(AgentPolicy::Optional),
        "none" => Ok(AgentPolicy::None),
        other => Err(format!("an agent is required, optional or none, not {other}")),
    }
}

fn parse_ha_policy(text: &str) -> ParseResult<HaPolicy> {
    match text {
        "auto" => Ok(HaPolicy::Auto),
        "on" => Ok(HaPolicy::On),
        "off" => Ok(HaPolicy::Off),
        other => Err(format!("ha is auto, on or off, not {other}")),
    }
}
