//! Turns files into one declared environment, and finds everything that is wrong with them at once.
//!
//! For each VM, its own fields come before those of its template, and those before the defaults of its file. Disks,
//! network cards and scripts are combined by name.

use std::collections::BTreeMap;

use plasmavmc_proto::api::{
    Affinity, CloudInit, CreateVmRequest, DeclaredEnvironment, DeclaredVm, Dependency, GuestScript, Network,
    PullImageRequest,
};
use plasmavmc_types::VmDefaults;

use super::check;
use super::files::Source;
use super::spots::Spots;
use super::tree::{Entry, Mistake, Place, Tree, Value};
use crate::fields::{Described, Mapping, Node, descriptor, merge_all, unknown_word};
use crate::parse::{DiskArg, format_of_file};
use crate::vms::set_usual;

const SECTIONS: [&str; 6] = ["environment", "defaults", "templates", "images", "networks", "vms"];
/// Lists of a VM whose entries have names.
pub const NAMED: [&str; 4] = ["disks", "cdroms", "nics", "scripts"];
/// Fields of a VM that are only in files.
pub const OF_FILES: [&str; 3] = ["template", "count", "scripts"];
/// Fields of the request that concern the call, and not the VM. The name stands above the fields.
pub const OF_CALLS: [&str; 3] = ["name", "wait", "request_id"];
/// What servers report about a network.
pub const REPORTED: [&str; 2] = ["hosts", "cards"];
/// Of these fields, a group has one.
const CHOICES: [&[&str]; 2] = [&["named", "bridge", "user"], &["volume", "path"]];
/// A group whose names people choose.
const LABELS: &str = "labels";
const MOST_COPIES: u64 = 100;

/// An environment, and where each part of it is written.
#[derive(Debug)]
pub struct Declared {
    pub environment: DeclaredEnvironment,
    /// Whether the files say the name of the environment.
    pub is_named: bool,
    pub warnings: Vec<Mistake>,
    pub spots: Spots,
}

pub fn declared(source: Source) -> Result<Declared, Vec<Mistake>> {
    let mut reader = Reader {
        mistakes: source.mistakes,
        spots: Spots::default(),
    };
    let first = source.documents.first().map(|document| document.at.clone());
    let mut parts = Parts::default();
    for document in source.documents {
        reader.take(document, &mut parts);
    }
    let is_named = parts.name.is_some();
    let name = parts.name.take().map(|(name, _)| name).or(source.usual_name);
    if let (None, Some(at)) = (&name, &first) {
        reader.mistake(at, "", "the environment has no name; add environment: NAME");
    }
    let environment = reader.environment(name.unwrap_or_default(), parts);
    let found = check::everything(&environment);
    for (path, problem) in found.mistakes {
        reader.mistake_in(&path, problem);
    }
    if !reader.mistakes.is_empty() {
        reader.mistakes.sort_by(|one, other| one.at.cmp(&other.at));
        return Err(reader.mistakes);
    }
    let mut warnings = Reader {
        mistakes: Vec::new(),
        spots: reader.spots,
    };
    for (path, problem) in found.warnings {
        warnings.mistake_in(&path, problem);
    }
    Ok(Declared {
        environment,
        is_named,
        warnings: warnings.mistakes,
        spots: warnings.spots,
    })
}

/// The parts of all files.
#[derive(Default)]
struct Parts {
    name: Option<(String, Place)>,
    templates: Vec<Entry>,
    images: Vec<Entry>,
    networks: Vec<Entry>,
    vms: Vec<Entry>,
    /// By the name of the VM: the defaults of its file.
    defaults: BTreeMap<String, Tree>,
}

struct Reader {
    mistakes: Vec<Mistake>,
    spots: Spots,
}

