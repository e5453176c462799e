//! Which changes to the specification apply to a running VM at once, and which wait for its next start.
//!
//! Disks and network cards can be added, removed and limited while the guest executes, and the discs in CD-ROM drives
//! can be changed. Everything else is set when QEMU starts.
//!
//! Must never: remove the disk that the guest boots from, or one that was only renamed.

use plasmavmc_types::{Cdrom, Disk, DiskBus, Nic, NicModel, ShortName, VmSpec, VmSpecFields};

/// One device that is to change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeviceChange {
    AddDisk(ShortName),
    RemoveDisk(ShortName),
    GrowDisk(ShortName),
    LimitDisk(ShortName),
    AddNic(ShortName),
    RemoveNic(ShortName),
    /// Another disc in this CD-ROM drive, or none.
    ChangeDisc(ShortName),
    LimitNic(ShortName),
    /// Other ports at which the VM accepts connections, for all its cards.
    AllowPorts,
}

impl DeviceChange {
    pub fn is_removal(&self) -> bool {
        matches!(self, DeviceChange::RemoveDisk(_) | DeviceChange::RemoveNic(_))
    }
}

/// The differences between the running VM and its specification.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Difference {
    /// Changes to make now, in this order: removed devices free their slots for new ones.
    pub now: Vec<DeviceChange>,
    /// The fields whose changes take effect at the next start: `memory_mb`, `disks.root`.
    pub later: Vec<String>,
}

impl Difference {
    pub fn between(runs: &VmSpec, wanted: &VmSpec) -> Self {
        let mut difference = Self::default();
        if runs == wanted {
            return difference;
        }
        difference.disks(runs, wanted);
        difference.nics(runs, wanted);
        difference.cdroms(runs, wanted);
        difference.fields(runs, wanted);
        difference
    }

    fn disks(&mut self, runs: &VmSpec, wanted: &VmSpec) {
        let named = |disks: &[Disk], name: &ShortName| disks.iter().find(|disk| disk.name == *name).cloned();
        let lies_in = |disks: &[Disk], other: &Disk| disks.iter().any(|disk| disk.location == other.location);
        let first = runs.disks.first().map(|disk| &disk.name);
        let boots_from = |disk: &Disk| first == Some(&disk.name) || runs.boot_order.contains(&disk.name);
        for disk in runs
            .disks
            .iter()
            .filter(|disk| named(&wanted.disks, &disk.name).is_none())
        {
            let stays = boots_from(disk) || lies_in(&wanted.disks, disk);
            self.add(
                stays,
                DeviceChange::RemoveDisk(disk.name.clone()),
                ("disks", &disk.name),
            );
        }
        let has_scsi = runs.disks.iter().any(|disk| disk.bus == DiskBus::VirtioScsi);
        for disk in &wanted.disks {
            let (waits, change) = match named(&runs.disks, &disk.name) {
                Some(known) if known == *disk => continue,
                Some(known) => {
                    let limited = known.clone().limited_as(disk);
                    if limited != known {
                        self.now.push(DeviceChange::LimitDisk(disk.name.clone()));
                    }
                    if limited == *disk {
                        continue;
                    }
                    let grown = Disk {
                        size_mb: disk.size_mb,
                        ..limited
                    };
                    let is_grown = grown == *disk && disk.size_mb > known.size_mb;
                    (!is_grown, DeviceChange::GrowDisk(disk.name.clone()))
                }
                None => {
                    let has_no_place = disk.bus == DiskBus::Sata || disk.bus == DiskBus::VirtioScsi && !has_scsi;
                    let waits = has_no_place || lies_in(&runs.disks, disk);
                    (waits, DeviceChange::AddDisk(disk.name.clone()))
                }
            };
            self.add(waits, change, ("disks", &disk.name));
        }
    }

