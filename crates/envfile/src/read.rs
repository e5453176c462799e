//! Turns files into one declared environment, and finds everything that is wrong with them at once.
//!
//! A VM's own fields override those of its template, which override the defaults of its file. Disks, network cards and
//! scripts are merged by name.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use plasmavmc_json::{ApiMessage, Mapping, Node, descriptor, field_mapping, merge_with_all_errors, with_suggestion};
use plasmavmc_proto::api::{
    Affinity, CloudInit, CreateVmRequest, DeclaredEnvironment, DeclaredVm, Dependency, Device, GuestScript, Network,
    PoolDefinition, PullImageRequest, VmDefaults,
};
use prost::Message;

use super::check;
use super::source_map::SourceMap;
use super::yaml::{self, MAX_BYTES, SourceError, SourceLocation, TOO_LARGE, TreeEntry, TreeValue, YamlTree};
use crate::image_files::format_of_file;
use crate::merge::{EXCLUSIVE_FIELDS, LABELS_FIELD, merge_trees};
use crate::new_vm::{apply_defaults, complete_disk, general_defaults};

const SECTIONS: [&str; 8] = [
    "environment",
    "defaults",
    "templates",
    "pools",
    "devices",
    "images",
    "networks",
    "vms",
];
/// Lists of a VM whose entries have names.
pub const NAMED_LISTS: [&str; 6] = ["disks", "cdroms", "nics", "usb_devices", "pci_devices", "scripts"];
/// Fields of a VM that are only in files.
pub const FILE_ONLY_FIELDS: [&str; 3] = ["template", "count", "scripts"];
/// Request fields that concern the call, not the VM. In files, the name is the VM's key.
pub const REQUEST_ONLY_FIELDS: [&str; 3] = ["name", "wait", "request_id"];
/// What servers report about a network.
pub const OUTPUT_ONLY_FIELDS: [&str; 2] = ["hosts", "cards"];
/// What servers report about a pool.
pub const POOL_OUTPUT_FIELDS: [&str; 3] = ["ready_hosts", "problems", "health"];
/// What servers report about a device.
pub const DEVICE_OUTPUT_FIELDS: [&str; 4] = ["vm", "found_on", "attached", "problem"];
const MAX_VM_COUNT: u64 = 100;
const MAX_NAME_BYTES: usize = 200;
/// Servers accept requests of 1 MiB, and there is more in one than the environment.
const MAX_ENVIRONMENT_BYTES: usize = 1000 * 1024;
/// What each VM and each error is charged, which also limits their number.
const ITEM_BYTES: usize = 8192;
/// What an error is charged that is known already. It takes no memory, but it took time to find.
const REPEATED_ERROR_BYTES: usize = 1024;
/// With more templates, an error suggests none: each would be compared with each misspelt name.
const MAX_SUGGESTED_TEMPLATES: usize = 50;

/// The contents of all files, and the environment's default name if none of them sets one.
#[derive(Debug, Clone)]
pub struct ParsedFiles {
    pub documents: Vec<YamlTree>,
    pub errors: Vec<SourceError>,
    pub default_name: Option<String>,
}

impl ParsedFiles {
    pub fn new(default_name: Option<String>) -> Self {
        Self {
            documents: Vec::new(),
            errors: Vec::new(),
            default_name,
        }
    }

    /// `included` returns the text of a file that is named with `!file`.
    pub fn add_file(&mut self, file: Arc<str>, text: &str, included: &dyn Fn(&str) -> Result<String, String>) {
        match yaml::parse(&file, text, included) {
            Ok(documents) if documents.iter().all(YamlTree::is_null) => self.errors.push(SourceError {
                at: SourceLocation { file, line: 1 },
                field: String::new(),
                problem: "the file is empty; add a section such as vms: {web: {...}}".to_owned(),
            }),
            Ok(documents) => self
                .documents
                .extend(documents.into_iter().filter(|tree| !tree.is_null())),
            Err(mistakes) => self.errors.extend(mistakes),
        }
    }
}

