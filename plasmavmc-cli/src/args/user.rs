//! `plasmavmc user`.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use crate::parse::{parse_label, parse_size_mb};

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user, and print the line by which they log in
    #[command(
        after_help = "Examples:\n  plasmavmc user add alice --role operator\n  plasmavmc user add prometheus --role viewer --valid 1year\n  plasmavmc user add bob --role operator --only owner=bob --max-vms 5 --max-memory 8G --max-disk 200G"
    )]
    Add {
        /// For example alice
        name: String,
        /// What the user may do
        #[arg(long, value_enum)]
        role: RoleArg,
        /// How long the user is valid; if not given, until it is removed
        #[arg(long, value_name = "TIME", value_parser = parse_validity)]
        valid: Option<Duration>,
        /// Show the user only VMs with this label. VMs that the user creates get it
        #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
        only: Option<(String, String)>,
        #[command(flatten)]
        quota: QuotaArgs,
    },
    /// Show all users and their roles
    #[command(visible_alias = "ls", after_help = "Example:\n  plasmavmc user list")]
    List,
    /// Set the password with which a user logs in to the web page
    ///
    /// It is asked for, or read from standard input. Users set their own, and admins any. The user's logins in browsers end.
    #[command(after_help = "Examples:\n  plasmavmc user password alice\n  plasmavmc user password alice --none")]
    Password {
        name: String,
        /// Remove the password
        #[arg(long)]
        none: bool,
    },
    /// Remove a user, who can do nothing in the cluster from then on
    #[command(visible_alias = "rm", after_help = "Example:\n  plasmavmc user remove alice")]
    Remove { name: String },
}

// Without a doc comment, which would become the help text of the command.
#[derive(Debug, Clone, Args)]
pub struct QuotaArgs {
    /// The most VMs with this label
    #[arg(long, value_name = "COUNT", requires = "only", value_parser = clap::value_parser!(u64).range(1..))]
    pub max_vms: Option<u64>,
    /// The most memory of these VMs together
    #[arg(long, value_name = "SIZE", requires = "only", value_parser = parse_quota_mb)]
    pub max_memory: Option<u64>,
    /// The most space for the disks of these VMs together; each snapshot counts as much as its disks
    #[arg(long, value_name = "SIZE", requires = "only", value_parser = parse_quota_mb)]
    pub max_disk: Option<u64>,
    /// A network that the user may connect VMs to; may be repeated. Default: private
    #[arg(long, value_name = "NAME", requires = "only")]
    pub network: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RoleArg {
    /// Sees VMs, hosts and events
    Viewer,
    /// Also creates, changes and uses VMs, but reaches no files, kernels or bridges of the hosts
    Operator,
    /// Everything
    Admin,
}

fn parse_quota_mb(text: &str) -> Result<u64, String> {
    match parse_size_mb(text)? {
        0 => Err("at least 1M is needed".to_owned()),
        mb => Ok(mb),
    }
}

fn parse_validity(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(time) if time.as_secs() > 0 => Ok(time),
        Ok(_) => Err("at least a second is needed".to_owned()),
        Err(error) => Err(format!("{error}; write 12h, 30days or 1year")),
    }
}
