//! Changes the specification of a VM.
//!
//! A partial change is based on the specification that was read, and is sent with its generation, so it never
//! overwrites somebody else's change in between. Unless the user gave a generation, the command then reads the VM again
//! and retries.

use std::time::{Duration, Instant};

use plasmavmc_proto::api::disk_location::Location;
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{
    Cdrom, CreateVmRequest, DiskLocation, GetPendingChangesRequest, UpdateVmRequest, Vm, VmSpec,
};
use prost_types::FieldMask;
use tonic::Code;

use super::create::{set_hardware, set_policy};
use super::file::merge_file;
use super::inspect::fetch_vm;
use super::set::{SpecUpdate, set_fields};
use super::{exposed_ports, replica_limits};
use crate::args::{HardwareArgs, NewSize, UpdateArgs, VmPolicyArgs};
use crate::context::Context;
use crate::failure::{ExitKind, Failure};
use crate::images;
use crate::progress::ProgressLine;
use crate::show::{Table, vm_line};

/// The server gives up after 20 s on a guest that does not release a device.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Limits retries if other clients keep changing the VM.
const MAX_ATTEMPTS: u32 = 5;

pub async fn run(context: &Context, args: UpdateArgs) -> Result<(), Failure> {
    let action = format!("update vm {}", args.vm);
    if let Some(file) = &args.file {
        let request = UpdateVmRequest {
            id: args.vm.clone(),
            spec: Some(merge_file(&VmSpec::default(), file)?),
            update_mask: None,
            generation: args.generation.unwrap_or(0),
            request_id: context.request_id(),
        };
        let vm = context.call(&action, request).await?;
        replica_limits::print_new(context, None, vm.spec.as_ref());
        return wait_until_applied(context, vm, &args).await;
    }
    let changes = field_assignments(&args);
    let has_others =
        !args.labels.is_empty() || !args.disks.is_empty() || !args.nics.is_empty() || !args.remove.is_empty();
    let has_others = has_others || args.iso.is_some() || !args.eject.is_empty() || !args.cdroms.is_empty();
    let has_others = has_others || args.name.is_some() || args.size.is_some();
    let has_others = has_others || !args.expose.is_empty() || !args.unexpose.is_empty();
    let has_others = has_others || args.board != HardwareArgs::default() || args.policy != VmPolicyArgs::default();
    if changes.is_empty() && !has_others {
        return Err(Failure::Usage(format!(
            "nothing to change in {}; specify an option such as --memory 8G: see 'plasmavmc vm update --help'",
            args.vm
        )));
    }
    // Reports malformed changes before anything is sent.
    if !has_list_index(&changes) {
        apply_assignments(&VmSpec::default(), &changes)?;
    }
    let mut attempt = 1;
    loop {
        match try_update(context, &action, &args, &changes).await {
            Err(Failure::Rejected { answer, .. })
                if answer.code == Code::Aborted && args.generation.is_none() && attempt < MAX_ATTEMPTS =>
            {
                attempt += 1;
            }
            Err(failure) => return Err(failure),
            Ok(vm) => return wait_until_applied(context, vm, &args).await,
        }
    }
}

fn apply_assignments(spec: &VmSpec, changes: &[String]) -> Result<SpecUpdate, Failure> {
    set_fields(spec, changes).map_err(|error| Failure::Usage(format!("--set {error}")))
}

/// Changes that index into a list can only be validated against the VM's actual spec.
fn has_list_index(changes: &[String]) -> bool {
    changes
        .iter()
        .any(|change| change.split('=').next().is_some_and(|path| path.contains('[')))
}

fn field_assignments(args: &UpdateArgs) -> Vec<String> {
    let mut changes = args.sets.clone();
    changes.extend(args.vcpus.map(|vcpus| format!("vcpus={vcpus}")));
    changes.extend(args.memory.map(|mb| format!("memory_mb={mb}")));
    if let Some(NewSize::Total(mb)) = args.size {
        changes.push(format!("disks[0].size_mb={mb}"));
    }
    changes.extend(args.allow.iter().map(|ports| format!("allowed_ports={ports}")));
    changes.extend(args.allow_out.iter().map(|ports| format!("allowed_outgoing={ports}")));
    changes.extend(
        args.no_deletion_protection
            .then(|| "deletion_protection=false".to_owned()),
    );
    changes
}

