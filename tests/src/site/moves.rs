//! VMs change sites, in fires and in hand-overs. Their guests tell what they have flushed, and what they find.

use std::cell::RefCell;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Options, Sites, TIMEOUT, number};
use crate::bench::failover::wall_ms;
use crate::lab::cluster::{is_finished, until};
use crate::walk::console::Consoles;
use crate::walk::ledger::{Event, Ledger, Line};

const INTERVAL_S: u64 = 15;
const READ_INTERVAL: Duration = Duration::from_millis(20);

/// All lines of the guests of one VM, on both sites, each with the time at which it was read.
struct Guest {
    id: String,
    lines: RefCell<Vec<(u64, Line)>>,
}

impl Guest {
    async fn create(sites: &Sites<'_>, flags: &str) -> Result<Self> {
        let id = sites.at_home(&format!("tiny {flags}")).await?.trim().to_owned();
        Ok(Self {
            id,
            lines: RefCell::default(),
        })
    }

    async fn first_line_after(&self, at_ms: u64, is_meant: fn(&Event) -> bool) -> Result<(u64, Line)> {
        let find = || {
            self.lines
                .borrow()
                .iter()
                .find(|(ms, line)| *ms > at_ms && is_meant(&line.event))
                .cloned()
        };
        until("a line of a guest", TIMEOUT, async || find().ok_or("none yet")).await
    }

    async fn until_it_writes(&self) -> Result<()> {
        self.first_line_after(wall_ms(), |it| matches!(it, Event::Acked(_)))
            .await
            .map(drop)
    }

    /// Checks what the guest has found after a fire, and returns how much it has lost, in milliseconds.
    async fn judge_fire(&self, promised_ms: u64, fire_ms: u64) -> Result<u64> {
        let (_, found) = self.first_line_after(fire_ms, |it| *it == Event::Boot).await?;
        let lines = self.lines.borrow();
        let trouble = lines.iter().find(|(_, line)| matches!(line.event, Event::Trouble(_)));
        ensure!(trouble.is_none(), "{trouble:?}");
        // One more write may have reached each disk.
        let is_state = |line: &Line| {
            line.disks.len() == 2
                && line.disks.iter().all(|(disk, had)| {
                    found
                        .disks
                        .get(disk)
                        .is_some_and(|it| it == had || it.run == line.run && it.number == had.number + 1)
                })
        };
        let before = || lines.iter().filter(|(ms, _)| *ms <= fire_ms);
        let (had_ms, had) = before()
            .rfind(|(_, line)| is_state(line))
            .with_context(|| format!("no guest had this state: {found}"))?;
        let is_lost = |line: &Line| line.run == had.run && line.disks["a"].number > found.disks["a"].number;
        let lost = before().find(|(ms, line)| *ms <= promised_ms && is_lost(line));
        ensure!(lost.is_none(), "the status has promised {lost:?}, but {found}");
        Ok(fire_ms - had_ms)
    }
}

async fn listen(sites: &Sites<'_>, guests: &[Guest]) -> Infallible {
    let consoles = Consoles::new(
        (0..=sites.far)
            .map(|host| sites.cluster.dir_from_outside(host).join("run/vms"))
            .collect(),
    );
    loop {
        for guest in guests {
            let lines = consoles.take(&guest.id);
            guest
                .lines
                .borrow_mut()
                .extend(lines.into_iter().map(|line| (wall_ms(), line)));
        }
        sleep(READ_INTERVAL).await;
    }
}

async fn listening<T>(sites: &Sites<'_>, guests: &[Guest], work: impl Future<Output = T>) -> T {
    tokio::select! {
        never = listen(sites, guests) => match never {},
        done = work => done,
    }
}

