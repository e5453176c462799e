//! The trial guest on the real QEMU, and what the host's own KVM is worth.

use std::path::Path;
use std::time::{Duration, Instant};

use plasmavmc_kvm::accel::{
    AccelError, AccelSetting, Accelerator, KvmProbeOutcome, ProbeTarget, TRIAL_TIMEOUT, TrialError, detect_features,
    probe, run_trial,
};

const QEMU: &str = "qemu-system-x86_64";
/// Above the deadline: starting and collecting a process on a loaded machine.
const SLACK: Duration = Duration::from_secs(1);

fn question<'a>(machine: &'a str, cpu: &'a str) -> ProbeTarget<'a> {
    ProbeTarget {
        program: Path::new(QEMU),
        machine,
        cpu,
    }
}

#[tokio::test]
async fn the_trial_guest_comes_through_on_every_board_and_cpu_without_kvm() {
    for machine in ["q35", "pc"] {
        for cpu in ["max", "qemu64"] {
            let outcome = run_trial(Accelerator::Tcg, question(machine, cpu)).await.unwrap();
            assert_eq!(outcome, KvmProbeOutcome::Ran, "{machine} {cpu}");
        }
    }
}

#[tokio::test]
async fn a_cpu_without_64_bit_mode_does_not_pass() {
    let outcome = run_trial(Accelerator::Tcg, question("pc", "qemu32")).await.unwrap();
    assert_eq!(outcome, KvmProbeOutcome::Reset);
}

#[tokio::test]
async fn auto_ends_in_time_with_a_reason_and_remembers_it() {
    let directory = tempfile::tempdir().unwrap();
    let memory = directory.path().join("accel.json");
    let begun = Instant::now();
    let first = probe(AccelSetting::Auto, question("q35", "max"), &memory)
        .await
        .unwrap();
    assert!(begun.elapsed() < TRIAL_TIMEOUT + SLACK, "{:?}", begun.elapsed());
    assert!(!first.is_cached);
    println!("{} after {:?}: {}", first.accelerator, first.duration, first.reason);
    assert!(
        first.reason.contains("KVM") || first.reason.contains("/dev/kvm"),
        "{}",
        first.reason
    );

    let second = probe(AccelSetting::Auto, question("q35", "max"), &memory)
        .await
        .unwrap();
    assert_eq!((second.accelerator, &second.reason), (first.accelerator, &first.reason));
    if memory.exists() {
        assert!(second.is_cached);
        assert!(second.duration < Duration::from_millis(100), "{:?}", second.duration);
    }
}

#[tokio::test]
async fn insisting_on_kvm_agrees_with_auto() {
    let directory = tempfile::tempdir().unwrap();
    let memory = directory.path().join("accel.json");
    let auto = probe(AccelSetting::Auto, question("q35", "max"), &memory)
        .await
        .unwrap();
    match probe(AccelSetting::Kvm, question("q35", "max"), &memory).await {
        Ok(verdict) => assert_eq!(verdict.accelerator, auto.accelerator),
        Err(AccelError::Refused(refusal)) => {
            assert_eq!(auto.accelerator, Accelerator::Tcg);
            assert!(refusal.to_string().contains("accel = kvm"), "{refusal}");
        }
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test]
async fn what_qemu_refuses_is_told_in_its_own_words() {
    let outcome = run_trial(Accelerator::Tcg, question("q35", "no-such-cpu"))
        .await
        .unwrap();
    assert!(
        matches!(&outcome, KvmProbeOutcome::QemuEnded { how, said } if how == "status 1" && said.contains("no-such-cpu")),
        "{outcome:?}"
    );
}

#[tokio::test]
async fn tcg_is_given_without_starting_anything() {
    let nowhere = ProbeTarget {
        program: Path::new("/nonexistent/qemu"),
        ..question("q35", "max")
    };
    let verdict = probe(AccelSetting::Tcg, nowhere, Path::new("/nonexistent/accel.json"))
        .await
        .unwrap();
    assert_eq!(verdict.accelerator, Accelerator::Tcg);
    let missing = run_trial(Accelerator::Tcg, nowhere).await;
    assert!(matches!(missing, Err(TrialError::Start { .. })), "{missing:?}");
}

#[tokio::test]
async fn the_start_of_qemu_does_not_count_against_the_guest() {
    use std::os::unix::fs::PermissionsExt;
    let directory = tempfile::tempdir().unwrap();
    let (slow, usual) = (directory.path().join("qemu"), question("q35", "max"));
    let script = format!(
        "#!/bin/sh\nsleep {}\nexec {} \"$@\"\n",
        TRIAL_TIMEOUT.as_secs() + 1,
        usual.program.display()
    );
    std::fs::write(&slow, script).unwrap();
    std::fs::set_permissions(&slow, std::fs::Permissions::from_mode(0o755)).unwrap();
    let outcome = run_trial(
        Accelerator::Tcg,
        ProbeTarget {
            program: &slow,
            ..usual
        },
    )
    .await;
    assert_eq!(outcome.unwrap(), KvmProbeOutcome::Ran);
}

#[tokio::test]
async fn a_qemu_that_is_only_probed_ends_with_its_server() {
    use std::os::unix::fs::PermissionsExt;
    let directory = tempfile::tempdir().unwrap();
    let [program, dump, cache] = ["qemu", "dump", "cache"].map(|name| directory.path().join(name));
    std::fs::write(&program, format!("#!/bin/sh\nexec setpriv --dump >{dump:?}\n")).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let check = || {
        let said = std::fs::read_to_string(&dump).unwrap();
        assert!(said.contains("Parent death signal: KILL"), "{said}");
        std::fs::remove_file(&dump).unwrap();
    };
    let mut target = question("q35", "max");
    target.program = &program;
    run_trial(Accelerator::Tcg, target).await.unwrap();
    check();
    detect_features(&program, Accelerator::Tcg, &cache).await.unwrap_err();
    check();
}

#[tokio::test]
async fn a_host_where_kvm_has_worked_never_emulates_unasked() {
    let directory = tempfile::tempdir().unwrap();
    let memory = directory.path().join("accel.json");
    std::fs::write(memory.with_extension("kvm-has-worked"), "").unwrap();
    // No accelerator passes with this CPU.
    let failed = probe(AccelSetting::Auto, question("pc", "qemu32"), &memory).await;
    assert!(matches!(failed, Err(AccelError::KvmStoppedWorking(_))), "{failed:?}");
}
