//! The cases. Each begins and ends with all machines on, and with the protected VM `db`.

use anyhow::{Context, Result, ensure};

use super::{Case, Cluster, Report, read_document};

use crate::lab::metal::ALL;
use crate::lab::prose::HOST_NAMES;

pub const POWER: &[Case] = &[
    ("guide", begin_guide),
    ("drill", |cluster, _| {
        cluster.run(0, "drill").map(|said| eprintln!("{said}"))
    }),
    ("sandbox", sandbox),
    ("migration", migration),
    ("power-cut", power_cut),
    ("ups", ups),
    ("overload", overload),
    ("power-buttons", power_buttons),
    ("last-host", last_host),
    ("freeze", freeze),
];

pub const SETUP: &[Case] = &[
    ("guide", begin_guide),
    ("reboot", reboot),
    ("dhcp", dhcp),
    ("file-systems", |cluster, _| {
        cluster.run(0, "use_other_file_systems").map(drop)
    }),
    ("vlan", vlan),
    ("firewalls", |cluster, _| {
        cluster.run(cluster.db_host()?, "add_firewalls").map(drop)
    }),
    ("debian-guest", |cluster, _| {
        cluster.run(0, "log_in_to_debian").map(drop)
    }),
    ("guide-end", |cluster, _| {
        cluster.type_guide(&read_document("runbooks/dead-host.md")?)
    }),
];

pub const WITNESS: &[Case] = &[
    ("witness-guide", witness_guide),
    ("package-upgrade", package_upgrade),
    ("witness-power-cut", power_cut),
    ("witness-sandbox", sandbox),
    ("witness-freeze", freeze),
    ("qemu-upgrade", qemu_upgrade),
    ("limited-kernel", limited_kernel),
];

fn begin_guide(cluster: &Cluster, _: &mut Report) -> Result<()> {
    cluster.type_guide(&read_document("runbooks/three-hosts-at-home.md")?)?;
    cluster.run(0, "plasmavmc vm delete first --force; create_db").map(drop)
}

fn witness_guide(cluster: &Cluster, _: &mut Report) -> Result<()> {
    cluster.type_guide(&read_document("runbooks/a-vm-survives-its-host.md")?)?;
    cluster.metal.power_on(&ALL)?;
    cluster
        .run(0, "is_protected; plasmavmc vm delete db --force; create_db")
        .map(drop)
}

fn sandbox(cluster: &Cluster, _: &mut Report) -> Result<()> {
    cluster
        .run(cluster.db_host()?, "check_qemu; exceed_memory_limit")
        .map(drop)
}

/// Fails if the guest reboots meanwhile.
fn without_restart(cluster: &Cluster, work: impl FnOnce() -> Result<String>) -> Result<()> {
    let boot = || cluster.run(0, "is_protected; guest db 'micro boot-id'");
    let before = boot()?;
    work()?;
    ensure!(boot()? == before, "the guest was restarted");
    Ok(())
}

fn migration(cluster: &Cluster, _: &mut Report) -> Result<()> {
    without_restart(cluster, || {
        cluster.run(
            0,
            "plasmavmc vm snapshot create db one; plasmavmc vm migrate db; plasmavmc vm snapshot delete db one",
        )
    })
}

/// The last number between `label` and a full stop.
fn last_number(text: &str, label: &str) -> Result<u64> {
    let mut numbers = text
        .lines()
        .filter_map(|line| line.trim().strip_prefix(label)?.strip_suffix('.')?.trim().parse().ok());
    numbers.next_back().with_context(|| format!("no {label:?} in {text}"))
}

