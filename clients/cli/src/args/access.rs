//! `plasmavmc user`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use crate::parse::{parse_label, parse_size_mb};

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user and print their login command
    #[command(
        after_help = "Examples:\n  plasmavmc user add alice --role operator\n  plasmavmc user add prometheus --role viewer --valid 1year\n  plasmavmc user add bob --role operator --only owner=bob --max-vms 5 --max-memory 8G --max-disk 200G"
    )]
    #[command(mut_group("QuotaArgs", |quota| quota.requires("only")))]
    Add {
        /// User name, such as alice
        name: String,
        /// Role of the user
        #[arg(long, value_enum)]
        role: RoleArg,
        /// Time until the user expires [default: never]
        #[arg(long, value_name = "TIME", value_parser = parse_validity)]
        valid: Option<Duration>,
        /// Restrict the user to VMs with this label, which is added to the VMs that they create
        #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
        only: Option<(String, String)>,
        #[command(flatten)]
        quota: QuotaArgs,
    },
    /// Change the role or the limits of a user. What you do not specify stays as it is
    #[command(
        after_help = "Examples:\n  plasmavmc user set bob --max-vms 10\n  plasmavmc user set bob --max-disk none\n  plasmavmc user set alice --role admin --no-limits"
    )]
    Set {
        name: String,
        /// Role of the user
        #[arg(long, value_enum)]
        role: Option<RoleArg>,
        /// Restrict the user to VMs with this label, which is added to the VMs that they create
        #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
        only: Option<(String, String)>,
        #[command(flatten)]
        quota: QuotaArgs,
        /// Remove the label and all other limits, which gives the user access to all VMs
        #[arg(long, conflicts_with_all = ["only", "QuotaArgs"])]
        no_limits: bool,
    },
    /// List users and their roles
    #[command(visible_alias = "ls", after_help = "Example:\n  plasmavmc user list")]
    List,
    /// Set a user's password for the web UI
    ///
    /// Prompts for the password, or reads it from standard input. Users can set their own password,
    /// and admins can set any. The user is logged out of all browsers.
    #[command(after_help = "Examples:\n  plasmavmc user password alice\n  plasmavmc user password alice --none")]
    Password {
        name: String,
        /// Remove the password, which disables password login to the web UI
        #[arg(long)]
        none: bool,
    },
    /// Enable two-factor authentication (TOTP) for a user's web UI password
    ///
    /// Prints a secret for an authenticator app, and asks for the app's code. Users can do this
    /// for themselves, and admins for anyone. The user is logged out of all browsers.
    #[command(after_help = "Examples:\n  plasmavmc user totp alice\n  plasmavmc user totp alice --none")]
    Totp {
        name: String,
        /// Disable it, for example after the user has lost their phone
        #[arg(long)]
        none: bool,
    },
    /// Manage a user's API tokens, for Ansible, OpenTofu, Prometheus and scripts
    #[command(subcommand, after_help = "Example:\n  plasmavmc user token create alice ansible")]
    Token(TokenCommand),
    /// Remove a user and revoke their access
    ///
    /// Their limits are removed too. Prints the command that adds the user again with the same limits.
    #[command(visible_alias = "rm", after_help = "Example:\n  plasmavmc user remove alice")]
    Remove { name: String },
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it
    ///
    /// Programs send it as `Authorization: Bearer TOKEN`. It has the limits of its user, and at most
    /// that user's role. Users can create their own tokens, and admins any.
    #[command(
        after_help = "Examples:\n  plasmavmc user token create alice ansible --valid 90days --save-ca ca.pem\n  plasmavmc user token create alice prometheus --role viewer"
    )]
    Create {
        /// User that the token belongs to
        user: String,
        /// Name of the token, such as the program that uses it
        name: String,
        /// Role of the token [default: that of the user]
        #[arg(long, value_enum)]
        role: Option<RoleArg>,
        /// Time until the token expires [default: never]
        #[arg(long, value_name = "TIME", value_parser = parse_validity)]
        valid: Option<Duration>,
        /// Write the certificate of the cluster's CA to this file, for programs to verify the hosts
        #[arg(long, value_name = "FILE")]
        save_ca: Option<PathBuf>,
    },
    /// List a user's tokens
    #[command(visible_alias = "ls", after_help = "Example:\n  plasmavmc user token list alice")]
    List { user: String },
    /// Revoke a token
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  plasmavmc user token revoke alice ansible"
    )]
    Revoke { user: String, name: String },
}

// Without a doc comment, which would become the help text of the command.
#[derive(Debug, Clone, Args)]
pub struct QuotaArgs {
    /// Quota: maximum number of VMs with the --only label. Each quota can be `none`
    #[arg(long, value_name = "COUNT", value_parser = parse_quota_count)]
    pub max_vms: Option<u64>,
    /// Quota: total number of vCPUs of these VMs
    #[arg(long, value_name = "COUNT", value_parser = parse_quota_count)]
    pub max_vcpus: Option<u64>,
    /// Quota: total memory of these VMs
    #[arg(long, value_name = "SIZE", value_parser = parse_quota_mb)]
    pub max_memory: Option<u64>,
    /// Quota: total disk space of these VMs; each snapshot is counted at the full size of its disks
    #[arg(long, value_name = "SIZE", value_parser = parse_quota_mb)]
    pub max_disk: Option<u64>,
    /// Network that the user can connect VMs to (repeatable); '' for the default [default: private]
    #[arg(long, value_name = "NAME")]
    pub network: Vec<String>,
    /// Ports of the hosts that the user can expose, such as 80,8000-8100. A service of a host cannot start while
    /// its port is exposed; '' for none [default: none]
    #[arg(long, value_name = "PORTS")]
    pub ports: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RoleArg {
    /// Can view VMs, hosts and events
    Viewer,
    /// Can also create, change and use VMs, without access to host files, kernels or bridges
    Operator,
    /// Full access
    Admin,
}

/// The API has 0 for no quota. Users must not get that by typing 0.
const NO_QUOTA: &str = "none";

fn parse_quota_count(text: &str) -> Result<u64, String> {
    match text.parse::<u64>() {
        _ if text == NO_QUOTA => Ok(0),
        Ok(count) if count > 0 => Ok(count),
        _ => Err(format!("expected a number from 1 on, or {NO_QUOTA}")),
    }
}

fn parse_quota_mb(text: &str) -> Result<u64, String> {
    if text == NO_QUOTA {
        return Ok(0);
    }
    match parse_size_mb(text)? {
        0 => Err("must be at least 1M".to_owned()),
        mb => Ok(mb),
    }
}

fn parse_validity(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(time) if time.as_secs() > 0 => Ok(time),
        Ok(_) => Err("must be at least a second".to_owned()),
        Err(error) => Err(format!("{error}; expected a duration such as 12h, 30days or 1year")),
    }
}
