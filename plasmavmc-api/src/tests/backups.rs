//! Backup targets and plans, without a repository.

use plasmavmc_core::backups::restored;
use plasmavmc_core::view::ClusterView;
use plasmavmc_store::{Entry, Transaction, samples};
use plasmavmc_types::{Backup, BackupManifest, BackupTarget, DiskTask, Repository, UserName};

use super::networks::{plugged, private};
use super::*;
use crate::backups::restore::VmRestore;
use crate::backups::{plans, settings, targets};
use crate::networks::create as create_network;

fn with_target() -> ClusterView {
    let target = BackupTarget {
        repository: Repository {
            url: "/mnt/nas".to_owned(),
            key: String::new(),
            credentials: [].into(),
        },
        is_append_only: false,
        is_key_confirmed: true,
        pruned_at_ms: 0,
        checked_at_ms: None,
        ..BackupTarget::default()
    };
    let mut view = ClusterView::default();
    view.put(Entry::BackupTarget(samples::short_name("nas"), target), 1);
    view
}

/// A request that names these fields of the plan `often`.
fn plan_change(fields: &[&str], edit: impl FnOnce(&mut api::BackupPlan)) -> api::SetBackupPlanRequest {
    let mut plan = api::BackupPlan {
        name: "often".to_owned(),
        every_s: 60,
        keep_last: 1,
        ..Default::default()
    };
    edit(&mut plan);
    let paths = fields.iter().map(ToString::to_string).collect();
    api::SetBackupPlanRequest {
        plan: Some(plan),
        update_mask: Some(prost_types::FieldMask { paths }),
        expire_backups: false,
    }
}

fn set_plan(view: &mut ClusterView, request: &api::SetBackupPlanRequest) -> api::SetBackupPlanResponse {
    let (write, response) = plans::decide(view, request, None).unwrap();
    let revision = view.revision + 10;
    assert!(write.apply_to(view, revision));
    response
}

#[test]
fn a_plan_runs_at_most_once_a_minute() {
    let request = plan_change(&[], |plan| plan.every_s = 59);
    check_fields(plans::decide(&with_target(), &request, None), &["every_s"]);
    set_plan(&mut with_target(), &plan_change(&[], |_| ()));
}

#[test]
fn a_change_of_a_plan_keeps_what_it_does_not_name() {
    let mut view = with_target();
    let first = plan_change(&["at_s"], |plan| {
        plan.at_s = 12_600;
        plan.keep_daily = 14;
        plan.labels = [("env".to_owned(), "prod".to_owned())].into();
    });
    let first = set_plan(&mut view, &first);
    assert!(first.warning.contains("matches no VM"), "{first:?}");
    let mut expected = first.plan.unwrap();
    assert_eq!(expected.keep_daily, 14);

    // The VM that the plan names was deleted.
    let stored = view.backup_plans.values_mut().next().unwrap();
    stored.value.vms = vec!["gone".parse().unwrap()];
    expected.vms = vec!["gone".to_owned()];
    expected.keep_weekly = 5;
    let weekly = plan_change(&["keep_weekly"], |plan| plan.keep_weekly = 5);
    assert_eq!(set_plan(&mut view, &weekly).plan.unwrap(), expected);

    expected.vms.clear();
    expected.labels.clear();
    let all_vms = plan_change(&["vms", "labels"], |_| ());
    assert_eq!(set_plan(&mut view, &all_vms).plan.unwrap(), expected);
}

#[test]
fn a_shorter_retention_says_what_it_costs_and_needs_consent() {
    let mut view = with_target();
    view.put(samples::vm_record(1).into(), 1);
    set_plan(&mut view, &plan_change(&[], |plan| plan.keep_daily = 14));
    let of_day = |(day, plan): (u64, &str)| Backup {
        id: day.to_string(),
        sequence: day,
        vm: samples::vm_id(1),
        name: String::new(),
        plan: plan.to_owned(),
        consistency: String::new(),
        // In July, far from any change of the clocks.
        created_at_ms: (20_270 + day) * 86_400_000,
        data_bytes: 0,
        added_bytes: 0,
        author: None,
        claim: None,
        received_at_ms: None,
    };
    let backups: Vec<Backup> = (0..10)
        .flat_map(|day| [(day, "often"), (day, "")])
        .map(of_day)
        .collect();
    let decide = |keep_daily, expire_backups, listed| {
        let request = api::SetBackupPlanRequest {
            expire_backups,
            ..plan_change(&["keep_daily"], |plan| plan.keep_daily = keep_daily)
        };
        plans::decide(&view, &request, Some(&(samples::short_name("nas"), listed)))
    };
    let code = Code::FailedPrecondition;
    let reason = "WOULD_EXPIRE_BACKUPS";
    check(
        decide(7, false, Ok(backups.clone())),
        code,
        reason,
        "deletes 4 of its backups",
    );
    // All ten would stay now, but the next backup takes the place of one.
    check(
        decide(10, false, Ok(backups.clone())),
        code,
        reason,
        "deletes 1 of its backups",
    );
    check(
        decide(7, false, Err("no answer".to_owned())),
        code,
        reason,
        "cannot be counted",
    );
    assert!(decide(7, true, Ok(backups.clone())).is_ok());
    assert!(decide(11, false, Ok(backups)).is_ok());
    assert!(decide(15, false, Err("no answer".to_owned())).is_ok());
}

