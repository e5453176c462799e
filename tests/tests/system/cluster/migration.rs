//! Running VMs move between three hosts.

mod failpoints;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{CancelOperationRequest, Vm, operation};
use plasmavmc_tests::lab::cluster::{NamespaceCluster, micro_in_network, until};
use plasmavmc_tests::lab::hosts::HostDiskKind;
use plasmavmc_tests::migration::{DiskLocation, Guest, HOSTS, SETTLE_TIMEOUT, form_cluster, start_migration, vm_qemus};
use plasmavmc_tests::replicas::primary_and_replica;
use plasmavmc_tests::snapshots::run_script;
use plasmavmc_types::Volume;

fn on_three(test: impl AsyncFnOnce(&NamespaceCluster) -> Result<()> + Send) {
    let cluster = NamespaceCluster::build_for_migrations(HOSTS).unwrap();
    let outcome = cluster.run(async || {
        form_cluster(&cluster).await?;
        test(&cluster).await
    });
    if let Err(error) = outcome {
        panic!("{error:?}");
    }
}

/// Runs the CLI, and checks whether it succeeds and what it says.
async fn typed(cluster: &NamespaceCluster, line: &str, succeeds: bool, says: &str) -> Result<String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let (is_done, said) = cluster
        .run_program(0, &cluster.programs().cli, &words, SETTLE_TIMEOUT)
        .await?;
    ensure!(is_done == succeeds && said.contains(says), "{line}: {said}");
    Ok(said)
}

/// A VM without a guest, which prefers the first host.
async fn create(cluster: &NamespaceCluster, name: &str, more: &str) -> Result<Vm> {
    let line = format!("vm create {name} --vcpus 1 --memory 128M --agent none --prefer-host h1 {more}");
    typed(cluster, &line, true, "").await?;
    cluster
        .client(0)?
        .until_vm_state(name, State::Running, SETTLE_TIMEOUT)
        .await
}

#[test]
fn hosts_with_different_processors_exchange_vms_and_balance_themselves() {
    let cluster = NamespaceCluster::build_for_migrations(HOSTS).unwrap();
    let older = cluster.lab().directory().join("qemu-without-avx2");
    let script = "#!/bin/sh\nexec qemu-system-x86_64 \"$@\" -global max-x86_64-cpu.avx2=off\n";
    std::fs::write(&older, script).unwrap();
    std::fs::set_permissions(&older, Permissions::from_mode(0o755)).unwrap();
    let outcome = cluster.run(async || {
        let cluster = &cluster;
        cluster
            .form_with_join_args(&["--qemu", &older.to_string_lossy()])
            .await?;
        typed(cluster, "host get h1", true, "Westmere").await?;
        let vm = create(cluster, "usual", "").await?;
        typed(cluster, "vm update usual --prefer-host h3", true, "").await?;
        typed(cluster, "cluster balance --per-hour 1", true, "balancing is enabled").await?;
        let has_moved = |vm: &Vm| vm.host == "h3" && vm.state() == State::Running;
        cluster
            .client(0)?
            .until_vm(&vm.id, "to move", SETTLE_TIMEOUT, has_moved)
            .await?;
        typed(cluster, "vm explain usual", true, "preferred by affinity rules").await?;
        let there = vm_qemus(cluster, 2, &vm.id);
        let arguments = std::fs::read_to_string(format!("/proc/{}/cmdline", there[0]))?;
        ensure!(arguments.contains("-cpu\0Westmere"), "{arguments}");

        let line = "vm create avx --vcpus 1 --memory 32M --agent none --prefer-host h3 --cpu-flags +avx2";
        typed(cluster, line, true, "").await?;
        typed(cluster, "vm explain avx", true, "its CPU lacks avx2").await?;

        create(cluster, "all-features", "--cpu max").await?;
        typed(
            cluster,
            "vm migrate all-features h3",
            false,
            "cpu.model (currently max)",
        )
        .await
    });
    outcome.unwrap();
}

