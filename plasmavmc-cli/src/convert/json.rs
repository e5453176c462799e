//! VMs in JSON: a list `vms`, with `vm_defaults` for all of them, or one VM alone.
//!
//! These VMs were cloned from templates, and then got their features by scripts. Here, they are made from the image of
//! the template, and run the scripts of the template and their own.

use std::collections::BTreeMap;

use plasmavmc_types::{PasswordHash, SshKey, UserName, VmNumber};
use serde_yaml_ng::value::{Tag, TaggedValue};

use super::environment::{ConvertedEnvironment, ConvertedVm};
use super::{ConvertError, names};
use crate::fields::{Mapping, Node, describe_value, fields};
use crate::parse::format_size_mb;
use crate::vms::shell_quote;

/// Parts of the names of known cloud images, and the names under which the cluster finds them by itself.
const KNOWN_IMAGES: &[(&str, &str)] = &[
    ("noble", "ubuntu-24.04"),
    ("ubuntu-24.04", "ubuntu-24.04"),
    ("jammy", "ubuntu-22.04"),
    ("ubuntu-22.04", "ubuntu-22.04"),
    ("trixie", "debian-13"),
    ("debian-13", "debian-13"),
    ("bookworm", "debian-12"),
    ("debian-12", "debian-12"),
];
/// Settings on which nothing depends here.
const UNNEEDED: &[&str] = &["storage_pool", "template", "template_image", "clone_from_vmid"];
const ROOT: &str = "root";

/// One VM, with the settings that are taken out of `fields` when they are read.
#[derive(Debug, Clone)]
struct VmDefinition<'a> {
    /// The whole file, to find the line of a mistake.
    text: &'a str,
    vmid: u32,
    fields: Mapping,
}

pub fn add(environment: &mut ConvertedEnvironment, file: &str, text: &str) -> Result<(), ConvertError> {
    let definitions = read(environment, text)?;
    let (templates, vms): (Vec<_>, Vec<_>) = definitions
        .iter()
        .partition(|definition| definition.fields.get("is_template").and_then(Node::as_bool) == Some(true));
    for template in templates {
        environment.remarks.push(format!(
            "{file}: VM {} is a template and was skipped: its clones are created from its image and run its features",
            template.vmid
        ));
    }
    let first = environment.vms.len();
    let mut named = BTreeMap::new();
    for definition in &vms {
        let name = definition.fields.get("name").and_then(Node::as_str);
        let name = name.map_or_else(|| format!("vm-{}", definition.vmid), str::to_owned);
        let vm = environment.new_vm(&name, Some(definition.vmid));
        named.insert(definition.vmid, vm.name.clone());
        environment.vms.push(vm);
    }
    for (index, definition) in (first..).zip(vms) {
        let mut vm = std::mem::take(&mut environment.vms[index]);
        vm.comments.push(format!("VM {} of {file}.", definition.vmid));
        let mut own = definition.clone();
        own.fields.shift_remove("name");
        own.convert_size(&mut vm)?;
        own.convert_disks(environment, &mut vm, &definitions)?;
        own.convert_network(environment, &mut vm);
        own.convert_user(&mut vm);
        own.convert_features(&mut vm, &definitions);
        own.convert_start_order(&mut vm, &named)?;
        own.report_remaining(&mut vm);
        environment.vms[index] = vm;
    }
    Ok(())
}

