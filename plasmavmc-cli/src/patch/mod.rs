//! `plasmavmc patch`: installs the updates of guests, one VM after the other, until the first failure.
//!
//! ```text
//!   healthy? nobody else at work? --> refresh lists --> upgrade --> reboot, if needed --> healthy? no unit failed?
//! ```
//! [`steps`] runs the scripts in `guest/`, and [`seen`] decides by what they print. No state is kept: running the
//! command again continues, because it looks at each guest first. Must never touch another VM after a failure.

mod report;
mod seen;
mod steps;

use std::cell::Cell;
use std::path::Path;

use futures::{StreamExt, stream};
use plasmavmc_proto::api::Vm;

use crate::args::{PatchArgs, RebootWhen};
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::order::Placed;
use crate::vm::chosen;
use report::{Outcome, Planned, Row};
use seen::left_out;
use steps::{Guest, is_forbidden};

const LOOKS_AT_ONCE: usize = 4;
const NO_PACKAGES: &str = "has no apt or dnf with systemd";

pub async fn run(context: &Context, args: PatchArgs) -> Result<(), Failure> {
    let mut placed = chosen(context, &args.vms, &args.labels).await?;
    let own = placed.iter_mut().find(|placed| is_this_machine(&placed.vm));
    let own = own.map(|own| {
        own.level = usize::MAX;
        let name = &own.vm.name;
        let text = format!("this command runs in {name}, which therefore comes last and is not rebooted");
        context.screen.note(&text);
        own.vm.id.clone()
    });
    placed.sort_by_key(|placed| placed.level);
    if args.dry_run {
        let plan = plan(context, &placed).await;
        return context
            .screen
            .value(&plan, || report::plan_table(&plan, context.screen.colours));
    }
    let rows = roll(context, &args, &placed, own.as_deref()).await;
    context
        .screen
        .value(&rows, || report::table(&rows, context.screen.colours))?;
    halted(&rows).map_or(Ok(()), Err)
}

/// Looks at all guests, and changes nothing but their lists of packages.
async fn plan(context: &Context, placed: &[Placed]) -> Vec<Planned> {
    let looks = placed.iter().zip(1..).map(|(placed, order)| async move {
        let vm = &placed.vm;
        if let Some(why) = left_out(vm) {
            return Planned::forbidden(&vm.name, order, why);
        }
        let guest = Guest {
            context,
            vm,
            is_dry_run: true,
        };
        match guest.assess().await {
            Ok(seen) if !seen.has_packages => Planned::forbidden(&vm.name, order, NO_PACKAGES.to_owned()),
            Ok(seen) => Planned::seen(&vm.name, order, &seen),
            Err(failure) => Planned::forbidden(&vm.name, order, failure.to_string()),
        }
    });
    stream::iter(looks).buffered(LOOKS_AT_ONCE).collect().await
}

/// A level begins when the one before it is done, so a VM never changes together with one that it depends on.
async fn roll(context: &Context, args: &PatchArgs, placed: &[Placed], own: Option<&str>) -> Vec<Row> {
    let is_halted = &Cell::new(false);
    let mut rows = Vec::new();
    for level in placed.chunk_by(|one, next| one.level == next.level) {
        let works = level.iter().map(|placed| async move {
            let vm = &placed.vm;
            if is_halted.get() {
                return Row::new(&vm.name, Outcome::NotTouched, String::new());
            }
            let reboot = match own {
                Some(own) if own == vm.id => RebootWhen::Never,
                _ => args.reboot,
            };
            let row = patch(context, vm, reboot, args.snapshot).await;
            if row.result == Outcome::Failed {
                is_halted.set(true);
            }
            row
        });
        let works = stream::iter(works).buffer_unordered(args.parallel.into());
        rows.extend(works.collect::<Vec<Row>>().await);
    }
    rows
}

async fn patch(context: &Context, vm: &Vm, reboot: RebootWhen, with_snapshot: bool) -> Row {
    if let Some(why) = left_out(vm) {
        return Row::new(&vm.name, Outcome::LeftOut, why);
    }
    let guest = Guest {
        context,
        vm,
        is_dry_run: false,
    };
    let work = async {
        let seen = guest.assess().await?;
        if with_snapshot && seen.has_packages {
            crate::vm::snapshot_before(context, &vm.name, "patch").await?;
        }
        match seen.has_packages {
            true => guest.patch(&seen, reboot).await.map(Some),
            false => Ok(None),
        }
    };
    let row = match work.await {
        Ok(None) => Row::new(&vm.name, Outcome::LeftOut, NO_PACKAGES.to_owned()),
        Ok(Some(done)) => Row::done(&vm.name, &done),
        Err(failure) if is_forbidden(&failure) => Row::new(&vm.name, Outcome::LeftOut, failure.to_string()),
        Err(failure) => Row::new(&vm.name, Outcome::Failed, failure.to_string()),
    };
    context.screen.note(&row.line());
    row
}

fn halted(rows: &[Row]) -> Option<Failure> {
    let names = |result: Outcome| {
        let rows = rows.iter().filter(move |row| row.result == result);
        rows.map(|row| row.vm.as_str()).collect::<Vec<_>>()
    };
    let (failed, untouched) = (names(Outcome::Failed), names(Outcome::NotTouched));
    let vm = (*failed.first()?).to_owned();
    let rest = match untouched.len() {
        0 => String::new(),
        _ => format!(", and did not touch {}", untouched.join(", ")),
    };
    Some(Failure::NotReached {
        vm,
        what: format!(
            "halted at {}{rest}; repair the guest, then run the same command again",
            failed.join(", ")
        ),
        exit: Exit::Failed,
    })
}

/// Whether this command runs in that VM. Only root may read the id that QEMU gives to the machine.
fn is_this_machine(vm: &Vm) -> bool {
    if let Ok(id) = std::fs::read_to_string("/sys/class/dmi/id/product_uuid") {
        return id.trim().eq_ignore_ascii_case(&vm.id);
    }
    let mut nics = vm.spec.iter().flat_map(|spec| &spec.nics);
    nics.any(|nic| !nic.mac.is_empty() && has_card(Path::new("/sys/class/net"), &nic.mac))
}

fn has_card(links: &Path, mac: &str) -> bool {
    let links = std::fs::read_dir(links).into_iter().flatten().flatten();
    let mut macs = links.filter_map(|link| std::fs::read_to_string(link.path().join("address")).ok());
    macs.any(|found| found.trim().eq_ignore_ascii_case(mac))
}

#[cfg(test)]
mod tests;
