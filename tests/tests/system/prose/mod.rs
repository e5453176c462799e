//! Follows the documentation like a new user: runs the commands of the manual as printed, on hosts without our
//! software.

mod next_version;
mod runbooks;
mod upgrade;

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_tests::failover::QemuSampler;
use plasmavmc_tests::lab::cluster::{PUBLISHER_ADDRESS, Programs, Publisher, catalogue_entry, report_elapsed};
use plasmavmc_tests::lab::machine::debian_disk;
use plasmavmc_tests::lab::prose::{BlockTarget, CommandBlock, DocsLab, HOST_NAMES, parse_blocks};

const PACKAGE_ENV: &str = "PLASMAVMC_PACKAGE";
const GRPCURL_ENV: &str = "PLASMAVMC_GRPCURL";
/// How long the demo's processes may take to end with it.
const ENDS_TIMEOUT: Duration = Duration::from_secs(20);

/// The file of the image that the tutorial uses.
const IMAGE: &str = "debian-12-genericcloud-amd64.qcow2";
const PROMPT: &str = "debian@web:~$";
/// Runs a file of commands in a terminal. Lines that are written to the pipe are typed there.
const AT_A_TERMINAL: &str = "mkfifo keyboard
exec <>keyboard
TERM=dumb script --quiet --flush --return --command 'bash -e commands' /dev/null";
/// Lists the default pool, without the marker that every pool has.
const POOL: &str = "ls --almost-all --ignore=.plasmavmc /var/lib/plasmavmc/pools/default";

/// Commands in the guest, and what they print there after the first boot.
const ABOUT_THE_GUEST: [(&str, &str); 10] = [
    ("whoami", "debian"),
    ("sudo -n whoami", "root"),
    ("hostname", "web"),
    ("ip -brief -4 address show eth0", "eth0 UP 10.90.1.10/24"),
    (
        "ip route show default | cut -d ' ' -f 1-5",
        "default via 10.90.1.1 dev eth0",
    ),
    ("getent hosts web.private.internal", "10.90.1.10 web.private.internal"),
    ("resolvectl llmnr | head -n 1", "Global: no"),
    // The image has 3 GiB.
    ("df --output=size -BG / | tail -n 1", "10G"),
    ("systemctl is-active qemu-guest-agent", "active"),
    ("sudo -n sshd -T | grep ^passwordauth", "passwordauthentication no"),
];

fn checkout() -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().unwrap_or(tests).to_owned()
}

/// The commands in a file of this checkout.
fn commands(file: &str) -> Result<Vec<CommandBlock>> {
    let text = std::fs::read_to_string(checkout().join(file)).with_context(|| format!("reading {file}"))?;
    parse_blocks(&text).with_context(|| file.to_owned())
}

/// The directory in which cargo built this test.
fn built() -> Result<PathBuf> {
    let programs = Programs::find()?;
    let directory = programs.server.parent().context("a program in no directory")?;
    Ok(directory.canonicalize()?)
}

/// The binary that `cargo xtask setup` downloaded, or an installed one.
fn grpcurl() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os(GRPCURL_ENV) {
        return Ok(PathBuf::from(path));
    }
    let places = [
        built()?.with_file_name("tools/grpcurl/bin/grpcurl"),
        "/usr/local/bin/grpcurl".into(),
    ];
    places
        .into_iter()
        .find(|path| path.is_file())
        .with_context(|| format!("grpcurl is missing: run `cargo xtask setup`, or name it in {GRPCURL_ENV}"))
}