#[test]
fn a_vm_stays_if_the_destination_cannot_take_its_disks() {
    on_three(async |cluster| {
        let vm = create(cluster, "db", "--disk pool=default,size=8M --replicas 1").await?;
        // A file where the copy needs a directory.
        std::fs::write(cluster.local_pool(1).join(format!(".copy.{}", vm.id)), "")?;
        typed(cluster, "vm migrate db h2", false, "disk replication").await?;
        ensure!(cluster.client(0)?.get_vm("db").await?.pid == vm.pid);
        typed(cluster, "vm migrate db h3", true, "running on h3")
            .await
            .map(drop)
    });
}

mod slow {
    use std::time::Duration;

    use super::*;
    use crate::cluster::failover::hung_store::{give_stores_own_disks, stall};

    /// Returns the id of the operation, once it sends memory.
    async fn start_slow_migration(cluster: &NamespaceCluster, vm: &Vm, to: usize) -> Result<String> {
        let client = cluster.client(0)?;
        let operation = start_migration(&client, &vm.id, cluster.host_name(to), 1).await?;
        until("progress", SETTLE_TIMEOUT, async || {
            let seen = client.operation(&operation.id).await?;
            ensure!(seen.step.contains("MiB sent"), "{seen:?}");
            Ok(())
        })
        .await?;
        Ok(operation.id)
    }

    #[test]
    fn a_host_is_emptied_for_its_shutdown_and_filled_again() {
        on_three(async |cluster| {
            let client = cluster.client(1)?;
            let mut guest = Guest::start(cluster, 0, DiskLocation::Replicated, 256).await?;
            let from = guest.vm.host.clone();
            let rather = format!("--prefer-host {from}");
            typed(cluster, &format!("vm update guest-0 {rather}"), true, "").await?;
            let local = "--vcpus 1 --memory 128M --agent none --disk pool=default,size=8M --replicas 1";
            typed(cluster, &format!("vm create local {local} {rather}"), true, "").await?;

            // The VM whose disk would have to be copied does not wait for the end of this hour.
            let line = format!("host prepare-shutdown {from} --migrate-for 1h --guest-timeout 1s");
            typed(cluster, &line, true, "guest-0: running on").await?;
            guest.until_healthy(cluster).await?;
            guest.check_intact().await?;
            ensure!(guest.vm.host != from && client.get_vm("local").await?.state() == State::Stopped);

            typed(cluster, &format!("host activate {from}"), true, "").await?;
            typed(cluster, "cluster balance", true, "preferred by affinity rules").await?;
            ensure!(client.get_vm("guest-0").await?.host != from);
            typed(
                cluster,
                "cluster balance --apply",
                true,
                &format!("guest-0: running on {from}"),
            )
            .await?;
            typed(cluster, "cluster balance", true, "no migration").await?;
            guest.until_healthy(cluster).await?;
            guest.check_intact().await
        });
    }

    #[test]
    fn a_new_vm_is_tuned_and_keeps_its_hardware_when_it_changes_and_migrates() {
        on_three(async |cluster| {
            let line = "vm create tuned --vcpus 2 --memory 128M --agent none --prefer-host h1 --cpu-flags -avx2,+aes \
                        --nic network=private --disk pool=shared,size=8M";
            typed(cluster, line, true, "").await?;
            typed(cluster, "vm snapshot create tuned one", true, "").await?;
            typed(cluster, "vm migrate tuned h2", true, "").await?;
            let vm = cluster.client(1)?.get_vm("tuned").await?;
            let arguments = std::fs::read_to_string(format!("/proc/{}/cmdline", vm_qemus(cluster, 1, &vm.id)[0]))?;
            for expected in ["avx2=off,aes=on", r#""mq":true"#, "usb-tablet"] {
                ensure!(arguments.contains(expected), "no {expected} in {arguments}");
            }

            typed(cluster, "vm update tuned --vcpus 1 --set machine=q35", true, "").await?;
            let spec = cluster.client(0)?.get_vm("tuned").await?.spec.unwrap_or_default();
            ensure!(
                spec.machine.starts_with("pc-q35-") && spec.nics[0].queues == 2,
                "{spec:?}"
            );
            typed(
                cluster,
                "vm update tuned --set machine=pc-q35-99.0",
                false,
                &format!("use {}", spec.machine),
            )
            .await?;
            create(cluster, "older", "--replicas 2 --disk pool=default,size=8M,aio=threads").await?;
            typed(cluster, "vm update older --set disks[disk0].aio=auto", true, "").await?;
            for (flag, error) in [
                ("avx512f", "support requested features"),
                ("realized", "unknown CPU feature"),
            ] {
                let line = format!(
                    "vm create {flag} --vcpus 1 --memory 128M --agent none --cpu qemu64 --cpu-flags +{flag},+xop"
                );
                typed(cluster, &line, false, error).await?;
            }
            Ok(())
        });
    }