fn power_cut(cluster: &Cluster, report: &mut Report) -> Result<()> {
    let host = cluster.db_host()?;
    let console = cluster.spawn(host, "tail -F /run/plasmavmc/vms/*/console.log")?;
    cluster.run(
        host,
        "guest db 'micro journal /dev/vdb'; soon grep 'acked 20' /run/plasmavmc/vms/*/console.log",
    )?;
    cluster.metal.lab[host].power_cut()?;
    let acked = last_number(&console.log_tail(10), "acked")?;
    let read = r#"soon guest db true; echo found $(guest db "tr -d '\0' </dev/vdb | sort -n | tail -n 1")."#;
    let found = last_number(&cluster.run((host + 1) % ALL.len(), read)?, "found")?;
    report.lost_writes += acked.saturating_sub(found);
    ensure!(
        found >= acked,
        "write {acked} was acknowledged, but the last on the disk is {found}"
    );
    cluster.metal.power_on(&ALL)?;
    ensure!(
        !has_clean_file_system(cluster, report)?,
        "the check of the file system does not notice a power cut"
    );
    // The case `overload` relies on this count.
    cluster
        .run(
            (host + 1) % ALL.len(),
            &format!("(($(fences {}) > 0))", HOST_NAMES[host]),
        )
        .map(drop)
}

/// Whether the guest's last shutdown was clean. Also counts its QEMUs.
fn has_clean_file_system(cluster: &Cluster, report: &mut Report) -> Result<bool> {
    let log = cluster.run(
        0,
        "is_protected; soon guest db 'touch /data/file; sync; grep /data /proc/mounts'; guest db 'dmesg | grep EXT4'",
    )?;
    let qemus = cluster.run_on(&ALL, "qemu_of db || true")?.split_whitespace().count();
    report.double_runs += qemus.saturating_sub(1);
    ensure!(qemus == 1, "the VM has {qemus} QEMUs");
    Ok(!log.contains("recovery"))
}

/// The lab has no DHCP, DNS or time server.
fn cold_start(cluster: &Cluster, report: &mut Report) -> Result<()> {
    cluster.metal.until_off(&ALL)?;
    cluster.metal.power_on(&ALL)?;
    let is_clean = has_clean_file_system(cluster, report)?;
    report.unclean_shutdowns += usize::from(!is_clean);
    ensure!(
        is_clean,
        "the guest was not shut down cleanly: {}",
        cluster.run_on(&ALL, "journalctl -b -1 -n 30 -u 'plasmavmc*'")?
    );
    Ok(())
}

fn ups(cluster: &Cluster, report: &mut Report) -> Result<()> {
    let (guide, host) = (read_document("docs/UPS.md")?, cluster.db_host()?);
    let command = guide
        .lines()
        .find(|line| line.starts_with("SHUTDOWNCMD"))
        .context("the guide has changed")?;
    cluster.run(0, &format!("simulate_empty_battery '{command}'"))?;
    cold_start(cluster, report)?;
    ensure!(cluster.db_host()? == host, "the VM has moved");
    Ok(())
}

fn power_buttons(cluster: &Cluster, report: &mut Report) -> Result<()> {
    cluster.metal.press_power_buttons(&ALL)?;
    cold_start(cluster, report)
}

/// The hosts go down one by one, and gamma comes back with another address.
fn last_host(cluster: &Cluster, report: &mut Report) -> Result<()> {
    let last = cluster.db_host()?;
    cluster.run(2, "sed -i s/10.77.0.12/10.77.0.42/ /etc/network/interfaces")?;
    for step in 1..=ALL.len() {
        cluster.metal.press_power_buttons(&[(last + step) % ALL.len()])?;
    }
    cluster.metal.on_client("sed -i s/10.77.0.12/10.77.0.42/ ssh")?;
    cold_start(cluster, report)?;
    cluster
        .run(0, "soon says 'gamma +online.*10.77.0.42' plasmavmc host list")
        .map(drop)
}

fn freeze(cluster: &Cluster, report: &mut Report) -> Result<()> {
    let output = cluster.run(cluster.db_host()?, "count_frames_while_frozen")?;
    ensure!(last_number(&output, "frames while frozen:")? == 0, "{output}");
    has_clean_file_system(cluster, report).map(drop)
}

