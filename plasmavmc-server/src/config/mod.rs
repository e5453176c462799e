//! The settings of the server: flags override variables, these override server.toml, and that overrides the defaults.
//!
//! ```text
//!   settings   every setting, declared once
//!   sources    the command line, variables and the file, checked together: every mistake at once, with its place
//!   run_as     the user that QEMU runs as
//! ```
//! This module checks the settings against each other, and builds a [`Config`].
//!
//! Must never: start with a setting it does not understand.

mod name;
mod settings;
mod sources;

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use chainfire::transport::Address as Listen;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, CommandFactory, FromArgMatches};
use plasmavmc_identity::Invitation;
use plasmavmc_types::{Address, PoolName};

pub use name::{ServerAlias, default_host_name};
#[cfg(test)]
pub use settings::command_line;
pub use settings::{Command, LogSettings, PoolKind, PoolSettings, RecoverFlags};
use settings::{FileAccessSettings, ServerSettings, Settings, VmSettings};
use sources::RawSettings;

const SYSTEM_CONFIG_FILE: &str = "/etc/plasmavmc/server.toml";
const SYSTEM_STATE_DIR: &str = "/var/lib/plasmavmc";

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The command line is invalid, or asks for help.
    #[error(transparent)]
    CommandLine(#[from] clap::Error),
    /// All errors in the settings, each with its origin.
    #[error("invalid {}:\n  {}", if .0.len() == 1 { "setting" } else { "settings" }, .0.join("\n  "))]
    Settings(Vec<String>),
}

/// All settings of a server, checked.
#[derive(Debug)]
pub struct Config {
    /// A command to run instead of a server.
    pub command: Option<Command>,
    pub check_config: bool,
    pub server: ServerSettings,
    pub vms: VmSettings,
    pub files: FileAccessSettings,
    pub log: LogSettings,
    pub pools: Vec<PoolSettings>,
    /// Where clients reach this server. `None` if the settings do not say it: see `cluster::Addresses`.
    pub advertise: Option<Address>,
    /// Where the other servers reach it, likewise.
    pub cluster_advertise: Option<Address>,
    pub directories: Directories,
    pub startup_mode: StartupMode,
}

/// The directories of a server.
#[derive(Debug)]
pub struct Directories {
    /// Data that must survive a reboot.
    pub state: PathBuf,
    /// The replicated store, inside `state`.
    pub chainfire: PathBuf,
    /// The certificate authority of the cluster, inside `state`.
    pub tls: PathBuf,
    /// Data of the current boot: one directory below `vms` for each VM.
    pub run: PathBuf,
    pub vms: PathBuf,
    pub guard: PathBuf,
    /// The file that distinguishes the boots of this host. It survives reboots.
    pub instance: PathBuf,
}

impl Directories {
    /// Whether a server with these directories has joined a cluster.
    pub fn has_cluster_state(&self) -> bool {
        self.chainfire.join("identity.json").exists()
    }

    /// `is_self_contained`: the command line asks to keep everything in `dir`.
    fn from_settings(settings: &Settings, is_self_contained: bool) -> Self {
        let state = settings.server.dir.clone().unwrap_or_else(|| SYSTEM_STATE_DIR.into());
        let default_run = if is_self_contained {
            state.join("run")
        } else {
            plasmavmc_types::SYSTEM_RUN_DIR.into()
        };
        let run = settings.vms.run_dir.clone().unwrap_or(default_run);
        Self {
            chainfire: state.join("chainfire"),
            tls: state.join("tls"),
            vms: run.join("vms"),
            instance: state.join("instance"),
            guard: if is_self_contained { &state } else { &run }.join("guard"),
            state,
            run,
        }
    }
}

/// What a server does at its start if it belongs to no cluster. A member continues in its cluster instead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartupMode {
    /// Waits for `plasmavmc cluster init` or `cluster join`.
    Wait,
    Init,
    Join(Invitation),
}

impl Config {
    /// Loads the settings from this command line, the variables and the file.
    pub fn load(line: impl IntoIterator<Item: Into<OsString> + Clone>) -> Result<Self, ConfigError> {
        let line: Vec<OsString> = line.into_iter().map(Into::into).collect();
        let matches = settings::command_line().try_get_matches_from(&line);
        let matches = matches.map_err(|error| redact_invitation(error, &line))?;
        let command = match matches.subcommand_name() {
            Some(_) => Some(Command::from_arg_matches(&matches)?),
            None => None,
        };
        let working_dir = std::path::absolute(".").unwrap_or_default();
        let (path, text) = read_config_file(&matches, &working_dir)?;
        let mut file = sources::ConfigFile {
            path: &path,
            text: &text,
            base: path.parent().unwrap_or(&working_dir),
            problems: Vec::new(),
        };
        let (declared, pool) = (
            Settings::command(),
            <PoolSettings as clap::Args>::augment_args(clap::Command::new("pool")),
        );
        let (mut values, pools) = file.read(&declared, &pool);
        values.extend(sources::settings_from_flags(&matches, &declared, &working_dir));
        // An empty name means the host name, as in an environment file that leaves it open.
        values.retain(|setting, given| setting != "name" || given.texts != [""]);
        let mut problems = file.problems;
        let settings: Settings = sources::parse_settings(&values, &mut problems)?;
        let mut checks = ConfigValidator { values, problems };
        let directories = Directories::from_settings(&settings, matches.contains_id("dir"));
        let pools = checks.parse_pools(pools, &directories);
        let (advertise, cluster_advertise) = checks.advertised_addresses(&settings.server);
        let startup_mode = checks.startup_mode(&settings);
        if !checks.problems.is_empty() {
            return Err(ConfigError::Settings(checks.problems));
        }
        Ok(Self {
            command,
            check_config: settings.check_config,
            server: settings.server,
            vms: settings.vms,
            files: settings.files,
            log: settings.log,
            pools,
            advertise,
            cluster_advertise,
            directories,
            startup_mode,
        })
    }
}

