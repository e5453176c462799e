//! Samples of what is stored about snapshots and backups.

use plasmavmc_types::{
    BackupFailure, BackupPlan, BackupState, BackupTarget, BootTestedBackup, Consistency, LastBackup, OperationId,
    Repository, RestorePoints, Retention, ShortName, Snapshot, Volume,
};

pub fn short_name(text: &str) -> ShortName {
    ShortName::new(text).unwrap()
}

pub fn restore_points() -> RestorePoints {
    let operation = OperationId::from_uuid(uuid::Uuid::from_u128(5));
    let snapshot = Snapshot {
        name: short_name("before"),
        description: "d".to_owned(),
        operation,
        created_at_ms: 1,
        consistency: Consistency::Frozen,
        volumes: vec![Volume {
            pool: "default".parse().unwrap(),
            volume: short_name("root"),
        }],
        on_replicas: true,
        hosts: [].into(),
    };
    let (id, created_at_ms) = ("ab".to_owned(), 2);
    let state = BackupState {
        last: Some(LastBackup {
            id: id.clone(),
            created_at_ms,
            operation,
            volumes: [("root".to_owned(), snapshot.volumes[0].clone())].into(),
        }),
        failure: Some(BackupFailure {
            at_ms: 3,
            text: "full".to_owned(),
        }),
        booted: Some(BootTestedBackup {
            id,
            created_at_ms,
            tested_at_ms: 4,
            has_only_started: false,
        }),
        test_failure: None,
        cancelled_at_ms: None,
        test_cancelled_at_ms: None,
        is_owned: false,
        planned_at_ms: [].into(),
    };
    RestorePoints {
        lineage: Default::default(),
        transfer: None,
        arrived_at_ms: None,
        snapshots: vec![snapshot],
        backups: [(short_name("nas"), state)].into(),
        sealing: None,
        replacing: Some(operation),
        stopped_by: Some(operation),
        replaced: None,
        rolled_back_by: None,
        former_ids: Vec::new(),
        merge_problems: [].into(),
        merge_backlogs: [].into(),
        disk_copy: None,
        disk_move: None,
        resync: None,
        live_restore: None,
        scrub_request: None,
        scrub_progress: [].into(),
        scrubs: [].into(),
        checkpoints: [].into(),
        replica_seals: [].into(),
    }
}

pub fn backup_target() -> BackupTarget {
    BackupTarget {
        repository: Repository {
            url: "/mnt".to_owned(),
            key: "k".to_owned(),
            credentials: [("region".to_owned(), "eu".to_owned())].into(),
        },
        is_append_only: true,
        is_key_confirmed: false,
        pruned_at_ms: 1,
        checked_at_ms: None,
        failure: Some(plasmavmc_types::MaintenanceFailure {
            was_pruning: true,
            text: "p".to_owned(),
        }),
        faults: [plasmavmc_types::RepositoryFault::Junk("keys/a".to_owned())]
            .into_iter()
            .collect(),
        ..BackupTarget::default()
    }
}

pub fn backup_plan() -> BackupPlan {
    BackupPlan {
        target: short_name("nas"),
        vms: vec!["web".parse().unwrap()],
        labels: [("env".parse().unwrap(), "prod".parse().unwrap())].into(),
        every_s: 60.try_into().unwrap(),
        at_s: 2,
        vm_ids: [].into(),
        renamed_ids: Vec::new(),
        time_zone: None,
        created_at_ms: None,
        keep: Retention {
            last: 1,
            hourly: 6,
            daily: 2,
            weekly: 3,
            monthly: 4,
            yearly: 5,
        },
        test_every_s: None,
        parallel: 2.try_into().unwrap(),
    }
}