/// An environment, and where each part of it is written.
#[derive(Debug)]
pub struct ParsedEnvironment {
    pub environment: DeclaredEnvironment,
    /// Whether the files say the name of the environment.
    pub is_named: bool,
    pub warnings: Vec<SourceError>,
    pub source_map: SourceMap,
}

impl ParsedEnvironment {
    /// The images whose defaults a second reading needs.
    pub fn boot_images(&self) -> BTreeSet<String> {
        let vms = self.environment.vms.iter().filter_map(|declared| declared.vm.as_ref());
        vms.filter_map(boot_image).collect()
    }

    /// Why it cannot be sent with these options.
    pub fn check_use(&self, prunes: bool) -> Result<(), String> {
        let size = self.environment.encoded_len();
        if size > MAX_ENVIRONMENT_BYTES {
            return Err(format!(
                "the environment is {} KiB including embedded text, but the limit is {} KiB: split it into several environments",
                size / 1024,
                MAX_ENVIRONMENT_BYTES / 1024
            ));
        }
        if prunes && !self.is_named {
            return Err(format!(
                "pruning would also delete objects created by other files with the same name: set the environment name in \
                 the file, with environment: {}",
                self.environment.name
            ));
        }
        Ok(())
    }
}

/// The defaults for VMs by the image that they boot from, where they differ from the general ones.
pub type ImageDefaults = BTreeMap<String, VmDefaults>;

/// The image or ISO that a VM boots from.
fn boot_image(vm: &CreateVmRequest) -> Option<String> {
    let mut images = vm
        .disks
        .iter()
        .map(|disk| &disk.image)
        .chain(vm.cdroms.iter().map(|drive| &drive.iso));
    images.find(|image| !image.is_empty()).cloned()
}

pub fn parse_environment(source: ParsedFiles) -> Result<ParsedEnvironment, Vec<SourceError>> {
    parse_with_defaults(source, ImageDefaults::new())
}

pub fn parse_with_defaults(
    source: ParsedFiles,
    defaults: ImageDefaults,
) -> Result<ParsedEnvironment, Vec<SourceError>> {
    let mut reader = EnvironmentReader {
        defaults,
        errors: source.errors,
        known_errors: BTreeSet::new(),
        declared: BTreeMap::new(),
        source_map: SourceMap::default(),
        bytes: 0,
    };
    let first = source.documents.first().map(|document| document.at.clone());
    let mut sections = Sections::default();
    for document in source.documents {
        reader.add_document(document, &mut sections);
    }
    let is_named = sections.name.is_some();
    let name = sections.name.take().map(|(name, _)| name).or(source.default_name);
    if let (None, Some(at)) = (&name, &first) {
        reader.add_error(at, "", "the environment has no name; add environment: NAME");
    }
    let environment = reader.read_environment(name.unwrap_or_default(), sections);
    if let Some(at) = first.filter(|_| reader.bytes > MAX_BYTES) {
        let (field, problem) = (String::new(), TOO_LARGE.to_owned());
        reader.errors.insert(0, SourceError { at, field, problem });
        return Err(reader.errors);
    }
    let found = check::validate(&environment);
    for (path, problem) in found.errors {
        reader.add_error_at_path(&path, problem);
    }
    if !reader.errors.is_empty() {
        reader.errors.sort_by(|one, other| one.at.cmp(&other.at));
        return Err(reader.errors);
    }
    // There are no errors, so all that the reader collects from here on are warnings.
    for (path, problem) in found.warnings {
        reader.add_error_at_path(&path, problem);
    }
    Ok(ParsedEnvironment {
        environment,
        is_named,
        warnings: reader.errors,
        source_map: reader.source_map,
    })
}

/// The sections of all files.
#[derive(Default)]
struct Sections {
    name: Option<(String, SourceLocation)>,
    templates: Vec<TreeEntry>,
    pools: Vec<TreeEntry>,
    devices: Vec<TreeEntry>,
    images: Vec<TreeEntry>,
    networks: Vec<TreeEntry>,
    vms: Vec<TreeEntry>,
    /// By the name of the VM: the defaults of its file.
    defaults: BTreeMap<String, Rc<YamlTree>>,
}

