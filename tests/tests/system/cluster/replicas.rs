//! Hosts with plain disks, usually two and a witness. A VM has a copy of its disk on two of them.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{CreateVmRequest, HaPolicy, Host, PauseVmRequest, ResumeVmRequest, Vm, host};
use plasmavmc_tests::failover::{QemuSampler, signal, until_failed_over};
use plasmavmc_tests::lab::cluster::{Client, NamespaceCluster, bare_vm_request, pool_disk, report_elapsed, until};
use plasmavmc_tests::lab::hosts::HostDiskKind;
use plasmavmc_tests::replicas::{
    Journal, PROTECTED_TIMEOUT, compare_replicas, disk_file, in_sync_hosts, is_protected, journal_guest,
    primary_and_replica, replica_daemons, until_protected,
};
use plasmavmc_tests::snapshots::run_script;
use rustix::process::Signal;

use super::snapshots::{PUT, with, with_disk};

const WITNESS: usize = 2;

pub fn with_a_witness(test: impl AsyncFnOnce(&NamespaceCluster, Client) -> Result<()> + Send) {
    with_three(&["--witness"], test);
}

/// The last host joins with these arguments.
fn with_three(last: &[&str], test: impl AsyncFnOnce(&NamespaceCluster, Client) -> Result<()> + Send) {
    let cluster = NamespaceCluster::build_rebootable(3).unwrap();
    let sampler = QemuSampler::start(cluster.lab().directory());
    let outcome = cluster.run(async || {
        cluster.form_with_join_args(last).await?;
        test(&cluster, cluster.client(WITNESS)?).await
    });
    if let Err(error) = outcome {
        panic!("{error:?}");
    }
    assert_eq!(sampler.double_runs(), []);
}

/// Runs the CLI on a host that is on. Returns whether it has succeeded, and its output.
async fn typed(cluster: &NamespaceCluster, host: usize, line: &str) -> Result<(bool, String)> {
    let words: Vec<&str> = line.split_whitespace().collect();
    cluster
        .run_program(host, &cluster.programs().cli, &words, PROTECTED_TIMEOUT)
        .await
}

/// Waits until the guest is protected, and checks that both copies are equal and have all of its writes.
async fn nothing_is_lost(cluster: &NamespaceCluster, client: &Client, id: &str, journal: &Journal) -> Result<Vm> {
    let (vm, compared) = until("both copies to be read", PROTECTED_TIMEOUT, async || {
        journal.until_more_writes().await?;
        let vm = until_protected(client, id).await?;
        let compared = compare_replicas(cluster, client, &vm, journal).await?;
        compared
            .map(|compared| (vm, compared))
            .ok_or(anyhow::anyhow!("the replica has left"))
    })
    .await?;
    let said = journal.until_more_writes().await?;
    ensure!(compared.are_equal && compared.lost == 0, "{compared:?}");
    ensure!(said.lost == 0 && said.faults.is_empty(), "{said:?}");
    Ok(vm)
}

/// The names in a host's pool that belong to a VM.
fn files_of(cluster: &NamespaceCluster, host: usize, vm: &Vm) -> Result<Vec<String>> {
    let entries = std::fs::read_dir(cluster.local_pool(host))?.flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    Ok(names.filter(|name| name.contains(&vm.id)).collect())
}

fn without_guest() -> CreateVmRequest {
    let mut request = bare_vm_request("db");
    request.disks = vec![pool_disk("default", "db")];
    request.disks[0].size_mb = 8;
    request.set_ha(HaPolicy::On);
    request.replicas = 2;
    request
}

