//! Which changes to the specification apply to a running VM at once, and which wait for its next start.
//!
//! Disks and network cards can be added, removed and limited while the guest executes, and the discs in CD-ROM drives
//! can be changed. Everything else is set when QEMU starts.
//!
//! Must never: remove the disk that the guest boots from, or one that was only renamed.

use plasmavmc_types::{Cdrom, Disk, DiskBus, Nic, NicModel, ShortName, VmDevice, VmSpec, VmSpecFields};

/// One device that is to change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeviceChange {
    AddDisk(ShortName),
    RemoveDisk(ShortName),
    /// A disk that the guest has ejected, and whose files QEMU still has open.
    ReconnectDisk(ShortName),
    GrowDisk(ShortName),
    LimitDisk(ShortName),
    AddNic(ShortName),
    RemoveNic(ShortName),
    /// A card that the guest has not released is in the specification again.
    ReconnectNic(ShortName),
    /// Another disc in this CD-ROM drive, or none.
    ChangeDisc(ShortName),
    LimitNic(ShortName),
    /// Change the allowed inbound ports of all the VM's NICs.
    AllowPorts,
}

impl DeviceChange {
    pub fn is_removal(&self) -> bool {
        matches!(self, DeviceChange::RemoveDisk(_) | DeviceChange::RemoveNic(_))
    }
}

/// The differences between the running VM and its specification.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SpecDiff {
    /// Changes to make now, in this order: removed devices free their slots for new ones.
    pub live: Vec<DeviceChange>,
    /// The fields whose changes take effect at the next start: `memory_mb`, `disks.root`.
    pub needs_restart: Vec<String>,
}

impl SpecDiff {
    pub fn between(running: &VmSpec, desired: &VmSpec) -> Self {
        let mut difference = Self::default();
        if running == desired {
            return difference;
        }
        difference.diff_disks(running, desired);
        difference.diff_nics(running, desired);
        difference.diff_cdroms(running, desired);
        difference.diff_fields(running, desired);
        difference
    }

    fn diff_disks(&mut self, running: &VmSpec, desired: &VmSpec) {
        let named = |disks: &[Disk], name: &ShortName| disks.iter().find(|disk| disk.name == *name).cloned();
        let shares_location = |disks: &[Disk], other: &Disk| disks.iter().any(|disk| disk.location == other.location);
        let first = running.disks.first().map(|disk| &disk.name);
        let boots_from = |disk: &Disk| first == Some(&disk.name) || running.boot_order.contains(&disk.name);
        for disk in running
            .disks
            .iter()
            .filter(|disk| named(&desired.disks, &disk.name).is_none())
        {
            // QEMU holds the lock of a whole disk from its start to its end.
            let stays = boots_from(disk) || disk.whole_disk_id().is_some() || shares_location(&desired.disks, disk);
            let change = DeviceChange::RemoveDisk(disk.name.clone());
            self.add_change(stays, change, ("disks", &disk.name));
        }
        let has_scsi = running.disks.iter().any(|disk| disk.bus == DiskBus::VirtioScsi);
        for disk in &desired.disks {
            let (needs_restart, change) = match named(&running.disks, &disk.name) {
                Some(current) if current == *disk => continue,
                Some(current) => {
                    let limited = current.clone().with_limits_of(disk);
                    if limited != current {
                        self.live.push(DeviceChange::LimitDisk(disk.name.clone()));
                    }
                    if limited == *disk {
                        continue;
                    }
                    let grown = Disk {
                        size_mb: disk.size_mb,
                        ..limited
                    };
                    let is_grown = grown == *disk && disk.size_mb > current.size_mb;
                    (!is_grown, DeviceChange::GrowDisk(disk.name.clone()))
                }
                None => {
                    let cannot_hotplug = disk.bus == DiskBus::Sata || disk.bus == DiskBus::VirtioScsi && !has_scsi;
                    let needs_restart =
                        cannot_hotplug || disk.whole_disk_id().is_some() || shares_location(&running.disks, disk);
                    (needs_restart, DeviceChange::AddDisk(disk.name.clone()))
                }
            };
            self.add_change(needs_restart, change, ("disks", &disk.name));
        }
    }

    fn diff_nics(&mut self, running: &VmSpec, desired: &VmSpec) {
        let named = |nics: &[Nic], name: &ShortName| nics.iter().find(|nic| nic.name == *name).cloned();
        for nic in running
            .nics
            .iter()
            .filter(|nic| named(&desired.nics, &nic.name).is_none())
        {
            self.live.push(DeviceChange::RemoveNic(nic.name.clone()));
        }
        if desired.allowed_ports != running.allowed_ports || desired.allowed_outgoing != running.allowed_outgoing {
            self.live.push(DeviceChange::AllowPorts);
        }
        for nic in &desired.nics {
            match named(&running.nics, &nic.name) {
                Some(current) if current == *nic => {}
                Some(current) => {
                    let limited = Nic {
                        bandwidth_mb: nic.bandwidth_mb,
                        ..current
                    };
                    let needs_restart = limited != *nic;
                    let change = DeviceChange::LimitNic(nic.name.clone());
                    self.add_change(needs_restart, change, ("nics", &nic.name));
                }
                None => {
                    let needs_restart = nic.model != NicModel::Virtio;
                    let change = DeviceChange::AddNic(nic.name.clone());
                    self.add_change(needs_restart, change, ("nics", &nic.name));
                }
            }
        }
    }