struct EnvironmentReader {
    defaults: ImageDefaults,
    errors: Vec<SourceError>,
    /// The location, the last part of the field, and the problem of each error.
    known_errors: BTreeSet<(SourceLocation, String, String)>,
    /// Each entry of a section, by its path: its location, and its position in the section.
    declared: BTreeMap<String, (SourceLocation, usize)>,
    source_map: SourceMap,
    /// About how much memory the files have unfolded to.
    bytes: usize,
}

impl EnvironmentReader {
    /// Returns whether there is room for so many more bytes.
    fn charge(&mut self, bytes: usize) -> bool {
        self.bytes = self.bytes.saturating_add(bytes);
        self.bytes <= MAX_BYTES
    }

    /// Several VMs can have the same mistake, from a template or an alias.
    fn add_error(&mut self, at: &SourceLocation, field: &str, problem: impl Into<String>) {
        let problem = problem.into();
        let last = field.rsplit('.').next().unwrap_or_default();
        let key = (at.clone(), last.to_owned(), problem.clone());
        if self.known_errors.contains(&key) {
            self.charge(REPEATED_ERROR_BYTES);
        } else if self.charge(ITEM_BYTES + field.len() + problem.len()) {
            self.known_errors.insert(key);
            self.errors.push(SourceError {
                at: at.clone(),
                field: field.to_owned(),
                problem,
            });
        }
    }

    fn add_error_at_path(&mut self, path: &str, problem: String) {
        if let Some((at, field)) = self.source_map.find_location(path) {
            let at = at.clone();
            self.add_error(&at, &field, problem);
        }
    }

    fn add_document(&mut self, document: YamlTree, sections: &mut Sections) {
        let kind = document.describe_type();
        let TreeValue::Map(entries) = document.value else {
            let problem = format!("the file is {kind}; expected the sections {}", SECTIONS.join(", "));
            self.add_error(&document.at, "", problem);
            return;
        };
        let defaults = entries.iter().find(|entry| entry.name == "defaults");
        let defaults = defaults.map(|entry| Rc::new(self.key_lists_by_name(entry.tree.clone(), "defaults")));
        if let Some(defaults) = &defaults {
            self.read_create_request(defaults, "defaults", "defaults");
        }
        for TreeEntry { name, at, tree } in entries {
            match name.as_str() {
                "environment" => self.set_name(&at, &tree, sections),
                "defaults" => {}
                "templates" => self.add_section("templates", tree, &mut sections.templates),
                "pools" => self.add_section("pools", tree, &mut sections.pools),
                "devices" => self.add_section("devices", tree, &mut sections.devices),
                "images" => self.add_section("images", tree, &mut sections.images),
                "networks" => self.add_section("networks", tree, &mut sections.networks),
                "vms" => {
                    let known = sections.vms.len();
                    self.add_section("vms", tree, &mut sections.vms);
                    for vm in &sections.vms[known..] {
                        sections
                            .defaults
                            .extend(defaults.clone().map(|tree| (vm.name.clone(), tree)));
                    }
                }
                // Extension keys, used to define YAML anchors.
                _ if name.starts_with("x-") => {}
                _ => self.add_error(
                    &at,
                    &name,
                    with_suggestion(&name, "is unknown", &SECTIONS.map(str::to_owned)),
                ),
            }
        }
    }

    fn set_name(&mut self, at: &SourceLocation, tree: &YamlTree, sections: &mut Sections) {
        let known = sections.name.clone();
        match (tree.text(), &known) {
            (None, _) => self.add_error(
                at,
                "environment",
                format!("is {}; expected a name", tree.describe_type()),
            ),
            (Some(name), Some((known, first))) if name != known => {
                let problem =
                    format!("is {name:?}, but {known:?} in {first}; all files must specify the same environment");
                self.add_error(at, "environment", problem);
            }
            (Some(name), _) => sections.name = Some((name.to_owned(), at.clone())),
        }
    }