/// Cuts the power of the replica's host, and waits until the VM goes on alone and that host is given up.
async fn lose_replica(cluster: &NamespaceCluster, client: &Client, vm: &Vm) -> Result<()> {
    let (_, replica) = primary_and_replica(cluster, vm)?;
    cluster.lab()[replica].power_cut()?;
    until("the VM to go on alone", PROTECTED_TIMEOUT, async || {
        let (seen, hosts) = (client.get_vm(&vm.id).await?, client.list_hosts().await?);
        let is_fenced = |host: &Host| host.name == cluster.host_name(replica) && host.fenced_at_ms > 0;
        let is_alone = !seen.leased && in_sync_hosts(&seen) == [vm.host.clone()];
        ensure!(is_alone && hosts.iter().any(is_fenced), "{seen:?}");
        Ok(())
    })
    .await
}

async fn until_kept_aside(cluster: &NamespaceCluster, host: usize, vm: &Vm) -> Result<()> {
    until("the old file to be kept aside", PROTECTED_TIMEOUT, async || {
        let files = files_of(cluster, host, vm)?;
        ensure!(files.iter().any(|name| name.ends_with(".aside-1")), "{files:?}");
        Ok(())
    })
    .await
}

fn copy_all(from: &Path, to: &Path) -> Result<()> {
    ensure!(Command::new("cp").args(["-aT"]).args([from, to]).status()?.success());
    Ok(())
}

async fn succeed(cluster: &NamespaceCluster, host: usize, line: &str) -> Result<()> {
    let (is_done, said) = typed(cluster, host, line).await?;
    ensure!(is_done, "{line}: {said}");
    Ok(())
}

/// Cuts the power of a host, and waits until it is back with a new session.
async fn reboot(cluster: &NamespaceCluster, client: &Client, host: usize) -> Result<()> {
    let until_fenced = async |expected: bool| {
        until("the session of the host to change", PROTECTED_TIMEOUT, async || {
            let hosts = client.list_hosts().await?;
            let is_fenced = |it: &Host| it.name == cluster.host_name(host) && it.state() == host::State::Fenced;
            ensure!(hosts.iter().any(is_fenced) == expected, "{hosts:?}");
            Ok(())
        })
        .await
    };
    cluster.lab()[host].power_cut()?;
    until_fenced(true).await?;
    cluster.boot_host(host)?;
    until_fenced(false).await
}

mod slow {
    use super::*;

    #[test]
    fn a_host_dies_and_its_vm_goes_on_with_every_write_on_the_other_one() {
        with_a_witness(async |cluster, client| {
            let id = client.create_running(journal_guest("db")?).await?.id;
            let journal = Journal::follow(cluster, &id);
            let first = nothing_is_lost(cluster, &client, &id, &journal).await?;
            let (owner, replica) = primary_and_replica(cluster, &first)?;

            // The replica fails. The guest goes on in the same process, and the replica catches up.
            replica_daemons(cluster, replica)
                .into_iter()
                .try_for_each(|pid| signal(pid, Signal::KILL))?;
            let again = nothing_is_lost(cluster, &client, &id, &journal).await?;
            ensure!(again.pid == first.pid, "{again:?}");

            // After a shutdown the copies are known to be equal, and the VM is protected from its first instruction.
            client.stop_vm(&id, false).await?;
            client.start_vm(&id).await?;
            let vm = nothing_is_lost(cluster, &client, &id, &journal).await?;

            let cut = Instant::now();
            cluster.lab()[owner].power_cut()?;
            let moved = until_failed_over(cluster, WITNESS, &vm, PROTECTED_TIMEOUT).await?;
            report_elapsed("a VM with a replica runs elsewhere", cut);
            let said = journal.until_more_writes().await?;
            ensure!(said.lost == 0 && said.boots == 3, "{said:?}");
            let (_, shown) = typed(cluster, replica, "vm get db").await?;
            let alone = format!(
                "not protected: only {} is in sync; replica on {} is out of sync since 2",
                moved.host, vm.host
            );
            ensure!(shown.contains(&alone), "{shown}");

            cluster.boot_host(owner)?;
            let back = nothing_is_lost(cluster, &client, &id, &journal).await?;
            ensure!(back.pid == moved.pid, "{back:?}");

            client.delete_vm(&id, true).await?;
            for host in [owner, replica] {
                ensure!(files_of(cluster, host, &vm)?.is_empty() && replica_daemons(cluster, host).is_empty());
            }
            Ok(())
        });
    }