    fn diff_cdroms(&mut self, running: &VmSpec, desired: &VmSpec) {
        let named = |cdroms: &[Cdrom], name: &ShortName| cdroms.iter().find(|cdrom| cdrom.name == *name).cloned();
        let is_gone = |cdrom: &&Cdrom| named(&desired.cdroms, &cdrom.name).is_none();
        let gone = running.cdroms.iter().filter(is_gone);
        self.needs_restart
            .extend(gone.map(|cdrom| format!("cdroms.{}", cdrom.name)));
        for cdrom in &desired.cdroms {
            let current = named(&running.cdroms, &cdrom.name);
            if current.as_ref() != Some(cdrom) {
                let change = DeviceChange::ChangeDisc(cdrom.name.clone());
                self.add_change(current.is_none(), change, ("cdroms", &cdrom.name));
            }
        }
    }

    fn add_change(&mut self, needs_restart: bool, change: DeviceChange, (list, name): (&str, &ShortName)) {
        match needs_restart {
            true => self.needs_restart.push(format!("{list}.{name}")),
            false => self.live.push(change),
        }
    }

    /// Every new field must be listed here, with or without the need to restart QEMU for it.
    fn diff_fields(&mut self, running: &VmSpec, desired: &VmSpec) {
        let VmSpecFields {
            vcpus,
            memory_mb,
            cpu,
            machine,
            firmware,
            direct_boot,
            boot_order,
            display,
            rng,
            balloon,
            pvpanic,
            watchdog,
            cloud_init,
            tpm,
            os,
            replicas,
            pci_devices,
            // Plugged in and out by their own task, if QEMU has USB ports.
            usb_devices,
            // Compared device by device, above.
            disks: _,
            nics: _,
            cdroms: _,
            allowed_ports: _,
            allowed_outgoing: _,
            // Used by the cluster, not by QEMU: these take effect at once. Every QEMU has a port for the agent.
            name: _,
            agent: _,
            ha: _,
            priority: _,
            restart: _,
            depends_on: _,
            start_delay_s: _,
            start_paused: _,
            affinity: _,
            labels: _,
            notes: _,
            deletion_protection: _,
            exposed_ports: _,
            ready_when: _,
        } = &**desired;
        let names = |devices: &[VmDevice]| devices.iter().map(|it| it.name.clone()).collect::<Vec<_>>();
        // Only a QEMU that was started with replication support can get a replica.
        let is_replicable = running.disks.is_empty() || running.can_be_replicated();
        let is_new = [
            ("vcpus", *vcpus != running.vcpus),
            ("memory_mb", *memory_mb != running.memory_mb),
            ("cpu", *cpu != running.cpu),
            ("machine", *machine != running.machine),
            ("firmware", *firmware != running.firmware),
            ("direct_boot", *direct_boot != running.direct_boot),
            ("boot_order", *boot_order != running.boot_order),
            ("display", *display != running.display),
            ("rng", *rng != running.rng),
            ("balloon", *balloon != running.balloon),
            ("pvpanic", *pvpanic != running.pvpanic),
            ("watchdog", *watchdog != running.watchdog),
            ("cloud_init", *cloud_init != running.cloud_init),
            ("tpm", *tpm != running.tpm),
            ("os", *os != running.os),
            ("usb_devices", !usb_devices.is_empty() && !running.has_usb_ports()),
            ("pci_devices", names(pci_devices) != names(&running.pci_devices)),
            ("replicas", *replicas > running.replicas && !is_replicable),
        ];
        let names = is_new.into_iter().filter(|(_, is_new)| *is_new);
        self.needs_restart.extend(names.map(|(name, _)| name.to_owned()));
    }
}

#[cfg(test)]
mod tests {
    use std::num::{NonZeroU32, NonZeroU64};

    use plasmavmc_types::{AgentPolicy, AllowedPorts, DiskLocation, MacAddress, NicNetwork, VmName};

    use super::*;

    fn name(text: &str) -> ShortName {
        ShortName::new(text).unwrap()
    }

    fn disk(text: &str) -> Disk {
        let path = format!("/srv/{text}").into();
        Disk::new(name(text), DiskLocation::File { path }, 8)
    }

    fn nic(text: &str) -> Nic {
        Nic::new(name(text), MacAddress::new([2; 6]).unwrap(), NicNetwork::User)
    }