impl Reader {
    /// Several VMs can have the same mistake, from a template or an alias.
    fn mistake(&mut self, at: &Place, field: &str, problem: impl Into<String>) {
        let problem = problem.into();
        let last = |field: &str| field.rsplit('.').next().map(str::to_owned);
        let is_known =
            |known: &Mistake| known.at == *at && known.problem == problem && last(&known.field) == last(field);
        if !self.mistakes.iter().any(is_known) {
            self.mistakes.push(Mistake {
                at: at.clone(),
                field: field.to_owned(),
                problem,
            });
        }
    }

    fn mistake_in(&mut self, path: &str, problem: String) {
        if let Some((at, field)) = self.spots.find(path) {
            let at = at.clone();
            self.mistake(&at, &field, problem);
        }
    }

    fn take(&mut self, document: Tree, parts: &mut Parts) {
        let kind = document.kind();
        let Value::Group(entries) = document.value else {
            let problem = format!("the file is {kind}; expected the sections {}", SECTIONS.join(", "));
            self.mistake(&document.at, "", problem);
            return;
        };
        let defaults = entries.iter().find(|entry| entry.name == "defaults");
        let defaults = defaults.map(|entry| self.with_names(entry.tree.clone(), "defaults"));
        if let Some(defaults) = &defaults {
            self.request(defaults, "defaults", "defaults");
        }
        for Entry { name, at, tree } in entries {
            match name.as_str() {
                "environment" => self.take_name(&at, &tree, parts),
                "defaults" => {}
                "templates" => self.add("templates", tree, &mut parts.templates),
                "images" => self.add("images", tree, &mut parts.images),
                "networks" => self.add("networks", tree, &mut parts.networks),
                "vms" => {
                    let known = parts.vms.len();
                    self.add("vms", tree, &mut parts.vms);
                    for vm in &parts.vms[known..] {
                        parts
                            .defaults
                            .extend(defaults.clone().map(|tree| (vm.name.clone(), tree)));
                    }
                }
                // For what aliases refer to.
                _ if name.starts_with("x-") => {}
                _ => self.mistake(
                    &at,
                    &name,
                    unknown_word(&name, "is unknown", &SECTIONS.map(str::to_owned)),
                ),
            }
        }
    }

    fn take_name(&mut self, at: &Place, tree: &Tree, parts: &mut Parts) {
        let known = parts.name.clone();
        match (tree.text(), &known) {
            (None, _) => self.mistake(at, "environment", format!("is {}; expected a name", tree.kind())),
            (Some(name), Some((known, first))) if name != known => {
                let problem = format!(
                    "is {name:?}, but {known:?} in {first}; all files must specify the same \
                     environment"
                );
                self.mistake(at, "environment", problem);
            }
            (Some(name), _) => parts.name = Some((name.to_owned(), at.clone())),
        }
    }

    fn add(&mut self, section: &str, tree: Tree, known: &mut Vec<Entry>) {
        for entry in self.named(tree, section) {
            let field = format!("{section}.{}", entry.name);
            match known.iter().find(|known| known.name == entry.name) {
                Some(first) => {
                    let problem = format!("is declared twice, first in {}", first.at);
                    self.mistake(&entry.at, &field, problem);
                }
                None if matches!(section, "vms" | "templates") => known.push(Entry {
                    tree: self.with_names(entry.tree, &field),
                    ..entry
                }),
                None => known.push(entry),
            }
        }
    }

    /// The entries of a group by name, or of a list whose entries have a `name`, as the API prints it.
    fn named(&mut self, tree: Tree, field: &str) -> Vec<Entry> {
        let kind = tree.kind();
        match tree.value {
            Value::Group(entries) => entries
                .into_iter()
                .map(|entry| self.without_name(entry, field))
                .collect(),
            Value::List(items) => {
                let mut entries = Vec::new();
                for tree in items {
                    match tree.get("name").and_then(Tree::text).map(str::to_owned) {
                        Some(name) => {
                            let at = tree.at.clone();
                            entries.push(self.without_name(Entry { name, at, tree }, field));
                        }
                        None => self.mistake(&tree.at, field, "has an entry without a name; add name: NAME"),
                    }
                }
                entries
            }
            Value::Leaf(Node::Null) => Vec::new(),
            Value::Leaf(_) => {
                let problem = format!("is {kind}; expected a mapping of names to fields");
                self.mistake(&tree.at, field, problem);
                Vec::new()
            }
        }
    }

