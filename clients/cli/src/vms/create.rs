//! Creates VMs.

use std::path::{Path, PathBuf};

use plasmavmc_envfile::new_vm::{apply_defaults, general_defaults};
use plasmavmc_proto::api::{
    Affinity, Cdrom, CloudInit, Cpu, CreateVmRequest, DirectBoot, DiskLocation, Firmware, GetOperationRequest,
    GetVmDefaultsRequest, Nic, Vm, VmDefaults, VmSpec, disk_location, nic,
};
use plasmavmc_types::AllowedPorts;

use super::file::merge_file;
use super::inspect::fetch_vm;
use super::milestone::wait_for_milestone;
use super::ssh::shell_quote;
use super::{exposed_ports, guest, replica_limits};
use crate::args::{BootMilestone, CreateArgs, GuestArgs, HardwareArgs, OutputFormat, VmPolicyArgs};
use crate::context::Context;
use crate::failure::Failure;
use crate::parse::{DiskArg, with_flag_names};
use crate::show::{private_addresses, vm_line};
use crate::{operations, progress, show};

const SSH_PORT: u16 = 22;
/// Maps `--disk` options in server errors to the flags of the `root` disk.
const ROOT_DISK_FLAGS: [(&str, &str); 3] = [
    ("size= of root", "--size"),
    ("pool= of root", "--pool"),
    ("image= of root", "--image"),
];

pub async fn run(context: &Context, mut args: CreateArgs) -> Result<(), Failure> {
    let (no_wait, until) = (args.wait.no_wait, args.until.until);
    // Authors of files and programs know the fields by their names in the specification.
    let uses_flags = args.file.is_none() && context.screen.format == OutputFormat::Table;
    let has_root = args.image.is_some() || !args.isos.is_empty();
    let mut files = args.guest.ssh_keys.iter().map(Path::new);
    let private_key = files.find_map(guest::private_key_path);
    let defaults = match args.image.as_ref().or(args.isos.first()) {
        Some(image) => fetch_vm_defaults(context, image, args.board.os.map_or(0, i32::from)).await?,
        None => general_defaults(),
    };
    let has_devices = !args.board.usb.is_empty() || !args.board.pci.is_empty();
    if let Some(image) = args
        .image
        .as_mut()
        .filter(|_| has_devices && !defaults.image_with_drivers.is_empty())
    {
        image.clone_from(&defaults.image_with_drivers);
        context.print_note(&format!(
            "using image {image}, whose kernel has drivers for USB and PCI devices"
        ));
    }
    let mut request = CreateVmRequest {
        request_id: context.request_id(),
        wait: false,
        ..build_request(args, &defaults)?
    };
    if let Some(cloud_init) = &mut request.cloud_init {
        guest::choose_ssh_keys(context, cloud_init).await?;
    }
    let (disks, drives, ports) = (request.disks.clone(), request.cdroms.len(), request.exposed_ports.len());
    let words = |text: &str| {
        let typed = (0..drives).fold(with_flag_names(text, &disks), |text, drive| {
            text.replace(&format!("cdroms[{drive}].iso"), "--iso")
        });
        let typed = (0..ports).fold(typed, |text, port| {
            text.replace(&format!("exposed_ports[{port}].port"), "--expose")
        });
        let typed = typed.replace("exposed_ports", "--expose");
        let of_root = ROOT_DISK_FLAGS.iter().filter(|_| has_root);
        of_root.fold(typed, |text, (disk, flag)| text.replace(disk, flag))
    };
    let made = create_and_wait(context, request, (no_wait, until), private_key).await;
    if made.is_ok() && !defaults.next_step.is_empty() {
        context.print_note(&format!("next: {}", defaults.next_step));
    }
    made.map_err(|failure| match uses_flags {
        true => failure.map_message(words),
        false => failure,
    })
}

/// The defaults for a VM that boots from this image or ISO.
pub async fn fetch_vm_defaults(context: &Context, image: &str, os: i32) -> Result<VmDefaults, Failure> {
    let image = image.to_owned();
    context
        .call("get the VM defaults", GetVmDefaultsRequest { image, os })
        .await
}