    #[test]
    fn a_pause_is_not_undone_by_a_replica_that_leaves_or_joins() {
        with_a_witness(async |cluster, client| {
            let id = client.create_running(journal_guest("db")?).await?.id;
            Journal::follow(cluster, &id).until_more_writes().await?;
            for after_ms in (0..400).step_by(20) {
                let (_, replica) = primary_and_replica(cluster, &until_protected(&client, &id).await?)?;
                replica_daemons(cluster, replica)
                    .into_iter()
                    .try_for_each(|pid| signal(pid, Signal::KILL))?;
                // Each round meets another moment of the change.
                tokio::time::sleep(Duration::from_millis(after_ms)).await;
                let (id, wait, request_id) = (id.clone(), true, String::new());
                let pause = PauseVmRequest { id, wait, request_id };
                // It fails if the failed write has just paused the guest.
                let paused = client.vms().pause_vm(pause.clone()).await;
                ensure!(
                    !paused
                        .as_ref()
                        .is_err_and(|it| it.code() == tonic::Code::DeadlineExceeded),
                    "{paused:?}"
                );
                let vm = client.get_vm(&pause.id).await?;
                if paused.is_ok_and(|it| it.get_ref().step == "done") {
                    ensure!(vm.state() == State::Paused, "after {after_ms} ms: {vm:?}");
                    let PauseVmRequest { id, wait, request_id } = pause;
                    client.vms().resume_vm(ResumeVmRequest { id, wait, request_id }).await?;
                }
            }
            Ok(())
        });
    }

    #[test]
    fn a_vm_that_may_not_run_on_its_replica_comes_back_after_a_power_cut_and_after_a_lost_disk() {
        with_a_witness(async |cluster, client| {
            let id = client.create_running(journal_guest("db")?).await?.id;
            let journal = Journal::follow(cluster, &id);
            let first = nothing_is_lost(cluster, &client, &id, &journal).await?;
            let (owner, replica) = primary_and_replica(cluster, &first)?;
            let other = "vm create other --vcpus 1 --memory 64M --agent none --apart-from db";
            succeed(cluster, owner, other).await?;

            reboot(cluster, &client, owner).await?;
            let back = nothing_is_lost(cluster, &client, &id, &journal).await?;
            ensure!(back.host == first.host, "{back:?}");

            client.stop_vm(&id, true).await?;
            for host in [replica, owner] {
                reboot(cluster, &client, host).await?;
                let are_in_sync = |vm: &Vm| in_sync_hosts(vm).len() == 2;
                client
                    .until_vm(&id, "it to be protected", PROTECTED_TIMEOUT, are_in_sync)
                    .await?;
            }

            std::fs::remove_file(disk_file(cluster, owner, &back))?;
            client.start_vm(&id).await?;
            let copied = nothing_is_lost(cluster, &client, &id, &journal).await?;
            ensure!(copied.host == first.host, "{copied:?}");
            Ok(())
        });
    }

    #[test]
    fn a_replica_that_cannot_be_opened_does_not_trap_the_vm_and_is_rebuilt() {
        with_a_witness(async |cluster, client| {
            let id = client.create_running(journal_guest("db")?).await?.id;
            let journal = Journal::follow(cluster, &id);
            let first = nothing_is_lost(cluster, &client, &id, &journal).await?;
            let (owner, replica) = primary_and_replica(cluster, &first)?;
            let layers = files_of(cluster, replica, &first)?;
            for layer in layers.iter().filter(|name| name.contains(".layer-")) {
                let file = std::fs::File::options()
                    .write(true)
                    .open(cluster.local_pool(replica).join(layer))?;
                file.write_all_at(&[0; 512], 0)?;
            }
            reboot(cluster, &client, owner).await?;
            let back = nothing_is_lost(cluster, &client, &id, &journal).await?;
            ensure!(back.host == first.host, "{back:?}");

            client.stop_vm(&id, true).await?;
            succeed(
                cluster,
                owner,
                &format!("vm migrate db {} --cold", cluster.host_name(replica)),
            )
            .await?;
            client.start_vm(&id).await?;
            let moved = nothing_is_lost(cluster, &client, &id, &journal).await?;
            ensure!(moved.host != first.host, "{moved:?}");
            Ok(())
        });
    }