    fn spec() -> VmSpecFields {
        VmSpecFields {
            disks: vec![disk("root"), disk("data")],
            nics: vec![nic("net0")],
            ..VmSpecFields::new(VmName::new("web").unwrap(), 1, 512)
        }
    }

    #[track_caller]
    fn check(change: impl FnOnce(&mut VmSpecFields), now: &[DeviceChange], later: &[&str]) {
        let running = VmSpec::new(spec()).unwrap();
        let desired = running.edit(change).unwrap();
        let found = SpecDiff::between(&running, &desired);
        assert_eq!(
            (found.live.as_slice(), found.needs_restart),
            (now, later.iter().map(ToString::to_string).collect())
        );
    }

    #[test]
    fn disks_and_cards_come_go_and_grow_at_once() {
        check(
            |fields| {
                fields.disks = vec![disk("more"), disk("root")];
                fields.disks[1].size_mb = 16;
                fields.nics = vec![nic("net1")];
            },
            &[
                DeviceChange::RemoveDisk(name("data")),
                DeviceChange::AddDisk(name("more")),
                DeviceChange::GrowDisk(name("root")),
                DeviceChange::RemoveNic(name("net0")),
                DeviceChange::AddNic(name("net1")),
            ],
            &[],
        );
        check(|fields| fields.disks.reverse(), &[], &[]);
    }

    #[test]
    fn limits_change_at_once() {
        let limit = |fields: &mut VmSpecFields| {
            fields.disks[0].iops = NonZeroU32::new(500);
            fields.disks[1].bandwidth_mb = NonZeroU64::new(50);
        };
        let limited = ["root", "data"].map(|disk| DeviceChange::LimitDisk(name(disk)));
        check(limit, &limited, &[]);
        check(
            |fields| {
                limit(fields);
                fields.disks[0].size_mb = 16;
                fields.disks[1].read_only = true;
            },
            &[
                DeviceChange::LimitDisk(name("root")),
                DeviceChange::GrowDisk(name("root")),
                DeviceChange::LimitDisk(name("data")),
            ],
            &["disks.data"],
        );
        let on_lan = |fields: &mut VmSpecFields| fields.nics[0].network = NicNetwork::Named(name("lan"));
        let running = VmSpec::new(spec()).unwrap().edit(on_lan).unwrap();
        let desired = running.edit(|fields| fields.nics[0].bandwidth_mb = NonZeroU64::new(10));
        let found = SpecDiff::between(&running, &desired.unwrap());
        assert_eq!(found.live, [DeviceChange::LimitNic(name("net0"))]);
        let ports = AllowedPorts::new("22").unwrap();
        check(
            |fields| fields.allowed_ports = Some(ports),
            &[DeviceChange::AllowPorts],
            &[],
        );
    }

    #[test]
    fn what_a_guest_cannot_do_without_or_cannot_get_waits() {
        check(|fields| drop(fields.disks.remove(0)), &[], &["disks.root"]);
        check(
            |fields| fields.disks[1].name = name("renamed"),
            &[],
            &["disks.data", "disks.renamed"],
        );
        check(
            |fields| {
                fields.disks.push(disk("sata"));
                fields.disks[2].bus = DiskBus::Sata;
                fields.disks.push(disk("scsi"));
                fields.disks[3].bus = DiskBus::VirtioScsi;
                fields.disks[1].read_only = true;
                fields.nics[0].model = NicModel::E1000;
            },
            &[],
            &["disks.data", "disks.sata", "disks.scsi", "nics.net0"],
        );
    }

    #[test]
    fn discs_are_changed_at_once_and_drives_wait() {
        let disc = |drive: &str, path: &str| Cdrom {
            image: Some(DiskLocation::File { path: path.into() }),
            ..Cdrom::empty(name(drive))
        };
        let mut running = spec();
        running.cdroms = vec![disc("cd0", "/a"), disc("cd1", "/b"), disc("cd2", "/c")];
        let running = VmSpec::new(running).unwrap();
        let desired = running
            .edit(|fields| fields.cdroms = vec![disc("cd0", "/a"), Cdrom::empty(name("cd1")), disc("cd3", "/c")])
            .unwrap();
        let found = SpecDiff::between(&running, &desired);
        assert_eq!(found.live, [DeviceChange::ChangeDisc(name("cd1"))]);
        assert_eq!(found.needs_restart, ["cdroms.cd2", "cdroms.cd3"]);
    }

    #[test]
    fn the_rest_waits_unless_it_is_for_the_cluster() {
        check(
            |fields| (fields.vcpus, fields.memory_mb, fields.priority) = (2, 1024, 7),
            &[],
            &["vcpus", "memory_mb"],
        );
        check(|fields| fields.start_delay_s = 7, &[], &[]);
        check(|fields| fields.agent = AgentPolicy::None, &[], &[]);
    }
}