    #[test]
    fn a_connection_between_guests_of_a_private_network_follows_the_one_that_moves() {
        on_three(async |cluster| {
            let client = cluster.client(0)?;
            // It accepts one connection, and no other one after that.
            let listens = micro_in_network(
                "one",
                cluster.host_name(0),
                ("private", "10.90.1.20"),
                "nc -l -p 7 -e /bin/sh",
            )?;
            let talks = "while :; do while echo touch /heard; do usleep 100000; done | nc 10.90.1.20 7; sleep 1; done";
            let mut moves = micro_in_network("two", cluster.host_name(0), ("private", "10.90.1.21"), talks)?;
            moves.affinity = None;
            client.create_running(listens).await?;
            let from = cluster.host_index(&client.create_running(moves).await?.host)?;
            let hears = async || {
                let words = [
                    "guest",
                    "exec",
                    "one",
                    "--",
                    "sh",
                    "-c",
                    "rm -f /heard; sleep 1; test -e /heard",
                ];
                let (has_heard, said) = cluster
                    .run_program(0, &cluster.programs().cli, &words, SETTLE_TIMEOUT)
                    .await?;
                ensure!(has_heard, "{said}");
                Ok(())
            };
            until("the connection", SETTLE_TIMEOUT, hears).await?;
            for step in 1..=HOSTS {
                let to = cluster.host_name((from + step) % HOSTS);
                typed(cluster, &format!("vm migrate two {to}"), true, "running on").await?;
                until("the same connection", SETTLE_TIMEOUT, hears).await?;
            }
            Ok(())
        });
    }

    #[test]
    fn a_migration_can_be_followed_and_cancelled_and_gives_way_to_a_forced_stop() {
        on_three(async |cluster| {
            let client = cluster.client(0)?;
            let mut guest = Guest::start(cluster, 0, DiskLocation::Local, 256).await?;
            let (vm, name) = (guest.vm.clone(), guest.vm.name.clone());
            let to = (cluster.host_index(&vm.host)? + 1) % HOSTS;
            let id = start_slow_migration(cluster, &vm, to).await?;
            for line in [format!("vm migrate {name}"), format!("vm pause {name}")] {
                typed(cluster, &line, false, "in progress").await?;
            }
            typed(
                cluster,
                &format!("vm update {name} --size 32M"),
                false,
                "is being migrated",
            )
            .await?;
            let cancelled = client
                .operations()
                .cancel_operation(CancelOperationRequest { id })
                .await?;
            ensure!(cancelled.get_ref().state() == operation::State::Cancelled);
            guest.until_healthy(cluster).await?;
            guest.check_intact().await?;
            guest.until_no_leftovers(cluster).await?;
            ensure!(guest.vm.pid == vm.pid, "{:?}", guest.vm);

            let id = start_slow_migration(cluster, &vm, to).await?;
            client.stop_vm(&vm.id, true).await?;
            ensure!(client.until_operation_ends(&id, SETTLE_TIMEOUT).await?.state() == operation::State::Failed);
            until("both QEMUs to end", SETTLE_TIMEOUT, async || {
                ensure!((0..HOSTS).all(|host| vm_qemus(cluster, host, &vm.id).is_empty()));
                Ok(())
            })
            .await?;
            guest.until_no_leftovers(cluster).await?;
            typed(cluster, &format!("vm migrate {name}"), false, "start it first")
                .await
                .map(drop)
        });
    }