    #[test]
    fn a_vm_gets_a_replica_by_itself_and_leaves_hosts_that_are_drained_or_shut_down() {
        with_three(&[], async |cluster, client| {
            let mut request = journal_guest("db")?;
            request.set_ha(HaPolicy::On);
            request.replicas = 0;
            // It is refused until the server knows of three voters, and of the room in their pools.
            let create = async || client.create_running(request.clone()).await;
            let id = until("a VM that can fail over", PROTECTED_TIMEOUT, create).await?.id;
            let journal = Journal::follow(cluster, &id);
            let first = nothing_is_lost(cluster, &client, &id, &journal).await?;
            let (owner, replica) = primary_and_replica(cluster, &first)?;
            let (is_done, said) = typed(cluster, owner, &format!("host drain {}", cluster.host_name(replica))).await?;
            ensure!(is_done, "{said}");
            until("the old replica to be deleted", PROTECTED_TIMEOUT, async || {
                let files = files_of(cluster, replica, &first)?;
                ensure!(files.is_empty(), "{files:?}");
                Ok(())
            })
            .await?;
            let moved = nothing_is_lost(cluster, &client, &id, &journal).await?;
            ensure!(
                moved.pid == first.pid && primary_and_replica(cluster, &moved)?.1 != replica,
                "{moved:?}"
            );

            let (is_done, said) = typed(cluster, owner, "host prepare-shutdown --this-host --migrate-for 0s").await?;
            ensure!(is_done, "{said}");
            until_failed_over(cluster, replica, &moved, PROTECTED_TIMEOUT).await?;
            let said = journal.until_more_writes().await?;
            ensure!(said.lost == 0 && said.faults.is_empty(), "{said:?}");
            Ok(())
        });
    }

    #[test]
    fn an_older_replica_is_used_only_if_an_operator_accepts_the_loss() {
        with_a_witness(async |cluster, client| {
            let id = client.create_running(without_guest()).await?.id;
            let vm = until_protected(&client, &id).await?;
            let (owner, replica) = primary_and_replica(cluster, &vm)?;
            lose_replica(cluster, &client, &vm).await?;
            cluster.lab()[owner].power_cut()?;
            cluster.boot_host(replica)?;

            let recover = format!("vm recover db --from-replica {}", cluster.host_name(replica));
            until("the cost to be told", PROTECTED_TIMEOUT, async || {
                let (is_done, said) = typed(cluster, replica, &recover).await?;
                ensure!(!is_done && said.contains("would be lost"), "{said}");
                Ok(())
            })
            .await?;
            ensure!(client.get_vm(&id).await?.host == vm.host && cluster.qemus(replica).is_empty());
            let (is_done, said) = typed(cluster, replica, &format!("{recover} --accept-loss")).await?;
            ensure!(is_done, "{said}");
            until_failed_over(cluster, WITNESS, &vm, PROTECTED_TIMEOUT).await?;

            // What only the first host had is not overwritten.
            cluster.boot_host(owner)?;
            until_kept_aside(cluster, owner, &vm).await?;
            until_protected(&client, &id).await.map(drop)
        });
    }

