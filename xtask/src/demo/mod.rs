//! `demo`: three hosts on this machine, a real VM, and the crash of the host that runs it.
//!
//! Uses the program `plasmavmc` as a user would. No server, guard, QEMU or file of the demo remains, whatever happens:
//! everything is removed when [`Servers`] is dropped or this program is killed.

mod cli;
mod power;
mod process;
mod program;
mod server;

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cli::{Cli, Vm};
use server::Servers;

use crate::build::{self, Targets};
use crate::checkout::{Checkout, Profile};
use crate::deadline::Interrupt;
use crate::root::RootAccess;
use crate::setup::{self, ToolGroup};
use crate::{guest, needs};

const VM: &str = "demo";
const BACKUP_PROGRAM: &str = "plasmavmc-backup";
/// Scripts for the guest: it fills the beginning of its disk, and reads that.
const WRITE_DISK_SCRIPT: &str = "dd if=/dev/urandom of=/dev/vda bs=64k count=16 iflag=fullblock conv=fsync";
const CHECKSUM_SCRIPT: &str = "dd if=/dev/vda bs=64k count=16 2>/dev/null | md5sum";
const POWER_CUT_MESSAGE: &str = "The host of the VM loses its power.\n";
const BOOT_TIMEOUT: Duration = Duration::from_secs(180);
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// The programs that a cluster needs.
#[derive(Debug, Clone)]
pub struct Programs {
    pub server: PathBuf,
    pub guard: PathBuf,
    pub cli: PathBuf,
}

impl Programs {
    /// Builds the programs, unless environment variables name all of them, as in tests.
    pub fn build(checkout: &Checkout) -> Result<Self> {
        let named = |variable: &str| std::env::var_os(variable).map(PathBuf::from);
        let [server, guard, cli] = ["SERVER", "GUARD", "CLI"].map(|name| named(&format!("PLASMAVMC_{name}_BIN")));
        if let (Some(server), Some(guard), Some(cli)) = (server, guard, cli) {
            return Ok(Self { server, guard, cli });
        }
        build::run(checkout, Profile::Dev, Targets::Programs(&programs_to_build(checkout)))?;
        let binary = |name| checkout.binary(Profile::Dev, name);
        Ok(Self {
            server: binary("plasmavmc-server"),
            guard: binary("plasmavmc-guard"),
            cli: binary("plasmavmc"),
        })
    }
}

/// The program for backups has a quarter of all dependencies to itself, and the demo makes no backup. If it was built
/// before, it has to match the server.
fn programs_to_build(checkout: &Checkout) -> Vec<&'static str> {
    let is_needed = |name: &&str| *name != BACKUP_PROGRAM || has_backup_program(checkout);
    build::PRODUCT_BINARIES.into_iter().filter(is_needed).collect()
}

fn has_backup_program(checkout: &Checkout) -> bool {
    checkout.binary(Profile::Dev, BACKUP_PROGRAM).is_file()
}

pub fn run(checkout: &Checkout, check: bool) -> Result<ExitCode> {
    // The first run may install packages. If sudo wants a password, it asks before the compiler fills the terminal.
    if !checkout.guests_dir().join("micro").exists() {
        RootAccess::find();
    }
    let programs = needs::install_while_compiling(
        || setup::ensure_tools(checkout, ToolGroup::Demo).and_then(|()| guest::ensure_micro(checkout)),
        || Programs::build(checkout),
    )?;
    let interrupt = Interrupt::install()?;
    let mut servers = Servers::new(programs, interrupt.clone(), &checkout.target.join("demo"))?;
    if let Err(error) = run_steps(checkout, &mut servers, &interrupt) {
        if !interrupt.is_set() {
            eprintln!("{}", servers.log_tails());
        }
        return Err(error);
    }
    if check {
        println!("demo: every step succeeded");
        return Ok(ExitCode::SUCCESS);
    }
    print_next_steps(checkout, &servers);
    // The user may kill and restart servers here, as the runbooks do.
    let enters = enter_presses();
    while let Some(news) = interrupt.await_interrupt(|| servers.take_exit_notice().or_else(|| enters.try_recv().ok())) {
        println!("\n{news}");
        if news == POWER_CUT_MESSAGE
            && let Err(error) = repeat_failover(&mut servers, &interrupt)
        {
            println!("{error:#}");
        }
    }
    println!("\nStopping; nothing of the demo remains.");
    Ok(ExitCode::SUCCESS)
}