async fn try_update(context: &Context, action: &str, args: &UpdateArgs, changes: &[String]) -> Result<Vm, Failure> {
    let vm = fetch_vm(context, action, &args.vm).await?;
    let spec = vm.spec.unwrap_or_default();
    let mut changed = apply_assignments(&spec, changes)?;
    change_name_and_size(&mut changed, args)?;
    change_devices(&mut changed, args, vm.generation)?;
    change_cdroms(&mut changed, args)?;
    change_ports(&mut changed, args)?;
    change_settings(&mut changed, args);
    for (key, value) in &args.labels {
        match value.as_str() {
            "" => changed.spec.labels.remove(key),
            value => changed.spec.labels.insert(key.clone(), value.to_owned()),
        };
    }
    changed
        .fields
        .extend((!args.labels.is_empty()).then(|| "labels".to_owned()));
    images::pull_missing(context, &changed.spec.disks).await?;
    if changed.fields.is_empty() {
        // Nothing changed, but an empty mask would select all fields.
        changed.fields.push("agent".to_owned());
    }
    let request = UpdateVmRequest {
        id: vm.id,
        spec: Some(changed.spec),
        update_mask: Some(FieldMask { paths: changed.fields }),
        generation: args.generation.unwrap_or(vm.generation),
        request_id: context.request_id(),
    };
    let updated: Vm = context.call(action, request).await?;
    for disk in spec.disks.iter().filter(|disk| args.remove.contains(&disk.name)) {
        if let Some(Location::Volume(kept)) = disk.location.as_ref().and_then(|it| it.location.as_ref()) {
            context.print_note(&format!(
                "the data of disk {} stays in pool {} as volume {}. Unless that pool is shared, the volume does not \
                 move with the VM, which can get it again only on its current host",
                disk.name, kept.pool, kept.volume
            ));
        }
    }
    replica_limits::print_new(context, Some(&spec), updated.spec.as_ref());
    Ok(updated)
}

fn change_name_and_size(changed: &mut SpecUpdate, args: &UpdateArgs) -> Result<(), Failure> {
    if let Some(name) = &args.name {
        changed.spec.name.clone_from(name);
        changed.fields.push("name".to_owned());
    }
    if let Some(NewSize::More(mb)) = args.size {
        let no_disk = || Failure::Usage(format!("{} has no disk", args.vm));
        let disk = changed.spec.disks.first_mut().ok_or_else(no_disk)?;
        disk.size_mb = disk.size_mb.saturating_add(mb);
        changed.fields.push("disks".to_owned());
    }
    Ok(())
}

pub async fn rename(context: &Context, vm: String, name: String) -> Result<(), Failure> {
    let action = format!("rename vm {vm}");
    let request = UpdateVmRequest {
        id: vm,
        spec: Some(VmSpec {
            name,
            ..VmSpec::default()
        }),
        update_mask: Some(FieldMask {
            paths: vec!["name".to_owned()],
        }),
        generation: 0,
        request_id: context.request_id(),
    };
    print_updated(context, &context.call(&action, request).await?)
}

pub async fn pending(context: &Context, vm: String, undo: bool) -> Result<(), Failure> {
    let request = GetPendingChangesRequest { id: vm.clone() };
    let pending = context
        .call(&format!("get the pending changes of vm {vm}"), request)
        .await?;
    context.print_table(&pending.changes, |changes, colours| {
        let table = Table::new(changes)
            .column("FIELD", |it| &it.field)
            .column("CHANGE", |it| &it.text);
        table.render_or_placeholder(colours, "no change waits for a restart")
    })?;
    match pending.undo {
        Some(request) if undo => {
            let request_id = context.request_id();
            context
                .call(&format!("update vm {vm}"), UpdateVmRequest { request_id, ..request })
                .await?;
            context.print_note("these changes were taken back, except for a new password or a larger disk");
        }
        Some(_) => context.print_note(&format!(
            "to apply them: plasmavmc vm restart {vm}. To take them back, add --undo"
        )),
        None if undo && !pending.changes.is_empty() => {
            return Err(Failure::Usage(
                "a new password or a larger disk cannot be taken back".to_owned(),
            ));
        }
        None => {}
    }
    Ok(())
}

