//! The commands that help after an error. Servers send a reason and its details, and know no commands.

use plasmavmc_proto::api::Operation;
use plasmavmc_types::Reason;

const PLACEHOLDER_KEYS: [&str; 4] = ["vm", "host", "image", "operation"];

fn templates(reason: Reason) -> &'static [&'static str] {
    match reason {
        Reason::VmNotFound => &["list the VMs: plasmavmc vm list"],
        Reason::HostNotFound => &["list the hosts: plasmavmc host list"],
        Reason::NetworkNotFound => &["list the networks: plasmavmc network list"],
        Reason::UserNotFound => &["list the users: plasmavmc user list"],
        Reason::ImageNotFound => &["list the images: plasmavmc image list"],
        Reason::PoolNotFound => &["list the pools: plasmavmc pool list"],
        Reason::VolumeNotFound => &["list the volumes: plasmavmc volume list"],
        Reason::EnvironmentNotFound => &["list the environments: plasmavmc environment list"],
        Reason::SnapshotNotFound => &["list the snapshots: plasmavmc vm snapshot list {vm}"],
        Reason::BackupNotFound => &["list the backups: plasmavmc backup list"],
        Reason::PlanNotFound => &["list the plans: plasmavmc backup plan list"],
        Reason::TargetNotFound => &["add one: plasmavmc backup target add --help"],
        Reason::TargetUnreachable => &["if those hosts have no VMs to back up there, add --force"],
        Reason::ImageUnknown => &[
            "list the catalogue: plasmavmc image list --available",
            "from a URL: plasmavmc image pull {image} --url URL",
            "from a file: plasmavmc image import FILE --name {image}",
        ],
        Reason::UrlNotFound => &["from another URL: plasmavmc image pull {image} --url URL"],
        Reason::NoChecksum => &[
            "for an image of the catalogue: plasmavmc image pull {image} --allow-unverified",
            "for a URL, add --sha256 HEX or --allow-unverified",
        ],
        Reason::ImageNameTaken => &["to replace it, add --replace"],
        Reason::PoolElsewhere => &["add --server with the address of {host}"],
        Reason::PoolHasImages => &["to remove it and lose those images, add --force"],
        Reason::PoolNotChecked => &["to remove it without this check, add --force"],
        Reason::OperationInProgress | Reason::StillInProgress | Reason::InProgress => &[
            "wait for it: plasmavmc op wait {operation}",
            "or cancel it: plasmavmc op cancel {operation}",
        ],
        Reason::NotCancellable => &["wait for it: plasmavmc op wait {operation}"],
        Reason::DeletionProtected => &["allow the deletion: plasmavmc vm update {vm} --no-deletion-protection"],
        Reason::VmRunning => &["stop it: plasmavmc vm stop {vm}"],
        Reason::VmFailed => &[
            "correct it: plasmavmc vm update {vm} --help",
            "or try again: plasmavmc vm start {vm}",
        ],
        Reason::AgentUnresponsive => &[
            "diagnose and repair it: plasmavmc guest ensure {vm}",
            "if the guest hangs: plasmavmc vm reset {vm}",
            "if it has no agent: plasmavmc vm update {vm} --set agent=none",
        ],
        Reason::NoConsole | Reason::NoConnection | Reason::DisksElsewhere => {
            &["see its state: plasmavmc vm explain {vm}"]
        }
        Reason::NoTelemetry => &["install the agent: plasmavmc guest ensure {vm}"],
        Reason::NotReady | Reason::PatchFailed | Reason::CloudInitFailed => &[
            "check the guest: plasmavmc vm console {vm}",
            "then run this command again",
        ],
        _ => disk_templates(reason),
    }
}

fn disk_templates(reason: Reason) -> &'static [&'static str] {
    match reason {
        Reason::DiskIsRaw => &[
            "stop it: plasmavmc vm stop {vm}",
            "then convert it: plasmavmc vm clone {vm} NAME",
        ],
        Reason::VmExists => &[
            "to restore it as a new VM, add --as NAME",
            "to replace the disks: plasmavmc backup restore {vm}",
        ],
        Reason::RestoreHostOffline => &["once the host is off: plasmavmc backup restore {vm} --host-is-dead --start"],
        Reason::AffinityConflict => &["to restore it without its placement rules, add --drop-affinity"],
        Reason::UndoExists => &[
            "to delete those disks, add --discard-undo",
            "to get them back: plasmavmc vm snapshot revert {vm} undo",
        ],
        Reason::WouldDiscard => &["to accept that, add --discard-undo"],
        Reason::WouldExpireBackups => &["to accept that, add --yes"],
        Reason::WouldBeUnprotected => &[
            "to back it up: plasmavmc backup create {vm}",
            "to move the disks, add --allow-unprotected",
        ],
        Reason::LossNotAccepted => &["to accept the loss, add --accept-loss"],
        _ => access_templates(reason),
    }
}