    fn without_name(&mut self, mut entry: Entry, field: &str) -> Entry {
        if let Some(name) = entry
            .tree
            .get("name")
            .and_then(Tree::text)
            .filter(|name| *name != entry.name)
        {
            let (field, problem) = (
                format!("{field}.{}", entry.name),
                format!("has a conflicting name: {name:?}"),
            );
            self.mistake(&entry.at, &field, problem);
        }
        if let Value::Group(fields) = &mut entry.tree.value {
            fields.retain(|field| field.name != "name");
        }
        entry
    }

    /// The same VM, but with groups by name instead of lists, so that it can be combined with others.
    fn with_names(&mut self, mut tree: Tree, field: &str) -> Tree {
        if let Value::Group(entries) = &mut tree.value {
            for entry in entries.iter_mut().filter(|entry| NAMED.contains(&entry.name.as_str())) {
                // `disks: null` replaces what the template has.
                if entry.tree.is_null() {
                    continue;
                }
                let at = entry.tree.at.clone();
                let named = self.named(entry.tree.clone(), &format!("{field}.{}", entry.name));
                let value = Value::Group(named);
                entry.tree = Tree { at, value };
            }
        }
        tree
    }

    fn environment(&mut self, name: String, parts: Parts) -> DeclaredEnvironment {
        let mut environment = DeclaredEnvironment {
            name,
            ..DeclaredEnvironment::default()
        };
        // Also finds mistakes in templates that no VM has.
        for template in &parts.templates {
            let field = format!("templates.{}", template.name);
            self.request(&template.tree, &field, &field);
            if let Some(own) = template.tree.get("template") {
                let field = format!("{field}.template");
                self.mistake(&own.at, &field, "is not allowed: templates cannot be nested");
            }
        }
        for entry in &parts.images {
            environment.images.extend(self.image(entry, environment.images.len()));
        }
        for entry in &parts.networks {
            let path = format!("networks[{}]", environment.networks.len());
            let node = self.entry_node(entry, &path, "networks", &REPORTED);
            environment.networks.extend(self.message::<Network>(&node, &path));
        }
        let mut copies = BTreeMap::new();
        for entry in &parts.vms {
            let tree = self.combined(entry, &parts);
            let names = match self.count(&tree, &entry.name) {
                None => vec![entry.name.clone()],
                Some(count) => {
                    let names: Vec<String> = (1..=count).map(|number| format!("{}-{number}", entry.name)).collect();
                    copies.insert(entry.name.clone(), names.clone());
                    names
                }
            };
            for name in names {
                let vm = self.vm(&tree, (entry.name.as_str(), name), environment.vms.len());
                environment.vms.extend(vm);
            }
        }
        for vm in environment.vms.iter_mut().filter_map(|declared| declared.vm.as_mut()) {
            name_copies(vm, &copies);
        }
        environment
    }

    fn image(&mut self, entry: &Entry, index: usize) -> Option<PullImageRequest> {
        let path = format!("images[{index}]");
        let node = self.entry_node(entry, &path, "images", &[]);
        let mut image: PullImageRequest = self.message(&node, &path)?;
        if !image.url.is_empty() && node.get("format").is_none() {
            match format_of_file(&image.url) {
                Ok(format) => image.set_format(format),
                Err(_) => {
                    let problem = "does not indicate the image format; add format: qcow2, raw, vmdk, vhdx, \
                         vdi or iso";
                    self.mistake_in(&format!("{path}.url"), problem.to_owned());
                }
            }
        }
        Some(image)
    }

