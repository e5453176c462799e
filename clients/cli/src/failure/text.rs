//! The text of a failure for people, and the same as one JSON object for programs.

use std::time::Duration;

use plasmavmc_proto::api::{Operation, operation};
use plasmavmc_proto::convert::code::code_name;
use serde_json::{Value, json};
use tonic::Code;

use super::{ErrorResponse, ExitKind, FailedAttempt, Failure, FailureCause, remedies};
use crate::loopback::is_loopback;

const LOGIN_HINT: &str = "log in: plasmavmc login INVITATION; an admin creates an invitation with: plasmavmc user add \
     NAME --role ROLE. On a cluster host, root does not need to log in";

/// Why there is no connection to a server whose certificate is not from the expected authority.
pub const OTHER_CLUSTER_KEY: &str = "the server belongs to another cluster, or the cluster key was replaced";

impl Failure {
    /// The text for standard error: the failure, then every line that helps to fix it.
    pub fn to_text(&self) -> String {
        let mut lines = vec![format!("plasmavmc: {self}")];
        if let Some(answer) = self.error_response() {
            for (field, problem) in &answer.fields {
                lines.push(format!("  {field} {problem}"));
            }
        }
        for tried in self.attempts() {
            lines.push(format!("  {}: {}", tried.server, tried.cause));
        }
        lines.extend(self.remedies().into_iter().map(|remedy| format!("  -> {remedy}")));
        if let Some(reason) = self.reason() {
            lines.push(format!("  ({reason})"));
        }
        // Messages quote guests and other users.
        let printable = |line: &str| line.replace(char::is_control, " ");
        let lines: Vec<String> = lines.iter().flat_map(|text| text.lines()).map(printable).collect();
        lines.join("\n")
    }

    /// The same as a JSON object.
    pub fn to_json(&self) -> Value {
        let fields = self.error_response().into_iter().flat_map(|answer| &answer.fields);
        let fields: Vec<Value> = fields
            .map(|(field, problem)| json!({"field": field, "problem": problem}))
            .collect();
        let describe = |tried: &FailedAttempt| json!({"server": tried.server, "why": tried.cause.to_string()});
        let tried: Vec<Value> = self.attempts().iter().map(describe).collect();
        json!({"error": {
            "exit_status": self.exit_kind() as u8,
            "code": self.code().map(code_name),
            "reason": self.reason(),
            "message": self.to_string(),
            "fields": fields,
            "remedies": self.remedies(),
            "servers_tried": tried,
            "operation": self.operation().map(|operation| operation.id.clone()),
        }})
    }

    fn attempts(&self) -> &[FailedAttempt] {
        match self {
            Failure::NoServerAvailable { tried, .. } => tried,
            _ => &[],
        }
    }

    fn error_response(&self) -> Option<&ErrorResponse> {
        match self {
            Failure::Rejected { answer, .. } | Failure::NotStarted { answer, .. } => Some(answer),
            _ => None,
        }
    }

    fn operation(&self) -> Option<&Operation> {
        match self {
            Failure::Operation { operation } | Failure::StillRunning { operation, .. } => Some(operation),
            Failure::Interrupted { operation } => operation.as_deref(),
            _ => None,
        }
    }

    fn code(&self) -> Option<Code> {
        match self {
            Failure::Rejected { answer, .. } | Failure::NotStarted { answer, .. } => Some(answer.code),
            Failure::Operation { operation } => Some(operation_error_code(operation)),
            _ => None,
        }
    }

    /// The reason for programs, such as `AGENT_UNRESPONSIVE`.
    pub fn reason(&self) -> Option<String> {
        let reason = match self {
            Failure::Rejected { answer, .. } | Failure::NotStarted { answer, .. } => answer.reason.clone(),
            Failure::Operation { operation } => operation.error.clone().unwrap_or_default().reason,
            _ => String::new(),
        };
        (!reason.is_empty()).then_some(reason)
    }

    /// What the user can do about it.
    pub fn remedies(&self) -> Vec<String> {
        match self {
            Failure::Rejected { answer, .. } | Failure::NotStarted { answer, .. } => response_remedies(answer),
            Failure::Operation { operation } => remedies::for_operation(operation),
            Failure::NoServerAvailable { tried, request_id, .. } => {
                no_server_remedies(tried, self.exit_kind(), request_id.as_deref())
            }
            Failure::StillRunning { operation, .. } => vec![
                format!(
                    "the operation continues; wait for it: plasmavmc op wait {}",
                    operation.id
                ),
                format!("or cancel it: plasmavmc op cancel {}", operation.id),
            ],
            Failure::DrainIncomplete { host, .. } => vec![
                format!("see why VMs remain: plasmavmc host get {host}"),
                format!("or return the host to service: plasmavmc host activate {host}"),
            ],
            Failure::Upgrade { host, is_drained, .. } => {
                let look = format!(
                    "check the host: plasmavmc host get {host}, and on the host: journalctl -u plasmavmc-server"
                );
                let activate = is_drained.then(|| format!("the host is still drained: plasmavmc host activate {host}"));
                let again =
                    "then run this command again to resume, or undo it: plasmavmc cluster upgrade --back".to_owned();
                [look].into_iter().chain(activate).chain([again]).collect()
            }
            Failure::NotAppliedYet { vm, .. } => vec![format!("check it later: plasmavmc vm get {vm}")],
            Failure::VmNotReady { vm, .. } => vec![format!("check the guest: plasmavmc vm console {vm}")],
            Failure::Interrupted {
                operation: Some(operation),
            } => vec![
                format!(
                    "{} {} continues in the cluster: plasmavmc op wait {}",
                    operation.kind,
                    operation_subject(operation),
                    operation.id
                ),
                format!("or cancel it: plasmavmc op cancel {}", operation.id),
            ],
            Failure::StreamBroken { .. } => {
                vec!["check which hosts are reachable: plasmavmc cluster status".to_owned()]
            }
            _ => Vec::new(),
        }
    }
}