fn access_templates(reason: Reason) -> &'static [&'static str] {
    match reason {
        Reason::OwnerMayRun => &[
            "in the other cluster: plasmavmc backup hand-over {vm}",
            "if that cluster is down, add --cluster-is-dead",
            "to only try it: plasmavmc backup rehearse",
        ],
        Reason::VmTransferred => &[
            "for its newest data, hand it over there, and then: plasmavmc backup take-over {vm}",
            "for the disks here, stop it there, and then: plasmavmc backup reclaim {vm}",
        ],
        Reason::NotInACluster => &[
            "create a cluster: plasmavmc cluster init",
            "or join one: plasmavmc cluster join INVITATION",
            "or log in to a remote cluster: plasmavmc login INVITATION",
        ],
        Reason::NotLoggedIn | Reason::NotEncrypted | Reason::LoginRefused | Reason::LoginExpired => &[
            "on a host, create an invitation: plasmavmc user add NAME",
            "then here: plasmavmc login INVITATION",
        ],
        Reason::PortNotGranted => &["an admin can grant it: plasmavmc user set NAME --ports PORTS"],
        Reason::LoginOfHost => &[
            "as root on the new host: plasmavmc cluster join INVITATION",
            "to invite a user: plasmavmc user add NAME",
        ],
        Reason::TokenOfUser => &[
            "log in with it: plasmavmc login INVITATION",
            "to invite a host: plasmavmc cluster token",
        ],
        Reason::TokenUnknown | Reason::TokenExpired | Reason::TokenUsedUp => {
            &["on a host of the cluster: plasmavmc cluster token"]
        }
        Reason::HostIdTaken | Reason::HostAddressTaken | Reason::HostUnconfirmed | Reason::HostUnresponsive => {
            &["if the host is permanently lost: plasmavmc cluster remove {host} --dead"]
        }
        Reason::HostHasVms => &[
            "move its VMs away: plasmavmc host drain {host}",
            "if the host is permanently lost: plasmavmc cluster remove {host} --dead",
        ],
        Reason::KeyNotTaken | Reason::OldKeyInUse => &[
            "remove a permanently lost host: plasmavmc cluster remove {host} --dead",
            "then: plasmavmc cluster rotate-ca",
            "or, after a theft: plasmavmc cluster rotate-ca --stolen",
        ],
        Reason::KeyRotationInProgress => &["finish it: plasmavmc cluster rotate-ca"],
        _ => &[],
    }
}

/// A detail that is not known appears as a placeholder, as in `--help`.
pub fn for_reason<'a>(reason: &str, detail: impl Fn(&str) -> Option<&'a String>) -> Vec<String> {
    let fill = |text: String, key: &&str| {
        let value = detail(key).filter(|value| !value.is_empty()).cloned();
        text.replace(&format!("{{{key}}}"), &value.unwrap_or_else(|| key.to_uppercase()))
    };
    let known: &[&str] = reason.parse::<Reason>().map(templates).unwrap_or_default();
    known
        .iter()
        .map(|template| PLACEHOLDER_KEYS.iter().fold((*template).to_owned(), fill))
        .collect()
}

pub fn for_operation(operation: &Operation) -> Vec<String> {
    let failed = operation.items.iter().find(|item| item.error.is_some());
    let reason = operation.error.as_ref().map_or("", |error| &error.reason);
    for_reason(reason, |key| match key {
        "vm" => Some(failed.map_or(&operation.vm_name, |item| &item.subject)),
        "image" => Some(failed.map_or(&operation.image, |item| &item.subject)),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remedy_has_the_details_of_the_error_or_placeholders() {
        let vm = "web".to_owned();
        assert_eq!(
            for_reason("VM_RUNNING", |_| Some(&vm)),
            ["stop it: plasmavmc vm stop web"]
        );
        assert_eq!(for_reason("VM_RUNNING", |_| None), ["stop it: plasmavmc vm stop VM"]);
        assert!(for_reason("OF_A_NEWER_SERVER", |_| None).is_empty());
    }
}
