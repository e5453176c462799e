//! The `plasmavmc` command.
//!
//! Owns: arguments, tables, JSON output, the terminal of a console, and exit statuses.
//!
//! Must never: use more than the public API, read a server's files except for the keys that authenticate a host's root
//! to other hosts, or decide by its own rules what is allowed. The server rejects a request, and the command prints the
//! server's reason.
//!
//! [`args`] parses the command line, and [`run`] passes it to the module of its subject. That module sends requests
//! through [`client`] and prints through [`show`]. [`progress`] follows operations that outlast a call, and every error
//! becomes a [`failure`].

#![forbid(unsafe_code)]

pub mod access;
mod alert;
mod app;
mod args;
mod backups;
mod certificate;
mod client;
mod cluster;
mod context;
mod convert;
mod devices;
mod doctor;
mod drill;
mod environments;
mod events;
mod failure;
#[cfg(test)]
mod fake;
mod first_steps;
mod guests;
mod home;
mod host;
mod images;
mod import;
mod kv;
mod logins;
mod loopback;
mod manual;
mod migration;
mod networks;
mod operations;
mod parse;
mod password;
mod patch;
mod pools;
mod power;
mod private_file;
mod progress;
mod report;
mod resume;
mod run;
mod show;
mod transfer;
mod update_mask;
mod upgrade;
mod vms;
mod volume;

pub use run::main;