    /// A guest whose memory has been sent could resume on neither host until the store commits again.
    #[test]
    fn a_migration_gives_up_while_the_store_commits_nothing() -> Result<()> {
        let cluster = NamespaceCluster::build_for_migrations(HOSTS)?;
        give_stores_own_disks(&cluster)?;
        cluster.run(async || {
            form_cluster(&cluster).await?;
            let client = cluster.client(0)?;
            let mut guest = Guest::start(&cluster, 0, DiskLocation::Local, 256).await?;
            let vm = guest.vm.clone();
            let to = (cluster.host_index(&vm.host)? + 1) % HOSTS;
            let migration = start_slow_migration(&cluster, &vm, to).await?;
            let hung = stall(&cluster, &[0, 1, 2])?;
            tokio::time::sleep(Duration::from_secs(8)).await;
            drop(hung);
            let ended = client.until_operation_ends(&migration, SETTLE_TIMEOUT).await?;
            ensure!(ended.state() == operation::State::Failed, "{ended:?}");
            guest.until_healthy(&cluster).await?;
            ensure!(guest.vm.pid == vm.pid, "{:?}", guest.vm);
            guest.check_intact().await
        })
    }

    #[test]
    fn a_drain_moves_what_can_move_and_says_why_the_rest_stays() {
        on_three(async |cluster| {
            let shared = "--disk pool=shared,size=8M";
            let local = "--disk pool=default,size=8M --replicas 1";
            let moving = [
                ("diskless", String::new()),
                ("uefi-shared", format!("{shared} --uefi")),
                ("local", local.to_owned()),
                ("sata", "--disk pool=default,size=8M,bus=sata --replicas 1".to_owned()),
                (
                    "plugged",
                    format!("{shared} {shared},bus=virtio-scsi {shared},bus=virtio-scsi"),
                ),
            ];
            for (name, more) in &moving {
                create(cluster, name, more).await?;
            }
            // Its devices are no longer where a start would put them.
            typed(cluster, &format!("vm update plugged {shared} --nic user"), true, "").await?;
            create(cluster, "changed", local).await?;
            typed(
                cluster,
                "vm update changed --set disks[disk0].cache=writethrough",
                true,
                "",
            )
            .await?;
            create(cluster, "bound", "--host h1").await?;
            create(cluster, "paused", "").await?;
            typed(cluster, "vm pause paused", true, "").await?;

            typed(cluster, "vm migrate diskless h1", false, "already on h1").await?;
            typed(cluster, "vm migrate diskless h9", false, "h9").await?;
            typed(cluster, "host drain h3", true, "draining").await?;
            typed(cluster, "vm migrate diskless h3", false, "h3: draining").await?;

            let said = typed(cluster, "host drain h1", false, "still has 2 VMs").await?;
            for why in ["the VM is pinned to h1", "paused: paused on h2", "restart it first"] {
                ensure!(said.contains(why), "{said}");
            }
            typed(cluster, "host activate h3", true, "").await?;
            for (name, _) in moving {
                ensure!(said.contains(&format!("{name}: running on h2")), "{said}");
                typed(cluster, &format!("vm migrate {name} h3"), true, "running on h3").await?;
            }
            Ok(())
        });
    }

