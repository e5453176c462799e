//! The arguments of `plasmavmc alert`.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum AlertCommand {
    /// Show where alerts go, and which problems are open
    #[command(after_help = "Example:\n  plasmavmc alert show")]
    Show,
    /// Post alerts as JSON to an address, as Slack, Discord, Mattermost and Gotify take them
    #[command(
        after_help = "Examples:\n  plasmavmc alert webhook https://chat.example.org/hooks/abc\n  plasmavmc alert webhook off"
    )]
    Webhook {
        /// The address, or off
        url: String,
    },
    /// Send alerts by mail
    #[command(
        after_help = "Examples:\n  plasmavmc alert mail smtps://mail.example.org --user vms --from vms@example.org --to me@example.org\n  plasmavmc alert mail off"
    )]
    Mail {
        /// smtps://HOST for TLS, smtp://HOST:587?tls=required for STARTTLS, smtp://HOST without encryption, or off
        #[arg(id = "mail_server", value_name = "SERVER")]
        server: String,
        /// Log in as this user. The password is asked for, or read from standard input
        #[arg(long)]
        user: Option<String>,
        /// The sender
        #[arg(long, value_name = "ADDRESS")]
        from: Option<String>,
        /// Who gets the mail; may be given more than once
        #[arg(long, value_name = "ADDRESS")]
        to: Vec<String>,
    },
    /// Send a message now, to see that it arrives
    #[command(after_help = "Example:\n  plasmavmc alert test")]
    Test,
}