/// An invitation with spaces becomes several arguments, and clap would print the second, which may be the secret.
fn redact_invitation(error: clap::Error, line: &[OsString]) -> ConfigError {
    let joins = line.iter().any(|word| word.to_string_lossy().starts_with("--join"));
    let is_unknown = matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand);
    // A misspelled flag may be shown.
    let is_flag = |word: &String| word.starts_with("--") && word.chars().all(|c| c == '-' || c.is_ascii_lowercase());
    let shown = matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(word)) if is_flag(word));
    match joins && is_unknown && !shown {
        true => {
            let problem = "--join: the invitation must not contain spaces: copy it again";
            ConfigError::Settings(vec![problem.to_owned()])
        }
        false => error.into(),
    }
}

/// The settings file to use. One that was named must exist; the default ones need not.
fn read_config_file(matches: &ArgMatches, working_dir: &Path) -> Result<(PathBuf, String), ConfigError> {
    let named = matches.get_one::<OsString>("config");
    let path = match (named, matches.get_one::<OsString>("dir")) {
        (Some(file), _) => working_dir.join(file),
        (None, Some(dir)) => working_dir.join(dir).join("server.toml"),
        (None, None) => SYSTEM_CONFIG_FILE.into(),
    };
    match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && named.is_none() => Ok((path, String::new())),
        Err(error) => {
            let problem = format!("cannot read {}: {error}", path.display());
            Err(ConfigError::Settings(vec![problem]))
        }
        Ok(text) => Ok((path, text)),
    }
}

/// Whether an address means "every address of this machine", which no peer can connect to.
pub fn is_wildcard_address(address: &Listen) -> bool {
    address.host().parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
}

/// Checks settings that must fit each other.
struct ConfigValidator {
    values: RawSettings,
    problems: Vec<String>,
}

impl ConfigValidator {
    fn add_problem(&mut self, setting: &str, problem: impl std::fmt::Display) {
        let origin = match self.values.get(setting) {
            Some(given) => given.origin.clone(),
            None => format!("{setting} (default)"),
        };
        self.problems.push(format!("{origin}: {problem}"));
    }

    /// The addresses where clients and other servers reach this server, as far as the settings say them.
    fn advertised_addresses(&mut self, server: &ServerSettings) -> (Option<Address>, Option<Address>) {
        let (configured, listen) = (&server.cluster_advertise, &server.cluster_listen);
        (
            self.advertised_address("advertise", &server.advertise, "listen", &server.listen),
            self.advertised_address("cluster_advertise", configured, "cluster_listen", listen),
        )
    }

    /// The advertised address, or else the one where the server listens, if that is a single one.
    fn advertised_address(
        &mut self,
        setting: &str,
        configured: &Option<Address>,
        other: &str,
        listen: &Listen,
    ) -> Option<Address> {
        let (origin, address) = match configured {
            Some(address) => (setting, address.to_string()),
            // The address or its port is known once the server runs.
            None if listen.port() == 0 || is_wildcard_address(listen) => return None,
            None => (other, listen.to_string()),
        };
        if address.parse().is_ok_and(|address| is_wildcard_address(&address)) {
            let problem = format!(
                "{address} is a wildcard address and cannot be advertised: specify an address \
                 that others can connect to, or omit this setting"
            );
            self.add_problem(origin, problem);
            return None;
        }
        address
            .parse()
            .inspect_err(|invalid| self.add_problem(origin, invalid))
            .ok()
    }

    fn startup_mode(&mut self, settings: &Settings) -> StartupMode {
        if settings.init && settings.server.witness {
            let problem = "a witness cannot create a cluster: use --init on a host that runs VMs";
            self.add_problem("witness", problem);
        }
        match &settings.join {
            _ if settings.init => StartupMode::Init,
            Some(invitation) => StartupMode::Join(invitation.clone()),
            None => StartupMode::Wait,
        }
    }

    /// The pools of the file. A pool called default always exists.
    fn parse_pools(&mut self, tables: Vec<(String, RawSettings)>, directories: &Directories) -> Vec<PoolSettings> {
        let mut pools: Vec<PoolSettings> = Vec::new();
        for (origin, values) in tables {
            match sources::parse_settings::<PoolSettings>(&values, &mut self.problems) {
                Err(_) => self.problems.push(format!("{origin}: a pool needs a name and a path")),
                Ok(pool) if pools.iter().any(|other| other.name == pool.name) => {
                    self.problems
                        .push(format!("{origin}: duplicate pool name {}", pool.name));
                }
                Ok(pool) => pools.push(pool),
            }
        }
        if let Ok(name) = PoolName::new("default")
            && !pools.iter().any(|pool| pool.name == name)
        {
            let path = directories.state.join("pools/default");
            let kind = PoolKind::Dir;
            pools.push(PoolSettings { name, kind, path });
        }
        pools
    }
}

#[cfg(test)]
mod tests;
