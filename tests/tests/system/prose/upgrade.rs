//! Three hosts get new packages while their guests count.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use plasmavmc_tests::lab::cluster::Programs;
use plasmavmc_tests::lab::prose::{DocsLab, HOST_NAMES};
use plasmavmc_tests::lab::repository::publish;

use super::{commands, here, name_of, package, three_hosts, until_done};

/// Names the package of an earlier build. The cluster then begins with it, and gets this build by hand first.
/// The patterns for `cluster status` therefore also match the wording of earlier builds.
const EARLIER_ENV: &str = "PLASMAVMC_EARLIER_PACKAGE";
/// Makes a package with other programs that do the same. It cannot be installed on a host that has `/refuse`.
const REPACK: &str = r#"
dpkg-deb --raw-extract "$1" tree
for program in server guard; do echo "$2" >>tree/usr/bin/plasmavmc-$program; done
sed -i "s/^Version: .*/Version: $2/" tree/DEBIAN/control
printf '#!/bin/sh\ntest ! -e /refuse\n' | install -m 755 /dev/stdin tree/DEBIAN/preinst
dpkg-deb -Znone --build tree "plasmavmc_$2_amd64.deb"
rm -r tree/usr tree/lib tree/etc tree/DEBIAN/conffiles
sed -i 's/^Version: .*/Version: 0.0.1/' tree/DEBIAN/control
dpkg-deb --build tree older.deb
sed -i 's/^Package: .*/Package: other/' tree/DEBIAN/control
dpkg-deb --build tree other.deb
rm -r tree"#;
const CREATE: &str = "plasmavmc vm create on-$host --vcpus 1 --memory 128M --disk pool=default,size=16M --replicas 2 \
    --prefer-host $host --wait=agent --kernel /srv/guest-kernel --initrd /srv/guest-initrd \
    --cmdline \"$(</srv/guest-cmdline)\"";
const ALLOW_FILES: &str =
    "sed -i 's/^#allow_unsigned/allow_unsigned/' /etc/plasmavmc/server.toml; systemctl restart plasmavmc-server";
/// The count is only in the guest's memory.
const COUNTS: &str = "(while :; do echo $((n += 1)) >/next; mv /next /count; usleep 100000; done) >/dev/null 2>&1 &";

/// Begins a pull from a server that never answers.
const OPEN_A_PULL: &str = r#"
perl -MIO::Socket -e '$socket = IO::Socket::INET->new(Listen => 9, LocalPort => 8099); fork or sleep 600' >/dev/null 2>&1
plasmavmc image pull stuck-$host --url http://127.0.0.1:8099/stuck.qcow2 --allow-unverified --no-wait
plasmavmc op list | grep "stuck-$host""#;

/// Installs a server with failpoints. Each start reads the failpoint from `/failpoint` and removes that file.
const INSTALL_WITH_FAILPOINTS: &str = r#"
dpkg-deb --raw-extract $package tree
strip -o tree/usr/bin/plasmavmc-server $server
printf '#!/bin/sh\ncp /next-failpoint /failpoint || true\n' | install -m 755 /dev/stdin tree/DEBIAN/preinst
dpkg-deb -Znone --build tree next.deb
apt-get install --yes --no-install-recommends ./next.deb
cat >>/etc/default/plasmavmc-server <<'END'
PLASMAVMC_ALLOW_UNSIGNED_UPGRADE=true
unset PLASMAVMC_FAILPOINT; echo >>/starts
if [ -e /failpoint ]; then PLASMAVMC_FAILPOINT=$(cat /failpoint); rm /failpoint; fi
END
until plasmavmc cluster init; do sleep 0.2; done
plasmavmc vm create web --vcpus 1 --memory 64M --agent none"#;
/// The old server and the new one both die after their write number `$step`. The client dies with the old one.
const CRASH_AT_STEP: &str = r#"
echo $step >>tree/usr/bin/plasmavmc-server
sed -i "s/^Version: .*/Version: 0.9.$step/" tree/DEBIAN/control
dpkg-deb -Znone --build tree next.deb
echo engine-after:$step | tee /failpoint >/next-failpoint
systemctl restart plasmavmc-server
until plasmavmc vm get web; do sleep 0.2; done
: >/starts
plasmavmc cluster upgrade next.deb --yes &
while kill -0 $! && [[ ! -s /starts ]]; do sleep 0.05; done
kill -9 $! || true
until [[ $(plasmavmc op list 2>&1) == *'no operations in progress'* ]]; do sleep 0.5; done
plasmavmc op list --all | tee operations
[[ $(grep -cE 'upgrade .* done' operations) == $step ]]
dpkg-query --show plasmavmc | grep -F 0.9.$step
cmp tree/usr/bin/plasmavmc-server /proc/$(pgrep -ox plasmavmc-serve)/exe
[[ ! -e /var/lib/plasmavmc/upgrade/unpacked ]]
echo "crashes: $(($(wc -l </starts) - 1))""#;