/// Changes what `vm create` sets with the same flags.
fn change_settings(changed: &mut SpecUpdate, args: &UpdateArgs) {
    let SpecUpdate { spec, fields } = changed;
    macro_rules! change {
        ($($field:ident)*) => {
            let mut given = CreateVmRequest {
                $($field: spec.$field.clone(),)*
                ..CreateVmRequest::default()
            };
            set_hardware(&mut given, args.board.clone());
            set_policy(&mut given, args.policy.clone());
            $(if given.$field != spec.$field {
                spec.$field = given.$field;
                fields.push(stringify!($field).to_owned());
            })*
        };
    }
    change!(
        cpu machine firmware direct_boot boot_order display tpm os usb_devices pci_devices
        agent ha priority restart depends_on start_delay_s ready_when affinity start_paused
        deletion_protection replicas notes
    );
}

/// Removes and adds devices. New ones get the first names that are free before anything is removed, and new disks get
/// new volumes: the volume of a removed disk still exists, with its data.
fn change_devices(changed: &mut SpecUpdate, args: &UpdateArgs, generation: u64) -> Result<(), Failure> {
    let SpecUpdate { spec, fields } = changed;
    let mut disk_names: Vec<String> = spec.disks.iter().map(|disk| disk.name.clone()).collect();
    let mut nic_names: Vec<String> = spec.nics.iter().map(|nic| nic.name.clone()).collect();
    let mut is_changed = |field: &str| {
        if !fields.iter().any(|known| known == field) {
            fields.push(field.to_owned());
        }
    };
    for name in &args.remove {
        let lists = [
            ("disks", remove_matching(&mut spec.disks, |disk| disk.name == *name)),
            ("nics", remove_matching(&mut spec.nics, |nic| nic.name == *name)),
            (
                "usb_devices",
                remove_matching(&mut spec.usb_devices, |it| it.name == *name),
            ),
            (
                "pci_devices",
                remove_matching(&mut spec.pci_devices, |it| it.name == *name),
            ),
            ("cdroms", remove_matching(&mut spec.cdroms, |cdrom| cdrom.name == *name)),
            (
                "boot_order",
                remove_matching(&mut spec.boot_order, |device| device == name),
            ),
        ];
        let removed: Vec<&str> = lists.iter().filter_map(|&(list, had)| had.then_some(list)).collect();
        if removed.is_empty() {
            return Err(Failure::Usage(format!(
                "{} has no disk, network card or CD-ROM {name}",
                spec.name
            )));
        }
        removed.into_iter().for_each(&mut is_changed);
    }
    for disk in &args.disks {
        let index = free_device_index("disk", &disk_names);
        let disk = disk
            .clone()
            .inherit_pool(&spec.disks)
            .into_disk(&spec.name, index, Some(generation + 1));
        disk_names.push(disk.name.clone());
        spec.disks.push(disk);
        is_changed("disks");
    }
    for nic in &args.nics {
        let mut nic = nic.clone();
        if nic.name.is_empty() {
            nic.name = format!("net{}", free_device_index("net", &nic_names));
        }
        nic_names.push(nic.name.clone());
        spec.nics.push(nic);
        is_changed("nics");
    }
    Ok(())
}

