//! A server that dies after every step, once each. `cargo xtask torture failpoints` does more.

use plasmavmc_tests::cluster::{Failpoints, PLACES_OF_GUESTS, run_failpoints, run_together};

#[tokio::test(flavor = "multi_thread")]
async fn a_server_may_die_at_any_step_of_a_vms_life() {
    check(quick(Vec::new(), places_of_guests())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_may_die_while_a_guest_is_asked_to_power_off() {
    check(quick(places_of_guests(), Vec::new())).await;
}

#[test]
fn a_server_may_die_inside_a_fence_a_failover_a_freeze_a_thaw_and_a_departure() {
    let places = run_together(&quick(Vec::new(), Vec::new())).unwrap();
    assert_eq!(places, 5);
}

fn quick(only: Vec<String>, except: Vec<String>) -> Failpoints {
    Failpoints {
        only,
        except,
        hits: 1,
        quick: true,
    }
}

fn places_of_guests() -> Vec<String> {
    PLACES_OF_GUESTS.map(str::to_owned).to_vec()
}

async fn check(options: Failpoints) {
    let report = run_failpoints(&options).await.unwrap();
    println!("{}", serde_json::to_string_pretty(&report).unwrap());
    assert_eq!(report.violations, [] as [String; 0]);
    assert_eq!(report.never_reached, [] as [String; 0]);
    assert!(report.is_success());
}
