//! `plasmavmc patch`.

use clap::{Args, ValueEnum};

use super::WaitArgs;
use crate::parse::{parse_label, parse_vm};

#[derive(Debug, Args)]
pub struct PatchArgs {
    /// By id, vmid or name; all VMs if none is given
    #[arg(value_name = "VM", value_parser = parse_vm)]
    pub vms: Vec<String>,
    /// Only VMs with this label; if given more than once, with all of them
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse_label, conflicts_with = "vms")]
    pub labels: Vec<(String, String)>,
    /// Show what would be done, and what forbids it; installs nothing
    #[arg(long)]
    pub dry_run: bool,
    /// How many VMs at once; one that depends on others still waits for them
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=32))]
    pub parallel: u8,
    /// Take a snapshot of each VM first
    #[arg(long)]
    pub snapshot: bool,
    /// When to reboot the guests
    #[arg(long, value_enum, value_name = "WHEN", default_value = "if-needed")]
    pub reboot: RebootWhen,
    #[command(flatten)]
    pub wait: WaitArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RebootWhen {
    /// If an update takes effect only then, such as a new kernel
    IfNeeded,
    /// Leave it to you; the report names the VMs that need it
    Never,
    /// After every update
    Always,
}