/// Returns when the VM runs. Its image is pulled first, if necessary.
pub async fn create_and_start(context: &Context, mut request: CreateVmRequest) -> Result<Vm, Failure> {
    let action = format!("create vm {}", request.name);
    request.request_id = context.request_id();
    let vm = context.call(&action, request).await?;
    if let Some(operation) = find_start_operation(context, &vm).await? {
        progress::wait_for_operation(context, operation).await?;
    }
    fetch_vm(context, &action, &vm.id).await
}

async fn create_and_wait(
    context: &Context,
    request: CreateVmRequest,
    (no_wait, until): (bool, Option<BootMilestone>),
    private_key: Option<PathBuf>,
) -> Result<(), Failure> {
    let (should_start, requested_replicas) = (!request.powered_off, request.replicas);
    let mut vm = context.call(&format!("create vm {}", request.name), request).await?;
    // The cluster pulls its image first.
    if vm.spec.is_none()
        && !no_wait
        && let Some(operation) = find_start_operation(context, &vm).await?
    {
        progress::wait_for_operation(context, operation).await?;
        vm = fetch_vm(context, &format!("get vm {}", vm.name), &vm.id).await?;
    }
    if requested_replicas == 0 {
        print_replication_hint(context, &vm);
    }
    replica_limits::print_new(context, None, vm.spec.as_ref());
    let without_ssh = vm.spec.as_ref().and_then(ssh_blocked_hint);
    if let Some(note) = &without_ssh {
        context.print_note(note);
    }
    if no_wait && should_start && uuid::Uuid::try_parse(&vm.operation).is_ok() {
        let operation = &vm.operation;
        let note = format!("running in the background; to wait: plasmavmc op wait {operation}");
        context.print_note(&note);
    }
    if !should_start || no_wait {
        return print_created(context, &vm);
    }
    let Some(operation) = find_start_operation(context, &vm).await? else {
        return print_created(context, &vm);
    };
    progress::wait_for_operation(context, operation).await?;
    let reached = match until {
        Some(milestone) => wait_for_milestone(context, &vm.name, milestone).await,
        None => Ok(()),
    };
    let vm = fetch_vm(context, &format!("get vm {}", vm.name), &vm.id).await?;
    print_created(context, &vm)?;
    reached?;
    exposed_ports::print_endpoints(context, &vm).await;
    print_sync_hint(context, &vm);
    let is_reachable = |nic: &Nic| !matches!(nic.network, Some(nic::Network::User(_)));
    if let Some(spec) = &vm.spec
        && let Some(cloud_init) = &spec.cloud_init
        && spec.nics.iter().any(is_reachable)
        && without_ssh.is_none()
    {
        let mut command = format!("plasmavmc vm ssh {}", vm.name);
        // `vm ssh` finds these by itself.
        let found = guest::local_private_keys(&cloud_init.ssh_keys);
        if let Some(key) = private_key.filter(|_| found.is_empty()) {
            command.push_str(&format!(" -- -i {}", shell_quote(&key.to_string_lossy())));
        }
        let when = match private_addresses(&vm).next().is_some() || !vm.guest_addresses.is_empty() {
            true => "log in",
            false => "log in once 'plasmavmc vm list' shows its address",
        };
        context.print_note(&format!("{when}: {command}"));
    }
    Ok(())
}

fn print_replication_hint(context: &Context, vm: &Vm) {
    if let Some(why) = &vm.no_replica_reason {
        let mut note = format!("the VM gets no replica and does not survive a host failure, because {why}");
        let mut disks = vm.spec.iter().flat_map(|spec| &spec.disks);
        if !disks.any(|disk| disk.format() == plasmavmc_proto::api::DiskFormat::Raw && !disk.read_only) {
            note += &format!("; 'plasmavmc vm update {} --replicas 2' adds one anyway", vm.name);
        }
        context.print_note(&note);
    }
    if vm.spec.as_ref().is_some_and(|spec| spec.replicas > 1) {
        let name = &vm.name;
        context.print_note(&format!(
            "the disks are replicated on two hosts: once in sync, the VM survives a host failure; 'plasmavmc \
             vm update {name} --replicas 1' saves space and makes writes faster"
        ));
    }
}

fn print_sync_hint(context: &Context, vm: &Vm) {
    if vm
        .replication
        .as_ref()
        .is_some_and(|replication| replication.in_sync.len() < 2)
    {
        let name = &vm.name;
        context.print_note(&format!(
            "the disks are syncing to another host: 'plasmavmc vm get {name}' shows when the VM is protected"
        ));
    }
}