pub(super) fn waited_suffix(waited: Option<Duration>) -> String {
    waited.map_or_else(String::new, |waited| format!(" after {}", format_rounded(waited)))
}

fn response_remedies(answer: &ErrorResponse) -> Vec<String> {
    if !answer.remedies.is_empty() {
        return answer.remedies.clone();
    }
    // Only if the server sent no remedy of its own.
    let remedy = match answer.code {
        Code::Unimplemented => {
            "the server is older than this client; upgrade the server, or use the matching version of plasmavmc"
        }
        Code::Unauthenticated => LOGIN_HINT,
        Code::PermissionDenied => "check your role: plasmavmc whoami; an admin can assign a different role",
        _ => return Vec::new(),
    };
    vec![remedy.to_owned()]
}

fn no_server_remedies(tried: &[FailedAttempt], exit: ExitKind, request_id: Option<&str>) -> Vec<String> {
    let mut remedies = Vec::new();
    for tried in tried {
        if let FailureCause::Unavailable(answer) = &tried.cause {
            for remedy in response_remedies(answer) {
                if !remedies.contains(&remedy) {
                    remedies.push(remedy);
                }
            }
        }
    }
    if tried
        .iter()
        .any(|tried| matches!(tried.cause, FailureCause::NotLoggedIn | FailureCause::NeedsRoot))
    {
        remedies.push(LOGIN_HINT.to_owned());
    }
    let is_unknown =
        |tried: &FailedAttempt| matches!(tried.cause, FailureCause::TimedOut(_) | FailureCause::ConnectionLost(_));
    match request_id {
        Some(id) if tried.iter().any(is_unknown) => remedies.push(format!(
            "the request may have succeeded; retry with --request-id {id}, so that it runs at most once"
        )),
        _ => {}
    }
    let has_other_key = |tried: &FailedAttempt| match &tried.cause {
        FailureCause::Unreachable(why) => why.contains(OTHER_CLUSTER_KEY),
        _ => false,
    };
    if tried.iter().any(has_other_key) {
        remedies.push("ask an admin for a new invitation, then log in: plasmavmc login INVITATION".to_owned());
    } else if tried
        .iter()
        .all(|tried| matches!(tried.cause, FailureCause::Unreachable(_)))
    {
        remedies.push("check that the server is running on that host: systemctl status plasmavmc-server".to_owned());
        let is_local = |tried: &FailedAttempt| tried.server.rsplit_once(':').is_some_and(|(host, _)| is_loopback(host));
        if tried.len() > 1 && !tried.iter().any(is_local) {
            remedies.push("check the network between this machine and the hosts".to_owned());
        }
        let elsewhere = match tried.iter().all(is_local) {
            true => "or log in to a remote cluster: plasmavmc login INVITATION",
            false => "or use another server: --server HOST:PORT or PLASMAVMC_SERVER (comma-separated)",
        };
        remedies.push(elsewhere.to_owned());
    } else if exit == ExitKind::TimedOut {
        remedies.push("try again, or use a longer --timeout".to_owned());
    } else if remedies.is_empty() {
        remedies.push("check which hosts are reachable: plasmavmc cluster status".to_owned());
    }
    remedies
}

/// The code an operation failed with.
pub(super) fn operation_error_code(operation: &Operation) -> Code {
    if operation.state() == operation::State::Cancelled {
        return Code::Cancelled;
    }
    let code = operation.error.as_ref().map_or(0, |error| error.code);
    match i32::try_from(code).map(Code::from_i32) {
        // A failure without a code must still count as a failure.
        Ok(Code::Ok) | Err(_) => Code::Unknown,
        Ok(code) => code,
    }
}

/// The name of what the operation is about. Of a VM that is deleted, only the id may be left.
pub fn operation_subject(operation: &Operation) -> &str {
    let names = [
        &operation.subject,
        &operation.image,
        &operation.vm_name,
        &operation.vm_id,
    ];
    names
        .into_iter()
        .chain(operation.parameters.get("environment"))
        .chain(operation.parameters.get("target"))
        .find(|name| !name.is_empty())
        .map_or("", String::as_str)
}

pub(super) fn failure_message(operation: &Operation) -> String {
    match (&operation.error, operation.state()) {
        (Some(error), operation::State::Cancelled) => format!("cancelled: {}", error.message),
        (None, operation::State::Cancelled) if operation.step.is_empty() => "cancelled".to_owned(),
        (None, operation::State::Cancelled) => format!("cancelled: {}", operation.step),
        (Some(error), _) => error.message.clone(),
        (None, _) => "failed for an unknown reason".to_owned(),
    }
}

pub(super) fn vm_count_text(count: usize) -> String {
    match count {
        1 => "a VM".to_owned(),
        _ => format!("{count} VMs"),
    }
}

pub(super) fn difference_count_text(count: usize) -> String {
    match count {
        1 => "the cluster differs from the configuration in 1 place".to_owned(),
        _ => format!("the cluster differs from the configuration in {count} places"),
    }
}

/// Milliseconds below a second, whole seconds above.
pub(super) fn format_rounded(duration: Duration) -> String {
    let rounded = if duration < Duration::from_secs(1) {
        Duration::from_millis(duration.subsec_millis().into())
    } else {
        Duration::from_secs(duration.as_secs())
    };
    humantime::format_duration(rounded).to_string()
}

/// A message, followed by its reason for programs if it has one.
pub fn with_reason(message: &str, reason: &str) -> String {
    match reason {
        "" => message.to_owned(),
        reason => format!("{message} ({reason})"),
    }
}
