//! Bodies of the requests that change the cluster, and of their responses. Requests reject unknown fields: a misspelt
//! `expect` must not turn into a change without a check.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

pub use redirector_agent::request::{Changed, Configuration, Version};
use redirector_config::{ConfigVersion, ObjectEdit};
use redirector_policy::state::DrillResult;
use redirector_types::node::NodeId;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::Problem;
use super::view::Incident;

/// Whether a node is taken out of service.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct DrainState {
    /// Whether the node is draining or drained.
    pub drains: bool,
}

/// What a drill has shown.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct DrillReport {
    /// Name of the node that was unreachable.
    pub node: String,
    /// What clients notice besides the usual gap.
    pub warnings: Vec<String>,
    /// Its figures. `None` if it was only checked.
    pub result: Option<DrillResult>,
    /// Its timeline, and what moved.
    pub incident: Option<Incident>,
}

impl DrillReport {
    /// How long after the drill the report waits for the cluster to be redundant again.
    pub const RETURN_TIMEOUT: Duration = Duration::from_secs(120);
}

/// A floating VIP that a node should hold.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct MovedVip {
    /// Its address.
    #[schema(value_type = String)]
    pub(crate) address: IpAddr,
}

/// The instance of a standby group that should be active.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Switchover {
    /// Name of the standby group.
    pub(crate) group: String,
    /// Accept that the instance has missed changes. They are lost then.
    #[serde(default)]
    pub(crate) force: bool,
    /// With `force`: also accept that its files are inconsistent or damaged.
    #[serde(default)]
    pub(crate) accept_damage: bool,
}

// Arguments of `upgrade`, and the body of its request.
#[derive(Debug, Serialize, Deserialize, ToSchema, clap::Args)]
#[serde(deny_unknown_fields)]
pub(crate) struct UpgradeOptions {
    /// Absolute path of the new binary on each host [default: the path from which its agent was started].
    #[arg(long, value_name = "FILE")]
    pub(crate) binary: Option<String>,
    /// How long each node is watched with a small share, and then in full service [default: 30s].
    #[arg(long, value_name = "TIME", value_parser = duration_text)]
    pub(super) watch: Option<String>,
    /// How long the new binary may be unresponsive, or fail to serve [default: 60s].
    #[arg(long, value_name = "TIME", value_parser = duration_text)]
    pub(super) timeout: Option<String>,
    /// Go on also where connections break. That happens only if the new binary has another map layout.
    #[arg(long)]
    #[serde(default)]
    pub(super) force: bool,
}

/// A configuration to compare with the running one.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Draft {
    /// The configuration as TOML.
    pub(super) text: String,
    /// File name, for error messages.
    #[serde(default = "unnamed")]
    pub(super) name: String,
}

/// A configuration that replaces the running one.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Replacement {
    /// The configuration as TOML.
    pub(crate) text: String,
    /// File name, for error messages.
    #[serde(default = "unnamed")]
    pub(crate) name: String,
    /// Apply only if this version is running.
    pub(crate) expect: Option<ConfigVersion>,
    /// Return to the version before unless an operator confirms this one within this time, such as `60s`.
    pub(crate) confirm: Option<String>,
    /// Allow the change to stop what is served, or to leave it without redundancy.
    #[serde(default)]
    pub(crate) force: bool,
}

fn unnamed() -> String {
    "the request".to_owned()
}

/// Changes of objects, which become one version.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Edits {
    pub(crate) edits: Vec<ObjectEdit>,
    /// Apply only if this version is running.
    pub(crate) expect: Option<ConfigVersion>,
    /// Allow the change to stop what is served, or to leave it without redundancy.
    #[serde(default)]
    pub(crate) force: bool,
}

/// The return to an earlier version.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Rollback {
    /// The version to return to. Default: the last one that differs from the running version.
    pub(crate) version: Option<ConfigVersion>,
    /// Apply only if this version is running.
    pub(crate) expect: Option<ConfigVersion>,
    /// Allow the change to stop what is served, or to leave it without redundancy.
    #[serde(default)]
    pub(crate) force: bool,
}

/// The confirmation of the running version.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Confirmation {
    /// Confirm only if this version is running.
    pub(crate) expect: Option<ConfigVersion>,
}

/// Voters that are lost for good.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Recovery {
    /// Their ids.
    pub(crate) lost: BTreeSet<NodeId>,
    /// Change nothing, and report whether it is possible.
    pub(crate) only_check: bool,
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct DrainOptions {
    /// Reject if this node sees no other node that serves.
    #[serde(default)]
    pub(crate) unless_last: bool,
}

/// Reads a parameter as the command line does.
pub(super) fn text<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(input: D) -> Result<T, D::Error> {
    String::deserialize(input)?.parse().map_err(D::Error::custom)
}

/// As [`text`], for a parameter that may be missing.
pub(super) fn optional_text<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(
    input: D,
) -> Result<Option<T>, D::Error> {
    text(input).map(Some)
}

/// Reads a duration, and checks its range. `field` is its name in the error.
pub(crate) fn time_within(field: &str, text: &str, range: &RangeInclusive<Duration>) -> Result<Duration, Problem> {
    redirector_config::parse_duration(text).ok().filter(|time| range.contains(time)).ok_or_else(|| {
        let [least, most] = [range.start(), range.end()].map(|time| humantime::format_duration(*time));
        Problem::bad_request(format!("`{field}` is {text:?}: write a time from {least} to {most}"))
    })
}

/// Checks a duration that a command passes on as the user has typed it.
pub(crate) fn duration_text(text: &str) -> anyhow::Result<String> {
    redirector_config::parse_duration(text)?;
    Ok(text.to_owned())
}
