//! The steps of a drill in which a person cuts the power of a host. They run on another host.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use plasmavmc_core::failover::protection::has_quorum;
use plasmavmc_core::operations::drill::{self, judge};
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::convert::drill::finding_from_api;
use plasmavmc_proto::node::{CheckLedgersRequest, WriteLedgersRequest};
use plasmavmc_types::{BootId, HostId, Plug, PoolName, PowerCut, Verdict};
use tokio::time::{Instant, sleep, timeout};

use super::guest::Guest;
use super::{CALL_TIMEOUT, Drill, Findings, STEP_TIMEOUT, Stop};
use crate::health;
use crate::upgrade::peer_statuses;

/// The guest writes many times in this time.
const SILENCE: Duration = Duration::from_secs(2);

/// The boot of a host that is online.
fn current_boot(view: &ClusterView, host: HostId) -> Option<BootId> {
    let known = view.hosts.get(&host)?;
    let (heartbeat, session) = (&known.heartbeat.as_ref()?.value, &known.session.as_ref()?.value);
    heartbeat.is_in_open_session(session).then_some(heartbeat.boot_id)
}

impl Drill<'_> {
    pub(super) async fn await_failover(&self, plug: &mut Plug) -> Findings {
        let (host, vm) = (plug.host, plug.vm);
        let boot_id = self.view(|view| current_boot(view, host));
        let boot_id = boot_id.ok_or_else(|| self.skip("the host went offline before the drill was ready"))?;
        if !drill::has_worked(&self.workflow, vm) || self.await_ready(vm).await? != host {
            return Err(self.skip("do not pull the plug: the drill has no protected VM on that host"));
        }
        self.check_safe(plug).await?;
        let opened = self
            .item
            .member
            .call_host(host, None, CALL_TIMEOUT, |mut server| async move {
                server.write_ledgers(WriteLedgersRequest {}).await
            });
        let (mut ledgers, mut flushed) = (opened.await?, BTreeMap::new());
        let mut guest = self.guest(vm);
        let (boot, _) = guest.write_after(0).await?;
        let record = async {
            // It ends with the host.
            while let Ok(Some(write)) = ledgers.message().await {
                flushed.extend(PoolName::new(write.pool).ok().zip(Some((write.number, Instant::now()))));
            }
        };
        let written_at = tokio::select! {
            at = self.await_next_boot(&mut guest, plug, boot) => at?,
            stop = self.await_danger(plug) => return Err(stop),
            never = record.then(|()| std::future::pending()) => never,
        };
        let pause = written_at.elapsed();
        let next = guest.boot_after(boot).await?;
        // A cache that had time to drain proves nothing.
        let flushed = flushed
            .into_iter()
            .filter(|(_, (_, at))| written_at.duration_since(*at) < SILENCE);
        let flushed = flushed.map(|(pool, (number, _))| (pool, number)).collect();
        plug.cut = Some(PowerCut { boot_id, flushed });
        let (to, failover_ms) = self.view(|view| {
            (
                view.vms.get(&vm).and_then(|it| it.host()),
                view.timings().failover_after_ms,
            )
        });
        let failover = match to.filter(|to| *to != host) {
            Some(to) => judge::failover(&self.host_name(to), pause, Duration::from_millis(failover_ms)),
            None => Verdict::Skipped.of(&self.name, "the VM has restarted on the same host"),
        };
        let writes = guest.flushed_by(boot);
        let kept = format!("the VM has all {writes} writes that it had flushed");
        Ok(vec![
            failover,
            judge::disk("flushed writes", &next, writes..=u32::MAX, kept),
        ])
    }

    /// Fails if the plug would now cost more than the user was told.
    async fn check_safe(&self, plug: &Plug) -> Result<(), Stop> {
        let stayer = self.view(|view| drill::users_vms_on(view, plug.host).next().map(|vm| view.vm_name(vm)));
        if let Some(vm) = stayer.filter(|_| plug.is_emptied) {
            return Err(self.skip(format!("do not pull the plug: VM {vm} runs on that host")));
        }
        let mut voters = peer_statuses(self.item.member).await?;
        voters.retain(|peer| peer.is_voter);
        let others = voters.iter().filter(|peer| peer.has_joined && peer.host != plug.host);
        match has_quorum(voters.len(), others.count()) {
            true => Ok(()),
            false => Err(self.skip("do not pull the plug: another host is offline, so the quorum would be lost")),
        }
    }

    /// The cut itself may cause an election, in which nothing can be checked.
    async fn await_danger(&self, plug: &Plug) -> Stop {
        loop {
            sleep(SILENCE).await;
            if let Err(Stop::Found(_)) = self.check_safe(plug).await
                && let Err(found @ Stop::Found(_)) = self.check_safe(plug).await
            {
                return found;
            }
        }
    }

    /// Waits for the first write of the next boot. Returns when this boot has last written.
    async fn await_next_boot(&self, guest: &mut Guest<'_>, plug: &Plug, boot: u32) -> Result<Instant, Stop> {
        let Plug { host, vm, wait_s, .. } = *plug;
        let (began, wait) = (Instant::now(), Duration::from_secs(wait_s.into()));
        let (mut last_write, mut written_at, mut reported) = (0, began, "");
        loop {
            guest.read().await;
            let newest = guest.log.newest().filter(|it| it.id != boot);
            if newest.is_some_and(|it| it.flushed.is_some() || it.failure.is_some()) {
                return Ok(written_at);
            }
            if guest.flushed_by(boot) > last_write {
                (last_write, written_at) = (guest.flushed_by(boot), Instant::now());
                if self
                    .view(|view| drill::running_host(view, vm))
                    .is_some_and(|it| it != host)
                {
                    return Err(
                        self.skip("the VM has migrated, so the host was shut down or drained: pull its plug instead")
                    );
                }
                if began.elapsed() >= wait {
                    return Err(self.skip(format!("nobody has pulled the plug within {wait_s} s")));
                }
            }
            if written_at.elapsed()
                >= STEP_TIMEOUT + self.view(|view| Duration::from_millis(view.timings().failover_after_ms))
            {
                let problems = health::problems(self.item.member);
                let why =
                    drill::obstacle(problems.values(), vm).map_or("its events show why".to_owned(), |it| it.message());
                let text = format!(
                    "the VM has not come back in {}: {why}",
                    judge::seconds(written_at.elapsed())
                );
                return Err(Stop::Found(Verdict::Bad.of(&self.name, text)));
            }
            let step = match written_at.elapsed() < SILENCE {
                true => "pull the plug of this host now",
                false => "its VM is silent: waiting for the failover",
            };
            if std::mem::replace(&mut reported, step) != step {
                self.item.report_progress(step);
            }
        }
    }

    pub(super) async fn check_ledgers(&self, host: HostId, wait_s: u32) -> Findings {
        let cut = drill::plug(&self.workflow).and_then(|(_, cut)| cut);
        let cut = cut.ok_or_else(|| self.skip("there was no failover"))?;
        self.item.report_progress("switch this host on again");
        let back = self.item.backend.wait_for(|view| current_boot(view, host));
        let back = timeout(Duration::from_secs(wait_s.into()), back).await;
        if back.map_err(|_| self.skip(format!("the host has not come back within {wait_s} s")))?? == cut.boot_id {
            return Err(self.skip("the host has not lost its power: it is back without a reboot"));
        }
        if cut.flushed.is_empty() {
            return Err(self.skip("it was not writing to a pool of its own at the moment of the cut"));
        }
        self.item.report_progress("checking its disks");
        let flushed = cut.flushed.iter().map(|(pool, number)| (pool.to_string(), *number));
        let request = CheckLedgersRequest {
            flushed: flushed.collect(),
        };
        let checked = self
            .item
            .member
            .call_host(host, None, STEP_TIMEOUT, |mut server| async move {
                server.check_ledgers(request).await
            });
        Ok(checked.await?.findings.into_iter().map(finding_from_api).collect())
    }
}
