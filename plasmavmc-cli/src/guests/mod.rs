//! `plasmavmc guest`: looks into guests through their agents, and repairs these.

mod copy;
mod exec;

use std::future::ready;
use std::time::Duration;

use plasmavmc_proto::api::guest_part::State;
use plasmavmc_proto::api::guest_service_client::GuestServiceClient;
use plasmavmc_proto::api::{CheckGuestRequest, DescribeGuestRequest, GuestHealth, RepairGuestRequest};
use tokio::time::timeout;
use tonic::Status;

use crate::args::GuestCommand;
use crate::client::{Channel, LARGEST_ANSWER, may_go_on};
use crate::context::Context;
use crate::failure::Failure;
use crate::show::{channel_text, health_text, info_text};

/// A repair takes some seconds, and longer in a guest that is busy or gets plasmavmc-agent.
const REPAIRED_WITHIN: Duration = Duration::from_secs(300);

pub async fn run(context: &Context, command: GuestCommand) -> Result<(), Failure> {
    match command {
        GuestCommand::Status { vm } => {
            let (health, screen) = (check(context, vm).await?, &context.screen);
            screen.one(&health, || health_text(&health, screen.colours, screen.now_ms))?;
            verdict(&health)
        }
        GuestCommand::Ensure { vm } => ensure(context, vm).await,
        GuestCommand::Info { vm } => {
            let doing = format!("get guest information for {vm}");
            let request = DescribeGuestRequest { id: vm };
            let info = context.client.ask_patiently(&doing, request).await?;
            context.screen.one(&info, || info_text(&info))
        }
        GuestCommand::Exec { vm, command } => exec::run(context, vm, command).await,
        GuestCommand::Cp { from, to } => copy::run(context, &from, &to).await,
        GuestCommand::Doctor { vm } => {
            let (health, screen) = (check(context, vm).await?, &context.screen);
            screen.one(&health, || channel_text(&health, screen.now_ms))?;
            let of_channel = |name: &str| matches!(name, "port" | "agent");
            broken(&health, of_channel)
        }
    }
}

async fn check(context: &Context, vm: String) -> Result<GuestHealth, Failure> {
    let doing = format!("check the guest of {vm}");
    context.client.ask_patiently(&doing, CheckGuestRequest { id: vm }).await
}

async fn ensure(context: &Context, vm: String) -> Result<(), Failure> {
    let doing = format!("repair the guest of {vm}");
    let mut client = client(context, &doing).await?;
    context.screen.note(&format!("checking the guest of {vm}"));
    let Ok(answer) = timeout(REPAIRED_WITHIN, client.repair_guest(RepairGuestRequest { id: vm })).await else {
        let why = format!("timed out after {} s", REPAIRED_WITHIN.as_secs());
        return Err(Failure::BrokeOff { doing, why });
    };
    let answer = answer.map_err(|status| failed(&doing, &status))?.into_inner();
    let (health, screen) = (answer.health.clone().unwrap_or_default(), &context.screen);
    screen.one(&answer, || {
        let mut lines: Vec<String> = answer.repaired.iter().map(|what| format!("repaired: {what}")).collect();
        lines.push(health_text(&health, screen.colours, screen.now_ms));
        lines.join("\n")
    })?;
    if !answer.not_installed.is_empty() {
        let why = &answer.not_installed;
        screen.note(&format!(
            "note: plasmavmc-agent, which 'vm usage' needs, was not installed: {why}"
        ));
    }
    verdict(&health)
}

fn verdict(health: &GuestHealth) -> Result<(), Failure> {
    broken(health, |_| true)
}

/// Fails if one of these parts is broken.
fn broken(health: &GuestHealth, is_meant: impl Fn(&str) -> bool) -> Result<(), Failure> {
    let parts = health.parts.iter().filter(|part| is_meant(&part.name));
    match parts.filter(|part| part.state() == State::Broken).count() {
        0 => Ok(()),
        count => Err(Failure::Unhealthy(count)),
    }
}

/// A client of one server that can be reached. What it does is not repeated at another one, which might do it twice.
async fn client(context: &Context, doing: &str) -> Result<GuestServiceClient<Channel>, Failure> {
    let channel = context.client.go_round(doing, None, |channel, _| ready(Ok(channel)));
    Ok(GuestServiceClient::new(channel.await?).max_decoding_message_size(LARGEST_ANSWER))
}

fn failed(doing: &str, status: &Status) -> Failure {
    match may_go_on(status) && status.details().is_empty() {
        true => Failure::BrokeOff {
            doing: doing.to_owned(),
            why: status.message().to_owned(),
        },
        false => Failure::refused(doing, status),
    }
}