    /// The fields of a VM with those of its template and the defaults.
    fn combined(&mut self, entry: &Entry, parts: &Parts) -> Tree {
        let empty = Tree {
            at: entry.at.clone(),
            value: Value::Group(Vec::new()),
        };
        let own = if entry.tree.is_null() {
            empty.clone()
        } else {
            entry.tree.clone()
        };
        let mut tree = parts.defaults.get(&entry.name).cloned().unwrap_or(empty);
        if let Some(template) = own
            .get("template")
            .or(tree.get("template"))
            .filter(|tree| !tree.is_null())
            .cloned()
        {
            let name = template.text().unwrap_or_default();
            match parts.templates.iter().find(|known| known.name == name) {
                Some(known) => tree = over("", tree, known.tree.clone()),
                None => {
                    let known: Vec<String> = parts.templates.iter().map(|known| known.name.clone()).collect();
                    let says = format!("is {}", template.kind());
                    let problem = match known.is_empty() {
                        true => format!(
                            "{says}, but no templates are defined; add templates: {{{name}: \
                             {{...}}}}"
                        ),
                        false => unknown_word(name, &says, &known),
                    };
                    self.mistake(&template.at, &format!("vms.{}.template", entry.name), problem);
                }
            }
        }
        over("", tree, own)
    }

    /// How many VMs to make, if they are to be numbered.
    fn count(&mut self, tree: &Tree, name: &str) -> Option<u64> {
        let given = tree.get("count").filter(|given| !given.is_null())?;
        let field = format!("vms.{name}");
        let count = match &given.value {
            Value::Leaf(node) => node.as_u64().filter(|count| *count <= MOST_COPIES),
            _ => None,
        };
        let Some(count) = count else {
            let problem = format!("is {}; expected a number from 0 to {MOST_COPIES}", given.kind());
            self.mistake(&given.at, &format!("{field}.count"), problem);
            return Some(1);
        };
        let cards = tree.get("nics").map(|nics| &nics.value);
        let cards = match cards {
            Some(Value::Group(cards)) => cards.as_slice(),
            _ => &[],
        };
        let of_cards = cards.iter().flat_map(|card| {
            let fields = ["mac", "address"].into_iter();
            fields.filter_map(move |name| {
                card.tree
                    .get(name)
                    .map(|tree| (format!("nics.{}.{name}", card.name), tree))
            })
        });
        let of_vm = ["vmid", "exposed_ports"].into_iter();
        let of_vm = of_vm.filter_map(|name| tree.get(name).map(|tree| (name.to_owned(), tree)));
        let fixed: Vec<_> = of_vm.chain(of_cards).filter(|(_, tree)| !tree.is_empty()).collect();
        if count < 2 || fixed.is_empty() {
            return Some(count);
        }
        for (name, tree) in fixed {
            let problem = format!("must be unique, but count creates {count} VMs with the same value");
            self.mistake(&tree.at, &format!("{field}.{name}"), problem);
        }
        // One is enough to find other mistakes.
        Some(1)
    }

    fn vm(&mut self, tree: &Tree, (declared, name): (&str, String), index: usize) -> Option<DeclaredVm> {
        let (mut vm, scripts) = self.request(tree, &format!("vms[{index}]"), &format!("vms.{declared}"))?;
        vm.name = name;
        let disks = std::mem::take(&mut vm.disks).into_iter().enumerate();
        vm.disks = disks
            .map(|(index, disk)| DiskArg::of(disk).named(&vm.name, index, None))
            .collect();
        let has_image = vm.disks.iter().any(|disk| !disk.image.is_empty());
        // As `vm create` does for --image and --iso.
        if has_image || vm.cdroms.iter().any(|drive| !drive.iso.is_empty()) {
            let has_no_card = vm.nics.is_empty() && tree.get("nics").is_some();
            set_usual(&mut vm, &VmDefaults::default());
            if has_no_card {
                vm.nics.clear();
            }
        }
        if has_image && tree.get("cloud_init").is_none() {
            vm.cloud_init = Some(CloudInit::default());
        }
        Some(DeclaredVm { vm: Some(vm), scripts })
    }

