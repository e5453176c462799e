//! A VM gets what the catalogue says about its image, and what Windows needs.

use plasmavmc_tests::lab::cluster::{NamespaceCluster, PUBLISHER_ADDRESS, Publisher, catalogue_entry, small_images};
use plasmavmc_tests::snapshots::run_script;

use super::snapshots::with;

const STEPS: &str = r#"
has() { local spec=$(plasmavmc vm get $1 -o yaml); for line in "${@:2}"; do says "$line" echo "$spec"; done; }
says 'next: open its page' plasmavmc vm create home --image appliance --stopped
soon has home 'firmware: uefi' 'memory_mb: .?384' 'size_mb: .?96' 'agent: optional'
[[ $(plasmavmc vm get home -o yaml) != *ssh_keys* ]]

cat >lab.yaml <<END
vms:
  same: {powered_off: true, disks: {root: {image: appliance}}}
  own: {powered_off: true, firmware: bios, memory_mb: 64, disks: {root: {image: appliance}}}
END
plasmavmc apply -f lab.yaml --yes; plasmavmc diff -f lab.yaml
has same 'firmware: uefi' 'memory_mb: .?384' 'size_mb: .?96' 'agent: optional'
has own 'memory_mb: .?64'; says '^firmware +bios' plasmavmc vm get own

refuses 'image pull bare --allow-unverified' plasmavmc vm create early --image bare --stopped
plasmavmc image pull bare --allow-unverified

plasmavmc image import published/virtio-win.iso --name win11
plasmavmc vm create win --iso win11 --os windows --memory 256M --size 16M
has win 'firmware: uefi_secure_boot' 'tpm: true' 'agent: optional' 'os: windows' 'iso: virtio-win' 'state: running'
says 'vmgenid.*usb-tablet' eval "tr '\0' ' ' </proc/$(pgrep -f '^[^ ]*qemu-system.*/win,')/cmdline"
"#;

#[test]
fn appliances_and_windows_get_their_settings_in_one_command() {
    let drivers = format!(
        "[[image]]\nname = 'virtio-win'\ntitle = 'Drivers'\nuser = 'me'\nformat = 'iso'\n\
         url = 'http://{PUBLISHER_ADDRESS}/virtio-win.iso'\n\
         sha256 = '407f7bc9ab39c7bdc8e40ad29ead817fcee7540ab10c3f627ca29d992b663fc7'\n\
         [[image]]\nname = 'bare'\ntitle = 'No checksum'\nuser = 'me'\nformat = 'qcow2'\n\
         url = 'http://{PUBLISHER_ADDRESS}/appliance.qcow2'\n"
    );
    let settings = "vm = { uefi = true, memory_mb = 384, disk_mb = 96, agent = 'optional', cloud_init = false, \
                    next_step = 'open its page' }\n";
    let catalogue = drivers + &catalogue_entry("appliance", "appliance.qcow2") + settings;
    with(NamespaceCluster::build_with_images(1, &catalogue), async |cluster| {
        let images = small_images(cluster.lab().directory(), &["appliance"])?;
        let mut iso = vec![0; 1 << 20];
        iso[16 * 2048..][..6].copy_from_slice(b"\x01CD001");
        std::fs::write(images.join("virtio-win.iso"), iso)?;
        let _publisher = Publisher::start(&images, PUBLISHER_ADDRESS).await?;
        let steps = STEPS.replace("published", &images.to_string_lossy());
        run_script(cluster, 0, &steps).await.map(drop)
    });
}
