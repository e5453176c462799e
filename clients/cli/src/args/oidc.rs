//! The arguments of `plasmavmc oidc`.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum OidcCommand {
    /// Show the settings for single sign-on
    #[command(after_help = "Example:\n  plasmavmc oidc show")]
    Show,
    /// Let users log in to the web UI with an OpenID Connect provider
    ///
    /// First register a client with the provider, with the redirect URI https://HOST:50051/ for each
    /// host. This command prompts for the client's secret, or reads it from standard input. Users
    /// are created at their first login, and get the highest role that has one of their groups.
    ///
    /// Later, what you do not specify stays as it is, and '' clears an option. The secret is asked for
    /// only with the issuer or --client-id.
    #[command(
        after_help = "Example:\n  plasmavmc oidc set https://auth.example.org --client-id plasmavmc --admin-group ops --viewer-group staff"
    )]
    Set(OidcArgs),
    /// Turn single sign-on off; its users lose their access
    #[command(after_help = "Example:\n  plasmavmc oidc off")]
    Off,
}

#[derive(Debug, Args)]
pub struct OidcArgs {
    /// Issuer URL of the provider
    pub issuer: Option<String>,
    /// ID of the client at the provider
    #[arg(long, value_name = "ID")]
    pub client_id: Option<String>,
    /// Do not ask for a secret: the client has none
    #[arg(long)]
    pub no_secret: bool,
    /// Group whose members are admins (repeatable)
    #[arg(long, value_name = "GROUP")]
    pub admin_group: Vec<String>,
    /// Group whose members are operators (repeatable)
    #[arg(long, value_name = "GROUP")]
    pub operator_group: Vec<String>,
    /// Group whose members are viewers (repeatable)
    #[arg(long, value_name = "GROUP")]
    pub viewer_group: Vec<String>,
    /// Claim that has a user's groups. With email, the groups above are email addresses [default: groups]
    #[arg(long, value_name = "CLAIM")]
    pub groups_claim: Option<String>,
    /// Claim that gives a new user its name [default: preferred_username]
    #[arg(long, value_name = "CLAIM")]
    pub name_claim: Option<String>,
}