/// The page needs no login on the machine of its server.
fn page_url(servers: &Servers) -> String {
    format!("http://{}/", servers.first_address())
}

/// Reports each time that the user presses Enter.
fn enter_presses() -> Receiver<String> {
    let (pressed, enters) = sync_channel(0);
    if std::io::stdin().is_terminal() {
        // Without this thread, Enter does nothing.
        let _ = std::thread::Builder::new().spawn(move || {
            std::io::stdin()
                .lines()
                .try_for_each(|_| pressed.send(POWER_CUT_MESSAGE.to_owned()))
        });
    }
    enters
}

fn repeat_failover(servers: &mut Servers, interrupt: &Interrupt) -> Result<()> {
    let vm = servers.cli().vm(VM)?;
    ensure!(
        vm.state == "running" && vm.copies_in_sync >= 2,
        "Not yet: {VM} has to run, with its replica in sync."
    );
    crash_host(servers, interrupt, &vm)?;
    let started = servers.power_on(&vm.host)?;
    await_guest(&servers.cli(), interrupt)?;
    print_event(started, &format!("{} is back. Enter does it again", vm.host));
    Ok(())
}

fn run_steps(checkout: &Checkout, servers: &mut Servers, interrupt: &Interrupt) -> Result<()> {
    println!("\n1. Three hosts, each with a server, form a cluster. Here all of them are on this machine.\n");
    servers.form_cluster()?;
    let cli = servers.cli();
    println!("{}", cli.0.call(&["host", "list"])?);
    println!("\nWatch it in your browser: {}", page_url(servers));

    println!("\n2. A VM is created: a small Linux, with a copy of its disk on a second host.\n");
    let begun = Instant::now();
    create_vm(checkout, &cli)?;
    print_event(begun, "it is on, and boots");
    let vm = await_guest(&cli, interrupt)?;
    print_event(begun, &format!("its guest answers; it runs on {}", vm.host));
    cli.run_in_guest(VM, WRITE_DISK_SCRIPT)?;
    let written = cli.run_in_guest(VM, CHECKSUM_SCRIPT)?;
    print_event(begun, "the guest has written 1 MiB to its disk");

    println!(
        "\n3. Host {} loses its power: its server and the VM are gone at once.\n",
        vm.host
    );
    let cut = crash_host(servers, interrupt, &vm)?;
    let found = cli.run_in_guest(VM, CHECKSUM_SCRIPT)?;
    ensure!(found == written, "the disk has {found}, and had {written}");
    print_event(cut, "it has read its disk: no flushed write is lost");

    println!("\n4. {} has power again.\n", vm.host);
    let started = servers.power_on(&vm.host)?;
    servers.await_alive(3)?;
    print_event(started, "it is back in the cluster, and the VM stays on its new host");
    await_guest(&cli, interrupt)?;
    print_event(started, "two hosts have all data of the VM again");
    println!("\n{}\n", cli.0.call(&["vm", "list"])?);
    Ok(())
}

/// Simulates a power cut. The other hosts get no notification and have to detect it themselves.
fn crash_host(servers: &mut Servers, interrupt: &Interrupt, vm: &Vm) -> Result<Instant> {
    let (cli, lost) = (servers.cli(), &vm.host);
    let cut = servers.power_cut(lost)?;
    print_event(cut, &format!("nothing runs on {lost} any more"));
    interrupt.await_condition("the end of its session", FAILOVER_TIMEOUT, || {
        let state = cli.host_state(lost)?;
        ensure!(state == "fenced", "{lost} is {state}");
        Ok(())
    })?;
    print_event(
        cut,
        &format!("{lost} was silent for too long: the others have locked it out"),
    );
    let moved = interrupt.await_condition("the VM to run elsewhere", FAILOVER_TIMEOUT, || {
        let moved = cli.vm(VM)?;
        ensure!(moved.state == "running" && moved.host != *lost, "{moved:?}");
        Ok(moved)
    })?;
    print_event(cut, &format!("the VM is on again, on {}", moved.host));
    let moved = await_vm(&cli, interrupt, |_| true)?;
    print_event(cut, "its guest has booted and answers");
    ensure!(moved.id == vm.id, "it is another VM: {moved:?} was {vm:?}");
    Ok(cut)
}

