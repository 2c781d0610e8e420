//! The context of a single probe: target, route, credentials and deadline. All kinds of probe take it as their input.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use redirector_config::ProbeLogin;
use redirector_tables::desired::checks::Target;

use super::connect::{Deadline, Route, Stream};
use super::files::ProbeFiles;

/// Where a probe leaves its connection, so that its result does not wait until the server has closed it.
pub(super) type OpenStream = Option<Box<dyn Stream>>;

/// One probe of a target.
pub(super) struct Attempt<'a> {
    pub(super) target: &'a Target,
    pub(super) route: Route<'a>,
    pub(super) files: &'a ProbeFiles,
    pub(super) deadline: Deadline,
    /// Time since the last probe that passed, or since the probes started.
    pub(super) since_success: Duration,
    /// Whether the server has denied the login. The result does not tell: a denied probe may pass or fail.
    pub(super) denied: AtomicBool,
}

impl Attempt<'_> {
    pub(super) fn login(&self) -> &ProbeLogin {
        &self.target.probe.login
    }

    pub(super) fn password(&self) -> Option<&str> {
        self.files.password.as_deref()
    }

    pub(super) fn query(&self) -> Option<&str> {
        self.target.probe.request.query()
    }

    /// Returns whether a database must accept the login. If not, even a denied login proves that the server is up.
    pub(super) fn needs_login(&self) -> bool {
        self.password().is_some() || self.query().is_some()
    }

    /// Records that the server has denied the login, so that the next probes [back off](super::backoff). Not for a
    /// state that ends by itself, as when the server is starting, full or in another role.
    pub(super) fn record_denial(&self) {
        self.denied.store(true, Ordering::Relaxed);
    }

    pub(super) fn was_denied(&self) -> bool {
        self.denied.load(Ordering::Relaxed)
    }

    /// Returns the server as HTTP names it.
    pub(super) fn authority(&self, port: u16) -> String {
        self.login().host.clone().unwrap_or_else(|| SocketAddr::new(self.route.address, port).to_string())
    }
}