/// Ejects media, inserts an ISO, and adds drives.
fn change_cdroms(changed: &mut SpecUpdate, args: &UpdateArgs) -> Result<(), Failure> {
    let SpecUpdate { spec, fields } = changed;
    for name in &args.eject {
        let Some(drive) = spec.cdroms.iter_mut().find(|drive| drive.name == *name) else {
            return Err(Failure::Usage(format!("{} has no CD-ROM drive {name}", spec.name)));
        };
        (drive.image, drive.iso) = (None, String::new());
    }
    if let Some(iso) = &args.iso {
        let is_empty = |drive: &Cdrom| drive.image.is_none() && drive.iso.is_empty();
        let index = spec.cdroms.iter().position(is_empty).unwrap_or(0);
        if spec.cdroms.is_empty() {
            let name = "cd0".to_owned();
            spec.cdroms.push(Cdrom {
                name,
                ..Cdrom::default()
            });
        }
        let drive = &mut spec.cdroms[index];
        (drive.image, drive.iso) = (None, iso.clone());
    }
    for file in &args.cdroms {
        let names: Vec<String> = spec.cdroms.iter().map(|drive| drive.name.clone()).collect();
        let location = Some(Location::Path(file.clone()));
        spec.cdroms.push(Cdrom {
            name: format!("cd{}", free_device_index("cd", &names)),
            image: Some(DiskLocation { location }),
            iso: String::new(),
        });
    }
    let is_changed = args.iso.is_some() || !args.eject.is_empty() || !args.cdroms.is_empty();
    if is_changed && !fields.iter().any(|field| field == "cdroms") {
        fields.push("cdroms".to_owned());
    }
    Ok(())
}

/// Removes and adds port forwardings. A host port that is already exposed is redirected to the new guest port.
fn change_ports(changed: &mut SpecUpdate, args: &UpdateArgs) -> Result<(), Failure> {
    let ports = &mut changed.spec.exposed_ports;
    for port in &args.unexpose {
        if !remove_matching(ports, |exposed| exposed.port == u32::from(*port)) {
            let name = &changed.spec.name;
            return Err(Failure::Usage(format!("{name} does not expose port {port}")));
        }
    }
    for new in &args.expose {
        ports.retain(|exposed| exposed.port != new.port);
        ports.push(*new);
    }
    if !args.unexpose.is_empty() || !args.expose.is_empty() {
        changed.fields.push("exposed_ports".to_owned());
    }
    Ok(())
}

/// Returns whether any item matched.
fn remove_matching<T>(list: &mut Vec<T>, matches: impl Fn(&T) -> bool) -> bool {
    list.extract_if(.., |item| matches(item)).count() > 0
}

fn free_device_index(prefix: &str, taken: &[String]) -> usize {
    let is_free = |index: &usize| !taken.contains(&format!("{prefix}{index}"));
    (0..=taken.len()).find(is_free).unwrap_or_default()
}

/// Waits until a running VM has applied its live changes, and prints the pending ones. A failed VM is restarted with
/// the change, so its new state is shown instead of the old failure.
async fn wait_until_applied(context: &Context, mut vm: Vm, args: &UpdateArgs) -> Result<(), Failure> {
    let generation = vm.generation;
    let started = Instant::now();
    let mut line = ProgressLine::new(&context.screen);
    while !args.no_wait && vm.observed_generation < generation && started.elapsed() < wait_timeout(context, &vm, args) {
        line.set_message(match vm.state() {
            State::Failed => format!("restarting {}", vm.name),
            _ => format!("applying live changes to {}", vm.name),
        });
        tokio::time::sleep(POLL_INTERVAL).await;
        vm = fetch_vm(context, "check the progress of the update", &vm.id).await?;
    }
    drop(line);
    pending_changes(&vm).for_each(|note| context.print_note(note));
    if !args.no_wait {
        check_no_change_is_retried(&vm, generation)?;
    }
    print_updated(context, &vm)?;
    if !args.no_wait && !args.remove.is_empty() {
        check_devices_removed(&vm, generation)?;
    }
    if !args.expose.is_empty() {
        exposed_ports::print_endpoints(context, &vm).await;
    }
    Ok(())
}