/// Gamma still votes over its open connections, but alpha, which runs the upgrade, gets no new one.
const LOSES_A_VOTER_IN_THE_DRAIN: &str = r#"
plasmavmc cluster upgrade plasmavmc_0.9.2_amd64.deb --host beta --drain --yes >upgrade.log 2>&1 &
until plasmavmc host list | grep -E '^beta .*drain'; do kill -0 $!; done
nft 'add table inet cut; add chain inet cut out { type filter hook output priority 0; }
     add rule inet cut out ip daddr 10.77.0.12 tcp dport 50052 tcp flags syn reject with tcp reset'
until grep 'would have no quorum' upgrade.log; do kill -0 $!; sleep 0.2; done
nft delete table inet cut
wait $!
plasmavmc vm list --host beta"#;

fn with_a_drain(home: &DocsLab, package: &Path, counts: [u64; 3]) -> Result<()> {
    let before = home.qemus(1);
    repack(home, package, "0.9.2")?;
    let said = home.run_block(&here(LOSES_A_VOTER_IN_THE_DRAIN))?;
    ensure!(said.contains("on-beta ") && home.qemus(1) != before, "{said}");
    have(home, ["0.9.1", "0.9.2", "0.9.1"])?;
    counted(home, counts).map(drop)
}

pub(super) fn form_empty(home: &DocsLab, package: &str) -> Result<()> {
    let listens = until_done("true </dev/tcp/127.0.0.1/50051");
    for host in 0..3 {
        let enters = match host {
            0 => "plasmavmc cluster init; plasmavmc cluster token --uses 2 --quiet >clipboard",
            _ => "plasmavmc cluster join $(<clipboard)",
        };
        let installs = format!("apt-get install --yes --no-install-recommends {package}");
        home.run_script(
            host,
            &format!("cd /root; cp guest-* /srv; {installs}; {listens}; {enters}"),
        )?;
    }
    home.run_script(
        0,
        &until_done("plasmavmc cluster status | grep -E \"3 of 3 (online|alive)\""),
    )
}

/// Forms a cluster with one guest on each host.
fn form(home: &DocsLab, package: &str) -> Result<()> {
    form_empty(home, package)?;
    for host in HOST_NAMES {
        let counts = format!("plasmavmc guest exec on-$host -- sh -c '{COUNTS}'");
        home.run_block(&here(&format!("host={host}; {CREATE}; {counts}")))?;
    }
    until_protected(home, 0)
}

pub(super) fn until_protected(home: &DocsLab, host: usize) -> Result<()> {
    home.run_script(
        host,
        &until_done("plasmavmc cluster status | grep -E \"(host failure|host may die): yes\""),
    )
}

/// Waits until each guest has counted on. One that was restarted does not count any more.
fn counted(home: &DocsLab, mut counts: [u64; 3]) -> Result<[u64; 3]> {
    for (host, count) in HOST_NAMES.iter().zip(&mut counts) {
        let read = format!("plasmavmc guest exec on-{host} -- cat /count");
        home.run_script(0, &until_done(&format!("[[ $({read}) -gt {count} ]]")))?;
        *count = home.run_block(&here(&read))?.trim().parse()?;
    }
    Ok(counts)
}

/// Puts the packages into the home directory of the first host.
fn repack(home: &DocsLab, package: &Path, version: &str) -> Result<()> {
    let directory = home.lab().directory();
    let mut shell = Command::new("sh");
    shell.args(["-ec", REPACK, "repack"]).arg(package).arg(version);
    let output = shell.current_dir(directory).output()?;
    ensure!(output.status.success(), "{output:?}");
    home.run_script(0, &format!("ln -sf '{}'/*.deb /root", directory.display()))
}

pub(super) fn add_repository(directory: &Path) -> String {
    let repository = directory.join("repository").display().to_string();
    format!("cp {repository}/plasmavmc.sources /etc/apt/sources.list.d")
}

pub(super) fn refused(home: &DocsLab, arguments: &str, why: &str) -> Result<()> {
    let said = home.run_block(&here(&format!(
        "if plasmavmc cluster upgrade {arguments} --yes; then false; fi"
    )))?;
    ensure!(said.contains(why), "{said}");
    Ok(())
}

/// Checks the versions that dpkg knows, and that no server or guard runs a file that was replaced.
pub(super) fn have(home: &DocsLab, versions: [&str; 3]) -> Result<()> {
    for (host, version) in versions.into_iter().enumerate() {
        let script = format!(
            "dpkg-query --show plasmavmc | grep -F {version}
             for name in plasmavmc-serve plasmavmc-guard; do test -e \"$(readlink /proc/$(pgrep -ox $name)/exe)\"; done"
        );
        home.run_script(host, &script).context(HOST_NAMES[host])?;
    }
    Ok(())
}

mod slow {
    use super::*;