    fn nics(&mut self, runs: &VmSpec, wanted: &VmSpec) {
        let named = |nics: &[Nic], name: &ShortName| nics.iter().find(|nic| nic.name == *name).cloned();
        for nic in runs.nics.iter().filter(|nic| named(&wanted.nics, &nic.name).is_none()) {
            self.now.push(DeviceChange::RemoveNic(nic.name.clone()));
        }
        if wanted.allowed_ports != runs.allowed_ports {
            self.now.push(DeviceChange::AllowPorts);
        }
        for nic in &wanted.nics {
            match named(&runs.nics, &nic.name) {
                Some(known) if known == *nic => {}
                Some(known) => {
                    let limited = Nic {
                        bandwidth_mb: nic.bandwidth_mb,
                        ..known
                    };
                    let waits = limited != *nic;
                    self.add(waits, DeviceChange::LimitNic(nic.name.clone()), ("nics", &nic.name));
                }
                None => {
                    let waits = nic.model != NicModel::Virtio;
                    self.add(waits, DeviceChange::AddNic(nic.name.clone()), ("nics", &nic.name));
                }
            }
        }
    }

    fn cdroms(&mut self, runs: &VmSpec, wanted: &VmSpec) {
        let named = |cdroms: &[Cdrom], name: &ShortName| cdroms.iter().find(|cdrom| cdrom.name == *name).cloned();
        let is_gone = |cdrom: &&Cdrom| named(&wanted.cdroms, &cdrom.name).is_none();
        let gone = runs.cdroms.iter().filter(is_gone);
        self.later.extend(gone.map(|cdrom| format!("cdroms.{}", cdrom.name)));
        for cdrom in &wanted.cdroms {
            let known = named(&runs.cdroms, &cdrom.name);
            if known.as_ref() != Some(cdrom) {
                let change = DeviceChange::ChangeDisc(cdrom.name.clone());
                self.add(known.is_none(), change, ("cdroms", &cdrom.name));
            }
        }
    }

    fn add(&mut self, waits: bool, change: DeviceChange, (list, name): (&str, &ShortName)) {
        match waits {
            true => self.later.push(format!("{list}.{name}")),
            false => self.now.push(change),
        }
    }

    /// Every new field must be listed here, with or without the need to restart QEMU for it.
    fn fields(&mut self, runs: &VmSpec, wanted: &VmSpec) {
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
            copies,
            // Compared device by device, above.
            disks: _,
            nics: _,
            cdroms: _,
            allowed_ports: _,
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
            protected: _,
            exposed_ports: _,
            ready_when: _,
        } = &**wanted;
        let is_new = [
            ("vcpus", *vcpus != runs.vcpus),
            ("memory_mb", *memory_mb != runs.memory_mb),
            ("cpu", *cpu != runs.cpu),
            ("machine", *machine != runs.machine),
            ("firmware", *firmware != runs.firmware),
            ("direct_boot", *direct_boot != runs.direct_boot),
            ("boot_order", *boot_order != runs.boot_order),
            ("display", *display != runs.display),
            ("rng", *rng != runs.rng),
            ("balloon", *balloon != runs.balloon),
            ("pvpanic", *pvpanic != runs.pvpanic),
            ("watchdog", *watchdog != runs.watchdog),
            ("cloud_init", *cloud_init != runs.cloud_init),
            ("tpm", *tpm != runs.tpm),
            // Replicas can leave any QEMU, but join only one that was started for it.
            ("copies", *copies > runs.copies && !runs.can_be_replicated()),
        ];
        let names = is_new.into_iter().filter(|(_, is_new)| *is_new);
        self.later.extend(names.map(|(name, _)| name.to_owned()));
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
        let runs = VmSpec::new(spec()).unwrap();
        let wanted = runs.edit(change).unwrap();
        let found = Difference::between(&runs, &wanted);
        assert_eq!(
            (found.now.as_slice(), found.later),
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
        let runs = VmSpec::new(spec()).unwrap().edit(on_lan).unwrap();
        let wanted = runs.edit(|fields| fields.nics[0].bandwidth_mb = NonZeroU64::new(10));
        let found = Difference::between(&runs, &wanted.unwrap());
        assert_eq!(found.now, [DeviceChange::LimitNic(name("net0"))]);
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
        let mut runs = spec();
        runs.cdroms = vec![disc("cd0", "/a"), disc("cd1", "/b"), disc("cd2", "/c")];
        let runs = VmSpec::new(runs).unwrap();
        let wanted = runs
            .edit(|fields| fields.cdroms = vec![disc("cd0", "/a"), Cdrom::empty(name("cd1")), disc("cd3", "/c")])
            .unwrap();
        let found = Difference::between(&runs, &wanted);
        assert_eq!(found.now, [DeviceChange::ChangeDisc(name("cd1"))]);
        assert_eq!(found.later, ["cdroms.cd2", "cdroms.cd3"]);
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