pub async fn fires(sites: &Sites<'_>, options: &Options) -> Result<Value> {
    let guests = [
        Guest::create(sites, "db").await?,
        Guest::create(sites, "web --depends-on db --apart-from db").await?,
    ];
    sites.back_up_every(INTERVAL_S).await?;
    sites.add_far_target().await?;
    let (mut random, mut all) = (StdRng::seed_from_u64(options.seed), Vec::new());
    listening(sites, &guests, async {
        for round in 1..=options.rounds {
            let figures = fire(sites, &guests, random.random_range(0..INTERVAL_S * 1000)).await?;
            eprintln!("fire {round}: loss, round of backups, take-over, running twice: {figures:?} ms");
            all.push(figures);
        }
        anyhow::Ok(())
    })
    .await?;
    let worst_s = |index: usize| all.iter().map(|it| it[index]).max().unwrap_or(0) as f64 / 1000.0;
    Ok(json!({
        "fires": all.len(),
        "interval_s": INTERVAL_S,
        "worst_loss_s": worst_s(0),
        "longest_round_s": worst_s(1),
        "losses_beyond_promise": all.iter().filter(|[loss, round, ..]| *loss > INTERVAL_S * 1000 + round).count(),
        "longest_take_over_s": worst_s(2),
        "longest_overlap_s": worst_s(3),
    }))
}

/// Returns the loss, and how long a round of backups, the take-over, and the old site's guests after its return took.
async fn fire(sites: &Sites<'_>, guests: &[Guest], delay_ms: u64) -> Result<[u64; 4]> {
    for guest in guests {
        guest.until_it_writes().await?;
    }
    let (cluster, begun_ms) = (sites.cluster, wall_ms());
    until("a backup of each VM", TIMEOUT, async || {
        let states = sites.list("backup status").await?;
        ensure!(
            states.iter().all(|it| number(&it["last_at_ms"]) > begun_ms),
            "{states:?}"
        );
        Ok(())
    })
    .await?;
    sleep(Duration::from_millis(delay_ms)).await;
    let (jobs, states) = (sites.list("op list --all").await?, sites.list("backup status").await?);
    let fire_ms = wall_ms();
    (0..sites.far).try_for_each(|host| cluster.lab()[host].power_cut())?;
    // The VMs are on different hosts, whose schedulers look once a second.
    let backups = jobs.iter().filter(|it| it["kind"] == "backup");
    let round_ms = backups
        .map(|it| number(&it["updated_at_ms"]) - number(&it["created_at_ms"]) + 1000)
        .max();

    sites
        .far_away("plasmavmc backup take-over --cluster-is-dead; fingerprint >before")
        .await?;
    let (take_over_ms, mut loss_ms) = (wall_ms() - fire_ms, 0);
    for (guest, state) in guests.iter().zip(&states) {
        loss_ms = loss_ms.max(guest.judge_fire(number(&state["last_at_ms"]), fire_ms).await?);
    }

    let return_ms = wall_ms();
    (0..sites.far).try_for_each(|host| cluster.boot_host(host))?;
    cluster.until_formed(0, sites.far).await?;
    sites
        .at_home(
            "for vm in db web; do soon says \"VM $vm was taken over.*does not run here\" plasmavmc cluster status; done
         [[ -z $(comm -23 <(grep snapshots/ before | grep -v tmp) <(fingerprint)) ]]",
        )
        .await?;
    sites
        .far_away("for vm in web db; do plasmavmc vm delete $vm --force; done")
        .await?;
    let overlap_ms = |guest: &Guest| {
        let lines = guest.lines.borrow();
        let (boot_ms, boot) = lines
            .iter()
            .find(|(ms, line)| *ms > return_ms && line.event == Event::Boot)?;
        Some(lines.iter().rfind(|(_, line)| line.run == boot.run)?.0 - boot_ms)
    };
    let overlap_ms = guests.iter().filter_map(overlap_ms).max().unwrap_or(0);
    sites.at_home("plasmavmc backup reclaim --all --force").await?;
    Ok([
        loss_ms,
        round_ms.context("no backup is listed")?,
        take_over_ms,
        overlap_ms,
    ])
}