/// The definitions of the file, completed with its defaults.
fn read<'a>(environment: &mut ConvertedEnvironment, text: &'a str) -> Result<Vec<VmDefinition<'a>>, ConvertError> {
    let root: Node = serde_json::from_str(text).map_err(|error| ConvertError {
        line: error.line(),
        problem: error.to_string(),
    })?;
    let mut defaults = Mapping::new();
    let vms = match root {
        Node::Sequence(vms) => vms,
        Node::Mapping(mut root) if root.contains_key("vms") => {
            if let Some(Node::Mapping(given)) = root.shift_remove("vm_defaults") {
                defaults = given;
            }
            let vms = root.shift_remove("vms").unwrap_or_default();
            for key in root.keys().filter_map(Node::as_str).filter(|key| !key.starts_with('$')) {
                environment.remarks.push(format!("`{key}` is not supported"));
            }
            vms.as_sequence()
                .cloned()
                .ok_or_else(|| type_error(text, "vms", &vms, "a list"))?
        }
        vm => vec![vm],
    };
    let complete = |vm: Node| {
        let mut fields = defaults.clone();
        match vm {
            Node::Mapping(vm) => fields.extend(vm),
            other => return Err(type_error(text, "vms", &other, "a list of VMs")),
        }
        let Some(vmid) = fields.shift_remove("vmid") else {
            let problem = "cannot convert this file: a VM has no `vmid`";
            return Err(ConvertError {
                line: 1,
                problem: problem.to_owned(),
            });
        };
        let number = number_of(&vmid).and_then(|vmid| VmNumber::new(vmid.try_into().ok()?).ok());
        let vmid = number
            .ok_or_else(|| type_error(text, "vmid", &vmid, "a number from 1 to 999999999"))?
            .get();
        Ok(VmDefinition { text, vmid, fields })
    };
    vms.into_iter().map(complete).collect()
}

