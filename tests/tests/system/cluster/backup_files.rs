//! Reading files from a backup.

use plasmavmc_tests::lab::cluster::NamespaceCluster;
use plasmavmc_tests::snapshots::run_script;

const STEPS: &str = r#"
mkdir -p root/etc; head -c 700000 /dev/urandom >root/etc/data; ln -s /etc/data root/link; echo short >short
# The hole of this file becomes an unwritten extent, on blocks with stale data.
dd if=short of=root/database bs=64k seek=1; head -c 4M /dev/urandom >ext.raw
mkfs.ext4 -qF -E nodiscard -d root ext.raw; debugfs -wR 'fallocate /database 0 63' ext.raw; says Uninit debugfs -R 'ex /database' ext.raw
truncate -s 4M ntfs.raw; mkntfs -qQF ntfs.raw; ntfscp ntfs.raw root/etc/data Report.doc; ntfscp ntfs.raw short short
for table in gpt dos; do
    truncate -s 12M $table.raw; printf '2048,4M\n,4M\n,1M\n' | sfdisk -q -X $table $table.raw
    cat ext.raw ntfs.raw | dd of=$table.raw bs=1M seek=1 conv=notrunc
done
cp ext.raw bad.raw; dd if=/dev/urandom of=bad.raw bs=1k seek=2 count=200 conv=notrunc
plasmavmc vm create db --vcpus 1 --memory 64M --agent none $(printf -- '--disk name=%s,pool=default,size=12M ' gpt dos ext bad)
plasmavmc vm stop db --force
for disk in gpt dos ext bad; do qemu-img convert -n -f raw -O qcow2 $disk.raw $POOL/db-$disk.*; done
plasmavmc backup target add nas $LAB/nas; plasmavmc backup create db

says 'gpt.2 +ntfs' plasmavmc backup files db
says 'etc +directory' plasmavmc backup files db /dos.1
says 'Report.doc +file' plasmavmc backup files db /gpt.2
for path in gpt.1/etc/data dos.2/report.DOC ext/link; do plasmavmc backup cp db /$path copy; cmp copy root/etc/data; rm copy; done
plasmavmc backup cp db /ext/database .; cmp database root/database
plasmavmc backup cp db /gpt.2/short root
refuses 'is a directory' plasmavmc backup cp db /ext/etc root/short; cmp short root/short
refuses 'open the backup' plasmavmc backup files db /gpt.3
refuses 'corrupt' plasmavmc backup files db /bad
"#;

mod slow {
    use super::*;

    #[test]
    fn files_are_read_from_ext4_and_ntfs_without_a_guest() {
        let cluster = NamespaceCluster::build(1).unwrap();
        cluster
            .run(async || {
                cluster.form().await?;
                run_script(&cluster, 0, STEPS).await
            })
            .unwrap();
    }
}
