//! Makes findings of what a guest says about itself.

use std::collections::BTreeMap;
use std::fmt;

/// What it takes to control a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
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

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Part::Port => "port",
            Part::Agent => "agent",
            Part::Package => "package",
            Part::Service => "service",
            Part::Shutdown => "shutdown",
            Part::Systemd => "systemd",
        })
    }
}

/// What is wrong, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trouble {
    pub problem: String,
    pub remedy: String,
}

impl Trouble {
    fn new(problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            problem: problem.into(),
            remedy: remedy.into(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding {
    Fine,
    /// Nobody can tell, for this reason.
    Unknown(Trouble),
    Broken(Trouble),
}

/// A repair through the agent: a call of `systemctl`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repair {
    pub arguments: Vec<String>,
    pub sentence: String,
}

/// The findings about all parts of a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    /// Changes with every boot. Empty if the guest did not say it.
    pub boot_id: String,
    pub findings: BTreeMap<Part, Finding>,
    pub(super) repairs: Vec<Repair>,
}

impl Health {
    fn of(boot_id: &str, findings: [Finding; 6], repairs: Vec<Repair>) -> Self {
        let parts = [
            Part::Port,
            Part::Agent,
            Part::Package,
            Part::Service,
            Part::Shutdown,
            Part::Systemd,
        ];
        Self {
            boot_id: boot_id.to_owned(),
            findings: parts.into_iter().zip(findings).collect(),
            repairs,
        }
    }

    /// What is wrong with a part, if it is broken.
    pub fn broken(&self, part: Part) -> Option<&Trouble> {
        match self.findings.get(&part) {
            Some(Finding::Broken(trouble)) => Some(trouble),
            _ => None,
        }
    }

    /// Whether the agent has answered.
    pub fn is_answer(&self) -> bool {
        self.findings.get(&Part::Agent) == Some(&Finding::Fine)
    }
}

/// Why an agent is silent, as far as it shows from outside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Silence {
    /// The guest does not execute.
    Paused,
    /// No program in the guest has opened the port.
    NotThere,
    /// A program has opened the port, and does not answer.
    Hangs,
    /// It executes another command.
    Busy,
}

pub fn trouble_of(vm: &str, silence: Silence) -> Trouble {
    let log_in = format!("log in with 'plasmavmc vm ssh {vm}' or 'plasmavmc vm console {vm}', and run");
    match silence {
        Silence::Paused => Trouble::new(
            "the guest is not running",
            format!("'plasmavmc vm explain {vm}' shows why"),
        ),
        Silence::NotThere => Trouble::new(
            "no process in the guest has opened the guest agent port",
            format!(
                "wait if the guest is still booting. Otherwise {log_in} 'systemctl start qemu-guest-agent'; if there \
                 is no such service, install the package qemu-guest-agent"
            ),
        ),
        Silence::Hangs => Trouble::new(
            "the guest agent has opened its port but is not responding",
            format!(
                "{log_in} 'systemctl restart qemu-guest-agent'. If the whole guest hangs, 'plasmavmc vm reset {vm}' \
                 restarts it"
            ),
        ),
        Silence::Busy => Trouble::new(
            "the guest agent is busy with another command",
            format!("try again in a moment; 'plasmavmc guest doctor {vm}' shows the command"),
        ),
    }
}

/// Only the port can be judged without the agent.
pub fn silent(vm: &str, silence: Silence) -> Health {
    let trouble = trouble_of(vm, silence);
    let unknown = || Finding::Unknown(Trouble::new("cannot be checked without the guest agent", ""));
    let port = match silence {
        Silence::Hangs | Silence::Busy => Finding::Fine,
        Silence::NotThere => Finding::Broken(trouble.clone()),
        Silence::Paused => unknown(),
    };
    let agent = match silence {
        Silence::NotThere => Trouble::new("not responding", ""),
        Silence::Paused | Silence::Hangs | Silence::Busy => trouble,
    };
    let agent = Finding::Broken(agent);
    Health::of(
        "",
        [port, agent, unknown(), unknown(), unknown(), unknown()],
        Vec::new(),
    )
}

/// The agent answers, but does not run programs.
pub fn closed(can_shut_down: bool) -> Health {
    let unknown = Trouble::new(
        "the guest agent is not allowed to run programs (the default on Red Hat-based systems)",
        "to allow it, edit /etc/sysconfig/qemu-ga in the guest: add guest-exec and guest-exec-status to --allow-rpcs, \
         or remove them from BLACKLIST_RPC. Then run 'systemctl restart qemu-guest-agent' there",
    );
    partly(&unknown, can_shut_down)
}

/// The agent answers, but the script did not come to its end.
pub fn unclear(why: &str, can_shut_down: bool) -> Health {
    partly(&Trouble::new(why, "try again in a moment"), can_shut_down)
}

