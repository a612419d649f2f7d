//! The shutdown signals: Ctrl-C and SIGTERM.

use esker_node::Error;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// A request to end this process. It listens from its creation on, so a signal during the start
/// also leads to a clean stop.
pub struct Interrupt {
    interrupt: Signal,
    terminate: Signal,
}

impl Interrupt {
    pub fn listen() -> Result<Self, Error> {
        let on = |kind| signal(kind).map_err(Error::runtime);
        Ok(Interrupt {
            interrupt: on(SignalKind::interrupt())?,
            terminate: on(SignalKind::terminate())?,
        })
    }

    /// Completes when one of the two signals has come. Returns its name.
    pub async fn recv(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
        }
    }
}
