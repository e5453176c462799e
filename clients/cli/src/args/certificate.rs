//! The arguments of `plasmavmc certificate`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum CertificateCommand {
    /// Show the certificate, its expiry, and why an order has failed
    #[command(after_help = "Example:\n  plasmavmc certificate show")]
    Show,
    /// Order a certificate from Let's Encrypt or another ACME authority, and renew it automatically
    ///
    /// Give each host a name that begins with its own, such as attic.example.org, or use a
    /// wildcard. The web UI then continues on another host without a warning if its own fails.
    ///
    /// Options that you do not specify stay as in the last order. '' clears --directory and --email,
    /// and --http-port 80 goes back from --dns.
    #[command(
        after_help = "Examples:\n  plasmavmc certificate acme attic.example.org cellar.example.org --accept-terms\n  plasmavmc certificate acme '*.vms.example.org' --dns --accept-terms"
    )]
    Acme(AcmeArgs),
    /// Use a certificate of your own
    #[command(after_help = "Example:\n  plasmavmc certificate upload fullchain.pem privkey.pem")]
    Upload {
        /// PEM file with the certificate, followed by its intermediates
        chain: PathBuf,
        /// PEM file with its unencrypted private key
        key: PathBuf,
    },
    /// Order a new certificate by ACME now
    #[command(after_help = "Example:\n  plasmavmc certificate renew")]
    Renew,
    /// Go back to the certificate of the cluster's own authority, and stop ACME
    #[command(after_help = "Example:\n  plasmavmc certificate remove")]
    Remove,
}

#[derive(Debug, Args)]
pub struct AcmeArgs {
    /// DNS names that point to the hosts
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Accept the terms of service of the authority
    #[arg(long, required = true)]
    pub accept_terms: bool,
    /// Use the DNS-01 challenge, with the program /etc/plasmavmc/acme-dns-hook on the hosts.
    /// Otherwise the authority must reach port 80 of each name
    #[arg(long)]
    pub dns: bool,
    /// Port on which the hosts answer, if your router forwards port 80 to another one [default: 80]
    #[arg(long, value_name = "PORT", conflicts_with = "dns")]
    pub http_port: Option<u16>,
    /// Directory URL of the authority [default: Let's Encrypt]
    #[arg(long, value_name = "URL")]
    pub directory: Option<String>,
    /// Contact address for the authority
    #[arg(long, value_name = "ADDRESS")]
    pub email: Option<String>,
}
