//! The arguments of `plasmavmc alert`.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum AlertCommand {
    /// Show alert destinations and active alerts
    #[command(after_help = "Example:\n  plasmavmc alert show")]
    Show,
    /// Send alerts to a JSON webhook (compatible with Slack, Discord, Mattermost and Gotify)
    #[command(
        after_help = "Examples:\n  plasmavmc alert webhook https://chat.example.org/hooks/abc\n  plasmavmc alert webhook off"
    )]
    Webhook {
        /// Webhook URL, or off to disable
        url: String,
    },
    /// Send alerts to a topic of ntfy
    #[command(
        after_help = "Examples:\n  plasmavmc alert ntfy https://ntfy.sh/my-secret-topic\n  plasmavmc alert ntfy https://:tk_abc@ntfy.example.org/vms\n  plasmavmc alert ntfy off"
    )]
    Ntfy {
        /// URL of the topic, with :TOKEN@ or USER:PASSWORD@ if it needs a login, or off to disable
        url: String,
    },
    /// Call an outside monitor every minute, which tells you when the whole cluster is down
    ///
    /// The leader sends a GET request while the cluster has a quorum, as Healthchecks.io and the
    /// push monitors of Uptime Kuma expect.
    #[command(
        after_help = "Examples:\n  plasmavmc alert heartbeat https://monitor.example.org/ping/abc\n  plasmavmc alert heartbeat off"
    )]
    Heartbeat {
        /// URL of the monitor, or off to disable
        url: String,
    },
    /// Send alerts by email. What you do not specify stays as it is
    #[command(
        after_help = "Examples:\n  plasmavmc alert mail smtps://mail.example.org --user vms --from vms@example.org --to me@example.org\n  plasmavmc alert mail off"
    )]
    Mail {
        /// smtps://HOST for TLS, smtp://HOST:587?tls=required for STARTTLS, smtp://HOST without encryption, or off
        #[arg(id = "mail_server", value_name = "SERVER")]
        server: Option<String>,
        /// SMTP user name, or '' for none. Prompts for the password, or reads it from standard input
        #[arg(long)]
        user: Option<String>,
        /// Sender address
        #[arg(long, value_name = "ADDRESS")]
        from: Option<String>,
        /// Recipient address (repeatable)
        #[arg(long, value_name = "ADDRESS")]
        to: Vec<String>,
    },
    /// Send a test alert
    #[command(after_help = "Example:\n  plasmavmc alert test")]
    Test,
}