    fn add_section(&mut self, section: &str, tree: YamlTree, known: &mut Vec<TreeEntry>) {
        for mut entry in self.named_entries(tree, section) {
            let field = format!("{section}.{}", entry.name);
            if let Some((first, _)) = self.declared.get(&field) {
                let problem = format!("is declared twice, first in {first}");
                self.add_error(&entry.at, &field, problem);
                continue;
            }
            // A name is copied into paths and messages.
            if entry.name.len() > MAX_NAME_BYTES {
                self.add_error(&entry.at, section, "has a name that is too long");
                continue;
            }
            if matches!(section, "vms" | "templates") {
                entry.tree = self.key_lists_by_name(entry.tree, &field);
            }
            self.declared.insert(field, (entry.at.clone(), known.len()));
            known.push(entry);
        }
    }

    /// The entries of a group by name, or of a list whose entries have a `name`, as the API prints it.
    fn named_entries(&mut self, tree: YamlTree, field: &str) -> Vec<TreeEntry> {
        let kind = tree.describe_type();
        match tree.value {
            TreeValue::Map(entries) => entries
                .into_iter()
                .map(|entry| self.strip_name_field(entry, field))
                .collect(),
            TreeValue::List(items) => {
                let mut entries = Vec::new();
                for tree in items {
                    match tree.get("name").and_then(YamlTree::text).map(str::to_owned) {
                        Some(name) => {
                            let at = tree.at.clone();
                            entries.push(self.strip_name_field(TreeEntry { name, at, tree }, field));
                        }
                        None => self.add_error(&tree.at, field, "has an entry without a name; add name: NAME"),
                    }
                }
                entries
            }
            TreeValue::Leaf(Node::Null) => Vec::new(),
            TreeValue::Leaf(_) => {
                let problem = format!("is {kind}; expected a mapping of names to fields");
                self.add_error(&tree.at, field, problem);
                Vec::new()
            }
        }
    }

    fn strip_name_field(&mut self, mut entry: TreeEntry, field: &str) -> TreeEntry {
        let name = entry.tree.get("name").and_then(YamlTree::text);
        if let Some(name) = name.filter(|name| *name != entry.name) {
            let field = format!("{field}.{}", entry.name);
            self.add_error(&entry.at, &field, format!("has a conflicting name: {name:?}"));
        }
        if let TreeValue::Map(fields) = &mut entry.tree.value {
            fields.retain(|field| field.name != "name");
        }
        entry
    }

    /// The same VM, but with groups by name instead of lists, so that it can be combined with others.
    fn key_lists_by_name(&mut self, mut tree: YamlTree, field: &str) -> YamlTree {
        if let TreeValue::Map(entries) = &mut tree.value {
            for entry in entries {
                // `disks: null` replaces what the template has.
                if NAMED_LISTS.contains(&entry.name.as_str()) && !entry.tree.is_null() {
                    let named = self.named_entries(entry.tree.clone(), &format!("{field}.{}", entry.name));
                    entry.tree.value = TreeValue::Map(named);
                }
            }
        }
        tree
    }

