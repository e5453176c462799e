//! The cluster and its members.

use plasmavmc_proto::api::failure_tolerance::Verdict;
use plasmavmc_proto::api::problem::{Goal, Kind};
use plasmavmc_proto::api::{ClusterMember, ClusterStatus, Problem, SetTimingsResponse, VmFate};

use super::age::format_duration_ms;
use super::detail::DetailView;
use super::table::{Cell, CellStyle, Table};

pub fn status_text(status: &ClusterStatus, colours: bool) -> String {
    let mut detail = DetailView::default();
    detail.add_line("failover", failover_text(status));
    detail.add_line("cluster", &status.cluster_id);
    let quorum = if status.is_out_of_touch {
        "yes, but the host that answers is out of touch: see the warning"
    } else if status.is_store_slow {
        "yes, but the store is slow: changes wait, your VMs run on"
    } else if status.has_quorum {
        "yes"
    } else {
        "NO: nothing can be changed until a majority of the members are reachable"
    };
    let leader = if status.leader.is_empty() {
        "none"
    } else {
        status.leader.as_str()
    };
    detail.add_line("quorum", quorum).add_line("leader", leader);
    // Without a quorum, no heartbeats arrive, and a server that has just started knows nothing yet.
    let counted = |count: u32, all: u32, word: &str| match (status.has_quorum || status.is_store_slow, all) {
        _ if status.is_out_of_touch => format!("unknown on this host; last known total: {all}"),
        (true, _) => format!("{count} of {all} {word}"),
        (false, 0) => "unknown without a quorum".to_owned(),
        (false, _) => format!("unknown without a quorum; last known total: {all}"),
    };
    detail.add_line("hosts", counted(status.hosts_online, status.hosts, "online"));
    if status.witnesses > 0 {
        detail.add_line("witnesses", status.witnesses.to_string());
    }
    detail.add_line("vms", counted(status.vms_running, status.vms, "running"));
    if status.commit_latency_ms > 0.0 {
        detail.add_line("commit latency", format!("{:.1} ms", status.commit_latency_ms));
    }
    timings_lines(&mut detail, status);
    lease_lines(&mut detail, status);
    if let Some(backups) = status.backups.filter(|backups| backups.vms > 0) {
        detail.add_line("backups", super::backups::coverage_text(backups, super::now_ms()));
        detail.add_line("a fire", super::backups::fire_text(backups, super::now_ms()));
    }
    detail
        .add_line("reported by", &status.answered_by)
        .add_line("version", &status.version)
        .add_line("feature level", status.feature_level.to_string());
    if status.hosts_feature_level > status.feature_level {
        let text = "not finished, so new features are refused: plasmavmc cluster upgrade --finish";
        detail.add_line("upgrade", text);
    }
    problem_lines(&mut detail, &status.problems);
    removal_lines(&mut detail, status);
    detail.lines("warnings", status.warnings.iter());
    if status.members.is_empty() {
        return detail.render();
    }
    format!("{}\n\n{}", detail.render(), members_table(&status.members, colours))
}

/// Whether all VMs that should fail over would survive the loss of any one host.
fn failover_text(status: &ClusterStatus) -> String {
    const MAX_NAMES: usize = 3;
    let tolerance = status.tolerance.clone().unwrap_or_default();
    let waiting = &tolerance.vms;
    let answer = match waiting.len() {
        _ if status.is_out_of_touch => "unknown on this host".to_owned(),
        _ if status.is_store_slow => "a failover would wait for the store".to_owned(),
        _ if tolerance.verdict() == Verdict::Tolerant => "yes".to_owned(),
        0 if tolerance.verdict() == Verdict::TooFewVoters => {
            "not yet, that takes 3 hosts, or 2 and a witness".to_owned()
        }
        0 if tolerance.verdict() == Verdict::VotersOffline => {
            format!("not while offline: {}", tolerance.hosts.join(", "))
        }
        0 => "no, the cluster would lose its majority".to_owned(),
        1..=MAX_NAMES => format!("no, not protected: {}", waiting.join(", ")),
        all => format!(
            "no, not protected: {} and {} more",
            waiting[..MAX_NAMES].join(", "),
            all - MAX_NAMES
        ),
    };
    format!("tolerates a host failure: {answer}")
}

pub fn host_loss_table(fates: &[VmFate], colours: bool) -> String {
    Table::new(fates)
        .column("VM", |fate| &fate.vm)
        .column("WOULD RUN ON", |fate| match fate.host.as_str() {
            "" => Cell::to_styled_cell("nowhere", CellStyle::Bad),
            host => Cell::to_styled_cell(host, CellStyle::Good),
        })
        .column("OUTCOME", |fate| &fate.text)
        .render_or_placeholder(colours, "no VMs would be affected")
}