pub async fn hand_overs(sites: &Sites<'_>, options: &Options) -> Result<Value> {
    let guests = [Guest::create(sites, "db").await?];
    sites.back_up_every(INTERVAL_S).await?;
    sites.add_far_target().await?;
    let (mut random, mut kills) = (StdRng::seed_from_u64(options.seed), 0);
    listening(sites, &guests, async {
        for round in 0..options.rounds {
            let (from, to) = if round % 2 == 0 { (0, sites.far) } else { (sites.far, 0) };
            guests[0].until_it_writes().await?;
            sites.on(from, "soon is_copied db").await?;
            for (host, command) in [(from, "hand-over db"), (to, "take-over db --discard-undo")] {
                kills += u32::from(with_a_killed_server(sites, host, command, &mut random).await?);
            }
            sites
                .on(from, "refuses 'was handed over' plasmavmc vm start db")
                .await?;
        }
        guests[0].until_it_writes().await
    })
    .await?;
    let mut ledger = Ledger::default();
    ["a", "b"].into_iter().for_each(|disk| ledger.add_disk(disk));
    let lines = guests[0].lines.take().into_iter().map(|(_, line)| line).collect();
    ledger.observe(lines).map_err(|violation| anyhow!("{violation:?}"))?;
    Ok(json!({ "hand_overs": options.rounds, "kills": kills, "boots": ledger.boots, "acked": ledger.acked }))
}

/// Kills the server of the workflow or of the VM. Returns whether the operation was still open then.
async fn with_a_killed_server(sites: &Sites<'_>, host: usize, command: &str, random: &mut StdRng) -> Result<bool> {
    let (cluster, client) = (sites.cluster, sites.cluster.client(host)?);
    let victim = match client.get_vm("db").await {
        Ok(vm) if random.random() => cluster.host_index(&vm.host)?,
        _ => host,
    };
    let id = sites
        .on(host, &format!("plasmavmc backup {command} --no-wait"))
        .await?
        .trim()
        .to_owned();
    // By its steps, because a time would mostly fall into the slowest one.
    let mut operation = client.operation(&id).await?;
    for _ in 0..random.random_range(0..if command.starts_with("hand-over") { 13 } else { 7 }) {
        let before = operation.clone();
        while (&operation.step, &operation.items) == (&before.step, &before.items) && !is_finished(&operation) {
            sleep(READ_INTERVAL).await;
            operation = client.operation(&id).await?;
        }
    }
    cluster.server(victim).context("a server")?.kill();
    let done = operation.items.iter().filter(|it| !it.result.is_empty()).count();
    eprintln!("{command}: killed a server after {done} items, at {:?}", operation.step);
    cluster.start_server(victim, &[])?;
    cluster
        .until_formed(victim, if victim == sites.far { 1 } else { sites.far })
        .await?;
    sites
        .on(
            host,
            &format!("plasmavmc op wait {id} --timeout 3m || soon plasmavmc backup {command}"),
        )
        .await?;
    Ok(!is_finished(&operation))
}

pub async fn survivor(sites: &Sites<'_>) -> Result<Value> {
    let create = "tiny db --replicas 1 --ha off --prefer-host h1; plasmavmc backup create db >&2";
    let id = sites.at_home(create).await?.trim().to_owned();
    ensure!(sites.cluster.client(0)?.get_vm(&id).await?.host == sites.cluster.host_name(0));
    for host in 1..sites.far {
        sites.cluster.lab()[host].power_cut()?;
    }
    sites.add_far_target().await?;
    sites.far_away("plasmavmc backup take-over --cluster-is-dead").await?;
    // The guest writes to its disks five times a second.
    let is_still = format!(
        r#"state() {{ cat $POOL/*.{id} | cksum; }}
         is_still() {{ local before=$(state); sleep 3; [[ $(state) == "$before" ]]; }}
         SOON_S=60; soon is_still"#
    );
    sites.at_home(&is_still).await?;
    sites.cluster.boot_host(1)?;
    sites
        .at_home("soon says 'db was taken over' plasmavmc cluster status; is db paused")
        .await?;
    Ok(json!({}))
}