/// A host with a checkout that was built before.
fn developer() -> Result<DocsLab> {
    let home = DocsLab::build(1)?;
    let (checkout, built) = (checkout(), built()?);
    let target = built.parent().context("no target directory")?;
    let programs = Programs::find()?;
    // `cargo xtask` is replaced by this build of xtask: another build would replace the programs that other tests use.
    let cargo = format!(
        "#!/bin/bash\n[[ $1 == xtask ]] || exec '{}' \"$@\"\nshift\nexport CARGO_TARGET_DIR='{}' CARGO=/usr/local/bin/cargo \
         PLASMAVMC_SERVER_BIN='{}' PLASMAVMC_GUARD_BIN='{}' PLASMAVMC_CLI_BIN='{}'\nexec '{}' \"$@\"\n",
        env!("CARGO"),
        target.display(),
        programs.server.display(),
        programs.guard.display(),
        programs.cli.display(),
        built.join("xtask").display(),
    );
    home.write_executable(0, "/usr/local/bin/cargo", &cargo)?;
    // The manual has to find the one that the demo fetches. Any other is in the search path of its user.
    let grpcurl = grpcurl()?;
    if !grpcurl.starts_with(checkout.join("target/tools")) {
        home.install_program(0, &grpcurl, "grpcurl")?;
    }
    // The manual names target/debug, but the programs under test may be in another target directory, or optimised.
    let (checkout, built) = (checkout.display(), built.display());
    let show_programs = format!("mkdir -p target/debug; mount --bind '{built}' target/debug");
    home.run_script(0, &format!("cd '{checkout}'; {show_programs}; pwd >/root/.directory"))?;
    Ok(home)
}

/// Types the page of the demo, and then `more` while its demo runs.
fn with_the_demo(more: impl FnOnce(&DocsLab) -> Result<()>) -> Result<()> {
    let home = developer()?;
    let mut terminal = None;
    for block in commands("docs/DEMO.md")? {
        match block.target {
            BlockTarget::SeparateTerminal => terminal = Some(home.open_terminal(&block, "In another terminal")?.0),
            _ => drop(home.run_block(&block).context("docs/DEMO.md")?),
        }
    }
    let terminal = terminal.context("docs/DEMO.md opens no terminal")?;
    more(&home)?;
    // Ctrl-C has to end a QEMU, too. VMs that were stopped by a failure are running again after a moment.
    home.run_script(0, &until_done("pgrep qemu-system"))
        .with_context(|| format!("nothing ran: {:?}", home.processes(0)))?;
    terminal.interrupt()?;
    home.until_no_processes(0, ENDS_TIMEOUT)
        .with_context(|| terminal.output())
}

#[test]
fn the_demo_does_what_it_prints() -> Result<()> {
    with_the_demo(|_| Ok(()))
}

#[test]
fn three_commands_lead_from_the_package_to_the_prompt_of_a_debian_guest() -> Result<()> {
    let home = DocsLab::build(1)?;
    let sampler = QemuSampler::start(home.lab().directory());
    home.lab().run_with(|| a_newcomer_logs_in(&home))?;
    let doubles = sampler.double_runs();
    ensure!(doubles.is_empty(), "VMs ran twice: {doubles:?}");
    ensure!(sampler.first_starts().len() == 1, "the sampler has not seen the VM");
    Ok(())
}

async fn a_newcomer_logs_in(home: &DocsLab) -> Result<()> {
    let files = home.lab().directory().join("publisher");
    std::fs::create_dir(&files)?;
    symlink(debian_disk()?, files.join(IMAGE))?;
    let _publisher = Publisher::start(&files, PUBLISHER_ADDRESS).await?;
    install_for_a_newcomer(home)?;
    let get = "exec 3<>/dev/tcp/127.0.0.1/50051; printf 'GET /docs/FIRST-VM.html HTTP/1.0\\r\\n\\r\\n' >&3";
    home.run_script(0, &format!("{get}; grep 'Your first VM' <&3"))
        .context("the host serves no manual")?;

    let first_steps = commands("docs/FIRST-VM.md")?.into_iter().next();
    let first_steps = first_steps.context("docs/FIRST-VM.md has no commands")?;
    home.write_executable(0, "/root/commands", &first_steps.script)?;
    let begun = Instant::now();
    let (terminal, _) = home.open_terminal(&here(AT_A_TERMINAL), PROMPT)?;
    report_elapsed("from the package to the prompt of a guest", begun);
    home.run_script(0, "echo exit >/root/keyboard")?;
    terminal.until_done()?;

    let said = home.run_block(&here("plasmavmc vm start web --wait=cloud-init"))?;
    ensure!(said.contains("cloud-init has set up web"), "{said}");
    report_elapsed("cloud-init has finished", begun);
    let said = home.run_block(&here("plasmavmc vm start web --wait=ip"))?;
    ensure!(said.contains("web has the address 10.90.1.10\n"), "{said}");
    // The shell makes one line of what a command prints.
    let questions = ABOUT_THE_GUEST.map(|(command, _)| format!("echo $({command})\n"));
    home.write_executable(0, "/root/questions", &questions.concat())?;
    // ssh passes the language on, and a guest that lacks it complains.
    let said = home.run_block(&here(
        "LC_ALL=C plasmavmc vm ssh web -- -i .ssh/id_ed25519 \"$(<questions)\"",
    ))?;
    let expected = ABOUT_THE_GUEST.map(|(_, answer)| format!("{answer}\n")).concat();
    ensure!(said == expected, "the guest says\n{said}and not\n{expected}");

    let found = home.run_block(&here(POOL))?;
    ensure!(found.lines().count() == 2, "not an image and a disk: {found}");
    home.run_block(&here("plasmavmc vm delete web --force --yes"))?;
    home.run_block(&here("plasmavmc image delete debian-12"))?;
    home.run_script(0, &until_done(&format!("[[ -z $({POOL}) ]]")))
        .context("the image or the disk is left")
}

