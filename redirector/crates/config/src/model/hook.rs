//! Hooks: programs that the agent runs, and URLs that it calls, when an event happens.

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;
use http::Uri;
use serde::{Deserialize, Serialize};

use super::text_form;
use crate::parse::probe::{absolute, command};
use crate::parse::reader::Reader;
use crate::parse::values::{self, InvalidValue};

/// The CA bundle of Debian and its derivatives.
const SYSTEM_CA: &str = "/etc/ssl/certs/ca-certificates.crt";

/// The settings of a `[[hook]]`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct HookConfig {
    /// Its name in logs, and that of its circuit breaker.
    pub name: String,
    /// The events that trigger the hook.
    pub on: Vec<HookEvent>,
    /// How the events are delivered.
    #[serde(flatten)]
    pub action: HookAction,
    /// Time limit of one attempt.
    #[serde(with = "text_form::duration")]
    pub timeout: Duration,
    /// Further attempts after a failed one.
    pub retries: u8,
}

/// How a hook gets its events.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub enum HookAction {
    /// The agent runs a program.
    Run {
        /// Its absolute path, and its arguments.
        command: Vec<String>,
    },
    /// The agent sends JSON by POST.
    Post {
        /// An `http://` or `https://` URL.
        url: String,
        /// File with the trusted CA certificates for HTTPS.
        ca: PathBuf,
    },
}

/// A change that hooks can get.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum HookEvent {
    VipAcquired,
    VipReleased,
    VipActive,
    VipStandby,
    VipFault,
    ServiceDown,
    ServiceUp,
    QuorumLost,
    QuorumRestored,
    NodeDown,
    NodeUp,
    VersionInstalled,
    // A hook gets the current state in the order of these variants. Backends come last, so that thousands of them do
    // not delay the other events.
    BackendDown,
    BackendUp,
}

impl HookEvent {
    /// Returns whether a hook without `on` gets it. With a VIP's roles, such a hook would learn of each move twice.
    fn is_default(&self) -> bool {
        !matches!(self, Self::VipActive | Self::VipStandby | Self::VipFault)
    }
}

pub(crate) fn hook(r: &mut Reader<'_>) -> HookConfig {
    let name = r.required("name", values::name, "add a name, as in name = \"pager\"").unwrap_or_default();
    let fix = "write a list of events, as in [\"service-down\", \"service-up\"]";
    let on = r.item("on").and_then(|item| item.list(fix, |event| event.choice()));
    HookConfig {
        name,
        on: on.unwrap_or_else(|| HookEvent::value_variants().iter().copied().filter(HookEvent::is_default).collect()),
        action: action(r),
        timeout: r
            .duration("timeout", Duration::from_millis(100)..=Duration::from_secs(300))
            .unwrap_or(Duration::from_secs(10)),
        retries: r.number("retries", 0..=100).unwrap_or(3),
    }
}

fn action(r: &mut Reader<'_>) -> HookAction {
    let url = r.parsed("url", url);
    if r.has("command") {
        if r.has("url") {
            r.report("url", "a hook has a command or a URL", "write a [[hook]] for each");
        }
        return HookAction::Run { command: command(r) };
    }
    // Asking for the field lists it among the valid ones in errors.
    r.item("command");
    r.require("url", "add url = \"https://…\", or command = [\"/path/of/program\"]");
    HookAction::Post { url: url.unwrap_or_default(), ca: r.parsed("ca", absolute).unwrap_or_else(|| SYSTEM_CA.into()) }
}

fn url(text: &str) -> Result<String, InvalidValue> {
    let fix = "write a URL as in \"https://example.org/alerts\"";
    let url: Uri = text.parse().map_err(|error| InvalidValue::new(format!("this is no URL: {error}"), fix))?;
    match url.authority() {
        Some(host) if host.as_str().contains('@') => {
            Err(InvalidValue::new("the URL has a user", "for a password, write a command that runs curl"))
        }
        Some(_) if matches!(url.scheme_str(), Some("http" | "https")) => Ok(text.to_owned()),
        _ => Err(InvalidValue::new("the URL does not start with http:// or https://", fix)),
    }
}