    #[test]
    fn kept_disks_are_taken_from_the_host_that_has_the_newest_data() {
        with_a_witness(async |cluster, client| {
            let id = client.create_running(without_guest()).await?.id;
            let mut vm = until_protected(&client, &id).await?;
            for is_replica_away in [false, true] {
                let (owner, replica) = primary_and_replica(cluster, &vm)?;
                if is_replica_away {
                    lose_replica(cluster, &client, &vm).await?;
                }
                // Only the VM's host gets this write.
                let pattern = 1 + u8::from(is_replica_away);
                let io = |vm: &Vm, options: &str, verb: &str| {
                    let file = disk_file(cluster, owner, vm);
                    format!("soon qemu-io {options} -c '{verb} -P {pattern} 0 4k' {file:?}")
                };
                client.stop_vm(&vm.id, true).await?;
                if !is_replica_away {
                    run_script(cluster, owner, "soon says '^replicas +protected' plasmavmc vm get db").await?;
                }
                run_script(cluster, owner, &io(&vm, "", "write")).await?;
                let (is_done, said) = typed(cluster, owner, "vm delete db --force --yes --keep-disks").await?;
                ensure!(is_done, "{said}");
                ensure!(files_of(cluster, replica, &vm)?.is_empty() != is_replica_away);
                if is_replica_away {
                    cluster.boot_host(replica)?;
                    until("the host to be back", PROTECTED_TIMEOUT, async || {
                        let hosts = client.list_hosts().await?;
                        let alive = hosts.iter().filter(|host| host.state() == host::State::Alive);
                        ensure!(alive.count() == 2, "{hosts:?}");
                        Ok(())
                    })
                    .await?;
                }
                let mut heir = without_guest();
                heir.disks[0].kept_from = vm.id;
                heir.affinity.get_or_insert_default().prefer_hosts = vec![cluster.host_name(replica)];
                let id = client.create_running(heir).await?.id;
                vm = until_protected(&client, &id).await?;
                ensure!(vm.host == cluster.host_name(owner));
                run_script(cluster, owner, &io(&vm, "-rU", "read")).await?;
            }
            Ok(())
        });
    }

    #[test]
    fn if_all_copies_are_restored_from_backups_an_operator_chooses_one() {
        with_a_witness(async |cluster, client| {
            let id = client.create_running(without_guest()).await?.id;
            let vm = until_protected(&client, &id).await?;
            let (owner, replica) = primary_and_replica(cluster, &vm)?;
            for host in [owner, replica] {
                cluster.lab()[host].power_cut()?;
            }
            for host in [owner, replica] {
                // As in a backup from before the first stamp.
                std::fs::remove_file(cluster.local_pool(host).join(".plasmavmc/stamp"))?;
                cluster.boot_host(host)?;
            }
            let recover = format!("vm recover db --from-replica {}", cluster.host_name(replica));
            until("the backup to be offered", PROTECTED_TIMEOUT, async || {
                let (is_done, said) = typed(cluster, replica, &recover).await?;
                ensure!(!is_done && said.contains("dates from the backup"), "{said}");
                Ok(())
            })
            .await?;
            let (is_done, said) = typed(cluster, replica, &format!("{recover} --accept-loss")).await?;
            ensure!(is_done, "{said}");
            until_failed_over(cluster, WITNESS, &vm, PROTECTED_TIMEOUT).await?;
            until_kept_aside(cluster, owner, &vm).await?;
            until_protected(&client, &id).await.map(drop)
        });
    }

