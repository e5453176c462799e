//! What a call costs that is passed on to the host of a VM. The queues between a client and a guest fill up when one
//! of them does not read, so the caller pays for full ones from the start.
//!
//! Must never: lose input of a client without an error.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt, stream};
use parking_lot::Mutex;
use plasmavmc_store::peers::RELAY_WINDOW_BYTES;
use plasmavmc_store::task;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::accounts::{Account, Charge};
use crate::error::ApiError;

/// Unread output, and the buffers of the connection to the host.
const RELAY_BYTES: usize = RELAY_WINDOW_BYTES as usize + (256 << 10);
/// The window, the queues and the buffers on the VM's host, if that is another one.
const REMOTE_BYTES: usize = 3 << 19;
/// How many messages of a client wait behind the one that it has paid for on arrival.
const INPUT_COPIES: usize = 4;

type Messages<T> = BoxStream<'static, Result<T, Status>>;

/// The charge for one such call. Clones share it.
#[derive(Debug, Clone)]
pub struct Relay {
    local: Arc<Mutex<Charge>>,
    _remote: Option<Arc<Charge>>,
}

/// A stream that keeps the charge of its call. Either direction may outlast the other.
pub struct Relayed<S> {
    stream: S,
    _relay: Relay,
}

impl Relay {
    pub fn new(account: &Account, is_remote: bool) -> Result<Self, ApiError> {
        let remote = if is_remote {
            account.charge_remote(REMOTE_BYTES)?
        } else {
            None
        };
        Ok(Self {
            local: Arc::new(Mutex::new(account.charge(RELAY_BYTES)?)),
            _remote: remote.map(Arc::new),
        })
    }

    /// Makes room for queues that are full of messages of this size.
    pub fn fit(&self, message_bytes: usize) -> Result<(), ApiError> {
        self.local.lock().raise_to(RELAY_BYTES + INPUT_COPIES * message_bytes)
    }

    /// Replaces a message for which there is no room with an error.
    pub fn charge_input<T: Message + 'static>(&self, input: Messages<T>) -> Messages<T> {
        let relay = self.clone();
        let charge = move |message: Result<T, Status>| -> Result<T, Status> {
            let message = message?;
            relay.fit(message.encoded_len())?;
            Ok(message)
        };
        input.map(charge).boxed()
    }

    pub fn attach_to<S>(&self, stream: S) -> Relayed<S> {
        let _relay = self.clone();
        Relayed { stream, _relay }
    }
}

impl<S: Stream + Unpin> Stream for Relayed<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        self.stream.poll_next_unpin(cx)
    }
}

/// Forwards the client's messages until they end or fail. A failure is reported before the forwarded messages end.
pub fn forward_input<T: Send + 'static>(
    first: T,
    mut input: impl Stream<Item = Result<T, Status>> + Send + Unpin + 'static,
) -> (ReceiverStream<T>, oneshot::Receiver<Status>) {
    // A message may have a megabyte, and a client many streams.
    let (sender, sent) = mpsc::channel(1);
    let (report, failure) = oneshot::channel();
    task::spawn(async move {
        let mut next: Option<Result<T, Status>> = Some(Ok(first));
        while let Some(received) = next {
            let message = match received {
                Ok(message) => message,
                Err(status) => {
                    // The call may have ended already.
                    let _ = report.send(status);
                    return;
                }
            };
            if sender.send(message).await.is_err() {
                return;
            }
            next = tokio::select! {
                () = sender.closed() => return,
                message = input.next() => message,
            };
        }
    });
    (ReceiverStream::new(sent), failure)
}

/// Ends the output of a call with the error of its input, if there is one.
pub fn end_on_failure<T: Send + 'static>(output: Messages<T>, failure: oneshot::Receiver<Status>) -> Messages<T> {
    let output = stream::unfold(Some((output, failure.fuse())), |state| async move {
        let (mut output, mut failure) = state?;
        let next = tokio::select! {
            // The guest may close its side because the input has ended, which would look like success.
            biased;
            Ok(status) = &mut failure => return Some((Err(status), None)),
            next = output.next() => next?,
        };
        Some((next, Some((output, failure))))
    });
    output.boxed()
}

#[cfg(test)]
mod tests {
    use plasmavmc_core::access::scope::Scope;
    use plasmavmc_proto::api::ConsoleInput;
    use plasmavmc_types::Role;

    use super::*;
    use crate::accounts::Accounts;
    use crate::caller::Identity;

    fn typed(bytes: usize) -> ConsoleInput {
        ConsoleInput {
            data: vec![0; bytes],
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn input_that_does_not_fit_ends_the_output_with_an_error() {
        let account = Account::of_the_cluster();
        let _others = account.charge(account.limit() - RELAY_BYTES - 1000).unwrap();
        let relay = Relay::new(&account, false).unwrap();
        let input = stream::iter([10, 1000, 10]).map(typed).map(Ok::<_, Status>).boxed();
        let (sent, failure) = forward_input(typed(1), relay.charge_input(input));
        let sent: Vec<usize> = sent.map(|message| message.data.len()).collect().await;
        assert_eq!(sent, [1, 10]);
        let mut output = end_on_failure::<()>(stream::empty().boxed(), failure);
        let status = output.next().await.unwrap().unwrap_err();
        assert_eq!(status.code(), tonic::Code::ResourceExhausted);
        assert!(output.next().await.is_none());
    }

    #[tokio::test]
    async fn the_output_and_its_charge_outlast_an_input_that_is_complete() {
        let account = Account::of_the_cluster();
        let (sent, failure) = forward_input(typed(1), stream::empty());
        assert_eq!(sent.count().await, 1);
        let output = end_on_failure::<u8>(stream::iter([Ok(1), Ok(2)]).boxed(), failure);
        let output = Relay::new(&account, false).unwrap().attach_to(output);
        account.charge(account.limit()).unwrap_err();
        let received: Vec<u8> = output.map(Result::unwrap).collect().await;
        assert_eq!(received, [1, 2]);
        account.charge(account.limit()).unwrap();
    }

    #[test]
    fn a_user_has_room_for_twenty_streams_to_other_hosts_and_is_told_when_it_is_full() {
        let account = Accounts::default().of_caller(&Identity {
            name: "anna".to_owned(),
            role: Role::Operator,
            scope: Scope::All,
            token: None,
        });
        let open: Vec<Relay> = std::iter::from_fn(|| Relay::new(&account, true).ok()).collect();
        assert_eq!(open.len(), 21);
        let refused = Relay::new(&account, true).unwrap_err().to_string();
        assert!(refused.contains("close some"), "{refused}");
        Relay::new(&account, false).unwrap();
        drop(open);
        Relay::new(&account, true).unwrap();
    }
}
