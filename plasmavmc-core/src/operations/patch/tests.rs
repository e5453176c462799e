use plasmavmc_types::{GuestPatch, PatchProgress, RebootPolicy};

use super::*;

fn units(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(ToString::to_string).collect()
}

#[test]
fn what_a_guest_prints_is_understood() {
    let table = [
        ("packages=none\n", GuestInspection::default()),
        (
            "work=yes\n",
            GuestInspection {
                update_in_progress: true,
                ..GuestInspection::default()
            },
        ),
        (
            "blocked=apt-get is at work\n",
            GuestInspection {
                blocked: Some("apt-get is at work".to_owned()),
                ..GuestInspection::default()
            },
        ),
        (
            "failed=a.service\nroom=900 /\nroom=40 /boot\n\
             packages=apt\nupdates=7\nreboot=needed\nreboot=expected\nnew=1\n",
            GuestInspection {
                has_package_manager: true,
                updates: 7,
                reboot: RebootRequirement::Needed,
                free_space: vec![(900, "/".to_owned()), (40, "/boot".to_owned())],
                failed_units: units(&["a.service"]),
                ..GuestInspection::default()
            },
        ),
    ];
    for (output, expected) in table {
        assert_eq!(parse_inspection(output), expected, "{output}");
    }
}

#[test]
fn work_that_left_no_result_was_interrupted() {
    let check = |output, expected: &str| {
        let said = match parse_status(output) {
            PatchStatus::Running => "goes on".to_owned(),
            PatchStatus::Done => "done".to_owned(),
            PatchStatus::Failed(why) => why,
        };
        assert!(said.contains(expected), "{output}: {said}");
    };
    check("result=none\n", "goes on");
    check("result=0\nsaid=Processing triggers\n", "done");
    check(
        "result=100\nsaid=\nsaid=E: no such host\n",
        "exit status 100: E: no such host",
    );
    check("result=lost\n", "interrupted");
    check("", "interrupted");
}

#[test]
fn an_update_needs_room_where_packages_and_kernels_go() {
    for (mb, place, is_enough) in [
        (499, "/", false),
        (500, "/", true),
        (149, "/boot", false),
        (150, "/boot", true),
    ] {
        let seen = GuestInspection {
            free_space: vec![(10_000, "/var".to_owned()), (mb, place.to_owned())],
            ..GuestInspection::default()
        };
        assert_eq!(check_free_space(&seen).is_none(), is_enough, "{mb} {place}");
    }
}

#[test]
fn a_guest_is_rebooted_only_if_that_is_needed_or_wanted() {
    use RebootPolicy::{Always, IfNeeded, Never};
    for (when, reboot, has_updated, expected) in [
        (IfNeeded, RebootRequirement::No, true, false),
        (IfNeeded, RebootRequirement::Expected, true, false),
        (IfNeeded, RebootRequirement::Needed, false, true),
        (Never, RebootRequirement::Needed, true, false),
        (Always, RebootRequirement::No, true, true),
        // Running the command again must not reboot the guest again.
        (Always, RebootRequirement::No, false, false),
    ] {
        let seen = GuestInspection {
            reboot,
            ..GuestInspection::default()
        };
        assert_eq!(should_reboot(when, &seen, has_updated), expected, "{when:?} {reboot:?}");
    }
}

#[test]
fn the_phases_follow_from_the_inspections() {
    let run = |is_dry_run, outputs: &[&str]| {
        let mut patch = GuestPatch {
            vm: crate::samples::vm_id(1),
            is_dry_run,
            reboot: RebootPolicy::IfNeeded,
            snapshot: None,
            progress: PatchProgress::default(),
        };
        let mut phases = Vec::new();
        for output in outputs {
            patch.progress = progress_after_phase(&patch, &parse_inspection(output), "boot")?;
            phases.push(patch.progress.phase);
        }
        Ok::<_, String>(format!("{phases:?}"))
    };
    for (is_dry_run, outputs, expected) in [
        (false, &["updates=0"][..], "[Done]"),
        (true, &["updates=3\nreboot=needed"], "[Done]"),
        (
            false,
            &["updates=3", "reboot=needed", "reboot=needed"],
            "[Install, Reboot, Done]",
        ),
        (false, &["reboot=needed", ""], "[Reboot, Done]"),
        (false, &["updates=3\nfailed=old", "failed=old"], "[Install, Done]"),
        (
            false,
            &["updates=3\nfailed=old", "reboot=needed", "failed=old\nfailed=new"],
            "since the update: new",
        ),
        (false, &["updates=3", "updates=3"], "no updates were installed"),
        (false, &["updates=3\nroom=10 /"], "only 10 MiB"),
    ] {
        let found = run(is_dry_run, outputs).unwrap_or_else(|problem| problem);
        assert!(found.contains(expected), "{outputs:?}: {found}");
    }
}
