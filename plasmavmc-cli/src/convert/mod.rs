//! `plasmavmc convert`: reads definitions of VMs from other systems, and prints an environment file.
//!
//! Each kind of file has a module that adds its VMs to an [`Environment`], without I/O. No setting may disappear
//! silently: what has no counterpart here becomes a comment in the file, and a note if it matters for the guest.

mod environment;
mod json;
mod names;
mod proxmox;

use plasmavmc_proto::api::CreateVmRequest;

use crate::args::{ConvertArgs, DefinitionKind};
use crate::failure::Failure;
use crate::show;
use crate::show::Screen;
use crate::vms::read_text;
use environment::Environment;

pub use environment::{LAN, PRIVATE};
pub use names::allowed as allowed_name;

/// What is wrong with a file, and in which line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub line: usize,
    pub problem: String,
}

pub fn run(args: &ConvertArgs, screen: Screen) -> Result<(), Failure> {
    let mut environment = Environment::default();
    for path in &args.files {
        let file = path
            .file_name()
            .map_or_else(String::new, |name| name.to_string_lossy().into_owned());
        let added = add(&mut environment, &file, &read_text(path)?, args.from);
        added.map_err(|Problem { line, problem }| Failure::Usage(format!("{}:{line}: {problem}", path.display())))?;
    }
    show::print(&environment.text())?;
    for note in environment.notes() {
        screen.note(&note);
    }
    Ok(())
}

/// A VM of Proxmox whose disks are about to be copied.
#[derive(Debug)]
pub struct Moving {
    pub vm: CreateVmRequest,
    /// What is different here.
    pub notes: Vec<String>,
    /// The settings for devices that cannot come along.
    pub devices: Vec<String>,
    /// The volume of each disk, by its name.
    pub volumes: Vec<(String, String)>,
    /// The volume with its UEFI variables, if our firmware can use them.
    pub uefi_vars: Option<String>,
    pub uuid: String,
    pub starts_at_boot: bool,
}

/// `text` is its configuration file.
pub fn moving(id: u32, text: &str) -> Result<Moving, String> {
    let told = |Problem { line, problem }| format!("line {line}: {problem}");
    let mut environment = Environment::default();
    proxmox::add(&mut environment, &format!("{id}.conf"), text).map_err(told)?;
    let notes = environment.vms.iter().flat_map(|vm| vm.lost.clone()).collect();
    proxmox::moving(crate::environments::only_vm(&environment.text())?, notes, text).map_err(told)
}

/// Adds the VMs of one file.
fn add(environment: &mut Environment, file: &str, text: &str, kind: Option<DefinitionKind>) -> Result<(), Problem> {
    match kind.or_else(|| kind_of(text)) {
        Some(DefinitionKind::Proxmox) => proxmox::add(environment, file, text),
        Some(DefinitionKind::Json) => json::add(environment, file, text),
        None => Err(Problem {
            line: 1,
            problem: "expected a Proxmox VM configuration (/etc/pve/qemu-server/ID.conf) or JSON; \
                 specify the format with --from"
                .to_owned(),
        }),
    }
}

fn kind_of(text: &str) -> Option<DefinitionKind> {
    if text.trim_start().starts_with(['{', '[']) {
        return Some(DefinitionKind::Json);
    }
    let mut lines = text
        .lines()
        .filter(|line| !line.trim().is_empty() && !line.starts_with('#'));
    let is_setting = lines.next().is_some_and(|line| proxmox::setting(line).is_some());
    is_setting.then_some(DefinitionKind::Proxmox)
}

#[cfg(test)]
mod tests;
