//! Disks with limits, which hold from the first read and can be changed while the guest executes.

use std::num::{NonZeroU32, NonZeroU64};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use plasmavmc_kvm::images::QemuImg;
use plasmavmc_kvm::machine::{HotplugCommand, Machine};
use plasmavmc_kvm::qga::ExecExit;
use plasmavmc_tests::lab::machine::{disk, micro_spec, wait_for_boot};
use plasmavmc_types::{Disk, DiskFormat};

use super::{SOON, at_a_place, exec};

const SIZE_MB: u64 = 16;

/// Reads the whole disk.
const ALL: &str = "dd if=/dev/vda of=/dev/null bs=1M";
/// Reads little, but at 16 places.
const HERE_AND_THERE: &str = "for at in $(seq 0 15); do \
                              dd if=/dev/vda of=/dev/null bs=4k count=1 skip=$((at * 256)); done";

/// How long the guest takes to read.
async fn reading(machine: &Machine, what: &str) -> Result<Duration> {
    let read = format!("echo 3 >/proc/sys/vm/drop_caches; {what}");
    let begun = Instant::now();
    let outcome = machine.agent().exec(&exec("/bin/sh", &["-c", &read]), SOON).await?;
    ensure!(outcome.end == ExecExit::Exited(0), "{outcome:?}");
    Ok(begun.elapsed())
}

mod slow {
    use super::*;

    #[test]
    fn a_limited_disk_is_slower_and_can_still_grow_and_go() {
        at_a_place(async |place| {
            let images = QemuImg::find(None).await?;
            let image = place.directory().join("slow.qcow2");
            images
                .create("disks[0].location", &image, DiskFormat::Qcow2, SIZE_MB)
                .await?;
            let free = disk("slow", &image, DiskFormat::Qcow2, SIZE_MB)?;
            let slow = Disk {
                bandwidth_mb: NonZeroU64::new(4),
                ..free.clone()
            };
            let spec = micro_spec("limits", "", |fields| fields.disks.push(slow.clone()))?;
            let machine = place.launch(spec).await?;
            machine.cont().await?;
            wait_for_boot(&machine).await?;

            let limited_bytes = reading(&machine, ALL).await?;
            machine
                .change_devices(HotplugCommand::LimitDisk { disk: free.clone() })
                .await?;
            let times = [reading(&machine, ALL).await?, reading(&machine, HERE_AND_THERE).await?];
            let few = Disk {
                iops: NonZeroU32::new(4),
                ..free
            };
            machine.change_devices(HotplugCommand::LimitDisk { disk: few }).await?;
            let limited_reads = reading(&machine, HERE_AND_THERE).await?;
            for (limited, free) in [limited_bytes, limited_reads].into_iter().zip(times) {
                ensure!(limited > free * 2, "{limited:?} with a limit, {free:?} without");
            }

            let name = slow.name;
            let size_mb = 2 * SIZE_MB;
            machine
                .change_devices(HotplugCommand::ResizeDisk {
                    name: name.clone(),
                    size_mb,
                })
                .await?;
            machine
                .change_devices(HotplugCommand::RemoveDisk {
                    name,
                    timeout: crate::machine::UNPLUG,
                })
                .await?;
            machine.kill().await?;
            Ok(())
        });
    }
}
