//! Turns the output of the guest's health script into findings.

use std::collections::BTreeMap;
use std::fmt;

const REPAIR_HINT: &str = "a repair of the guest fixes this";

/// A component that is needed to control a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum GuestComponent {
    /// The virtio port of the agent, opened by a program in the guest.
    Port,
    /// The agent answers.
    Agent,
    /// The agent is installed as a package, so that it gets updates.
    Package,
    /// The agent starts with the guest.
    Service,
    /// The guest can shut down when it is asked to.
    Shutdown,
    /// systemd has no failed units, and knows its current files.
    Systemd,
}

impl fmt::Display for GuestComponent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            GuestComponent::Port => "port",
            GuestComponent::Agent => "agent",
            GuestComponent::Package => "package",
            GuestComponent::Service => "service",
            GuestComponent::Shutdown => "shutdown",
            GuestComponent::Systemd => "systemd",
        })
    }
}

/// What is wrong, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestProblem {
    pub problem: String,
    pub remedy: String,
}

impl GuestProblem {
    fn new(problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            problem: problem.into(),
            remedy: remedy.into(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ComponentHealth {
    Healthy,
    /// Cannot be determined, for this reason.
    Unknown(GuestProblem),
    Broken(GuestProblem),
}

/// A repair through the agent: a call of `systemctl`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestRepair {
    pub arguments: Vec<String>,
    pub message: String,
}

/// The findings about all parts of a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestHealthReport {
    /// Changes with every boot. Empty if the guest did not say it.
    pub boot_id: String,
    pub findings: BTreeMap<GuestComponent, ComponentHealth>,
    pub(super) repairs: Vec<GuestRepair>,
}

impl GuestHealthReport {
    fn new(boot_id: &str, findings: [ComponentHealth; 6], repairs: Vec<GuestRepair>) -> Self {
        let parts = [
            GuestComponent::Port,
            GuestComponent::Agent,
            GuestComponent::Package,
            GuestComponent::Service,
            GuestComponent::Shutdown,
            GuestComponent::Systemd,
        ];
        Self {
            boot_id: boot_id.to_owned(),
            findings: parts.into_iter().zip(findings).collect(),
            repairs,
        }
    }

    /// What is wrong with a part, if it is broken.
    pub fn problem(&self, component: GuestComponent) -> Option<&GuestProblem> {
        match self.findings.get(&component) {
            Some(ComponentHealth::Broken(problem)) => Some(problem),
            _ => None,
        }
    }

    /// Whether the agent has answered.
    pub fn agent_responded(&self) -> bool {
        self.findings.get(&GuestComponent::Agent) == Some(&ComponentHealth::Healthy)
    }
}

/// Why an agent does not respond, as far as the host can see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnresponsiveReason {
    /// The guest does not execute.
    Paused,
    /// No program in the guest has opened the port.
    PortClosed,
    /// A program has opened the port, and does not answer.
    Hung,
    /// It executes another command.
    Busy,
}

pub fn describe_unresponsive(reason: UnresponsiveReason) -> GuestProblem {
    let log_in = "log in to the guest with SSH or on its console, and run";
    match reason {
        UnresponsiveReason::Paused => GuestProblem::new("the guest is not running", "the state of the VM shows why"),
        UnresponsiveReason::PortClosed => GuestProblem::new(
            "no process in the guest has opened the guest agent port",
            format!(
                "wait if the guest is still booting. Otherwise {log_in} 'systemctl start qemu-guest-agent'; if there \
                 is no such service, install the package qemu-guest-agent"
            ),
        ),
        UnresponsiveReason::Hung => GuestProblem::new(
            "the guest agent has opened its port but is not responding",
            format!("{log_in} 'systemctl restart qemu-guest-agent'. If the whole guest hangs, reset the VM"),
        ),
        UnresponsiveReason::Busy => {
            GuestProblem::new("the guest agent is busy with another command", "try again in a moment")
        }
    }
}

