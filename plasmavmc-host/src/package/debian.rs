//! Runs dpkg and apt-get.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use plasmavmc_kvm::launcher::LaunchCommandExt;
use tokio::process::Command;

use super::PackageError;

pub const PACKAGE_NAME: &str = "plasmavmc";
pub const SOURCES_FILE: &str = "/etc/apt/sources.list.d/plasmavmc.sources";
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(1200);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// Non-interactive; keeps the host's configuration files, removes nothing, and waits for apt's lock.
const INSTALL_ARGS: [&str; 10] = [
    "install",
    "--allow-downgrades",
    "--yes",
    "--reinstall",
    "--no-remove",
    "--no-install-recommends",
    "-o",
    "Dpkg::Options::=--force-confold",
    "-o",
    "DPkg::Lock::Timeout=300",
];
const TAIL_LINES: usize = 4;

#[derive(Debug)]
pub struct InstalledPackage {
    pub version: String,
    pub is_configured: bool,
}

/// Without the variables of this server, and without restarts of other services.
fn clean_env_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env_clear().envs([
        ("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"),
        ("DEBIAN_FRONTEND", "noninteractive"),
        ("NEEDRESTART_SUSPEND", "1"),
    ]);
    command
}

/// Returns what it prints. `what` says what its failure means.
async fn run_command(what: &'static str, command: &mut Command) -> Result<String, PackageError> {
    run_with_timeout(what, command, COMMAND_TIMEOUT).await
}

async fn run_with_timeout(what: &'static str, command: &mut Command, limit: Duration) -> Result<String, PackageError> {
    let failed = |said| PackageError::Program { what, said };
    let output = crate::program::run_command(command, limit).await;
    let output = output.map_err(|error| failed(error.to_string()))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        false => Err(failed(last_lines(&[output.stdout, output.stderr].concat()))),
    }
}

/// The end of an output, in one line.
pub fn last_lines(output: &[u8]) -> String {
    let output = String::from_utf8_lossy(output);
    let lines: Vec<&str> = output.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join(" ")
}

pub async fn installed_package() -> Result<InstalledPackage, PackageError> {
    find_package().await?.ok_or(PackageError::NotPackaged)
}

pub async fn find_package() -> Result<Option<InstalledPackage>, PackageError> {
    let mut query = clean_env_command("dpkg-query");
    query.args(["--show", "--showformat=${Version} ${db:Status-Status}", PACKAGE_NAME]);
    parse_query(crate::program::run_command(&mut query, COMMAND_TIMEOUT).await)
}

/// dpkg-query ends with 1 for an unknown package, and with 2 if it cannot tell.
fn parse_query(output: std::io::Result<std::process::Output>) -> Result<Option<InstalledPackage>, PackageError> {
    let what = "cannot find out which version is installed";
    let failed = |said| PackageError::Program { what, said };
    let output = match output {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        output => output.map_err(|error| failed(error.to_string()))?,
    };
    let text = String::from_utf8_lossy(&output.stdout);
    match output.status.code() {
        Some(0 | 1) => Ok(text.trim().split_once(' ').map(|(version, status)| InstalledPackage {
            version: version.to_owned(),
            is_configured: status == "installed",
        })),
        _ => Err(failed(last_lines(&output.stderr))),
    }
}

pub async fn control_field(package: &Path, name: &str) -> Result<String, PackageError> {
    let mut query = clean_env_command("dpkg-deb");
    query.arg("--field").arg(package).arg(name);
    run_command("the file is not a Debian package", &mut query).await
}

/// Also true if the comparison fails.
pub async fn is_older_version(version: &str, than: &str) -> bool {
    let mut compare = clean_env_command("dpkg");
    compare.args(["--compare-versions", version, "ge", than]);
    run_command("the version is older", &mut compare).await.is_err()
}

/// A program of apt that sees only our repository, so that another one neither fails it nor supplies the package.
fn with_our_repository(program: &str) -> Command {
    let mut apt = clean_env_command(program);
    apt.arg(format!("-oDir::Etc::sourcelist={SOURCES_FILE}"));
    apt.args([
        "-oDir::Etc::sourceparts=-",
        "-oAPT::Get::List-Cleanup=0",
        "-oDir::Cache::pkgcache=",
        "-oDir::Cache::srcpkgcache=",
    ]);
    apt
}

/// The versions in the repository, newest first.
pub async fn refresh_versions() -> Result<Vec<String>, PackageError> {
    if !Path::new(SOURCES_FILE).exists() {
        return Err(PackageError::NoRepository);
    }
    let mut update = with_our_repository("apt-get");
    update.args(["update", "--quiet=2", "--error-on=any"]);
    run_command("the apt repository cannot be read or verified", &mut update).await?;
    let mut list = with_our_repository("apt-cache");
    let table = run_command("the versions cannot be listed", list.args(["madison", PACKAGE_NAME])).await?;
    let versions = table.lines().filter_map(|line| line.split('|').nth(1));
    Ok(versions.map(|version| version.trim().to_owned()).collect())
}

/// `scratch` must not exist.
pub async fn download(version: &str, scratch: &Path, package: &Path) -> Result<(), PackageError> {
    std::fs::create_dir(scratch)?;
    let mut download = with_our_repository("apt-get");
    download
        .args(["download", "--quiet=2", &format!("{PACKAGE_NAME}={version}")])
        .current_dir(scratch);
    run_with_timeout(
        "the package cannot be downloaded or verified",
        &mut download,
        DOWNLOAD_TIMEOUT,
    )
    .await?;
    let file = std::fs::read_dir(scratch)?.next().ok_or(PackageError::Corrupt)??;
    Ok(std::fs::rename(file.path(), package)?)
}

pub async fn simulate_install(package: &Path) -> Result<(), PackageError> {
    let mut install = clean_env_command("apt-get");
    install.arg("--simulate").args(INSTALL_ARGS).arg(package);
    run_command("the package cannot be installed", &mut install)
        .await
        .map(drop)
}

pub async fn unpack(package: &Path, directory: &Path) -> Result<(), PackageError> {
    let mut extract = clean_env_command("dpkg-deb");
    extract.arg("--extract").args([package, directory]);
    run_command(
        "the package is corrupt, or there is not enough space to unpack it",
        &mut extract,
    )
    .await
    .map(drop)
}

/// Whether a server runs on this system, and understands the settings of this host.
pub async fn check_server_binary(program: &Path) -> Result<(), PackageError> {
    let settings = std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("PLASMAVMC_"));
    let mut server = clean_env_command(program);
    server.envs(settings).arg("--check-config");
    run_command("the new server would fail to start on the host", &mut server)
        .await
        .map(drop)
}

/// The process outlives this server, and holds the lock until it has written its exit status.
pub async fn begin_install(package: &Path, lock: File, log: File, exit_status: &Path) -> io::Result<()> {
    let mut shell = clean_env_command("sh");
    shell.args(["-c", r#"apt-get "$@" </dev/null 2>&1; echo $? >"$0""#]);
    shell.arg(exit_status).args(INSTALL_ARGS).arg(package);
    shell.stdin(lock).stdout(log).stderr(Stdio::null()).process_group(0);
    shell.launch().await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_that_fails_does_not_mean_that_no_package_is_installed() {
        let query = |script| parse_query(std::process::Command::new("sh").args(["-c", script]).output());
        assert_eq!(query("printf '0.9.0-1 installed'").unwrap().unwrap().version, "0.9.0-1");
        assert!(query("exit 1").unwrap().is_none());
        assert!(query("exit 2").is_err() && query("kill -9 $$").is_err());
    }
}
