//! `plasmavmc guest`.

use clap::Subcommand;

use crate::parse::parse_vm;

#[derive(Debug, Subcommand)]
pub enum GuestCommand {
    /// Check whether the cluster can control a guest: its agent, and its way to shut down
    ///
    /// The exit status is 1 if something is broken.
    #[command(after_help = "Example:\n  plasmavmc guest status web")]
    Status {
        #[arg(value_parser = parse_vm)]
        vm: String,
    },
    /// Repair what can be repaired from outside, install plasmavmc-agent, and say what to do about the rest
    #[command(after_help = "Example:\n  plasmavmc guest ensure web")]
    Ensure {
        #[arg(value_parser = parse_vm)]
        vm: String,
    },
    /// Show what a guest says about itself: system, addresses, file systems, users
    #[command(after_help = "Example:\n  plasmavmc guest info web")]
    Info {
        #[arg(value_parser = parse_vm)]
        vm: String,
    },
    /// Run a program in a guest, as root and without a shell; the exit status is that of the program
    ///
    /// As in a shell, the exit status is 127 if the guest has no such program, and 126 if it cannot execute it.
    ///
    /// The program gets the standard input of this command, unless that is a terminal. It may take 60 seconds, or as
    /// long as --timeout says. Then it runs on, but this command fails.
    #[command(
        after_help = "Examples:\n  plasmavmc guest exec web -- systemctl status nginx\n  plasmavmc guest exec web --timeout 10m -- apt-get -y upgrade\n  plasmavmc guest exec web -- sh -c 'df -h / | tail -n 1'"
    )]
    Exec {
        #[arg(value_parser = parse_vm)]
        vm: String,
        #[arg(last = true, required = true, value_name = "PROGRAM")]
        command: Vec<String>,
    },
    /// Copy a file into a guest, or out of it
    ///
    /// The file keeps its permissions, and appears when it is complete.
    #[command(
        after_help = "Examples:\n  plasmavmc guest cp ./app.conf web:/etc/app.conf\n  plasmavmc guest cp web:/var/log/syslog ."
    )]
    Cp {
        /// The file to copy
        #[arg(value_name = "FILE|VM:/PATH")]
        from: String,
        /// Where it goes
        #[arg(value_name = "FILE|VM:/PATH")]
        to: String,
    },
    /// Check the way to the guest agent, step by step
    #[command(after_help = "Example:\n  plasmavmc guest doctor web")]
    Doctor {
        #[arg(value_parser = parse_vm)]
        vm: String,
    },
}