/// A hint on how to enable `vm ssh`, if the VM's firewall blocks it.
fn ssh_blocked_hint(spec: &VmSpec) -> Option<String> {
    let allowed = AllowedPorts::new(&spec.allowed_ports).ok()?;
    let is_exposed = spec
        .exposed_ports
        .iter()
        .any(|exposed| exposed.guest_port == u32::from(SSH_PORT));
    let name = &spec.name;
    (!allowed.may_allow(SSH_PORT) && !is_exposed).then(|| {
        let more = allowed.with(SSH_PORT, None);
        format!("'vm ssh' needs port 22, which is not allowed: 'plasmavmc vm update {name} --allow {more}' allows it")
    })
}

pub(super) fn print_created(context: &Context, vm: &Vm) -> Result<(), Failure> {
    if context.screen.prints_only_ids() {
        return show::print(&vm.id);
    }
    context.print(vm, || format!("{}\nid {}", vm_line(vm), vm.id))
}

/// The operation that starts the VM: the one that the VM names, otherwise the VM's newest one.
pub(super) async fn find_start_operation(
    context: &Context,
    vm: &Vm,
) -> Result<Option<plasmavmc_proto::api::Operation>, Failure> {
    if uuid::Uuid::try_parse(&vm.operation).is_ok() {
        let request = GetOperationRequest {
            id: vm.operation.clone(),
        };
        return context.call("get the operation", request).await.map(Some);
    }
    Ok(operations::fetch_all(context, &vm.id, true, 1).await?.pop())
}

/// Reads the file first; flags override it.
fn build_request(args: CreateArgs, defaults: &VmDefaults) -> Result<CreateVmRequest, Failure> {
    let mut request = CreateVmRequest::default();
    if let Some(file) = &args.file {
        request = merge_file(&request, file)?;
    }
    if let Some(name) = args.name {
        request.name = name;
    }
    if request.name.is_empty() {
        return Err(Failure::Usage(
            "the VM has no name; use plasmavmc vm create NAME, or set name: in the file".to_owned(),
        ));
    }
    // The server would also refuse the names of the volumes, which are made from this one.
    plasmavmc_types::VmName::new(request.name.as_str()).map_err(|invalid| Failure::Usage(invalid.to_string()))?;
    set_if_given(&mut request.vcpus, args.vcpus);
    set_if_given(&mut request.memory_mb, args.memory);
    set_if_given(&mut request.vmid, args.vmid);
    request.labels.extend(args.labels);
    request.exposed_ports.extend(args.expose);
    set_if_given(&mut request.allowed_ports, args.allow);
    set_if_given(&mut request.allowed_outgoing, args.allow_out);
    request.powered_off |= args.stopped;
    let (has_image, has_iso) = (args.image.is_some(), !args.isos.is_empty());
    let has_disk = !request.disks.is_empty() || !args.disks.is_empty();
    if has_image || args.size.is_some() || args.pool.is_some() || (has_iso && !has_disk) {
        // The server knows only the general size, and that of the image.
        let is_special = defaults.disk_mb != general_defaults().disk_mb;
        let size_mb = args.size.or((!has_image || is_special).then_some(defaults.disk_mb));
        let root = DiskArg::root_disk(args.image.unwrap_or_default(), size_mb, args.pool);
        request.disks.insert(0, root.into_disk(&request.name, 0, None));
    }
    for disk in args.disks {
        let disk = disk
            .inherit_pool(&request.disks)
            .into_disk(&request.name, request.disks.len(), None);
        request.disks.push(disk);
    }
    for mut nic in args.nics {
        if nic.name.is_empty() {
            nic.name = format!("net{}", request.nics.len());
        }
        request.nics.push(nic);
    }
    add_cdroms(&mut request, args.isos, args.cdroms);
    if has_image || has_iso {
        apply_defaults(&mut request, defaults);
        add_drivers_disc(&mut request, defaults);
    }
    if has_image && !defaults.lacks_cloud_init || args.guest != GuestArgs::default() {
        let cloud_init = request.cloud_init.get_or_insert_with(CloudInit::default);
        guest::apply_cloud_init_flags(cloud_init, args.guest)?;
    }
    set_hardware(&mut request, args.board);
    set_policy(&mut request, args.policy);
    let boots = request.direct_boot.is_some() || !request.disks.is_empty() || !request.cdroms.is_empty();
    let missing = match (request.vcpus, request.memory_mb) {
        (0, _) if boots => "the VM has no vCPUs; add --vcpus 1 --memory 512M",
        (0, _) => {
            "an image or a VM size is required; add --image debian-12 for a ready-to-use guest, \
             or --vcpus 1 --memory 512M"
        }
        (_, 0) => "the VM has no memory; add --memory 512M",
        _ => return Ok(request),
    };
    Err(Failure::Usage(missing.to_owned()))
}

