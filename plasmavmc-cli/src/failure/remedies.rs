//! The commands that help after an error. Servers send a reason and its details, and know no commands.

use plasmavmc_proto::api::Operation;

const PLACEHOLDER_KEYS: [&str; 4] = ["vm", "host", "image", "operation"];

fn templates(reason: &str) -> &'static [&'static str] {
    match reason {
        "VM_NOT_FOUND" => &["list the VMs: plasmavmc vm list"],
        "HOST_NOT_FOUND" => &["list the hosts: plasmavmc host list"],
        "NETWORK_NOT_FOUND" => &["list the networks: plasmavmc network list"],
        "USER_NOT_FOUND" => &["list the users: plasmavmc user list"],
        "IMAGE_NOT_FOUND" => &["list the images: plasmavmc image list"],
        "POOL_NOT_FOUND" => &["list the pools: plasmavmc pool list"],
        "VOLUME_NOT_FOUND" => &["list the volumes: plasmavmc volume list"],
        "ENVIRONMENT_NOT_FOUND" => &["list the environments: plasmavmc environment list"],
        "SNAPSHOT_NOT_FOUND" => &["list the snapshots: plasmavmc vm snapshot list {vm}"],
        "BACKUP_NOT_FOUND" => &["list the backups: plasmavmc backup list"],
        "PLAN_NOT_FOUND" => &["list the plans: plasmavmc backup plan list"],
        "TARGET_NOT_FOUND" => &["add one: plasmavmc backup target add --help"],
        "TARGET_UNREACHABLE" => &["if those hosts have no VMs to back up there, add --force"],
        "IMAGE_UNKNOWN" => &[
            "list the catalogue: plasmavmc image list --available",
            "from a URL: plasmavmc image pull {image} --url URL",
            "from a file: plasmavmc image import FILE --name {image}",
        ],
        "URL_NOT_FOUND" => &["from another URL: plasmavmc image pull {image} --url URL"],
        "NO_CHECKSUM" => &[
            "for an image of the catalogue: plasmavmc image pull {image} --allow-unverified",
            "for a URL, add --sha256 HEX or --allow-unverified",
        ],
        "IMAGE_NAME_TAKEN" => &["to replace it, add --replace"],
        "POOL_ELSEWHERE" => &["add --server with the address of {host}"],
        "POOL_HAS_IMAGES" => &["to remove it and lose those images, add --force"],
        "POOL_NOT_CHECKED" => &["to remove it without this check, add --force"],
        "OPERATION_IN_PROGRESS" | "STILL_IN_PROGRESS" | "IN_PROGRESS" => &[
            "wait for it: plasmavmc op wait {operation}",
            "or cancel it: plasmavmc op cancel {operation}",
        ],
        "NOT_CANCELLABLE" => &["wait for it: plasmavmc op wait {operation}"],
        "DELETION_PROTECTED" => &["allow the deletion: plasmavmc vm update {vm} --no-deletion-protection"],
        "VM_RUNNING" => &["stop it: plasmavmc vm stop {vm}"],
        "VM_FAILED" => &[
            "correct it: plasmavmc vm update {vm} --help",
            "or try again: plasmavmc vm start {vm}",
        ],
        "AGENT_UNRESPONSIVE" => &[
            "diagnose and repair it: plasmavmc guest ensure {vm}",
            "if the guest hangs: plasmavmc vm reset {vm}",
            "if it has no agent: plasmavmc vm update {vm} --set agent=none",
        ],
        "NO_CONSOLE" | "NO_CONNECTION" | "DISKS_ELSEWHERE" => &["see its state: plasmavmc vm explain {vm}"],
        "NO_TELEMETRY" => &["install the agent: plasmavmc guest ensure {vm}"],
        "NOT_READY" | "PATCH_FAILED" | "CLOUD_INIT_FAILED" => &[
            "check the guest: plasmavmc vm console {vm}",
            "then run this command again",
        ],
        "DISK_IS_RAW" => &[
            "stop it: plasmavmc vm stop {vm}",
            "then convert it: plasmavmc vm clone {vm} NAME",
        ],
        "VM_EXISTS" => &[
            "to restore it as a new VM, add --as NAME",
            "to replace the disks: plasmavmc backup restore {vm}",
        ],
        "RESTORE_HOST_OFFLINE" => &["once the host is off: plasmavmc backup restore {vm} --host-is-dead --start"],
        "UNDO_EXISTS" => &[
            "to delete those disks, add --discard-undo",
            "to get them back: plasmavmc vm snapshot revert {vm} undo",
        ],
        "LOSS_NOT_ACCEPTED" => &["to accept the loss, add --accept-loss"],
        _ => access_templates(reason),
    }
}

fn access_templates(reason: &str) -> &'static [&'static str] {
    match reason {
        "NOT_IN_A_CLUSTER" => &[
            "create a cluster: plasmavmc cluster init",
            "or join one: plasmavmc cluster join INVITATION",
            "or log in to a remote cluster: plasmavmc login INVITATION",
        ],
        "NOT_LOGGED_IN" | "NOT_ENCRYPTED" | "LOGIN_REFUSED" | "LOGIN_EXPIRED" => &[
            "on a host, create an invitation: plasmavmc user add NAME",
            "then here: plasmavmc login INVITATION",
        ],
        "PORT_NOT_GRANTED" => &[
            "an admin can grant it: plasmavmc user set NAME --role ROLE --only KEY=VALUE --ports PORTS, with all other \
             limits that 'plasmavmc user list' shows",
        ],
        "LOGIN_OF_HOST" => &[
            "as root on the new host: plasmavmc cluster join INVITATION",
            "to invite a user: plasmavmc user add NAME",
        ],
        "TOKEN_OF_USER" => &[
            "log in with it: plasmavmc login INVITATION",
            "to invite a host: plasmavmc cluster token",
        ],
        "TOKEN_UNKNOWN" | "TOKEN_EXPIRED" | "TOKEN_USED_UP" => &["on a host of the cluster: plasmavmc cluster token"],
        "HOST_ID_TAKEN" | "HOST_ADDRESS_TAKEN" | "HOST_UNCONFIRMED" | "HOST_UNRESPONSIVE" => {
            &["if the host is permanently lost: plasmavmc cluster remove {host} --dead"]
        }
        "HOST_HAS_VMS" => &[
            "move its VMs away: plasmavmc host drain {host}",
            "if the host is permanently lost: plasmavmc cluster remove {host} --dead",
        ],
        "KEY_NOT_TAKEN" | "OLD_KEY_IN_USE" => &[
            "remove a permanently lost host: plasmavmc cluster remove {host} --dead",
            "then: plasmavmc cluster rotate-ca",
            "or, after a theft: plasmavmc cluster rotate-ca --stolen",
        ],
        "KEY_ROTATION_IN_PROGRESS" => &["finish it: plasmavmc cluster rotate-ca"],
        _ => &[],
    }
}

/// A detail that is not known appears as a placeholder, as in `--help`.
pub fn for_reason<'a>(reason: &str, detail: impl Fn(&str) -> Option<&'a String>) -> Vec<String> {
    let fill = |text: String, key: &&str| {
        let value = detail(key).filter(|value| !value.is_empty()).cloned();
        text.replace(&format!("{{{key}}}"), &value.unwrap_or_else(|| key.to_uppercase()))
    };
    templates(reason)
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