/// Installs the package for somebody who has an SSH key. Only the list of images differs from what users have, because
/// hosts of tests have no internet.
fn install_for_a_newcomer(home: &DocsLab) -> Result<()> {
    let package = package()?;
    let name = name_of(&package)?;
    home.copy_to_hosts(&package, &name)?;
    // The root of the host is in memory, which has no room for images.
    let pools = home.lab().directory().join("pools");
    std::fs::create_dir(&pools)?;
    let disk = format!(
        "mkdir -p /var/lib/plasmavmc/pools; mount --bind '{}' /var/lib/plasmavmc/pools",
        pools.display()
    );
    home.run_script(0, &disk)?;
    // Hides this machine's own keys, which the host would see.
    let hidden = "mkdir -p /root/.ssh; mount -t tmpfs -o mode=700 keys /root/.ssh";
    home.run_script(0, hidden)?;
    home.run_script(0, "ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519")?;
    let install = format!("sudo apt-get install --yes --no-install-recommends ./{name}");
    home.run_block(&here(&install))?;
    home.write_executable(0, "/etc/plasmavmc/images.toml", &catalogue_entry("debian-12", IMAGE))?;
    let settings = "sed -i 's/^#images = /images = /' /etc/plasmavmc/server.toml; systemctl restart plasmavmc-server";
    home.run_script(0, settings)?;
    home.run_script(0, &until_done("true </dev/tcp/127.0.0.1/50051"))
}

/// Commands that are not part of the documentation, for the first host.
fn here(script: &str) -> CommandBlock {
    CommandBlock {
        target: BlockTarget::CurrentHost,
        script: script.to_owned(),
        line: 0,
        expected_output: Vec::new(),
    }
}

/// Three hosts that have the files of the package and of the micro guest.
fn three_hosts(package: &Path) -> Result<DocsLab> {
    let home = DocsLab::build(3)?;
    home.copy_to_hosts(package, &name_of(package)?)?;
    let guests = built()?.parent().context("no target directory")?.join("guests/micro");
    for file in ["kernel", "initrd", "cmdline"] {
        home.copy_to_hosts(&guests.join(file), &format!("guest-{file}"))?;
    }
    let clipboard = home.lab().directory().join("clipboard");
    for host in 0..3 {
        // A new cluster is known by the address that its first host reaches others from: the one of its default route.
        let prepare = format!(
            "ip route add default via 10.77.0.1; ln -s '{}' /root/clipboard",
            clipboard.display()
        );
        home.run_script(host, &prepare)?;
    }
    Ok(home)
}

/// Types a runbook on such hosts. Returns them, and the name of the package.
fn typed_on_three_hosts(runbook: &str) -> Result<(DocsLab, String)> {
    let package = package()?;
    let home = three_hosts(&package)?;
    type_runbook(&home, runbook)?;
    Ok((home, name_of(&package)?))
}

fn type_runbook(home: &DocsLab, runbook: &str) -> Result<()> {
    for block in commands(runbook)? {
        let first_line = block.script.lines().next().unwrap_or_default();
        match first_line
            .strip_prefix("# on ")
            .and_then(|rest| rest.strip_suffix(": it dies"))
        {
            Some(host) => home.power_cut(host)?,
            None if first_line == "# on every host: it restarts" => {
                HOST_NAMES.iter().try_for_each(|host| home.power_cycle(host))?
            }
            None => drop(home.run_block(&block).context(runbook.to_owned())?),
        }
    }
    Ok(())
}