fn partly(unknown: &Trouble, can_shut_down: bool) -> Health {
    let unknown = || Finding::Unknown(unknown.clone());
    let shutdown = match can_shut_down {
        true => Finding::Fine,
        false => Finding::Broken(shutdown_is_blocked()),
    };
    let findings = [Finding::Fine, Finding::Fine, unknown(), unknown(), shutdown, unknown()];
    Health::of("", findings, Vec::new())
}

pub fn shutdown_is_blocked() -> Trouble {
    Trouble::new(
        "the guest agent configuration blocks guest-shutdown",
        "allow guest-shutdown in the agent configuration, /etc/qemu/qemu-ga.conf or \
         /etc/sysconfig/qemu-ga in the guest. Then run 'systemctl restart qemu-guest-agent' there",
    )
}

/// The output of the script.
#[derive(Debug, Default)]
pub struct Said {
    values: BTreeMap<String, String>,
    failed_units: Vec<String>,
}

impl Said {
    pub fn read(output: &[u8]) -> Self {
        /// Longer than any name of a unit.
        const LONGEST: usize = 256;
        let mut said = Self::default();
        for line in String::from_utf8_lossy(output).lines() {
            let Some((name, value)) = line.split_once('=') else {
                continue;
            };
            let value: String = value.trim().chars().filter(|c| !c.is_control()).take(LONGEST).collect();
            match name {
                // People copy a command with it into a shell.
                "failed" => {
                    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:@".contains(c);
                    said.failed_units.push(value.replace(|c| !is_plain(c), "_"));
                }
                _ => drop(said.values.insert(name.to_owned(), value)),
            }
        }
        said
    }

    pub fn get(&self, name: &str) -> &str {
        self.values.get(name).map_or("", String::as_str)
    }
}

/// Judges a guest whose agent runs programs.
pub fn health(vm: &str, said: &Said, can_shut_down: bool) -> Health {
    let mut repairs = Vec::new();
    let findings = [
        Finding::Fine,
        Finding::Fine,
        package(said),
        service(vm, said, &mut repairs),
        shutdown(vm, said, can_shut_down, &mut repairs),
        systemd(vm, said, &mut repairs),
    ];
    Health::of(said.get("boot_id"), findings, repairs)
}

fn package(said: &Said) -> Finding {
    match said.get("package") {
        "yes" => Finding::Fine,
        "no" => Finding::Broken(Trouble::new(
            "the package qemu-guest-agent is not installed, so the running agent gets no updates",
            "install it in the guest, for example with 'apt install qemu-guest-agent'",
        )),
        _ => Finding::Unknown(Trouble::new(
            "cannot list the packages of this guest with dpkg, rpm, pacman or apk",
            "",
        )),
    }
}

fn no_systemd() -> Finding {
    Finding::Unknown(Trouble::new("this check requires systemd in the guest", ""))
}

fn repaired_by_ensure(vm: &str) -> String {
    format!("'plasmavmc guest ensure {vm}' repairs it")
}

fn systemctl(verb: &str, unit: &str, sentence: String) -> Repair {
    let arguments = [verb, unit].into_iter().filter(|word| !word.is_empty());
    Repair {
        arguments: arguments.map(str::to_owned).collect(),
        sentence,
    }
}

fn service(vm: &str, said: &Said, repairs: &mut Vec<Repair>) -> Finding {
    if said.get("init") != "systemd" {
        return no_systemd();
    }
    let service = said.get("service");
    let (word, verb) = match said.get("enabled") {
        "masked" | "masked-runtime" => ("masked", "unmask"),
        "disabled" => ("disabled", "enable"),
        "" => {
            let why = format!("systemd did not report whether {service} starts at boot");
            return Finding::Unknown(Trouble::new(why, ""));
        }
        _ if said.get("running").is_empty() => {
            return Finding::Broken(Trouble::new(
                "the running agent was not started by its service, so it might not start at the \
                 next boot",
                "stop this agent in the guest and run 'systemctl start qemu-guest-agent'",
            ));
        }
        _ => return Finding::Fine,
    };
    let sentence = format!("{service} is no longer {word}");
    repairs.push(systemctl(verb, service, sentence));
    Finding::Broken(Trouble::new(
        format!("service {service} is {word}, so the agent will not start at the next boot"),
        repaired_by_ensure(vm),
    ))
}

fn shutdown(vm: &str, said: &Said, can_shut_down: bool, repairs: &mut Vec<Repair>) -> Finding {
    if !can_shut_down {
        return Finding::Broken(shutdown_is_blocked());
    }
    if said.get("shutdown") == "no" {
        return Finding::Broken(Trouble::new(
            "/sbin/shutdown, which the agent calls, was not found in the guest",
            "install it in the guest, for example with 'apt install systemd-sysv'",
        ));
    }
    if said.get("shutdown") == "unsure" {
        return Finding::Unknown(Trouble::new(
            "/sbin/shutdown was not found in the guest, and only newer agents use /sbin/poweroff \
             instead",
            "",
        ));
    }
    if said.get("poweroff").starts_with("masked") {
        let sentence = "poweroff.target is no longer masked".to_owned();
        repairs.push(systemctl("unmask", "poweroff.target", sentence));
        return Finding::Broken(Trouble::new(
            "poweroff.target is masked, so the guest cannot shut down",
            repaired_by_ensure(vm),
        ));
    }
    Finding::Fine
}