/// Fails if the host has not managed to make a change to the running VM, and keeps trying.
fn check_no_change_is_retried(vm: &Vm, generation: u64) -> Result<(), Failure> {
    let is_behind = vm.state() == State::Running && vm.observed_generation < generation;
    match vm.conditions.iter().find(|condition| condition.name == "retrying") {
        Some(condition) if is_behind => Err(Failure::NotAppliedYet {
            vm: vm.name.clone(),
            why: condition.text.clone(),
        }),
        _ => Ok(()),
    }
}

/// Fails if the running VM still has a device that was to be removed.
fn check_devices_removed(vm: &Vm, generation: u64) -> Result<(), Failure> {
    let name = &vm.name;
    let kept = vm.conditions.iter().find(|condition| condition.name == "not-removed");
    let is_live = matches!(vm.state(), State::Running | State::Paused | State::Frozen);
    let (why, exit_kind) = match kept {
        Some(condition) => (condition.text.clone(), ExitKind::Refused),
        None if is_live && vm.observed_generation < generation => {
            let why = format!("the guest of {name} has not released the device yet, and must be running to do so");
            (why, ExitKind::TimedOut)
        }
        None => return Ok(()),
    };
    Err(Failure::VmNotReady {
        vm: name.clone(),
        message: format!("{why}. 'plasmavmc vm restart {name}' removes the device"),
        exit_kind,
    })
}

/// How long a VM in this state is waited for.
fn wait_timeout(context: &Context, vm: &Vm, args: &UpdateArgs) -> Duration {
    let removals = u32::try_from(args.remove.len()).unwrap_or(u32::MAX);
    let longest = match vm.state() {
        _ if !vm.power_on => Duration::ZERO,
        // Each hot-unplug may take the full timeout, regardless of other pending changes.
        State::Running if removals > 0 => APPLY_TIMEOUT.saturating_mul(removals),
        State::Running => APPLY_TIMEOUT,
        State::Failed => RESTART_TIMEOUT,
        _ => Duration::ZERO,
    };
    context.timeout.map_or(longest, |timeout| timeout.min(longest))
}

/// What does not take effect now, and why.
fn pending_changes(vm: &Vm) -> impl Iterator<Item = &str> {
    let waits = vm.conditions.iter().filter(|condition| condition.name == "next-start");
    waits.map(|condition| condition.text.as_str())
}