/// Adds a CD-ROM drive for each image of the cluster, and for each file of the host.
fn add_cdroms(request: &mut CreateVmRequest, isos: Vec<String>, files: Vec<String>) {
    let of_cluster = isos.into_iter().map(|iso| (None, iso));
    let of_host = files.into_iter().map(|file| {
        let location = Some(disk_location::Location::Path(file));
        (Some(DiskLocation { location }), String::new())
    });
    for (image, iso) in of_cluster.chain(of_host) {
        let name = format!("cd{}", request.cdroms.len());
        request.cdroms.push(Cdrom { name, image, iso });
    }
}

/// Only for an installation.
fn add_drivers_disc(request: &mut CreateVmRequest, defaults: &VmDefaults) {
    let iso = &defaults.drivers_iso;
    if !iso.is_empty() && request.cdroms.len() == 1 && request.cdroms[0].iso != *iso {
        add_cdroms(request, vec![iso.clone()], Vec::new());
    }
}

fn set_if_given<T>(field: &mut T, given: Option<T>) {
    if let Some(given) = given {
        *field = given;
    }
}

/// Lists that are given replace those of the request.
fn replace_if_given<T>(list: &mut Vec<T>, given: Vec<T>) {
    if !given.is_empty() {
        *list = given;
    }
}

pub(super) fn set_hardware(request: &mut CreateVmRequest, args: HardwareArgs) {
    if let Some(kernel) = args.kernel {
        let boot = request.direct_boot.get_or_insert_with(DirectBoot::default);
        boot.kernel = kernel;
        set_if_given(&mut boot.initrd, args.initrd);
        set_if_given(&mut boot.cmdline, args.cmdline);
    }
    if args.secure_boot {
        request.set_firmware(Firmware::UefiSecureBoot);
    } else if args.uefi {
        request.set_firmware(Firmware::Uefi);
    } else if args.bios {
        request.set_firmware(Firmware::Bios);
    }
    request.tpm |= args.tpm;
    set_if_given(&mut request.os, args.os.map(i32::from));
    for (devices, given) in [
        (&mut request.usb_devices, args.usb),
        (&mut request.pci_devices, args.pci),
    ] {
        devices.retain(|device| given.iter().all(|new| new.name != device.name));
        devices.extend(given);
    }
    set_if_given(&mut request.machine, args.machine);
    if args.cpu.is_some() || args.sockets.is_some() || !args.cpu_flags.is_empty() {
        let cpu = request.cpu.get_or_insert_with(Cpu::default);
        set_if_given(&mut cpu.model, args.cpu);
        replace_if_given(&mut cpu.flags, args.cpu_flags);
        set_if_given(&mut cpu.sockets, args.sockets);
    }
    replace_if_given(&mut request.boot_order, args.boot_order);
    set_if_given(&mut request.display, args.display.map(i32::from));
}