/// Alpha has ifupdown and beta systemd-networkd. Their bridges have to survive the reboot.
fn reboot(cluster: &Cluster, _: &mut Report) -> Result<()> {
    let host = cluster.db_host()?;
    cluster.run(1, "switch_to_networkd 10.77.0.11")?;
    for host in [0, 1] {
        cluster.run(host, "plasmavmc-server setup-bridge")?;
    }
    without_restart(cluster, || {
        let id = cluster.run(0, "plasmavmc cluster reboot --no-wait --quiet")?;
        let wait = format!(
            "ssh alpha plasmavmc op wait {0} || true; ssh alpha plasmavmc op get {0} >operation || true",
            id.trim()
        );
        cluster.metal.on_client(&format!("until grep -sE '^state +(done|failed)' operation; do {wait}; sleep 3; done; cat operation; grep -E '^state +done' operation"))
    })?;
    ensure!(
        cluster.db_host()? == host,
        "{} did not get its VM back",
        HOST_NAMES[host]
    );
    cluster.run_on(
        &ALL,
        "says 'kvm_amd.*Started plasmavmc-server' journalctl -b --grep 'kvm_amd|Started plasmavmc'",
    )?;
    cluster
        .run_on(
            &[0, 1],
            "says 'inet 10.77.0' ip address show br0; [[ $(ip -4 address) != *enp* ]]",
        )
        .map(drop)
}

/// One host after the other. Its disk is limited, so that the emulated processor can saturate it.
fn overload(cluster: &Cluster, report: &mut Report) -> Result<()> {
    for host in ALL {
        cluster
            .metal
            .monitor(host, "block_set_io_throttle disk 30000000 0 0 500 0 0")?;
        let output = cluster.run(host, "overload");
        cluster.metal.monitor(host, "block_set_io_throttle disk 0 0 0 0 0 0")?;
        let output = output?;
        let fences = last_number(&output, "fenced after:")? - last_number(&output, "fenced before:")?;
        report.false_fences += fences;
        ensure!(fences == 0, "{output}");
    }
    Ok(())
}

/// The card is added to the running guest. Another machine is its neighbour in the VLAN.
fn vlan(cluster: &Cluster, _: &mut Report) -> Result<()> {
    cluster
        .run((cluster.db_host()? + 1) % ALL.len(), "reach_guest_in_vlan")
        .map(drop)
}

/// Gamma gets another address from DHCP while it runs, and then a bridge.
fn dhcp(cluster: &Cluster, _: &mut Report) -> Result<()> {
    cluster.metal.on_client(
        "dnsmasq --conf-file=/dev/null --pid-file= --leasefile-ro --port=0 --no-ping \
         --dhcp-range=10.77.0.52,10.77.0.52,12h --dhcp-option=option:router,10.77.0.1",
    )?;
    cluster.run(2, "switch_to_dhcp")?;
    cluster.metal.on_client("sed -i 's/10.77.0.[14]2/10.77.0.52/' ssh")?;
    cluster.run(
        0,
        "soon says 'gamma +online.*10.77.0.52' plasmavmc host list; is_protected",
    )?;
    cluster.run(2, "bridge_with_dhcpcd").map(drop)
}

fn package_upgrade(cluster: &Cluster, report: &mut Report) -> Result<()> {
    cluster.metal.upload(&[0], &cluster.package, "next.deb")?;
    for host in ALL {
        cluster.run(host, "allow_unsigned_upgrade")?;
    }
    without_restart(cluster, || cluster.run(0, "upgrade_cluster"))?;
    migration(cluster, report)
}

/// From QEMU 7.2 to that of Debian's backports.
fn qemu_upgrade(cluster: &Cluster, report: &mut Report) -> Result<()> {
    without_restart(cluster, || {
        cluster.run_on(&[0, 1], "apt-get install --yes --no-install-recommends /srv/qemu/*.deb")
    })?;
    migration(cluster, report)
}

/// All power buttons are pressed, and the hosts boot without Landlock, cgroup v2 and vhost-net.
fn limited_kernel(cluster: &Cluster, report: &mut Report) -> Result<()> {
    let arguments = "lsm=yama systemd.unified_cgroup_hierarchy=0 module_blacklist=vhost_net";
    for host in ALL {
        cluster.metal.set_kernel_arguments(host, arguments)?;
    }
    power_buttons(cluster, report)?;
    cluster.run(
        0,
        "soon says 'no Landlock.*CPU priorities.*without vhost-net' plasmavmc doctor",
    )?;
    migration(cluster, report)
}