#[test]
fn three_hosts_at_home_become_a_cluster_as_the_runbook_prints_it() -> Result<()> {
    let (home, package) = typed_on_three_hosts("runbooks/three-hosts-at-home.md")?;
    type_runbook(&home, "runbooks/dead-host.md")?;
    vms_leave_at_a_shutdown(&home)?;
    no_step_of_the_package_touches_a_vm(&home, &package)
}

/// Tests the second unit of the package. Only two hosts are left, so the cluster needs both for every decision.
fn vms_leave_at_a_shutdown(home: &DocsLab) -> Result<()> {
    // These VMs have no guests that could power off, so the shutdown would wait for them until its timeout.
    home.run_script(
        0,
        "for vm in third fourth; do plasmavmc vm delete $vm --force --yes; done",
    )?;
    let host = the_one_with_a_vm(home)?;
    home.run_script(host, "systemctl poweroff")?;
    ensure!(
        home.qemus(host).is_empty(),
        "it runs on a host that goes down: {:?}",
        home.processes(host)
    );
    home.run_script(host, "systemctl start plasmavmc-server")?;
    home.run_script(1 - host, &until_done("pgrep qemu-system"))
        .context("it does not start elsewhere")?;
    home.run_script(
        host,
        &format!(
            "{}; ! pgrep qemu-system",
            until_done("plasmavmc host activate $(hostname)")
        ),
    )
}

fn the_one_with_a_vm(home: &DocsLab) -> Result<usize> {
    (0..2).find(|host| !home.qemus(*host).is_empty()).context("no VM runs")
}

/// Tests the promises of packaging/README.md with a running VM.
fn no_step_of_the_package_touches_a_vm(home: &DocsLab, package: &str) -> Result<()> {
    let host = the_one_with_a_vm(home)?;
    let before = home.qemus(host);
    let install = format!("cd /root; dpkg --install ./{package}");
    let steps = [
        ("upgrade", format!("{install}; systemctl is-active plasmavmc-server")),
        (
            "answer again",
            until_done("plasmavmc vm list --state running | grep first"),
        ),
        (
            "remove",
            "dpkg --remove plasmavmc; ! pgrep -x plasmavmc-serve; [[ ! -e /usr/bin/plasmavmc ]]".to_owned(),
        ),
        (
            "install again",
            format!("{install}; {}", until_done("plasmavmc vm pause first")),
        ),
        (
            "purge",
            "dpkg --purge plasmavmc; [[ ! -e /etc/plasmavmc && -d /var/lib/plasmavmc/chainfire ]]".to_owned(),
        ),
    ];
    for (step, script) in steps {
        home.run_script(host, &script).context(step)?;
        let now = home.qemus(host);
        ensure!(now == before, "{step}: {before:?} ran before, now {now:?}");
    }
    Ok(())
}

fn until_done(command: &str) -> String {
    format!("timeout 60 bash -c 'until {command}; do sleep 0.2; done'")
}

fn name_of(path: &Path) -> Result<String> {
    let name = path.file_name().context("a file without a name")?;
    Ok(name.to_string_lossy().into_owned())
}

/// The package of this build, which all tests share.
fn package() -> Result<PathBuf> {
    let package = std::env::var_os(PACKAGE_ENV).map(PathBuf::from);
    package.context("this test installs a package: run it with `cargo xtask test NAME`, which packs one")
}

mod slow {
    use super::*;

    #[test]
    fn a_vm_with_two_copies_survives_its_host_as_the_runbook_prints_it() -> Result<()> {
        typed_on_three_hosts("runbooks/a-vm-survives-its-host.md").map(drop)
    }

    #[test]
    fn a_second_site_takes_over_and_hands_back_as_the_runbook_prints_it() -> Result<()> {
        typed_on_three_hosts("runbooks/house-burns-down.md").map(drop)
    }

    #[test]
    fn a_destroyed_cluster_comes_back_from_its_backups_as_the_runbook_prints_it() -> Result<()> {
        typed_on_three_hosts("runbooks/cluster-destroyed.md").map(drop)
    }
}
