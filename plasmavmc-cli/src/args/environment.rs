//! `plasmavmc diff`, `apply` and `environment`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub struct DiffArgs {
    #[command(flatten)]
    pub source: SourceArgs,
    /// Also show what `apply --prune` would delete
    #[arg(long)]
    pub prune: bool,
    /// Show what `apply --force` would do
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct ApplyFilesArgs {
    #[command(flatten)]
    pub source: SourceArgs,
    #[command(flatten)]
    pub options: ApplyArgs,
}

#[derive(Debug, Args)]
pub struct SourceArgs {
    /// Files in YAML or JSON, and folders with such files; - is standard input
    #[arg(short, long = "file", value_name = "FILE|DIR", required = true, num_args = 1..)]
    pub files: Vec<PathBuf>,
}

#[derive(Debug, Clone, Default, Args)]
pub struct ApplyArgs {
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
    /// Delete what an earlier version of this environment created, and that is no longer declared
    #[arg(long)]
    pub prune: bool,
    /// Also delete the disks of VMs that are no longer declared; they are kept otherwise
    #[arg(long, requires = "prune")]
    pub delete_disks: bool,
    /// Allow deleting these VMs with their disks and creating them again, if they cannot be changed otherwise
    #[arg(long, value_name = "VM", num_args = 1..)]
    pub rebuild: Vec<String>,
    /// Restart VMs with changes that take effect at the next start, one after the other
    #[arg(long)]
    pub restart: bool,
    /// Take a snapshot first of each VM with disks that changes, or that a script runs in
    #[arg(long)]
    pub snapshot: bool,
    /// Pull the plug of VMs that have to stop, and that cannot be asked or do not power off
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Subcommand)]
pub enum EnvironmentCommand {
    /// Show the environments, and what they created
    #[command(visible_alias = "ls", after_help = "Example:\n  plasmavmc environment list")]
    List,
    /// Forget what belongs to an environment; its objects stay
    #[command(after_help = "Example:\n  plasmavmc environment forget shop")]
    Forget { name: String },
}
