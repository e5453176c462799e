//! Starts programs on a thread of its own.
//!
//! `Command::spawn` blocks until the child has called `exec`, which closes the descriptors that it inherited. Closing a
//! file on NFS waits for the server, so a start can take as long as an outage of any pool. The thread never ends, because
//! a child that asks for a signal at the death of its parent gets it when the starting *thread* ends.

use std::io;
use std::sync::LazyLock;

use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

const QUEUE_CAPACITY: usize = 64;

struct QueuedSpawn {
    command: Command,
    runtime: Handle,
    reply: oneshot::Sender<io::Result<Child>>,
}

static SPAWN_QUEUE: LazyLock<io::Result<mpsc::Sender<QueuedSpawn>>> = LazyLock::new(|| {
    let (starts, mut queue) = mpsc::channel::<QueuedSpawn>(QUEUE_CAPACITY);
    std::thread::Builder::new().name("launcher".to_owned()).spawn(move || {
        while let Some(mut start) = queue.blocking_recv() {
            if !start.reply.is_closed() {
                let _entered = start.runtime.enter();
                let child = start.command.spawn();
                // It holds the child's ends of pipes and sockets.
                drop(start.command);
                // If the caller has gone, the child is dropped as the caller would have dropped it.
                let _ = start.reply.send(child);
            }
        }
    })?;
    Ok(starts)
});

/// Replaces `Command::spawn` in the server.
pub trait LaunchCommandExt {
    /// Starts the program without blocking a thread of the runtime. The command cannot be used again.
    fn launch(&mut self) -> impl Future<Output = io::Result<Child>> + Send;
}

impl LaunchCommandExt for Command {
    async fn launch(&mut self) -> io::Result<Child> {
        let starts = SPAWN_QUEUE
            .as_ref()
            .map_err(|error| io::Error::new(error.kind(), error.to_string()))?;
        let (reply, child) = oneshot::channel();
        let start = QueuedSpawn {
            command: std::mem::replace(self, Command::new("")),
            runtime: Handle::current(),
            reply,
        };
        let ended = || io::Error::other("the process launcher thread has exited");
        starts.send(start).await.map_err(|_| ended())?;
        child.await.map_err(|_| ended())?
    }
}