    fn read_environment(&mut self, name: String, sections: Sections) -> DeclaredEnvironment {
        let mut environment = DeclaredEnvironment {
            name,
            ..DeclaredEnvironment::default()
        };
        // Also finds mistakes in templates that no VM has.
        for template in &sections.templates {
            let field = format!("templates.{}", template.name);
            self.read_create_request(&template.tree, &field, &field);
            if let Some(own) = template.tree.get("template") {
                let field = format!("{field}.template");
                self.add_error(&own.at, &field, "is not allowed: templates cannot be nested");
            }
        }
        for entry in &sections.pools {
            let path = format!("pools[{}]", environment.pools.len());
            let node = self.entry_node(entry, &path, "pools", &POOL_OUTPUT_FIELDS);
            environment
                .pools
                .extend(self.node_to_message::<PoolDefinition>(&node, &path));
        }
        for entry in &sections.devices {
            let path = format!("devices[{}]", environment.devices.len());
            let node = self.entry_node(entry, &path, "devices", &DEVICE_OUTPUT_FIELDS);
            environment.devices.extend(self.node_to_message::<Device>(&node, &path));
        }
        for entry in &sections.images {
            environment
                .images
                .extend(self.read_image(entry, environment.images.len()));
        }
        for entry in &sections.networks {
            let path = format!("networks[{}]", environment.networks.len());
            let node = self.entry_node(entry, &path, "networks", &OUTPUT_ONLY_FIELDS);
            environment
                .networks
                .extend(self.node_to_message::<Network>(&node, &path));
        }
        let mut instances = BTreeMap::new();
        for entry in &sections.vms {
            let tree = self.merged_vm(entry, &sections);
            let count = self.read_vm_count(&tree, &entry.name);
            let copies = count.unwrap_or(1).max(1) as usize;
            if !self.charge((ITEM_BYTES + entry.name.len() + tree.bytes()) * copies) {
                return environment;
            }
            let names = match count {
                None => vec![entry.name.clone()],
                Some(count) => {
                    let names: Vec<String> = (1..=count).map(|number| format!("{}-{number}", entry.name)).collect();
                    instances.insert(entry.name.clone(), names.clone());
                    names
                }
            };
            for name in names {
                let vm = self.read_vm(&tree, (entry.name.as_str(), name), environment.vms.len());
                environment.vms.extend(vm);
            }
        }
        for vm in environment.vms.iter_mut().filter_map(|declared| declared.vm.as_mut()) {
            expand_references(vm, &instances, self);
        }
        environment
    }

    fn read_image(&mut self, entry: &TreeEntry, index: usize) -> Option<PullImageRequest> {
        let path = format!("images[{index}]");
        let node = self.entry_node(entry, &path, "images", &[]);
        let mut image: PullImageRequest = self.node_to_message(&node, &path)?;
        if !image.url.is_empty() && node.get("format").is_none() {
            match format_of_file(&image.url) {
                Ok(format) => image.set_format(format),
                Err(_) => {
                    let problem = "does not indicate the image format; add format: qcow2, raw, vmdk, vhdx, \
                         vdi or iso";
                    self.add_error_at_path(&format!("{path}.url"), problem.to_owned());
                }
            }
        }
        Some(image)
    }

    /// The fields of a VM with those of its template and the defaults.
    fn merged_vm(&mut self, entry: &TreeEntry, sections: &Sections) -> YamlTree {
        let empty = YamlTree {
            at: entry.at.clone(),
            value: TreeValue::Map(Vec::new()),
        };
        let own = if entry.tree.is_null() {
            empty.clone()
        } else {
            entry.tree.clone()
        };
        let mut tree = sections
            .defaults
            .get(&entry.name)
            .map_or(empty, |it| YamlTree::clone(it));
        // What the VM overrides is copied too.
        self.charge(tree.bytes());
        let template = own.get("template").or(tree.get("template"));
        if let Some(template) = template.filter(|tree| !tree.is_null()).cloned() {
            let name = template.text().unwrap_or_default();
            match self.declared.get(&format!("templates.{name}")) {
                Some(&(_, position)) => {
                    let known = &sections.templates[position].tree;
                    self.charge(known.bytes());
                    tree = merge_trees("", tree, known.clone());
                }
                None if sections.templates.len() > MAX_SUGGESTED_TEMPLATES => {
                    let problem = format!("is {}, but there is no such template", template.describe_type());
                    self.add_error(&template.at, &format!("vms.{}.template", entry.name), problem);
                }
                None => {
                    let known: Vec<String> = sections.templates.iter().map(|known| known.name.clone()).collect();
                    let prefix = format!("is {}", template.describe_type());
                    let problem = match known.is_empty() {
                        true => format!("{prefix}, but no templates are defined; add templates: {{{name}: {{...}}}}"),
                        false => with_suggestion(name, &prefix, &known),
                    };
                    self.add_error(&template.at, &format!("vms.{}.template", entry.name), problem);
                }
            }
        }
        merge_trees("", tree, own)
    }

