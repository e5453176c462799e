//! A cluster goes to a version with a new feature, back, and there again, while the guests of the walk write.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use plasmavmc_tests::lab::prose::{DocsLab, HOST_NAMES};
use plasmavmc_tests::lab::repository::publish;
use plasmavmc_tests::walk::console::Consoles;
use plasmavmc_tests::walk::ledger::Ledger;
use plasmavmc_tests::walk::pause;

use super::upgrade::{add_repository, form_empty, have, refused, until_protected};
use super::{built, here, name_of, package, three_hosts};

const THIS: &str = env!("CARGO_PKG_VERSION");
const NEXT: &str = "99.0.0";
/// Puts the server `$2` into the package `$1`, as version `$3`.
const REPACK: &str = r#"
dpkg-deb --raw-extract "$1" tree
strip -o tree/usr/bin/plasmavmc-server "$2"
echo "$3" >>tree/usr/bin/plasmavmc-guard
sed -i "s/^Version: .*/Version: $3/" tree/DEBIAN/control
sed -i -E 's/^level=(.*)/level=$((\1 + 1))/' tree/DEBIAN/preinst
dpkg-deb -Znone --build tree "plasmavmc_$3_amd64.deb"
rm -r tree"#;
const CREATE: &str =
    "plasmavmc vm create on-$host --vcpus 1 --memory 64M --agent none --display none --kernel /srv/guest-tiny \
    --disk name=root,serial=root,size=16M --replicas 2 --prefer-host $host >&2
    plasmavmc vm get on-$host -o json | grep -om1 '[0-9a-f]\\{8\\}-[0-9a-f-]\\{27\\}' >/root/id-$host";
const USE_FEATURE: &str = "plasmavmc vm update on-alpha --notes 'made up'";
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// What the guests have reported, by the ids of their VMs.
struct Guests {
    consoles: Consoles,
    ledgers: Vec<(String, Ledger)>,
}

impl Guests {
    fn create(home: &DocsLab) -> Result<Self> {
        let (mut directories, mut ledgers) = (Vec::new(), Vec::new());
        for (host, name) in HOST_NAMES.iter().enumerate() {
            let directory = home.lab()[host].path_from_outside(Path::new("/run/plasmavmc/vms"));
            directories.push(directory.context("the host is off")?);
            home.run_block(&here(&format!("host={name}; {CREATE}")))?;
            let id = home.run_block(&here(&format!("head -n 1 /root/id-{name}")))?;
            let mut ledger = Ledger::default();
            ledger.add_disk("root");
            ledgers.push((id.trim().to_owned(), ledger));
        }
        let consoles = Consoles::new(directories);
        Ok(Self { consoles, ledgers })
    }

    /// Judges all that they have printed, and waits for a further flushed write of each after so many boots.
    fn write_on(&mut self, boots: u64) -> Result<()> {
        for (id, ledger) in &mut self.ledgers {
            let (begun, mut before) = (Instant::now(), None);
            while before.is_none_or(|before| ledger.acked <= before) || ledger.boots < boots {
                ensure!(begun.elapsed() < WRITE_TIMEOUT, "VM {id} does not write: {ledger:?}");
                pause(Duration::from_millis(50));
                let judged = ledger.observe(self.consoles.take(id));
                judged.map_err(|(_, why)| anyhow!("VM {id}: {why}"))?;
                before = before.or(Some(ledger.acked));
            }
            ensure!(ledger.boots == boots, "VM {id} has booted {} times", ledger.boots);
        }
        Ok(())
    }
}

/// Hosts with this version, whose apt repository also has the next one.
fn cluster() -> Result<DocsLab> {
    let (package, server) = (
        package()?,
        built()?.with_file_name("next-version/debug/plasmavmc-server"),
    );
    ensure!(server.exists(), "run this test with `cargo xtask prove next-version`");
    let home = three_hosts(&package)?;
    let directory = home.lab().directory();
    let mut shell = Command::new("sh");
    shell
        .args(["-ec", REPACK, "repack"])
        .args([&package, &server])
        .arg(NEXT);
    let output = shell.current_dir(directory).output()?;
    ensure!(output.status.success(), "{output:?}");
    std::fs::write(directory.join("tiny"), plasmavmc_tiny::KERNEL)?;
    home.copy_to_hosts(&directory.join("tiny"), "guest-tiny")?;
    form_empty(&home, &format!("./{}", name_of(&package)?))?;
    let next = directory.join(format!("plasmavmc_{NEXT}_amd64.deb"));
    publish(directory, "repository", &[package, next])?;
    (0..3).try_for_each(|host| home.run_script(host, &add_repository(directory)))?;
    Ok(home)
}

fn feature_is_refused(home: &DocsLab, remedy: &str) -> Result<()> {
    let said = home.run_block(&here(&format!("if {USE_FEATURE}; then false; fi")))?;
    let is_explained = said.contains("the made-up feature needs feature level") && said.contains(remedy);
    ensure!(is_explained, "{said}");
    Ok(())
}

mod slow {
    use super::*;

    #[test]
    fn a_new_feature_waits_for_all_hosts_and_no_guest_notices_the_way_there_and_back() -> Result<()> {
        let home = cluster()?;
        let mut guests = Guests::create(&home)?;
        guests.write_on(1)?;
        let qemus = || [0, 1, 2].map(|host| home.qemus(host));
        let processes = qemus();
        let mut upgrade = |arguments: &str, versions| {
            until_protected(&home, 0)?;
            home.run_block(&here(&format!("plasmavmc cluster upgrade {arguments} --yes")))?;
            have(&home, versions)?;
            ensure!(qemus() == processes, "{processes:?} ran before, now {:?}", qemus());
            guests.write_on(1)
        };

        upgrade("--host alpha", [NEXT, THIS, THIS])?;
        feature_is_refused(&home, "upgrade hosts beta, gamma first")?;
        refused(&home, "--finish", "upgrade or remove hosts beta, gamma first")?;
        upgrade("", [NEXT; 3])?;
        feature_is_refused(&home, "so finish the upgrade")?;
        upgrade("--back", [THIS; 3])?;
        upgrade("", [NEXT; 3])?;
        upgrade("--finish", [NEXT; 3])?;
        home.run_block(&here(USE_FEATURE))?;

        refused(&home, "--back", "")?;
        let downgrade = format!("apt-get install --yes --allow-downgrades plasmavmc={THIS}");
        let said = home.run_block(&here(&format!("if {downgrade}; then false; fi")))?;
        ensure!(said.contains("install the version that the other hosts have"), "{said}");
        have(&home, [NEXT; 3])?;
        guests.write_on(1)?;

        // A guest checks all of its disk when it boots, here on what was its replica.
        for name in HOST_NAMES {
            until_protected(&home, 0)?;
            home.run_block(&here(&format!(
                "plasmavmc vm migrate on-{name}; plasmavmc vm restart on-{name} --force"
            )))?;
        }
        guests.write_on(2)?;
        let writes: u64 = guests.ledgers.iter().map(|(_, ledger)| ledger.acked).sum();
        println!("{writes} flushed writes, and none was lost");
        Ok(())
    }
}