    /// Reads the fields of a VM, of a template, or of the defaults. `path` leads to it in the message, and `field` in the
    /// file.
    fn request(&mut self, tree: &Tree, path: &str, field: &str) -> Option<(CreateVmRequest, Vec<GuestScript>)> {
        self.spots.note(path, &tree.at, field);
        let Value::Group(entries) = &tree.value else {
            if !tree.is_null() {
                self.mistake(
                    &tree.at,
                    field,
                    format!("is {}; expected a group of fields", tree.kind()),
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
                self.mistake(&entry.at, &field, unknown_word(name, "is unknown", &known));
                continue;
            }
            let value: Node = match (&entry.tree.value, name) {
                (Value::Group(named), "scripts") => {
                    scripts = self.scripts(named, &path, &field);
                    continue;
                }
                (_, "template" | "count" | "scripts") => continue,
                (Value::Group(named), _) if NAMED.contains(&name) => {
                    self.spots.note(&path, &entry.at, &field);
                    let items = named.iter().enumerate();
                    let items =
                        items.map(|(index, item)| self.entry_node(item, &format!("{path}[{index}]"), &field, &[]));
                    items.collect()
                }
                (Value::List(_), "depends_on") => self.node(&with_vms(&entry.tree), &entry.at, &path, &field),
                _ => self.node(&entry.tree, &entry.at, &path, &field),
            };
            fields.insert(name.into(), value);
        }
        Some((self.message(&Node::Mapping(fields), path)?, scripts))
    }

    fn scripts(&mut self, entries: &[Entry], path: &str, field: &str) -> Vec<GuestScript> {
        let mut scripts = Vec::new();
        for (index, entry) in entries.iter().enumerate() {
            let path = format!("{path}[{index}]");
            let node = match entry.tree.text() {
                // A script that only has a text.
                Some(text) => {
                    self.spots.note(&path, &entry.at, &format!("{field}.{}", entry.name));
                    let fields = [("name", entry.name.as_str()), ("run", text)];
                    Node::Mapping(
                        fields
                            .into_iter()
                            .map(|(name, text)| (name.into(), text.into()))
                            .collect(),
                    )
                }
                None => self.entry_node(entry, &path, field, &[]),
            };
            let script: Option<GuestScript> = self.message(&node, &path);
            if script.as_ref().is_some_and(|script| script.run.is_empty()) {
                self.mistake_in(&path, "has nothing to run; add run: COMMAND".to_owned());
            }
            scripts.extend(script);
        }
        scripts
    }

    /// The entry of a group by name, as the API has it: with the name inside.
    fn entry_node(&mut self, entry: &Entry, path: &str, field: &str, without: &[&str]) -> Node {
        let mut fields = Mapping::new();
        fields.insert("name".into(), entry.name.as_str().into());
        match self.node(&entry.tree, &entry.at, path, &format!("{field}.{}", entry.name)) {
            Node::Mapping(given) => fields.extend(given),
            Node::Null => {}
            // The message will refuse it.
            other => return other,
        }
        fields.retain(|name, _| !name.as_str().is_some_and(|name| without.contains(&name)));
        Node::Mapping(fields)
    }

    fn node(&mut self, tree: &Tree, at: &Place, path: &str, field: &str) -> Node {
        self.spots.note(path, at, field);
        match &tree.value {
            Value::Leaf(node) => node.clone(),
            Value::List(items) => {
                let items = items.iter().enumerate();
                let items = items.map(|(index, item)| {
                    let index = format!("[{index}]");
                    self.node(item, &item.at, &format!("{path}{index}"), &format!("{field}{index}"))
                });
                items.collect()
            }
            Value::Group(entries) => {
                for choice in CHOICES {
                    let given = entries
                        .iter()
                        .filter(|entry| choice.contains(&entry.name.as_str()) && !entry.tree.is_null());
                    let given: Vec<&str> = given.map(|entry| entry.name.as_str()).collect();
                    if given.len() > 1 && !path.ends_with(LABELS) {
                        let problem = format!("has {}; only one of them is allowed", given.join(" and "));
                        self.mistake(at, field, problem);
                    }
                }
                let fields = entries.iter().map(|entry| {
                    let name = &entry.name;
                    let path = format!("{path}.{name}");
                    let value = self.node(&entry.tree, &entry.at, &path, &format!("{field}.{name}"));
                    (name.as_str().into(), value)
                });
                Node::Mapping(fields.collect())
            }
        }
    }

    fn message<M: Described>(&mut self, node: &Node, path: &str) -> Option<M> {
        let errors = match merge_all(&M::default(), node) {
            Ok(message) => return Some(message),
            Err(errors) => errors,
        };
        for error in errors {
            let dot = if error.path.is_empty() { "" } else { "." };
            self.mistake_in(&format!("{path}{dot}{}", error.path), error.problem);
        }
        None
    }
}

/// The names of the fields that a VM can have in a file.
pub fn vm_fields() -> Vec<String> {
    let request = descriptor(CreateVmRequest::NAME);
    let fields = request.iter().flat_map(|request| request.fields());
    let fields = fields.map(|field| field.name().to_owned());
    let fields = fields.filter(|name| !OF_CALLS.contains(&name.as_str()));
    fields.chain(OF_FILES.map(str::to_owned)).collect()
}

/// `depends_on: [db]` means `depends_on: [{vm: db}]`.
fn with_vms(tree: &Tree) -> Tree {
    let mut tree = tree.clone();
    if let Value::List(items) = &mut tree.value {
        for item in items {
            if let Value::Leaf(Node::String(_) | Node::Number(_)) = item.value {
                let vm = Entry {
                    name: "vm".to_owned(),
                    at: item.at.clone(),
                    tree: item.clone(),
                };
                item.value = Value::Group(vec![vm]);
            }
        }
    }
    tree
}

/// Groups are combined, and everything else is replaced.
fn over(name: &str, base: Tree, top: Tree) -> Tree {
    let value = match (base.value, top.value) {
        (Value::Group(mut below), Value::Group(above)) => {
            for entry in above {
                let excludes = |known: &Entry| {
                    let mut choices = CHOICES.into_iter();
                    let both = [known.name.as_str(), entry.name.as_str()];
                    name != LABELS
                        && both[0] != both[1]
                        && choices.any(|choice| both.iter().all(|name| choice.contains(name)))
                };
                below.retain(|known| !excludes(known));
                match below.iter_mut().find(|known| known.name == entry.name) {
                    Some(known) => {
                        known.tree = over(&entry.name, known.tree.clone(), entry.tree);
                        known.at = entry.at;
                    }
                    None => below.push(entry),
                }
            }
            Value::Group(below)
        }
        (_, value) => value,
    };
    Tree { at: top.at, value }
}

/// Whoever names a VM with `count` means all of its copies. A copy means those before it: the first one could not name
/// others that do not exist yet.
fn name_copies(vm: &mut CreateVmRequest, copies: &BTreeMap<String, Vec<String>>) {
    let own = vm.name.clone();
    let named = |name: &String| -> Vec<String> {
        match copies.get(name) {
            Some(copies) => copies.iter().take_while(|copy| **copy != own).cloned().collect(),
            None => vec![name.clone()],
        }
    };
    let dependencies = vm.depends_on.iter();
    let dependencies = dependencies.flat_map(|needed| {
        let until = needed.until;
        named(&needed.vm).into_iter().map(move |vm| Dependency { vm, until })
    });
    vm.depends_on = dependencies.collect();
    if let Some(affinity) = &mut vm.affinity {
        let Affinity {
            apart_from,
            together_with,
            prefer_apart_from,
            prefer_together_with,
            ..
        } = affinity;
        for names in [apart_from, together_with, prefer_apart_from, prefer_together_with] {
            *names = names.iter().flat_map(&named).collect();
        }
    }
}