    /// How many VMs to make, if they are to be numbered.
    fn read_vm_count(&mut self, tree: &YamlTree, name: &str) -> Option<u64> {
        let given = tree.get("count").filter(|given| !given.is_null())?;
        let field = format!("vms.{name}");
        let count = match &given.value {
            TreeValue::Leaf(node) => node.as_u64().filter(|count| *count <= MAX_VM_COUNT),
            _ => None,
        };
        let Some(count) = count else {
            let problem = format!(
                "is {}; expected a number from 0 to {MAX_VM_COUNT}",
                given.describe_type()
            );
            self.add_error(&given.at, &format!("{field}.count"), problem);
            return Some(1);
        };
        let cards = tree.get("nics").map(YamlTree::entries).unwrap_or_default();
        let of_cards = cards.iter().flat_map(|card| {
            let fields = ["mac", "address"].into_iter();
            fields.filter_map(move |name| Some((format!("nics.{}.{name}", card.name), card.tree.get(name)?)))
        });
        let of_vm = ["vmid", "exposed_ports"].into_iter();
        let of_vm = of_vm.filter_map(|name| tree.get(name).map(|tree| (name.to_owned(), tree)));
        let fixed: Vec<_> = of_vm.chain(of_cards).filter(|(_, tree)| !tree.is_empty()).collect();
        if count < 2 || fixed.is_empty() {
            return Some(count);
        }
        for (name, tree) in fixed {
            let problem = format!("must be unique, but count creates {count} VMs with the same value");
            self.add_error(&tree.at, &format!("{field}.{name}"), problem);
        }
        // One is enough to find other mistakes.
        Some(1)
    }

    fn read_vm(&mut self, tree: &YamlTree, (declared, name): (&str, String), index: usize) -> Option<DeclaredVm> {
        let (mut vm, scripts) = self.read_create_request(tree, &format!("vms[{index}]"), &format!("vms.{declared}"))?;
        vm.name = name;
        let disks = std::mem::take(&mut vm.disks).into_iter().enumerate();
        vm.disks = disks
            .map(|(index, disk)| complete_disk(disk, &vm.name, index, None))
            .collect();
        let has_image = vm.disks.iter().any(|disk| !disk.image.is_empty());
        // As `vm create` does for --image and --iso.
        if let Some(key) = boot_image(&vm) {
            let defaults = self.defaults.get(&key).cloned().unwrap_or_else(general_defaults);
            let declared = vm.clone();
            apply_defaults(&mut vm, &defaults);
            // The file may name the value that an absent field has.
            macro_rules! keep {
                ($($field:ident)*) => {$(if tree.get(stringify!($field)).is_some() {
                    vm.$field = declared.$field;
                })*};
            }
            keep!(nics firmware tpm agent);
            let root = vm.disks.iter_mut().find(|disk| disk.image == key && disk.size_mb == 0);
            if let Some(root) = root.filter(|_| defaults.disk_mb != general_defaults().disk_mb) {
                root.size_mb = defaults.disk_mb;
            }
            if has_image && !defaults.lacks_cloud_init && tree.get("cloud_init").is_none() {
                vm.cloud_init = Some(CloudInit::default());
            }
        }
        Some(DeclaredVm { vm: Some(vm), scripts })
    }

