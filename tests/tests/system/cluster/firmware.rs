//! A guest finds its UEFI variable and the secret in its TPM again, whatever happens to its VM. `firmware.sh` has the steps.

mod slow {
    use std::path::Path;

    use anyhow::Context;
    use plasmavmc_tests::failover::until_failed_over;
    use plasmavmc_tests::lab::cluster::{NamespaceCluster, micro_request};
    use plasmavmc_tests::replicas::{PROTECTED_TIMEOUT, until_protected};
    use plasmavmc_tests::snapshots::run_script;

    use crate::cluster::snapshots::with;

    const HOSTS: usize = 3;
    const STEPS: &str = include_str!("firmware.sh");

    #[test]
    fn uefi_variables_and_a_tpm_survive_a_migration_a_failover_a_revert_a_restore_and_a_move() {
        let cluster = NamespaceCluster::build_rebootable(HOSTS).and_then(NamespaceCluster::with_spare_pool);
        with(cluster, async |cluster| {
            let boot = micro_request("db", "")?.direct_boot.context("a kernel")?;
            let script = format!(
                "set -E; {STEPS}before_failover --kernel {:?} --initrd {:?} --cmdline '{}'",
                Path::new(&boot.kernel).with_file_name("bzimage"),
                boot.initrd,
                boot.cmdline
            );
            run_script(cluster, 0, &script).await?;
            let vm = until_protected(&cluster.client(0)?, "db").await?;
            let lost = cluster.host_index(&vm.host)?;
            cluster.lab()[lost].power_cut()?;
            until_failed_over(cluster, (lost + 1) % HOSTS, &vm, PROTECTED_TIMEOUT).await?;
            cluster.boot_host(lost)?;
            run_script(cluster, 0, &format!("set -E; {STEPS}after_failover"))
                .await
                .map(drop)
        });
    }
}
