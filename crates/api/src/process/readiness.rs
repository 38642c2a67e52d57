//! Decides whether a program that was just started is ready, for `--wait` and for upgrades.

/// The observations of a starting program.
#[derive(Debug, Default)]
pub struct Signs {
    /// A required port on which it doesn't listen.
    pub closed_port: Option<u16>,
    /// A required port on which it has accepted no connection.
    pub silent_port: Option<u16>,
    /// Whether it has sent `READY=1`, if it was run with `--notify`.
    pub has_notified: Option<bool>,
    /// The result of its health check, if it has one.
    pub health: Option<Result<(), String>>,
    /// Whether it has run for long enough.
    pub is_settled: bool,
}

/// The reason why a program isn't ready.
#[derive(Debug, thiserror::Error)]
pub enum NotReady {
    /// See [`Signs::closed_port`].
    #[error("it doesn't listen on port {0}")]
    Listener(u16),
    /// See [`Signs::silent_port`].
    #[error("it accepts no connection on port {0}")]
    Accept(u16),
    /// See [`Signs::has_notified`].
    #[error("it has not sent READY=1")]
    Notification,
    /// See [`Signs::health`].
    #[error("its health check fails: {0}")]
    Health(String),
    /// See [`Signs::is_settled`].
    #[error("it has not run for --min-uptime")]
    Uptime,
}

impl Signs {
    /// Checks that the program is ready.
    ///
    /// # Errors
    /// The first condition that it doesn't meet.
    pub fn check(self) -> Result<(), NotReady> {
        match self {
            Signs { closed_port: Some(port), .. } => Err(NotReady::Listener(port)),
            Signs { silent_port: Some(port), .. } => Err(NotReady::Accept(port)),
            Signs { has_notified: Some(false), .. } => Err(NotReady::Notification),
            Signs { health: Some(Err(reason)), .. } => Err(NotReady::Health(reason)),
            Signs { is_settled: false, .. } => Err(NotReady::Uptime),
            _ => Ok(()),
        }
    }
}