    /// Reads the fields of a VM, of a template, or of the defaults. `path` leads to it in the message, and `field` in the
    /// file.
    fn read_create_request(
        &mut self,
        tree: &YamlTree,
        path: &str,
        field: &str,
    ) -> Option<(CreateVmRequest, Vec<GuestScript>)> {
        // Each of its entries is recorded with both paths.
        let entries: usize = tree.entries().iter().map(|it| 1 + it.tree.entries().len()).sum();
        if !self.charge((path.len() + field.len()) * entries) {
            return None;
        }
        self.source_map.record_location(path, &tree.at, field);
        let TreeValue::Map(entries) = &tree.value else {
            if !tree.is_null() {
                self.add_error(
                    &tree.at,
                    field,
                    format!("is {}; expected a group of fields", tree.describe_type()),
                );
            }
            return None;
        };
        let known = vm_fields();
        let mut fields = Mapping::new();
        let mut scripts = Vec::new();
        for entry in entries {
            let name = entry.name.as_str();
            let (path, field) = (format!("{path}.{name}"), format!("{field}.{name}"));
            if !known.iter().any(|known| known == name) {
                self.add_error(&entry.at, &field, with_suggestion(name, "is unknown", &known));
                continue;
            }
            let value: Node = match (&entry.tree.value, name) {
                (TreeValue::Map(named), "scripts") => {
                    scripts = self.read_scripts(named, &path, &field);
                    continue;
                }
                (_, "template" | "count" | "scripts") => continue,
                (TreeValue::Map(named), _) if NAMED_LISTS.contains(&name) => {
                    self.source_map.record_location(&path, &entry.at, &field);
                    let items = named.iter().enumerate();
                    let items =
                        items.map(|(index, item)| self.entry_node(item, &format!("{path}[{index}]"), &field, &[]));
                    items.collect()
                }
                (TreeValue::List(_), "depends_on") => {
                    self.tree_to_node(&expand_dependencies(&entry.tree), &entry.at, &path, &field)
                }
                _ => self.tree_to_node(&entry.tree, &entry.at, &path, &field),
            };
            fields.insert(name.into(), value);
        }
        Some((self.node_to_message(&Node::Mapping(fields), path)?, scripts))
    }

    fn read_scripts(&mut self, entries: &[TreeEntry], path: &str, field: &str) -> Vec<GuestScript> {
        let mut scripts = Vec::new();
        for (index, entry) in entries.iter().enumerate() {
            let path = format!("{path}[{index}]");
            let node = match entry.tree.text() {
                // A script that only has a text.
                Some(text) => {
                    self.source_map
                        .record_location(&path, &entry.at, &format!("{field}.{}", entry.name));
                    Node::Mapping(field_mapping([
                        ("name", entry.name.as_str().into()),
                        ("run", text.into()),
                    ]))
                }
                None => self.entry_node(entry, &path, field, &[]),
            };
            let script: Option<GuestScript> = self.node_to_message(&node, &path);
            if script.as_ref().is_some_and(|script| script.run.is_empty()) {
                self.add_error_at_path(&path, "has nothing to run; add run: COMMAND".to_owned());
            }
            scripts.extend(script);
        }
        scripts
    }

    /// The entry of a group by name, as the API has it: with the name inside.
    fn entry_node(&mut self, entry: &TreeEntry, path: &str, field: &str, without: &[&str]) -> Node {
        let mut fields = Mapping::new();
        fields.insert("name".into(), entry.name.as_str().into());
        match self.tree_to_node(&entry.tree, &entry.at, path, &format!("{field}.{}", entry.name)) {
            Node::Mapping(given) => fields.extend(given),
            Node::Null => {}
            // The message will refuse it.
            other => return other,
        }
        fields.retain(|name, _| !name.as_str().is_some_and(|name| without.contains(&name)));
        Node::Mapping(fields)
    }

