//! Moves dhcpcd, the DHCP client of ifupdown in Debian 13, along with an address. Otherwise it puts the address back on
//! the old link.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use super::BridgeError;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A dhcpcd that serves one link.
pub struct Dhcpcd<'a> {
    link: &'a str,
    /// The option that it was started with, which is part of the name of its pid file.
    family: Option<&'static str>,
}

impl<'a> Dhcpcd<'a> {
    pub fn find(link: &'a str) -> Option<Self> {
        let is_running = |family: &Option<&str>| {
            let pid = std::fs::read_to_string(format!("/run/dhcpcd/{link}{}.pid", family.unwrap_or_default()));
            pid.is_ok_and(|pid| Path::new(&format!("/proc/{}/comm", pid.trim())).exists())
        };
        [None, Some("-4")]
            .into_iter()
            .find(is_running)
            .map(|family| Self { link, family })
    }

    pub async fn move_to(self, link: &str) -> Result<(), BridgeError> {
        // It ends by itself when its link is deleted.
        if Path::new("/sys/class/net").join(self.link).exists() {
            self.run("--exit", self.link).await.map_err(BridgeError::Dhcpcd)?;
            plasmavmc_net::bridge::apply_commands(&format!("address flush dev {}\n", self.link)).await?;
        }
        self.run("--background", link).await.map_err(BridgeError::Dhcpcd)
    }

    async fn run(&self, action: &str, link: &str) -> io::Result<()> {
        let mut command = Command::new("dhcpcd");
        // A daemon that keeps the output open would keep an SSH session open. It logs to the journal.
        command
            .args(self.family)
            .args([action, link])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let status = tokio::time::timeout(TIMEOUT, command.status()).await??;
        status
            .success()
            .then_some(())
            .ok_or_else(|| io::Error::other(format!("dhcpcd {action} {link}: {status}")))
    }
}