/// Only the port can be judged without the agent.
pub fn unresponsive_report(reason: UnresponsiveReason) -> GuestHealthReport {
    let problem = describe_unresponsive(reason);
    let unknown = || ComponentHealth::Unknown(GuestProblem::new("cannot be checked without the guest agent", ""));
    let port = match reason {
        UnresponsiveReason::Hung | UnresponsiveReason::Busy => ComponentHealth::Healthy,
        UnresponsiveReason::PortClosed => ComponentHealth::Broken(problem.clone()),
        UnresponsiveReason::Paused => unknown(),
    };
    let agent = match reason {
        UnresponsiveReason::PortClosed => GuestProblem::new("not responding", ""),
        UnresponsiveReason::Paused | UnresponsiveReason::Hung | UnresponsiveReason::Busy => problem,
    };
    let agent = ComponentHealth::Broken(agent);
    GuestHealthReport::new(
        "",
        [port, agent, unknown(), unknown(), unknown(), unknown()],
        Vec::new(),
    )
}

/// The agent answers, but does not run programs.
pub fn exec_blocked_report(can_shut_down: bool) -> GuestHealthReport {
    let unknown = GuestProblem::new(
        "the guest agent is not allowed to run programs (the default on Red Hat-based systems)",
        "to allow it, edit /etc/sysconfig/qemu-ga in the guest: add guest-exec and guest-exec-status to --allow-rpcs, \
         or remove them from BLACKLIST_RPC. Then run 'systemctl restart qemu-guest-agent' there",
    );
    partial_report(&unknown, can_shut_down)
}

/// The agent answers, but the script did not finish.
pub fn script_failed_report(why: &str, can_shut_down: bool) -> GuestHealthReport {
    partial_report(&GuestProblem::new(why, "try again in a moment"), can_shut_down)
}

fn partial_report(unknown: &GuestProblem, can_shut_down: bool) -> GuestHealthReport {
    let unknown = || ComponentHealth::Unknown(unknown.clone());
    let shutdown = match can_shut_down {
        true => ComponentHealth::Healthy,
        false => ComponentHealth::Broken(shutdown_blocked_problem()),
    };
    let findings = [
        ComponentHealth::Healthy,
        ComponentHealth::Healthy,
        unknown(),
        unknown(),
        shutdown,
        unknown(),
    ];
    GuestHealthReport::new("", findings, Vec::new())
}

pub fn shutdown_blocked_problem() -> GuestProblem {
    GuestProblem::new(
        "the guest agent configuration blocks guest-shutdown",
        "allow guest-shutdown in the agent configuration, /etc/qemu/qemu-ga.conf or \
         /etc/sysconfig/qemu-ga in the guest. Then run 'systemctl restart qemu-guest-agent' there",
    )
}

/// The output of the script.
#[derive(Debug, Default)]
pub struct GuestScriptOutput {
    values: BTreeMap<String, String>,
    failed_units: Vec<String>,
}

impl GuestScriptOutput {
    pub fn parse(output: &[u8]) -> Self {
        /// Longer than any name of a unit.
        const MAX_VALUE_CHARS: usize = 256;
        let mut report = Self::default();
        for line in String::from_utf8_lossy(output).lines() {
            let Some((name, value)) = line.split_once('=') else {
                continue;
            };
            let value: String = value
                .trim()
                .chars()
                .filter(|c| !c.is_control())
                .take(MAX_VALUE_CHARS)
                .collect();
            match name {
                // Sanitized, because users paste a command with this name into a shell.
                "failed" => {
                    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:@".contains(c);
                    report.failed_units.push(value.replace(|c| !is_plain(c), "_"));
                }
                _ => drop(report.values.insert(name.to_owned(), value)),
            }
        }
        report
    }

    pub fn get(&self, name: &str) -> &str {
        self.values.get(name).map_or("", String::as_str)
    }
}

/// Evaluates the health of a guest whose agent can run programs.
pub fn evaluate_health(report: &GuestScriptOutput, can_shut_down: bool) -> GuestHealthReport {
    let mut repairs = Vec::new();
    let findings = [
        ComponentHealth::Healthy,
        ComponentHealth::Healthy,
        check_agent_package(report),
        check_agent_service(report, &mut repairs),
        check_shutdown(report, can_shut_down, &mut repairs),
        check_systemd(report, &mut repairs),
    ];
    GuestHealthReport::new(report.get("boot_id"), findings, repairs)
}