#[test]
fn a_target_is_not_in_a_system_directory() {
    for url in ["/", "/etc/cron.d", "//usr/./lib", "/mnt/../etc"] {
        check_fields(targets::check_directory(url), &["url"]);
    }
    for url in ["/mnt/nas", "/etcetera", "sftp:nas:/etc/../vms"] {
        targets::check_directory(url).unwrap();
    }
}

/// A cluster with the network `inner`, and maybe a VM in it.
async fn with_network(encrypted: bool, vm: Option<&str>) -> SimulatedCluster {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let network = api::Network {
        encrypted,
        ..private("inner", "10.9.0.0/24")
    };
    create_network(&cluster.backend, network).await.unwrap();
    if let Some(vm) = vm {
        let request = plugged(vm, "inner", "");
        create::create(&cluster.backend, request, patient()).await.unwrap();
    }
    cluster
}

#[tokio::test(start_paused = true)]
async fn the_vms_of_an_encrypted_network_are_not_restored_into_a_plain_one() {
    let old = with_network(true, Some("db")).await;
    let saved: Vec<Entry> = old.cache.read(|view| {
        let networks = view.networks.values().map(|network| Entry::from(network.value.clone()));
        networks.chain(view.vm_records().cloned().map(Entry::from)).collect()
    });

    let mut in_use = with_network(false, Some("web")).await.cache.read(ClusterView::clone);
    let refused = settings::draft_entries(&mut in_use, &saved, false);
    check(refused, Code::FailedPrecondition, "NETWORK_NOT_ENCRYPTED", "VM db");
    assert_eq!(in_use.vms.len(), 1);

    let mut unused = with_network(false, None).await.cache.read(ClusterView::clone);
    let notes = settings::draft_entries(&mut unused, &saved, false).unwrap();
    assert_eq!(notes, ["restores network inner"]);
    assert_eq!(unused.vms.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_restore_of_settings_says_which_disk_it_leaves_out() {
    use plasmavmc_types::{Disk, DiskLocation, VmRecord, VmRecordFields};

    let old = with_network(false, Some("db")).await.cache.read(ClusterView::clone);
    let record = old.vm_records().next().unwrap();
    let device = DiskLocation::File {
        path: "/dev/sdb".into(),
    };
    let disk = Disk::new("data".parse().unwrap(), device, 8);
    let spec = record.spec().edit(|fields| fields.disks = vec![disk]).unwrap();
    let saved = VmRecord::from_fields(VmRecordFields::new(record.id(), record.number(), spec)).unwrap();
    let mut new = with_network(false, None).await.cache.read(ClusterView::clone);
    let notes = settings::draft_entries(&mut new, &[saved.into()], false).unwrap();
    assert!(
        notes[0].starts_with("restores VM db: disk data is left out"),
        "{notes:?}"
    );
    assert!(new.vm_records().next().unwrap().spec().disks.is_empty());
}

fn backup_of_db(old: &ClusterView) -> BackupManifest {
    let record = old.vm_records().next().unwrap();
    let (id, spec) = (record.id(), record.spec());
    BackupManifest {
        backup: Backup {
            id: "1a2b3c4d".to_owned(),
            vm: id,
            name: "db".to_owned(),
            plan: String::new(),
            consistency: String::new(),
            created_at_ms: 0,
            sequence: 0,
            data_bytes: 0,
            added_bytes: 0,
            author: None,
            claim: None,
            received_at_ms: None,
        },
        sizes: [].into(),
        files: settings::metadata_files(old, id, spec).unwrap().into(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_of_a_higher_feature_level_is_refused_with_the_remedy() {
    let view = with_network(false, Some("db")).await.cache.read(ClusterView::clone);
    let mut saved = backup_of_db(&view);
    settings::check_feature_level(&view, &saved).unwrap();
    let newer = br#"{"/cluster/config": {"feature_level": 99}}"#;
    saved.files.insert("cluster.json".to_owned(), newer.to_vec());
    let refusal = settings::check_feature_level(&view, &saved).unwrap_err().to_string();
    assert!(
        refusal.contains("needs feature level 99") && refusal.contains("upgrade"),
        "{refusal}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_vm_whose_network_is_no_longer_encrypted_is_restored_only_stopped_and_with_a_note() {
    let old = with_network(true, Some("db")).await.cache.read(|view| view.clone());
    let record = old.vm_records().next().unwrap();
    let (id, spec) = (record.id(), record.spec());
    let saved = backup_of_db(&old);
    let encrypted = with_network(true, None).await.cache.read(|view| view.clone());
    let plain = with_network(false, None).await.cache.read(|view| view.clone());
    // The VM that a restore succeeds is found in the old cluster.
    let restore = |view: &ClusterView, work: DiskTask| {
        VmRestore::new(&old, (id, &spec.name), &work, id).build_vm_record(view, &saved)
    };
    let warns = |view: &ClusterView, work: DiskTask| {
        let (_, notes) = restore(view, work).unwrap();
        notes.iter().any(|note| note.contains("network inner is encrypted"))
    };
    let recreate = |start, succeeds| DiskTask::Recreate {
        target: samples::short_name("nas"),
        backup: saved.backup.id.clone(),
        start,
        succeeds,
        is_live: false,
        drops_affinity: false,
    };

    assert!(!warns(&encrypted, recreate(true, false)));
    assert!(warns(&plain, recreate(false, false)));
    let refused = restore(&plain, recreate(true, false));
    check(refused, Code::FailedPrecondition, "NETWORK_NOT_ENCRYPTED", "VM db");

    // Neither of these gets the cards of the backup.
    let (target, backup) = (samples::short_name("nas"), saved.backup.id.clone());
    assert!(!warns(
        &plain,
        DiskTask::Open {
            target,
            backup,
            rehearsal: None
        }
    ));
    assert!(!warns(&plain, recreate(true, true)));
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_network_matters_only_to_a_vm_that_would_use_a_plain_one_of_its_name() {
    let old = with_network(true, Some("db")).await.cache.read(|view| view.clone());
    let encrypted = with_network(true, None).await.cache.read(|view| view.clone());
    let plain = with_network(false, None).await.cache.read(|view| view.clone());
    let record = old.vm_records().next().unwrap();
    let (id, name) = (record.id(), &record.spec().name);
    let restore = |unreadable: &str, view: &ClusterView, start: bool| {
        let mut saved = backup_of_db(&old);
        let text = format!(r#"{{"/networks/{unreadable}": 7}}"#);
        saved.files.insert("cluster.json".to_owned(), text.into_bytes());
        let work = DiskTask::Recreate {
            target: samples::short_name("nas"),
            backup: saved.backup.id.clone(),
            start,
            succeeds: false,
            is_live: false,
            drops_affinity: false,
        };
        VmRestore::new(view, (id, name), &work, id).build_vm_record(view, &saved)
    };
    restore("other", &plain, true).unwrap();
    restore("inner", &encrypted, true).unwrap();
    let (_, notes) = restore("inner", &plain, false).unwrap();
    assert!(
        notes.iter().any(|note| note.contains("inner is unreadable")),
        "{notes:?}"
    );
    let refused = restore("inner", &plain, true);
    check(refused, Code::FailedPrecondition, "NETWORK_NOT_ENCRYPTED", "VM db");
}

#[tokio::test(start_paused = true)]
async fn users_are_restored_only_on_request_or_into_an_unused_cluster() {
    let user = |name: &str| Entry::User(UserName::new(name).unwrap(), samples::user());
    let saved = [user("mallory")];
    for (has_user, has_vm, with_users, is_restored) in [
        (false, false, false, true),
        (true, false, false, false),
        (false, true, false, false),
        (true, true, true, true),
    ] {
        let cluster = SimulatedCluster::with_hosts(1).await;
        if has_user {
            cluster.commit_txn(Transaction::new().create(user("ann"))).await;
        }
        if has_vm {
            made(&cluster, "web").await;
        }
        cluster.backend.catch_up().await.unwrap();
        let mut draft = cluster.cache.read(ClusterView::clone);
        let with_users = restored::restores_users(&draft, with_users);
        let notes = settings::draft_entries(&mut draft, &saved, with_users).unwrap();
        let exists = draft.get(&saved[0].key()).is_some();
        assert_eq!(exists, is_restored, "{notes:?}");
        assert_eq!(notes[0].starts_with("skipped user mallory"), !is_restored, "{notes:?}");
    }
}
