//! Zones, as their users see them. `torture scale` lets one die.

mod slow {
    use plasmavmc_tests::lab::cluster::NamespaceCluster;
    use plasmavmc_tests::snapshots::run_script;

    const SCRIPT: &str = r#"
        plasmavmc vm create db --vcpus 1 --memory 32M --agent none --disk pool=default,size=8M --replicas 2 --prefer-host h1
        soon says '^replicas +protected.*h2' plasmavmc vm get db
        refuses 'zone' plasmavmc host set-zone 'rack 1' h1
        refuses 'no host is in zone' plasmavmc whatif --lose-zone a

        plasmavmc host set-zone a h1 h2 h3
        plasmavmc host set-zone b h4
        says '^h4 +b ' plasmavmc host list
        soon says '^replicas +protected.*h4' plasmavmc vm get db
        soon says 'the voters are now .*h4' plasmavmc events
        says 'Quorum would be lost' plasmavmc whatif --lose-zone a
        says 'zone a has 2 of the 3 voters.*witness' plasmavmc cluster status
        refuses 'lose-zone' plasmavmc whatif
        says 'db.*loses its replica' plasmavmc whatif --lose-zone b
    "#;

    #[test]
    fn voters_and_replicas_move_to_another_zone() {
        let cluster = NamespaceCluster::build(4).unwrap();
        let outcome = cluster.run(async || {
            cluster.form().await?;
            run_script(&cluster, 0, SCRIPT).await
        });
        outcome.unwrap();
    }
}