    #[test]
    fn a_replica_is_replaced_after_a_restore_and_follows_changes_of_the_disks() {
        with_a_witness(async |cluster, client| {
            let id = client.create_running(without_guest()).await?.id;
            let vm = until_protected(&client, &id).await?;
            let (owner, replica) = primary_and_replica(cluster, &vm)?;
            let backup = cluster.lab().directory().join("backup");
            copy_all(&cluster.local_pool(replica), &backup)?;
            // Each export raises the stamp of the pool, as each minute does.
            client.stop_vm(&id, true).await?;
            client.start_vm(&id).await?;
            until_protected(&client, &id).await?;

            lose_replica(cluster, &client, &vm).await?;
            copy_all(&backup, &cluster.local_pool(replica))?;
            cluster.boot_host(replica)?;
            until_kept_aside(cluster, replica, &vm).await?;
            let is_back = |seen: &Vm| is_protected(seen) && disk_file(cluster, replica, &vm).exists();
            client
                .until_vm(&id, "a new replica", PROTECTED_TIMEOUT, is_back)
                .await?;

            // From here on, the VM keeps its QEMU. Both copies grow.
            let pid = client.get_vm(&id).await?.pid;
            let (is_done, said) = typed(cluster, owner, "vm update db --size 16M").await?;
            ensure!(is_done && !said.contains("restart to apply"), "{said}");
            let is_grown = |host| {
                // The size in the header of a qcow2 file.
                let file = std::fs::read(disk_file(cluster, host, &vm));
                file.is_ok_and(|bytes| bytes.get(24..32) == Some(&(16_u64 << 20).to_be_bytes()[..]))
            };
            let has_grown = |seen: &Vm| is_grown(owner) && is_grown(replica) && is_protected(seen);
            client.until_vm(&id, "it to grow", PROTECTED_TIMEOUT, has_grown).await?;

            // A change that the replica cannot follow waits until it has one copy.
            let add = "vm update db --disk pool=default,size=8M";
            let (is_done, said) = typed(cluster, owner, "vm update db --set disks[0].cache=writethrough").await?;
            ensure!(!is_done && said.contains("set the replicas of VM"), "{said}");
            ensure!(typed(cluster, owner, "vm update db --ha auto --replicas 1").await?.0);
            let is_plain = |seen: &Vm| seen.replication.is_none() && seen.state() == State::Running;
            client
                .until_vm(&id, "it to have one copy", Duration::from_secs(60), is_plain)
                .await?;
            ensure!(!disk_file(cluster, replica, &vm).exists());
            for line in [add, "vm update db --replicas 2"] {
                let (is_done, said) = typed(cluster, owner, line).await?;
                ensure!(is_done && !said.contains("restart to apply"), "{line}: {said}");
            }
            ensure!(until_protected(&client, &id).await?.pid == pid);
            let files = files_of(cluster, replica, &vm)?;
            let disks = files
                .iter()
                .filter(|name| name.ends_with(&id) && !name.starts_with('.'));
            ensure!(disks.count() == 2, "{files:?}");
            Ok(())
        });
    }

