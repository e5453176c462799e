//! One console session: copies bytes in both directions, and continues at another server if the connection breaks.

use std::io::Write;
use std::time::{Duration, Instant};

use plasmavmc_proto::api::vm_service_client::VmServiceClient;
use plasmavmc_proto::api::{ConsoleInput, ConsoleOutput};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::input::Key;
use crate::client::{Client, may_go_on};
use crate::failure::Failure;

/// How many pieces of input may wait for the server.
const WAITING: usize = 16;
/// How long to look for a server that has the console; the VM's own server may be restarting.
const RECONNECT_WITHIN: Duration = Duration::from_secs(30);
const RECONNECT_PAUSE: Duration = Duration::from_millis(250);

/// How long to wait for the reason after the server stopped reading.
const LAST_WORD_WITHIN: Duration = Duration::from_secs(5);

/// How a session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Left {
    ByUser,
    /// The server closed it: the VM is gone.
    Closed,
}

/// An open console.
#[derive(Debug)]
pub struct Session {
    vm: String,
    to_guest: mpsc::Sender<ConsoleInput>,
    from_guest: Streaming<ConsoleOutput>,
}

/// Input that is still to be sent.
struct Input {
    keys: mpsc::Receiver<Key>,
    has_ended: bool,
    /// Sent when the server accepts it. Until then no more input is read, but the guest's output is still shown.
    pending: Option<Vec<u8>>,
}

impl Session {
    pub async fn open(client: &Client, vm: &str, no_history: bool) -> Result<Self, Failure> {
        let doing = format!("open the console of {vm}");
        let attempt = |channel, _| async move {
            let (to_guest, input) = mpsc::channel(WAITING);
            let first = ConsoleInput {
                id: vm.to_owned(),
                no_history,
                data: Vec::new(),
            };
            let sent = to_guest.try_send(first);
            sent.map_err(|_| Status::internal("the console queue is closed"))?;
            let mut client = VmServiceClient::new(channel);
            let from_guest = client.console(ReceiverStream::new(input)).await?.into_inner();
            Ok((to_guest, from_guest))
        };
        let (to_guest, from_guest) = client.go_round(&doing, None, attempt).await?;
        Ok(Self {
            vm: vm.to_owned(),
            to_guest,
            from_guest,
        })
    }

    /// Copies bytes in both directions until one side ends the session, and reconnects after breaks. `linger`: after
    /// the end of the input, leave once the guest has been silent for this long.
    pub async fn carry(
        mut self,
        client: &Client,
        keys: mpsc::Receiver<Key>,
        out: &mut impl Write,
        linger: Option<Duration>,
    ) -> Result<Left, Failure> {
        let mut input = Input {
            keys,
            has_ended: false,
            pending: None,
        };
        loop {
            match self.carry_until_break(&mut input, out, linger).await? {
                Some(left) => return Ok(left),
                None => self = self.taken_up_again(client, out).await?,
            }
        }
    }

    /// `None`: the connection broke.
    async fn carry_until_break(
        &mut self,
        input: &mut Input,
        out: &mut impl Write,
        linger: Option<Duration>,
    ) -> Result<Option<Left>, Failure> {
        loop {
            let silence = if input.has_ended { linger } else { None };
            tokio::select! {
                key = input.keys.recv(), if !input.has_ended && input.pending.is_none() => {
                    match key.unwrap_or(Key::End) {
                        Key::Leave => return Ok(Some(Left::ByUser)),
                        Key::End if linger.is_none() => return Ok(Some(Left::ByUser)),
                        Key::End => input.has_ended = true,
                        Key::Bytes(data) => input.pending = Some(data),
                    }
                }
                place = self.to_guest.reserve(), if input.pending.is_some() => match place {
                    Ok(place) => {
                        let data = input.pending.take().unwrap_or_default();
                        place.send(ConsoleInput { data, ..ConsoleInput::default() });
                    }
                    // The server no longer reads; its response stream has the reason.
                    Err(_) => break,
                },
                output = self.from_guest.message() => match output {
                    Ok(Some(output)) => show(out, &output)?,
                    end => return self.end_of(end.err()),
                },
                () = silent_for(silence) => return Ok(Some(Left::ByUser)),
            }
        }
        self.last_word(out).await
    }

    /// Reads the remaining responses when nothing can be sent any more.
    async fn last_word(&mut self, out: &mut impl Write) -> Result<Option<Left>, Failure> {
        loop {
            match tokio::time::timeout(LAST_WORD_WITHIN, self.from_guest.message()).await {
                Ok(Ok(Some(output))) => show(out, &output)?,
                Ok(end) => return self.end_of(end.err()),
                Err(_) => return Ok(None),
            }
        }
    }

    fn end_of(&self, status: Option<Status>) -> Result<Option<Left>, Failure> {
        match status {
            None => Ok(Some(Left::Closed)),
            Some(status) if may_go_on(&status) => Ok(None),
            Some(status) => {
                let doing = format!("continue the console session of {}", self.vm);
                Err(Failure::refused(doing, &status))
            }
        }
    }

    async fn taken_up_again(self, client: &Client, out: &mut impl Write) -> Result<Self, Failure> {
        tell(out, "connection lost, trying another server")?;
        let begun = Instant::now();
        loop {
            tokio::time::sleep(RECONNECT_PAUSE).await;
            match Self::open(client, &self.vm, true).await {
                Ok(session) => {
                    tell(out, "reconnected; some output may be missing")?;
                    return Ok(session);
                }
                Err(Failure::Nobody { .. }) if begun.elapsed() < RECONNECT_WITHIN => {}
                Err(failure) => return Err(failure),
            }
        }
    }
}

async fn silent_for(silence: Option<Duration>) {
    match silence {
        Some(silence) => tokio::time::sleep(silence).await,
        None => std::future::pending().await,
    }
}

fn show(out: &mut impl Write, output: &ConsoleOutput) -> Result<(), Failure> {
    if output.lost_bytes > 0 {
        tell(
            out,
            &format!("{} bytes were lost: this terminal is too slow", output.lost_bytes),
        )?;
    }
    write(out, &output.data)
}

/// Prints a line of this program between the guest's output, possibly in a raw terminal.
fn tell(out: &mut impl Write, text: &str) -> Result<(), Failure> {
    write(out, format!("\r\n[plasmavmc: {text}]\r\n").as_bytes())
}

fn write(out: &mut impl Write, bytes: &[u8]) -> Result<(), Failure> {
    let written = out.write_all(bytes).and_then(|()| out.flush());
    written.map_err(|error| Failure::io("write to standard output", error))
}

#[cfg(test)]
mod tests;