/// Prints one line about the latest event.
fn print_event(since: Instant, what: &str) {
    println!("{:7.1} s  {what}", since.elapsed().as_secs_f64());
}

fn create_vm(checkout: &Checkout, cli: &Cli) -> Result<()> {
    let guest = checkout.guests_dir().join("micro");
    let file = |name: &str| guest.join(name).display().to_string();
    let cmdline = std::fs::read_to_string(guest.join("cmdline")).context("reading the guest's command line")?;
    let arguments = [
        "vm",
        "create",
        VM,
        "--vcpus",
        "1",
        "--memory",
        "256M",
        "--disk",
        "pool=default,size=16M",
        "--replicas",
        "2",
        "--kernel",
        &file("kernel"),
        "--initrd",
        &file("initrd"),
        "--cmdline",
        cmdline.trim(),
    ];
    cli.0.call(&arguments).map(drop)
}

/// Waits until the guest has booted, and would survive the loss of its host.
fn await_guest(cli: &Cli, interrupt: &Interrupt) -> Result<Vm> {
    await_vm(cli, interrupt, |vm| vm.leased && vm.copies_in_sync >= 2)
}

fn await_vm(cli: &Cli, interrupt: &Interrupt, is_wanted: impl Fn(&Vm) -> bool) -> Result<Vm> {
    interrupt.await_condition("the guest to boot", BOOT_TIMEOUT, || {
        let vm = cli.vm(VM)?;
        ensure!(
            vm.state == "running" && vm.agent == "responding" && is_wanted(&vm),
            "{vm:?}"
        );
        // Its agent answers before the driver of its disk is loaded.
        cli.run_in_guest(VM, "ls /run/booted")?;
        Ok(vm)
    })
}

fn print_next_steps(checkout: &Checkout, servers: &Servers) {
    let cli = servers.cli();
    let program = cli.0.path.display();
    println!(
        "Open {} and press Enter here: the VM's host dies again, and you see the VM move.\n",
        page_url(servers)
    );
    println!("The cluster stays up until Ctrl-C. In another terminal:\n");
    println!("  export PLASMAVMC_SERVER={}", servers.addresses());
    println!("  alias plasmavmc={program}");
    println!("  plasmavmc vm list");
    println!("  plasmavmc vm console {VM}             # Ctrl-] leaves");
    println!("  plasmavmc vm stop {VM}                # through its agent");
    println!("  plasmavmc vm start {VM}");
    println!("  plasmavmc vm explain {VM}             # what was decided, and why");
    println!("  plasmavmc events -f");
    println!("  kill -9 $(pgrep -f \"qemu-system.*$(plasmavmc vm get {VM} -q)\")   # and look again");
    if let Ok(grpcurl) = setup::GRPCURL.find(checkout) {
        println!(
            "  {} -plaintext {} plasmavmc.VmService/ListVms",
            grpcurl.display(),
            servers.first_address()
        );
    }
    if !has_backup_program(checkout) {
        println!("\nBackups need one more program. Run `cargo xtask build` there, and wait a few minutes for it.");
    }
    println!("\nLogs and state are in {}.", servers.directory().display());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_for_backups_is_only_kept_up_to_date() {
        let directory = tempfile::tempdir().unwrap();
        let checkout = Checkout {
            root: directory.path().to_owned(),
            target: directory.path().to_owned(),
        };
        assert_eq!(
            programs_to_build(&checkout),
            ["plasmavmc-server", "plasmavmc-guard", "plasmavmc"]
        );
        std::fs::create_dir(checkout.target.join("debug")).unwrap();
        std::fs::write(checkout.binary(Profile::Dev, BACKUP_PROGRAM), "").unwrap();
        assert_eq!(programs_to_build(&checkout), build::PRODUCT_BINARIES);
    }
}