fn systemd(vm: &str, said: &Said, repairs: &mut Vec<Repair>) -> Finding {
    if said.get("init") != "systemd" {
        return no_systemd();
    }
    let needs_reload = said.get("reload") == "yes";
    if needs_reload {
        let sentence = "systemd reloaded its unit files".to_owned();
        repairs.push(systemctl("daemon-reload", "", sentence));
    }
    match (said.failed_units.first(), needs_reload) {
        (Some(first), _) => Finding::Broken(Trouble::new(
            format!("failed units: {}", said.failed_units.join(", ")),
            format!("'plasmavmc guest exec {vm} -- systemctl status {first}' shows why"),
        )),
        (None, true) => Finding::Broken(Trouble::new(
            "unit files have changed since systemd loaded them",
            repaired_by_ensure(vm),
        )),
        (None, false) => Finding::Fine,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "boot_id=7f3c\npackage=yes\nshutdown=yes\ninit=systemd\nrunning=qemu-guest-agent.service\n\
                        service=qemu-guest-agent.service\nenabled=static\npoweroff=disabled\n";

    fn judged(output: &str, can_shut_down: bool) -> Health {
        health("web", &Said::read(output.as_bytes()), can_shut_down)
    }

    fn broken(health: &Health) -> Vec<Part> {
        let parts = health.findings.keys().copied();
        parts.filter(|part| health.broken(*part).is_some()).collect()
    }

    #[test]
    fn each_broken_part_is_named_with_its_repair() {
        let good = judged(GOOD, true);
        assert!(
            good.findings.values().all(|finding| *finding == Finding::Fine),
            "{good:?}"
        );
        assert_eq!((good.boot_id.as_str(), good.repairs.len()), ("7f3c", 0));

        let table = [
            ("package=no", Part::Package, "not installed", ""),
            (
                "enabled=masked",
                Part::Service,
                "masked",
                "unmask qemu-guest-agent.service",
            ),
            (
                "enabled=disabled",
                Part::Service,
                "disabled",
                "enable qemu-guest-agent.service",
            ),
            ("running=", Part::Service, "not started by its service", ""),
            ("shutdown=no", Part::Shutdown, "/sbin/shutdown", ""),
            ("poweroff=masked", Part::Shutdown, "masked", "unmask poweroff.target"),
            ("reload=yes", Part::Systemd, "have changed", "daemon-reload"),
            ("failed=nginx.service", Part::Systemd, "nginx.service", ""),
        ];
        for (line, part, problem, repair) in table {
            // The last line with a name counts.
            let found = judged(&format!("{GOOD}{line}\n"), true);
            assert_eq!(broken(&found), [part], "{line}");
            let trouble = found.broken(part).unwrap();
            assert!(trouble.problem.contains(problem), "{line}: {trouble:?}");
            assert!(!trouble.remedy.is_empty(), "{line}");
            let repairs: Vec<String> = found.repairs.iter().map(|repair| repair.arguments.join(" ")).collect();
            assert_eq!(repairs.join(";"), repair, "{line}");
        }
        assert_eq!(broken(&judged(GOOD, false)), [Part::Shutdown]);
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
                matches!(found.findings[&Part::Service], Finding::Unknown(_)),
                "{output}"
            );
        }
    }

    #[test]
    fn a_silent_agent_is_told_from_one_that_may_not_run_programs() {
        let check = |found: Health, expected: &[Part]| {
            assert_eq!(broken(&found), expected, "{found:?}");
            assert!(
                matches!(found.findings[&Part::Package], Finding::Unknown(_)),
                "{found:?}"
            );
        };
        check(silent("web", Silence::NotThere), &[Part::Port, Part::Agent]);
        check(silent("web", Silence::Hangs), &[Part::Agent]);
        check(silent("web", Silence::Busy), &[Part::Agent]);
        check(silent("web", Silence::Paused), &[Part::Agent]);
        check(closed(true), &[]);
        check(closed(false), &[Part::Shutdown]);
        let hangs = trouble_of("web", Silence::Hangs);
        assert!(hangs.remedy.contains("'plasmavmc vm reset web'"), "{hangs:?}");
    }

    #[test]
    fn the_name_of_a_unit_cannot_add_a_command_to_the_advice() {
        let said = Said::read(b"init=systemd\nfailed=a;reboot $(id).service\n");
        let found = format!("{:?}", systemd("web", &said, &mut Vec::new()));
        assert!(found.contains("systemctl status a_reboot___id_.service"), "{found}");
    }
}