fn print_updated(context: &Context, vm: &Vm) -> Result<(), Failure> {
    if context.screen.prints_only_ids() {
        return Ok(());
    }
    context.print(vm, || format!("updated: {}", vm_line(vm)))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use plasmavmc_proto::api::{Affinity, AgentPolicy, DirectBoot};

    use super::*;
    use crate::args::{Cli, Command, VmCommand};

    fn parsed(line: &str) -> Result<UpdateArgs, String> {
        let words = format!("plasmavmc vm update web {line}");
        let cli = Cli::try_parse_from(words.split_whitespace()).map_err(|error| error.to_string())?;
        match cli.command {
            Some(Command::Vm(VmCommand::Update(args))) => Ok(*args),
            _ => Err("no update".to_owned()),
        }
    }

    fn changed(line: &str) -> Result<(Vec<String>, Vec<String>), String> {
        let args = parsed(line)?;
        let disk = |name: &str| plasmavmc_proto::api::Disk {
            name: name.to_owned(),
            ..Default::default()
        };
        let spec = VmSpec {
            name: "web".to_owned(),
            disks: vec![disk("disk0"), disk("disk2")],
            ..VmSpec::default()
        };
        let fields = Vec::new();
        let mut changed = SpecUpdate { spec, fields };
        change_devices(&mut changed, &args, 3).map_err(|failure| failure.to_string())?;
        let nics = changed.spec.nics.into_iter().map(|nic| nic.name);
        let names = changed.spec.disks.into_iter().map(|disk| disk.name).chain(nics);
        Ok((names.collect(), changed.fields))
    }

    #[test]
    fn the_flags_of_qm_work() {
        let args = parsed("--cores 4 --size +1G --name shop").unwrap();
        let mut changed = apply_assignments(&VmSpec::default(), &field_assignments(&args)).unwrap();
        assert!(
            change_name_and_size(&mut changed, &args)
                .unwrap_err()
                .to_string()
                .contains("has no disk")
        );
        changed.spec.disks.push(plasmavmc_proto::api::Disk {
            size_mb: 10,
            ..Default::default()
        });
        change_name_and_size(&mut changed, &args).unwrap();
        let VmSpec { vcpus, name, disks, .. } = &changed.spec;
        assert_eq!((*vcpus, name.as_str(), disks[0].size_mb), (4, "shop", 1034));
    }

    #[test]
    fn ports_are_closed_and_opened_by_their_number_on_the_hosts() {
        let changed = |line: &str| {
            let words = format!("plasmavmc vm update web {line}");
            let cli = Cli::try_parse_from(words.split_whitespace()).unwrap();
            let Some(Command::Vm(VmCommand::Update(args))) = cli.command else {
                panic!("no update");
            };
            let mut changed = SpecUpdate {
                spec: VmSpec {
                    exposed_ports: [(80, 80), (443, 443)].map(exposed_port).into(),
                    ..VmSpec::default()
                },
                fields: Vec::new(),
            };
            change_ports(&mut changed, &args).map_err(|failure| failure.to_string())?;
            Ok::<_, String>((changed.spec.exposed_ports, changed.fields))
        };
        let check = |line: &str, ports: &[(u32, u32)]| {
            let ports: Vec<_> = ports.iter().copied().map(exposed_port).collect();
            assert_eq!(changed(line), Ok((ports, vec!["exposed_ports".to_owned()])), "{line}");
        };
        check("--unexpose 80 --expose 22022:22", &[(443, 443), (22022, 22)]);
        check("--expose 80:8080", &[(443, 443), (80, 8080)]);
        assert!(
            changed("--unexpose 81")
                .unwrap_err()
                .contains("does not expose port 81")
        );
    }

    #[test]
    fn allowed_ports_are_replaced_and_all_is_the_default() {
        let before = VmSpec {
            allowed_ports: "80".to_owned(),
            ..VmSpec::default()
        };
        for (line, expected) in [("--allow 22", "22"), ("--allow 443,22", "22,443"), ("--allow all", "")] {
            let changed = set_fields(&before, &field_assignments(&parsed(line).unwrap())).unwrap();
            assert_eq!(
                (changed.spec.allowed_ports.as_str(), changed.fields.len()),
                (expected, 1)
            );
        }
    }

    #[test]
    fn the_condition_for_being_ready_is_replaced_as_a_whole() {
        let when = |port: u32, script: &str| {
            let script = script.to_owned();
            Some(plasmavmc_proto::api::ReadyWhen { port, script })
        };
        let before = VmSpec {
            ready_when: when(5432, ""),
            ..VmSpec::default()
        };
        for (condition, expected) in [
            ("port:80", when(80, "")),
            ("script:[ \"$a\" = 'b: c' ] # d", when(0, "[ \"$a\" = 'b: c' ] # d")),
            ("agent", when(0, "")),
        ] {
            let mut args = parsed("").unwrap();
            args.policy.ready_when = Some(crate::parse::parse_ready_when(condition).unwrap());
            let (spec, fields) = (before.clone(), Vec::new());
            let mut changed = SpecUpdate { spec, fields };
            change_settings(&mut changed, &args);
            assert_eq!(
                (changed.spec.ready_when, changed.fields),
                (expected, vec!["ready_when".to_owned()])
            );
        }
    }

    #[test]
    fn settings_are_changed_by_the_flags_that_a_vm_is_created_with() {
        let affinity = |host: &str| Affinity {
            hosts: vec![host.to_owned()],
            apart_from: vec!["db".to_owned()],
            ..Affinity::default()
        };
        let before = VmSpec {
            affinity: Some(affinity("h1")),
            priority: Some(7),
            ..VmSpec::default()
        };
        let changed = |spec: &VmSpec, line: &str| {
            let (spec, fields) = (spec.clone(), Vec::new());
            let mut changed = SpecUpdate { spec, fields };
            change_settings(&mut changed, &parsed(line).unwrap());
            changed
        };
        let after = changed(&before, "--agent none --host h2 --deletion-protection --tpm");
        assert_eq!(after.fields, ["tpm", "agent", "affinity", "deletion_protection"]);
        let expected = VmSpec {
            affinity: Some(affinity("h2")),
            agent: AgentPolicy::None.into(),
            deletion_protection: true,
            tpm: true,
            ..before
        };
        assert_eq!(after.spec, expected);
        assert_eq!(changed(&expected, "--agent required").fields, ["agent"]);
        let boot = |kernel: &str| DirectBoot {
            kernel: kernel.to_owned(),
            initrd: "/initrd".to_owned(),
            cmdline: "quiet".to_owned(),
        };
        let old = VmSpec {
            direct_boot: Some(boot("/old")),
            ..VmSpec::default()
        };
        assert_eq!(changed(&old, "--kernel /new").spec.direct_boot, Some(boot("/new")));
        assert!(parsed("--agent none --file web.yaml").is_err());
    }

    fn exposed_port((port, guest_port): (u32, u32)) -> plasmavmc_proto::api::ExposedPort {
        plasmavmc_proto::api::ExposedPort {
            port,
            guest_port,
            udp: false,
        }
    }

    #[test]
    fn devices_get_free_names_and_go_by_name() {
        let check = |line: &str, names: &[&str], fields: &[&str]| {
            let texts = |list: &[&str]| list.iter().map(ToString::to_string).collect::<Vec<_>>();
            assert_eq!(changed(line), Ok((texts(names), texts(fields))), "{line}");
        };
        check(
            "--disk pool=p,size=1G --disk pool=p,size=1G",
            &["disk0", "disk2", "disk1", "disk3"],
            &["disks"],
        );
        check("--remove disk0 --nic user", &["disk2", "net0"], &["disks", "nics"]);
        check("--remove disk2 --disk pool=p,size=1G", &["disk0", "disk1"], &["disks"]);
        assert!(
            changed("--remove disk7")
                .unwrap_err()
                .contains("no disk, network card or CD-ROM disk7")
        );
    }

    #[test]
    fn a_disc_goes_into_an_empty_drive_or_else_replaces_the_first_one() {
        let discs = |before: &[(&str, &str)], line: &str| {
            let drives = before.iter().map(|(name, iso)| Cdrom {
                name: (*name).to_owned(),
                iso: (*iso).to_owned(),
                image: None,
            });
            let spec = VmSpec {
                cdroms: drives.collect(),
                ..VmSpec::default()
            };
            let mut changed = SpecUpdate {
                spec,
                fields: Vec::new(),
            };
            change_cdroms(&mut changed, &parsed(line).unwrap()).map_err(|failure| failure.to_string())?;
            assert_eq!(changed.fields, ["cdroms"]);
            let drives = changed.spec.cdroms.iter();
            let found: Vec<String> = drives.map(|drive| format!("{}={}", drive.name, drive.iso)).collect();
            Ok::<_, String>(found)
        };
        let both = [("cd0", "win11"), ("cd1", "virtio")];
        assert_eq!(discs(&[], "--iso a").unwrap(), ["cd0=a"]);
        assert_eq!(discs(&both, "--iso a").unwrap(), ["cd0=a", "cd1=virtio"]);
        assert_eq!(discs(&both, "--eject cd1 --iso a").unwrap(), ["cd0=win11", "cd1=a"]);
        assert_eq!(discs(&both, "--eject cd0").unwrap(), ["cd0=", "cd1=virtio"]);
        assert_eq!(discs(&both[1..], "--cdrom /a.iso").unwrap(), ["cd1=virtio", "cd0="]);
        assert!(discs(&both, "--eject cd7").unwrap_err().contains("no CD-ROM drive cd7"));
    }
}