fn check_agent_package(report: &GuestScriptOutput) -> ComponentHealth {
    match report.get("package") {
        "yes" => ComponentHealth::Healthy,
        "no" => ComponentHealth::Broken(GuestProblem::new(
            "the package qemu-guest-agent is not installed, so the running agent gets no updates",
            "install it in the guest, for example with 'apt install qemu-guest-agent'",
        )),
        _ => ComponentHealth::Unknown(GuestProblem::new(
            "cannot list the packages of this guest with dpkg, rpm, pacman or apk",
            "",
        )),
    }
}

fn health_without_systemd() -> ComponentHealth {
    ComponentHealth::Unknown(GuestProblem::new("this check requires systemd in the guest", ""))
}

fn systemctl_repair(verb: &str, unit: &str, message: String) -> GuestRepair {
    let arguments = [verb, unit].into_iter().filter(|word| !word.is_empty());
    GuestRepair {
        arguments: arguments.map(str::to_owned).collect(),
        message,
    }
}

fn check_agent_service(report: &GuestScriptOutput, repairs: &mut Vec<GuestRepair>) -> ComponentHealth {
    if report.get("init") != "systemd" {
        return health_without_systemd();
    }
    let service = report.get("service");
    let (word, verb) = match report.get("enabled") {
        "masked" | "masked-runtime" => ("masked", "unmask"),
        "disabled" => ("disabled", "enable"),
        "" => {
            let why = format!("systemd did not report whether {service} starts at boot");
            return ComponentHealth::Unknown(GuestProblem::new(why, ""));
        }
        _ if report.get("running").is_empty() => {
            return ComponentHealth::Broken(GuestProblem::new(
                "the running agent was not started by its service, so it might not start at the next boot",
                "stop this agent in the guest and run 'systemctl start qemu-guest-agent'",
            ));
        }
        _ => return ComponentHealth::Healthy,
    };
    let message = format!("{service} is no longer {word}");
    repairs.push(systemctl_repair(verb, service, message));
    ComponentHealth::Broken(GuestProblem::new(
        format!("service {service} is {word}, so the agent will not start at the next boot"),
        REPAIR_HINT,
    ))
}

fn check_shutdown(report: &GuestScriptOutput, can_shut_down: bool, repairs: &mut Vec<GuestRepair>) -> ComponentHealth {
    if !can_shut_down {
        return ComponentHealth::Broken(shutdown_blocked_problem());
    }
    if report.get("shutdown") == "no" {
        return ComponentHealth::Broken(GuestProblem::new(
            "/sbin/shutdown, which the agent calls, was not found in the guest",
            "install it in the guest, for example with 'apt install systemd-sysv'",
        ));
    }
    if report.get("shutdown") == "unsure" {
        return ComponentHealth::Unknown(GuestProblem::new(
            "/sbin/shutdown was not found in the guest, and only newer agents use /sbin/poweroff instead",
            "",
        ));
    }
    if report.get("poweroff").starts_with("masked") {
        let message = "poweroff.target is no longer masked".to_owned();
        repairs.push(systemctl_repair("unmask", "poweroff.target", message));
        return ComponentHealth::Broken(GuestProblem::new(
            "poweroff.target is masked, so the guest cannot shut down",
            REPAIR_HINT,
        ));
    }
    ComponentHealth::Healthy
}

