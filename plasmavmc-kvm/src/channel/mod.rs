//! The host's side of a guest's channels: guest agent and plasma-agent. The serial [`Console`] has no socket.
//!
//! QEMU is the client (`reconnect=1`): it connects to a restarted server within a second, and we avoid two bugs of its
//! server mode that lose a port permanently. We own the listener.
//!
//! ```text
//!                     QEMU connects
//!   listening  ----------------------->  session n
//!       ^                                    |  QEMU connects again: what the old connection still
//!       |   end of stream, or disconnect()   |  holds is read, then session n + 1 takes its place
//!       +------------------------------------+
//! ```
//!
//! **One session, and the newest wins.** QEMU holds one connection per port, and opens another only after it has given
//! up the previous one. An old session is therefore dead, even if we have not seen its end.
//!
//! **The reader always drains.** If the host does not read a port, the port fills up and the guest's writer blocks.
//! Data that the consumer does not take in time is dropped, counted, and marked where it is missing
//! ([`ChannelEvent::Lost`]), so that a parser of frames can resynchronise.
//!
//! **One writer.** Frames are written whole and in order. A frame of which nothing was written by its deadline is
//! withdrawn. A frame that was begun is finished, however late, because a partial frame would corrupt the stream.
//!
//! Must never: wait for a consumer, write to two sessions, or keep an old connection open.

mod console;
mod inbox;
mod outbox;
mod port;
pub(crate) mod socket;
mod task;

pub use console::{Console, ConsoleChunk, ConsoleWatcher};
pub use inbox::ChannelEvent;
pub use port::{Channel, ChannelOptions, ChannelSender, ChannelState, SendError};
pub use socket::{Listener, SocketError, connect};
pub(crate) use task::wait_for_deadline;