/// The failover timings, and the hosts whose heartbeats report different ones.
fn timings_lines(detail: &mut DetailView, status: &ClusterStatus) {
    let [heartbeat, freeze, failover] =
        [status.heartbeat_ms, status.freeze_after_ms, status.failover_after_ms].map(format_duration_ms);
    detail.add_line(
        "timings",
        format!("heartbeat {heartbeat}, freeze after {freeze}, failover after {failover}"),
    );
    let others = status.other_timings.iter().map(|other| {
        let [freeze, failover] = [other.freeze_after_ms, other.failover_after_ms].map(format_duration_ms);
        format!("{}: freeze after {freeze}, failover after {failover}", other.host)
    });
    detail.lines("other timings", others);
}

/// The changed timings, old and new.
pub fn timings_table(answer: &SetTimingsResponse, colours: bool) -> String {
    let (before, after) = (answer.before.unwrap_or_default(), answer.after.unwrap_or_default());
    let rows = [
        ("heartbeat", before.heartbeat_ms, after.heartbeat_ms),
        ("freeze-after", before.freeze_after_ms, after.freeze_after_ms),
        ("failover-after", before.failover_after_ms, after.failover_after_ms),
    ];
    Table::new(&rows)
        .column("TIMING", |&(name, ..)| name)
        .column("OLD", |&(_, old, _)| format_duration_ms(old))
        .column("NEW", |&(_, old, new)| {
            let style = if old == new { CellStyle::Plain } else { CellStyle::Good };
            Cell::to_styled_cell(format_duration_ms(new), style)
        })
        .render(colours)
}

fn lease_lines(detail: &mut DetailView, status: &ClusterStatus) {
    let leases = status.leases.iter().map(|lease| {
        let (vms, host, left) = (lease.leased_vms, &lease.host, format_duration_ms(lease.left_ms));
        format!("{vms} on {host}, lease expires in {left}")
    });
    detail.lines("HA vms", leases);
}

/// Long lists are truncated; the API returns them in full.
fn problem_lines(detail: &mut DetailView, problems: &[Problem]) {
    const MAX_LINES: usize = 20;
    for (label, kind) in [
        ("problems", Kind::NeedsPerson),
        ("healing", Kind::Healing),
        ("planned", Kind::Planned),
    ] {
        let listed: Vec<&Problem> = problems.iter().filter(|problem| problem.kind() == kind).collect();
        let lines = listed.iter().take(MAX_LINES).map(|problem| {
            let age_s = super::now_ms().saturating_sub(problem.since_ms) / 1000;
            let since =
                (problem.since_ms > 0 && age_s > 0).then(|| format!(" (for {})", format_duration_ms(age_s * 1000)));
            let remedy = (!problem.remedy.is_empty()).then(|| format!(". {}", problem.remedy));
            [Some(problem.text.clone()), since, remedy]
                .into_iter()
                .flatten()
                .collect::<String>()
        });
        let more = (listed.len() > MAX_LINES).then(|| format!("and {} more", listed.len() - MAX_LINES));
        detail.lines(label, lines.chain(more));
    }
}

/// The remedies of the server name no commands.
fn removal_lines(detail: &mut DetailView, status: &ClusterStatus) {
    let needs_person = |host: &str| {
        let mut problems = status.problems.iter();
        problems.any(|it| it.host == host && it.goal() == Goal::Online && it.kind() == Kind::NeedsPerson)
    };
    let missing = status
        .members
        .iter()
        .filter(|it| !it.is_reachable && needs_person(&it.name));
    let line = |it: &ClusterMember| {
        format!(
            "if {0} is permanently lost: plasmavmc cluster remove {0} --dead",
            it.name
        )
    };
    detail.lines("advice", missing.map(line));
}

fn role_text(member: &ClusterMember) -> String {
    match member.is_witness {
        true => format!("{}, witness", member.role),
        false => member.role.clone(),
    }
}

pub fn members_table(members: &[ClusterMember], colours: bool) -> String {
    Table::new(members)
        .column("MEMBER", |member| Cell::number(member.id))
        .column("NAME", |member| &member.name)
        .column("ROLE", |member| match member.role == "leader" {
            true => Cell::to_styled_cell(role_text(member), CellStyle::Good),
            false => Cell::to_styled_cell(role_text(member), CellStyle::Plain),
        })
        .column("REACHABLE", |member| match member.is_reachable {
            true => Cell::to_styled_cell("yes", CellStyle::Plain),
            false => Cell::to_styled_cell("no", CellStyle::Bad),
        })
        .column("ADDRESS", |member| &member.address)
        .render(colours)
}