fn check_systemd(report: &GuestScriptOutput, repairs: &mut Vec<GuestRepair>) -> ComponentHealth {
    if report.get("init") != "systemd" {
        return health_without_systemd();
    }
    let needs_reload = report.get("reload") == "yes";
    if needs_reload {
        let message = "systemd reloaded its unit files".to_owned();
        repairs.push(systemctl_repair("daemon-reload", "", message));
    }
    match (report.failed_units.first(), needs_reload) {
        (Some(first), _) => ComponentHealth::Broken(GuestProblem::new(
            format!("failed units: {}", report.failed_units.join(", ")),
            format!("run 'systemctl status {first}' in the guest to see why"),
        )),
        (None, true) => ComponentHealth::Broken(GuestProblem::new(
            "unit files have changed since systemd loaded them",
            REPAIR_HINT,
        )),
        (None, false) => ComponentHealth::Healthy,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "boot_id=7f3c\npackage=yes\nshutdown=yes\ninit=systemd\nrunning=qemu-guest-agent.service\n\
                        service=qemu-guest-agent.service\nenabled=static\npoweroff=disabled\n";

    fn judged(output: &str, can_shut_down: bool) -> GuestHealthReport {
        evaluate_health(&GuestScriptOutput::parse(output.as_bytes()), can_shut_down)
    }

    fn broken(health: &GuestHealthReport) -> Vec<GuestComponent> {
        let parts = health.findings.keys().copied();
        parts.filter(|component| health.problem(*component).is_some()).collect()
    }

    #[test]
    fn each_broken_part_is_named_with_its_repair() {
        let good = judged(GOOD, true);
        assert!(
            good.findings
                .values()
                .all(|finding| *finding == ComponentHealth::Healthy),
            "{good:?}"
        );
        assert_eq!((good.boot_id.as_str(), good.repairs.len()), ("7f3c", 0));

        let table = [
            ("package=no", GuestComponent::Package, "not installed", ""),
            (
                "enabled=masked",
                GuestComponent::Service,
                "masked",
                "unmask qemu-guest-agent.service",
            ),
            (
                "enabled=disabled",
                GuestComponent::Service,
                "disabled",
                "enable qemu-guest-agent.service",
            ),
            ("running=", GuestComponent::Service, "not started by its service", ""),
            ("shutdown=no", GuestComponent::Shutdown, "/sbin/shutdown", ""),
            (
                "poweroff=masked",
                GuestComponent::Shutdown,
                "masked",
                "unmask poweroff.target",
            ),
            ("reload=yes", GuestComponent::Systemd, "have changed", "daemon-reload"),
            ("failed=nginx.service", GuestComponent::Systemd, "nginx.service", ""),
        ];
        for (line, component, problem, repair) in table {
            // The last line with a name counts.
            let found = judged(&format!("{GOOD}{line}\n"), true);
            assert_eq!(broken(&found), [component], "{line}");
            let trouble = found.problem(component).unwrap();
            assert!(trouble.problem.contains(problem), "{line}: {trouble:?}");
            assert!(!trouble.remedy.is_empty(), "{line}");
            let repairs: Vec<String> = found.repairs.iter().map(|repair| repair.arguments.join(" ")).collect();
            assert_eq!(repairs.join(";"), repair, "{line}");
        }
        assert_eq!(broken(&judged(GOOD, false)), [GuestComponent::Shutdown]);
    }

    #[test]
    fn what_a_guest_does_not_say_is_unknown_and_not_broken() {
        for output in [
            "",
            "garbage\n\u{fffd}=\n",
            "boot_id=1\npackage=\nshutdown=yes\n",
            "init=systemd\n",
        ] {
            let found = judged(output, true);
            assert_eq!(broken(&found), [], "{output}");
            assert!(
                matches!(found.findings[&GuestComponent::Service], ComponentHealth::Unknown(_)),
                "{output}"
            );
        }
    }

    #[test]
    fn a_silent_agent_is_told_from_one_that_may_not_run_programs() {
        let check = |found: GuestHealthReport, expected: &[GuestComponent]| {
            assert_eq!(broken(&found), expected, "{found:?}");
            assert!(
                matches!(found.findings[&GuestComponent::Package], ComponentHealth::Unknown(_)),
                "{found:?}"
            );
        };
        check(
            unresponsive_report(UnresponsiveReason::PortClosed),
            &[GuestComponent::Port, GuestComponent::Agent],
        );
        check(unresponsive_report(UnresponsiveReason::Hung), &[GuestComponent::Agent]);
        check(unresponsive_report(UnresponsiveReason::Busy), &[GuestComponent::Agent]);
        check(
            unresponsive_report(UnresponsiveReason::Paused),
            &[GuestComponent::Agent],
        );
        check(exec_blocked_report(true), &[]);
        check(exec_blocked_report(false), &[GuestComponent::Shutdown]);
        let hangs = describe_unresponsive(UnresponsiveReason::Hung);
        assert!(hangs.remedy.contains("reset the VM"), "{hangs:?}");
    }

    #[test]
    fn the_name_of_a_unit_cannot_add_a_command_to_the_advice() {
        let report = GuestScriptOutput::parse(b"init=systemd\nfailed=a;reboot $(id).service\n");
        let found = format!("{:?}", check_systemd(&report, &mut Vec::new()));
        assert!(found.contains("systemctl status a_reboot___id_.service"), "{found}");
    }
}