    fn tree_to_node(&mut self, tree: &YamlTree, at: &SourceLocation, path: &str, field: &str) -> Node {
        if !self.charge(path.len() + field.len()) {
            return Node::Null;
        }
        self.source_map.record_location(path, at, field);
        match &tree.value {
            TreeValue::Leaf(node) => node.clone(),
            TreeValue::List(items) => {
                let items = items.iter().enumerate();
                let items = items.map(|(index, item)| {
                    let index = format!("[{index}]");
                    self.tree_to_node(item, &item.at, &format!("{path}{index}"), &format!("{field}{index}"))
                });
                items.collect()
            }
            TreeValue::Map(entries) => {
                for choice in EXCLUSIVE_FIELDS {
                    let given = entries
                        .iter()
                        .filter(|entry| choice.contains(&entry.name.as_str()) && !entry.tree.is_null());
                    let given: Vec<&str> = given.map(|entry| entry.name.as_str()).collect();
                    if given.len() > 1 && !path.ends_with(LABELS_FIELD) {
                        let problem = format!("has {}; only one of them is allowed", given.join(" and "));
                        self.add_error(at, field, problem);
                    }
                }
                let fields = entries.iter().map(|entry| {
                    let name = &entry.name;
                    let path = format!("{path}.{name}");
                    let value = self.tree_to_node(&entry.tree, &entry.at, &path, &format!("{field}.{name}"));
                    (name.as_str().into(), value)
                });
                Node::Mapping(fields.collect())
            }
        }
    }

    fn node_to_message<M: ApiMessage>(&mut self, node: &Node, path: &str) -> Option<M> {
        let errors = match merge_with_all_errors(&M::default(), node) {
            Ok(message) => return Some(message),
            Err(errors) => errors,
        };
        for error in errors {
            let dot = if error.path.is_empty() { "" } else { "." };
            self.add_error_at_path(&format!("{path}{dot}{}", error.path), error.problem);
        }
        None
    }
}

/// The names of the fields that a VM can have in a file.
pub fn vm_fields() -> Vec<String> {
    let request = descriptor(CreateVmRequest::NAME);
    let fields = request.iter().flat_map(|request| request.fields());
    let fields = fields.map(|field| field.name().to_owned());
    let fields = fields.filter(|name| !REQUEST_ONLY_FIELDS.contains(&name.as_str()));
    fields.chain(FILE_ONLY_FIELDS.map(str::to_owned)).collect()
}

/// `depends_on: [db]` means `depends_on: [{vm: db}]`.
fn expand_dependencies(tree: &YamlTree) -> YamlTree {
    let mut tree = tree.clone();
    if let TreeValue::List(items) = &mut tree.value {
        for item in items {
            if let TreeValue::Leaf(Node::String(_) | Node::Number(_)) = item.value {
                let vm = TreeEntry {
                    name: "vm".to_owned(),
                    at: item.at.clone(),
                    tree: item.clone(),
                };
                item.value = TreeValue::Map(vec![vm]);
            }
        }
    }
    tree
}

/// A reference to a VM with `count` covers all its instances. From one of these instances, it covers only the earlier
/// ones: the first could not refer to VMs that do not exist yet.
fn expand_references(
    vm: &mut CreateVmRequest,
    instances: &BTreeMap<String, Vec<String>>,
    reader: &mut EnvironmentReader,
) {
    let own = vm.name.clone();
    let mut named = |name: &String| -> Vec<String> {
        match instances.get(name) {
            Some(instances) if !reader.charge(instances.len() * (name.len() + 64)) => Vec::new(),
            Some(instances) => instances.iter().take_while(|copy| **copy != own).cloned().collect(),
            None => vec![name.clone()],
        }
    };
    let dependencies = vm.depends_on.iter();
    let dependencies = dependencies.flat_map(|needed| {
        let until = needed.until;
        named(&needed.vm).into_iter().map(move |vm| Dependency { vm, until })
    });
    vm.depends_on = dependencies.collect();
    for names in vm.affinity.iter_mut().flat_map(vm_references) {
        *names = names.iter().flat_map(&mut named).collect();
    }
}

/// The lists that refer to other VMs.
pub fn vm_references(affinity: &mut Affinity) -> [&mut Vec<String>; 4] {
    [
        &mut affinity.apart_from,
        &mut affinity.together_with,
        &mut affinity.prefer_apart_from,
        &mut affinity.prefer_together_with,
    ]
}

#[cfg(test)]
mod tests;