impl VmDefinition<'_> {
    fn take(&mut self, key: &str) -> Option<Node> {
        self.fields.shift_remove(key).filter(|value| !value.is_null())
    }

    fn take_number(&mut self, key: &str) -> Result<Option<u64>, ConvertError> {
        let Some(value) = self.take(key) else { return Ok(None) };
        let number = number_of(&value).ok_or_else(|| type_error(self.text, key, &value, "a whole number"))?;
        Ok(Some(number))
    }

    fn convert_size(&mut self, vm: &mut ConvertedVm) -> Result<(), ConvertError> {
        vm.set("vcpus", self.take_number("cores")?.unwrap_or(1));
        vm.set(
            "memory_mb",
            format_size_mb(self.take_number("memory_mb")?.unwrap_or(2048)),
        );
        if let Some(count) = self.take_number("count")?.filter(|count| *count > 1) {
            vm.fields.shift_remove("vmid");
            vm.set("count", count);
        }
        Ok(())
    }

    /// This VM, the one that it was cloned from, and so on.
    fn ancestry<'a>(&'a self, all: &'a [VmDefinition<'a>]) -> Vec<&'a VmDefinition<'a>> {
        let mut ancestry = vec![self];
        while let Some(parent) = ancestry.last().and_then(|child| child.parent()) {
            let found = all.iter().find(|definition| definition.vmid == parent);
            // A VM that is its own ancestor has no image.
            match found.filter(|found| ancestry.iter().all(|known| known.vmid != found.vmid)) {
                Some(found) => ancestry.push(found),
                None => break,
            }
        }
        ancestry
    }

    fn parent(&self) -> Option<u32> {
        number_of(self.fields.get("clone_from_vmid")?)?.try_into().ok()
    }

    fn convert_disks(
        &mut self,
        environment: &mut ConvertedEnvironment,
        vm: &mut ConvertedVm,
        all: &[VmDefinition<'_>],
    ) -> Result<(), ConvertError> {
        let mut root = Mapping::new();
        let oldest = self.ancestry(all).pop().map(|oldest| (oldest.parent(), oldest.image()));
        match oldest {
            Some((Some(vmid), _)) => {
                root.insert("image".into(), format!("vm-{vmid}").into());
                vm.import_instructions.insert(
                    ROOT.to_owned(),
                    vec![
                        format!(
                            "The disk of VM {vmid}, which is not in this file. For import \
                             instructions, run this on its"
                        ),
                        format!("Proxmox host, and name the image vm-{vmid}:"),
                        format!("  plasmavmc convert /etc/pve/qemu-server/{vmid}.conf"),
                    ],
                );
            }
            Some((None, Some(file))) => {
                root.insert("image".into(), image(environment, vm, &file).into());
            }
            _ => vm
                .differences
                .push("the definition specifies no image, so the disk is empty".to_owned()),
        }
        // Without a size, the disk gets that of its image.
        let size_gb = self.take_number("disk_size_gb")?;
        if let Some(size_mb) = size_gb.and_then(|gb| gb.checked_mul(1024)) {
            root.insert("size_mb".into(), format_size_mb(size_mb).into());
        }
        vm.add("disks", ROOT, root);
        let volumes = self.take("volumes");
        for volume in volumes.iter().filter_map(Node::as_sequence).flatten() {
            add_volume(vm, volume);
        }
        Ok(())
    }

    /// The name of the image, or of its file.
    fn image(&self) -> Option<String> {
        let image = ["template_image", "template"]
            .into_iter()
            .find_map(|key| self.fields.get(key)?.as_str());
        image.map(str::to_owned)
    }

    fn convert_network(&mut self, environment: &mut ConvertedEnvironment, vm: &mut ConvertedVm) {
        let bridge = self.take("network_bridge");
        let bridge = bridge.as_ref().and_then(Node::as_str).unwrap_or("vmbr0");
        let network = environment.network(bridge, 0);
        vm.add("nics", "net0", fields([("named", network.as_str().into())]));
        let config = self.take("network_config");
        if let Some(config) = config.filter(|config| config.get("ip").is_some_and(|address| *address != "dhcp")) {
            let why =
                format!("in {network}, addresses are assigned by your router; add a DHCP reservation for this address");
            vm.add_difference(&format!("network_config: {}", format_value(&config)), &why);
        }
    }

    fn convert_user(&mut self, vm: &mut ConvertedVm) {
        let mut settings = Mapping::new();
        let mut config = match self.take("user_config") {
            Some(Node::Mapping(config)) => config,
            _ => Mapping::new(),
        };
        let mut take = |key: &str| config.shift_remove(key)?.as_str().map(str::to_owned);
        if let Some(user) = take("username")
            && vm.accepts(&format!("user_config.username: {user}"), UserName::new(user.as_str()))
        {
            settings.insert("user".into(), user.into());
        }
        if let Some(key) = take("ssh_public_key")
            && vm.accepts("user_config.ssh_public_key", SshKey::new(key.trim()))
        {
            settings.insert("ssh_keys".into(), vec![key.trim()].into());
        }
        if let Some(hash) = take("password_hash")
            && vm.accepts("user_config.password_hash", PasswordHash::new(hash.as_str()))
        {
            settings.insert("password_hash".into(), hash.into());
        }
        for key in config.keys().filter_map(Node::as_str) {
            vm.add_difference(&format!("user_config.{key}"), "not supported");
        }
        vm.set("cloud_init", settings);
    }

    fn convert_features(&mut self, vm: &mut ConvertedVm, all: &[VmDefinition<'_>]) {
        let features_of = |definition: &&VmDefinition<'_>| {
            let features = definition.fields.get("features").and_then(Node::as_sequence);
            let names = features.into_iter().flatten().filter_map(Node::as_str);
            names.map(str::to_owned).collect::<Vec<_>>()
        };
        let features: Vec<String> = self.ancestry(all).iter().rev().flat_map(features_of).collect();
        self.take("features");
        let mut files = Vec::new();
        for feature in features {
            let file = format!("{}.sh", feature.replace('/', "-"));
            let text = TaggedValue {
                tag: Tag::new("file"),
                value: file.as_str().into(),
            };
            let script = fields([("run", Node::Tagged(Box::new(text)))]);
            vm.add("scripts", &names::sanitize(&feature, "feature"), script);
            if !files.contains(&file) {
                files.push(file);
            }
        }
        if !files.is_empty() {
            vm.differences.push(format!(
                "features were converted to scripts: save them next to this file as {}; they run \
                 in the guest as root, without access to files on the old host",
                files.join(", ")
            ));
        }
    }

    fn convert_start_order(&mut self, vm: &mut ConvertedVm, named: &BTreeMap<u32, String>) -> Result<(), ConvertError> {
        if let Some(order) = self.take_number("boot_order")? {
            vm.set_start_order(order);
        }
        if let Some(delay) = self.take_number("boot_delay")? {
            let why = "delays are not converted; add this VM to `depends_on` of the VMs that need it";
            vm.add_difference(&format!("boot_delay: {delay}"), why);
        }
        if self.take("start_at_boot") == Some(Node::Bool(false)) {
            vm.add_difference(
                "start_at_boot: false",
                "a running VM is always restarted after its host reboots",
            );
        }
        let given = self.take("dependencies");
        let mut needed = Vec::new();
        for dependency in given.iter().filter_map(Node::as_sequence).flatten() {
            let vmid = number_of(dependency).and_then(|vmid| u32::try_from(vmid).ok());
            match vmid.and_then(|vmid| named.get(&vmid)) {
                Some(name) => needed.push(fields([("vm", name.as_str().into())])),
                None => vm.add_difference(
                    &format!("dependencies: {}", format_value(dependency)),
                    "VM not found in this file",
                ),
            }
        }
        if !needed.is_empty() {
            vm.set("depends_on", needed);
        }
        Ok(())
    }

    /// Reports the settings that were not consumed.
    fn report_remaining(self, vm: &mut ConvertedVm) {
        for (key, value) in &self.fields {
            let key = key.as_str().unwrap_or_default();
            if UNNEEDED.contains(&key) {
                vm.omitted.push(key.to_owned());
            } else if key == "firewall" {
                vm.add_difference(
                    key,
                    "firewall rules are not converted; list the allowed inbound ports in `allowed_ports`",
                );
            } else if key == "description" {
                vm.comments.push(format_value(value));
            } else if key != "is_template" {
                vm.add_difference(&format!("{key}: {}", format_value(value)), "not supported");
            }
        }
    }
}