    #[test]
    fn an_upgrade_completes_if_the_client_and_the_server_die_at_any_step() -> Result<()> {
        let home = DocsLab::build(1)?;
        let (package, server) = (package()?, Programs::with_failpoints()?.server);
        home.run_script(0, "ip route add default via 10.77.0.1")?;
        home.run_block(&here(&format!(
            "package={package:?} server={server:?}{INSTALL_WITH_FAILPOINTS}"
        )))?;
        let qemus = home.qemus(0);
        for step in 1.. {
            let output = home.run_block(&here(&format!("step={step}{CRASH_AT_STEP}")))?;
            ensure!(home.qemus(0) == qemus, "the guest was restarted at step {step}");
            if output.contains("crashes: 0") {
                ensure!(step > 3, "an upgrade had only {step} steps");
                break;
            }
        }
        Ok(())
    }

    fn bad_upgrades_change_nothing(home: &DocsLab) -> Result<()> {
        refused(home, "plasmavmc_0.9.1_amd64.deb", "installs only signed packages")?;
        refused(home, "", "has no apt repository")?;
        for host in 0..3 {
            home.run_script(host, ALLOW_FILES)?;
            until_protected(home, host)?;
        }
        for (file, why) in [
            ("older.deb", "version 0.0.1 is older than the installed"),
            ("other.deb", "not plasmavmc"),
            ("guest-cmdline", "not a Debian package"),
        ] {
            refused(home, file, why)?;
        }
        home.run_script(
            0,
            "cd /root; if plasmavmc cluster upgrade plasmavmc_0.9.1_amd64.deb </dev/null; then false; fi",
        )?;
        // With the server that the command talks to.
        home.run_script(0, "echo nonsense >>/etc/plasmavmc/server.toml")?;
        refused(
            home,
            "plasmavmc_0.9.1_amd64.deb",
            "host alpha: the new server would fail to start",
        )?;
        home.run_script(0, "sed -i '$d' /etc/plasmavmc/server.toml")?;
        home.run_script(1, "touch /refuse")?;
        refused(
            home,
            "plasmavmc_0.9.1_amd64.deb --host beta",
            "stopped at host beta: apt-get failed",
        )?;
        home.run_script(1, "rm /refuse")?;
        have(home, ["0.9.0"; 3])
    }

    #[test]
    fn all_hosts_are_upgraded_and_no_guest_restarts() -> Result<()> {
        let package = package()?;
        let home = three_hosts(&package)?;
        let earlier = std::env::var(EARLIER_ENV).ok();
        let this = format!("./{}", name_of(&package)?);
        if let Some(earlier) = &earlier {
            home.copy_to_hosts(Path::new(earlier), "earlier.deb")?;
        }
        form(&home, if earlier.is_some() { "./earlier.deb" } else { &this })?;
        let qemus = || [0, 1, 2].map(|host| home.qemus(host));
        let (processes, mut counts) = (qemus(), counted(&home, [0; 3])?);
        for host in (0..3).filter(|_| earlier.is_some()) {
            home.run_script(host, &format!("host={host}; {OPEN_A_PULL}"))?;
            home.run_script(
                host,
                &format!("cd /root; apt-get install --yes --reinstall --no-install-recommends {this}"),
            )?;
            until_protected(&home, host)?;
            // The last host is still the old version, except in the last round.
            for asked in [host, 2] {
                home.run_script(
                    asked,
                    &until_done(&format!("plasmavmc op list --all | grep stuck-{host}.*HOST_LOST")),
                )?;
            }
            counts = counted(&home, counts)?;
        }

        repack(&home, &package, "0.9.1")?;
        bad_upgrades_change_nothing(&home)?;

        let directory = home.lab().directory();
        let versions = [package.clone(), directory.join("plasmavmc_0.9.1_amd64.deb")];
        publish(directory, "repository", &versions)?;
        for host in 0..3 {
            home.run_script(host, &add_repository(directory))?;
        }
        refused(&home, "--back", "there is no upgrade to take back")?;
        refused(&home, "--to 7", "has no version 7; it has: 0.9.1")?;
        for block in commands("runbooks/upgrade.md")? {
            home.run_block(&block)?;
        }
        have(&home, ["0.9.1"; 3])?;
        counts = counted(&home, counts)?;
        ensure!(qemus() == processes, "{processes:?} ran before, now {:?}", qemus());

        // Only the host that has seen a higher level refuses, and then no host is changed.
        home.run_script(2, "echo 2 >/var/lib/plasmavmc/feature-level")?;
        refused(&home, "--back", "has feature level 1, and the cluster has level 2")?;
        home.run_script(2, &format!("cd /root; if dpkg --install {this}; then false; fi"))?;
        home.run_script(2, "echo 1 >/var/lib/plasmavmc/feature-level")?;
        have(&home, ["0.9.1"; 3])?;

        with_a_drain(&home, &package, counts)
    }
}