    #[test]
    fn a_disk_that_its_guest_ejects_returns_with_its_data_and_its_replica() {
        with_a_witness(async |cluster, client| {
            let mut request = with_disk("db", "default")?;
            request.set_ha(HaPolicy::Auto);
            request.replicas = 2;
            let id = client.create_running(request).await?.id;
            let vm = until_protected(&client, &id).await?;
            let eject = r#"put db before
                for round in 1 2 3 4 5; do
                    guest db 'at=$(readlink -f /sys/block/vda/device/..); at=${at##*/}
                        slot=$(grep -l "^${at%.*}" /sys/bus/pci/slots/*/address); echo 0 >${slot%/*}/power'
                    if ((round == 5)); then
                        soon says 'keeps ejecting devices' plasmavmc vm get db
                        grep 'has ejected a device' <(plasmavmc vm migrate db 2>&1)
                    fi
                    has db before
                done
                put db after 1"#;
            run_script(cluster, WITNESS, &format!("{PUT}{eject}")).await?;
            let seen = client.get_vm(&id).await?;
            ensure!(is_protected(&seen) && seen.pid == vm.pid, "{seen:?}");
            cluster.lab()[primary_and_replica(cluster, &vm)?.0].power_cut()?;
            until_failed_over(cluster, WITNESS, &vm, PROTECTED_TIMEOUT).await?;
            let check = format!("{PUT}has db before; has db after 1");
            run_script(cluster, WITNESS, &check).await.map(drop)
        });
    }

    fn while_the_disk_of_a_replica_hangs(steps: &str) {
        with(NamespaceCluster::build_with_volatile_pools(3), async |cluster| {
            let client = cluster.client(0)?;
            let id = client.create_running(journal_guest("db")?).await?.id;
            let journal = Journal::follow(cluster, &id);
            let (_, replica) = primary_and_replica(cluster, &nothing_is_lost(cluster, &client, &id, &journal).await?)?;
            journal.until_more_writes().await?;
            journal.take_longest_pause();
            let hang = format!("trap 'fsfreeze -u $POOL' EXIT; fsfreeze -f $POOL; {steps}");
            run_script(cluster, replica, &hang).await?;
            journal.until_more_writes().await?;
            let pause = journal.take_longest_pause();
            println!("the guest stood still for {pause:.1?}");
            ensure!(pause < Duration::from_secs(5), "{pause:?}");
            nothing_is_lost(cluster, &client, &id, &journal).await.map(drop)
        });
    }

    #[test]
    fn a_guest_goes_on_while_the_disk_of_its_replica_hangs() {
        while_the_disk_of_a_replica_hangs(r#"soon bash -c "! plasmavmc vm get db | grep -E '^replicas +protected'""#);
    }

    #[test]
    fn disks_change_without_a_replica_whose_server_stays_down() {
        with_a_witness(async |cluster, client| {
            let id = client.create_running(without_guest()).await?.id;
            let (owner, replica) = primary_and_replica(cluster, &until_protected(&client, &id).await?)?;
            cluster.server(replica).ok_or(anyhow::anyhow!("no server"))?.kill();
            let steps = r#"plasmavmc vm update db --size 16M --disk pool=default,size=8M || (( $? == 6 ))
                is_done() { [[ $(plasmavmc vm get db) != *'will be retried'* ]]; }; soon is_done"#;
            run_script(cluster, owner, steps).await?;
            cluster.start_server(replica, &[])?;
            let vm = until_protected(&client, &id).await?;
            let header = std::fs::read(disk_file(cluster, replica, &vm))?;
            ensure!(header[24..32] == (16_u64 << 20).to_be_bytes());
            Ok(())
        });
    }

    /// A grow pauses the guest and flushes the replica, so nobody else can take that replica out meanwhile.
    #[test]
    fn a_change_of_disks_does_not_wait_for_a_replica_whose_disk_hangs() {
        while_the_disk_of_a_replica_hangs("plasmavmc vm update db --size 32M");
    }

    #[test]
    fn a_guest_goes_on_while_the_disk_of_its_replica_is_full() {
        let cluster = NamespaceCluster::build_with_disks(3, HostDiskKind::Limited { mib: 1024 }).unwrap();
        let outcome = cluster.run(async || {
            cluster.form_with_join_args(&["--witness"]).await?;
            let client = cluster.client(WITNESS)?;
            let id = client.create_running(journal_guest("db")?).await?.id;
            let journal = Journal::follow(&cluster, &id);
            let before = nothing_is_lost(&cluster, &client, &id, &journal).await?;
            let replica = &cluster.lab()[primary_and_replica(&cluster, &before)?.1];
            replica.fill_disk()?;
            // Its journal grows, and so needs more of the thin disk.
            let is_alone = |vm: &Vm| in_sync_hosts(vm).len() == 1;
            client
                .until_vm(&id, "the replica to leave", PROTECTED_TIMEOUT, is_alone)
                .await?;
            journal.until_more_writes().await?;
            replica.free_disk()?;
            let after = nothing_is_lost(&cluster, &client, &id, &journal).await?;
            ensure!(after.pid == before.pid, "{after:?}");
            Ok(())
        });
        outcome.unwrap();
    }
}