/// An empty disk, or if it is a directory of a server, only a note.
fn add_volume(vm: &mut ConvertedVm, volume: &Node) {
    let text = |key: &str| volume.get(key).and_then(Node::as_str).unwrap_or_default();
    let (name, mount_point) = (names::sanitize(text("name"), "disk"), text("mount_point"));
    let size_mb = volume.get("size_gb").and_then(|gb| number_of(gb)?.checked_mul(1024));
    let is_free = !vm.names("disks").contains(&name);
    let why = match size_mb.filter(|_| is_free) {
        Some(size_mb) => {
            vm.add("disks", &name, fields([("size_mb", format_size_mb(size_mb).into())]));
            format!("the disk is empty; format it, and mount it at {mount_point}")
        }
        None => format!(
            "mount {}:{} in the guest, at {mount_point}",
            text("server"),
            text("path")
        ),
    };
    vm.add_difference(&format!("volumes: {name}"), &why);
}

/// The image for the file of a cloud image: one that the cluster finds by itself, or one that people have to import.
fn image(environment: &mut ConvertedEnvironment, vm: &mut ConvertedVm, file: &str) -> String {
    if let Some((_, name)) = KNOWN_IMAGES.iter().find(|(part, _)| file.contains(*part)) {
        environment.images.insert((*name).into(), Mapping::new().into());
        return (*name).to_owned();
    }
    let stem = file.rsplit('/').next().unwrap_or(file);
    let stem = [".img", ".qcow2", ".raw"]
        .iter()
        .find_map(|ending| stem.strip_suffix(*ending))
        .unwrap_or(stem);
    let name = names::sanitize(stem, "image");
    let format = if file.ends_with(".img") { " --format qcow2" } else { "" };
    vm.import_instructions.insert(
        ROOT.to_owned(),
        vec![
            "Import the image:".to_owned(),
            format!("  plasmavmc image import {} --name {name}{format}", shell_quote(file)),
        ],
    );
    name
}

/// A number, also if it is written as a text.
fn number_of(value: &Node) -> Option<u64> {
    value.as_u64().or_else(|| value.as_str()?.trim().parse().ok())
}

/// A value in one line.
fn format_value(value: &Node) -> String {
    match value {
        Node::String(text) => text.clone(),
        value => serde_json::to_string(value).unwrap_or_else(|_| describe_value(value)),
    }
}

/// A value of the wrong type. The tree has no lines, so the first one that has this key and this value is named.
fn type_error(text: &str, key: &str, value: &Node, needed: &str) -> ConvertError {
    let key_in_text = format!("{key:?}");
    let value_in_text = match value {
        Node::Sequence(_) | Node::Mapping(_) => String::new(),
        value => format_value(value),
    };
    let is_match = |line: &str| line.contains(&key_in_text) && line.contains(&value_in_text);
    ConvertError {
        line: text.lines().position(is_match).map_or(1, |index| index + 1),
        problem: format!("{key} is {}; expected {needed}", describe_value(value)),
    }
}