    #[test]
    fn a_vm_stays_if_its_disk_does_not_fit_at_the_destination() {
        const DATA_MB: usize = 700;
        let cluster = NamespaceCluster::build_with_disks(HOSTS, HostDiskKind::Limited { mib: 1024 }).unwrap();
        let outcome = cluster.run(async || {
            let cluster = &cluster;
            cluster.form().await?;
            let vm = create(
                cluster,
                "large",
                &format!("--disk pool=default,size={DATA_MB}M --replicas 1"),
            )
            .await?;
            let files = |host| -> Result<Vec<PathBuf>> {
                let all = std::fs::read_dir(cluster.local_pool(host))?.flatten();
                let names = all.filter(|it| {
                    it.file_name()
                        .to_str()
                        .is_some_and(|it| it.ends_with(&vm.id) && !it.starts_with('.'))
                });
                Ok(names.map(|it| it.path()).collect())
            };
            let until_deleted = async |host| {
                until("a copy to be deleted", SETTLE_TIMEOUT, async || {
                    ensure!(files(host)?.is_empty());
                    Ok(())
                })
                .await
            };
            let io = async |verb: &str| {
                let script = format!("soon qemu-io -c '{verb} -P 1 0 {DATA_MB}M' $POOL/large-disk0.{}", vm.id);
                run_script(cluster, 0, &script).await
            };
            cluster.client(0)?.stop_vm(&vm.id, true).await?;
            io("write").await?;
            cluster.client(0)?.start_vm(&vm.id).await?;
            let vm = cluster.client(0)?.get_vm(&vm.id).await?;
            std::fs::write(cluster.local_pool(1).join("ballast"), vec![1; DATA_MB << 20])?;
            typed(cluster, "vm migrate large h2", false, "insufficient space").await?;
            until_deleted(1).await?;
            let stays = cluster.client(0)?.get_vm(&vm.id).await?;
            ensure!((stays.state(), stays.pid) == (State::Running, vm.pid), "{stays:?}");
            typed(cluster, "vm migrate large h3", true, "running on h3").await?;

            cluster.client(0)?.stop_vm(&vm.id, true).await?;
            typed(cluster, "vm migrate large h2 --cold", false, "insufficient space").await?;
            until_deleted(0).await?;
            typed(cluster, "vm migrate large h1 --cold", true, "moved to h1").await?;
            io("read").await?;
            until_deleted(1).await?;
            until_deleted(2).await
        });
        outcome.unwrap();
    }

    #[test]
    fn a_cold_move_restarts_a_vm_where_its_disks_are_and_stops_none_in_vain() {
        on_three(async |cluster| {
            let client = cluster.client(0)?;
            let mut guest = Guest::start(cluster, 0, DiskLocation::Replicated, 256).await?;
            let before = guest.vm.clone();
            let (from, replica) = primary_and_replica(cluster, &before)?;
            typed(
                cluster,
                &format!("vm migrate guest-0 {} --cold", cluster.host_name(from)),
                false,
                "already on",
            )
            .await?;
            guest.check_intact().await?;

            typed(cluster, "vm migrate guest-0 --cold", true, "start guest-0: running").await?;
            guest.until_healthy(cluster).await?;
            ensure!(guest.vm.host == cluster.host_name(replica) && guest.journal.summary().boots == 2);

            client.stop_vm(&before.id, false).await?;
            typed(cluster, &format!("vm migrate guest-0 {} --cold", before.host), true, "").await?;
            let off = client.get_vm(&before.id).await?;
            ensure!((off.state(), &off.host) == (State::Stopped, &before.host), "{off:?}");
            client.start_vm(&before.id).await?;
            guest.until_healthy(cluster).await?;
            ensure!(guest.vm.host == before.host, "{:?}", guest.vm);
            Ok(())
        });
    }

    #[test]
    fn uefi_variables_in_a_local_pool_move_with_their_vm() {
        on_three(async |cluster| {
            let vm = create(cluster, "win", "--disk pool=default,size=8M --uefi --replicas 1").await?;
            let name = Volume::uefi_vars_file(vm.id.parse()?);
            // The firmware writes its boot entries when it runs for the first time. Variables are named in UTF-16.
            let entry: Vec<u8> = "BootOrder".bytes().flat_map(|letter| [letter, 0]).collect();
            let has_entries = |host| {
                let vars = std::fs::read(cluster.local_pool(host).join(&name));
                vars.is_ok_and(|vars| vars.windows(entry.len()).any(|part| part == entry))
            };
            let from = cluster.host_index(&vm.host)?;
            until("boot entries", SETTLE_TIMEOUT, async || {
                has_entries(from).then_some(()).ok_or("none")
            })
            .await?;
            let to = (from + 1) % HOSTS;
            typed(
                cluster,
                &format!("vm migrate win {}", cluster.host_name(to)),
                true,
                "running on",
            )
            .await?;
            ensure!(has_entries(to), "the boot entries are lost");
            until("the old ones to be deleted", SETTLE_TIMEOUT, async || {
                (!has_entries(from)).then_some(()).ok_or("there")
            })
            .await
        });
    }
}
