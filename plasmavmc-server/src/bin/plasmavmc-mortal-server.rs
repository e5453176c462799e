//! `plasmavmc-server` with failpoints: it crashes at the configured one, such as `PLASMAVMC_FAILPOINT=claim-after:3`.
//! `--list-failpoints` prints their names.
//!
//! Only this test program can arm failpoints, and it is never packaged. The installed server has no code for it.

#![forbid(unsafe_code)]

use std::process::ExitCode;

use plasmavmc_server::program;
use plasmavmc_store::failpoint;

fn main() -> ExitCode {
    if std::env::args_os()
        .nth(1)
        .is_some_and(|first| first == "--list-failpoints")
    {
        println!("{}", failpoint::NAMES.join("\n"));
        return ExitCode::SUCCESS;
    }
    if let Ok(place) = std::env::var("PLASMAVMC_FAILPOINT")
        && !failpoint::arm(&place)
    {
        eprintln!("unknown failpoint {place:?}: see --list-failpoints");
        return ExitCode::from(2);
    }
    program::main()
}
