//! A QEMU that does not run as root, although its server does.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use plasmavmc_kvm::adopt::adopt_all;
use plasmavmc_kvm::machine::{Machine, QemuPhase};
use plasmavmc_tests::lab::machine::{TestHost, boot_id, disk, micro_spec, wait_for_agent, wait_for_boot};
use plasmavmc_types::{DiskFormat, QemuExit, VmSpec};

use super::{SOON, STOP, at_this_place, cause, exec, in_runtime};

const DISK_MB: u64 = 8;

/// The micro guest from files that only root can read.
fn spec(place: &TestHost) -> Result<VmSpec> {
    let image = place.directory().join("data.raw");
    std::fs::File::create(&image)?.set_len(DISK_MB * 1024 * 1024)?;
    std::fs::set_permissions(place.directory(), PermissionsExt::from_mode(0o700))?;
    let spec = micro_spec("unprivileged", "", |_| {})?;
    let mut boot = spec.direct_boot.clone().context("it is booted directly")?;
    let private = |from: &Path, name: &str| -> Result<_> {
        let to = place.directory().join(name);
        std::fs::copy(from, &to)?;
        std::fs::set_permissions(&to, PermissionsExt::from_mode(0o600))?;
        Ok(to)
    };
    boot.kernel = private(&boot.kernel, "kernel")?;
    boot.initrd = boot.initrd.map(|initrd| private(&initrd, "initrd")).transpose()?;
    let data = disk("data", &image, DiskFormat::Raw, DISK_MB)?;
    Ok(spec.edit(|fields| {
        fields.direct_boot = Some(boot);
        fields.disks.push(data);
    })?)
}

/// All ids of the process that the kernel reports: real, effective, saved, file system.
fn ids(machine: &Machine, what: &str) -> Result<Vec<u32>> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", machine.state().borrow().pid))?;
    let line = status.lines().find_map(|line| line.strip_prefix(what));
    let numbers = line.with_context(|| format!("no {what}"))?.split_whitespace();
    Ok(numbers.map(str::parse).collect::<Result<_, _>>()?)
}

#[test]
fn a_qemu_of_another_user_works_is_adopted_and_stops() {
    in_runtime(async {
        let place = TestHost::new().await.unwrap();
        at_this_place(place, async |place| {
            let machine = place.launch(spec(&place)?).await?;
            machine.cont().await?;
            wait_for_boot(&machine).await?;
            let user = ids(&machine, "Uid:")?[0];
            assert!(user > 1 << 30);
            for what in ["Uid:", "Gid:"] {
                assert_eq!(ids(&machine, what)?, [user; 4], "{what}");
            }
            assert_eq!(ids(&machine, "Groups:")?, Vec::<u32>::new());
            assert_eq!(ids(&machine, "NoNewPrivs:")?, [1]);
            assert_eq!(ids(&machine, "CapEff:")?, [0]);
            let limits = std::fs::read_to_string(format!("/proc/{}/limits", machine.state().borrow().pid))?;
            let tasks = limits.lines().find_map(|line| line.strip_prefix("Max processes"));
            let hard_limit = tasks.and_then(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok());
            assert!(hard_limit.is_some_and(|limit| limit <= 4096), "{limits}");
            let directory = place.hypervisor().vms.join(machine.key().vm.to_string());
            assert_eq!(directory.metadata()?.gid(), user);
            assert_eq!(directory.metadata()?.mode() & 0o022, 0, "QEMU can create sockets");
            assert_eq!(
                directory.join("machine.json").metadata()?.uid(),
                0,
                "the record is ours"
            );
            let write = exec("/bin/sh", &["-c", "echo written | dd of=/dev/vda conv=fsync"]);
            let written = machine.agent().exec(&write, SOON).await?;
            assert!(
                std::fs::read(place.directory().join("data.raw"))?.starts_with(b"written\n"),
                "{written:?}"
            );

            let boot = boot_id(&machine).await?;
            machine.close().await;
            let mut inheritance = adopt_all(place.hypervisor()).await?;
            ensure!(inheritance.skipped.is_empty(), "{inheritance:?}");
            let machine = inheritance.machines.pop().context("nothing was adopted")?;
            assert_eq!(machine.state().borrow().phase, QemuPhase::Running);
            wait_for_agent(&machine).await?;
            assert_eq!(boot_id(&machine).await?, boot);
            machine.stop(STOP).await?;
            assert_eq!(cause(&machine), Some(QemuExit::Stopped));
            Ok(())
        })
        .await;
    });
}