pub(super) fn set_policy(request: &mut CreateVmRequest, args: VmPolicyArgs) {
    set_if_given(&mut request.agent, args.agent.map(i32::from));
    set_if_given(&mut request.ha, args.ha.map(i32::from));
    set_if_given(&mut request.replicas, args.replicas);
    request.priority = args.priority.or(request.priority);
    request.restart = args.restart.or(request.restart);
    replace_if_given(&mut request.depends_on, args.depends_on);
    set_if_given(
        &mut request.start_delay_s,
        args.start_delay
            .map(|delay| u32::try_from(delay.as_secs()).unwrap_or(u32::MAX)),
    );
    set_if_given(&mut request.ready_when, args.ready_when.map(Some));
    request.start_paused |= args.start_paused;
    request.deletion_protection |= args.deletion_protection;
    set_if_given(&mut request.notes, args.notes);
    let given = Affinity {
        hosts: args.hosts,
        apart_from: args.apart_from,
        together_with: args.together_with,
        prefer_hosts: args.prefer_host,
        prefer_apart_from: args.prefer_apart_from,
        prefer_together_with: args.prefer_together_with,
    };
    if given != Affinity::default() {
        let affinity = request.affinity.get_or_insert_with(Affinity::default);
        replace_if_given(&mut affinity.hosts, given.hosts);
        replace_if_given(&mut affinity.apart_from, given.apart_from);
        replace_if_given(&mut affinity.together_with, given.together_with);
        replace_if_given(&mut affinity.prefer_hosts, given.prefer_hosts);
        replace_if_given(&mut affinity.prefer_apart_from, given.prefer_apart_from);
        replace_if_given(&mut affinity.prefer_together_with, given.prefer_together_with);
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use plasmavmc_proto::api::{
        AgentPolicy, Dependency, Disk, ExposedPort, HaPolicy, Image, ListImagesResponse, RestartPolicy,
        SetSshKeysResponse, Volume,
    };
    use prost::Message;
    use tonic::Status;

    use super::*;
    use crate::args::{Cli, Command, GlobalArgs, VmCommand};
    use crate::fake::{FakeServer, single_response};
    use crate::show::Printer;

    fn parsed(line: &str) -> Result<(GlobalArgs, CreateArgs), String> {
        let words = format!("plasmavmc vm create {line}");
        let cli = Cli::try_parse_from(words.split_whitespace()).map_err(|error| error.to_string())?;
        match cli.command {
            Some(Command::Vm(VmCommand::Create(args))) => Ok((cli.global, *args)),
            _ => Err("no create".to_owned()),
        }
    }

    fn made(line: &str) -> Result<CreateVmRequest, String> {
        let (_, args) = parsed(line)?;
        build_request(args, &general_defaults()).map_err(|failure| failure.to_string())
    }

    fn minimal() -> CreateVmRequest {
        CreateVmRequest {
            name: "web".to_owned(),
            vcpus: 2,
            memory_mb: 4096,
            ..CreateVmRequest::default()
        }
    }

    fn expected_cpu() -> Cpu {
        Cpu {
            flags: Vec::new(),
            sockets: 2,
            model: "max".to_owned(),
        }
    }

    #[test]
    fn flags_become_a_request() {
        assert_eq!(made("web --vcpus 2 --memory 4G"), Ok(minimal()));
        let line = "web --vcpus 2 -m 4G --vmid 101 --stopped --disk pool=p,size=1G --disk path=/b,size=2G --nic user \
                    --cdrom /a.iso --kernel /k --initrd /i --cmdline quiet --uefi --tpm --machine q35 --cpu max \
                    --sockets 2 --agent optional --ha --priority 200 --restart never --depends-on db:running \
                    --start-delay 5s --start-paused --host h1 --apart-from db";
        let disk = |name: &str, size_mb, location| Disk {
            name: name.to_owned(),
            size_mb,
            location: Some(DiskLocation {
                location: Some(location),
            }),
            ..Disk::default()
        };
        let volume = Volume {
            pool: "p".to_owned(),
            volume: "web-disk0".to_owned(),
        };
        let iso = disk_location::Location::Path("/a.iso".to_owned());
        let expected = CreateVmRequest {
            vmid: 101,
            powered_off: true,
            disks: vec![
                disk("disk0", 1024, disk_location::Location::Volume(volume)),
                disk("disk1", 2048, disk_location::Location::Path("/b".to_owned())),
            ],
            nics: vec![Nic {
                name: "net0".to_owned(),
                network: Some(nic::Network::User(true)),
                ..Nic::default()
            }],
            cdroms: vec![Cdrom {
                name: "cd0".to_owned(),
                image: Some(DiskLocation { location: Some(iso) }),
                ..Cdrom::default()
            }],
            direct_boot: Some(DirectBoot {
                kernel: "/k".to_owned(),
                initrd: "/i".to_owned(),
                cmdline: "quiet".to_owned(),
            }),
            firmware: Firmware::Uefi.into(),
            tpm: true,
            machine: "q35".to_owned(),
            cpu: Some(expected_cpu()),
            agent: AgentPolicy::Optional.into(),
            ha: HaPolicy::On.into(),
            priority: Some(200),
            restart: Some(RestartPolicy {
                never: true,
                ..RestartPolicy::default()
            }),
            depends_on: vec![Dependency {
                vm: "db".to_owned(),
                until: 1,
            }],
            start_delay_s: 5,
            start_paused: true,
            affinity: Some(Affinity {
                hosts: vec!["h1".to_owned()],
                apart_from: vec!["db".to_owned()],
                ..Affinity::default()
            }),
            ..minimal()
        };
        assert_eq!(made(line), Ok(expected));
    }

    #[test]
    fn a_vm_that_has_something_to_run_is_only_asked_for_its_size() {
        for (flags, says) in [
            ("", "an image or a VM size is required"),
            ("--kernel /k", "add --vcpus 1"),
        ] {
            let incomplete = made(&format!("web {flags}")).unwrap_err();
            assert!(incomplete.contains(says), "{incomplete}");
        }
    }

    #[test]
    fn a_vm_can_say_when_it_is_ready() {
        let request = made("web --vcpus 2 -m 4G --ready-when port:80").unwrap();
        assert_eq!(request.ready_when.map(|when| when.port), Some(80));
    }

    #[test]
    fn each_exposed_port_is_asked_for() {
        let request = made("web --vcpus 2 -m 4G --expose 8080:80 --expose 443:443").unwrap();
        let ports = request.exposed_ports.iter();
        let ports: Vec<_> = ports.map(|exposed| (exposed.port, exposed.guest_port)).collect();
        assert_eq!(ports, [(8080, 80), (443, 443)]);
    }

    #[test]
    fn who_leaves_out_port_22_hears_that_ssh_needs_it() {
        let note = |allowed: &str, exposed: &[u32]| {
            let exposed = exposed.iter().map(|port| ExposedPort {
                port: 2022,
                guest_port: *port,
                udp: false,
            });
            ssh_blocked_hint(&VmSpec {
                name: "web".to_owned(),
                allowed_ports: allowed.to_owned(),
                exposed_ports: exposed.collect(),
                ..VmSpec::default()
            })
        };
        assert!(note("80,443", &[]).unwrap().contains("vm update web --allow 22,80,443"));
        assert_eq!(
            [note("", &[]), note("20-25", &[]), note("80", &[22])],
            [None, None, None]
        );
    }

    #[test]
    fn an_image_brings_all_that_its_guest_needs() {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("me.pub");
        std::fs::write(&key, "ssh-ed25519 AAAA me\n").unwrap();
        let line = format!("web --image debian-12 --ssh-key {}", key.display());
        let volume = Volume {
            pool: "default".to_owned(),
            volume: "web-root".to_owned(),
        };
        let root = Disk {
            name: "root".to_owned(),
            location: Some(DiskLocation {
                location: Some(disk_location::Location::Volume(volume)),
            }),
            image: "debian-12".to_owned(),
            ..Disk::default()
        };
        let card = Nic {
            name: "net0".to_owned(),
            network: Some(nic::Network::Named("private".to_owned())),
            ..Nic::default()
        };
        let cloud_init = CloudInit {
            ssh_keys: vec!["ssh-ed25519 AAAA me".to_owned()],
            ..CloudInit::default()
        };
        let expected = CreateVmRequest {
            memory_mb: 2048,
            disks: vec![root],
            nics: vec![card],
            cloud_init: Some(cloud_init),
            ..minimal()
        };
        assert_eq!(made(&line), Ok(expected));
        let chosen = "--vcpus 4 -m 8G --size 40G --disk pool=p,size=1G --nic user --user me --password-hash $6$a$b";
        let request = made(&format!("{line} {chosen}")).unwrap();
        assert_eq!((request.vcpus, request.memory_mb, request.nics.len()), (4, 8192, 1));
        let disks = request.disks.iter().map(|disk| (disk.name.as_str(), disk.size_mb));
        assert_eq!(disks.collect::<Vec<_>>(), [("root", 40_960), ("disk1", 1024)]);
        let cloud_init = request.cloud_init.unwrap();
        assert_eq!(
            (cloud_init.user.as_str(), cloud_init.password_hash.as_str()),
            ("me", "$6$a$b")
        );
    }

    #[test]
    fn a_vm_to_install_by_hand_has_its_discs_and_no_cloud_init() {
        let request = made("win --disk size=64G --iso win11 --iso virtio-win --memory 4G").unwrap();
        let drives = request.cdroms.iter();
        let discs: Vec<_> = drives.map(|drive| (drive.name.as_str(), drive.iso.as_str())).collect();
        assert_eq!(discs, [("cd0", "win11"), ("cd1", "virtio-win")]);
        assert_eq!((request.vcpus, request.memory_mb, request.nics.len()), (2, 4096, 1));
        assert_eq!((request.disks[0].size_mb, request.cloud_init), (65_536, None));
        assert_eq!(request.disks.len(), 1);
    }

    #[test]
    fn a_vm_to_install_by_hand_has_a_first_disk_like_one_from_an_image() {
        for (line, size_mb, pool) in [
            ("old --iso debian", 10_240, "default"),
            ("old --iso debian --size 20G --pool nas", 20_480, "nas"),
        ] {
            let disks = made(line).unwrap().disks;
            let volume = Volume {
                pool: pool.to_owned(),
                volume: "old-root".to_owned(),
            };
            let location = disks[0].location.clone().and_then(|location| location.location);
            assert_eq!(location, Some(disk_location::Location::Volume(volume)), "{line}");
            assert_eq!((disks.len(), disks[0].size_mb), (1, size_mb), "{line}");
        }
    }

    #[test]
    fn flags_go_over_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("web.yaml");
        std::fs::write(
            &path,
            "name: web\nvcpus: 1\nmemory_mb: 4G\nnics: [{name: net0, user: true}]\n",
        )
        .unwrap();
        let request = made(&format!("--file {} --vcpus 2 --nic bridge=br0", path.display())).unwrap();
        assert_eq!(
            (request.name.as_str(), request.vcpus, request.memory_mb),
            ("web", 2, 4096)
        );
        assert_eq!(
            request.nics.iter().map(|nic| nic.name.as_str()).collect::<Vec<_>>(),
            ["net0", "net1"]
        );
    }

    #[test]
    fn what_is_missing_is_named() {
        let table = [
            ("--vcpus 1 --memory 1G", "no name; use plasmavmc vm create NAME"),
            ("web --memory 1G", "--vcpus 1"),
            ("web --vcpus 1", "--memory 512M"),
        ];
        for (line, says) in table {
            let error = made(line).unwrap_err();
            assert!(error.contains(says), "{line}: {error}");
        }
    }

    #[tokio::test]
    async fn a_refusal_names_what_was_typed_and_for_programs_the_field() {
        let image = Image {
            name: "debian-12".to_owned(),
            ..Image::default()
        };
        let images = ListImagesResponse { images: vec![image] };
        let fake = FakeServer::with_responses(move |call, request| match call {
            "ListImages" => single_response(&images),
            "WhoAmI" => single_response(&plasmavmc_proto::api::WhoAmIResponse::default()),
            "SetSshKeys" => single_response(&SetSshKeysResponse::default()),
            "CreateVm" if CreateVmRequest::decode(request).unwrap().exposed_ports.len() == 2 => {
                Err(Status::invalid_argument("exposed_ports[1].port is 81, taken"))
            }
            "CreateVm" if !CreateVmRequest::decode(request).unwrap().exposed_ports.is_empty() => {
                Err(Status::invalid_argument("exposed_ports needs a network card"))
            }
            "GetVmDefaults" => single_response(&general_defaults()),
            _ => Err(Status::invalid_argument("disks[0].size_mb is 0 MiB")),
        })
        .await;
        for (flags, form, says) in [
            ("--disk pool=p,size=1G", "table", "size= of disk0 is 0 MiB"),
            ("--disk pool=p,size=1G", "json", "disks[0].size_mb is 0 MiB"),
            ("--image debian-12 --size 1M", "table", "--size is 0 MiB"),
            ("--expose 80:80 --expose 81:80", "table", "--expose is 81, taken"),
            ("--expose 80:80", "table", "--expose needs a network card"),
        ] {
            let line = format!("web --vcpus 1 --memory 1G {flags} -o {form} --server {}", fake.address);
            let (global, args) = parsed(&line).unwrap();
            let context = Context::new(&global, Printer::new(&global)).unwrap();
            let failure = run(&context, args).await.unwrap_err().to_string();
            assert!(failure.ends_with(says), "{failure}");
        }
    }
}
